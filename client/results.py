"""Results of lookups, and events of a watch."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from artemis.errors import Unavailable
from artemis.model import ChangeType, Instance, InstanceKey, key_of

Consistency = Literal["linearizable", "session", "stale"]
CONSISTENCIES: tuple[Consistency, ...] = ("linearizable", "session", "stale")


@dataclass(frozen=True, kw_only=True, slots=True)
class Provenance:
    """Origin and consistency of a response. Fields are None if the server does not report them, as the Java and Rust
    servers do not."""

    node: str
    """ID of the node that responded, or its URL."""
    revision: int | None = None
    """Revision of the registry that the response reflects."""
    consistency: str | None = None
    """Consistency level of the response."""
    age_ms: float | None = None
    """Upper bound on the age of the data in milliseconds; None if the node cannot prove one."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Reply(Provenance):
    """The result of ``request``."""

    content: Mapping[str, Any]
    """The JSON object without its ``response_status``."""
    warnings: tuple[str, ...] = ()
    """The texts of the ``Warning`` headers, such as for a field of a registration that was ignored."""


@dataclass(frozen=True, slots=True)
class InstanceVersion:
    """Identity of one registration. Both numbers change with every registration of the instance, and only then."""

    revision: int
    epoch: int
    """Epoch of the lease."""


@dataclass(frozen=True, slots=True)
class RoutedGroup:
    """A group of instances in a route rule."""

    path: str
    """``service/region/zone/group`` in lower case. Instances that name this group belong to it."""
    weight: int
    """The group's share of the requests."""
    instance_ids: tuple[str, ...] = ()
    """IDs of further instances that belong to the group."""
    by_name: bool = False
    """Whether the weights of the group's zones add up and apply wherever it runs, as they always do in ``canary``."""


@dataclass(frozen=True, slots=True)
class ImportStatus:
    """The state of the registry's copy of another region."""

    state: str
    """``current``, ``stale`` (the link is cut) or ``syncing`` (the copy is being compared with its source)."""
    age_ms: float | None
    """Upper bound on the staleness of the copy, in milliseconds. None if the region has never confirmed the copy."""
    revision: int | None
    """The other region's revision that the copy reflects."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Service(Provenance):
    """One service with its instances. A service without registrations has none."""

    service_id: str
    instances: tuple[Instance, ...]
    versions: tuple[InstanceVersion, ...] = ()
    """The version of each instance, if requested."""
    routes: Mapping[str, tuple[RoutedGroup, ...]] = field(default_factory=dict, hash=False)
    """The groups of each route rule, by the name of the rule in lower case."""
    held: frozenset[InstanceKey] = frozenset()
    """Instances that serve but may be dead. Protection keeps them for some minutes, because too many stopped renewing
    or responding to checks at once. Instances imported from another region are also held while the link to that region
    is down."""
    imports: Mapping[str, ImportStatus] = field(default_factory=dict, hash=False)
    """The status of each imported region that the result depends on.

    That is the region in the service id (``orders@eu``), or the regions to which the service has failed over.
    """

    def is_held(self, instance: Instance) -> bool:
        """Whether ``instance`` is among ``held``."""
        return key_of(instance) in self.held


@dataclass(frozen=True, kw_only=True, slots=True)
class Services(Provenance):
    """All services that have instances, as of one revision."""

    services: tuple[Service, ...]

    def __iter__(self) -> Iterator[Service]:
        return iter(self.services)

    def __len__(self) -> int:
        return len(self.services)


@dataclass(frozen=True, kw_only=True, slots=True)
class WatchedChange:
    """One change. Revisions are unique over the whole cluster, except that a reload may repeat the one before it."""

    revision: int
    type: ChangeType
    """``new`` (entered lookups), ``change``, ``delete`` (left lookups, also by a pull-out or a failing check), or
    ``reload`` (route rules changed)."""
    instance: Instance
    time_ms: int
    """Approximate time in Unix milliseconds, by the clock of the node that responded. ``revision`` gives the order."""
    because: str | None = None
    """The cause, where ``type`` does not tell it, such as ``failover``."""


@dataclass(frozen=True, kw_only=True, slots=True)
class WatchState:
    """The state of all watched services as of ``revision``. It replaces all earlier state.

    ``because`` is ``start`` at the beginning of a watch, ``compacted`` if the nodes no longer keep the missed changes,
    or ``rebuilt`` if the cluster lost its history.
    """

    because: Literal["start", "compacted", "rebuilt"]
    services: tuple[Service, ...]
    """Watched services that have instances."""
    revision: int


@dataclass(frozen=True, kw_only=True, slots=True)
class WatchChanges:
    """All changes since the previous event, in order, up to ``revision``. Changes made together are in one event."""

    changes: tuple[WatchedChange, ...]
    revision: int


@dataclass(frozen=True, kw_only=True, slots=True)
class WatchBookmark:
    """No further change up to ``revision``. A later watch may continue from there."""

    revision: int


@dataclass(frozen=True, kw_only=True, slots=True)
class WatchInterrupted:
    """No node responded. The watch keeps trying and continues from ``revision``, without missing a change."""

    error: Unavailable
    revision: int | None


WatchEvent = WatchState | WatchChanges | WatchBookmark | WatchInterrupted
