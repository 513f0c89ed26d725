"""Applies the active configuration to quorums, replication and connections.

``members.Configurations`` tracks the active configuration and calls ``apply_configuration`` when it changes.

A node connects to the members of every configuration that may still take effect: the last committed one and all later
ones. The newest entry may be truncated, and a member that it removes may then be the only possible leader. A node that
is in none of these configurations may also be the leader, if this node's log is too short to name it. So each member
advertises its address on every new connection. It also sends the names of the members, so that the receiver accepts
such a leader's TLS certificate and does not take it for a client's.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from artemis.consensus.digests import StateDigests
from artemis.consensus.durability import Outbox
from artemis.consensus.environment import PeerTransport, Random
from artemis.consensus.identities import Identities
from artemis.consensus.members import MEMBERS, Address, ClusterIdentity, ClusterStage, Configuration, PeerSet, encode
from artemis.consensus.messages import Contact
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.reads import ReadIndexQueue
from artemis.consensus.timer import Timer

CONTACTS_MAX: Final = 32
"""Maximum number of advertised peer addresses to remember."""


@dataclass(eq=False, repr=False)
class Membership:
    """Keeps the engine's components and connections in line with the active configuration."""

    core: RaftCore
    outbox: Outbox
    timer: Timer
    transport: PeerTransport
    identities: Identities
    rng: Random
    digests: StateDigests
    read_index: ReadIndexQueue
    addresses: Mapping[str, Address]
    """Member addresses from this node's settings."""
    on_dropped: Callable[[str], None]
    """Called with each connected peer that this class disconnects, because the transport reports no event for it."""
    _advertised: dict[str, Address] = field(default_factory=dict)
    _named_by: dict[str, tuple[str, ...]] = field(default_factory=dict)
    _connected_to: dict[str, Address] = field(default_factory=dict)

    def apply_configuration(self) -> None:
        """Propagate the active configuration to the Raft core, reads, digests and the transport."""
        core = self.core
        core.apply_configuration()
        self.read_index.set_members(core.voters, core.quorum - 1)
        self.digests.set_members(core.peers(), core.voters)
        self.update_connections()
        for peer in sorted(self.outbox.links_up):
            self.on_connected(peer)

    def update_connections(self) -> None:
        """Connect to exactly the members of all configurations that may still take effect. Also call this when a
        configuration is committed."""
        known = self.core.possible_configurations()
        removed = frozenset(known[0].removed)
        wanted = {node_id: address for node_id, address in self._advertised.items() if node_id not in removed}
        for member in (member for config in known for member in config.members):
            address = member.address or self.address_of(member.node_id)
            if address is not None:
                wanted[member.node_id] = address
        # If a peer has replaced a member of the same name, use its advertised address. This node's log may still have
        # the old member's address, or list the name as removed.
        wanted |= {peer: address for peer, address in self._advertised.items() if self.identities.is_successor(peer)}
        if self.core.configuration.find(self.core.node_id) is None:
            # This node was removed, or was added and its log does not show that yet. All members in its log may be
            # gone, so dial the configured peers too.
            wanted = {node_id: at for node_id, at in self.addresses.items() if node_id not in removed} | wanted
        wanted.pop(self.core.node_id, None)
        founding = self.core.founding
        state: ClusterStage = "empty" if known == [founding] else "rejoining"
        # A rejoining member installs its snapshot before it learns which members bootstrapped the cluster.
        if self.core.journal.founders:
            state = "grown" if self.core.joined or known != [founding] else "founded"
        self._named_by = {peer: names for peer, names in self._named_by.items() if peer in wanted}
        named = frozenset(self.addresses).union(*self._named_by.values())
        self.transport.set_peers(PeerSet(wanted, founding.voters, state, removed, named, self.identities.own))
        before, self._connected_to = self._connected_to, wanted
        for peer in [peer for peer in self.outbox.links_up if wanted.get(peer) != before.get(peer)]:
            self.on_dropped(peer)
        self.identities.refresh()

    def address_of(self, node_id: str) -> Address | None:
        """Return a member's address from this node's settings, or else the one that the member advertised."""
        return self.addresses.get(node_id) or self._advertised.get(node_id)

    # -- as leader -----------------------------------------------------------------------------------------------------

    def change_blocker(self) -> str | None:
        """Return why this node cannot append a configuration now, or None.

        The quorums of two configurations intersect only if they differ by at most one member. So at most one change may
        be uncommitted. That includes a change by an earlier leader that is missing from this log, which is ruled out
        once this leader has committed an entry of its own term (``MEMBERS.md``).
        """
        core = self.core
        if core.role != "leader":
            return "this member is not the leader"
        if not core.leader_ready:
            return "the leader has not committed an entry of its term yet"
        if core.journal.configurations.newest_index > core.commit_index:
            return "the previous membership change is not committed yet"
        return None

    def append(self, config: Configuration) -> None:
        """Append and activate ``config``. It may differ by one member at most, and ``change_blocker`` must be None."""
        self.core.append(encode(config), MEMBERS)
        self.core.replication.broadcast()
        self.timer.wake()

    def assign_cluster_id(self) -> None:
        """Give the cluster a random id, once all members have presented their journal ids."""
        core = self.core
        if self.identities.cluster_id or self.change_blocker() is not None:
            return
        peers = {peer: self.identities.of(peer) for peer in core.peers()}
        if all(theirs.journal_id and theirs.admitted and core.match_index(peer) for peer, theirs in peers.items()):
            journals = {peer: theirs.journal_id for peer, theirs in peers.items()}
            journals[core.node_id] = core.journal.journal_id
            identity = ClusterIdentity(self.rng.getrandbits(128).to_bytes(16), tuple(sorted(journals.items())))
            self.append(replace(core.configuration, identity=identity))

    # -- advertised addresses ------------------------------------------------------------------------------------------

    def on_connected(self, peer: str) -> None:
        """Advertise this node's address and the members to ``peer``, whose log may be too short to have them."""
        address = self.addresses.get(self.core.node_id)
        if address is not None and self.core.journal.configurations.newest is not None:
            self.outbox.send(peer, Contact(*address, tuple(self.core.peers())))

    def forget(self, peer: str) -> None:
        """Discard the address and members advertised by ``peer``, which was rejected."""
        self._named_by.pop(peer, None)
        if self._advertised.pop(peer, None) is not None:
            self.update_connections()

    def on_contact(self, peer: str, message: Contact) -> None:
        """Record the address and the members that ``peer`` advertises."""
        if peer in self._advertised or len(self._advertised) < CONTACTS_MAX:
            self._advertised[peer] = (message.host, message.port)
        self._named_by[peer] = message.members
        self.update_connections()
