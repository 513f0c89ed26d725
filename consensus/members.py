"""The cluster configuration: who the members are, as recorded in the log.

The active configuration is the *newest* one in a member's log, committed or not (Raft paper, section 6). A member
therefore counts votes and acknowledgements in the same way as the leader that sent it the entry. If the entry is
truncated, the previous configuration becomes active again. ``Configurations`` tracks them alongside the log, including
across restarts.

The *founders* are the members that bootstrapped the cluster. A *journal id* is the random id of a member's data
directory. An *incarnation* number distinguishes successive members with the same name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, Literal, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from artemis.common.text import url_host
from artemis.consensus.credentials import UNKNOWN, Credentials
from artemis.errors import DataDamaged, InvalidInput

MEMBERS: Final = b"\x10"
"""Type byte of a configuration entry. PySyncObj uses 0 to 3 and never executes this type."""

Address: TypeAlias = tuple[str, int]
"""Host and port on which a member accepts Raft connections."""


class ClusterMember(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One member of a Raft configuration."""

    node_id: str
    voter: bool
    """False for a learner, which receives all entries but counts for no quorum and never starts an election."""
    address: Address | None = None
    """None means that each node takes the address from its own settings, which may differ between nodes."""
    journal_id: bytes = b""
    """Journal id of a member that joined after the bootstrap. Empty for a founder, and until the member has started."""


