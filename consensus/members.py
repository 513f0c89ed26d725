"""Who belongs to the cluster, as an entry of the log says it.

The configuration in force is that of the *newest* entry in a member's log, committed or not (Raft paper, section 6). So
a member counts votes and acknowledgements in the same way as the leader that sent it the entry. If the entry is
truncated, the one before is in force again. ``Configurations`` keeps them beside the log, also after a restart.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, Literal, NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from artemis.consensus.credentials import Credentials
from artemis.errors import DataDamaged, InvalidInput

MEMBERS: Final = b"\x10"
"""The first byte of such an entry. PySyncObj uses 0 to 3, and executes none of this kind."""

Address: TypeAlias = tuple[str, int]
"""Host and port for links."""


class ClusterMember(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One member."""

    node_id: str
    voter: bool
    """A member without a vote gets all entries. It counts for no majority, and starts no election."""
    address: Address | None = None
    """None: as in the settings of each member, which may name it differently."""
    journal_id: bytes = b""
    """The data with which a member takes part that was added later. Empty for a founder, or until it has started."""


class ClusterIdentity(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What distinguishes a cluster and its members from others with the same names (``credentials``)."""

    cluster_id: bytes
    journals: tuple[tuple[str, bytes], ...]
    """The journal id of each member when the cluster got its id."""
    incarnations: tuple[tuple[str, int], ...] = ()
    """For each name, how often its member was removed or has rejoined. Names with 0 are omitted."""


class Configuration(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A configuration of the cluster."""

    members: tuple[ClusterMember, ...]
    removed: tuple[str, ...] = ()
    """Names of former members that were not added again."""
    identity: ClusterIdentity | None = None
    """None until all members read log format 6."""

    def incarnation(self, node_id: str) -> int:
        """The incarnation of the member with this name, or of the next one if the name is free."""
        counted = {} if self.identity is None else dict(self.identity.incarnations)
        return counted.get(node_id, int(node_id in self.removed))

    def stored_form(self) -> object:
        """The value to encode. Without an identity it has the two fields that versions up to 0.2.0 expect."""
        return self if self.identity is not None else (self.members, self.removed)

    @property
    def voters(self) -> frozenset[str]:
        """Ids of the members with a vote."""
        return frozenset(member.node_id for member in self.members if member.voter)

    def find(self, node_id: str) -> ClusterMember | None:
        """The seat of this member, or None."""
        return next((member for member in self.members if member.node_id == node_id), None)


def initial_configuration(node_ids: Iterable[str]) -> Configuration:
    """The configuration of a cluster whose log names no members yet: all founders vote."""
    return Configuration(tuple(ClusterMember(node_id, voter=True) for node_id in sorted(node_ids)))


ChangeVerb = Literal["add", "promote", "remove", "move", "lead"]


class ConfigChange(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A wanted change by one member. It is a state: asking for it again changes nothing more."""

    verb: ChangeVerb
    """``add``: without a vote. ``promote``: with one. ``move``: to another address. ``lead``: as the leader."""
    node_id: str
    address: Address | None = None
    """Of ``add`` and ``move``."""


def apply_change(
    config: Configuration, change: ConfigChange, address_of: Callable[[str], Address | None]
) -> Configuration:
    """The configuration after ``change``. Raises ``InvalidInput`` if it can never be made.

    ``address_of``: where a member listens, if the log does not say it.
    """
    member, node_id, members = config.find(change.node_id), change.node_id, config.members
    if node_id in config.removed:
        if change.verb == "remove":
            return config
        if change.verb == "add" and config.identity is None:
            rule = "was removed, and can be added again once all members run version 0.3.0 or later"
            raise InvalidInput("id", f"{node_id} {rule}; until then take another id")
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
    """``host:port``."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


ClusterStage = Literal["empty", "rejoining", "founded", "grown"]


class PeerSet(NamedTuple):
    """What the links of a node need to know about the members."""

    peers: Mapping[str, Address]
    """Those to be connected with."""
    founders: frozenset[str]
    """The same on all members of a cluster for ever. Without data: those in the settings."""
    state: ClusterStage
    """``empty``: no data yet. ``grown``: the members are named by the log, and no longer by the settings.
    ``rejoining``: it has taken such a state, and is not admitted yet."""
    removed: frozenset[str] = frozenset()
    """Former members. Their certificates still open a handshake, so that they learn of their removal."""
    named: frozenset[str] = frozenset()
    """Members by the settings, or by the word of another member. Their certificates open a link too."""
    credentials: Callable[[str], Credentials] | None = None
    """Returns the credentials that this node presents to a peer."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Configuration)


def encode(config: Configuration) -> bytes:
    """The command of a log entry, after its first byte."""
    return _encoder.encode(config.stored_form())


def decode(command: bytes) -> Configuration:
    """The configuration in a whole command. Raises ``DataDamaged``."""
    try:
        return _decoder.decode(memoryview(command)[1:])
    except (msgspec.DecodeError, ValueError) as exc:
        raise DataDamaged(f"members: {exc}") from exc


class Configurations:
    """The configurations of one log, by the index of their entry. Empty while the log has named no members."""

    def __init__(self) -> None:
        self._known: list[tuple[int, Configuration]] = []
        self.on_changed: Callable[[], None] = lambda: None
        """Called when another configuration is in force."""

    @property
    def newest(self) -> Configuration | None:
        """The configuration in force, or None if the founders are it."""
        return self._known[-1][1] if self._known else None

    @property
    def newest_index(self) -> int:
        """Index of its entry, or of the snapshot that has it. 0 if there is none."""
        return self._known[-1][0] if self._known else 0

    def since(self, index: int) -> list[Configuration | None]:
        """The configuration as of entry ``index``, and all later ones."""
        earlier = [config for at, config in self._known if at <= index]
        return [earlier[-1] if earlier else None, *(config for at, config in self._known if at > index)]

    def append(self, index: int, command: bytes) -> None:
        """Entry ``index`` was appended, and names the members."""
        self._known.append((index, decode(command)))
        self.on_changed()

    def truncate(self, index: int) -> None:
        """The entries from ``index`` on are gone."""
        if self.newest_index >= index:
            self._known = [each for each in self._known if each[0] < index]
            self.on_changed()

    def restart(self, index: int, config: Configuration | None, *, keep_later: bool) -> None:
        """A snapshot holds the state after entry ``index``, and these members.

        ``keep_later``: the log continues after it, so later configurations of the log stay.
        """
        before = self.newest
        later = [each for each in self._known if each[0] > index] if keep_later else []
        self._known = later if config is None else [(index, config), *later]
        if self.newest != before:
            self.on_changed()
