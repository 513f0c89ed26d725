"""Services and their instances, as lookups read them.

Services and instances are in order of their first registration. The log defines that order, so it is the same on every
node and no write has to sort. An instance that is registered again keeps its position.

A *held* lease or check has timed out, but self-preservation (*protection*) or an overload keeps its instance listed.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator, Sequence, Set
from heapq import nlargest
from itertools import chain, repeat
from operator import attrgetter, itemgetter
from zlib import crc32

from artemis.model import InstanceKey, Record, canonical
from artemis.traffic.routes import Routes
from artemis.traffic.weights import own_weight

_DIGEST_MASK = 2**64 - 1
_NOTHING: frozenset[int] = frozenset()

Version = tuple[int, frozenset[int]]
"""The revision of a service, and the ids of its held leases. Holding a lease does not change the revision."""

_WEIGHT_KEY = b"\xa6weight"
"""The metadata key ``weight`` in an encoded instance. A short value follows after one byte for its length."""


def is_weightless(record: Record) -> bool:
    """Whether the instance of a record has the weight 0. Decodes few instances, because every write comes here."""
    encoded = record.encoded
    position = encoded.find(_WEIGHT_KEY)
    while position >= 0:
        position += len(_WEIGHT_KEY)
        if encoded.startswith(b"0", position + 1):
            return not own_weight(record.instance)
        position = encoded.find(_WEIGHT_KEY, position)
    return False


class ServiceView:
    """A service with instances or routes. Valid until the next ``apply``, or forever if it is frozen. Read only."""

    __slots__ = (
        "_by_name",
        "_owner",
        "_service_key",
        "_size",
        "held",
        "hidden",
        "revision",
        "routes",
        "service_id",
        "weightless_count",
    )

    def __init__(
        self,
        service_id: str,
        revision: int,
        service_key: InstanceKey | None = None,
        by_name: dict[str | InstanceKey, Record] | None = None,
        owner: object = None,
        held: frozenset[int] = frozenset(),
        hidden: Set[int] = _NOTHING,
        routes: Routes | None = None,
        weightless_count: int = 0,
    ) -> None:
        """Take ownership of ``by_name``. Only the index whose owner token is ``owner`` may modify the view in place."""
        self.service_id = service_id
        """Service id as the latest registration spelled it."""
        self.revision = revision
        """Revision of the last change of this service.

        Equal revisions imply equal listed records and routes, even if the service was removed and created again.
        """
        self._service_key = service_key
        """The region and service (``Record.service_key``) that most records of this service share."""
        self._by_name: dict[str | InstanceKey, Record] = {} if by_name is None else by_name
        """The records, keyed by instance id if they are in the region of ``_service_key``, otherwise by their full key.
        This saves a key object for most records."""
        self._size = 0
        """Sum of ``Record.size``. Only the views in an index have it."""
        self.hidden = hidden
        """Lease ids of the instances that lookups do not list, such as drained instances (``Part.hides``)."""
        self.routes = routes
        """Route rules and static instances, with canary members not filled in. None unless it is ``routed``."""
        self.weightless_count = weightless_count
        """Number of records, listed or not, for which ``is_weightless`` holds."""
        self._owner = owner
        self.held = held
        """Lease ids of the instances that may be dead: their lease or a check is held, or their region's import is
        stale."""

    @property
    def version(self) -> Version:
        """A cache key: lookups return the same result for equal versions."""
        return self.revision, self.held

    @property
    def records(self) -> tuple[Record, ...]:
        """A copy of all records that lookups list, in order of first registration."""
        if not self.hidden:
            return tuple(self._by_name.values())
        return tuple([record for record in self._by_name.values() if record.lease_id not in self.hidden])

    @property
    def all_records(self) -> tuple[Record, ...]:
        """A copy of all records, including hidden ones, in order of first registration."""
        return tuple(self._by_name.values())

    def is_pulled_out(self, record: Record) -> bool:
        """Whether a record of this view is hidden regardless of its checks. See also ``Record.failing``."""
        return record.lease_id in self.hidden if record.health is None else record.health.pulled_out

    @property
    def listed(self) -> bool:
        """Whether lookups list an instance."""
        return len(self._by_name) > len(self.hidden)

    @property
    def routed(self) -> bool:
        """Whether the service has groups, rules or static instances, counting deleted ones that are not forgotten."""
        return self.routes is not None

    @property
    def may_exclude(self) -> bool:
        """Whether a serving instance may have a share of 0. If not, readers need not compute shares."""
        return self.routes is not None or self.weightless_count > 0

    def frozen(self) -> ServiceView:
        """Freeze and return this view. The next write to the service then works on a copy."""
        self._owner = None
        return self

    def with_held(self, held: frozenset[int]) -> ServiceView:
        """A frozen view of this service with ``held`` filled in. Without held leases, this view itself."""
        if not held:
            return self
        self.frozen()
        return ServiceView(
            self.service_id,
            self.revision,
            self._service_key,
            self._by_name,
            held=held,
            hidden=self.hidden,
            routes=self.routes,
            weightless_count=self.weightless_count,
        )

    def find(self, key: InstanceKey) -> Record | None:
        """The record with this key, or None. The key must belong to this service."""
        return self._by_name.get(self._name(key))

    def add(self, record: Record) -> None:
        """Add a record, or replace the one with its key. Only the index that owns the view may call this."""
        own = record.service_key
        if self._service_key is None:
            self._service_key = own
        in_main_region = own is self._service_key or own.region_id == self._service_key.region_id
        self._by_name[record.instance_id if in_main_region else record.key] = record

    def _name(self, key: InstanceKey) -> str | InstanceKey:
        shared = self._service_key
        return key.instance_id if shared is not None and key.region_id == shared.region_id else key

    def __iter__(self) -> Iterator[Record]:
        """All records, including hidden ones, without a copy."""
        return iter(self._by_name.values())

    def __len__(self) -> int:
        """Number of all instances, listed or not."""
        return len(self._by_name)

    def __eq__(self, other: object) -> bool:
        """Equal in everything that readers can see, including the order of instances."""
        if not isinstance(other, ServiceView):
            return NotImplemented
        mine, theirs = (
            (view.service_id, view.revision, view.hidden, view.routes, list(view._by_name.values()))
            for view in (self, other)
        )
        return mine == theirs

    __hash__ = None  # type: ignore[assignment]


class _IdIndex:
    """The instances of one service by id. It finds worker processes, whose ids share a prefix, without a scan."""

    __slots__ = ("_next_position", "_rows")

    def __init__(self, service: ServiceView) -> None:
        self._rows = sorted(
            [(each.instance_id, each.service_key.region_id, number) for number, each in enumerate(service)]
        )
        """The instance id, the region, and a position that ascends in the order of first registration."""
        self._next_position = len(service)

    def add(self, key: InstanceKey) -> None:
        insort(self._rows, (key.instance_id, key.region_id, self._next_position))
        self._next_position += 1

    def remove(self, key: InstanceKey) -> None:
        del self._rows[bisect_left(self._rows, (key.instance_id, key.region_id))]

    def position(self, record: Record) -> int:
        return self._rows[bisect_left(self._rows, (record.instance_id, record.service_key.region_id))][2]

    def matching(self, instance_id: str, prefix: str) -> list[tuple[str, str, int]]:
        """The rows with this id, or whose id starts with ``prefix``, in order of position."""
        rows = self._rows
        exact = rows[bisect_left(rows, (instance_id,)) : bisect_right(rows, instance_id, key=itemgetter(0))]
        prefixed = rows[
            bisect_left(rows, (prefix,)) : bisect_right(rows, prefix, key=lambda row: row[0][: len(prefix)])
        ]
        return sorted({*exact, *prefixed}, key=itemgetter(2))


class ServiceIndex:
    """Records by service and key, with their number and their digest.

    The digest is the sum of the records' checksums modulo 2**64. A write updates it with its own record only, and the
    order of records does not matter. It detects accidental differences, not deliberate collisions.

    ``freeze`` hands out the views and replaces the index's owner token, which makes them read-only. The next write to a
    service then copies its view, so a freeze costs one reference per service.
    """

    __slots__ = ("_digest", "_id_indexes", "_owner", "_services", "hidden_count", "instance_count", "size_bytes")

    def __init__(self) -> None:
        self._owner = object()
        self._services: dict[str, ServiceView] = {}
        self._id_indexes: dict[str, _IdIndex] = {}
        """By service. Each is built on first use, so only services that were drained or searched pay for one."""
        self.instance_count = 0
        self._digest = 0
        self.size_bytes = 0
        """Sum of ``Record.size``: the encoded instances, plus their Consul or Eureka data. Read only."""
        self.hidden_count = 0
        """Number of instances that lookups do not list. Read only."""

    def __len__(self) -> int:
        """Number of services with instances or routes."""
        return len(self._services)

    def __iter__(self) -> Iterator[ServiceView]:
        """Live views of all services."""
        return iter(self._services.values())

    @property
    def digest(self) -> int:
        return self._digest & _DIGEST_MASK

    def find(self, key: InstanceKey) -> Record | None:
        service = self._services.get(key.service_id)
        if service is None:
            return None
        # ServiceView.find, inlined because every write and heartbeat comes through here.
        shared = service._service_key
        in_main_region = shared is not None and key.region_id == shared.region_id
        return service._by_name.get(key.instance_id if in_main_region else key)

    def with_id_or_prefix(self, service_id: str, instance_id: str, prefix: str) -> list[Record]:
        """The records of a service that have an id, or an id with a prefix, in any region. All ids are canonical.

        They are in order of first registration.
        """
        service = self._services.get(service_id)
        if not service:
            return []
        rows = self._id_index(service_id).matching(instance_id, prefix)
        return [service._by_name[service._name(InstanceKey(region, service_id, name))] for name, region, _ in rows]

    def in_order(self, records: list[Record]) -> list[Record]:
        """Sort stored records of one service into the order of their first registration."""
        if len(records) < 2:
            return records
        return sorted(records, key=self._id_index(records[0].service_id).position)

    def _id_index(self, service_id: str) -> _IdIndex:
        if service_id not in self._id_indexes:
            self._id_indexes[service_id] = _IdIndex(self._services[service_id])
        return self._id_indexes[service_id]

    def service_key_of(self, key: InstanceKey) -> InstanceKey:
        """``Record.service_key`` for a new instance, shared with the other records of its service if possible."""
        service = self._services.get(key.service_id)
        service_key = None if service is None else service._service_key
        if service_key is None or service_key.region_id != key.region_id:
            return InstanceKey(key.region_id, key.service_id, "")
        return service_key

    def service(self, service_id: str) -> ServiceView | None:
        return self._services.get(canonical(service_id))

    def ids(self) -> list[str]:
        """The canonical ids of all services."""
        return list(self._services)

    def usage_by_range(self, bounds: Sequence[str]) -> tuple[list[int], list[int]]:
        """The numbers and the sizes of the records in ranges of canonical service ids.

        ``bounds`` has the start and the end of each range, in order. This is one pass in the order of insertion, which
        is three times as fast as looking up the services, and visits no record.
        """
        counts, sizes = [0] * (len(bounds) + 1), [0] * (len(bounds) + 1)
        positions = map(bisect_right, repeat(bounds), self._services)
        for position, service in zip(positions, self._services.values(), strict=True):
            if position % 2:  # after a start, and before its end
                counts[position] += len(service._by_name)
                sizes[position] += service._size
        return counts[1::2], sizes[1::2]

    def largest(self, count: int) -> list[tuple[str, int]]:
        """The ids and sizes of the services with the most instances."""
        return [(view.service_id, len(view)) for view in nlargest(count, self._services.values(), key=len)]

    def hides(self, record: Record) -> bool:
        """Whether a stored record is hidden from lookups."""
        return record.lease_id in self._services[record.service_key.service_id].hidden

    def routes_of(self, service_id: str) -> Routes | None:
        """The routes of a service (canonical id)."""
        service = self._services.get(service_id)
        return None if service is None else service.routes

    def hide(self, record: Record, revision: int, *, hidden: bool) -> None:
        """Hide a record from lookups, or show it again."""
        service = self._owned(record.service_key.service_id)
        service.revision = revision
        # Most services never have a hidden record, and an empty set for each would take megabytes.
        ids = service.hidden if isinstance(service.hidden, set) else set[int]()
        self.hidden_count += hidden - (record.lease_id in ids)
        if hidden:
            ids.add(record.lease_id)
        else:
            ids.discard(record.lease_id)
        service.hidden = ids or _NOTHING

    def set_routes(self, service_id: str, routes: Routes | None, revision: int) -> None:
        """Replace the routes of a service (canonical id)."""
        if service_id not in self._services:
            self._services[service_id] = ServiceView(service_id, revision, owner=self._owner)
        service = self._owned(service_id)
        service.revision = revision
        service.routes = routes

    def drop_if_empty(self, service_id: str) -> None:
        """Remove a service (canonical id) if it has neither records nor routes."""
        service = self._services.get(service_id)
        if service is not None and not service._by_name and service.routes is None:
            del self._services[service_id]

    def move_routes(self, service_id: str, target: ServiceIndex) -> None:
        """Move a service (canonical id) that has no records to another index."""
        service = self._services.pop(service_id)
        target._services[service_id] = service.frozen()

    def put(self, key: InstanceKey, record: Record, service_id: str, replaced: Record | None, *, hidden: bool) -> int:
        """Store ``record`` under ``key``, instead of ``replaced``, and return the bytes that this adds.

        ``service_id``: as the instance spells it.
        """
        service = self._services.get(key.service_id)
        if service is None:
            service = self._services[key.service_id] = ServiceView(service_id, record.revision, owner=self._owner)
            service.add(record)
        else:
            if service._owner is not self._owner:
                service = self._owned(key.service_id)
            if service.service_id != service_id:  # otherwise keep the string that the keys share
                service.service_id = service_id
            service.revision = record.revision
            if record.service_key is service._service_key:
                service._by_name[record.instance_id] = record
            else:
                service.add(record)
        if is_weightless(record):
            service.weightless_count += 1
        if service.weightless_count and replaced is not None and is_weightless(replaced):
            service.weightless_count -= 1
        if replaced is not None and service.hidden:
            self.hide(replaced, record.revision, hidden=False)
        if hidden:
            self.hide(record, record.revision, hidden=True)
        if replaced is None:
            self._digest += _checksum(record)
            growth = len(record.encoded) if record.foreign is None else record.size
            self.instance_count += 1
            if key.service_id in self._id_indexes:
                self._id_indexes[key.service_id].add(key)
        else:
            self._digest += _checksum(record) - _checksum(replaced)
            plain = record.foreign is None and replaced.foreign is None  # saves two calls
            growth = len(record.encoded) - len(replaced.encoded) if plain else record.size - replaced.size
        if growth:
            self.size_bytes += growth
            service._size += growth
        return growth

    def replace(self, old: Record, new: Record, revision: int, *, hidden: bool) -> None:
        """Store ``new`` instead of ``old``, which has the same key and lease."""
        service, growth = self._owned(new.service_key.service_id), new.size - old.size
        service.add(new)
        if is_weightless(new):
            service.weightless_count += 1
        if service.weightless_count and is_weightless(old):
            service.weightless_count -= 1
        self.hide(new, revision, hidden=hidden)
        self._digest += _checksum(new) - _checksum(old)
        self.size_bytes += growth
        service._size += growth

    def remove(self, key: InstanceKey, record: Record, revision: int) -> None:
        """Remove ``record``, which is stored under ``key``. A service without routes disappears with its last
        instance."""
        service = self._owned(key.service_id)
        service.revision = revision
        del service._by_name[service._name(key)]
        if service.weightless_count and is_weightless(record):
            service.weightless_count -= 1
        if not service._by_name:
            self._id_indexes.pop(key.service_id, None)
        elif key.service_id in self._id_indexes:
            self._id_indexes[key.service_id].remove(key)
        if service.hidden:
            self.hide(record, revision, hidden=False)
        if not service._by_name and service.routes is None:
            del self._services[key.service_id]
        self.instance_count -= 1
        size = record.size
        self.size_bytes -= size
        service._size -= size
        self._digest -= _checksum(record)

    def rebase(self, revision: int) -> None:
        """After a restore, set the revision of every service, so that clients never see it decrease."""
        for service_id in self._services:
            self._owned(service_id).revision = revision

    def freeze(self) -> list[ServiceView]:
        """All services as they are now. Later writes do not change these views."""
        self._owner = object()
        return list(self._services.values())

    def deadlines_ms(self) -> list[int]:
        """The deadlines of all leases, in the order of the services and their records."""
        records = chain.from_iterable([service._by_name.values() for service in self._services.values()])
        return list(map(attrgetter("deadline_ms"), records))

    def add_service(self, service: ServiceView) -> None:
        """Add a service with all its records, from a snapshot. The index takes over the view."""
        records = service._by_name.values()
        service._owner = self._owner
        service.hidden = service.hidden or _NOTHING
        self._services[canonical(service.service_id)] = service
        self._digest += digest_of(records)
        self.instance_count += len(records)
        service._size = sum([record.size for record in records])
        service.weightless_count = sum(map(is_weightless, records))
        self.size_bytes += service._size
        self.hidden_count += len(service.hidden)

    def _owned(self, service_id: str) -> ServiceView:
        """Return a writable view of a service, copying the stored view first if it is frozen."""
        service = self._services[service_id]
        if service._owner is not self._owner:
            size = service._size
            service = ServiceView(
                service.service_id,
                service.revision,
                service._service_key,
                service._by_name.copy(),
                self._owner,
                hidden=set(service.hidden) or _NOTHING,
                routes=service.routes,
                weightless_count=service.weightless_count,
            )
            service._size = size
            self._services[service_id] = service
        return service


def digest_of(records: Iterable[Record]) -> int:
    """Sum of the checksums of ``records``, not reduced to 64 bits: partial sums can be added."""
    return sum(map(_checksum, records))


def _checksum(record: Record) -> int:
    """CRC-32 of the encoded instance and the foreign registration, seeded with the lease id and the revision."""
    checksum = crc32(record.encoded, (record.lease_id * 0x9E3779B1 + record.revision) & 0xFFFFFFFF)
    foreign = record.foreign
    return checksum if foreign is None else crc32(foreign.data, crc32(foreign.protocol.encode(), checksum))
