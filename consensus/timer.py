"""The engine's only timer, and detection of event loop stalls.

The timer fires at the next deadline, so an idle node uses almost no CPU. A new deadline can only make it fire earlier;
an obsolete deadline costs at most one spurious tick. Ticks are frequent enough to detect that the process was paused.

A *step* processes the engine's pending work. A *tick* checks deadlines and runs periodic work. The *timeout extension*
is the time that is added to election timeouts while the event loop keeps stalling.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from artemis.consensus.deadline import Deadline
from artemis.consensus.environment import Clock, Scheduler, TimerHandle

LONG_STALL_S = 1.0
"""A stall of this length exceeds an election timeout, so the other members may have elected a new leader meanwhile."""

STALL_NOT_READY_S = 2.0
"""How long a node reports not ready after a long stall: long enough for a probe to see it, but short, because a
suspended host stalls all its nodes at once."""

RECENT_STALLS_S = 5.0
"""How long a stall counts towards the timeout extension. Failover is back to normal speed this long after a CPU
shortage ends."""

EXTENSION_STALLS = 4
"""The timeout extension as a multiple of the typical stall duration. A round trip can span two stalls of the sender and
one of the receiver."""

EXTENSION_S_MAX = 3.0


class StallDetector:
    """Remembers the recent stalls of the event loop. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.count = 0
        """Long stalls since the start, except those that a slow entry or a shortage of CPU explains."""
        self.busy_until = float("-inf")
        """The end of the last long stall that a slow entry or a shortage of CPU explains."""
        self.resumed_at = float("-inf")
        """The end of the last stall of any length."""
        self._recent: deque[tuple[float, float]] = deque()  # the end and the length of each stall
        self._ended_at = float("-inf")
        self._seconds = 0.0

    def timeout_extension(self, now: float) -> float:
        """Return the seconds to add to election timeouts because this process keeps stalling, as under a CPU limit.

        The longest stall is ignored, because an isolated stall does not indicate that more will follow.
        """
        while self._recent and now - self._recent[0][0] >= RECENT_STALLS_S:
            self._recent.popleft()
        if len(self._recent) < 2:
            return 0.0
        typical = sorted([seconds for _, seconds in self._recent])[-2]
        return min(EXTENSION_STALLS * typical, EXTENSION_S_MAX)

    def ended(self, now: float, seconds: float, applying_seconds: float = 0.0) -> None:
        """Record a stall of ``seconds`` that ended at ``now``, and how much of it was spent on a slow entry."""
        paused = seconds - applying_seconds
        is_explained = paused < max(LONG_STALL_S, self.timeout_extension(now))
        self.resumed_at = now
        if paused > STALL_S:
            self._recent.append((now, paused))
        if seconds >= LONG_STALL_S and is_explained:
            self.busy_until = now
        elif seconds >= LONG_STALL_S:
            self.count += 1
            self._ended_at, self._seconds = now, seconds

    def reason(self, now: float) -> str | None:
        """Why the node is not ready, or None."""
        if now - self._ended_at >= STALL_NOT_READY_S:
            return None
        return f"the event loop stalled for {self._seconds * 1000:.0f} ms, {now - self._ended_at:.0f} s ago"


STALL_S = 0.1
"""A timer that fires later than this indicates that the process was paused."""

SLOW_ENTRY_S_MAX = 5.0
"""An entry that takes from ``STALL_S`` up to this long to apply is *slow*. No entry takes longer, unless the
process is paused meanwhile."""

STALL_GRACE_S = 0.05
"""How long a node drains its sockets after a stall before it checks deadlines. Otherwise it would depose a healthy
leader because of its own pause, and fail writes whose acknowledgements have already arrived."""

PERIODS_MAX = 11
"""Maximum number of periods (``Timing.timer_ms``) between ticks. Together with ``STALL_S`` it keeps undetected
stalls well below the minimum election timeout."""

PERIODS_EARLY = 3
"""A tick whose only purpose is stall detection may run this many periods early, if a message has woken the process
anyway. With default settings, a follower then ticks on every second heartbeat and needs no timer wake-up."""

LATE_S = 0.001
"""The timer fires this long after a deadline, so that the deadline has certainly passed. Event loops count whole
milliseconds, and their clock may differ from the engine's in its last digits."""


