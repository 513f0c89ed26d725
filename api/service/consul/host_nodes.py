"""The Consul nodes of a host that calls the agent API.

New registrations go to the host's *current* node: the one that an operator has declared, or else its *default* node.
When a declaration begins or ends, each service stays on the *former* node until it registers again. The node checks and
the maintenance mode of the host must apply to all its services meanwhile, so they are *mirrored* on every former node
that is still in use. Instances of other protocols stay on the default node, and may register at any time. So that node
always mirrors the maintenance mode, and inherits the checks that it does not mirror (``Nodes.effective``).
"""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address
from typing import NamedTuple

from artemis.access.scopes import ServiceScope
from artemis.api.common.errors import PermissionDenied
from artemis.api.common.text import shown
from artemis.api.config.addresses import Url
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.consul.draft import Draft
from artemis.api.service.consul.nodes import applies_within
from artemis.api.service.consul.reading import Entry, instances_on
from artemis.api.service.consul.unowned import UNOWNED, is_unowned
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.catalog.alarms import Scope
from artemis.consul.migration import NODE_MAINTENANCE
from artemis.consul.model import EditNode, HostIs, Name, NodeCheck, NodeEntry, NodeIs
from artemis.consul.registrations import CatalogNode, Check
from artemis.model import InstanceKey, canonical
from artemis.transactions import WORK_MAX


class NodeMatch(NamedTuple):
    """The check of a node that a call names."""

    node: str
    check: NodeCheck


