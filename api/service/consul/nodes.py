"""Reads of Consul's nodes."""

from __future__ import annotations

from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.config.addresses import Url
from artemis.api.service.discovery.feed import NodeTopic, node_revision
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.catalog.alarms import END_OF_ID
from artemis.consul.model import NodeCheck, NodeEntry
from artemis.consul.registrations import CatalogNode
from artemis.model import Member, canonical

MEMBERS_SERVICE = "consul"
"""The service under which Consul lists its servers, and Artemis its members."""


def member_node(member: Member) -> CatalogNode:
    return CatalogNode(member.node_id, Url(member.url).address.host, is_agent=True)


def member_entry(entry: NodeEntry, member: CatalogNode) -> NodeEntry:
    """The entry of a member's node as reads show it, ignoring descriptions from tokens limited to some services."""
    return replace(entry, agent=member, descriptions=tuple([each for each in entry.descriptions if not each.scope]))


def applies_within(check: NodeCheck, scope: ServiceScope) -> bool:
    """Whether a check of a node can apply to a service in ``scope``."""
    named = [prefix.removesuffix(END_OF_ID) for prefix in check.scope or ()]
    return any(map(check.applies_to, (*scope.prefixes, *scope.exact))) or any(map(scope.covers, named))


class NodeReads:
    """The nodes in the applied state, as they are now. Entries are immutable."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node

    def get(self, name: str) -> NodeEntry | None:
        """The node with this name, ignoring case."""
        return self._node.registry.consul_nodes.get(name)

    def effective(self, name: str) -> NodeEntry | None:
        """As ``get``, with the checks and the maintenance mode that the node inherits from a declared host."""
        return self._node.registry.consul_nodes.effective(name)

    def member_meta(self, name: str) -> dict[str, str]:
        """The metadata that the member with this name has in its settings."""
        return dict(self._node.registry.consul_nodes.member_meta.get(canonical(name), ()))

    def is_declared(self, name: str) -> bool:
        """Whether an operator has declared that the node with this canonical name is a host."""
        return name in self._node.registry.consul_nodes.hosts.address_by_name

    def all(self) -> list[NodeEntry]:
        return self._node.registry.consul_nodes.frozen()

    def revision(self, topic: NodeTopic) -> int:
        """The revision of the last change that belongs to a topic."""
        return node_revision(self._node.registry, topic)
