"""Elections: pre-vote, terms and leader stickiness (Raft paper 5.2).

The library (PySyncObj) casts and counts votes; two guards filter its input. A node with a live leader ignores vote
requests and their terms (hazard G2), and each voter counts once (hazard J2).

With pre-vote (Raft dissertation 9.6), a node checks that it could win before it increments its term. Otherwise a
partitioned node would return with a high term and depose a healthy leader.

An election takes as long as the disks and links need. A pre-vote counts however late it arrives, and a candidate keeps
collecting votes until a quorum grants it the next pre-vote. Two rules keep a new election from interrupting a slow one.
A node neither requests nor grants pre-votes while its vote is being written to disk. A candidate also does neither
while votes for it may still be in transit.

The lettered *hazards* are known failure modes of PySyncObj, listed in ``consensus/DESIGN.md``.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from artemis.consensus.durability import Outbox
from artemis.consensus.environment import Clock
from artemis.consensus.messages import PreVoteGranted, PreVoteRequest, TermHint, VoteGranted, VoteRequest
from artemis.consensus.raft.syncobj import TypedSyncObj
from artemis.consensus.settings import Timing
from artemis.consensus.status import Role
from artemis.consensus.storage.journal import Journal


@dataclass(eq=False, repr=False)
class Elections:
    """One node's part in elections, as voter and as candidate."""

    raft: TypedSyncObj
    journal: Journal
    outbox: Outbox
    clock: Clock
    timing: Timing
    leader_heard_at: float = float("-inf")
    """When another leader last sent a message, in monotonic seconds."""
    _prevote_round: int = 0  # a round of pre-votes belongs to one term and allows one election
    _prevote_term: int | None = None  # None between rounds
    _prevote_sent_at: float = float("-inf")
    _has_own_vote: bool = True  # False from the start of a candidacy until its vote is synced
    _votes_requested_at: float = float("-inf")
    _yielded_at: float = float("-inf")
    _prevotes: dict[str, float] = field(default_factory=dict)  # when each voter's latest grant arrived
    # For each candidate that this node has yielded to since it last had a leader, the term in which it did so.
    _yielded_to: dict[str, int] = field(default_factory=dict)
    _transfer_term: int | None = None  # the term whose leader has asked this node to take over
    transfer: bool = False
    """True while this node campaigns because of a leadership transfer."""
    timeout_extension: float = 0.0
    """Seconds that are added to every timeout while members are busy or far apart (``pace``)."""
    vote_seconds: float = 0.0
    """How long a slow quorum may take to return its votes (``pace``). 0 if it is fast."""

    def __post_init__(self) -> None:
        self._prevote_seconds = self.timing.election_timeout_ms_min / 1000 / 2
        self._voters: tuple[int, set[str]] = (0, set())

    @property
    def timeout(self) -> float:
        """The minimum election timeout in seconds, including the timeout extension."""
        return self.timing.election_timeout_ms_min / 1000 + self.timeout_extension

    def set_timeout_extension(self, seconds: float) -> None:
        """Change the timeout extension, also for the timeout that is running."""
        self.raft.election_deadline += seconds - self.timeout_extension
        self.timeout_extension = seconds
        self.raft.set_election_timeouts(self.timeout, self.timing.election_timeout_ms_max / 1000 + seconds)

    @property
    def has_live_leader(self) -> bool:
        """Whether this node is the leader, or has heard from one within the minimum election timeout."""
        if self.raft.role == "leader":
            return True
        return self.clock() - self.leader_heard_at < self.timeout

    def on_role(self, role: Role) -> None:
        self.transfer = self.transfer and role == "candidate"
        if role == "follower":
            # The deadline of a deposed leader lies in the past. Without a new one it would start an election at once.
            self.raft.election_deadline = self.clock() + self.raft.random_timeout()

    # -- campaigning -------------------------------------------------------------------------------------------------

    def may_campaign(self) -> bool:
        """Whether to start an election now that the election deadline has passed. Normally needs a quorum of
        pre-votes."""
        if not self.raft.has_vote:
            return False
        if self.raft.alone or (self.transfer and self.raft.role == "follower"):
            self._has_own_vote = False
            return True
        # A transfer allows one election without pre-votes. Repeated elections would each start a new term before the
        # votes of slow members arrive.
        self.transfer = False
        if self._is_election_under_way() or self.clock() < self._yielded_at + self.vote_seconds:
            self.raft.election_deadline = self.clock() + self.raft.random_timeout()
            return False
        return self._has_prevotes()

    def _is_election_under_way(self) -> bool:
        """Whether this node is writing its vote, or is a candidate whose voters may be writing theirs."""
        if not self.journal.is_vote_synced:
            return True
        return self.raft.role == "candidate" and self.clock() < self._votes_requested_at + self.vote_seconds

    def on_synced(self) -> None:
        """Note when a candidate's vote requests leave, which is after its own vote is synced."""
        if not self._has_own_vote and self.journal.is_vote_synced:
            self._has_own_vote = True
            self._votes_requested_at = self.clock()

    def _has_prevotes(self) -> bool:
        """If a quorum has granted pre-votes, end the round and return True. Otherwise start a round or repeat its
        request."""
        now = self.clock()
        # Ignore old grants. Requests are repeated and a voter grants each of them, so a voter without a recent grant
        # has found a leader or is unreachable.
        granted = {peer for peer, at in self._prevotes.items() if now - at < self.timeout}
        if self._prevote_term != self.raft.term:
            self._prevote_round += 1
            self._prevote_term = self.raft.term
            self._prevotes.clear()
        elif len(granted & self.raft.voters) + 1 >= self.raft.quorum:
            self._end_prevote()
            self._has_own_vote = False
            return True
        elif now - self._prevote_sent_at < self._prevote_seconds:
            return False
        self._prevote_sent_at = now
        request = PreVoteRequest(self.raft.term, self.journal.last_index, self.journal.last_term, self._prevote_round)
        for peer in self.raft.peers():
            if peer in self.raft.voters:
                self.outbox.send(peer, request)
        return False

    def _end_prevote(self) -> None:
        """Discard the pre-vote round. Grants that are still on their way will not count."""
        self._prevote_term = None

    def campaign_now(self) -> None:
        """Start an election without waiting for the timeout."""
        self.raft.election_deadline = float("-inf")

    def on_timeout_now(self, peer: str, term: int) -> None:
        """Accept a leadership transfer (dissertation 3.10): start an election immediately, without pre-vote."""
        if term == self.raft.term and peer == self.raft.leader_id:
            self._transfer_term = term
            self.campaign_now()

    def begin_transfer(self) -> None:
        """Expire the election deadline if a leadership transfer was accepted. Call this just before the library's tick,
        because a heartbeat since ``on_timeout_now`` would have reset the deadline."""
        if self._transfer_term == self.raft.term:
            self.transfer = True
            self.campaign_now()
        self._transfer_term = None

    def on_prevote_granted(self, peer: str, grant: PreVoteGranted) -> None:
        """Count a pre-vote of the current round."""
        if grant.round == self._prevote_round and grant.term == self._prevote_term:
            self._prevotes[peer] = self.clock()

    def on_vote_granted(self, peer: str, message: VoteGranted) -> None:
        """Count each voter once, and ignore learners. The library counts messages, so a duplicate could win an election
        (hazard J2)."""
        if message.term != self.raft.term or peer not in self.raft.voters:
            return
        if self._voters[0] != message.term:
            self._voters = (message.term, set())
        if peer in self._voters[1]:
            return
        self._voters[1].add(peer)
        self.raft.step_vote(peer, message.term)

    # -- voting ------------------------------------------------------------------------------------------------------

    def on_prevote_request(self, peer: str, request: PreVoteRequest) -> None:
        """Grant a pre-vote if no leader is alive, no election is under way, and the sender's term and log are at least
        as up to date as ours."""
        if self._is_election_under_way():
            return
        if request.term < self.raft.term:
            self.outbox.send(peer, TermHint(self.raft.term))
            return
        last = (self.journal.last_term, self.journal.last_index)
        if self.has_live_leader or (request.last_term, request.last_index) < last:
            return
        # Two nodes that campaign together split the votes. If both request pre-votes with equal logs, only the one with
        # the lower id continues.
        is_tie = self._prevote_term == request.term and (request.last_term, request.last_index) == last
        if not is_tie or peer < self.raft.node_id:
            self._yield_to(peer, request)
        self.outbox.send(peer, PreVoteGranted(request.term, request.round))

    def _yield_to(self, peer: str, request: PreVoteRequest) -> None:
        """Give ``peer`` time to win, but only once per term: a peer that receives no replies would keep asking, and
        keep this node from campaigning."""
        if self._yielded_to.get(peer) == request.term:
            return
        self._yielded_to[peer] = request.term
        self._end_prevote()
        self._yielded_at = self.clock()
        # The wait is random. Otherwise all voters would campaign at once if a slow disk delays the peer's vote request.
        wait = (self.raft.random_timeout() - self.timeout_extension) / 4
        self.raft.election_deadline = max(self.raft.election_deadline, self.clock() + wait)

    def on_vote_request(self, peer: str, message: VoteRequest) -> None:
        """Pass a vote request to the library if no leader is alive, or if it is part of a leadership transfer.
        Otherwise even its term is ignored, so that a returning node cannot depose the leader (hazard G2)."""
        if message.transfer or not self.has_live_leader:
            self.raft.step_vote_request(peer, message.term, message.last_index, message.last_term)

    # -- terms and leaders -------------------------------------------------------------------------------------------

    def on_leader_contact(self) -> None:
        """Record a message from the leader of this or a later term."""
        self.leader_heard_at = self.clock()
        # A transfer that this node could not act on must not exempt a later election from the pre-vote.
        self.transfer = False
        self._yielded_to.clear()
        self._yielded_at = float("-inf")
        self._end_prevote()

    def on_term_hint(self, term: int) -> None:
        """Adopt a peer's later term and become a follower."""
        if term > self.raft.term:
            self.raft.enter_term(term, None)
            self.raft.become_follower()

    def adopt_term(self, term: int, voted_for: str) -> None:
        """Enter ``term`` with the vote already cast.

        Lost data may have included a vote in this term, and voting again could elect a second leader. ``voted_for``
        must be the term's leader or this node, so that the recorded vote cannot help elect anyone.
        """
        if term > self.raft.term:
            self.raft.enter_term(term, voted_for)

    def step_down(self) -> None:
        """Stop leading. The others elect a leader after their timeout."""
        self.raft.become_follower()
