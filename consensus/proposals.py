"""The write path: from a caller's command to its outcome, applied exactly once.

1. ``Proposals.propose`` accepts a command. ``PendingProposals`` numbers it and holds it until its outcome is known. A
   large one may have to wait first (``backpressure``).
2. ``Proposals.forward`` passes it to the leader: directly if this node leads, otherwise in a ``Forward`` message.
3. The leader's ``ProposalBatcher`` combines the proposals of all nodes into log entries (``leadership``). A caller can
   allow its proposal to *linger* there, so that it shares an entry with those that other nodes send at the same time.
4. This node applies the entry (``applier``), and ``Proposals.on_applied`` returns the outcome to the caller.

The state machine deduplicates by remembering the highest sequence number applied for each origin. A proposal that
arrives after a later one would be taken for a duplicate and lost. Three rules preserve the order:

- A connection delivers in order and without gaps. After a reconnect, a leader change or a stall of the leader, a node
  resends from its oldest pending proposal.
- A ``Forward`` names its term. Otherwise: proposal 4 is forwarded in term 3, the leader is deposed and drops it, then
  leads again in term 5 and accepts the delayed proposal 5. Proposal 4 could then never be applied.
- The batcher drops everything when its node stops leading.

A proposal's *origin* is the node that accepted it, and its *incarnation* identifies one start of that node. The *lease
clock* is the replicated time, which the leader advances in steps through the timestamps of its entries.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from math import inf

from msgspec.structs import replace

from artemis.access.actor import Actor
from artemis.cluster import upgrade_hold
from artemis.commands import LOG_FORMAT, Entry, Proposal, encode_entry, encode_proposal
from artemis.consensus.applied_state import AppliedState
from artemis.consensus.backpressure import LargeWriteQueue, WaitingWrite
from artemis.consensus.deadline import Deadline
from artemis.consensus.digests import StateDigests
from artemis.consensus.durability import Outbox
from artemis.consensus.environment import Clock, Random
from artemis.consensus.format_gate import FormatGate
from artemis.consensus.lease_clock import IDLE_STEP_MS
from artemis.consensus.messages import Forward, Missed
from artemis.consensus.pace import Pace
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.settings import ENTRY_OVERHEAD_BYTES, Limits
from artemis.consensus.status import BEHIND_S, DurationHistogram
from artemis.consensus.timer import Timer
from artemis.deduplication import RequestId
from artemis.errors import ArtemisError, InvalidInput, Unavailable
from artemis.leases.evidence import Evidence
from artemis.leases.overload import REPORT_MS, ReportMissed
from artemis.outcomes import Outcome, Refused
from artemis.part import Command

CLOCK_BEHIND_MS = IDLE_STEP_MS + 50
"""How far this node's lease clock may lag the clock that checks a proposal's deadline: one step plus one commit."""

CATCH_UP_S = 0.25
"""How long a node that seems far behind delays a write before rejecting it. A node that has just reconnected needs two
heartbeats to prove that it is current."""

GATHER_STEPS = 4
"""Event-loop iterations that it takes to respond to the writes of an entry, and to read their clients' next ones."""
GATHER_PROPOSALS = range(8, 64)
"""Bounds for ``ProposalBatcher.gather``, in proposals. It delays the queue after an entry with at least the lower
bound, and stops delaying once the queue reaches the upper bound."""

NOT_SENT = "no leader could be reached in time"

Resolve = Callable[[Outcome | ArtemisError], None]
"""Called once with the outcome or an error. Must not raise."""

Target = tuple[int, str, int, int]
"""Where proposals are sent: (term, leader, connection generation, ``Follower.leader_gaps``). If any of these changes,
proposals that were sent before may be lost."""


@dataclass(slots=True)
class PendingProposal:
    """A proposal whose outcome is not known yet."""

    seq: int
    data: bytes
    deadline: Deadline
    resolve: Resolve
    linger_until: float
    """The leader may wait for other proposals until this monotonic time."""
    catch_up_deadline: float = inf
    """When the proposal fails if this node is still too far behind to send it."""
    sent: bool = False
    """True once the proposal was given to a leader. From then on it may be applied even if the caller gets an error."""


