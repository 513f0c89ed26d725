"""Fair scheduling: no client can keep the event loop from the others.

Work for a client runs in steps: parsing its bytes, or running a handler from one ``await`` to the next. A client that
uses more than ``FAIR_SHARE`` of the time is *heavy*, all others are *light*. Heavy clients together get
``THROTTLED_SHARE`` of the time that other work leaves: their steps add to a debt, which idle time of the loop pays off.
Ordering steps would not be enough, because one request takes several event-loop iterations and must not meet a heavy
step in each of them.

Without contention nobody is throttled. An iteration is then interrupted only after ``UNCONTENDED_SLICE_SECONDS``, to
see whether another client has arrived.

Every client is light at first, so hundreds that each send one large request could fill an iteration for seconds. The
``Backlog`` prevents that.

A scrape of the metrics is long enough to count as heavy. It must not wait behind all heavy clients of an overloaded
node, so a throttled probe also continues as soon as its account is light again.

A process under a CPU limit is stopped in the middle of steps. That time ends the iteration, but is not charged to the
client whose step it happened to interrupt.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from functools import lru_cache, partial
from types import coroutine
from typing import Any, Final, TypeVar, TypeVarTuple

from artemis.api.server.backlog import Backlog
from artemis.api.service.limits import ResourceLimits

FAIR_SHARE: Final = 0.1
"""The fraction of the time that a light client may use: hundreds of ordinary requests a second."""
BURST_SECONDS: Final = 0.01
"""The time that a client may use at once after it has been quiet."""
THROTTLED_SHARE: Final = 0.1
"""The fraction of spare time for heavy clients. With more, light ones would queue on a half-busy node."""
MINIMUM_SHARE: Final = 0.02
"""The fraction of all time that heavy clients get even if the others leave none."""
SLICE_SECONDS: Final = 0.002
"""The debt at which heavy clients are paused. They exceed it by one step."""
DEBT_SECONDS_MAX: Final = 0.02
"""On a busy machine a step may take long without doing much. This keeps the next pause below one second."""
UNCONTENDED_SECONDS: Final = 0.02
"""There is no contention if the backlog is empty, and no light client has used the free loop for this long."""
UNCONTENDED_SLICE_SECONDS: Final = 0.016
"""Replaces ``SLICE_SECONDS`` without contention. With shorter slices, fewer writes would share a commit."""
RESUMED_MAX: Final = 16
"""Throttled steps that are resumed in one iteration. Those for which no time is left wait again."""
DEBT_REFRESH_SECONDS: Final = 0.0005
"""The debt is recomputed at most this often, because reading the thread's CPU time takes a microsecond."""
CLIENTS_KEPT: Final = 4096
"""The number of accounts that are remembered."""

Args = TypeVarTuple("Args")
T = TypeVar("T")


