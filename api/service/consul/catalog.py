"""Direct writes to Consul's catalog. Nothing runs the checks that they describe: the writer sets their status.

A token that is limited to some services has a *scope*. The node *description* (address and metadata) and the node
checks that it writes apply only to those services. A node check is *unowned* if its writer's scope is unknown.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from functools import reduce
from typing import NamedTuple

from msgspec.structs import replace

from artemis.api.common.endpoints import endpoint_of
from artemis.api.common.errors import NotFound, PermissionDenied, StateConflict
from artemis.api.common.foreign.consul import url_host_of
from artemis.api.common.text import shown
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.consul.agents import merged
from artemis.api.service.consul.draft import Draft, Write
from artemis.api.service.consul.host_nodes import HostNodes
from artemis.api.service.consul.reading import Entry, instances_on
from artemis.api.service.consul.store import RegistrationStore
from artemis.api.service.consul.unowned import UNOWNED, is_unowned
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer, slices, weight
from artemis.catalog.alarms import covers
from artemis.consul.migration import NODES_SERVICE
from artemis.consul.model import DeleteNode, Description, EditNode, Name, NodeCheck, NodeIs, edited, reference_to
from artemis.consul.registrations import CatalogNode, Check, Registration, Service
from artemis.model import Instance, canonical

NODE_ITSELF = ""
"""Stands for the node where a service id is expected."""


class CatalogWrite(NamedTuple):
    """The content of one ``catalog/register``."""

    node: CatalogNode
    skip_node_update: bool
    service: Service | None
    checks: Sequence[tuple[str, Check]]
    """Pairs of a service id (``NODE_ITSELF`` for a node check) and a check."""


def node_name_of(instance: Instance) -> str:
    """The name under which Consul shows the node of any instance: its machine name, or else its host."""
    endpoint = None if instance.machine_name else endpoint_of(instance)
    return instance.machine_name or ("" if endpoint is None else endpoint[0])


class CatalogService:
    """The writes of the catalog API. They return the revision or raise ``ArtemisError``."""

    def __init__(self, node: ReplicatedRegistry, store: RegistrationStore, hosts: HostNodes) -> None:
        self._node = node
        self._store = store
        self._hosts = hosts

    async def register(self, write: Write, sent: CatalogWrite) -> int:
        async def plan(draft: Draft) -> None:
            content = sent if sent.skip_node_update else sent._replace(node=draft.as_declared(sent.node))
            if content.service is not None and not may_read(draft.read_scope, content.service.name):
                # Authorize first, because other errors would reveal whether the service exists.
                draft.authorize(content.service.name)
            # Of several checks with one id, the last counts.
            checks = {canonical(check.id): (canonical(owner), check) for owner, check in content.checks}
            stored = await _named_services(draft, content, list(checks))
            _name_subject(draft, content, stored)
            of_node = [check for owner, check in checks.values() if owner == NODE_ITSELF]
            of_services = [check.id for owner, check in checks.values() if owner != NODE_ITSELF]
            described = await self.plan_node(draft, content, of_node, of_services)

            by_owner: dict[str, list[Check]] = {}
            for owner, check in checks.values():
                by_owner.setdefault(owner, []).append(check)
            services = {name: entry.registration.service for name, entry in stored.items()}
            if content.service is not None:
                services[canonical(content.service.id)] = content.service
            slicer = Slicer(HEAVY_BATCH_SIZE)
            for name, service in services.items():
                assert service is not None
                former = stored.get(name)
                registration = Registration(content.node) if former is None else former.registration
                # A check id is unique on its node, so the write takes it from the service that had it.
                kept = [each for each in registration.checks if checks.get(canonical(each.id), (name,))[0] == name]
                node = self.node_for(draft, content, described, service, former)
                wanted = replace(registration, node=node, service=service, checks=merged(kept, by_owner.get(name, ())))
                if former is None or wanted != former.registration:
                    draft.put(former, wanted)
                await slicer.spend(2 if former is None else 2 * weight(former.record))

        return (await self._store.update(write, plan)).revision

    async def plan_node(
        self, draft: Draft, content: CatalogWrite, checks: Sequence[Check], dropped: Sequence[str]
    ) -> CatalogNode | None:
        """Add the step for the node itself, if it needs one. Returns the description that this step writes.

        ``checks``: the node checks to store. ``dropped``: the ids of the node checks to remove.
        """
        name, scope = content.node.name, draft.scope
        entry, existing = draft.node(name), self.existing(draft, name)
        # A Consul transaction may name the node of a cluster member. That node exists without a stored entry.
        if existing is None and content.node.is_agent:
            existing = content.node
        describes = existing is None or not content.skip_node_update
        if describes and scope and existing == content.node:
            # The node is unchanged. Skip its description if the token may not write nodes, so that the token can still
            # register a service here. Also skip it if an equal description already applies.
            applicable = entry.description_for(canonical(content.service.name) if content.service else scope[0])
            describes = covers(scope, NODES_SERVICE) and (applicable is None or applicable.node != content.node)
        takes_over = bool(describes and scope and entry.has_unowned_description) and await draft.covers_node(name)
        step = EditNode(
            name,
            scope,
            Description(content.node, url_host_of(content.node.address)) if describes else None,
            existing if existing is not None and existing.is_agent and not describes else None,
            tuple(map(NodeCheck, checks)),
            tuple(sorted(await draft.removable_checks(name, dropped))),
            takes_over=takes_over,
        )
        after = reduce(edited, draft.node_steps(step), entry)
        is_changed = after != entry and not (after.is_empty and entry.is_empty)
        # Write even an unchanged description along with a service: a concurrent write may change it before the commit.
        # That of a declared host is guarded by ``as_declared`` instead.
        is_declared = entry.name in self._node.registry.consul_nodes.hosts.address_by_name
        if is_changed or (describes and content.service is not None and not scope and not is_declared):
            self._hosts.drop_mirrors(draft, name, [*step.dropped, *(check.id for check in checks)])
            draft.edit_node(step)
            return content.node if describes else None
        return None

    def existing(self, draft: Draft, name: str) -> CatalogNode | None:
        """A node as the catalog lists it, if it has an entry or a service of the Consul API."""
        if not (entry := draft.node(name)).is_empty:
            return entry.listed
        registry = self._node.registry
        record = next(map(registry.find, registry.consul_nodes.index.find(("node", name))), None)
        found = None if record is None else draft.entry(record)
        return None if found is None else found.registration.node

    def node_for(
        self, draft: Draft, content: CatalogWrite, described: CatalogNode | None, service: Service, former: Entry | None
    ) -> CatalogNode:
        """The node to store in a service: a reference if a description applies to the service, else a full copy."""
        if described is None and (description := draft.description(content.node.name, service.name)) is not None:
            described = description.node
        if described is not None:
            return reference_to(described)
        if not content.skip_node_update:
            return content.node
        if former is not None:
            return former.registration.node
        # The description of another scope must not give this service its address, unless the request has none.
        entry, existing = draft.node(content.node.name), self.existing(draft, content.node.name)
        if existing is None or (entry.descriptions and content.node.address):
            return content.node
        return draft.member(content.node.name) or existing

    async def deregister(self, write: Write, node: str, service_id: str, check_id: str) -> int:
        """Remove a service, or else a check, or else the node with all its instances. What is missing is no error."""
        self._store.require_writable(service_id)

        async def service(draft: Draft) -> None:
            records = [each.record for each in draft.find([("service", service_id)], ("node", node))]
            if not records:  # an instance of another protocol
                records = await instances_on(self._node.registry, node, canonical(service_id))
                records = [each for each in records if may_read(draft.read_scope, each.service_id)]
            records = [record for each in records if (record := draft.record(each.key)) is each]
            draft.about(records[0] if records else None)
            for record in records:
                draft.remove(record)
            if not records:
                draft.dismiss_losses(service_id, node)

        async def check(draft: Draft) -> None:
            entries = [each for each in draft.find([("check", check_id)], ("node", node)) if not each.is_copy]
            if entries:
                draft.about(entries[0].record)
            else:
                draft.about_node(node)
            for entry in entries:
                kept = [each for each in entry.registration.checks if canonical(each.id) != canonical(check_id)]
                draft.put(entry, replace(entry.registration, checks=tuple(kept)))
            if check_id == "_node_maintenance" and draft.node(node).maintenance is not None:
                raise StateConflict(f"CheckID: is maintenance mode; end it with {_command('end-maintenance', node)}")
            # The node at the address of a declared host also lists the checks that it inherits from that host.
            declared = None if entries or draft.node_checks(node, [check_id]) else self._hosts.declared(canonical(node))
            owner = node if declared is None else declared.name
            if await draft.authorize_check_removal(owner, [check_id]):
                self._hosts.drop_mirrors(draft, owner, [check_id])
                draft.edit_node(EditNode(owner, dropped=(check_id,)))

        async def whole_node(draft: Draft) -> None:
            draft.about_node(node)
            await self.plan_node_removal(draft, node)

        if service_id:
            plan = service
        elif check_id:
            plan = check
        else:
            plan = whole_node
        return (await self._store.update(write, plan)).revision

    def removal_obstacle(self, draft: Draft, node: str) -> str | None:
        """Why a node must not be removed, if there is a reason.

        Scripts remove the nodes of critical checks, and maintenance mode is such a check. An operator's decisions
        about a host must outlast that.
        """
        entry = draft.node(node)
        draft.conditions[NodeIs(node, entry.revision)] = None
        is_declared = entry.name in self._node.registry.consul_nodes.hosts.address_by_name
        if not is_declared and entry.maintenance is None:
            return None
        return (
            f"node {shown(node)}: is {'a declared host' if is_declared else 'in maintenance mode'}, so it was not"
            f" removed. If it is in maintenance mode, first run {_command('end-maintenance', entry.name)}. If it is"
            f" declared, run {_command('undeclare', entry.name)}"
        )

    async def plan_node_removal(self, draft: Draft, node: str) -> None:
        """Add the step that removes a node with all its instances."""
        if not draft.node(node).is_empty or not draft.scope:
            draft.authorize(NODES_SERVICE)
        records = await instances_on(self._node.registry, node)
        if draft.scope:
            async for some in slices(records):
                for service_name in dict.fromkeys([record.service_id for record in some]):
                    if not may_read(draft.read_scope, service_name):
                        raise PermissionDenied(f"node {shown(node)}: has services that the token does not cover")
                    draft.authorize(service_name)
            if draft.node(node).has_unowned_description and draft.member(node) is not None:
                raise PermissionDenied(f"node {shown(node)}: the token may not remove the description of a member")
            checks = draft.node(node).checks
            await draft.authorize_check_removal(node, [each.check.id for each in checks if is_unowned(each)])
            # A scoped ``DeleteNode`` skips unowned checks that have been updated, so drop those explicitly.
            if updated := [each.check.id for each in checks if each.scope == UNOWNED]:
                draft.edit_node(EditNode(node, dropped=tuple(updated)))
        if (obstacle := self.removal_obstacle(draft, node)) is not None:
            raise StateConflict(obstacle)
        # The checks of a host end with its current node. A former node has only their mirrors.
        entry = draft.node(node)
        if entry.agent is not None and canonical(self._hosts.current(entry.agent.address).name) == entry.name:
            self._hosts.drop_mirrors(draft, node, [each.check.id for each in entry.checks])
        draft.audit_node_removal(node, records)
        draft.steps.append(DeleteNode(node, draft.scope))


def _command(verb: str, node: str) -> str:
    return f"`{shlex.join(['artemis', 'host', verb, node])}`"


async def _named_services(draft: Draft, content: CatalogWrite, check_ids: Sequence[str]) -> dict[str, Entry]:
    """The services on the node that a write names, or whose check ids it uses, by canonical id. Raises ``NotFound``."""
    owners = dict.fromkeys([owner for owner, _ in content.checks if owner != NODE_ITSELF])
    written = [] if content.service is None else [content.service.id]
    names: list[Name] = [("service", each) for each in (*written, *owners)]
    names += [("check", each) for each in check_ids]
    stored: dict[str, Entry] = {}
    async for some in slices(names, HEAVY_BATCH_SIZE):
        for entry in draft.find_holders(some, ("node", content.node.name)):
            assert entry.registration.service is not None
            # Skip services mirrored from a real Consul: it runs their checks, and a write must not make them permanent.
            if not entry.is_copy:
                stored[canonical(entry.registration.service.id)] = entry
    for owner in owners:
        if canonical(owner) not in stored and canonical(owner) not in map(canonical, written):
            raise NotFound(f"Check.ServiceID: the node {shown(content.node.name)} has no service {shown(owner)}")
    return stored


def _name_subject(draft: Draft, content: CatalogWrite, stored: dict[str, Entry]) -> None:
    """Set the subject for ``If-Match`` and the audit log.

    It is the written service, or else the service that owns all written checks, or else the node.
    """
    owners = {canonical(owner) for owner, _ in content.checks}
    if content.service is not None:
        owners = {canonical(content.service.id)}
    if len(owners) != 1 or NODE_ITSELF in owners:
        draft.about_node(content.node.name)
    else:
        entry = stored.get(owners.pop())
        draft.about(None if entry is None else entry.record)