class PendingProposals:
    """The pending proposals of this process. The state machine identifies them by (origin, incarnation)."""

    def __init__(self, origin: str, incarnation: int, state: AppliedState, limits: Limits) -> None:
        self.origin = origin
        self.incarnation = incarnation
        self._state = state
        self._limits = limits
        self._next_seq = 1
        self._pending: dict[int, PendingProposal] = {}
        self._pending_bytes = 0
        self.large_bytes = 0
        """The size of the pending proposals that are large."""
        self._sent_to: Target | None = None
        self._sent_seq = 0
        self._last_change_seq = 0  # of the newest proposal that is not a renewal
        self._soonest = inf  # no pending proposal expires earlier

    def __len__(self) -> int:
        return len(self._pending)

    @property
    def has_only_renewals(self) -> bool:
        """Whether proposals are pending, and all of them are known to be renewals."""
        return next(iter(self._pending), 0) > self._last_change_seq

    @property
    def due_at(self) -> float:
        """The earliest time at which a proposal may expire, in monotonic seconds."""
        return self._soonest if self._pending else inf

    def add(
        self,
        command: Command,
        request: RequestId | None,
        timeout_ms: int,
        deadline: Deadline,
        resolve: Resolve,
        address: str | None = None,
        defer: Callable[[int], bool] | None = None,
        actor: Actor | None = None,
        linger_until: float = -inf,
    ) -> None:
        """Add a proposal. It expires in the log after ``timeout_ms`` of lease time. ``address`` is the client's.

        ``defer`` is called with the size of a large proposal, and returns True if it has queued the write instead.

        Raises ``Unavailable`` if too many proposals are pending, and ``InvalidInput`` if the command is too large.
        """
        if len(self._pending) >= self._limits.pending_proposals or self._pending_bytes >= self._limits.pending_bytes:
            raise Unavailable("too many writes are waiting on this node", definite=True)
        seq = self._next_seq
        # The deadline travels with the proposal, so that a delayed copy is not applied after its caller gave up.
        expires_at_ms = self._state.registry.clock_ms + timeout_ms + CLOCK_BEHIND_MS
        proposal = Proposal(self.origin, self.incarnation, seq, request, expires_at_ms, command, address, actor)
        data = encode_proposal(proposal)
        if len(data) > self._limits.command_bytes_max:
            raise InvalidInput(
                "request",
                f"takes {len(data)} bytes in the log, at most {self._limits.command_bytes_max} are allowed:"
                " send fewer instances per request, or less metadata",
            )
        if len(data) >= self._limits.large_bytes:
            if defer is not None and defer(len(data)):
                return
            self.large_bytes += len(data)
        self._next_seq += 1
        if not command.is_renewal:
            self._last_change_seq = seq
        self._pending[seq] = PendingProposal(seq, data, deadline, resolve, linger_until)
        self._pending_bytes += len(data)
        self._soonest = min(self._soonest, deadline.at)

    def take_unsent(self, target: Target, now: float) -> list[tuple[int, bytes]]:
        """Return the proposals not yet sent to ``target``, as (sequence number, bytes) in order, and mark them sent.

        A new target gets all pending proposals, oldest first. A proposal past its deadline fails instead: after a stall
        it is still pending, but its caller has given up.
        """
        if target != self._sent_to:
            self._sent_to = target
            self._sent_seq = 0
        if self._sent_seq >= self._next_seq - 1:
            return []
        batch = []
        oldest = next(iter(self._pending), self._next_seq)
        for seq in range(max(oldest, self._sent_seq + 1), self._next_seq):
            pending = self._pending.get(seq)
            if pending is None:
                continue
            if pending.deadline.has_passed(now):
                self._time_out(pending)
                continue
            pending.sent = True
            batch.append((seq, pending.data))
        self._sent_seq = self._next_seq - 1
        return batch

    def linger_until(self, batch: Sequence[tuple[int, bytes]]) -> float:
        """Until when all proposals of a batch from ``take_unsent`` may linger, in monotonic seconds."""
        return min([self._pending[seq].linger_until for seq, _ in batch])

    def resolve(self, seq: int, outcome: Outcome) -> None:
        """Complete proposal ``seq`` with its outcome. Earlier pending proposals can no longer be applied, and fail."""
        if seq not in self._pending:
            return
        while True:
            first = next(iter(self._pending))
            pending = self._take(first)
            if first == seq:
                pending.resolve(outcome)
                return
            pending.resolve(Unavailable("overtaken by a later proposal of this node", definite=True))

    def resolve_skipped(self, seq: int) -> None:
        """Fail the proposals up to ``seq``, whose outcomes are unknown because a snapshot covers them."""
        for number in [number for number in self._pending if number <= seq]:
            self._take(number).resolve(
                Unavailable("a snapshot replaced the state before the outcome was known", definite=False)
            )

    def expire(self, now: float) -> None:
        """Fail the proposals whose deadline has passed. Those not sent yet will never be sent."""
        if now < self._soonest:
            return
        late = [pending for pending in self._pending.values() if pending.deadline.has_passed(now)]
        for pending in late:
            self._time_out(pending)
        self._soonest = min((pending.deadline.at for pending in self._pending.values()), default=inf)

    def _time_out(self, pending: PendingProposal) -> None:
        reason = "no quorum confirmed the write in time" if pending.sent else NOT_SENT
        self._take(pending.seq).resolve(Unavailable(reason, definite=not pending.sent))

    def expire_unsent(self, now: float, reason: str) -> float:
        """Fail the unsent proposals that have waited for ``CATCH_UP_S``. Returns when the next one is due."""
        due_at = inf
        for pending in [each for each in self._pending.values() if not each.sent]:
            pending.catch_up_deadline = min(pending.catch_up_deadline, now + CATCH_UP_S)
            if pending.catch_up_deadline <= now:
                self._take(pending.seq).resolve(Unavailable(reason, definite=True))
            else:
                due_at = min(due_at, pending.catch_up_deadline)
        self._soonest = min(self._soonest, due_at)
        return due_at

    def fail_all(self, reason: str) -> None:
        """Fail all pending proposals with ``reason``."""
        for number in list(self._pending):
            pending = self._take(number)
            pending.resolve(Unavailable(reason, definite=not pending.sent))

    def _take(self, seq: int) -> PendingProposal:
        pending = self._pending.pop(seq)
        self._pending_bytes -= len(pending.data)
        if len(pending.data) >= self._limits.large_bytes:
            self.large_bytes -= len(pending.data)
        return pending


