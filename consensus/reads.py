"""Linearizable reads by ReadIndex (Raft dissertation 6.4), and reads that wait for a revision.

``ReadIndexQueue`` runs on the leader. It records the commit index and probes a quorum, whose replies prove that no
later leader had committed anything when the probe was sent. ``ReadBarriers`` runs on every node. It obtains such a read
index from the leader and waits until it is applied locally. ``Reads`` sends the messages for both.

- Reads are batched into rounds. A round serves only reads that arrived before it started.
- An unanswered request is resent with the same round number, and a reply to any copy counts. Starting a new round
  instead would never succeed on a network whose round trip exceeds the resend interval.
- After a change of leader, term or connection, unconfirmed reads move to a new round, which completes sooner.
- A leader confirms nothing until the first entry of its term is applied. Before that it may lack writes that earlier
  leaders acknowledged.
- Under sustained load, a round probes only the members that confirmed the previous one, and all members if those are
  late.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from artemis.consensus.applied_state import AppliedState
from artemis.consensus.deadline import Deadline
from artemis.consensus.durability import Outbox
from artemis.consensus.environment import Clock
from artemis.consensus.format_gate import FormatGate
from artemis.consensus.messages import ReadIndexRequest, ReadProbe
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.settings import Limits
from artemis.consensus.timer import Timer
from artemis.errors import ArtemisError, Unavailable

Done = Callable[[ArtemisError | None], None]
"""Called once, with None when the read may proceed or with an error. Must not raise."""

ROUNDS_IN_FLIGHT_MAX = 4
"""Maximum number of concurrent rounds. With 1, each read would wait for the previous round to finish. A high limit
would batch fewer reads per round, and so send more messages."""

RESEND_S = 0.1
"""Resend interval of probes and ReadIndex requests, in case a request or its reply was lost."""

PROBE_ALL_AFTER_S = 0.005
"""How long to wait for the fastest quorum before probing all members."""


@dataclass(slots=True)
class _ProbeRound:
    index: int
    resend_at: float
    callbacks: list[Callable[[int], None]]
    replied: set[str]


class ReadIndexQueue:
    """The leader's pending ReadIndex requests. Each is confirmed by a quorum round that started after it."""

    def __init__(self, members: int) -> None:
        self._needed = members // 2  # replies needed besides the leader's own
        self._waiting: list[Callable[[int], None]] = []
        self._rounds: dict[int, _ProbeRound] = {}
        self._last_round = 0
        self._fastest: set[str] = set()
        """The members that confirmed the last round."""
        self._probed_all_at = float("-inf")

    def set_members(self, voters: frozenset[str], needed: int) -> None:
        """Apply a membership change. ``needed`` of ``voters`` form a quorum together with this node."""
        self._needed = needed
        for number, round_ in list(self._rounds.items()):
            round_.replied &= voters
            self._finish_if_confirmed(number, round_)

    def clear(self) -> None:
        """Drop all requests because the leadership ended. Callers retry with the next leader."""
        self._waiting.clear()
        self._rounds.clear()
        self._last_round = 0

    @property
    def idle(self) -> bool:
        return not (self._waiting or self._rounds)

    def request(self, callback: Callable[[int], None]) -> None:
        """Queue a request. ``callback`` gets the read index once the next round is confirmed."""
        self._waiting.append(callback)

    def start(self, commit_index: int, now: float) -> int | None:
        """Start a round for all queued requests. Return its number if a probe must be sent."""
        if not self._waiting or len(self._rounds) >= ROUNDS_IN_FLIGHT_MAX:
            return None
        callbacks, self._waiting = self._waiting, []
        if self._needed == 0:
            for callback in callbacks:
                callback(commit_index)
            return None
        self._last_round += 1
        self._rounds[self._last_round] = _ProbeRound(commit_index, now + RESEND_S, callbacks, set())
        return self._last_round

    def first_probe_targets(self, number: int, peers: Sequence[str], now: float) -> Sequence[str]:
        """Choose which peers to probe first in round ``number``. Periodically all are probed, to find the fastest
        quorum."""
        if not self._fastest or now - self._probed_all_at >= RESEND_S:
            self._probed_all_at = now
            return peers
        self._rounds[number].resend_at = now + PROBE_ALL_AFTER_S
        return [peer for peer in peers if peer in self._fastest]

    def on_probe_reply(self, peer: str, number: int) -> None:
        """Count the reply of the voter ``peer`` to round ``number``. The caller has checked the term."""
        round_ = self._rounds.get(number)
        if round_ is not None:
            round_.replied.add(peer)
            self._finish_if_confirmed(number, round_)

    def _finish_if_confirmed(self, number: int, round_: _ProbeRound) -> None:
        if len(round_.replied) >= self._needed:
            del self._rounds[number]
            self._fastest = round_.replied
            for callback in round_.callbacks:
                callback(round_.index)

    def due_at(self) -> float:
        """Return the monotonic time at which a probe must be resent."""
        return min([round_.resend_at for round_ in self._rounds.values()], default=float("inf"))

    def due_for_resend(self, now: float) -> list[int]:
        """Return the rounds whose probe is due to be resent, and restart their timers."""
        return _take_due_rounds(self._rounds, now)


