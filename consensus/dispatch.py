"""Routes each incoming message to the component that handles it.

Messages from another term are ignored. Handlers that must react to a newer term check the term themselves; for all
others it is checked here.

A node is *admitted* once it has bootstrapped or joined a cluster (``bootstrap``). Until then it takes no part in Raft.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from artemis.consensus.bootstrap import Bootstrap
from artemis.consensus.credentials import Credentials
from artemis.consensus.digests import StateDigests
from artemis.consensus.durability import Outbox
from artemis.consensus.format_gate import FormatGate
from artemis.consensus.identities import Identities
from artemis.consensus.joins import Joins
from artemis.consensus.leadership import Leadership
from artemis.consensus.member_changes import MemberChanges
from artemis.consensus.membership import Membership
from artemis.consensus.messages import (
    Admitted,
    AppendEntries,
    AppendReply,
    ChangeMembers,
    Chosen,
    Contact,
    Forward,
    Heartbeat,
    Introduction,
    IntroductionReply,
    JoinReply,
    MembersReply,
    Message,
    Missed,
    Ping,
    Pong,
    PreVoteGranted,
    PreVoteRequest,
    Query,
    QueryReply,
    ReadIndexReply,
    ReadIndexRequest,
    ReadProbe,
    ReadProbeReply,
    RejoinIndex,
    SnapshotChunk,
    SnapshotReply,
    StateDigest,
    TermHint,
    TimeoutNow,
    VoteGranted,
    VoteRequest,
)
from artemis.consensus.proposals import Proposals
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.reachability import Reachability
from artemis.consensus.reads import Reads
from artemis.consensus.response_times import ResponseTimes
from artemis.consensus.rollback_detection import RollbackDetector
from artemis.consensus.snapshotting import SnapshotManager

BEFORE_ADMISSION = (
    Introduction,
    IntroductionReply,
    JoinReply,
    Admitted,
    Contact,
    RejoinIndex,
    SnapshotChunk,
    StateDigest,
)
"""Messages that a node accepts before it is admitted. ``StateDigest`` is included because the first one on a connection
carries the peer's log format, and the next may be seconds away."""

FROM_UNADMITTED = (Introduction, IntroductionReply, Contact, SnapshotReply, StateDigest)
"""Messages accepted from a node that is not admitted. Its other messages are dropped, because its data may come from an
arbitrary backup."""