class ProposalBatcher:
    """The leader's queue of encoded proposals, which it packs into log entries without decoding them."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._queue: deque[bytes] = deque()
        self._highest: dict[tuple[str, int], int] = {}
        self._in_flight: deque[tuple[int, float]] = deque()  # index, and when it was appended
        self._last_entry_size = 0
        self._gather_steps = 0
        self.linger_until = -inf
        """Until when all queued proposals may wait for further ones, in monotonic seconds."""
        self.commits = DurationHistogram()
        """Time from appending each entry until it was committed and applied."""

    def __len__(self) -> int:
        return len(self._queue)

    @property
    def in_flight(self) -> int:
        """Number of entries that are appended but not applied yet."""
        return len(self._in_flight)

    def clear(self) -> None:
        """Drop all state, at the end of a leadership."""
        self._queue.clear()
        self._highest.clear()
        self._in_flight.clear()
        self._gather_steps = 0

    def is_due(self) -> bool:
        """Whether the queued proposals need an entry now.

        An entry's fixed overhead on each member equals the cost of ten writes. So while an entry is in flight, the
        queue waits for its commit, unless the queue holds at least as many proposals as that entry. An entry with a
        single write therefore never delays the next write.
        """
        if self._gather_steps or (self._in_flight and len(self._queue) < self._last_entry_size):
            return False
        return bool(self._queue)

    def gather(self) -> bool:
        """Count one engine step, and return whether to delay the queued proposals until the next step.

        The queue is delayed for a few steps after an entry with many proposals, whose clients may write again at once.
        Otherwise those clients and the queued ones would form two alternating batches, which doubles the number of
        entries. On an idle event loop the delay is microseconds.
        """
        if self._gather_steps and self._queue:
            self._gather_steps = self._gather_steps - 1 if len(self._queue) < GATHER_PROPOSALS[-1] else 0
            return self._gather_steps > 0
        return False

    def add(
        self, origin: str, incarnation: int, batch: Sequence[tuple[int, bytes]], linger_until: float = -inf
    ) -> None:
        """Queue proposals from one origin, dropping duplicates of those already seen in this leadership."""
        highest = self._highest.get((origin, incarnation), 0)
        for seq, data in batch:
            if seq > highest:
                if not self._queue or linger_until < self.linger_until:
                    self.linger_until = linger_until
                self._queue.append(data)
                highest = seq
        self._highest[(origin, incarnation)] = highest

    def next_entry(self, clock_ms: int, log_format: int = LOG_FORMAT, at_ms: int = 0, grace_ms: int = 0) -> bytes:
        """Encode the next entry with as many proposals as ``Limits`` allows. An empty one only advances the clock.

        ``clock_ms`` is the lease clock, ``at_ms`` the wall clock, and ``grace_ms`` the delay of expiry.
        """
        batch: list[bytes] = []
        size = 0
        while self._queue and size < self._limits.entry_bytes and len(batch) < self._limits.entry_proposals:
            if batch and size + len(self._queue[0]) > self._limits.entry_bytes:
                break
            data = self._queue.popleft()
            batch.append(data)
            size += len(data)
        self._last_entry_size = len(batch)
        return encode_entry(clock_ms, batch, log_format, at_ms, grace_ms)

    def on_appended(self, index: int, now: float) -> None:
        """Record that entry ``index`` was appended to the log."""
        self._in_flight.append((index, now))

    def on_applied(self, index: int, now: float) -> None:
        """Record that the entries up to ``index`` are applied."""
        while self._in_flight and self._in_flight[0][0] <= index:
            self.commits.observe(now - self._in_flight.popleft()[1])
            if self._last_entry_size >= GATHER_PROPOSALS[0]:
                self._gather_steps = GATHER_STEPS + 1


@dataclass(eq=False, repr=False)
class Proposals:
    """Forwards this node's proposals to the leader and returns their outcomes to the callers."""

    core: RaftCore
    state: AppliedState
    outbox: Outbox
    clock: Clock
    timer: Timer
    limits: Limits
    rng: Random
    pace: Pace
    refuse_if_stopped: Callable[[], None]
    """Raises ``Unavailable`` if this node must not serve requests."""
    digests: StateDigests
    gate: FormatGate

    def __post_init__(self) -> None:
        self.batcher = ProposalBatcher(self.limits)
        """Holds the proposals of all nodes while this node is the leader."""
        self.large_writes = LargeWriteQueue(self.limits, self.rng, self._large_bytes)
        self._has_reached_leader = True
        self._started_at = self.clock()
        self._start_incarnation()

    def _start_incarnation(self) -> None:
        self.pending = PendingProposals(self.core.node_id, self.core.journal.incarnation, self.state, self.limits)
        self._start_lsn = self.core.journal.lsn
        """Journal position that must be synced before the incarnation is durable."""

    def propose(
        self,
        command: Command,
        request: RequestId | None,
        timeout_ms: int,
        resolve: Resolve,
        address: str | None = None,
        *,
        extension_ms_max: int = 0,
        actor: Actor | None = None,
        linger_ms: int = 0,
    ) -> None:
        """Replicate ``command``. ``resolve`` receives the outcome of applying it on this node, or an error.

        ``linger_ms``: how long the leader may wait for other proposals before it appends this one.

        Raises ``Unavailable`` or ``InvalidInput`` if the command is rejected immediately; ``resolve`` is then not
        called.
        """
        self.refuse_if_stopped()
        if self.state.registry.log_format < LOG_FORMAT:
            upgrade_hold.require_format(command.required_format(), self.state.registry.log_format, self.digests.holds())
        deadline = self.timer.deadline(timeout_ms, extension_ms_max)
        linger_until = self.clock() + linger_ms / 1000 if linger_ms else -inf

        def add(defer: Callable[[int], bool] | None = None) -> None:
            fixed = deadline
            if self.pace.entry_allowance:
                # The deadline in the log includes this allowance, so the caller must not get a timeout any earlier.
                fixed = replace(deadline, extension_min=self.pace.entry_allowance)
            lifetime_ms = self._lifetime_ms(fixed)
            self.pending.add(command, request, lifetime_ms, fixed, resolve, address, defer, actor, linger_until)

        def defer(size: int) -> bool:
            # Renewals are cheap to apply, and leases would expire while they wait.
            if command.is_renewal or not self.large_writes.must_wait(size, self.clock()):
                return False
            self.large_writes.add(WaitingWrite(size, deadline, add, resolve))
            return True

        add(defer)
        self.timer.wake()

    def _lifetime_ms(self, deadline: Deadline) -> int:
        """Return for how much lease time, counted from this node's applied state, a proposal stays valid."""
        # Slow commits and links leave the applied state behind the leader's lease clock. Without this margin, a
        # heartbeat with a short timeout would expire on its way, and its instance would be evicted.
        behind = self.pace.grace + self.pace.distance
        return round((deadline.remaining(self.clock()) + behind) * 1000)

    def report_overload(self, member: str, evidence: Evidence) -> None:
        """Try once to record which client heartbeats the overloaded ``member`` may have missed, so that their leases do
        not expire.

        The leader proposes this for its followers, because a follower that is far behind cannot propose anything
        itself.
        """
        leader = self.core.leader_id
        if leader is None or not self.gate.is_open:
            return
        if leader != self.core.node_id:
            self.outbox.send(leader, Missed(evidence))
        elif subjects := tuple(evidence.subjects(self.state.registry)):
            command = ReportMissed(member, evidence.cause, subjects)
            with suppress(Unavailable, InvalidInput):  # the member repeats its report
                self.propose(command, None, REPORT_MS, lambda _outcome: None)

    def _large_bytes(self) -> int:
        """The size of this node's pending large proposals, or of an oversized entry that waits to be applied."""
        journal, size = self.core.journal, self.pending.large_bytes
        first = max(self.core.applied_index, journal.last_index - self.limits.entries_in_flight) + 1
        for index in range(max(first, journal.first_index), journal.last_index + 1):
            entry_bytes = len(journal[index - journal.first_index][0])
            if entry_bytes > self.limits.entry_bytes + ENTRY_OVERHEAD_BYTES:
                size = max(size, entry_bytes)
        return size

    def _is_behind(self) -> bool:
        """Whether this node lags so far that it would apply its own proposal too late to report the outcome, or has
        not reached a log format in which it may propose."""
        if not self.gate.is_open:
            return True
        return self.core.role != "leader" and self.core.age_us() > BEHIND_S * 1_000_000

    def _refuse_if_still_behind(self, now: float) -> None:
        """Fail the proposals that have waited for ``CATCH_UP_S``, instead of waiting for their deadline."""
        if now - self._started_at <= BEHIND_S:
            return  # right after a start the age is unknown, and a write may wait for the first leader
        reason = NOT_SENT
        if self.core.elections.has_live_leader:
            reason = f"this node's state is more than {BEHIND_S} s old"
        reason = next(self.gate.reasons(), reason)
        self.timer.set_by(self.pending.expire_unsent(now, reason))

    @property
    def is_blocked(self) -> bool:
        """Whether the last ``forward`` could not send the pending proposals. The engine then retries after every event,
        because any event may have removed the cause."""
        return not self._has_reached_leader and len(self.pending) > 0

    def forward(self) -> None:
        """Send the leader the pending proposals that it has not received yet."""
        core, leader, now = self.core, self.core.leader_id, self.clock()
        self._has_reached_leader = False
        if self._is_behind():
            self._refuse_if_still_behind(now)
            return
        if leader is None or core.journal.synced_lsn < self._start_lsn:
            return  # a restart would reuse an incarnation that is not on disk
        if not core.elections.has_live_leader:
            return  # the connection may be dead; proposals that stay here can still fail as not applied
        self._has_reached_leader = leader == core.node_id or leader in self.outbox.links_up
        if leader == core.node_id:
            if batch := self.pending.take_unsent((core.term, leader, 0, 0), now):
                self.batcher.add(leader, self.pending.incarnation, batch, self.pending.linger_until(batch))
        elif leader in self.outbox.links_up:
            target = core.term, leader, self.outbox.links_up[leader], core.follower.leader_gaps
            self._send_forward(leader, self.pending.take_unsent(target, now))

    def _send_forward(self, leader: str, batch: list[tuple[int, bytes]]) -> None:
        """Send ``batch`` in as many ``Forward`` messages as it takes to stay within the frame size."""
        if batch:
            self.core.follower.echo_before_forward(leader)
        while batch:
            part: list[tuple[int, bytes]] = []
            size = 0
            while batch and (not part or size + len(batch[0][1]) <= self.limits.command_bytes_max):
                part.append(batch.pop(0))
                size += len(part[-1][1])
            linger_ms = int(1000 * max(0.0, self.pending.linger_until(part) - self.clock()))
            self.outbox.send(leader, Forward(self.core.term, self.pending.incarnation, tuple(part), linger_ms))

    def on_applied(self, entry: Entry, outcomes: Sequence[Outcome | None]) -> None:
        """Complete this node's proposals in ``entry``. An outcome is None if its proposal is a duplicate."""
        pending = self.pending
        for proposal, outcome in zip(entry.proposals, outcomes, strict=True):
            if (
                outcome is not None
                and proposal.origin == pending.origin
                and proposal.incarnation == pending.incarnation
            ):
                pending.resolve(proposal.seq, outcome)
                if isinstance(outcome, Refused) and outcome.reason == "superseded":
                    self._renew_incarnation()

    def on_replaced(self) -> None:
        """Reconcile the pending proposals with a snapshot that has replaced the applied state."""
        applied = self.state.registry.last_proposal(self.core.node_id)
        if applied is not None and applied.incarnation == self.pending.incarnation:
            self.pending.resolve_skipped(applied.seq)
        elif applied is not None and applied.incarnation > self.pending.incarnation:
            self._renew_incarnation()

    def _renew_incarnation(self) -> None:
        """Continue with a higher incarnation than the state machine knows for this member.

        This is needed when the member's data was replaced and its wall clock is behind that of its earlier starts.
        Without a new incarnation, all its writes would be refused as superseded.
        """
        applied = self.state.registry.last_proposal(self.core.node_id)
        self.pending.fail_all("this member has begun a new incarnation")
        self.core.journal.number_start(0 if applied is None else applied.incarnation)
        self._start_incarnation()