class ClusterIdentity(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Distinguishes a cluster and its members from others with the same names (``credentials``)."""

    cluster_id: bytes
    journals: tuple[tuple[str, bytes], ...]
    """The journal id of each member when the cluster got its id."""
    incarnations: tuple[tuple[str, int], ...] = ()
    """For each name, how many times its member was removed or has rejoined. Names with 0 are omitted."""


class Configuration(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The voters and learners of the cluster at one point in the log."""

    members: tuple[ClusterMember, ...]
    removed: tuple[str, ...] = ()
    """Names of former members that have not been added again."""
    identity: ClusterIdentity | None = None
    """None until the leader has heard from all members."""

    def incarnation(self, node_id: str) -> int:
        """Return the incarnation of the member with this name, or of its next holder if the name is free."""
        counted = {} if self.identity is None else dict(self.identity.incarnations)
        return counted.get(node_id, int(node_id in self.removed))

    def left_before_id(self, node_id: str) -> bool:
        """Whether the member with this name was removed before the cluster got its id, and not added again."""
        return self.identity is not None and node_id in self.removed and node_id not in dict(self.identity.incarnations)

    def stored_form(self) -> object:
        """Return the value to encode. Without an identity, the stored format has only two fields."""
        return self if self.identity is not None else (self.members, self.removed)

    @property
    def voters(self) -> frozenset[str]:
        """Ids of the voting members."""
        return frozenset(member.node_id for member in self.members if member.voter)

    def find(self, node_id: str) -> ClusterMember | None:
        """Return the member with this id, or None."""
        return next((member for member in self.members if member.node_id == node_id), None)


def initial_configuration(node_ids: Iterable[str]) -> Configuration:
    """Return the configuration of a cluster whose log has no configuration entry yet: all founders are voters."""
    return Configuration(tuple(ClusterMember(node_id, voter=True) for node_id in sorted(node_ids)))


ChangeVerb = Literal["add", "promote", "remove", "move", "lead"]


class ConfigChange(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A requested change to one member. It describes a desired state, so repeating it has no further effect."""

    verb: ChangeVerb
    """``add`` a learner, ``promote`` it to voter, ``remove`` a member, ``move`` its address, or let it ``lead``."""
    node_id: str
    address: Address | None = None
    """The new address, for ``add`` and ``move``."""


def apply_change(
    config: Configuration, change: ConfigChange, address_of: Callable[[str], Address | None]
) -> Configuration:
    """Return the configuration after ``change``. Raises ``InvalidInput`` if the change can never be made.

    ``address_of`` returns the address of a member for which the configuration has none.
    """
    member, node_id, members = config.find(change.node_id), change.node_id, config.members
    if node_id in config.removed:
        if change.verb == "remove":
            return config
        if change.verb == "add" and config.identity is None:
            rule = "was removed, and can be added again once the leader has heard from all members"
            raise InvalidInput("id", f"{node_id} {rule}; until then use another id")
    if change.address is not None:
        for other in members:
            if other.node_id != node_id and change.address == (other.address or address_of(other.node_id)):
                raise InvalidInput("address", f"{format_address(change.address)} is the address of {other.node_id}")
    if change.verb == "add":
        if member is None:
            removed = tuple(name for name in config.removed if name != node_id)
            identity = _with_incarnation(config, node_id, config.incarnation(node_id))
            return Configuration(
                (*members, ClusterMember(node_id, voter=False, address=change.address)), removed, identity
            )
        if change.address != (member.address or address_of(node_id)):
            raise InvalidInput("id", f"{node_id} is a member already, at another address")
        return config
    if member is None:
        raise InvalidInput("id", f"{node_id} is not one of {', '.join(sorted(each.node_id for each in members))}")
    if change.verb == "remove":
        others = tuple(each for each in members if each is not member)
        identity = _with_incarnation(config, node_id, config.incarnation(node_id) + 1)
        return Configuration(others, (*config.removed, node_id), identity)
    new = replace(member, voter=True) if change.verb == "promote" else replace(member, address=change.address)
    return replace(config, members=tuple(new if each is member else each for each in members))


def with_journal(config: Configuration, node_id: str, journal_id: bytes, *, replaces: bool = False) -> Configuration:
    """Return the configuration in which ``node_id`` is a learner with this journal.

    ``replaces``: the member has lost its data, so the journal belongs to its next incarnation.
    """
    members = tuple(
        replace(member, voter=False, journal_id=journal_id) if member.node_id == node_id else member
        for member in config.members
    )
    return Configuration(
        members, config.removed, _with_incarnation(config, node_id, config.incarnation(node_id) + replaces)
    )


def _with_incarnation(config: Configuration, node_id: str, incarnation: int) -> ClusterIdentity | None:
    if config.identity is None or not incarnation:
        return config.identity
    incarnations = dict(config.identity.incarnations) | {node_id: incarnation}
    return replace(config.identity, incarnations=tuple(sorted(incarnations.items())))


def format_address(address: Address) -> str:
    """Format an address as ``host:port``, with brackets around an IPv6 host."""
    host, port = address
    return f"{url_host(host)}:{port}"


ClusterStage = Literal["empty", "rejoining", "founded", "grown"]


class PeerSet(NamedTuple):
    """What the transport needs to know about the membership."""

    peers: Mapping[str, Address]
    """The nodes to dial, with their addresses."""
    founders: frozenset[str]
    """Ids of the founders, which never change. On a node without data: the members in its settings."""
    state: ClusterStage
    """``empty``: no data yet. ``founded``: the members are still the founders. ``grown``: the log defines the members.
    ``rejoining``: the node has installed a configuration from a snapshot but is not admitted yet."""
    removed: frozenset[str] = frozenset()
    """Former members. Their certificates are still accepted for a handshake, so that they learn of their removal."""
    named: frozenset[str] = frozenset()
    """Members named in the settings or reported by another member. Their certificates are accepted too."""
    credentials: Callable[[str], Credentials] = lambda _peer: UNKNOWN
    """Returns the credentials that this node presents to a peer."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Configuration)


def encode(config: Configuration) -> bytes:
    """Encode a configuration as the payload of a log entry, without the type byte."""
    return _encoder.encode(config.stored_form())


def decode(command: bytes) -> Configuration:
    """Decode the configuration in a log command, including its type byte. Raises ``DataDamaged``."""
    try:
        return _decoder.decode(memoryview(command)[1:])
    except (msgspec.DecodeError, ValueError) as exc:
        raise DataDamaged(f"members: {exc}") from exc


class Configurations:
    """The configurations in one log, by entry index. Empty until the log has a configuration entry."""

    def __init__(self) -> None:
        self._known: list[tuple[int, Configuration]] = []
        self.on_changed: Callable[[], None] = lambda: None
        """Called when the active configuration changes."""

    @property
    def newest(self) -> Configuration | None:
        """The active configuration, or None if the members are still the founders."""
        return self._known[-1][1] if self._known else None

    @property
    def newest_index(self) -> int:
        """Index of the entry or snapshot that holds the active configuration, or 0."""
        return self._known[-1][0] if self._known else 0

    def since(self, index: int) -> list[Configuration | None]:
        """Return the configuration as of entry ``index``, followed by all later ones."""
        earlier = [config for at, config in self._known if at <= index]
        return [earlier[-1] if earlier else None, *(config for at, config in self._known if at > index)]

    def append(self, index: int, command: bytes) -> None:
        """Record the configuration entry that was appended at ``index``."""
        self._known.append((index, decode(command)))
        self.on_changed()

    def truncate(self, index: int) -> None:
        """Drop the configurations at ``index`` and later."""
        if self.newest_index >= index:
            self._known = [each for each in self._known if each[0] < index]
            self.on_changed()

    def restart(self, index: int, config: Configuration | None, *, keep_later: bool) -> None:
        """Start over from a snapshot that ends at entry ``index`` and holds ``config``.

        With ``keep_later`` the log continues after the snapshot, so its later configurations are kept.
        """
        before = self.newest
        later = [each for each in self._known if each[0] > index] if keep_later else []
        self._known = later if config is None else [(index, config), *later]
        if self.newest != before:
            self.on_changed()
