"""The addresses of Consul's nodes for callers that cannot say which service they mean, such as DNS clients.

What a token that is limited to some services writes applies only to those services. Otherwise such a token could
redirect the name of a machine that others use.

That does not hold for an address that was written under ``access = "warn"``, when the limits were not in force.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from artemis.api.service.cluster import health_of
from artemis.api.service.consul.nodes import MEMBERS_SERVICE, member_node
from artemis.api.service.consul.presenting import describe
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.catalog.alarms import node_name_of
from artemis.catalog.machines import canonical_address
from artemis.consul.registrations import CatalogNode, decode
from artemis.model import Member, canonical


class NodeAddresses:
    """Finds nodes in the applied state."""

    def __init__(self, node: ReplicatedRegistry, is_enforced: Callable[[], bool]) -> None:
        """``is_enforced``: whether the limits of tokens are in force now."""
        self._node = node
        self._is_enforced = is_enforced

    def serving_members(self) -> list[Member]:
        """The members that are up, and that their node does not hide from the service ``consul``."""
        registry, status = self._node.registry, self._node.status()
        up = {node_id for node_id, health in health_of(status).items() if health.status == "up"}
        members = []
        # Without a quorum no member counts as up, but this one still serves stale reads.
        for node_id in sorted((up or {status.node_id}) & registry.members.keys()):
            entry = registry.consul_nodes.get(node_id)
            if entry is None or not entry.hides(MEMBERS_SERVICE):
                members.append(registry.members[node_id])
        return members

    async def any_stored_name_ends_with(self, labels: str) -> bool:
        """Whether a member or a stored node has a name that ends with ``.<labels>``, which must be canonical."""
        registry, ending = self._node.registry, f".{labels}"
        if any(canonical(node_id).endswith(ending) for node_id in registry.members):
            return True
        async for entries in slices(registry.consul_nodes.frozen()):
            if any(entry.name.endswith(ending) for entry in entries):
                return True
        return False

    async def find(self, name: str) -> CatalogNode | None:
        """The node with a canonical name, unless a limited token may have chosen its address."""
        registry = self._node.registry
        for member in registry.members.values():
            if canonical(member.node_id) == name:
                return replace(member_node(member), meta=dict(registry.consul_nodes.member_meta.get(name, ())))

        # The writer of an instance, or of a description from log format 6, is not stored.
        trusts_any_writer = not self._is_enforced()
        if (entry := registry.consul_nodes.get(name)) is not None:
            for description in entry.descriptions:
                if description.scope == () or (description.scope is None and trusts_any_writer):
                    return description.node
            if entry.agent is not None:
                return entry.agent
            trusts_any_writer &= not entry.descriptions  # its services have the address of a scoped description

        async for records in slices(registry.consul_nodes.candidates(name), MEDIUM_BATCH_SIZE):
            for record in records:
                if node_name_of(record.instance) != name or registry.consul_nodes.is_node_record(record.key):
                    continue
                registration = decode(record.foreign) or describe(record)
                node = None if registration is None else registration.node
                # No writer chooses the address of an agent, or of a node that is named after its address.
                if node is not None and (trusts_any_writer or node.is_agent or canonical_address(node.address) == name):
                    return node
        return None
