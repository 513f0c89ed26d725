"""Finds Consul registrations by service id, check id, node or host. Requests of the agent API name no service."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from sys import getsizeof
from typing import Literal

from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES, BoundedCache
from artemis.api.service.consul.model import CHECK_PREFIX, NODES, Registration, consul_id, decode, is_leased
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, slices, weight
from artemis.changes import Change, Compacted, InstanceChange
from artemis.model import InstanceKey, Record, canonical

Kind = Literal["service", "check", "node", "node itself", "agent"]
"""``node`` finds everything on a node, and ``node itself`` only the node's own registration."""
Name = tuple[Kind, str]

DEPARTED_BYTES_MAX = 4 * 1024 * 1024
"""Remembers about 10,000 ids."""


class RegistrationIndex:
    """An index of the applied state. ``catch_up`` follows the change log."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._keys: dict[Name, dict[InstanceKey, None]] = {}
        self._names: dict[InstanceKey, tuple[Name, ...]] = {}
        self._departed: BoundedCache[tuple[str, Name], None] = BoundedCache(
            DEPARTED_BYTES_MAX, lambda key, _: ENTRY_OVERHEAD_BYTES + getsizeof(key[1][1])
        )
        self._revision = -1
        """The revision that the index reflects; -1 before its first use."""
        self._updating = asyncio.Lock()
        self.nodes_revision = 0
        """The revision of the last known change in the service ``NODES``, which may no longer exist."""

    def find(self, kind: Kind, name: str) -> list[Record]:
        """The records with this name, in any case."""
        found = map(self._node.registry.find, self._keys.get((kind, canonical(name)), ()))
        return [record for record in found if record is not None]

    def find_both(self, one: Name, other: Name) -> list[Record]:
        """The records that have the names ``one`` and ``other``.

        The smaller set is searched: thousands of hosts may share an id, and one host may have thousands of ids.
        """
        fewer, more = sorted((self._keys.get((kind, canonical(name)), {}) for kind, name in (one, other)), key=len)
        found = [self._node.registry.find(key) for key in fewer if key in more]
        return [record for record in found if record is not None]

    def has_departed(self, agent: str, kind: Kind, name: str) -> bool:
        """Whether the host ``agent`` is known to have had a service or check with this id."""
        return (agent, (kind, canonical(name))) in self._departed

    async def catch_up(self) -> None:
        async with self._updating:
            registry = self._node.registry
            changes = registry.changes_since(self._revision, hidden=True) if self._revision >= 0 else None
            if changes is None or isinstance(changes, Compacted):
                await self._rebuild()
                return
            async for chunk in slices(changes, MEDIUM_BATCH_SIZE):
                for change in chunk:
                    self._remember(change)
                    if isinstance(change, InstanceChange):
                        self._update(change.key, self._node.registry.find(change.key))
                    self._revision = change.revision

    async def _rebuild(self) -> None:
        registry = self._node.registry
        revision, services, history = registry.revision, registry.frozen_services(), registry.history()
        nodes = registry.whole_service(NODES)
        self._revision = -1  # a cancelled rebuild begins again
        self._keys, self._names = {}, {}
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        for service in services:
            for record in service.all_records:
                self._update(record.key, record)
                await slicer.spend(weight(record))
        for change in history:
            self._remember(change)
            await slicer.spend()
        self.nodes_revision = max(self.nodes_revision, 0 if nodes is None else nodes.revision)
        self._revision = revision

    def _remember(self, change: Change) -> None:
        if change.service_id == NODES:
            self.nodes_revision = change.revision
        if not isinstance(change, InstanceChange) or not change.removed:
            return
        registration = decode(change.native)
        if registration is not None and registration.agent is not None:
            address = change.instance.ip
            for name in _names_in(registration):
                if name[0] in ("service", "check"):
                    self._departed.put((registration.agent, name), None)
                    if address is not None:  # it has reached the instance too, and its calls may also be late
                        self._departed.put((address, name), None)

    def _update(self, key: InstanceKey, record: Record | None) -> None:
        names = () if record is None or record.source != "own" else tuple(dict.fromkeys(_names_of(record)))
        former = self._names.get(key, ())
        if names == former:
            return
        for name in former:
            del self._keys[name][key]
            if not self._keys[name]:
                del self._keys[name]
        for name in names:
            self._keys.setdefault(name, {})[key] = None
        if names:
            self._names[key] = names
        else:
            del self._names[key]


def _names_of(record: Record) -> Iterator[Name]:
    if (registration := decode(record.native)) is not None:
        yield from _names_in(registration)
    elif is_leased(record):
        instance = record.instance
        yield "service", canonical(consul_id(instance))
        yield "check", CHECK_PREFIX + canonical(consul_id(instance))
        yield "agent", canonical(instance.ip)


def _names_in(registration: Registration) -> Iterator[Name]:
    yield "node", canonical(registration.node.name)
    if registration.agent is not None:
        yield "agent", canonical(registration.agent)
    if registration.service is None:
        yield "node itself", canonical(registration.node.name)
    else:
        yield "service", canonical(registration.service.id)
    for check in registration.checks:
        yield "check", canonical(check.id)
