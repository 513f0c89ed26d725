"""The leader's duties: appending entries, announcing the commit index, and transferring leadership on request.

Queued proposals, the lease clock and pending ReadIndex requests belong to one term as leader and are dropped with it.

The *lease clock* is the replicated time by which leases expire. The leader advances it in *steps*, through the
timestamps of its entries. A *stall* is a period in which the event loop did not run.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from artemis.commands import LOG_FORMAT
from artemis.consensus.applied_state import AppliedState
from artemis.consensus.deadline import Deadline
from artemis.consensus.durability import Outbox
from artemis.consensus.environment import Clock
from artemis.consensus.format_gate import FormatGate
from artemis.consensus.lease_clock import IDLE_STEP_MS, LeaseClock
from artemis.consensus.messages import Chosen, Forward, TimeoutNow
from artemis.consensus.pace import Pace
from artemis.consensus.proposals import ProposalBatcher
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.reads import ReadIndexQueue
from artemis.consensus.response_times import Estimate
from artemis.consensus.settings import ENTRY_OVERHEAD_BYTES, Limits, Timing
from artemis.consensus.succession import Succession
from artemis.consensus.timer import Timer

ANNOUNCE_S = 0.003
"""Writes are back to back if an entry follows the previous commit within this time. The next entry will then carry the
commit index, so the leader waits up to this long before it sends the commit index in a separate message."""

ANNOUNCE_RENEWALS_S = 0.02
"""Replaces ``ANNOUNCE_S`` for lease renewals. Watchers rarely wait for their commit, and the next batch of
renewals takes longer to collect."""

PIPELINE_WAIT_S = 0.05
"""How long proposals wait for room in the pipeline before they are appended anyway. On slow disks, a write would
otherwise wait for three fsyncs: the one that frees the pipeline, the one that has just begun by then, and its own."""

TRANSFER_TIMEOUT_MS = 500
"""How long a transfer to a fast member may take."""


@dataclass(frozen=True, slots=True)
class LeadershipTransfer:
    """A leadership transfer in progress. ``done`` is called when it ends."""

    deadline: Deadline
    done: Callable[[], None]
    successors: list[str]
    """The preferred voters. Whichever is first to have the whole log takes over."""
    anyone_from: float
    """From this monotonic time any voter will do, because the preferred ones may just have failed."""
    chosen: bool
    """True if an operator has named the successor."""


@dataclass(eq=False, repr=False)
class Leadership:
    """The state of this node's current term as leader. Empty while the node is not the leader."""

    core: RaftCore
    state: AppliedState
    outbox: Outbox
    clock: Clock
    wall_ms: Callable[[], int]
    timer: Timer
    batcher: ProposalBatcher
    read_index: ReadIndexQueue
    gate: FormatGate
    pace: Pace
    succession: Succession
    timing: Timing
    limits: Limits
    _lease_clock: LeaseClock | None = None
    _announced_commit: int = 0
    """The last commit index sent to the followers."""
    _committed_at: float = float("-inf")
    _announce_at: float | None = None
    """When to send the commit index in a separate message, if no new entry has carried it by then."""
    _awaited: int = 0
    """The highest entry for which a request on a follower is waiting."""
    _forwarded: bool = False
    """True while the batcher may hold a follower's proposal."""
    _transfer: LeadershipTransfer | None = None
    """While set, nothing is appended, so that a follower can catch up completely (Raft dissertation 3.10)."""
    _successor: str | None = None
    _stalls_before: int = 0
    _began_at: float = 0.0
    _last_entry_bytes: int = 0
    _last_entry_at: float = 0.0

    @property
    def _in_flight_max(self) -> int:
        """The pipeline depth. A single voter commits only when fully synced, so a second entry would delay the
        first."""
        return 1 if self.core.alone else self.limits.entries_in_flight

    def reset(self) -> None:
        """Drop all leader state, at a role change."""
        self._end_transfer()
        self.succession.reset()
        self.batcher.clear()
        self.read_index.clear()
        self._lease_clock = None
        self._announced_commit = self._awaited = 0
        self._announce_at = None
        self._stalls_before = self.timer.stalls.count
        self._began_at = self.clock()

    @property
    def was_stalled(self) -> bool:
        """True if this leader's process stalled, in which case it must step down even if no one has replaced it.

        Forwarded proposals in its socket buffers may be as old as the stall. The lease clock was paused too, so their
        deadlines would not reject them. A new term voids them, and the followers resend only those that have not timed
        out.
        """
        return self.timer.stalls.count > self._stalls_before and bool(self.core.peers())

    @property
    def was_busy(self) -> bool:
        """True if this leader has kept its term through a long stall.

        Stalls before the election are ignored. A ``Forward`` is valid only in the term that it names, so none of this
        term can have waited during them.
        """
        return self.timer.stalls.busy_until > self._began_at

    def on_forward(self, peer: str, message: Forward) -> None:
        """Queue the proposals forwarded by a follower, unless they may have waited during a long stall.

        The leader stays in office after a stall that was caused by applying a slow entry or by a shortage of CPU. But
        proposals in its socket buffers may have outlived their deadline (see ``was_stalled``). So a follower's
        proposals are dropped until it has replied to a message sent after the stall. The follower then resends those
        whose deadline has not passed.
        """
        self.timer.after_stall()  # the sockets may be read before the timer fires
        if self.was_busy and self.core.replication.staleness.heard_until((peer,)) < self.timer.stalls.busy_until:
            return
        self.batcher.add(peer, message.incarnation, message.proposals, self.clock() + message.linger_ms / 1000)
        self._forwarded = True

    def on_awaited(self, index: int) -> None:
        """Record that a request on a follower waits for entry ``index``, so that its commit is announced promptly."""
        self._awaited = max(self._awaited, index)
        if index > self._announced_commit:
            self.timer.wake()

    @property
    def is_transferring(self) -> bool:
        """True while a leadership transfer is in progress."""
        return self._transfer is not None

    @property
    def idle(self) -> bool:
        """True if no work is queued."""
        return (
            not len(self.batcher)
            and self.read_index.idle
            and self._transfer is None
            and (self._lease_clock is None or not self._can_upgrade_format)
        )

    @property
    def _can_upgrade_format(self) -> bool:
        """Whether the members support a newer log format than the log currently uses."""
        log_format = self.state.registry.log_format
        return log_format < LOG_FORMAT and log_format < (self.gate.entry_format() or 0)

    @property
    def due_at(self) -> float:
        """When the leader must next act without any incoming message, in monotonic seconds."""
        due = min(self.read_index.due_at(), self._step_at)
        if self.batcher.in_flight and len(self.batcher):
            due = min(due, self._overdue_at)
        return due if self._transfer is None else min(due, self._transfer.deadline.at)

    @property
    def _step_at(self) -> float:
        """When the next lease clock step is due, in monotonic seconds. Steps are frequent only if something may
        expire."""
        clock, registry, step_ms = self._lease_clock, self.state.registry, self.timing.lease_step_ms
        if clock is None:
            return float("inf")
        if not registry.clock_needed or not registry.may_end_by(registry.clock_ms + IDLE_STEP_MS):
            step_ms = max(step_ms, IDLE_STEP_MS)
        since = clock.scheduled_from
        if not registry.clock_needed:
            # Only a forwarded write's deadline can expire, so the clock may idle while all followers reply promptly.
            since = max(since, self._began_at, self.core.replication.staleness.heard_until(self.core.peers()))
        return since + step_ms / 1000

    def advance(self) -> None:
        """Do the leader's pending work: advance a transfer, append queued proposals, and inform the followers."""
        core, appended = self.core, False
        if not core.peers():
            # A leader without peers gets no forwarded proposals, so its stalls are harmless. Discount them, or
            # ``was_stalled`` would make it step down as soon as a member is added.
            self._stalls_before = self.timer.stalls.count
        if core.leader_ready and self._lease_clock is None and self.gate.entry_format() is not None:
            # Everything that earlier leaders committed is applied, so this node may stamp entries.
            state, heard_at = self.state, core.elections.leader_heard_at
            self._lease_clock = LeaseClock(state.registry.clock_ms, state.clock_moved_at, heard_at, self.clock())
        if self._lease_clock is not None:
            self._lease_clock.on_committed(core.commit_index, self.clock())
            self._lease_clock.grace_ms = int(self.pace.grace * 1000)
        if self._transfer is not None:
            self._advance_transfer(self._transfer)
        if self.batcher.gather():
            self.timer.wake()
        while core.leader_ready and (entry := self._next_entry()) is not None:
            index, appended = core.append(entry), True
            if self._forwarded:
                # A follower responds to its client only after applying this entry, so announce its commit promptly.
                self._awaited, self._forwarded = index, bool(self.batcher)
        if appended or self._must_announce():
            self.announce()

    def announce(self) -> None:
        """Send the followers the new entries and the commit index."""
        self._announced_commit = self.core.commit_index
        self._announce_at = None
        self.core.replication.broadcast()

    def on_committed(self, *, only_renewals: bool) -> None:
        """Announce a commit before it is applied, unless the next entry will soon carry it.

        ``only_renewals``: all pending proposals of this node are lease renewals.
        """
        now = self.clock()
        window = ANNOUNCE_RENEWALS_S if only_renewals else ANNOUNCE_S
        is_back_to_back = self._last_entry_at - self._committed_at < window
        self._committed_at = now
        if self.core.commit_index > self._announced_commit:
            announce_at = now + window if is_back_to_back else now
            if self._announce_at is None or announce_at < self._announce_at:
                self._announce_at = announce_at
        # An announcement tells followers how stale the leader's state may be. That bound is unknown until the leader
        # has applied an entry of its own term.
        if not len(self.batcher) and self.core.leader_ready and self._must_announce():
            self.announce()

    def _must_announce(self) -> bool:
        """Whether the commit index must be announced now, in a message of its own."""
        if self.core.commit_index <= self._announced_commit:
            return False
        now = self.clock()
        if self._announce_at is None or now >= self._announce_at or self._awaited > self._announced_commit:
            return True
        self.timer.wake_within(self._announce_at - now)
        return False

    def _next_entry(self) -> bytes | None:
        """Encode the entry to append now, or return None.

        An entry is needed for queued proposals, a due lease clock step, work left over from the previous entry, or a
        new log format that the members now support. Whatever the reason, the entry includes the queued proposals.
        """
        clock, batcher, registry, now = self._lease_clock, self.batcher, self.state.registry, self.clock()
        if clock is None or self._transfer is not None:
            return None
        is_overdue = self._is_batch_overdue(now)
        if batcher.in_flight >= self._in_flight_max and not is_overdue:
            return None
        if batcher.in_flight and self._last_entry_bytes > self.limits.entry_bytes + ENTRY_OVERHEAD_BYTES:
            return None  # a second oversized entry would delay the message that announces the commit of the first
        if self._lingers(now) or (not batcher.is_due() and not is_overdue):
            # ``_step_at`` searches the whole state for upcoming expiries, so the cheap conditions come first.
            may_step = clock.is_committed and now >= clock.counted_to + self.timing.lease_step_ms / 1000
            step_due = may_step and now >= self._step_at and clock.due_ms(now) > 0
            rest_due = batcher.in_flight == 0 and (registry.unfinished or self._can_upgrade_format)
            if not step_due and not rest_due:
                return None
        if (entry_format := self.gate.entry_format()) is None:
            return None
        index = self.core.journal.last_index + 1
        batcher.on_appended(index, now)
        entry = batcher.next_entry(clock.stamp(now, index), entry_format, self.wall_ms(), clock.grace_ms)
        self._last_entry_bytes = len(entry)
        self._last_entry_at = now
        return entry

    def _lingers(self, now: float) -> bool:
        """Whether the queued proposals wait for those of other members. If so, schedule the step that ends the wait."""
        if not len(self.batcher) or now >= self.batcher.linger_until:
            return False
        # A process that is short of CPU would wake up far too late.
        if not self.core.peers() or self.timer.is_starved:
            return False
        self.timer.wake_within(self.batcher.linger_until - now)
        return True

    @property
    def _overdue_at(self) -> float:
        """When proposals stop waiting for the entries in flight. The wait is longer while this process keeps stalling,
        because a deeper pipeline would not help then."""
        return self._last_entry_at + PIPELINE_WAIT_S + self.timer.stalls.timeout_extension(self.clock())

    def _is_batch_overdue(self, now: float) -> bool:
        """Whether the queued proposals have waited long enough for the entries in flight."""
        if not self.batcher.in_flight or not len(self.batcher) or self.core.alone:
            return False
        # Large entries are slow by themselves, and more of them in flight would only delay the heartbeats.
        return self._last_entry_bytes < self.limits.large_bytes and now >= self._overdue_at

    # -- leadership transfer -------------------------------------------------------------------------------------------

    def transfer_if_slow(self, estimate: Estimate) -> None:
        """Transfer leadership if another member would commit much faster."""
        if self._transfer is None and (successor := self.succession.faster_leader(estimate)) is not None:
            self.transfer_leadership(TRANSFER_TIMEOUT_MS, lambda: None, successor)

    def transfer_leadership(
        self, timeout_ms: int, done: Callable[[], None], successor: str | None = None, *, chosen: bool = False
    ) -> None:
        """Transfer leadership to ``successor``, or else to the best voter (Raft dissertation 3.10).

        ``done`` is called when this node is no longer the leader, or after ``timeout_ms`` plus the time that a slow
        successor needs. Writes wait in the meantime and then go to the next leader. ``chosen``: an operator has named
        the successor.
        """
        if self.core.role != "leader" or self.core.alone or self.timer.stopped:
            done()
            return
        if self._transfer is not None:
            self._transfer.done()
        successors = self.succession.best_successors() if successor is None else [successor]
        extra_seconds = self.succession.transfer_seconds(successors)
        deadline = self.timer.deadline(timeout_ms + int(extra_seconds * 1000))
        anyone_from = deadline.at - timeout_ms / 2000 if successor is None else float("inf")
        self._transfer = LeadershipTransfer(deadline, done, successors, anyone_from, chosen)
        self.timer.wake()

    def _advance_transfer(self, transfer: LeadershipTransfer) -> None:
        core = self.core
        followers = transfer.successors
        if not followers or self.clock() >= transfer.anyone_from:
            followers = list(core.peers())
        complete = [peer for peer in followers if peer in core.voters and core.replication.has_whole_log(peer)]
        if complete and self._successor is None:
            self._successor = min(complete)
            if transfer.chosen:
                self.outbox.send(self._successor, Chosen(core.term + 1))
            self.outbox.send(self._successor, TimeoutNow(core.term))
        if transfer.deadline.has_passed(self.clock()):
            self._end_transfer()  # no follower took over in time: keep leading

    def _end_transfer(self) -> None:
        transfer, self._transfer, self._successor = self._transfer, None, None
        if transfer is not None:
            transfer.done()
