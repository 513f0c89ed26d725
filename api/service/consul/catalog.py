"""Direct writes to Consul's catalog. Nothing runs the checks that they describe: the writer sets their status."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from artemis.api.service.consul.agents import merged
from artemis.api.service.consul.index import Name
from artemis.api.service.consul.model import NODES, Check, Node, Registration, Service
from artemis.api.service.consul.store import Entry, RegistrationStore
from artemis.api.service.context import CallContext
from artemis.api.service.endpoints import endpoint_of
from artemis.api.service.errors import NotFound
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, weight
from artemis.api.service.text import shown
from artemis.model import Instance, Record, canonical

NODE_ITSELF = ""
"""Stands for the node where a service id is expected."""


class CatalogWrite(NamedTuple):
    """The content of one ``catalog/register``."""

    node: Node
    skip_node_update: bool
    service: Service | None
    checks: Sequence[tuple[str, Check]]
    """Each with the id of its service, or ``NODE_ITSELF``."""


def node_name_of(instance: Instance) -> str:
    """The Consul node of any instance: its machine name, or else its host."""
    endpoint = None if instance.machine_name else endpoint_of(instance)
    return instance.machine_name or ("" if endpoint is None else endpoint[0])


class CatalogService:
    """The writes of the catalog API. They return the revision or raise ``ArtemisError``.

    A call writes the node and each affected service separately. After an error, repeating it completes the rest.
    """

    def __init__(self, node: ReplicatedRegistry, store: RegistrationStore) -> None:
        self._node = node
        self._store = store

    async def register(self, call: CallContext, write: CatalogWrite) -> int:
        async def attempt() -> int:
            stored = self._affected_by(write)
            wanted = _apply(write, {name: entry.registration for name, entry in stored.items()})
            changed = [name for name in wanted if name not in stored or stored[name].registration != wanted[name]]
            for name in changed:
                service = wanted[name].service
                self._store.authorize(call, NODES if service is None else service.name)
            revision = self._node.registry.revision
            for name in sorted(changed, reverse=True):  # the node comes last, because only services can be invalid
                revision = await self._store.put(call, stored.get(name), wanted[name])
            return revision

        return await self._store.retrying(call, attempt)

    async def deregister(self, call: CallContext, node: str, service_id: str, check_id: str) -> int:
        """Remove a service, or else a check, or else the node with all its instances. What is missing is no error."""
        self._store.require_writable(service_id)

        async def attempt() -> int:
            stored = self._named(node, [("service", service_id), ("check", check_id)])
            revision = self._node.registry.revision
            if check_id and not service_id:
                for entry in stored.values():
                    checks = entry.registration.checks
                    kept = tuple(each for each in checks if canonical(each.id) != canonical(check_id))
                    if kept != checks:
                        revision = await self._store.put(call, entry, replace(entry.registration, checks=kept))
                return revision
            known = stored.get(canonical(service_id)) if service_id else None
            records = [known.record] if known else await self._instances_on(node, service_id)
            for record in records:
                self._store.authorize(call, record.service_id)
            for record in records:
                revision = await self._store.remove(call, record)
            return revision

        return await self._store.retrying(call, attempt)

    def _affected_by(self, write: CatalogWrite) -> dict[str, Entry]:
        """What a write can change: everything on its node if the node changes, else only what it names."""
        node = write.node.name
        itself = self._store.node_entry(node)
        if itself is None or not (write.skip_node_update or itself.registration.node == write.node):
            return self._named(node, [("node", node)])
        names: list[Name] = [("node itself", node), ("service", write.service.id if write.service else "")]
        for service_id, check in write.checks:
            names += [("service", service_id), ("check", check.id)]
        return self._named(node, names)

    def _named(self, node: str, names: Sequence[Name]) -> dict[str, Entry]:
        """The registrations on a node that have one of ``names``, by canonical service id."""
        records = [record for name in names for record in self._store.index.find_both(name, ("node", node))]
        entries = [(each.registration.service, each) for each in filter(None, map(self._store.entry, records))]
        return {NODE_ITSELF if service is None else canonical(service.id): each for service, each in entries}

    async def _instances_on(self, node: str, instance_id: str) -> list[Record]:
        """The instances of any protocol that the catalog shows on a node, or only those with ``instance_id``."""
        found: list[Record] = []
        slicer, node, instance_id = Slicer(MEDIUM_BATCH_SIZE), canonical(node), canonical(instance_id)
        for service in self._node.registry.frozen_services():
            for record in () if instance_id and service.service_id == NODES else service.all_records:
                is_named = record.source == "own" and instance_id in ("", record.instance_id)
                if is_named and canonical(node_name_of(record.instance)) == node:
                    found.append(record)
                await slicer.spend(weight(record))
        return found


def _apply(write: CatalogWrite, stored: dict[str, Registration]) -> dict[str, Registration]:
    """The registrations of a node after ``write``, by canonical service id. Raises ``NotFound``."""
    existing = stored.get(NODE_ITSELF) or next(iter(stored.values()), None)
    node = existing.node if existing is not None and write.skip_node_update else write.node
    wanted = {name: replace(registration, node=node) for name, registration in stored.items()}
    if not node.is_agent:
        wanted.setdefault(NODE_ITSELF, Registration(node))
    if (service := write.service) is not None:
        name = canonical(service.id)
        wanted[name] = replace(wanted.get(name) or Registration(node), service=service)
    for service_id, check in write.checks:
        owner = canonical(service_id)
        if owner == NODE_ITSELF:
            wanted.setdefault(owner, Registration(node))
        elif owner not in wanted:
            raise NotFound(f"Check.ServiceID: the node {shown(node.name)} has no service {shown(service_id)}")
        for name, registration in wanted.items():
            others = [each for each in registration.checks if canonical(each.id) != canonical(check.id)]
            checks = merged(registration.checks, [check]) if name == owner else tuple(others)
            wanted[name] = replace(registration, checks=checks)
    return wanted
