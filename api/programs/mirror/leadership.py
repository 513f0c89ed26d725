"""Lets one of several replicas work, through a lock in Artemis.

A replica that cannot renew the lock stops working, by its own clock, before another replica can get the lock. That does
not cover a process that is paused in the middle of a write, so writes to Artemis also carry the lock's fencing token,
which the cluster verifies. If its access token rules out locks, a replica works *alone*, without the lock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, NamedTuple

from artemis.api.programs.mirror.backoff import Backoff
from artemis.api.programs.mirror.status import BaseStatus, Problem, Role
from artemis.client import ArtemisError, AsyncArtemisClient, InvalidInput, LockLost, Refused
from artemis.client.coordination.locks import AsyncLock

TTL_S_MIN, TTL_S_MAX = 2.0, 10.0
ALONE_RETRY_S = 30.0
RELEASE_S = 2.0
"""How long a stopping process tries to hand over its lock, which otherwise expires."""
STEP_DOWN_S = 15.0
"""A leader that is cut off from the mirrored system for this long gives the lock to a standby, if there is one."""
TICK_S = 1.0
_NO_LOCKS = ("http-401", "http-403", "http-404", "no-permission")

Work = Callable[[], Coroutine[Any, Any, object]]


class Fence(NamedTuple):
    """The name of a held lock and its fencing token, which guard a write."""

    lock: str
    token: int


def is_lock_unsupported(error: ArtemisError) -> bool:
    """Whether the token, a proxy or the lock's name rules out locks. A full quota or an outage is temporary."""
    if isinstance(error, Refused):
        return error.code in _NO_LOCKS
    return isinstance(error, InvalidInput)


class Leadership:
    """Competes for the lock on behalf of one replica, and runs the replica's work while it holds the lock."""

    def __init__(self, client: AsyncArtemisClient, lock_name: str, status: BaseStatus, lease_ttl_s: float) -> None:
        """``lease_ttl_s`` is the TTL of the program's instances, which must outlast a takeover."""
        self._client = client
        self._name = lock_name
        self._status = status
        self._ttl_ms = round(1000 * min(TTL_S_MAX, max(TTL_S_MIN, lease_ttl_s / 3)))
        self._lock: AsyncLock | None = None
        self._working: asyncio.Task[object] | None = None

    @property
    def may_write(self) -> bool:
        """Whether this replica holds the lock now, or works alone. Needs no network."""
        return self._status.role == "alone" or (self._lock is not None and self._lock.held)

    def check(self) -> Fence | None:
        """Return the fence for a write, or None while working alone. Raises ``LockLost`` unless ``may_write``."""
        if not self.may_write:
            raise LockLost(f"this replica does not hold the lock {self._name!r}")
        return None if self._lock is None else Fence(self._name, self._lock.token)

    async def campaign(self, work: Work, source: str, is_cut_off: Callable[[], bool]) -> None:
        """Like ``run``, but step down for a standby if ``is_cut_off`` from ``source``, the mirrored system."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                running = tasks.create_task(self.run(work))
                await self._wait_until_a_standby_should_lead(is_cut_off)
                self._status.logger.warning("giving the lock to a standby, which may still reach %s", source)
                running.cancel()
                await asyncio.wait([running])

    async def _wait_until_a_standby_should_lead(self, is_cut_off: Callable[[], bool]) -> None:
        since = time.monotonic()
        while True:
            await asyncio.sleep(TICK_S)
            if self._status.role != "leader" or not is_cut_off():
                since = time.monotonic()
            elif time.monotonic() - since >= STEP_DOWN_S:
                with suppress(ArtemisError):
                    reply = await self._client.request("/api/locks", {"name": self._name})
                    if any(lock["waiter_count"] for lock in reply.content["locks"]):
                        return

    async def run(self, work: Work) -> None:
        """Run ``work`` whenever this replica may write, until cancelled. Each run must rebuild its own state."""
        backoff = Backoff(max_s=2.0)
        async with asyncio.TaskGroup() as tasks:
            while True:
                try:
                    lock = await self._acquire()
                except ArtemisError as exc:
                    if is_lock_unsupported(exc) and not await self._has_invalid_token(exc):
                        if self._status.role != "alone":
                            self._set_role("alone", f"works without the lock {self._name!r}; run one replica: {exc}")
                            self._working = tasks.create_task(work())
                        await asyncio.sleep(ALONE_RETRY_S)
                    else:
                        # A replica that works alone keeps working during an outage; ``work`` reports the outage itself.
                        if self._status.role != "alone" or isinstance(exc, Refused):
                            await self._stop_work()
                            self._set_role("starting")
                            self._report(Problem("registry", f"cannot take the lock {self._name!r}: {exc}"))
                        await backoff.sleep()
                    continue
                backoff.reset()
                await self._lead(lock, work, tasks)

    async def _has_invalid_token(self, error: ArtemisError) -> bool:
        """Whether ``error`` is a 401 for an invalid token, rather than for anonymous access that excludes locks.

        An invalid token may be corrected at any moment, so it is no reason to work without the lock.
        """
        if not isinstance(error, Refused) or error.code != "http-401":
            return False
        try:
            await self._client.request("/api/services", {"limit": 1})
        except ArtemisError:
            return True
        return False

    async def _acquire(self) -> AsyncLock:
        # Try without waiting first. If another replica holds the lock, any work begun without the lock must stop before
        # this replica waits.
        lock = self._client.lock(self._name, ttl_ms=self._ttl_ms, timeout_s=0)
        if not await lock.acquire():
            await self._stop_work()
            self._set_role("standby", f"another replica holds the lock {self._name!r}")
            lock = self._client.lock(self._name, ttl_ms=self._ttl_ms)
            await lock.acquire()
        return lock

    async def _lead(self, lock: AsyncLock, work: Work, tasks: asyncio.TaskGroup) -> None:
        try:
            await self._stop_work()
            self._lock = lock
            self._set_role("leader")
            self._working = tasks.create_task(work())
            await lock.wait_lost()
            self._status.logger.warning("lost the lock %r: %s", self._name, lock.lost_reason)
        finally:
            await self._stop_work()
            self._lock = None
            self._set_role("starting")
            with suppress(TimeoutError):
                async with asyncio.timeout(RELEASE_S):
                    await lock.release()

    async def _stop_work(self) -> None:
        working, self._working = self._working, None
        if working is not None:
            working.cancel()
            await asyncio.wait([working])
            self._status.reset()

    def _set_role(self, role: Role, note: str = "") -> None:
        status = self._status
        if role == status.role:
            return
        status.role, status.role_note = role, note
        self._report()
        if role == "alone":
            status.logger.warning("%s", note)
        elif role != "starting":
            status.logger.info("%s: %s", role, note or f"this replica holds the lock {self._name!r}")

    def _report(self, *problems: Problem) -> None:
        for direction in self._status.directions[:1]:
            self._status.report(direction, "the lock", problems)
