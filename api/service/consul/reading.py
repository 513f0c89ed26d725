"""Reads Consul's registrations from the state, and records each result as a precondition of the following write.

Services are found through an index of names. A ``Name`` is a pair such as ``("service", id)`` or ``("node", name)``.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.common.errors import StateConflict
from artemis.api.common.text import shown
from artemis.api.service.checks.text import check_name
from artemis.api.service.consul.presenting import describe
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.catalog.alarms import node_name_of
from artemis.catalog.commands import InstanceIs
from artemis.catalog.machines import canonical_address
from artemis.checks.definitions import CheckDefinition
from artemis.consul.model import Description, Name, NameCount, NodeAddressIs, NodeCheck, NodeCheckCount, NodeEntry
from artemis.consul.registrations import STATUS_OF, Registration, Status, decode, is_leased
from artemis.model import InstanceKey, Record, canonical, is_serving
from artemis.part import Precondition
from artemis.registry import Registry


class Entry(NamedTuple):
    """A stored service. ``definitions`` and ``statuses`` cover the checks that members run, by canonical check id."""

    record: Record
    registration: Registration
    definitions: Mapping[str, CheckDefinition]
    statuses: Mapping[str, Status]

    @property
    def is_leased(self) -> bool:
        return self.record.foreign is None

    @property
    def is_copy(self) -> bool:
        """Whether a bridge has mirrored the service from a real Consul.

        Only such a copy has both a stored Consul registration (``record.foreign``) and a lease.
        """
        return self.record.foreign is not None and not self.record.permanent


class Reading:
    """Queries on the applied state. ``conditions`` hold as long as all of them would give the same answers."""

    def __init__(self, node: ReplicatedRegistry, read_scope: ServiceScope | None) -> None:
        """Services outside ``read_scope`` are not found."""
        self._node = node
        self.read_scope = read_scope
        self.conditions: dict[Precondition, None] = {}

    def find(self, names: Sequence[Name], within: Name, most: int = 2) -> list[Entry]:
        """Up to ``most`` services for each of ``names`` that are also indexed under ``within``, without duplicates."""
        index = self._node.registry.consul_nodes.index
        found = [list(islice(self._keys(name, within), most)) for name in names]
        if names and all(len(keys) < most for keys in found):  # a truncated result has no exact count to verify
            # Count unreadable services too, because the state machine ignores ``read_scope`` when it checks the count.
            counted = found if self.read_scope is None else [list(index.find(name, within)) for name in names]
            self.conditions[NameCount(tuple(names), within, sum(map(len, counted)))] = None
        records = map(self.record, dict.fromkeys(key for keys in found for key in keys))
        return [entry for record in records if record is not None and (entry := self.entry(record)) is not None]

    def count(self, name: Name, within: Name) -> int:
        """The number of services with both names, for a message. Records no precondition."""
        return len(list(self._keys(name, within)))

    def is_known(self, name: Name) -> bool:
        """Whether any service has this name. Records no precondition."""
        return next(self._keys(name), None) is not None

    def _keys(self, *names: Name) -> Iterator[InstanceKey]:
        keys = self._node.registry.consul_nodes.index.find(*names)
        scope = self.read_scope
        return keys if scope is None else (key for key in keys if scope.covers(key.service_id))

    def find_holders(self, names: Sequence[Name], within: Name) -> list[Entry]:
        """As ``find``, for ids that a write is about to use.

        Raises ``StateConflict`` if a service outside ``read_scope`` has one of the ids. That reveals that the id is in
        use, which is unavoidable because ids are unique on a node.
        """
        index = self._node.registry.consul_nodes.index
        if (scope := self.read_scope) is not None:
            for kind, value in names:
                if not all(scope.covers(key.service_id) for key in index.find((kind, value), within)):
                    raise StateConflict(f"{kind} id {shown(value)} is taken on this node; choose another id")
        return self.find(names, within)

    def spellings_of(self, address: str) -> list[str]:
        """The index keys of a canonical address. The index has each IPv6 address as its service spelled it."""
        if ":" not in address:
            return [address]
        spelled = {canonical(record.instance.ip) for record in self._node.registry.consul_nodes.candidates(address)}
        return sorted({address, *(each for each in spelled if canonical_address(each) == address)})

    def has_departed(self, host: str, name: Name) -> bool:
        """Whether a host may once have had a service or check with this id."""
        return self._node.registry.consul_nodes.index.has_departed(host, name)

    def record(self, key: InstanceKey) -> Record | None:
        """The instance with this key that was registered in this cluster, through any protocol."""
        record = self._node.registry.find(key)
        self.conditions[InstanceIs(key, 0 if record is None else record.revision)] = None
        return record

    def entry(self, record: Record) -> Entry | None:
        """The entry of a record that is stored now. None unless it is a service of the Consul API."""
        if (registration := decode(record.foreign)) is not None:
            checks = self._node.registry.checks.checks_of(record)
            definitions = {canonical(each.definition.name): each.definition for each in checks}
            statuses = {canonical(each.definition.name): STATUS_OF[each.verdict] for each in checks}
            return None if registration.service is None else Entry(record, registration, definitions, statuses)
        if not is_leased(record) or (registration := describe(record)) is None:
            return None
        # Version 0.2.0 stored a TTL check as a lease. Present it as a check, so that the next write stores it as one.
        lease, instance = replace(registration.checks[0], status=None, output="", type=""), record.instance
        lease = replace(lease, id=check_name(lease.id))
        status: Status = "passing" if is_serving(instance) else "critical"
        definition = CheckDefinition(type="ttl", name=lease.id, ttl_ms=record.ttl_ms)
        name = canonical(lease.id)
        return Entry(record, replace(registration, checks=(lease,)), {name: definition}, {name: status})

    def node(self, name: str) -> NodeEntry:
        """The entry of a node, which is empty if the node does not exist.

        Records no precondition, because the state machine merges concurrent edits of a node.
        """
        return self._node.registry.consul_nodes.get(name) or NodeEntry(canonical(name))

    def description(self, name: str, service_name: str) -> Description | None:
        """The description of a node that applies to a service. Records its address as a precondition."""
        found = self.node(name).description_for(canonical(service_name))
        self.conditions[NodeAddressIs(name, service_name, None if found is None else found.node.address)] = None
        return found

    def node_checks(self, name: str, check_ids: Sequence[str]) -> list[NodeCheck]:
        """The checks of a node that have one of these ids."""
        found = self.node(name).checks_with(check_ids)
        if check_ids:
            self.conditions[NodeCheckCount(name, tuple(check_ids), len(found))] = None
        return found


async def instances_on(registry: Registry, node: str, instance_id: str | None = None) -> list[Record]:
    """The instances of any protocol on a node, or only those with a canonical ``instance_id``."""
    nodes, name = registry.consul_nodes, canonical(node)
    found: list[Record] = []
    async for some in slices(nodes.candidates(name), MEDIUM_BATCH_SIZE):
        for record in some:
            is_named = instance_id in (None, record.instance_id) and not nodes.is_node_record(record.key)
            if is_named and node_name_of(record.instance) == name:
                found.append(record)
    return found