class HostNodes:
    """Finds the nodes of a host by its address, and plans the steps that keep them alike."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node

    def default(self, address: str) -> CatalogNode:
        """The node of a member on the same machine, or else one that is named after the address."""
        members = self._node.registry.members.values()
        names = [each.node_id for each in members if Url(each.url).address.host == address]
        return CatalogNode(min(names, default=address), address, is_agent=True)

    def declared(self, address: str) -> CatalogNode | None:
        """The node that an operator has declared to be this host."""
        nodes = self._node.registry.consul_nodes
        name = nodes.hosts.name_by_address.get(address)
        entry = None if name is None else nodes.get(name)
        return None if entry is None else CatalogNode(entry.listed.name, address, is_agent=True)

    def current(self, address: str, draft: Draft | None = None) -> CatalogNode:
        """The node of the host's new registrations. With ``draft``, the write requires that it still is."""
        declared = self.declared(address)
        if draft is not None:
            draft.conditions[HostIs(address, None if declared is None else canonical(declared.name))] = None
        return declared or self.default(address)

    def former(self, address: str) -> list[CatalogNode]:
        """The other nodes that may have registrations of the host. Empty unless it has or had a declaration."""
        registry = self._node.registry
        names = registry.consul_nodes.hosts.ever_declared(address)
        if not names:
            return []
        members = set(map(canonical, registry.members))
        found = {name: CatalogNode(name, address, is_agent=True) for name in names if name not in members}
        if self.declared(address) is not None:
            default = self.default(address)
            found[canonical(default.name)] = default
        found.pop(canonical(self.current(address).name), None)
        return list(found.values())

    def names(self, address: str) -> list[str]:
        """The canonical names of the current node and the former ones."""
        return [canonical(each.name) for each in (self.current(address), *self.former(address))]

    def known(self, address: str, scope: ServiceScope | None) -> CatalogNode | None:
        """The node of a host that is declared, or has registered something that a reader with ``scope`` may see."""
        if (declared := self.declared(address)) is not None:
            return declared
        # A loopback address names no machine for anybody else.
        if ip_address(address).is_loopback:
            return None
        nodes, node = self._node.registry.consul_nodes, self.current(address)
        if any(may_read(scope, key.service_id) for key in nodes.index.find(("agent", address))):
            return node
        checks = _agent_checks(nodes.get(node.name) or NodeEntry(""))
        return node if any(scope is None or applies_within(each, scope) for each in checks) else None

    def former_node_of(self, address: str, service_id: str) -> str | None:
        """The name of the node on which a service of the host has stayed, if that is not its current node."""
        index = self._node.registry.consul_nodes.index
        for node in self.former(address):
            if any(index.find(("service", service_id), ("agent", address), ("node", node.name))):
                return node.name
        return None

    def cannot_move(self, former: Entry, node: CatalogNode, checks: Sequence[Check]) -> bool:
        """Whether a service on a former node of its host has an id that another service has on ``node``."""
        service, stored_node = former.registration.service, canonical(former.registration.node.name)
        if service is None or all(canonical(each.name) != stored_node for each in self.former(node.address)):
            return False
        registry = self._node.registry
        names: list[Name] = [("service", service.id)]
        names += [("check", check.id) for check in checks]
        holders = [
            registry.find(key) for name in names for key in registry.consul_nodes.index.find(name, ("node", node.name))
        ]
        return any(record is not None and record.permanent for record in holders)  # a bridge's copy has a lease

    def find_check(self, draft: Draft, address: str, check_id: str) -> list[NodeMatch]:
        """The check of the host's node with this id, or of the node that ``ID@HOST`` names, and then its mirrors."""
        bare, _, owner = check_id.rpartition("@")
        for named, wanted in ((address, check_id), (owner, bare)):
            if not wanted:
                continue
            # The node may have been named after the address before a member was added on its host.
            for name in dict.fromkeys((*self.names(named), canonical(named))):
                found = draft.node_checks(name, [wanted]) if draft.node(name).agent is not None else []
                writable = [each for each in found if is_unowned(each) or each.is_writable(draft.scope)]
                if writable:
                    return self._with_mirrors(draft, NodeMatch(name, writable[-1]))
                if found:
                    raise PermissionDenied(f"check {shown(wanted)}: applies to services that the token does not cover")
        return []

    def _with_mirrors(self, draft: Draft, match: NodeMatch) -> list[NodeMatch]:
        """A node check, and the same check on the other nodes of its host."""
        agent = draft.node(match.node).agent
        names = [] if agent is None else self.names(agent.address)
        found = [match]
        if agent is not None and match.node in names and match.check.definition is not None:
            self.current(agent.address, draft)
            names.remove(match.node)
            for name in names:
                for each in draft.node_checks(name, [match.check.check.id]):
                    is_same_writer = each.scope == match.check.scope or (is_unowned(each) and is_unowned(match.check))
                    if each.definition is not None and is_same_writer:
                        found.append(NodeMatch(name, each))
        return found

    def drop_mirrors(self, draft: Draft, name: str, check_ids: Sequence[str]) -> None:
        """Add the steps that remove the mirrors of a node's checks, which a catalog write removes or replaces."""
        for check in draft.node(name).checks_with(check_ids):
            if is_unowned(check) or check.is_writable(draft.scope):
                for mirror in self._with_mirrors(draft, NodeMatch(canonical(name), check))[1:]:
                    draft.edit_node(EditNode(mirror.node, dropped=(mirror.check.check.id,)))

    async def set_maintenance(self, draft: Draft, address: str, reason: str | None) -> None:
        """Add the steps that enable the maintenance mode of a host for a reason, or disable it if that is None."""
        node, registry = self.current(address, draft), self._node.registry
        draft.authorize_maintenance(None)
        nodes = (*await self.mirrors(draft, address), self.default(address), node)
        for each in {canonical(each.name): each for each in nodes}.values():
            if (draft.node(each.name).maintenance is None) != (reason is None):
                draft.edit_node(EditNode(each.name, agent=each, sets_maintenance=True, maintenance=reason))
        # Log format 6 stored node maintenance as one pull-out per service. End those that its migration has left.
        if reason is None and registry.traffic.operations:
            index = registry.consul_nodes.index
            keys = list(dict.fromkeys([*index.find(("node", node.name)), *index.find(("agent", address))]))
            changed = 0
            async for some in slices(keys, MEDIUM_BATCH_SIZE):
                if changed < WORK_MAX // 2:
                    changed += sum([draft.set_pull_out(key, NODE_MAINTENANCE, None) for key in some])

    async def mirrors(self, draft: Draft, address: str, leaving: InstanceKey | None = None) -> list[CatalogNode]:
        """Return the former nodes that are still in use, and add the steps that clear the others.

        ``leaving``: an instance that the draft moves to the current node.
        """
        return [node for node in self.former(address) if await self._keep_or_clear(draft, node, leaving)]

    async def switch(self, draft: Draft, former: CatalogNode, current: CatalogNode) -> None:
        """Add the steps that give a host's new node the checks and the maintenance mode of its former one."""
        if canonical(former.name) == canonical(current.name):
            return
        entry = draft.node(former.name)
        draft.conditions[NodeIs(former.name, entry.revision)] = None
        for each in _agent_checks(entry):
            copy = NodeCheck(each.check, definition=each.definition, initial=each.initial_of_copy)
            draft.steps.append(EditNode(current.name, _scope_of(each), agent=current, checks=(copy,)))
        if entry.maintenance is not None:
            step = EditNode(current.name, agent=current, sets_maintenance=True, maintenance=entry.maintenance)
            draft.steps.append(step)
        await self._keep_or_clear(draft, former, None)

    async def _keep_or_clear(self, draft: Draft, node: CatalogNode, leaving: InstanceKey | None) -> bool:
        """Return whether a former node is in use. If not, remove what it mirrors."""
        if await self._is_in_use(node, leaving):
            return True
        # These steps need no permission: they remove only duplicates of what the current node has.
        entry = draft.node(node.name)
        steps = [EditNode(node.name, _scope_of(each), dropped=(each.check.id,)) for each in _agent_checks(entry)]
        if entry.maintenance is not None and not self._is_default(node):
            steps.append(EditNode(node.name, sets_maintenance=True))
        if steps:
            draft.conditions[NodeIs(node.name, entry.revision)] = None
            draft.steps += steps
        return False

    async def _is_in_use(self, node: CatalogNode, leaving: InstanceKey | None) -> bool:
        registry = self._node.registry
        if registry.sessions.depend_on_node_checks(canonical(node.name)):
            return True
        if any(
            key != leaving for key in registry.consul_nodes.index.find(("agent", node.address), ("node", node.name))
        ):
            return True
        # The default node also has the instances of other protocols at the host's address.
        return self._is_default(node) and any(each.key != leaving for each in await instances_on(registry, node.name))

    def _is_default(self, node: CatalogNode) -> bool:
        return canonical(node.name) == canonical(self.default(node.address).name)


def _agent_checks(entry: NodeEntry) -> list[NodeCheck]:
    """The checks that were registered through the agent API. Members run those, and no others."""
    return [each for each in entry.checks if each.definition is not None]


def _scope_of(check: NodeCheck) -> Scope:
    return UNOWNED if check.scope is None else check.scope
