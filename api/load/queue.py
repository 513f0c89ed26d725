"""The order of work in a process. All work for clients passes through one ``WorkQueue``.

Work runs in *steps*: admitting a connection, parsing bytes, running a handler from one ``await`` to the next, or
notifying a watcher. On a process that keeps up, a step runs at once. Otherwise these rules apply:

1. **Raft goes first.** Its messages are handled between event-loop iterations, and a commit takes up to fifteen
   iterations. So the steps of one iteration have a time limit, which shrinks with the CPU that the process gets.
2. **``URGENT`` steps skip the queue**, up to a limit of their own. Queueing them would risk client timeouts.
3. **Kinds of work share the time by ``WEIGHTS``** (weighted fair queueing), so none starves. Steps that continue work
   weigh twice as much as those that start it, because most of their cost is already paid.
4. **``DEFERRABLE`` kinds get one step per ``LATE_S`` while the process has exhausted a small CPU quota.** Otherwise
   they would keep using up the quota, and the kernel would be throttling the process whenever a lease renewal arrives.
5. **Clients take turns within a kind**, with adaptive LIFO under a backlog (``lane.py``).
6. **Heavy clients are throttled** while other clients are active. A client is *heavy* if it uses more than
   ``FAIR_SHARE`` of the time. A lower priority would not be enough: another client's request takes several iterations,
   and could wait for a long step in each of them. Each kind is accounted separately, so a flood of reads does not delay
   the heartbeats or probes from its address.

The *slice* is the part of an iteration that runs queued steps. A *lane* is the queue for steps of one priority. A
*bookmark* is a watch message without changes, which shows the watcher that its connection is alive.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextvars import Context
from functools import lru_cache, partial
from math import inf
from operator import attrgetter
from types import coroutine
from typing import Any, Final, Literal, TypeVar, TypeVarTuple

from artemis.api.load.lane import Lane, Step
from artemis.api.load.meter import CpuShare

Kind = Literal[
    "bookmark", "probe", "renewal", "registration", "request", "handshake", "urgent-connection", "connection", "close",
    "change",
]  # fmt: skip

WEIGHTS: Final[dict[Kind, float]] = {
    "bookmark": 128,  # a watcher that misses a bookmark reconnects, which costs as much as twenty bookmarks
    "probe": 64,  # an orchestrator restarts a node that fails its liveness probe
    "renewal": 64,  # of leases, TTL checks and sessions
    "registration": 8,
    "request": 8,
    "handshake": 8,
    # A new client costs as much as ten heartbeats, and on an overloaded node it would only displace another client.
    "urgent-connection": 8,  # for a probe or a renewal
    "connection": 2,
    "close": 1,  # closing costs more than serving, so closes after client timeouts would cause more timeouts
    "change": 1,  # changes that wait are delivered together, so the delay saves work
}
URGENT: Final = frozenset(("bookmark", "renewal"))
"""Kinds that may skip the queue. If they are late, the client reconnects, which costs far more than serving them."""
DEFERRABLE: Final = frozenset(("close", "change"))
"""Kinds that can be delayed without making clients reconnect. Accepting connections is not among them, because all
requests of a process may arrive on new connections."""
MAY_RENEW: Final = frozenset(("renewal", "registration", "handshake"))
"""Kinds whose unread input may contain a heartbeat, so that delaying them may let a lease expire."""

ITERATION_S: Final = 0.016
"""Time budget for the steps of one iteration, if the process gets a whole core. The last step may overrun it. With a
smaller budget, fewer writes would share a commit."""
SLICE_S: Final = 0.002
"""The part of ``ITERATION_S`` for queued steps. Heavy clients are also paused once ``WorkQueue._debt_s`` reaches it."""
URGENT_S: Final = 3 * SLICE_S
"""How long urgent steps may run in each iteration without being queued."""
SLICE_STEPS_MAX: Final = 16
"""Maximum steps per lane and slice. A time limit is not enough: a step that wakes a task is short, but causes more work
in the next iteration."""
ITEMS_PER_STEP: Final = 16
"""How many small messages one step sends. Sending them together is much faster, because CPU caches stay warm."""
CONNECTION_S: Final = 0.001
"""The assumed cost of admitting a connection. It cannot be measured, because the event loop opens it later."""
OVERDUE_S: Final = 1.5
"""The wait after which a client is about to give up: most of the default request timeout."""
LATE_S: Final = OVERDUE_S / 4

FAIR_SHARE: Final = 0.1
"""A client that uses more than this fraction of the time is heavy. All heavy clients together get this fraction of the
spare time."""
MINIMUM_SHARE: Final = 0.02
"""The fraction of all time that heavy clients get even if the others leave none."""
BURST_S: Final = 0.01
"""The time that a client may use at once after it has been quiet."""
CONTENTION_S: Final = 0.02
"""Heavy clients are throttled for this long after the step of another client. Also the cap on ``WorkQueue._debt_s``."""
CLIENTS_KEPT: Final = 4096
"""The size of the LRU caches that have one entry per client."""

Client = bytes | None
"""The part of the address that identifies a client; None for one that is exempt or has no address."""

Args = TypeVarTuple("Args")
T = TypeVar("T")
_by_virtual_time = attrgetter("virtual_time")


class WorkQueue:
    """Decides when steps run. Work reaches it through an ``Account``."""

    def __init__(self) -> None:
        self.clock: Callable[[], float] = lambda: 0.0
        self.worked: Callable[[], float] = lambda: 0.0
        """``clock`` returns seconds, and ``worked`` the event loop's CPU seconds. Both are 0 until the server sets
        them."""
        self.cpu_share = CpuShare()
        self.is_congested = False
        """Whether the budget of this iteration is spent, or steps wait that are neither throttled nor deferred."""
        self.may_pause = False
        """Whether ``is_pausing`` was true after the last step. If not, callers can skip that slower check."""
        self.throttled_steps = 0
        self._accounts_of = lru_cache(CLIENTS_KEPT)(partial(Accounts, self))
        self._lanes: dict[tuple[Kind, bool, bool], Lane[Account]] = {}
        """The lanes, keyed by (kind, whether the steps start new work, whether the clients are heavy)."""
        for kind, weight in WEIGHTS.items():
            self._lanes[kind, False, False] = Lane(2 * weight, inf)
            self._lanes[kind, True, False] = Lane(weight, LATE_S)
            self._lanes[kind, False, True] = Lane(2 * weight * FAIR_SHARE, inf)
            self._lanes[kind, True, True] = Lane(weight * FAIR_SHARE, LATE_S)
        self._deferrable = {lane for (kind, _, _), lane in self._lanes.items() if kind in DEFERRABLE}
        self._deferred_until = -inf
        # The lanes that have steps.
        self._light: list[Lane[Account]] = []
        self._heavy: list[Lane[Account]] = []
        self._virtual_time = 0.0
        self._is_scheduled = False
        self._is_serving = False
        self._timer: asyncio.TimerHandle | None = None
        self._spent_s = 0.0
        """Time spent on steps since the last slice began.

        Only a slice resets it, so it may add up over several iterations. Steps are then queued earlier than necessary,
        which costs little.
        """
        self._urgent_s = 0.0
        """The part of ``_spent_s`` that urgent steps have used without being queued."""
        self._charged_to = 0.0
        self._sampled_at = self._sampled_cpu_s = 0.0
        self._debt_s = 0.0
        """Run time of heavy clients beyond their allowance. ``_sample_cpu`` reduces it as time passes."""
        self._contended_until = -inf
        self._last_heavy: object = None

    def accounts(self, client: Client) -> Accounts:
        """The accounts of a client. Each connection from an exempt address gets its own."""
        return Accounts(self, None) if client is None else self._accounts_of(client)

    @property
    def may_skip_queue(self) -> bool:
        """Whether urgent steps may run at once: ``URGENT_S`` is not used up, and no new renewals are queued.

        Once renewals are queued, skipping the queue would only lengthen the iteration.
        """
        return self._urgent_s < URGENT_S and not self._lanes["renewal", True, False]

    @property
    def clients_max(self) -> float:
        """About how many waiting clients the process can serve before they give up."""
        return (OVERDUE_S + LATE_S) * self.cpu_share.value / CONNECTION_S

    def overdue_clients(self) -> Iterator[Client]:
        """Yield the clients whose heartbeats may have waited unread for ``OVERDUE_S``."""
        arrived_by = self.clock() - OVERDUE_S
        for (kind, is_new, is_heavy), lane in self._lanes.items():
            is_bulk_write = is_heavy and kind == "registration"
            if lane and is_new and kind in MAY_RENEW and not is_bulk_write:
                yield from [account.client for account in lane.waiting_since(arrived_by)]

    # Waiting steps

    def add(self, account: Account, step: Step, *, is_new: bool) -> None:
        """Queue a step. ``is_new``: it starts work."""
        self._add(account, step, self.clock(), is_new=is_new)
        self._schedule()

    def discard(self, account: Account, step: Step) -> None:
        """Withdraw a step that would start work."""
        for is_heavy, waiting in ((False, self._light), (True, self._heavy)):
            lane = self._lanes[account.kind, True, is_heavy]
            lane.discard(account, step)
            if not lane and lane in waiting:
                waiting.remove(lane)

    def _add(self, account: Account, step: Step, arrived_at: float, *, is_new: bool) -> None:
        is_heavy = account.heavy_until > self.clock()
        lane = self._lanes[account.kind, is_new, is_heavy]
        waiting = self._heavy if is_heavy else self._light
        lane.add(account, step, arrived_at)
        if lane not in waiting:
            waiting.append(lane)
        if is_heavy:
            self.throttled_steps += 1
        elif not self._is_serving:
            self.is_congested = True

    def _schedule(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            loop = loop or asyncio.get_running_loop()
            loop.call_soon(self._serve_slice, loop, context=Context())  # do not inherit a request's context variables

    def _serve_slice(self, loop: asyncio.AbstractEventLoop) -> None:
        """Reset the time budget, and run queued steps.

        ``is_congested`` is false meanwhile, so that a step which another step calls does not have to queue again.
        """
        self._spent_s = self._urgent_s = 0.0
        self._is_serving = True
        self.is_congested = False
        try:
            for lane in sorted(self._eligible_lanes(), key=_by_virtual_time):
                self._serve_lane(lane)
        finally:
            self._is_serving = self._is_scheduled = False
            lanes = self._eligible_lanes()
            is_spent = self._spent_s >= ITERATION_S * self.cpu_share.value
            self.is_congested = is_spent or any(lane in self._light for lane in lanes)
            if is_spent or lanes:
                self._schedule(loop)
            elif (self._light or self._heavy) and self._timer is None:
                self._timer = loop.call_later(min(LATE_S, SLICE_S / self.cpu_share.value), self._on_timer)

    def _serve_lane(self, lane: Lane[Account]) -> None:
        slice_s = SLICE_S / 5 if self.cpu_share.is_scarce else SLICE_S
        before_s = self._spent_s
        if before_s >= slice_s:
            return
        for _ in range(SLICE_STEPS_MAX):
            if self._spent_s >= slice_s or lane not in self._eligible_lanes():
                break
            self._serve_step(lane)
        # Advance the lane from the queue's virtual time, so that it gains no priority from having been empty or paused.
        self._virtual_time = max(self._virtual_time, lane.virtual_time)
        lane.virtual_time = self._virtual_time + (self._spent_s - before_s) / lane.weight

    def _on_timer(self) -> None:
        self._timer = None
        self._schedule()

    def _eligible_lanes(self) -> list[Lane[Account]]:
        lanes = self._light
        if self._heavy and not self.is_pausing(self.clock()):
            lanes = lanes + self._heavy
        if self.cpu_share.is_exhausted and self.clock() < self._deferred_until:
            lanes = [lane for lane in lanes if lane not in self._deferrable]
        return lanes

    def _serve_step(self, lane: Lane[Account]) -> None:
        now = self.clock()
        account, step, arrived_at = lane.pop(now)
        waiting = self._light if lane in self._light else self._heavy
        if not lane:
            waiting.remove(lane)
        if account.heavy_until > now and waiting is self._light:  # the client has become heavy meanwhile
            self._add(account, step, arrived_at, is_new=lane is self._lanes[account.kind, True, False])
            return
        if lane in self._deferrable:
            self._deferred_until = now + LATE_S
        step()
        self.charge(account, now)

    # Accounting

    def spend(self, seconds: float) -> None:
        """Count time against the budget of this iteration."""
        self._spent_s += seconds
        if self._spent_s >= ITERATION_S * self.cpu_share.value and not self._is_serving:
            self.is_congested = True
            self._schedule()

    def charge(self, account: Account, began: float) -> None:
        """Charge ``account`` for a step that has just ended, excluding time already charged for nested steps."""
        now = self.clock()
        seconds = now - (began if began > self._charged_to else self._charged_to)
        self._charged_to = now
        if now - self._sampled_at >= SLICE_S:
            seconds = min(seconds, self._sample_cpu(now))  # a CPU limit stops the process in the middle of steps
        self.spend(seconds)
        if account.kind in URGENT and not self._is_serving:
            self._urgent_s += seconds
        if account.owner is None:
            return
        # A token bucket, stored as the time at which the client is within its share again.
        # This runs for every step, so it avoids calls of min and max.
        until = began - BURST_S / FAIR_SHARE
        if account.heavy_until > until:
            until = account.heavy_until
        until += seconds / FAIR_SHARE
        if until > now:
            if until > now + OVERDUE_S:
                until = now + OVERDUE_S  # cap how long a client stays heavy after a flood
            self._last_heavy = account.owner
            self._contended_until += seconds  # other clients could not use the loop meanwhile
            self._debt_s += seconds
            if self._debt_s > CONTENTION_S:
                self._debt_s = CONTENTION_S
        elif account.owner != self._last_heavy:  # a client does not contend with itself
            self._contended_until = now + CONTENTION_S
        account.heavy_until = until
        self.may_pause = now < self._contended_until and self._debt_s >= SLICE_S

    def is_pausing(self, now: float) -> bool:
        """Whether heavy clients have to wait."""
        if now >= self._contended_until:
            return False
        if now - self._sampled_at >= SLICE_S:
            self._sample_cpu(now)
        return self._debt_s >= SLICE_S

    def _sample_cpu(self, now: float) -> float:
        """Return the CPU time since the last sample, and reduce ``_debt_s`` for the idle time. Costs a system call."""
        elapsed_s = now - self._sampled_at
        cpu_s = self.worked() - self._sampled_cpu_s
        self._sampled_at = now
        self._sampled_cpu_s += cpu_s
        paid_s = (elapsed_s - cpu_s) * FAIR_SHARE / (1 - FAIR_SHARE) + elapsed_s * MINIMUM_SHARE
        self._debt_s = max(0.0, self._debt_s - paid_s)
        return cpu_s


class Account:
    """Runs the steps of one kind for one client, over all its connections."""

    __slots__ = ("client", "heavy_until", "kind", "owner", "queue")

    def __init__(self, queue: WorkQueue, kind: Kind, client: Client = None, owner: object = None) -> None:
        """``owner`` identifies the client. Without one, the account serves many clients, and is never throttled."""
        self.queue = queue
        self.kind = kind
        self.client = client
        self.owner = owner
        self.heavy_until = -inf

    @property
    def must_wait(self) -> bool:
        """Whether the next step has to be queued."""
        queue = self.queue
        if queue.is_congested and not (self.kind in URGENT and queue.may_skip_queue):
            return True
        if queue.cpu_share.is_exhausted and self.kind in DEFERRABLE:
            return True
        return queue.may_pause and self.heavy_until > (now := queue.clock()) and queue.is_pausing(now)

    def run(self, step: Callable[[*Args], None], *args: *Args) -> None:
        """Call ``step`` now, and charge its time."""
        began = self.queue.clock()
        try:
            step(*args)
        finally:
            self.queue.charge(self, began)

    def start_later(self, step: Step) -> Callable[[], None]:
        """Queue a step that starts work. Returns a function that withdraws it."""
        self.queue.add(self, step, is_new=True)
        return partial(self.queue.discard, self, step)

    def run_later(self, step: Step) -> None:
        """Queue a step that continues work, unless it is queued already."""
        self.queue.add(self, step, is_new=False)

    def run_or_queue(self, step: Step) -> None:
        """Call ``step`` now, or queue it if it has to wait."""
        if self.must_wait:
            self.run_later(step)
        else:
            self.run(step)

    def turn(self, *, is_new: bool = False) -> Turn:
        """Queue the next step of the current task, which has to await the result at once."""
        turn = Turn()
        turn.account = self
        self.queue.add(self, turn.resume, is_new=is_new)
        return turn

    async def run_coroutine(self, work: Coroutine[Any, Any, T]) -> T:
        """``metered`` as a coroutine, for a new task."""
        return await self.metered(work)

    @coroutine
    def metered(self, work: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
        """Await ``work``, charging each of its steps and queueing the steps that must wait.

        The loop drives the coroutine by hand, like the expansion of ``yield from`` in PEP 380.
        """
        queue = self.queue
        awaited, began = None, None
        try:
            while True:
                try:
                    if began is not None:
                        yield awaited
                    if (queue.is_congested or queue.may_pause) and self.must_wait:
                        yield from self.turn()
                except BaseException as exc:  # noqa: BLE001 - passed on, as ``yield from`` does
                    # No variable may keep the exception: its traceback refers to this frame.
                    began = queue.clock()
                    awaited = work.throw(exc)
                else:
                    began = queue.clock()
                    awaited = work.send(None)
                queue.charge(self, began)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            awaited = None  # avoid a cycle: the awaited future's exception may refer to this frame
            if began is not None:
                queue.charge(self, began)


class Accounts(dict[Kind, Account]):
    """The accounts of one client, created on demand."""

    __slots__ = ("_owner", "_queue", "client")

    def __init__(self, queue: WorkQueue, client: Client) -> None:
        super().__init__()
        self.client = client
        self._queue = queue
        self._owner = client or object()

    def __missing__(self, kind: Kind) -> Account:
        account = self[kind] = Account(self._queue, kind, self.client, self._owner)
        return account


class Turn(asyncio.Future[None]):
    """A future that runs its waiting task synchronously in ``resume``.

    An ordinary future would schedule the task for later, outside the slice's time budget.
    """

    account: Account
    _wakeup: tuple[Callable[[Any], object], Context] | None = None

    def add_done_callback(self, fn: Callable[[Any], object], /, *, context: Context | None = None) -> None:
        super().add_done_callback(fn, context=context)  # still needed to wake the task on cancellation
        self._wakeup = fn, Context() if context is None else context  # an empty context is falsy

    def withdraw(self) -> None:
        """Remove this turn, if queued with ``is_new``, and wake its task at once so that the task can finish."""
        self.account.queue.discard(self.account, self.resume)
        if not self.done():
            self.set_result(None)

    def resume(self) -> None:
        if self._wakeup is not None and not self.done():
            wake, context = self._wakeup
            self.remove_done_callback(wake)
            self.set_result(None)
            context.run(wake, self)
