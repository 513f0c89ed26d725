"""The applied state of one node, for readers. ``artemis.registry`` changes it."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from itertools import islice
from types import MappingProxyType
from typing import NamedTuple

import msgspec
from msgspec.structs import astuple

from artemis.auth.tokens import Tokens
from artemis.catalog.services import ServiceIndex, ServiceView
from artemis.catalog.tombstones import Tombstone, Tombstones
from artemis.changes import ChangeRing
from artemis.commands import LOG_FORMAT_0_1, Quota, RequestId
from artemis.leases.protection import (
    LeaseCounts,
    ProtectedScope,
    Protection,
    ProtectionSettings,
    ProtectionState,
    ProtectionView,
)
from artemis.leases.table import LeaseStats, LeaseTable, LeaseTerm, term_of
from artemis.management.model import Target
from artemis.management.plane import FrozenManagement, Management
from artemis.management.sweep import Sweep
from artemis.model import Change, Compacted, Instance, InstanceKey, Member, Record, canonical
from artemis.outcomes import Outcome
from artemis.sessions import Remembered, RequestWindow, Session


class StateLimits(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """Limits of the history in the state. Part of the state, because all nodes must drop the same things at the same
    entry. A snapshot contains them."""

    changes_max: int = 10_000
    change_bytes_max: int = 8 * 1024 * 1024
    """Encoded size of the kept changes."""
    requests_max: int = 100_000
    request_window_ms: int = 600_000
    evictions_max: int = 5_000
    """Number of leases that end or are held in one log entry. The next entry continues. Each takes 5 to 10 µs."""

    def __post_init__(self) -> None:
        for field in self.__struct_fields__:
            if getattr(self, field) < 0:
                raise ValueError(f"{field}: must not be negative")
        if self.evictions_max == 0:
            raise ValueError("evictions_max: must not be 0, else no lease ends")


class FrozenState(NamedTuple):
    """A copy of the whole state at one log index. Later entries do not change it."""

    limits: StateLimits
    applied_index: int
    revision: int
    clock_ms: int
    next_lease_id: int
    digest: int
    services: list[ServiceView]
    deadlines_ms: list[int]
    """In the order of the services and their records."""
    held_until_ms: dict[int, int]
    protection: ProtectionState
    changes_oldest: int
    changes: list[Change]
    sessions: dict[str, Session]
    members: dict[str, Member]
    requests: dict[str, Remembered]
    log_format: int
    quota: Quota
    management: FrozenManagement | None
    ended: list[Tombstone]
    ended_since_ms: int
    """``EndedInstances.complete_since_ms``."""
    tokens: Tokens
    sweep: Sweep
    restored: bool


class RegistryState:
    """The state that results from all applied log entries. Read only for everyone but ``Registry``."""

    __slots__ = (
        "_address",
        "_at_ms",
        "_counts",
        "_index",
        "_leases",
        "_limits",
        "_members",
        "_next_lease_id",
        "_protection",
        "_requests",
        "_ring",
        "_sessions",
        "applied_index",
        "clock_ms",
        "lease_stats",
        "log_format",
        "management",
        "quota",
        "restored",
        "revision",
        "sweep",
        "tokens",
        "tombstones",
        "work",
    )

    def __init__(self, limits: StateLimits | None = None) -> None:
        self._limits = StateLimits() if limits is None else limits
        self.applied_index = 0
        """Log index of the last applied entry. Not every index has one: PySyncObj adds entries of its own."""
        self.revision = 0
        self.clock_ms = 0
        """The lease clock in milliseconds. It never goes back."""
        self.log_format = LOG_FORMAT_0_1
        """Newest format of an applied entry. It decides which rules apply (``commands.LOG_FORMAT``)."""
        self.restored = False
        """Whether the state comes from a backup and no entry has been applied to it yet."""
        self.quota = Quota()
        """Limits of the registry. In force since log format 3."""
        self.management = Management()
        """What operators took out of traffic, and how they route it. Since log format 4."""
        self.sweep = Sweep()
        self.work = 0
        """About how many instances the last entry searched or ended. Its size does not tell."""
        self.tokens = Tokens()
        """Who may do what. Since log format 4."""
        self._address: str | None = None
        """Address of the client whose command is being applied."""
        self._at_ms = 0
        """Wall clock of the entry that is being applied."""
        self.tombstones = Tombstones()
        """How instances ended that are not registered now. Since log format 4."""
        self._next_lease_id = 1
        self._index = ServiceIndex()
        self._leases = LeaseTable()
        self._counts = LeaseCounts(self._index, self._leases)
        self._protection = Protection(self._counts)
        self.lease_stats = LeaseStats()
        """Counters of this node, not part of the replicated state."""
        self._ring = ChangeRing(self._limits.changes_max, self._limits.change_bytes_max)
        self._sessions: dict[str, Session] = {}
        self._members: dict[str, Member] = {}
        self._requests = RequestWindow(self._limits.requests_max, self._limits.request_window_ms)

    @property
    def limits(self) -> StateLimits:
        return self._limits

    @property
    def instance_count(self) -> int:
        return self._index.instance_count

    @property
    def size_bytes(self) -> int:
        """Size of all encoded instances, as it counts towards the quota."""
        return self._index.size_bytes

    @property
    def service_count(self) -> int:
        return len(self._index)

    @property
    def lease_count(self) -> int:
        return len(self._leases)

    @property
    def digest(self) -> int:
        """A 64-bit digest of all records, without lease deadlines. Equal on all nodes at the same applied index."""
        return self._index.digest

    def state_digest(self) -> int:
        """A 64-bit digest of the state, for comparing nodes at the same applied index.

        Covers the records and whatever else is cheap to read: not the deadlines, the changes and the remembered
        outcomes (only their number). A change of its content needs a new ``commands.LOG_FORMAT``.
        """
        sessions = sorted((origin, *session) for origin, session in self._sessions.items())
        numbers = (self.revision, self.clock_ms, self._next_lease_id, len(self._leases), len(self._requests))
        held = self._protection.state()
        state: tuple[object, ...] = (numbers, self.digest, sessions, list(self._members.values()), held)
        if self.log_format >= 4:
            state += (self.management.digest & (2**64 - 1), self._index.hidden_count, self.tokens.digest)
        if self.log_format >= 5:
            state += (self.sweep.queued, len(self.sweep), len(self.sweep.lease_ids))
        parts = msgspec.msgpack.encode(state)
        return int.from_bytes(blake2b(parts, digest_size=8).digest())

    @property
    def members(self) -> Mapping[str, Member]:
        """Members by node id, in order of their first announcement. A live, read-only view."""
        return MappingProxyType(self._members)

    def session(self, origin: str) -> Session | None:
        """The newest applied proposal of this node, or None."""
        return self._sessions.get(origin)

    def find(self, key: InstanceKey) -> Record | None:
        return self._index.find(key)

    def lease(self, lease_id: int) -> LeaseTerm | None:
        """TTL and last renewal of a lease, or None if it has ended."""
        record = self._leases.find(lease_id)
        return None if record is None else term_of(record)

    def service(self, service_id: str) -> ServiceView | None:
        """The service with this id in any case, or None if look-ups list no instance of it and it has no routes."""
        view, held = self._index.service(service_id), self._leases.held
        if view is None or not (view.listed or view.routed):
            return None
        return view.with_held(held.ids(canonical(service_id))) if held else view

    def whole_service(self, service_id: str) -> ServiceView | None:
        """As ``service``, but also if look-ups show nothing of it."""
        view, held = self._index.service(service_id), self._leases.held
        return view.with_held(held.ids(canonical(service_id))) if view is not None and held else view

    def matching(self, *targets: Target) -> Iterator[tuple[Record, Instance]]:
        """The records that operations on ``targets`` (canonical) may take out of traffic, and maybe others, with their
        instances. Each once, and each service is searched once."""
        seen = set[int]()
        zones: dict[str, set[str]] = {}
        for target in targets:
            if target.kind in ("zone", "group"):
                zones.setdefault(target.service_id, set()).add(target.zone_id)
                continue
            found = in_order(self._leases.at_machine(target.name)) if target.kind == "server" else self.near(target)
            for record in found:
                if record.lease_id not in seen:
                    seen.add(record.lease_id)
                    yield record, record.instance
        for service_id, wanted in zones.items():
            service = self._index.service(service_id)
            for record in () if service is None else service.all_records:
                instance = record.instance
                if canonical(instance.zone_id) in wanted and record.lease_id not in seen:
                    yield record, instance

    def near(self, target: Target) -> Sequence[Record]:
        """The records of ``target`` (canonical) among others, for readers that search them in several turns."""
        if target.kind == "server":
            return list(self._leases.near_machine(target.name))
        if target.kind == "instance":
            named = self.find(InstanceKey(target.region_id, target.service_id, target.name))
            return () if named is None else (named,)
        service = self._index.service(target.service_id)
        return () if service is None else service.all_records

    def at_machine(self, ip: str, most: int) -> list[InstanceKey]:
        """Keys of at most this many instances at an address (canonical)."""
        return [record.key for record in islice(self._leases.at_machine(ip), most)]

    def services(self) -> Iterable[ServiceView]:
        """All services with listed instances as they are now, in order of first registration.

        Later calls of ``apply`` do not change the result, so a reader may take its time.
        """
        views, held = self._index.freeze(), self._leases.held.copy()
        if self._index.hidden_count or self.management.routing.size_bytes:
            views = [view for view in views if view.listed]
        return map(partial(_marked, held), views) if held else views

    def largest_services(self, count: int) -> list[tuple[str, int]]:
        """The services with the most instances, each with their number."""
        return self._index.largest(count)

    def frozen_services(self) -> list[ServiceView]:
        """The same in one list, also those without listed instances, and without marks of held leases."""
        return self._index.freeze()

    @property
    def protecting(self) -> bool:
        """Whether the registry or a service is protected against mass eviction."""
        return self._protection.active

    @property
    def protected_scope(self) -> ProtectedScope | None:
        """``registry`` if the whole registry is protected, else ``services`` if a service is, else None."""
        return self._protection.scope

    @property
    def protection(self) -> ProtectionView:
        """The protected scopes and the number of held leases. The cost grows with the number of protected services."""
        return self._protection.view()

    @property
    def protection_settings(self) -> ProtectionSettings:
        return self._protection.settings

    @property
    def clock_needed(self) -> bool:
        """Whether the lease clock must advance: leases exist, protection is active, or an operation ends by itself."""
        return len(self._leases) > 0 or self._protection.active or self.management.operations.next_end_ms is not None

    def may_end_by(self, clock_ms: int) -> bool:
        """Whether a lease, protection or an operation may end until the lease clock is there. False is certain."""
        operation_ms = self.management.operations.next_end_ms
        if operation_ms is not None and operation_ms <= clock_ms:
            return True
        return self._protection.active or self._leases.may_be_due(clock_ms)

    @property
    def unfinished(self) -> bool:
        """Whether work may be waiting for the next entry: leases or operations to end, a sweep, or a restore."""
        end_ms = self.management.operations.next_end_ms
        if self.restored or self.sweep or (end_ms is not None and end_ms <= self.clock_ms):
            return True
        return self._leases.may_be_due(self.clock_ms)

    def leases(self, service_id: str | None) -> int:
        """Number of leases of this service, or of all services."""
        return self._counts.leases(service_id)

    def held(self, service_id: str | None) -> int:
        """Number of held leases of this service, or of all services."""
        return self._counts.held(service_id)

    @property
    def changes_oldest(self) -> int:
        """The smallest revision whose later changes are all kept."""
        return self._ring.oldest

    def changes_since(self, revision: int, *, hidden: bool = False) -> Sequence[Change] | Compacted:
        """All changes with a greater revision that look-ups show, in order, or ``Compacted`` if some of them are no
        longer kept. ``hidden``: also those that look-ups do not show.

        Empty if this node has not reached ``revision`` yet. Wait for the revision first
        (``ReplicatedRegistry.applied``) to tell that from "no changes".
        """
        found = self._ring.since(revision)
        if hidden or not self._ring.hidden or isinstance(found, Compacted):
            return found
        return [change for change in found if not change.hidden]

    def history(self) -> list[Change]:
        """All changes that are kept, also of instances that are out of traffic, the oldest first."""
        return self._ring.copy()

    def outcome_of(self, request: RequestId) -> Outcome | None:
        """The remembered outcome of a request, or None.

        ``Refused("request-id-reused")`` if the id belongs to a request with another fingerprint.
        """
        return self._requests.outcome_of(request, self.revision)


def in_order(records: Iterable[Record]) -> list[Record]:
    """Records by key: an order that does not depend on the past, because a snapshot does not keep that of leases."""
    return sorted(records, key=lambda record: astuple(record.key))


def _marked(held: Container[int], view: ServiceView) -> ServiceView:
    """``view`` with those of its leases that are among ``held``."""
    return view.with_held(frozenset([record.lease_id for record in view.all_records if record.lease_id in held]))
