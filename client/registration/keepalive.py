"""The heartbeat loop: keeps leases alive, runs their callbacks, and unregisters them."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager

from artemis.client.connection.connection import Connection
from artemis.client.connection.wire import UNCONDITIONAL, Precondition
from artemis.client.errors import Refused, closed_during_call
from artemis.client.registration.calls import RegistrationCalls, describe
from artemis.client.registration.leases import HeartbeatBatch, HeartbeatScheduler, Lease, LeaseEvent
from artemis.client.registration.registrar import Registrar
from artemis.client.registration.sharing import StoredRegistration, WorkerDetector
from artemis.client.runtime.base import CLOSE_STEP_S, Task
from artemis.errors import ArtemisError, InvalidInput, Unavailable
from artemis.model import InstanceKey

logger = logging.getLogger("artemis.client")

THREAD_RETRY_S = 0.05
"""Delay before another attempt to start the heartbeat thread."""
IDLE_WAIT_S = 1.0
"""How long a registration in uWSGI's master waits for the heartbeat thread to become idle."""
ERROR_BACKOFF_S = 1.0
"""Delay of the heartbeat loop after an unexpected error."""
_LOG_MESSAGES: tuple[tuple[str, int, str], ...] = (
    ("lost", logging.WARNING, "lost the lease of"),
    ("refused", logging.WARNING, "the registry refuses"),
    ("back", logging.INFO, "registered again:"),
)