@dataclass(slots=True)
class _Waiter:
    deadline: Deadline
    done: Done


@dataclass(slots=True)
class _BarrierRound:
    waiters: list[_Waiter]
    resend_at: float
    index: int | None = None


class ReadBarriers:
    """This node's linearizable reads, each waiting for a read index and then for that index to be applied.

    Rounds are numbered from ``base``, which is drawn at each start. If they started at 0, a late reply meant for this
    node's previous process could confirm a new round, and the read would be stale.
    """

    def __init__(self, bound: int, base: int) -> None:
        self._bound = bound
        self._waiting: list[_Waiter] = []
        self._rounds: dict[int, _BarrierRound] = {}
        self._last_round = base

    def __len__(self) -> int:
        return len(self._waiting) + sum(len(round_.waiters) for round_ in self._rounds.values())

    @property
    def idle(self) -> bool:
        return not (self._waiting or self._rounds)

    def join(self, deadline: Deadline, done: Done) -> None:
        """Add a read that expires at ``deadline``. Raises ``Unavailable`` if too many wait."""
        if len(self._waiting) >= self._bound:
            raise Unavailable("too many reads are waiting on this node", definite=True)
        self._waiting.append(_Waiter(deadline, done))

    def start(self, now: float) -> int | None:
        """Start a round for all waiting reads. Returns its number, or None if none waits or enough are in flight."""
        if not self._waiting or len(self._rounds) >= ROUNDS_IN_FLIGHT_MAX:
            return None
        self._last_round += 1
        self._rounds[self._last_round] = _BarrierRound(self._waiting, now + RESEND_S)
        self._waiting = []
        return self._last_round

    def due_at(self) -> float:
        """Return the monotonic time at which a read times out or a request must be resent."""
        if self.idle:
            return float("inf")
        lists = [self._waiting, *(round_.waiters for round_ in self._rounds.values())]
        expires = min([waiter.deadline.at for waiters in lists for waiter in waiters], default=float("inf"))
        again = min(
            [round_.resend_at for round_ in self._rounds.values() if round_.index is None], default=float("inf")
        )
        return min(expires, again)

    def due_for_resend(self, now: float) -> list[int]:
        """Return the rounds whose ReadIndex request is due to be resent, and restart their timers."""
        return _take_due_rounds({n: round_ for n, round_ in self._rounds.items() if round_.index is None}, now)

    def on_index(self, number: int, index: int) -> None:
        """Record the read index that the leader confirmed for round ``number``."""
        round_ = self._rounds.get(number)
        if round_ is not None:
            round_.index = index

    def release(self, applied_index: int) -> None:
        """Complete the reads whose read index has been applied."""
        for number, round_ in list(self._rounds.items()):
            if round_.index is not None and round_.index <= applied_index:
                del self._rounds[number]
                for waiter in round_.waiters:
                    waiter.done(None)

    def restart(self) -> None:
        """Requeue unconfirmed reads after a change of term, leader or connection."""
        self._requeue(lambda round_: round_.index is None)

    def expire(self, now: float) -> None:
        """Fail reads whose deadline has passed, and drop rounds without reads."""
        lists = [self._waiting, *(round_.waiters for round_ in self._rounds.values())]
        late = [waiter for waiters in lists for waiter in waiters if waiter.deadline.has_passed(now)]
        if not late:
            return
        for waiters in lists:
            waiters[:] = [waiter for waiter in waiters if not waiter.deadline.has_passed(now)]
        for number in [n for n, round_ in self._rounds.items() if not round_.waiters]:
            del self._rounds[number]
        for waiter in late:
            waiter.done(Unavailable("no leader with a quorum confirmed the read in time", definite=True))

    def fail_all(self, reason: str) -> None:
        """Fail all waiting reads with ``reason``."""
        self._requeue(lambda _round: True)
        waiters, self._waiting = self._waiting, []
        for waiter in waiters:
            waiter.done(Unavailable(reason, definite=True))

    def _requeue(self, late: Callable[[_BarrierRound], bool]) -> None:
        for number in [n for n, round_ in self._rounds.items() if late(round_)]:
            self._waiting.extend(self._rounds.pop(number).waiters)


def _take_due_rounds(rounds: Mapping[int, _ProbeRound] | Mapping[int, _BarrierRound], now: float) -> list[int]:
    due = [number for number, round_ in rounds.items() if now >= round_.resend_at]
    for number in due:
        rounds[number].resend_at = now + RESEND_S
    return due


