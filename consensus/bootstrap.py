"""How a node without data becomes a member: it bootstraps a cluster, joins one, or rejoins after data loss (hazard J4).

A member with an empty data directory has forgotten its votes and acknowledgements. If it simply took part, committed
entries could be lost: n1 and n2 acknowledged them, n1's disk is replaced, and n1 and n3 (which lacks them) elect n3. So
a node takes part in Raft only after it has been *admitted*, which it records durably in its journal.

- **Bootstrap.** Empty nodes introduce themselves to all their peers. Once every peer has replied that it is empty too,
  each node stores all their journal ids (``founders``). A journal id is a random id that is created with the data
  directory. A founder that missed this step is later recognised by its journal id.
- **Restore.** Nodes restored from a backup bootstrap in the same way if their logs begin in the same term, which is
  derived from the backup. Bootstrapping adds a pseudo-random *generation* in the high bits of the term, which
  distinguishes two clusters restored from one backup until they have cluster ids.
- **Join.** A node that an operator has added installs a snapshot from the leader (``joins``).
- **Rejoin.** Any other empty node that the cluster knows has lost its data. With ``--rejoin`` or ``auto_rejoin`` it
  joins as a new Raft member with the same name (the next *incarnation*). Otherwise it stops, because its disk may only
  be unmounted.

A cluster without an id cannot record incarnations, so a member that rejoins it remains a voter. It may have voted for a
partitioned candidate: n1 holds n3's forgotten vote for term 3, n3 rejoins in term 2 and votes for n5 in term 3, and
both n1 and n5 lead term 3. To prevent this, the rejoining member first learns the term of every other member, and does
not vote in the highest of those terms.

An empty node cannot know which cluster it belongs to. It joins the cluster that has added it, and accepts state from
one cluster only. It stops because of data loss only if a configured peer reports the loss and all reachable peers are
in one cluster.

The lettered *hazards* are known failure modes of PySyncObj, listed in ``consensus/DESIGN.md``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from artemis.consensus.durability import Outbox
from artemis.consensus.environment import Clock
from artemis.consensus.identities import Identities
from artemis.consensus.messages import Admitted, Introduction, IntroductionReply, JoinReply, JoinStatus, RejoinIndex
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.rollback_detection import GENERATION
from artemis.consensus.settings import StartPolicy
from artemis.consensus.storage.journal import Journal
from artemis.registry import RESTORE_GAP

log = logging.getLogger("artemis.consensus")

RETRY_S: Final = 0.1

DISCOVERY_S: Final = 2.5
"""How long an empty node waits for members that have not replied. Running members redial at least once per second, so
they connect within this time."""

GENERATIONS: Final = 1 << 20
"""Number of distinct generations. Keeps terms below 2**53, the largest integer that JavaScript reads exactly."""

BOOTSTRAP_ADVICE: Final = "To create a new cluster, start this node once with --bootstrap"
REJOIN_ADVICE: Final = "empty data_dir, and start this member once with --rejoin to copy the others' state"


def warn_if_peers_changed(journal: Journal, node_id: str, members: tuple[str, ...]) -> None:
    """Log a warning if the ``peers`` setting was edited in an attempt to change the membership.

    After the first membership change, ``peers`` only serves to find the cluster and may differ from the configuration.
    """
    founders, newest = set(journal.founders), journal.configurations.newest
    is_unchanged = newest is None or (not newest.removed and {member.node_id for member in newest.members} == founders)
    if node_id in founders and founders != set(members) and is_unchanged:
        ours, theirs = ", ".join(sorted(founders)), ", ".join(members)
        log.warning("peers names %s, but the members are %s: only artemis member can change them", theirs, ours)


@dataclass(frozen=True, slots=True)
class _ClusterReply:
    """What a member of a running cluster has reported about this node."""

    status: JoinStatus
    founders: dict[str, bytes]
    cluster_id: bytes


@dataclass(eq=False, repr=False)
class Bootstrap:
    """Gets this node admitted to a cluster. Until it is ``done``, the Raft core receives no messages."""

    core: RaftCore
    outbox: Outbox
    clock: Clock
    identities: Identities
    configured: tuple[str, ...]
    """The other members named in this node's settings."""
    policy: StartPolicy
    stop: Callable[[str], None]
    """Stops the node with the given reason."""
    rejoined: bool = False
    """True if this process replaced a member that had lost its data."""
    rejoin_from: int | None = None
    """The lowest index at which a snapshot may end to admit this node. None until a leader has announced it."""
    _source: bytes | None = None
    """Id of the cluster from which this node accepts a snapshot."""
    _has_state: bool = False
    _empty: dict[str, bytes] = field(default_factory=dict)
    """Journal id of each peer that has not been admitted either."""
    _replies: dict[str, _ClusterReply] = field(default_factory=dict)
    _terms: dict[str, int] = field(default_factory=dict)
    _introduced_at: float = float("-inf")
    _stop_at: float = float("inf")
    foreign: set[str] = field(default_factory=set)
    """Peers that belong to another restored cluster, detected by generation while neither cluster has an id."""
    _stored_index: dict[str, int] = field(default_factory=dict)
    """For each peer, the last entry that it knows this member to have stored."""

    def __post_init__(self) -> None:
        # A node whose ``peers`` setting names only itself may have belonged to a larger cluster. Give the members of
        # that cluster time to connect before bootstrapping a new one.
        waits = self.policy.auto_rejoin and self.identities.bootstraps_alone and not self._is_restored
        self._bootstrap_at = self.clock() + DISCOVERY_S if waits else float("-inf")

    @property
    def done(self) -> bool:
        """True once this node is admitted and takes part in Raft."""
        return bool(self.core.journal.founders)

    @property
    def is_unwanted(self) -> bool:
        """True while this node will stop, unless another peer replies that it was added again."""
        return not self.done and self._stop_at != float("inf")

    @property
    def _is_restored(self) -> bool:
        """True if the data is a restored backup that has not bootstrapped a cluster yet."""
        return RESTORE_GAP <= self.core.term < GENERATION

    @property
    def _may_rejoin(self) -> bool:
        return (self.policy.rejoin or self.policy.auto_rejoin) and not self._is_restored

    @property
    def _may_bootstrap(self) -> bool:
        return self._is_restored or (self.policy.bootstrap and not self.policy.rejoin)

    def _peers_saying(self, status: JoinStatus) -> list[str]:
        return sorted(peer for peer, reply in self._replies.items() if reply.status == status)

    def reason(self) -> str | None:
        """Return why this node has not been admitted yet, or None."""
        if self.done:
            return None
        lost = self._peers_saying("lost")
        verb = "rejoining" if self.rejoined or (lost and self._may_rejoin) else "joining"
        if self._has_state and (unheard := [peer for peer in self.core.peers() if peer not in self._terms]):
            return f"{verb}: has the cluster's state and waits until it has heard of {', '.join(unheard)}"
        if self.rejoin_from is not None:
            return f"{verb}: receiving the cluster's state"
        if verb == "rejoining" or self._peers_saying("added"):
            return f"{verb}: waiting for a leader that a quorum confirms without this node"
        if len(self._cluster_ids()) > 1:
            return "no data yet: the peers belong to different clusters; check peers, and stop the former members"
        if lost and not self._is_restored:
            return self._data_loss(lost[0])
        if self._cluster_ids() or self._replies:
            return "joining: waiting until this node is added to the cluster (artemis member add)"
        return self._bootstrap_reason()

    def _bootstrap_reason(self) -> str:
        if not self._may_bootstrap:
            advice = " (--rejoin is given)" if self.policy.rejoin else f". {BOOTSTRAP_ADVICE}"
            waiting = "no data yet: waiting for a member of its cluster"
            if not self.configured:  # it would refuse the connections of the other members
                waiting += ", but peers names no other; to return to a running cluster, set peers to its members"
            return waiting + advice
        if differing := self.identities.transport.peers_with_other_members():
            ours = ", ".join(sorted((self.core.node_id, *self.configured)))
            return (
                f"the list of members on {', '.join(differing)} differs from this node's peers ({ours}): set the same"
                " peers everywhere or, if the cluster is running, add this node (artemis member add)"
            )
        if others := [peer for peer in sorted(self._empty) if not self._has_same_backup(peer)]:
            return f"this member and {', '.join(others)} were not restored from the same backup and upgrade_hold"
        if missing := [peer for peer in self.core.peers() if peer not in self._empty]:
            return f"no data yet: waiting for {', '.join(missing)}; bootstrap requires all members to be running"
        return "bootstrapping the cluster"

    def _cluster_ids(self) -> set[bytes]:
        """Return the ids of the clusters to which this node is connected."""
        listeners = (self.identities.transport.listener(peer) for peer in self.outbox.links_up)
        ids = {each.cluster_id for each in listeners} | {reply.cluster_id for reply in self._replies.values()}
        return ids - {b""}

    @property
    def due_at(self) -> float:
        """When ``tick`` next repeats the introduction, in monotonic seconds."""
        return self._introduced_at + RETRY_S

    def tick(self) -> None:
        """Repeat the introduction to all peers. A single node bootstraps its cluster without waiting for replies."""
        if self.done or self.clock() - self._introduced_at < RETRY_S:
            return
        self._introduced_at = self.clock()
        self._bootstrap_if_complete()
        self._stop_if_unwanted()
        # Include every connected node, because the peers in the settings may no longer be members. The current members
        # know this node and connect to it.
        for peer in dict.fromkeys((*self.core.peers(), *sorted(self.outbox.links_up))):
            self.outbox.send(peer, Introduction(self.core.journal.journal_id, self._wants_state(peer)))

    def _wants_state(self, peer: str) -> bool:
        reply = self._replies.get(peer)
        if self._has_state or self._is_restored or not self._is_source(peer):
            return False
        if reply is None:
            return self.policy.rejoin
        if reply.status == "lost":
            return self._may_rejoin and not self._peers_saying("added")
        return reply.status == "added"

    def _is_source(self, peer: str) -> bool:
        # Accept any peer if no source cluster is chosen yet, or if its id was empty: such a cluster
        # may get its id at any moment.
        return not self._source or self._source == self.identities.of(peer).cluster_id

    # -- replies -------------------------------------------------------------------------------------------------------

    def on_introduction_reply(self, peer: str, reply: IntroductionReply) -> None:
        """Handle the reply of a peer that is empty too, or whose cluster has no id yet."""
        if self.done:
            return
        if not reply.founders:
            self._terms[peer], self._empty[peer] = reply.term, reply.journal_id
            self._replies.pop(peer, None)
            self._bootstrap_if_complete()
            self._join_if_complete()
        elif reply.founders.get(self.core.node_id) != self.core.journal.journal_id:
            status: JoinStatus = "lost" if self.core.node_id in reply.founders else "unknown"
            self.on_join_reply(peer, JoinReply(reply.term, reply.founders, status))
        elif not self._stop_if_older_copy(peer):
            self._admit(reply.founders, reply.term)

    def on_join_reply(self, peer: str, reply: JoinReply) -> None:
        """Handle the reply of a member of a running cluster."""
        if self.done:
            return
        self._terms[peer] = reply.term
        self._empty.pop(peer, None)
        self._replies[peer] = _ClusterReply(reply.status, reply.founders, self.identities.of(peer).cluster_id)
        self.rejoined |= reply.status == "lost" and self._wants_state(peer)
        self._join_if_complete()

    def on_admitted(self, peer: str, message: Admitted) -> None:
        """Join a cluster without an id, which has bound this member's name to its journal."""
        if self.done or message.journal_id != self.core.journal.journal_id:
            return
        if self._is_restored:
            self._replies[peer] = _ClusterReply("added", message.founders, b"")
        else:
            log.info("joined the cluster")
            self._admit(message.founders)

    def on_disconnected(self, peer: str) -> None:
        """Forget the reply of ``peer``, unless a snapshot transfer has begun: completing the join needs the reply."""
        if self.rejoin_from is None:
            self._replies.pop(peer, None)

    # -- stopping ------------------------------------------------------------------------------------------------------

    def _stop_if_unwanted(self) -> None:
        """Stop if a running cluster knows this node under another journal id, and only an operator can resolve that."""
        if self._is_restored:
            witnesses = sorted(self._replies)
        elif self._may_rejoin or self._peers_saying("added"):
            witnesses = []
        else:
            witnesses = self._peers_saying("lost")
        witnesses = [peer for peer in witnesses if peer in self.configured or not self.configured]
        if self.done or not witnesses or len(self._cluster_ids()) > 1:
            self._stop_at = float("inf")
            return
        self._stop_at = min(self._stop_at, self.clock() + DISCOVERY_S)
        # Wait briefly for the remaining peers: one of them may know that this node was added again.
        if self.clock() >= self._stop_at or all(peer in self._terms for peer in self.configured):
            self.stop(self._data_loss(witnesses[0]))

    def _data_loss(self, peer: str) -> str:
        reply = self._replies[peer]
        if self._is_restored:
            return (
                f"data_dir was restored from a backup, and {peer} has the data of a running cluster. To restore the"
                f" cluster, restore {peer} too, which still has the former data. To join it instead, {REJOIN_ADVICE}"
            )
        if reply.founders.get(self.core.node_id) == self.core.journal.journal_id:
            return f"data_dir is an older copy, made before the cluster was bootstrapped: {REJOIN_ADVICE}"
        return (
            f"{peer} knows this member with other data, so this member's data is gone. Check data_dir, and that its"
            " disk is mounted. If the data is lost, start this member once with --rejoin to copy the others' state"
        )

    def on_rejoin_index(self, peer: str, message: RejoinIndex) -> None:
        """Record the index that this node's log must reach, sent by a confirmed leader or by rollback detection."""
        if not message.journal_id:
            if not self._is_of_another_generation(peer, message.term):
                self._stored_index[peer] = message.index
                if self.done:
                    self._stop_if_older_copy(peer)
            return
        is_for_this_node = message.journal_id == self.core.journal.journal_id
        if is_for_this_node and not self.done and self.rejoin_from is None and self._wants_state(peer):
            log.info("joining: needs the state up to entry %d", message.index)
            self.rejoin_from, self._source = message.index, self.identities.of(peer).cluster_id

    def _stop_if_older_copy(self, peer: str) -> bool:
        """Stop and return True if the log ends before an entry that ``peer`` knows this member to have stored."""
        index, last = self._stored_index.pop(peer, 0), self.core.journal.last_index
        if last < index:
            self.stop(
                f"data_dir is an older copy: {peer} knows that this member had stored entry {index}, and its log ends"
                f" at {last}. Acknowledged writes are missing from it: {REJOIN_ADVICE}"
            )
        return last < index

    def _is_of_another_generation(self, peer: str, term: int) -> bool:
        if 0 in (generations := {term // GENERATION, self.core.term // GENERATION}) or len(generations) == 1:
            self.foreign.discard(peer)
            return False
        log.warning("%s belongs to another cluster that was restored from a backup, and is ignored", peer)
        self.foreign.add(peer)
        return True

    # -- joining -------------------------------------------------------------------------------------------------------

    def accepts_snapshot(self, peer: str, index: int) -> bool:
        """Whether a snapshot from ``peer`` that ends at ``index`` would admit this node."""
        return self.rejoin_from is not None and index >= self.rejoin_from and self._is_source(peer)

    def on_installed(self, index: int) -> None:
        """Continue the join after a snapshot that ends at ``index`` was stored."""
        if not self.done and self.rejoin_from is not None and index >= self.rejoin_from:
            self._has_state = True
            self._join_if_complete()

    def _join_if_complete(self) -> None:
        core, cluster_id = self.core, self.identities.cluster_id
        # The state may arrive before the replies, which each peer sends only after its next fsync.
        replies = [reply for reply in self._replies.values() if reply.cluster_id == cluster_id]
        if not self._has_state or not replies:
            return
        founders, member = dict(replies[0].founders), core.configuration.find(core.node_id)
        if not cluster_id:
            if not all(peer in self._terms for peer in core.peers()):
                return
            # Use up the vote of the highest term, in which this member may have voted before it lost its data.
            core.elections.adopt_term(max(self._terms.values()), core.node_id)
            if member is not None and member.journal_id:
                founders.pop(member.node_id, None)  # this member was added after the bootstrap
            else:
                founders[core.node_id] = core.journal.journal_id
        elif member is None or member.journal_id != core.journal.journal_id:
            # The member was removed or replaced while its snapshot was on the way.
            self._has_state, self.rejoin_from = False, None
            return
        log.info("joined the cluster")
        self._admit(founders)

    # -- bootstrapping -------------------------------------------------------------------------------------------------

    def _bootstrap_if_complete(self) -> None:
        core = self.core
        if not self._may_bootstrap or self.clock() < self._bootstrap_at:
            return
        if core.journal.configurations.newest is not None or (self._may_rejoin and self._peers_saying("lost")):
            return  # this node belongs to a running cluster
        if all(peer in self._empty and self._has_same_backup(peer) for peer in core.peers()):
            log.info("cluster bootstrapped")
            founders = {peer: self._empty[peer] for peer in core.peers()} | {core.node_id: core.journal.journal_id}
            began = core.term % GENERATION
            # Derived from the journal ids, so that all founders compute the same generation without another round.
            generation = 1 + sum(map(int.from_bytes, founders.values())) % GENERATIONS if began else 0
            self._admit(founders, generation * GENERATION + began)

    def _has_same_backup(self, peer: str) -> bool:
        """Whether ``peer`` was restored from the same backup as this node, or neither was restored."""
        return self._terms[peer] % GENERATION == self.core.term % GENERATION

    def _admit(self, founders: dict[str, bytes], term: int = 0) -> None:
        if term >= GENERATION:
            self.core.elections.adopt_term(term, self.core.node_id)
        self.core.journal.admit(founders)
        self.core.journal.configurations.on_changed()  # handshakes now compare the founders, not the settings
