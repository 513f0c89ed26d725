"""Linearizable reads by ReadIndex (Raft dissertation 6.4), and reads that wait for a revision.

``Confirmations`` is the leader's half. It notes its commit index and asks a majority whether it still leads. Their
answers prove that no later leader had committed anything when the question left. ``ReadBarriers`` is every node's half.
It gets such an index from the leader and waits until this node has applied it. ``Reads`` sends the questions of both.

- A round serves only reads that arrived before it started. A question without an answer is repeated under the same
  number, and an answer to any of the copies counts. Abandoning the round instead would confirm nothing on a network
  with longer round trips than the timeout.
- A new leader, term or link voids the round. Its reads get a new one, which is answered sooner than the old one.
- A leader confirms nothing before the first entry of its own term is applied. Until then it may not know everything
  that was acknowledged under earlier leaders.
- One round serves all reads that wait for it. No message is sent per read.
- While reads keep coming, a round asks only the members that confirmed the last one. If they are late, it asks all.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from artemis.consensus.applied_state import AppliedState
from artemis.consensus.durability import Outbox
from artemis.consensus.messages import ReadIndexRequest, ReadProbe
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.settings import Bounds
from artemis.consensus.timer import Timer
from artemis.consensus.world import Clock
from artemis.errors import ArtemisError, Unavailable

Done = Callable[[ArtemisError | None], None]
"""Called once with None when the read may go ahead, or with an error. Must not raise."""

ROUNDS_AT_ONCE = 4
"""Most rounds in flight. With one, a read waits for the round before it; with many, messages multiply."""

ASK_AGAIN_SECONDS = 0.1
"""Time after which an unanswered question is repeated: a link may have lost it or its answer."""

ASK_OTHERS_SECONDS = 0.005
"""Time after which a question to a bare majority goes to all members."""


@dataclass(slots=True)
class _Confirmation:
    index: int
    again_at: float
    callbacks: list[Callable[[int], None]]
    answered: set[str]


class Confirmations:
    """The leader's half: proves to each caller that this node still led after the call."""

    def __init__(self, members: int) -> None:
        self._needed = members // 2  # answers besides its own
        self._waiting: list[Callable[[int], None]] = []
        self._rounds: dict[int, _Confirmation] = {}
        self._last_round = 0
        self._quickest: set[str] = set()
        """The members that confirmed the last round."""
        self._asked_all_at = float("-inf")

    def follow(self, voters: frozenset[str], needed: int) -> None:
        """The members have changed. A majority is ``needed`` of ``voters`` besides this node."""
        self._needed = needed
        for number, round_ in list(self._rounds.items()):
            round_.answered &= voters
            self._finish_if_confirmed(number, round_)

    def clear(self) -> None:
        """Forget everything: the leadership ended, and callers ask the next leader."""
        self._waiting.clear()
        self._rounds.clear()
        self._last_round = 0

    @property
    def idle(self) -> bool:
        """True if no read waits."""
        return not (self._waiting or self._rounds)

    def ask(self, callback: Callable[[int], None]) -> None:
        """Call ``callback`` with an index that is safe to read at, once a round that starts after this is confirmed."""
        self._waiting.append(callback)

    def start(self, commit_index: int, now: float) -> int | None:
        """Start a round for all waiting callers. Returns its number if other members have to be asked."""
        if not self._waiting or len(self._rounds) >= ROUNDS_AT_ONCE:
            return None
        callbacks, self._waiting = self._waiting, []
        if self._needed == 0:
            for callback in callbacks:
                callback(commit_index)
            return None
        self._last_round += 1
        self._rounds[self._last_round] = _Confirmation(commit_index, now + ASK_AGAIN_SECONDS, callbacks, set())
        return self._last_round

    def ask_first(self, number: int, peers: Sequence[str], now: float) -> Sequence[str]:
        """The peers that get the question of the new round ``number``. Now and then all do, to find the quickest."""
        if not self._quickest or now - self._asked_all_at >= ASK_AGAIN_SECONDS:
            self._asked_all_at = now
            return peers
        self._rounds[number].again_at = now + ASK_OTHERS_SECONDS
        return [peer for peer in peers if peer in self._quickest]

    def on_answer(self, peer: str, number: int) -> None:
        """``peer``, which has a vote, confirmed in this term that this node led when round ``number`` was asked."""
        round_ = self._rounds.get(number)
        if round_ is not None:
            round_.answered.add(peer)
            self._finish_if_confirmed(number, round_)

    def _finish_if_confirmed(self, number: int, round_: _Confirmation) -> None:
        if len(round_.answered) >= self._needed:
            del self._rounds[number]
            self._quickest = round_.answered
            for callback in round_.callbacks:
                callback(round_.index)

    def due_at(self) -> float:
        """When the next question must be repeated, in monotonic seconds."""
        return min([round_.again_at for round_ in self._rounds.values()], default=float("inf"))

    def ask_again(self, now: float) -> list[int]:
        """Return the rounds whose question to the other members is due again."""
        return _repeat(self._rounds, now)


