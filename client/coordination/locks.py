"""The handles that ``lock`` and ``session`` return."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from types import TracebackType
from typing import Self

from artemis.client.coordination.contender import Contender
from artemis.client.coordination.coordinator import Coordinator
from artemis.client.coordination.keeper import SessionKeeper
from artemis.client.errors import LockLost, LockTimeout


class SessionHandle:
    """A session that the client renews until it is closed. Keys that it owns are deleted when it ends."""

    def __init__(self, keeper: SessionKeeper) -> None:
        self._keeper = keeper

    @property
    def id(self) -> str:
        return self._keeper.id

    @property
    def alive(self) -> bool:
        """False from shortly before the cluster can end the session. It never becomes True again."""
        return self._keeper.is_alive


class AsyncSession(SessionHandle):
    """A session of an ``AsyncArtemisClient``."""

    async def close(self) -> None:
        """End the session and delete its keys. If no node responds, that happens after its TTL."""
        await self._keeper.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class LockHandle:
    """One contender for a lock. It is not reentrant, and threads or tasks each need their own."""

    def __init__(
        self,
        client: Coordinator,
        fields: Mapping[str, object],
        *,
        ttl_ms: int,
        timeout_s: float | None,
        owner: str | None,
    ) -> None:
        """``fields`` are those of the request that acquires the lock."""
        self._contender = Contender(client, fields, ttl_ms=ttl_ms, timeout_s=timeout_s, owner=owner)

    @property
    def name(self) -> str:
        return self._contender.name

    @property
    def held(self) -> bool:
        """Whether the lock is held. Turns False before anyone else can hold it, without needing the network."""
        return self._contender.held

    @property
    def token(self) -> int:
        """The fencing token, which is higher for each later holder. Raises ``InvalidInput`` before ``acquire``."""
        token = self._contender.granted().token
        assert token is not None
        return token

    @property
    def deadline(self) -> float:
        """The ``time.monotonic()`` before which nobody else gets the lock, unless it is released or taken by force."""
        return self._contender.granted().deadline

    @property
    def lost_reason(self) -> str | None:
        """Why the lock is no longer held; None while it is."""
        return self._contender.lost_reason

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} {'held' if self.held else 'not held'}>"

    async def _enter(self) -> None:
        if not await self._contender.acquire():
            timeout_s = self._contender.timeout_s
            waited = f"was not free within {timeout_s:g} s" if timeout_s else "is taken"
            raise LockTimeout(f"the lock {self.name!r} {waited}")


def contender_of(lock: LockHandle) -> Contender:
    """Return the state behind ``lock``, for a campaign that drives it."""
    return lock._contender


class AsyncLock(LockHandle):
    """A lock of an ``AsyncArtemisClient``. If it is lost, the body of ``async with`` is cancelled."""

    async def acquire(self) -> bool:
        """Wait for the lock. Return False if the ``timeout_s`` of the lock passed first.

        Raises ``InvalidInput``, ``Refused``, ``ClientClosed``, or ``Unavailable`` if it cannot join the queue. Once it
        is in the queue, it waits through outages.
        """
        return await self._contender.acquire()

    async def release(self) -> None:
        """Hand the lock to the next waiter. If no node responds, that happens after the TTL. Safe to repeat."""
        await self._contender.release()

    async def wait_lost(self, timeout_s: float | None = None) -> bool:
        """Wait until the lock is no longer held. Return False if it still is after ``timeout_s`` seconds."""
        return await self._contender.granted().wait_ended(timeout_s)

    async def __aenter__(self) -> Self:
        await self._enter()
        # A timeout without a deadline: it cancels the body when rescheduled, and tells that from other cancellations.
        self._body = asyncio.timeout(None)
        await self._body.__aenter__()
        self._canceller = asyncio.create_task(self._cancel_body_when_lost())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._canceller.cancel()
        # A body that blocked the event loop, or suppressed its cancellation, ends normally although the lock is lost.
        is_lost = kind is None and not self.held and not self._contender.granted().was_released
        try:
            await self._body.__aexit__(kind, error, traceback)
        except TimeoutError:
            is_lost = True
        finally:
            await self._contender.release()
        if is_lost:
            raise LockLost(f"the lock {self.name!r} was lost: {self.lost_reason}") from None

    async def _cancel_body_when_lost(self) -> None:
        await self.wait_lost()
        if self._contender.is_acquired and not self._contender.granted().was_released:
            self._body.reschedule(0)