@dataclass(eq=False, repr=False)
class MessageDispatcher:
    """Filters incoming messages and passes each to its handler."""

    core: RaftCore
    outbox: Outbox
    leadership: Leadership
    proposals: Proposals
    reads: Reads
    digests: StateDigests
    gate: FormatGate
    rollback_detector: RollbackDetector
    bootstrap: Bootstrap
    snapshots: SnapshotManager
    membership: Membership
    changes: MemberChanges
    identities: Identities
    joins: Joins
    reachability: Reachability
    response_times: ResponseTimes
    on_query: Callable[[str, Query | QueryReply], None] | None = None

    def receive(self, peer: str, message: Message) -> None:
        """Handle one message from an authenticated peer.

        ``peer`` may be missing from this node's configuration. It can then act as a leader, but does not count as a
        follower.
        """
        if isinstance(message, Credentials):
            self.identities.on_credentials(peer, message)
            return
        if not self._accepts(peer, message):
            return
        core = self.core
        match message:
            case AppendEntries():
                core.follower.on_append_entries(peer, message)
            case AppendReply() if peer in core.peers():
                core.replication.on_append_reply(peer, message)
            case ReadProbe() if message.term == core.term:
                self.outbox.send(peer, ReadProbeReply(message.term, message.round))
            case ReadIndexReply() if message.term == core.term:
                self.reads.barriers.on_index(message.round, message.index)
            case Forward() if self._leads(message.term):
                self.leadership.on_forward(peer, message)
            case ReadIndexRequest() if self._leads(message.term):
                self.reads.read_index.request(lambda index: self._answer_read(peer, message, index))
            case ReadProbeReply() if self._leads(message.term) and peer in core.peers():
                core.replication.on_contact(peer)
                if peer in core.voters:
                    self.reads.read_index.on_probe_reply(peer, message.round)
            case SnapshotReply() if self._leads(message.term) and peer in core.peers():
                core.replication.on_contact(peer)
                self.snapshots.on_reply(peer, message)
            case Heartbeat():
                core.follower.on_heartbeat(peer, message)
            case Ping():
                self.response_times.on_ping(peer, message)
            case Pong():
                self.response_times.on_pong(peer, message)
            case SnapshotChunk():
                self._snapshot_chunk(peer, message)
            case _:
                # The cases above are frequent, and are matched inline to save a call. Each of the remaining message
                # types is handled by one of these methods and ignored by the other two.
                self._dispatch_election(peer, message)
                self._dispatch_membership(peer, message)
                self._dispatch_report_or_query(peer, message)

    def _dispatch_election(self, peer: str, message: Message) -> None:
        """Handle pre-votes, votes, term hints and leadership transfers."""
        elections = self.core.elections
        match message:
            case PreVoteRequest():
                elections.on_prevote_request(peer, message)
            case PreVoteGranted():
                elections.on_prevote_granted(peer, message)
            case VoteRequest():
                elections.on_vote_request(peer, message)
            case VoteGranted():
                elections.on_vote_granted(peer, message)
            case TimeoutNow():
                elections.on_timeout_now(peer, message.term)
            case Chosen():
                self.leadership.succession.chosen_term = message.term
            case TermHint():
                elections.on_term_hint(message.term)

    def _dispatch_membership(self, peer: str, message: Message) -> None:
        """Handle the messages of bootstrap, joins and membership changes."""
        match message:
            case Introduction():
                # Only a node that is not admitted introduces itself, so the peer has left its former cluster.
                self.bootstrap.foreign.discard(peer)
                self.joins.on_introduction(peer, message)
            case JoinReply():
                self.bootstrap.on_join_reply(peer, message)
            case IntroductionReply():
                self.bootstrap.on_introduction_reply(peer, message)
            case Admitted():
                self.bootstrap.on_admitted(peer, message)
            case ChangeMembers() if self._leads(message.term):
                self.outbox.send(peer, self.changes.handle_request(message.number, message.change))
            case MembersReply():
                self.changes.on_reply(message)
            case Contact():
                self.membership.on_contact(peer, message)
            case RejoinIndex():
                self.bootstrap.on_rejoin_index(peer, message)

    def _dispatch_report_or_query(self, peer: str, message: Message) -> None:
        """Handle state digests, overload reports, and queries between the API layers of members."""
        match message:
            case StateDigest():
                self._report(peer, message)
            case Missed() if self.core.role == "leader":
                self.proposals.report_overload(peer, message.evidence)
            case Query() | QueryReply() if self.on_query is not None:
                self.on_query(peer, message)

    def _report(self, peer: str, report: StateDigest) -> None:
        self.gate.on_report(peer, report)
        if peer in self.gate.refused:
            self.digests.on_disconnected(peer)  # forget what it announced before
            return
        self.digests.on_report(peer, report)
        self.reachability.on_report(peer, report.reached)
        if self.identities.of(peer).admitted:
            self.response_times.on_report(peer, report)
            self.rollback_detector.on_report(peer, report)

    def _accepts(self, peer: str, message: Message) -> bool:
        return (
            peer not in self.identities.rejected
            and self.gate.accepts(peer, message)
            and (self.bootstrap.done or isinstance(message, BEFORE_ADMISSION))
            and (self.identities.of(peer).admitted or isinstance(message, FROM_UNADMITTED))
            and (peer not in self.bootstrap.foreign or isinstance(message, Introduction | RejoinIndex))
        )

    def _leads(self, term: int) -> bool:
        return self.core.role == "leader" and self.core.term == term

    def _answer_read(self, peer: str, request: ReadIndexRequest, index: int) -> None:
        if request.term == self.core.term:
            self.outbox.send(peer, ReadIndexReply(request.term, request.round, index))
            self.leadership.on_awaited(index)

    def _snapshot_chunk(self, peer: str, chunk: SnapshotChunk) -> None:
        if self.bootstrap.done:
            self.core.follower.on_leader_contact(peer, chunk.term)
            if chunk.term == self.core.term:
                self.snapshots.on_chunk(peer, chunk)
            return
        # A joining node must not vote in the sender's term: it may have voted in that term before it lost its data.
        if self.bootstrap.accepts_snapshot(peer, chunk.index) and chunk.term >= self.core.term:
            self.core.elections.adopt_term(chunk.term, peer)
            self.snapshots.on_chunk(peer, chunk)