class ClientAccount:
    """The event-loop time that one client has used, over all its connections: a leaky bucket."""

    __slots__ = ("_backlog", "_clock", "_may_set_timer", "_scheduler", "_updated_at", "_used_s")

    def __init__(self, scheduler: FairScheduler, clock: Callable[[], float], *, probes: bool = False) -> None:
        self._scheduler = scheduler
        self._backlog = scheduler.backlog
        self._clock = clock
        self._used_s = 0.0
        """The level of the bucket at ``_updated_at``. It leaks ``FAIR_SHARE`` seconds each second."""
        self._updated_at = 0.0
        self._may_set_timer = probes
        """True for an account of probes that has no timer. It has only one, or a flood would wake all its steps."""

    @property
    def is_throttled(self) -> bool:
        """Whether the client's next step has to wait."""
        return self._backlog.is_iteration_full or self._is_paused

    @property
    def is_heavy(self) -> bool:
        """Whether the client was beyond its fair share at its last step."""
        return self._used_s >= BURST_SECONDS

    @property
    def _is_paused(self) -> bool:
        return self._used_s >= BURST_SECONDS and self._is_throttled_at(self._clock())

    def _is_throttled_at(self, now: float) -> bool:
        used_s = self._used_s - FAIR_SHARE * (now - self._updated_at)
        return used_s >= BURST_SECONDS and self._scheduler.is_pausing(now)

    def run(self, step: Callable[[*Args], None], *args: *Args) -> None:
        """Call ``step`` now, and charge its time to this client."""
        began = self._clock()
        try:
            step(*args)
        finally:
            self._charge(began)

    def run_later(self, step: Callable[[], None], *, first: bool = False) -> None:
        """Call ``step`` soon, or when throttling allows. ``first``: ahead of the client's other waiting steps."""
        if self._is_paused:
            self._scheduler.enqueue(self, partial(self._run_unless_full, step), first=first)
        else:
            asyncio.get_running_loop().call_soon(self._run_unless_full, step)

    def _run_unless_full(self, step: Callable[[], None]) -> None:
        if not self._backlog.is_iteration_full:
            self.run(step)
        elif self.is_heavy:
            self.run_later(step, first=True)  # in the backlog, it would count as contention and delay light clients
        else:
            self._backlog.steps.append(partial(self._run_unless_full, step))

    async def run_coroutine(self, work: Coroutine[Any, Any, T]) -> T:
        """Await ``work``, charging each of its steps to this client and delaying those that are throttled."""
        return await self._metered(work)

    @coroutine
    def _metered(self, work: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
        """``yield from work`` as PEP 380 expands it, plus accounting. What ``work`` awaits goes to the task as is."""
        awaited, began = None, None
        try:
            while True:
                try:
                    if began is not None:
                        yield awaited
                    if self._backlog.is_iteration_full:
                        yield from self._wait_in_backlog()
                    began = self._clock()
                    if self._used_s >= BURST_SECONDS and self._is_throttled_at(began):
                        began = yield from self._wait_until_unthrottled()
                except BaseException as exc:  # noqa: BLE001 - passed on, as ``yield from`` does
                    # No variable may keep the exception: its traceback refers to this frame.
                    began = self._clock()
                    awaited = work.throw(exc)
                else:
                    awaited = work.send(None)
                self._charge(began)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            awaited = None  # its exception may refer to this frame
            if began is not None:
                self._charge(began)

    def _wait_in_backlog(self) -> Generator[Any, None, None]:
        """Wait for an iteration that has time left. Polling would cost more than the work, with thousands waiting."""
        yield  # the next iteration usually has time
        enqueue = self._backlog.steps.append
        while self._backlog.is_iteration_full:
            if self.is_heavy:
                yield  # it is throttled soon, and light clients must not queue behind it until then
                continue
            resumed = asyncio.get_running_loop().create_future()
            enqueue(partial(_resume, resumed))
            yield from resumed
            enqueue = self._backlog.steps.appendleft  # a step that has to wait again keeps its place

    def _wait_until_unthrottled(self) -> Generator[Any, None, float]:
        """Return the time at which the client may continue."""
        again = False
        while True:
            resumed = asyncio.get_running_loop().create_future()
            self._scheduler.enqueue(self, partial(_resume, resumed), first=again)
            if self._may_set_timer:
                self._resume_when_light(resumed)
            yield from resumed
            now = self._clock()
            if not self._is_throttled_at(now):
                return now
            again = True

    def _resume_when_light(self, resumed: asyncio.Future[None]) -> None:
        def on_resumed(_: object) -> None:
            timer.cancel()
            self._may_set_timer = True

        # Until the bucket is half empty, so that rounding cannot leave the account heavy.
        light_at = self._updated_at + (self._used_s - BURST_SECONDS / 2) / FAIR_SHARE
        timer = asyncio.get_running_loop().call_later(light_at - self._clock(), _resume, resumed)
        self._may_set_timer = False
        resumed.add_done_callback(on_resumed)

    def _charge(self, began: float) -> None:
        now, scheduler = self._clock(), self._scheduler
        step_s = now - began
        self._backlog.record_step(step_s)
        if now - scheduler.sampled_at >= SLICE_SECONDS:
            step_s = min(step_s, scheduler.sample_cpu(now))
        left_s = self._used_s - FAIR_SHARE * (began - self._updated_at)
        used_s = self._used_s = step_s + left_s if left_s > 0.0 else step_s
        self._updated_at = now
        if used_s >= BURST_SECONDS:
            scheduler.record_heavy_step(self, now, step_s)
        else:
            scheduler.record_light_step(self, now)


def _resume(waiting: asyncio.Future[None]) -> None:
    if not waiting.done():
        waiting.set_result(None)


class FairScheduler:
    """Decides when the heavy clients of a server may run, and resumes them round-robin."""

    def __init__(self, resources: ResourceLimits, clock: Callable[[], float], worked: Callable[[], float]) -> None:
        """``clock``: seconds; if it never advances, nobody is throttled. ``worked``: the loop's CPU seconds."""
        self.resources = resources
        self._clock = clock
        self.worked = worked
        self._account_of = lru_cache(CLIENTS_KEPT)(lambda _client, probes: ClientAccount(self, clock, probes=probes))
        self._debt_s = 0.0
        """Time used by heavy clients and not yet paid off, as of ``_refreshed_at``."""
        self._paid_s = 0.0
        """All debt that could be paid off between the start of the clocks and ``_refreshed_at``."""
        self._refreshed_at = -DEBT_REFRESH_SECONDS
        self._light_at = 0.0
        """When a light client last had a step."""
        self._last_light: ClientAccount | None = None
        self._light_at_before = 0.0
        """``_light_at`` without the steps of ``_last_light``, which must not wait for itself if it becomes heavy."""
        self._queues: dict[ClientAccount, deque[Callable[[], None]]] = {}
        """Throttled steps by client. The first client is next."""
        self._resume_scheduled = False
        self.backlog = Backlog(clock)
        resources.overdue_clients = self.backlog.overdue_clients
        self.sampled_at = clock()
        self._sampled_s = worked()

    def sample_cpu(self, now: float) -> float:
        """Return the CPU seconds since the last call, which bound those of a step that has just ended."""
        before_s = self._sampled_s
        self._sampled_s = self.worked()
        self.sampled_at = now
        return self._sampled_s - before_s

    def account(self, peer: tuple[str, int] | None, *, probes: bool = False) -> ClientAccount:
        """The account of the client at ``peer``. Each connection from an exempt address has its own.

        ``probes`` have a separate account. They may come from the address of a heavy client, and a platform restarts a
        node that does not respond to them.
        """
        client = self.resources.client_at(peer)
        if client is None:
            return ClientAccount(self, self._clock, probes=probes)
        return self._account_of(client, probes)

    def is_pausing(self, now: float) -> bool:
        """Whether heavy clients have used up their slice."""
        if now - self._refreshed_at >= DEBT_REFRESH_SECONDS:
            self._pay_debt(now)
        return self._debt_s >= (SLICE_SECONDS if self._is_contended(now) else UNCONTENDED_SLICE_SECONDS)

    def _is_contended(self, now: float) -> bool:
        # Light clients in the backlog run no steps. Under a CPU limit, an uncontended slice fills a whole iteration, so
        # they would never leave it.
        return now - self._light_at < UNCONTENDED_SECONDS or self.backlog.has_waiting_work

    def _pay_debt(self, now: float) -> None:
        paid_s = THROTTLED_SHARE / (1 - THROTTLED_SHARE) * (now - self.worked()) + MINIMUM_SHARE * now
        self._debt_s = max(0.0, self._debt_s - (paid_s - self._paid_s))
        self._paid_s, self._refreshed_at = paid_s, now

    def record_light_step(self, account: ClientAccount, now: float) -> None:
        """Note that there is contention."""
        if account is not self._last_light:
            self._last_light, self._light_at_before = account, self._light_at
        self._light_at = now

    def record_heavy_step(self, account: ClientAccount, now: float, seconds: float) -> None:
        """Add a step of ``seconds`` to the debt."""
        if account is self._last_light:
            self._last_light, self._light_at = None, self._light_at_before
        if now - self._refreshed_at >= DEBT_REFRESH_SECONDS:
            self._pay_debt(now)
        debt_s = self._debt_s + seconds
        self._debt_s = debt_s if debt_s < DEBT_SECONDS_MAX else DEBT_SECONDS_MAX
        self._light_at += seconds  # the loop was not free for light clients meanwhile
        if debt_s >= SLICE_SECONDS and not self._resume_scheduled:
            self._schedule_resume()  # clears the debt if the next iteration finds no contention

    def enqueue(self, account: ClientAccount, step: Callable[[], None], *, first: bool = False) -> None:
        """Call ``step`` when heavy clients may run again. ``first``: ahead of the client's other steps."""
        self.resources.waits += 1
        steps = self._queues.setdefault(account, deque())
        (steps.appendleft if first else steps.append)(step)
        if not self._resume_scheduled:
            self._schedule_resume()

    def _schedule_resume(self) -> None:
        self._resume_scheduled = True
        asyncio.get_running_loop().call_soon(self._resume_some)

    def _resume_some(self) -> None:
        now = self._clock()
        if not self._is_contended(now):
            self._debt_s = 0.0
        if self.is_pausing(now):
            asyncio.get_running_loop().call_later(self._debt_s, self._resume_some)
            return
        self._resume_scheduled = False
        try:
            for _ in range(RESUMED_MAX):
                if not self._queues or self.is_pausing(self._clock()):
                    break
                account, steps = next(iter(self._queues.items()))
                del self._queues[account]
                step = steps.popleft()
                if steps:
                    self._queues[account] = steps
                step()
        finally:
            if self._queues and not self._resume_scheduled:
                self._schedule_resume()