class RevisionWaiters:
    """Reads that wait for a revision which their caller has seen on another node."""

    def __init__(self, bound: int) -> None:
        self._bound = bound
        self._waiting: list[tuple[int, _Waiter]] = []

    def due_at(self) -> float:
        """When the next read expires, in monotonic seconds."""
        return min([waiter.deadline.at for _, waiter in self._waiting], default=float("inf"))

    def join(self, revision: int, deadline: Deadline, done: Done) -> None:
        """Add a read that expires at ``deadline``. Raises ``Unavailable`` if too many wait."""
        if len(self._waiting) >= self._bound:
            raise Unavailable("too many reads are waiting on this node", definite=True)
        self._waiting.append((revision, _Waiter(deadline, done)))

    def release(self, applied_revision: int) -> None:
        """Complete the reads whose revision has been applied."""
        if not self._waiting:
            return
        reached = [waiter for revision, waiter in self._waiting if revision <= applied_revision]
        self._waiting = [item for item in self._waiting if item[0] > applied_revision]
        for waiter in reached:
            waiter.done(None)

    def expire(self, now: float, reason: str = "this node has not reached the requested revision in time") -> None:
        """Fail reads whose deadline has passed."""
        late = [waiter for _, waiter in self._waiting if waiter.deadline.has_passed(now)]
        if not late:
            return
        self._waiting = [item for item in self._waiting if not item[1].deadline.has_passed(now)]
        for waiter in late:
            waiter.done(Unavailable(reason, definite=True))

    def fail_all(self, reason: str) -> None:
        """Fail all waiting reads with ``reason``."""
        self.expire(float("inf"), reason)


@dataclass(eq=False, repr=False)
class Reads:
    """This node's pending reads, linearizable or waiting for a revision, and their messages."""

    core: RaftCore
    state: AppliedState
    outbox: Outbox
    clock: Clock
    timer: Timer
    limits: Limits
    base: int
    """Random number from which ``ReadBarriers`` numbers its rounds."""
    refuse_if_stopped: Callable[[], None]
    """Raises ``Unavailable`` if this node must not serve requests."""
    gate: FormatGate

    def __post_init__(self) -> None:
        self.read_index = ReadIndexQueue(len(self.core.voters))
        self.barriers = ReadBarriers(self.limits.waiting_reads, self.base)
        self.revisions = RevisionWaiters(self.limits.waiting_reads)

    def barrier(self, timeout_ms: int, done: Done, *, extension_ms_max: int = 0) -> None:
        """Call ``done`` once the applied state holds every write that any node acknowledged before this call.

        Raises ``Unavailable`` if this node must not serve requests or too many reads wait.
        """
        self.refuse_if_stopped()
        self.barriers.join(self.timer.deadline(timeout_ms, extension_ms_max), done)
        self.timer.wake()

    def applied(self, revision: int, timeout_ms: int, done: Done, *, extension_ms_max: int = 0) -> None:
        """Call ``done`` once the applied revision is at least ``revision``, maybe at once. Raises like ``barrier``."""
        self.refuse_if_stopped()
        if self.state.registry.revision >= revision:
            done(None)
        else:
            self.revisions.join(revision, self.timer.deadline(timeout_ms, extension_ms_max), done)

    @property
    def due_at(self) -> float:
        """The monotonic time at which a read times out or a request must be resent."""
        return min(self.barriers.due_at(), self.revisions.due_at())

    def expire(self, now: float) -> None:
        """Fail reads whose deadline has passed."""
        self.barriers.expire(now)
        self.revisions.expire(now)

    def fail_all(self, reason: str) -> None:
        """Fail all waiting reads with ``reason``."""
        self.barriers.fail_all(reason)
        self.revisions.fail_all(reason)

    def advance(self) -> None:
        """Start a round for waiting reads, resend unanswered requests, and complete reads whose index is applied."""
        if self.barriers.idle and self.read_index.idle:
            return
        if self.core.leader_ready:
            self._probe()
        elif self.core.role == "follower":
            self._request_read_index()
        if self.gate.is_open:
            self.barriers.release(self.core.applied_index)

    def _probe(self) -> None:
        """Confirm leadership with a quorum, for the leader's own reads and those of its followers."""
        barriers, read_index, now = self.barriers, self.read_index, self.clock()
        number = barriers.start(now)
        if number is not None:
            read_index.request(lambda index: barriers.on_index(number, index))
        for again in read_index.due_for_resend(now):
            self._send_probe(again, self.core.peers())
        probe = read_index.start(self.core.commit_index, now)
        if probe is not None:
            self._send_probe(probe, read_index.first_probe_targets(probe, self.core.peers(), now))
            self.timer.set_by(read_index.due_at())

    def _send_probe(self, number: int, peers: Sequence[str]) -> None:
        for peer in peers:
            self.outbox.send(peer, ReadProbe(self.core.term, number))

    def _request_read_index(self) -> None:
        leader = self.core.leader_id
        if leader is None or leader not in self.outbox.links_up:
            return
        now = self.clock()
        rounds = self.barriers.due_for_resend(now)
        number = self.barriers.start(now)
        if number is not None:
            rounds.append(number)
            self.timer.set_by(now + RESEND_S)
        for asked in rounds:
            self.outbox.send(leader, ReadIndexRequest(self.core.term, asked))
