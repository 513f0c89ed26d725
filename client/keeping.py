"""Keeping leases: registration, the heartbeat loop, callbacks and the end of all that."""

from __future__ import annotations

import inspect
import logging
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Sequence

from artemis.client.base import AnyRegistration, Http, Transport
from artemis.client.errors import Refused, closed_during_call
from artemis.client.leases import Batch, Lease, Notice, is_too_large
from artemis.client.registrar import Registrar
from artemis.client.sharing import StoredRegistration, WorkerDetector
from artemis.client.wire import Expected
from artemis.errors import ArtemisError, Unavailable

logger = logging.getLogger("artemis.client")

CLOSE_STEP_S = 1.0
"""``close`` waits this long for the heartbeats to stop, and then as long for the unregistration."""
THREAD_PAUSE_S = 0.05
"""Pause before another attempt to start the heartbeat thread, in seconds."""
RESTART_S = 1.0
"""Pause of the heartbeat loop after an unexpected error, in seconds."""


class LeaseKeeper(Registrar[Http, Transport, AnyRegistration]):
    """A client that keeps leases alive, without its public operations."""

    @abstractmethod
    def _start_heartbeats(self) -> None:
        """Run ``_keep_leases`` in the background, if it does not run yet. Raises ``RuntimeError`` if the system allows
        no further thread."""

    @abstractmethod
    async def _end_heartbeats(self, timeout_s: float) -> None:
        """Wait for ``_keep_leases`` to return. A request in flight may finish: a cancelled registration could be
        applied after the unregistration that follows, and its instance would stay for a TTL."""

    @abstractmethod
    async def _finish_callback(self, result: Awaitable[object]) -> None:
        """Await what an ``async def`` callback returned."""

    @abstractmethod
    def _must_end(self, exc: BaseException) -> bool:
        """True if ``exc`` ends the heartbeat loop from outside, as the end of its event loop does."""

    async def _register(self, leases: Sequence[Lease], expected: Expected, *, wait: bool) -> None:
        if not wait:
            for lease in leases:
                lease.settled = self._event_type()
            with self._lock:
                self._core.plan.add_unregistered(leases, self._clock())
            await self._start_keeping(leases)
            return
        try:
            with self._lock:
                self._registering.update(leases)
            failed, started_at = await self._write_registrations(leases, expected)
            for failure in failed:
                raise failure.to_error()
            await self._observe_workers(leases, WorkerDetector.set_baseline)
            with self._lock:
                if self._closed:
                    self._late += leases
                    raise closed_during_call()
                for lease in leases:
                    self._core.plan.add(lease, started_at)
            await self._start_keeping(leases)
        except BaseException:
            # Also after a cancellation or an exception from a signal handler: nobody would own these leases.
            with self._lock:
                for lease in leases:
                    self._core.plan.close(lease)
            raise
        finally:
            with self._lock:
                self._registering.difference_update(leases)
                if self._closed and not self._registering:
                    self._none_registering.set()

    async def _start_keeping(self, leases: Sequence[Lease]) -> None:
        """Start the heartbeats. The system may refuse a thread for a moment."""
        ends_at = self._clock() + self._core.policy.budget_s
        while True:
            try:
                with self._lock:
                    self._start_heartbeats()
                self._wake.set()
                return
            except RuntimeError as exc:
                if self._clock() < ends_at:
                    await self._wait(self._event_type(), THREAD_PAUSE_S)
                    continue
                with self._lock:
                    closed = [lease for lease in leases if self._core.plan.close(lease)]
                await self._unregister_all(closed, self._clock() + CLOSE_STEP_S)
                raise Unavailable(f"the heartbeats cannot start: {exc}", definite=False) from exc

    async def _settled(self, lease: Lease, timeout_s: float | None) -> bool:
        """Wait until ``lease`` is no longer being registered, at most so many seconds. True if it is registered."""
        if lease.state == "registering" and lease.settled is not None:
            await self._wait(lease.settled, timeout_s)
        return lease.state == "active"

    async def _keep_leases(self) -> None:
        # A registration that outlasts ``close`` leaves an orphan, which only this loop unregisters.
        pause_s = 0.0
        while not self._stopping.is_set() or self._core.plan.has_orphans:
            try:
                if pause_s:
                    await self._wait(self._stopping, pause_s)
                    pause_s = 0.0
                await self._next_heartbeat()
            except BaseException as exc:
                if self._must_end(exc):
                    with self._lock:
                        notices = self._core.plan.lose_all(f"the heartbeats ended with {type(exc).__name__}")
                    await self._tell(notices)
                    raise
                logger.exception("unexpected error; heartbeats continue")
                pause_s = RESTART_S

    async def _next_heartbeat(self) -> None:
        self._wake.clear()
        with self._lock:
            plan, now = self._core.plan, self._clock()
            notices, batch = plan.expire(now), plan.take(now)
            delay_s = None if batch else plan.delay_s(now)
        await self._tell(notices)
        if batch is not None:
            await self._send_batch(batch)
        elif not await self._learn_nodes():
            await self._wait(self._wake, delay_s)

    async def _send_batch(self, batch: Batch) -> None:
        try:
            of_workers: dict[Lease, StoredRegistration] = {}
            if batch.kind == "register":
                failed, started_at = await self._write_registrations(batch.leases, budget_s=batch.budget_s)
            else:
                await self._observe_workers(batch.leases, WorkerDetector.observe)
                call = self._core.lease_call(batch)
                failed = (await self._drive(call, self._stopping)).failed
                started_at = call.applied_not_before
                failed, of_workers = await self._resolve_conflicts(batch, failed)
            await self._observe_workers(batch.leases, WorkerDetector.set_baseline)
            with self._lock:
                notices = self._core.plan.settle(batch, failed, started_at, self._clock(), of_workers)
        except BaseException as exc:  # a custom transport may raise anything, and must not cost a lease
            if self._must_end(exc):
                raise
            if isinstance(exc, ArtemisError):
                logger.debug("heartbeat failed: %s", exc)
            else:
                logger.exception("unexpected error in a heartbeat; it will be repeated")
            with self._lock:
                notices = self._core.plan.fail(batch, exc, self._clock())
        for lease in batch.leases:
            if lease.state != "registering" and lease.settled is not None:
                lease.settled.set()
        await self._tell(notices)

    async def _tell(self, notices: Iterable[Notice]) -> None:
        """Log the notices and run their callbacks. Whatever a callback raises is only logged: one faulty callback must
        not stop the heartbeats of other leases."""
        notices = tuple(notices)
        for level, text in self._core.log_lines(notices):
            logger.log(level, "%s", text)
        for notice in notices:
            if notice.callback is None:
                continue
            try:
                result = _called(notice.callback)
                if inspect.isawaitable(result):
                    await self._finish_callback(result)
            except BaseException as exc:
                if self._must_end(exc):
                    raise
                logger.exception("a callback raised an exception; heartbeats continue")

    async def _unregister(self, lease: Lease) -> None:
        self._check_home()
        with self._lock:
            is_kept = self._core.plan.close(lease)
        if lease.settled is not None:
            lease.settled.set()
        if is_kept and not lease.shared:
            await self._write_unregistrations([lease], self._clock() + self._core.policy.budget_s)

    async def _unregister_all(self, leases: Sequence[Lease], deadline: float) -> None:
        """Unregister in requests of the same size as heartbeats. Nodes reject requests that are too large, such as
        6,000 instances or 500 large ones."""
        size = self._core.plan.batch_max
        leases = [lease for lease in leases if not lease.shared]
        try:
            while leases:
                try:
                    await self._write_unregistrations(leases[:size], deadline)
                    leases = leases[size:]
                except Refused as exc:
                    size = min(size, len(leases)) // 2
                    if not is_too_large(exc) or not size:
                        raise
        except ArtemisError as exc:
            logger.warning("closed without unregistering %d instances, so their TTL ends them: %s", len(leases), exc)


def _called(callback: Callable[[], object]) -> object:
    try:
        return callback()
    except GeneratorExit as exc:  # would look like the end of the event loop
        raise RuntimeError("a callback raised GeneratorExit") from exc
