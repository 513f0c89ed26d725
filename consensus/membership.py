"""What follows when the members change: who is counted, asked, informed and connected.

``members.Configurations`` knows the configuration in force, and calls ``follow`` when it is another one.

Links lead to the members of every configuration that may still count: the last committed one and all later ones. The
newest entry may be truncated, and only a member that it removed may be able to lead then. A node that is in none of
them may lead as well, if this node's log is too short to name it. So each member tells on a new link where it listens.
It also tells who the members are: with TLS, nothing else tells the certificate of such a leader from that of a client.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from artemis.consensus.applied_state import AppliedState
from artemis.consensus.digests import StateDigests
from artemis.consensus.durability import Outbox
from artemis.consensus.environment import PeerTransport, Random
from artemis.consensus.identities import Identities
from artemis.consensus.members import MEMBERS, Address, ClusterIdentity, ClusterStage, Configuration, PeerSet, encode
from artemis.consensus.messages import Contact
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.reads import ReadIndexQueue
from artemis.consensus.timer import Timer

MEMBERS_FORMAT: Final = 4
"""Log format since which the log may name the members. Older versions close a link on which they are asked for it."""

IDENTITY_FORMAT: Final = 6
"""Log format since which a configuration may have a ``ClusterIdentity``."""

CONTACTS_MAX: Final = 32
"""Most members whose address was heard and not read in the log or in the settings."""


@dataclass(eq=False, repr=False)
class Membership:
    """Lets all parts follow the configuration in force."""

    core: RaftCore
    state: AppliedState
    outbox: Outbox
    timer: Timer
    transport: PeerTransport
    identities: Identities
    rng: Random
    digests: StateDigests
    read_index: ReadIndexQueue
    addresses: Mapping[str, Address]
    """As in the settings of this node."""
    on_dropped: Callable[[str], None]
    """Gets each connected peer whose link was closed here."""
    _advertised: dict[str, Address] = field(default_factory=dict)
    _named_by: dict[str, tuple[str, ...]] = field(default_factory=dict)
    _connected_to: dict[str, Address] = field(default_factory=dict)

    def apply_configuration(self) -> None:
        """Another configuration is in force."""
        core = self.core
        core.apply_configuration()
        self.read_index.set_members(core.voters, core.quorum - 1)
        self.digests.set_members(core.peers(), core.voters)
        self.update_connections()
        for peer in sorted(self.outbox.links_up):
            self.on_connected(peer)

    def update_connections(self) -> None:
        """Have a link to each member that may count, and to no other. Call it when a configuration is committed."""
        known = self.core.possible_configurations()
        removed = frozenset(known[0].removed)
        wanted = {node_id: address for node_id, address in self._advertised.items() if node_id not in removed}
        for member in (member for config in known for member in config.members):
            address = member.address or self.address_of(member.node_id)
            if address is not None:
                wanted[member.node_id] = address
        # This node's log may still have the address, or the removal, of an earlier member with the same name.
        wanted |= {peer: address for peer, address in self._advertised.items() if self.identities.is_successor(peer)}
        if self.core.configuration.find(self.core.node_id) is None:
            # It was removed, or it was added and its log does not say so yet. Maybe all whom that names are gone.
            wanted = {node_id: at for node_id, at in self.addresses.items() if node_id not in removed} | wanted
        wanted.pop(self.core.node_id, None)
        founding = self.core.founding
        state: ClusterStage = "empty" if known == [founding] else "rejoining"
        if self.core.journal.founders:  # a rejoining member has the state before it knows the founders
            state = "grown" if self.core.joined or known != [founding] else "founded"
        self._named_by = {peer: names for peer, names in self._named_by.items() if peer in wanted}
        named = frozenset(self.addresses).union(*self._named_by.values())
        self.transport.set_peers(PeerSet(wanted, founding.voters, state, removed, named, self.identities.own))
        before, self._connected_to = self._connected_to, wanted
        for peer in [peer for peer in self.outbox.links_up if wanted.get(peer) != before.get(peer)]:
            self.on_dropped(peer)
        self.identities.refresh()

    def address_of(self, node_id: str) -> Address | None:
        """Where a member listens, if the log does not say it: by the settings of this node, or by its own word."""
        return self.addresses.get(node_id) or self._advertised.get(node_id)

    @property
    def changes_supported(self) -> bool:
        """True if all members know that the log may name them."""
        return self.state.registry.log_format >= MEMBERS_FORMAT

    # -- as leader ---------------------------------------------------------------------------------------------------

    def change_blocker(self) -> str | None:
        """Why the members cannot change now, or None.

        Majorities of two configurations share a member if they differ by one. So at most one may be in doubt: neither a
        second one of this leader, nor one of an earlier leader that this one lacks. The latter needs an entry of this
        leader's own term to be committed first (``MEMBERS.md``).
        """
        core = self.core
        if core.role != "leader":
            return "this member does not lead"
        if not core.leader_ready:
            return "the leader has not committed an entry of its term yet"
        if core.journal.configurations.newest_index > core.commit_index:
            return "the change before is not committed yet"
        return None

    def append(self, config: Configuration) -> None:
        """Put this configuration in force. It must differ by one member, and ``refusal`` must be None."""
        self.core.append(encode(config), MEMBERS)
        self.core.replication.broadcast()
        self.timer.wake()

    def assign_cluster_id(self) -> None:
        """Give the cluster a random id, as soon as all members can read it and have shown their journals."""
        core = self.core
        if (
            self.identities.cluster_id
            or self.state.registry.log_format < IDENTITY_FORMAT
            or self.change_blocker() is not None
        ):
            return
        peers = {peer: self.identities.of(peer) for peer in core.peers()}
        if all(theirs.journal_id and theirs.admitted and core.match_index(peer) for peer, theirs in peers.items()):
            journals = {peer: theirs.journal_id for peer, theirs in peers.items()}
            journals[core.node_id] = core.journal.journal_id
            identity = ClusterIdentity(self.rng.getrandbits(128).to_bytes(16), tuple(sorted(journals.items())))
            self.append(replace(core.configuration, identity=identity))

    # -- where members listen ----------------------------------------------------------------------------------------

    def on_connected(self, peer: str) -> None:
        """The link to ``peer`` is up. Its log may be too short to say where this member listens."""
        address = self.addresses.get(self.core.node_id)
        if address is not None and self.core.journal.configurations.newest is not None:
            self.outbox.send(peer, Contact(*address, tuple(self.core.peers())))

    def forget(self, peer: str) -> None:
        """Discard what ``peer`` has said about addresses and members: it was rejected."""
        self._named_by.pop(peer, None)
        if self._advertised.pop(peer, None) is not None:
            self.update_connections()

    def on_contact(self, peer: str, message: Contact) -> None:
        """``peer`` says where it listens, and who the members are."""
        if peer in self._advertised or len(self._advertised) < CONTACTS_MAX:
            self._advertised[peer] = (message.host, message.port)
        self._named_by[peer] = message.members
        self.update_connections()