class LeaseKeeper:
    """The registrations of one client.

    They stay with the parent when the process forks, and go along when the client moves to a new event loop.
    """

    def __init__(
        self,
        connection: Connection,
        calls: RegistrationCalls,
        before_unregister: Callable[[InstanceKey], Awaitable[None]],
    ) -> None:
        """``before_unregister`` is awaited when the application unregisters an instance, to end its campaigns."""
        self._connection = connection
        self._runtime = connection.runtime
        self.clock = connection.runtime.clock
        self._calls = calls
        self._before_unregister = before_unregister
        self._scheduler = HeartbeatScheduler(connection.factory.rng)
        self._registrar = Registrar(connection, calls, self._scheduler)
        self._begin_context()
        self._runtime.on_reset(self._reset)

    def _begin_context(self) -> None:
        self._task: Task | None = None
        self._failures = self._connection.failure_log("the renewal of the registrations")
        self._wake = self._runtime.new_event()
        self._is_idle = self._runtime.new_event()
        """Set whenever the heartbeat loop begins to wait for its next batch."""
        self._registering = set[Lease]()
        self._registrations_drained = self._runtime.new_event()
        """Set when the last pending registration finishes after ``stop``."""
        self._to_unregister: list[Lease] = []
        """The leases that ``close`` unregisters."""

    def _reset(self, *, is_fork: bool) -> None:
        self._begin_context()
        if is_fork:
            self._scheduler.abandon_all()
        elif self._scheduler.leases:
            self._start_heartbeats()

    @contextmanager
    def _with_current_token(self) -> Iterator[None]:
        """Use the current access token, which a token file may have changed, for the registration in this block.

        After a success, all heartbeats use that token, because one request renews all leases. After a failure, they
        keep the previous token.
        """
        token = self._connection.factory.token
        former = token.headers(is_ongoing=True)
        token.keep(token.headers())
        try:
            yield
        except BaseException:
            token.keep(former)
            raise

    async def register_permanent(self, lease: Lease, expected: Precondition) -> None:
        """Register an instance that needs no heartbeats."""
        with self._with_current_token():
            await self._registrar.write_permanent(lease, expected)

    async def register_all(self, leases: Sequence[Lease], *, wait: bool) -> None:
        """Register ``leases`` in batches. If one is refused, unregister those that were already registered."""
        size = self._scheduler.batch_max
        try:
            for begin in range(0, len(leases), size):
                await self.register(leases[begin : begin + size], UNCONDITIONAL, wait=wait)
        except ArtemisError:
            registered = [lease for lease in leases if lease.was_registered]
            with self._runtime.lock:
                for lease in registered:
                    self._scheduler.close(lease)
            await self._registrar.unregister_all(registered, self.clock() + CLOSE_STEP_S)
            raise

    async def register(self, leases: Sequence[Lease], expected: Precondition, *, wait: bool) -> None:
        """Register ``leases`` in one request, or leave that to the heartbeat loop, and keep them alive."""
        if not wait:
            # All heartbeats share one access token. Switch to the current token only if no lease uses the previous
            # one. Otherwise the heartbeat loop switches when a node refuses the previous token.
            if not self._scheduler.leases:
                token = self._connection.factory.token
                token.keep(token.headers())
            for lease in leases:
                lease.registration_done = self._runtime.new_event()
            with self._runtime.lock:
                self._scheduler.add_unregistered(leases, self.clock())
            await self._ensure_heartbeats(leases)
            return
        try:
            with self._runtime.lock:
                self._registering.update(leases)
            with self._with_current_token():
                failed, started_at = await self._registrar.write_registrations(leases, expected)
                for failure in failed:
                    raise failure.to_error()
            await self._registrar.observe_workers(leases, WorkerDetector.set_baseline)
            with self._runtime.lock:
                if self._runtime.is_closed:
                    self._to_unregister += leases
                    raise closed_during_call()
                for lease in leases:
                    self._scheduler.add(lease, started_at)
            await self._ensure_heartbeats(leases)
        except BaseException:
            # Also after a cancellation or an exception from a signal handler: nobody would own these leases.
            with self._runtime.lock:
                for lease in leases:
                    self._scheduler.close(lease)
            raise
        finally:
            with self._runtime.lock:
                self._registering.difference_update(leases)
                if self._runtime.is_closed and not self._registering:
                    self._registrations_drained.set()

    async def _ensure_heartbeats(self, leases: Sequence[Lease]) -> None:
        """Start the heartbeat loop, retrying while the OS refuses a thread. If that persists, unregister ``leases``."""
        deadline = self.clock() + self._connection.factory.policy.budget_s
        while True:
            try:
                with self._runtime.lock:
                    self._start_heartbeats()
                await self._wake_heartbeats()
                return
            except RuntimeError as exc:
                if self.clock() < deadline:
                    await self._runtime.wait(self._runtime.new_event(), THREAD_RETRY_S)
                    continue
                with self._runtime.lock:
                    closed = [lease for lease in leases if self._scheduler.close(lease)]
                await self._registrar.unregister_all(closed, self.clock() + CLOSE_STEP_S)
                raise Unavailable(f"the heartbeats cannot start: {exc}", definite=False) from exc

    async def _wake_heartbeats(self) -> None:
        runtime = self._runtime
        self._is_idle.clear()
        self._wake.set()
        if runtime.forks_without_the_gil:
            # uWSGI forks right after importing the application, and a worker deadlocks if another thread holds the GIL
            # at that moment. So wait until the heartbeat thread is idle.
            await runtime.wait(self._is_idle, IDLE_WAIT_S)
            await runtime.wait(runtime.stopping, 0.05)  # the thread sets the event just before it blocks

    def _start_heartbeats(self) -> None:
        if self._task is None or not self._task.is_running:
            self._task = self._runtime.start("heartbeats", self._run_heartbeats, needs_os_thread=True)

    async def wait_registered(self, lease: Lease, timeout_s: float | None) -> bool:
        """Wait up to ``timeout_s`` for the first registration of ``lease``. Return whether the lease is active."""
        self._runtime.check_context()
        if lease.state == "registering" and lease.registration_done is not None:
            await self._runtime.wait(lease.registration_done, timeout_s)
        return lease.state == "active"

    async def _run_heartbeats(self) -> None:
        runtime = self._runtime
        try:
            # A registration that outlasts ``close`` leaves an instance without an owner (an orphan), which only this
            # loop unregisters.
            while not runtime.stopping.is_set() or self._scheduler.has_orphans:
                if (error := await runtime.attempt(self._next_heartbeat())) is not None:
                    self._failures.failed(error)
                    await runtime.wait(runtime.stopping, ERROR_BACKOFF_S)
        except BaseException as exc:  # the task is cancelled, as when its event loop shuts down
            runtime.stop_if_inherited()
            with runtime.lock:
                events = self._scheduler.mark_all_lost(f"the heartbeats ended with {type(exc).__name__}")
            await self._notify(events)
            raise
        await self._connection.close_of_thread()

    async def _next_heartbeat(self) -> None:
        self._wake.clear()
        with self._runtime.lock:
            now = self.clock()
            events = self._scheduler.expire(now)
            batch = self._scheduler.take(now)
            delay_s = None if batch else self._scheduler.delay_s(now)
            time_left_s = self._scheduler.time_left_s(now)
        await self._notify(events)
        if batch is not None:
            await self._run_batch(batch)
        elif not await self._connection.discover_members(time_left_s):
            if not self._is_idle.is_set():  # a redundant ``set`` would signal the event's waiters again
                self._is_idle.set()
            await self._runtime.wait(self._wake, delay_s)

    async def _run_batch(self, batch: HeartbeatBatch) -> None:
        outcome = await self._runtime.attempt(self._send_batch(batch))
        if not isinstance(outcome, BaseException):
            events = outcome
            self._failures.succeeded()
        else:
            error = outcome
            with self._runtime.lock:
                events = self._scheduler.fail(batch, error, self.clock())
            # A refusal is logged per lease, not as a failure of the loop, because other leases may still be renewed.
            if not isinstance(error, Refused | InvalidInput):
                self._failures.failed(error)
        for lease in batch.leases:
            if lease.state != "registering" and lease.registration_done is not None:
                lease.registration_done.set()
        await self._notify(events)

    async def _send_batch(self, batch: HeartbeatBatch) -> list[LeaseEvent]:
        registrar = self._registrar
        of_workers: dict[Lease, StoredRegistration] = {}
        if batch.kind == "register":
            failed, started_at = await registrar.write_registrations(batch.leases, budget_s=batch.budget_s)
            await registrar.observe_workers(batch.leases, WorkerDetector.set_baseline)
        else:
            failed, started_at = await registrar.write_heartbeat(batch)
            failed, of_workers = await registrar.resolve_conflicts(batch, failed)
        if any(failure.code == "no-permission" for failure in failed):
            self._connection.factory.token.adopt_file()  # for the next attempt
        with self._runtime.lock:
            return self._scheduler.complete(batch, failed, started_at, self.clock(), of_workers)

    async def _notify(self, events: Sequence[LeaseEvent]) -> None:
        """Log lease events and run their callbacks."""
        self._log(events)
        for event in events:
            if event.callback is not None:
                await self._runtime.notify(event.callback)

    def _log(self, events: Sequence[LeaseEvent]) -> None:
        """Log one line per kind of lease event.

        Leases lost during an outage are logged at DEBUG, because the outage itself has been logged.
        """
        for kind, level, text in _LOG_MESSAGES:
            leases = [event.lease for event in events if event.kind == kind]
            if not leases:
                continue
            if kind == "lost":
                for lease in leases:
                    lease.was_logged = not self._connection.is_in_outage
            if kind != "refused" and not any(lease.was_logged for lease in leases):
                level = logging.DEBUG
            reason = next(event.text for event in events if event.kind == kind)
            logger.log(level, "%s %s: %s", text, describe(leases), reason)

    async def unregister(self, lease: Lease) -> None:
        """Stop the heartbeats of ``lease``, and unregister its instance unless other processes share it."""
        self._runtime.check_context()
        if lease.state != "closed":
            await self._before_unregister(lease.key)
        if not lease.ttl_ms:
            # A permanent instance never expires. Close its lease only after the removal has succeeded, so that the
            # application can retry a failed removal.
            if lease.state != "closed":
                self._runtime.check_usable()
                await self._registrar.remove([lease], self.clock() + self._connection.factory.policy.budget_s)
                lease.state = "closed"
            return
        with self._runtime.lock:
            was_open = self._scheduler.close(lease)
        if lease.registration_done is not None:
            lease.registration_done.set()
        if was_open and not lease.shared:
            await self._registrar.write_unregistrations(
                [lease], self.clock() + self._connection.factory.policy.budget_s
            )

    async def report(self, lease: Lease, verdict: str, note: str, name: str | None) -> None:
        """Send a verdict to the TTL checks of the instance of ``lease``."""
        self._runtime.check_usable()
        if lease.state == "closed":  # the report would count for whoever has registered the instance since
            raise InvalidInput("registration", "is closed")
        await self._connection.call(self._calls.report(lease, verdict, note, name))

    def note_crash(self, crash: str) -> None:
        """Report a crash, as an exit status or the name of a signal, with all further unregistrations."""
        self._calls.crash = crash

    def forget_all(self) -> None:
        """Stop renewing all leases, without unregistering their instances.

        For application tests: resetting the in-memory test registry removes the instances anyway.
        """
        with self._runtime.lock:
            self._scheduler.close_all()

    def stop(self) -> None:
        """End all leases and the heartbeat loop, because the client closes."""
        with self._runtime.lock:
            leases = self._scheduler.close_all()
            self._to_unregister += leases
        for lease in leases:
            if lease.registration_done is not None:
                lease.registration_done.set()
        self._wake.set()

    async def close(self, registrations_deadline: float) -> None:
        """Unregister the leases that ``stop`` has ended. Pending registrations may finish until the deadline."""
        if self._registering:
            # If one were applied after the unregistration, its instance would stay for a TTL without an owner.
            await self._runtime.wait(self._registrations_drained, max(0.0, registrations_deadline - self.clock()))
        await self._registrar.unregister_all(tuple(self._to_unregister), self.clock() + CLOSE_STEP_S)