@dataclass(slots=True)
class _Waiter:
    deadline: float
    done: Done


@dataclass(slots=True)
class _Round:
    waiters: list[_Waiter]
    again_at: float
    index: int | None = None


class ReadBarriers:
    """Every node's half: this node's reads that wait for a confirmed index.

    Rounds are numbered from ``base``, which is random at each start. Numbered from 0, a late answer to a question of
    this node's earlier process would count for a new one. The read would be stale, and the node would call itself
    caught up too early.
    """

    def __init__(self, bound: int, base: int) -> None:
        self._bound = bound
        self._waiting: list[_Waiter] = []
        self._rounds: dict[int, _Round] = {}
        self._last_round = base

    def __len__(self) -> int:
        return len(self._waiting) + sum(len(round_.waiters) for round_ in self._rounds.values())

    @property
    def idle(self) -> bool:
        """True if no read waits."""
        return not (self._waiting or self._rounds)

    def join(self, deadline: float, done: Done) -> None:
        """Add a read that expires at ``deadline`` (monotonic seconds). Raises ``Unavailable`` if too many wait."""
        if len(self._waiting) >= self._bound:
            raise Unavailable("too many reads are waiting on this node", definite=True)
        self._waiting.append(_Waiter(deadline, done))

    def start(self, now: float) -> int | None:
        """Start a round for all waiting reads. Returns its number, or None if none waits or enough are in flight."""
        if not self._waiting or len(self._rounds) >= ROUNDS_AT_ONCE:
            return None
        self._last_round += 1
        self._rounds[self._last_round] = _Round(self._waiting, now + ASK_AGAIN_SECONDS)
        self._waiting = []
        return self._last_round

    def due_at(self) -> float:
        """When the next read expires or a question must be repeated, in monotonic seconds."""
        if self.idle:
            return float("inf")
        lists = [self._waiting, *(round_.waiters for round_ in self._rounds.values())]
        expires = min([waiter.deadline for waiters in lists for waiter in waiters], default=float("inf"))
        again = min([round_.again_at for round_ in self._rounds.values() if round_.index is None], default=float("inf"))
        return min(expires, again)

    def ask_again(self, now: float) -> list[int]:
        """Return the rounds whose question to the leader is due again."""
        return _repeat({n: round_ for n, round_ in self._rounds.items() if round_.index is None}, now)

    def on_index(self, number: int, index: int) -> None:
        """The leader confirmed round ``number``: its reads may go ahead once ``index`` is applied."""
        round_ = self._rounds.get(number)
        if round_ is not None:
            round_.index = index

    def release(self, applied_index: int) -> None:
        """Let the reads go ahead whose index is applied."""
        for number, round_ in list(self._rounds.items()):
            if round_.index is not None and round_.index <= applied_index:
                del self._rounds[number]
                for waiter in round_.waiters:
                    waiter.done(None)

    def restart(self) -> None:
        """The term, the leader or its link changed: unconfirmed reads need a new round."""
        self._give_up(lambda round_: round_.index is None)

    def expire(self, now: float) -> None:
        """Fail reads whose deadline has passed, and drop rounds without reads."""
        lists = [self._waiting, *(round_.waiters for round_ in self._rounds.values())]
        late = [waiter for waiters in lists for waiter in waiters if waiter.deadline <= now]
        if not late:
            return
        for waiters in lists:
            waiters[:] = [waiter for waiter in waiters if waiter.deadline > now]
        for number in [n for n, round_ in self._rounds.items() if not round_.waiters]:
            del self._rounds[number]
        for waiter in late:
            waiter.done(Unavailable("no leader with a majority confirmed the read in time", definite=True))

    def fail_all(self, reason: str) -> None:
        """Fail all waiting reads with ``reason``."""
        self._give_up(lambda _round: True)
        waiters, self._waiting = self._waiting, []
        for waiter in waiters:
            waiter.done(Unavailable(reason, definite=True))

    def _give_up(self, late: Callable[[_Round], bool]) -> None:
        for number in [n for n, round_ in self._rounds.items() if late(round_)]:
            self._waiting.extend(self._rounds.pop(number).waiters)


def _repeat(rounds: Mapping[int, _Confirmation] | Mapping[int, _Round], now: float) -> list[int]:
    due = [number for number, round_ in rounds.items() if now >= round_.again_at]
    for number in due:
        rounds[number].again_at = now + ASK_AGAIN_SECONDS
    return due