class Timer:
    """Calls the engine: after events, and at deadlines. Times are monotonic seconds of the engine's clock."""

    def __init__(
        self, scheduler: Scheduler, clock: Clock, period: float, *, step: Callable[[], None], tick: Callable[[], None]
    ) -> None:
        """``step`` is called after ``wake``, ``tick`` at deadlines and every ``period`` while one is overdue."""
        self.grace_until = float("-inf")
        """No deadline is checked before this time."""
        self.stalls = StallDetector()
        self.allowance: Callable[[], float] = lambda: 0.0
        """Returns the extra seconds that requests need because the cluster is slow."""
        self.woken = False
        """True if a step is scheduled."""
        self.stopped = False
        self._scheduler = scheduler
        self._clock = clock
        self._period = period
        self._longest_lag = 0.0
        self._step = step
        self._tick = tick
        self._timer: TimerHandle | None = None
        self._postponed: TimerHandle | None = None
        self._due = self._early_from = self._postponed_to = float("inf")

    def wake(self) -> None:
        """Schedule one call of ``step`` for the next event-loop iteration."""
        if not self.woken and not self.stopped:
            self.woken = True
            self._scheduler.call_soon(self._on_woken)

    def wake_within(self, seconds: float) -> None:
        """Schedule a step in ``seconds``, unless another step runs first. Unlike ``set_by``, this causes no tick."""
        at = self._clock() + seconds
        if self._postponed is not None:
            if self._postponed_to <= at + LATE_S:
                return
            self._postponed.cancel()
        self._postponed_to = at
        self._postponed = self._scheduler.call_later(seconds + LATE_S, self.step_now)

    @property
    def is_starved(self) -> bool:
        """Whether this process keeps stalling, so that each event-loop iteration adds 0.1 s or more to a commit."""
        return self.stalls.timeout_extension(self._clock()) > 0

    def step_now(self) -> None:
        """Call ``step`` now, in place of a scheduled call. Never call this from within a step."""
        self.woken = False
        if self._postponed is not None:
            self._postponed.cancel()
            self._postponed = None
        if not self.stopped:
            self._step()

    def _on_woken(self) -> None:
        if self.woken:
            self.step_now()

    @property
    def is_set(self) -> bool:
        """True if a tick is scheduled."""
        return self._timer is not None

    def after_stall(self, applying_seconds: float = 0.0) -> bool:
        """Detect a stall. Return True during the grace period after one, when deadlines must not be checked.

        ``applying_seconds``: the time that was just spent on a slow entry.
        """
        now = self._clock()
        if now > self._due:
            self._longest_lag = max(self._longest_lag, now - self._due)
            if now - self._due > STALL_S:
                # Skip the grace period if the timeout extension already covers the stall. A process that runs for only
                # a few milliseconds at a time would otherwise always be in a grace period.
                if applying_seconds or now - self._due > self.stalls.timeout_extension(now) / 2:
                    self.grace_until = now + STALL_GRACE_S
                self.stalls.ended(now, now - self._due, applying_seconds)
            self._due = now
        return now < self.grace_until

    def take_longest_lag(self) -> float:
        """Return the longest delay of a tick since the previous call."""
        lag = self._longest_lag
        self._longest_lag = 0.0
        return lag

    def seconds_since_stall(self) -> float:
        """Return how long the process has run without a stall, even if ``after_stall`` has not seen the last one."""
        now = self._clock()
        if now - self._due > STALL_S:
            return 0.0
        return now - self.stalls.resumed_at

    def deadline(self, timeout_ms: int, extension_ms_max: int = 0) -> Deadline:
        """Return the deadline ``timeout_ms`` from now, and tick then at the latest.

        ``allowance`` extends it by up to ``extension_ms_max``.
        """
        at = self._clock() + timeout_ms / 1000
        self.set_by(at)
        return Deadline(at, extension_ms_max / 1000, self.allowance)

    def set(self, deadline: float) -> None:
        """Tick at ``deadline``, or earlier to notice stalls. If it has passed, tick in one period."""
        if self.stopped:
            return
        self.after_stall()  # a stall during a step must be detected before ``_due`` is overwritten
        now = self._clock()
        wait = deadline - now
        if wait <= 0:
            wait = self._period
        seconds = min(wait + LATE_S, self._period * PERIODS_MAX)
        self._cancel()
        self._due = now + seconds
        self._early_from = self._due - self._period * PERIODS_EARLY if seconds < wait else float("inf")
        self._timer = self._scheduler.call_later(seconds, self._on_due)

    def set_by(self, deadline: float) -> None:
        """Tick at ``deadline`` at the latest."""
        # For a deadline in the past, ``set`` ticks one period from now. Skip it if the next tick is due sooner.
        if deadline < self._due and (deadline > self._clock() or self._clock() + self._period < self._due):
            self.set(deadline)

    def tick_early(self) -> None:
        """Tick now if the event loop would soon wake up only to notice stalls. Call this when it is awake anyway."""
        if self._timer is not None and self._early_from <= self._clock() < self._due:
            self._cancel()
            self._due = self._clock()
            self._tick()

    def stop(self) -> None:
        """Never call the engine again."""
        self.stopped = True
        self._cancel()

    def _cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_due(self) -> None:
        self._timer = None
        self._tick()
