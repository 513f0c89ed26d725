"""The lease clock: the timestamp that a leader puts on its entries, which is the cluster's time for lease expiry.

The rules (times in milliseconds):

1. The stamp advances by elapsed monotonic time since the last advance, at most ``STEP_MAX_MS`` at once: a leader that
   was paused for a minute adds one step, not the minute.
2. It does not advance while an earlier advance is uncommitted: time without a quorum does not count.
3. A new leader continues from the last applied stamp, and counts the time since it applied that stamp. Of the time
   since it last heard from a leader, it counts at most ``STAMP_ERROR_MS``.
4. The next step makes up for the time spent waiting for a commit, up to ``STAMP_ERROR_MS``; the excess is dropped. A
   renewal that is appended during the wait thus gets a stamp that is at most ``STAMP_ERROR_MS`` too low. Every lease
   deadline includes that margin, so no lease expires early.
5. A quorum that is merely slow does accept renewals, so the clock must keep time. A *grace* period, derived from
   measured commit times (``pace``), is added to the limit of rule 1, and rules 2 and 4 apply only once an advance has
   been uncommitted for that long. Until then every entry is stamped with the current time, and has no error. Expiry is
   delayed by the grace, so that a client that waits for each slow response is not late with its next renewal. On a
   healthy cluster the grace is 0.

How often the clock must step follows from the first rule: more often than every ``STEP_MAX_MS``, else it loses time
(``IDLE_STEP_MS``). While a lease may expire within such a step, the steps are short (``Timing.lease_step_ms``). So a
lease expires at most a short step and two commits after its deadline, and a cluster in which none expires writes
little.

Rule 3 applies rule 4 to a change of leader. Without rule 3, each change would lose the time between the last stamp and
the old leader's failure, and would prolong the lease of a dead client. Rule 3 never expires a lease early. Proof: let B
be the last committed stamp, appended at real time b. The new leader takes office at time n, having applied B at time a.
It counts at most n - a, so at a later time e it stamps at most B + (e - a).

- A renewal appended at r <= b, stamped s: B - s <= (b - r) + STAMP_ERROR_MS, by rules 1 and 4 under the leaders before.
  As b <= a, the stamp at e is at most s + (e - r) + STAMP_ERROR_MS: a deadline of s + TTL + STAMP_ERROR_MS needs e >= r
  + TTL.
- A renewal appended at r > b is stamped B only while its leader does not know that B is committed (rule 2). Nobody
  applies B earlier, except under a later leader, whose log lacks what the old leader appended after that. So r <= a for
  every renewal in a log that is kept, and the stamp at e is at most B + (e - r): again e >= r + TTL.

The new leader measures a on its own clock. The limit in rule 3 can only reduce the time that it counts. A node that was
paused, partitioned or restarted applies B late, so it counts less too. Apart from these cases, a change of leader loses
only a - b, the duration of one commit.
"""

from __future__ import annotations

from collections import deque

from artemis.leases.table import LEASE_STAMP_ERROR_MS as STAMP_ERROR_MS

STEP_MAX_MS = 500

IDLE_STEP_MS = 400
"""Longest interval between steps while the clock runs. It must stay below ``STEP_MAX_MS`` even if timers fire late."""


class LeaseClock:
    """Produces the stamps of one leadership. Create a new one for each term."""

    def __init__(self, applied_clock_ms: int, applied_at: float, heard_at: float, now: float) -> None:
        """``applied_clock_ms``: the lease clock after everything earlier leaders could have committed is applied.
        ``applied_at``: when this node first applied that value, or when it started if that is later. ``heard_at``: when
        it last heard from another leader. In monotonic seconds, like ``now``."""
        self._stamp_ms = applied_clock_ms
        alone = now - max(applied_at, heard_at)
        self.counted_to = applied_at + max(0.0, alone - STAMP_ERROR_MS / 1000)
        """The monotonic time that the current stamp corresponds to."""
        self.grace_ms = 0
        """The grace period of rule 5. Change it only right after ``on_committed``."""
        self._steps: deque[tuple[int, float]] = deque()  # the index and time of each uncommitted advance
        self._committed_at = float("-inf")

    @property
    def is_committed(self) -> bool:
        """Whether every advance is committed."""
        return not self._steps

    @property
    def scheduled_from(self) -> float:
        """The time from which the interval until the next step counts.

        A slow commit moves this time forward. Otherwise the next step would be due as soon as the previous one is
        committed, and client writes would always find the disk busy.
        """
        return max(self.counted_to, self._committed_at - STAMP_ERROR_MS / 1000)

    def _is_paused(self, now: float) -> bool:
        return bool(self._steps) and (now - self._steps[0][1]) * 1000 >= self.grace_ms

    def due_ms(self, now: float) -> int:
        """How far an advance at ``now`` would move the stamp; 0 while a commit is overdue."""
        if self._is_paused(now):
            return 0
        return min(STEP_MAX_MS + self.grace_ms, max(0, int((now - self.counted_to) * 1000)))

    def stamp(self, now: float, index: int) -> int:
        """Return the stamp for the entry at ``index``, advancing the clock if a step is due."""
        step_ms = self.due_ms(now)
        if step_ms > 0:
            self._stamp_ms += step_ms
            # Keep the fraction of a millisecond, else a clock stamped 5,000 times a second loses half its time.
            full_step = step_ms == STEP_MAX_MS + self.grace_ms
            self.counted_to = now if full_step else self.counted_to + step_ms / 1000
            self._steps.append((index, now))
        return self._stamp_ms

    def on_committed(self, index: int, now: float) -> None:
        """Record that entries up to ``index`` are committed. Call this before ``stamp``."""
        if self._is_paused(now):
            self.counted_to = max(self.counted_to, now - STAMP_ERROR_MS / 1000)
        while self._steps and self._steps[0][0] <= index:
            self._steps.popleft()
            self._committed_at = now
