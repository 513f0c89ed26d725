"""The handles that ``lock`` and ``session`` return.

If the body of a ``with`` statement releases the lock and acquires it again, leaving the block releases it. That
includes an ``acquire()`` in a task or pool job that has finished. One that is still running keeps the lock, and so does
another ``with`` statement. On a shared handle, the client cannot tell on whose behalf a pool thread has acquired the
lock.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Mapping
from types import TracebackType
from typing import Self

from artemis.client.coordination.contender import Contender
from artemis.client.coordination.coordinator import Coordinator
from artemis.client.coordination.keeper import SessionKeeper
from artemis.client.errors import LockLost, LockTimeout
from artemis.client.runtime.event_loop import background_task
from artemis.errors import InvalidInput


class SessionHandle:
    """A session that the client renews until it is closed. Keys that it owns are deleted when it ends."""

    def __init__(self, keeper: SessionKeeper) -> None:
        self._keeper = keeper

    @property
    def id(self) -> str:
        """The session's id, which its keys show as ``KeyEntry.session``."""
        return self._keeper.id

    @property
    def alive(self) -> bool:
        """Whether the session is alive. Turns False, for good, shortly before the cluster can expire it."""
        return self._keeper.is_alive


def token_headers_of(session: SessionHandle) -> Mapping[str, str]:
    """Return the header with the access token that owns a session. No other token may write its keys."""
    return session._keeper.token_headers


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
    """One contender for a lock. It is not reentrant, and threads or tasks each need their own.

    The handle that a ``with`` statement yields is tied to that one acquisition (its *tenure*). Once the tenure ends,
    the handle's ``held`` stays False, unless the lock is acquired again through this same handle.
    """

    def __init__(
        self,
        client: Coordinator,
        fields: Mapping[str, object],
        *,
        ttl_ms: int,
        timeout_s: float | None,
        owner: str | None,
    ) -> None:
        """``fields`` are the body fields of the request that acquires the lock."""
        self._contender = Contender(client, fields, ttl_ms=ttl_ms, timeout_s=timeout_s, owner=owner)
        self._pinned: SessionKeeper | None = None

    @property
    def _tenure(self) -> SessionKeeper | None:
        return self._pinned or self._contender.tenure

    def _granted(self) -> SessionKeeper:
        if (tenure := self._tenure) is None:
            raise InvalidInput("lock", f"{self.name!r} has not been acquired")
        return tenure

    @property
    def name(self) -> str:
        """The name that all contenders for the lock share."""
        return self._contender.name

    @property
    def held(self) -> bool:
        """Whether the lock is held. Turns False before anyone else can hold it, without needing the network."""
        tenure = self._tenure
        return tenure is not None and tenure.is_alive

    @property
    def token(self) -> int:
        """The fencing token, which is higher for each later holder. Raises ``InvalidInput`` before ``acquire``."""
        token = self._granted().token
        assert token is not None
        return token

    @property
    def deadline(self) -> float:
        """The ``time.monotonic()`` before which nobody else gets the lock, unless it is released or taken by force.

        That clock stops while the machine is suspended. Read the deadline again instead of storing it, or use ``held``.
        """
        return self._granted().monotonic_deadline

    @property
    def lost_reason(self) -> str | None:
        """Why the lock is no longer held; None while it is."""
        tenure = self._tenure
        if tenure is None or tenure.is_alive:
            return None
        return "it belongs to the parent process" if tenure.is_inherited else tenure.end_reason

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} {'held' if self.held else 'not held'}>"

    async def _enter(self) -> Self:
        """Acquire the lock for a ``with`` statement, and return a handle of this tenure."""
        if not await self._contender.acquire(is_in_block=True):
            timeout_s = self._contender.timeout_s
            waited = f"was not free within {timeout_s:g} s" if timeout_s else "is taken"
            raise LockTimeout(f"the lock {self.name!r} {waited}")
        self._pinned = None
        handle = copy.copy(self)
        handle._pinned = self._contender.tenure
        return handle

    async def _exit(self, *, is_raising: bool) -> None:
        """End a ``with`` statement. Raises ``LockLost``, unless that would hide the exception of its body."""
        reason = await self._contender.leave_block()
        if reason is not None and not is_raising:
            raise self._lost_error(reason)

    def _lost_error(self, reason: str | None) -> LockLost:
        return LockLost(f"the lock {self.name!r} was lost: {reason}")


def contender_of(lock: LockHandle) -> Contender:
    """Return the state behind ``lock``, for a campaign that drives it."""
    return lock._contender


async def put_on_hold(lock: LockHandle, hold_ms: int, *, dry_run: bool = False) -> bool:
    """Give up ``lock``, but let nobody else take it for ``hold_ms``. See ``SessionKeeper.hold``."""
    return await lock._granted().hold(lock.name, hold_ms, dry_run=dry_run)


class AsyncLock(LockHandle):
    """A lock of an ``AsyncArtemisClient``. If it is lost, the body of ``async with`` is cancelled.

    That does not stop work in other threads, such as that of ``asyncio.to_thread``.
    """

    async def acquire(self) -> bool:
        """Wait for the lock. Return False if the ``timeout_s`` of the lock passed first.

        Raises ``InvalidInput``, ``Refused``, ``ClientClosed``, or ``Unavailable`` if it cannot join the queue. Once it
        is in the queue, it waits through outages.
        """
        is_granted = await self._contender.acquire()
        if is_granted:
            self._pinned = None
        return is_granted

    async def release(self) -> None:
        """Hand the lock to the next waiter. If no node responds, that happens after the TTL. Safe to repeat.

        The caller need not be the thread or task that acquired the lock. But if the caller's own ``acquire`` failed
        because another thread or task had acquired this handle, the call only logs a warning, and the lock stays held.
        """
        await self._contender.release(self._tenure)

    async def wait_lost(self, timeout_s: float | None = None) -> bool:
        """Wait until the lock is no longer held. Return False if it still is after ``timeout_s`` seconds."""
        return await self._granted().wait_ended(timeout_s)

    async def __aenter__(self) -> Self:
        handle = await self._enter()
        # A timeout without a deadline: it cancels the body when rescheduled, and distinguishes this cancellation from
        # other cancellations.
        self._body = asyncio.timeout(None)
        await self._body.__aenter__()
        self._canceller = background_task(self._cancel_body_when_lost(handle._granted()))
        return handle

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._canceller.cancel()
        try:
            await self._body.__aexit__(kind, error, traceback)
        except TimeoutError:
            raise self._lost_error(self.lost_reason) from None
        finally:
            # A body that blocked the event loop, or suppressed its cancellation, ends normally although it has lost.
            await self._exit(is_raising=kind is not None)

    async def _cancel_body_when_lost(self, tenure: SessionKeeper) -> None:
        await tenure.wait_ended(None)
        if not tenure.was_released:
            self._body.reschedule(0)
