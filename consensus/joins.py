"""The cluster's side of a join: how members answer a node that has no data (``bootstrap`` is that node's side).

A node joins as a learner, in three steps. The leader commits a configuration that binds the member's name to the node's
journal id (the random id of its data directory). The leader then confirms its leadership with a quorum. Finally it
sends a snapshot that contains that configuration.

A member that lost its data joins in the same way, under its old name but with a higher incarnation number. For Raft it
is a new member, so forgetting its earlier votes and acknowledgements is safe. Its log starts after the change, so it
never votes for a candidate, or follows a leader, that could mistake it for its predecessor.

A cluster gets its id only when its leader has heard from all members. Until then it cannot record incarnations, and
uses a simpler protocol (``_answer_without_id``).
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from artemis.consensus.durability import Outbox
from artemis.consensus.members import ClusterMember, Configuration, with_journal
from artemis.consensus.membership import Membership
from artemis.consensus.messages import Admitted, Introduction, IntroductionReply, JoinReply, JoinStatus
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.reads import ReadIndexQueue
from artemis.consensus.snapshotting import SnapshotManager

log = logging.getLogger("artemis.consensus")


@dataclass(eq=False, repr=False)
class Joins:
    """Answers introductions, and as leader brings their senders into the cluster."""

    core: RaftCore
    outbox: Outbox
    membership: Membership
    read_index: ReadIndexQueue
    snapshots: SnapshotManager

    def on_introduction(self, peer: str, message: Introduction) -> None:
        """Tell ``peer`` what the cluster knows about its name, and as leader take the next step of its join."""
        config, founders = self.core.configuration, self.core.journal.founders
        if config.identity is None or not founders:
            self._answer_without_id(peer, message)
            return
        member = config.find(peer)
        status = "unknown" if member is None else self._status(config, member, message.journal_id)
        self.outbox.send_when_durable(peer, JoinReply(self.core.term, founders, status))
        if member is None or not message.rejoin or self.membership.change_blocker() is not None:
            return
        # The sender must be the node that listens at the member's address. Otherwise an empty node started elsewhere
        # under that name could evict a member that is merely down.
        if self.membership.transport.listener(peer).journal_id != message.journal_id:
            return
        if status == "lost":
            log.warning("%s has lost its data and rejoins as a learner", peer)
            self.membership.append(with_journal(config, peer, message.journal_id, replaces=True))
        elif not member.journal_id:
            self.membership.append(with_journal(config, peer, message.journal_id))
        else:
            self._send_state(peer, message.journal_id)

    def _status(self, config: Configuration, member: ClusterMember, journal_id: bytes) -> JoinStatus:
        is_founder = member.node_id in self.core.journal.founders and not config.incarnation(member.node_id)
        return "added" if not member.voter and not is_founder and member.journal_id in (b"", journal_id) else "lost"

    def _answer_without_id(self, peer: str, message: Introduction) -> None:
        journal, founders = self.core.journal, self.core.journal.founders
        member = self.core.possible_configurations()[0].find(peer)
        if founders and peer not in founders and member is not None:
            if not member.journal_id:
                if self.membership.change_blocker() is None:
                    self.membership.append(with_journal(self.core.configuration, peer, message.journal_id))
            elif member.journal_id == message.journal_id:
                self.outbox.send_when_durable(peer, Admitted(message.journal_id, founders))
                return
            else:
                founders = {**founders, peer: member.journal_id}
        # The reply waits for the disk: after a power cut this node might have forgotten its own bootstrap.
        self.outbox.send_when_durable(peer, IntroductionReply(self.core.term, journal.journal_id, founders))
        if founders and message.rejoin and founders.get(peer) != message.journal_id:
            self._send_state(peer, message.journal_id)

    def _send_state(self, peer: str, journal_id: bytes) -> None:
        """As leader, send ``peer`` a snapshot once a quorum has confirmed this leadership.

        ``peer`` answers no read probes before it is admitted, so it is not part of that quorum.
        """
        if not self.core.leader_ready or self.snapshots.is_serving_rejoin(peer, journal_id):
            return
        term = self.core.term

        def confirmed(index: int) -> None:
            # Replace any transfer that normal replication has started: a joining peer accepts no chunk until it is told
            # which index its snapshot must reach.
            if term == self.core.term and not self.snapshots.is_serving_rejoin(peer, journal_id):
                self.snapshots.send_from(peer, index, journal_id)

        self.core.replication.forget_match(peer)
        self.read_index.request(confirmed)