class RevisionWaiters:
    """Reads that wait for a revision which their caller has seen on another node."""

    def __init__(self, bound: int) -> None:
        self._bound = bound
        self._waiting: list[tuple[int, _Waiter]] = []

    def due_at(self) -> float:
        """When the next read expires, in monotonic seconds."""
        return min([waiter.deadline for _, waiter in self._waiting], default=float("inf"))

    def join(self, revision: int, deadline: float, done: Done) -> None:
        """Add a read that expires at ``deadline`` (monotonic seconds). Raises ``Unavailable`` if too many wait."""
        if len(self._waiting) >= self._bound:
            raise Unavailable("too many reads are waiting on this node", definite=True)
        self._waiting.append((revision, _Waiter(deadline, done)))

    def release(self, applied_revision: int) -> None:
        """Let the reads go ahead whose revision is applied."""
        if not self._waiting:
            return
        reached = [waiter for revision, waiter in self._waiting if revision <= applied_revision]
        self._waiting = [item for item in self._waiting if item[0] > applied_revision]
        for waiter in reached:
            waiter.done(None)

    def expire(self, now: float, reason: str = "this node has not reached the requested revision in time") -> None:
        """Fail reads whose deadline has passed."""
        late = [waiter for _, waiter in self._waiting if waiter.deadline <= now]
        if not late:
            return
        self._waiting = [item for item in self._waiting if item[1].deadline > now]
        for waiter in late:
            waiter.done(Unavailable(reason, definite=True))

    def fail_all(self, reason: str) -> None:
        """Fail all waiting reads with ``reason``."""
        self.expire(float("inf"), reason)


@dataclass(eq=False, repr=False)
class Reads:
    """This node's open reads: those that wait for a barrier and those that wait for a revision."""

    core: RaftCore
    state: AppliedState
    outbox: Outbox
    clock: Clock
    timer: Timer
    bounds: Bounds
    base: int
    """See ``ReadBarriers``."""
    refuse_if_stopped: Callable[[], None]
    """See ``Proposals``."""

    def __post_init__(self) -> None:
        self.confirmations = Confirmations(len(self.core.voters))
        self.barriers = ReadBarriers(self.bounds.waiting_reads, self.base)
        self.revisions = RevisionWaiters(self.bounds.waiting_reads)

    def barrier(self, timeout_ms: int, done: Done) -> None:
        """Call ``done`` once the applied state holds every write that any node acknowledged before this call.

        Raises ``Unavailable`` if this node must not answer or too many reads wait.
        """
        self.refuse_if_stopped()
        self.barriers.join(self.timer.deadline(timeout_ms), done)
        self.timer.wake()

    def applied(self, revision: int, timeout_ms: int, done: Done) -> None:
        """Call ``done`` once the applied revision is at least ``revision``, maybe at once. Raises like ``barrier``."""
        self.refuse_if_stopped()
        if self.state.registry.revision >= revision:
            done(None)
        else:
            self.revisions.join(revision, self.timer.deadline(timeout_ms), done)

    @property
    def due_at(self) -> float:
        """When a read expires or a question must be repeated, in monotonic seconds."""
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
        """Start a round for waiting reads, repeat unanswered questions, and release reads whose index is applied."""
        if self.barriers.idle and self.confirmations.idle:
            return
        if self.core.leader_ready:
            self._probe()
        elif self.core.role == "follower":
            self._ask_the_leader()
        self.barriers.release(self.core.applied_index)

    def _probe(self) -> None:
        """As leader: ask the others whether this node still leads, for its own reads and for theirs."""
        barriers, confirmations, now = self.barriers, self.confirmations, self.clock()
        number = barriers.start(now)
        if number is not None:
            confirmations.ask(lambda index: barriers.on_index(number, index))
        for again in confirmations.ask_again(now):
            self._send_probe(again, self.core.peers())
        probe = confirmations.start(self.core.commit_index, now)
        if probe is not None:
            self._send_probe(probe, confirmations.ask_first(probe, self.core.peers(), now))
            self.timer.set_by(confirmations.due_at())

    def _send_probe(self, number: int, peers: Sequence[str]) -> None:
        for peer in peers:
            self.outbox.send(peer, ReadProbe(self.core.term, number))

    def _ask_the_leader(self) -> None:
        leader = self.core.leader_id
        if leader is None or leader not in self.outbox.links_up:
            return
        now = self.clock()
        rounds = self.barriers.ask_again(now)
        number = self.barriers.start(now)
        if number is not None:
            rounds.append(number)
            self.timer.set_by(now + ASK_AGAIN_SECONDS)
        for asked in rounds:
            self.outbox.send(leader, ReadIndexRequest(self.core.term, asked))
