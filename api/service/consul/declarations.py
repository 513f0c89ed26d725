"""Lets an operator declare that a Consul node is the host with its address, so that the host keeps its name.

A service whose id or check id is taken on the declared node stays on its former node, with a warning. If a node is
declared again with another address, its services get that address and its checks stay, while the former address keeps
its maintenance mode. A catalog write keeps the declared metadata, and cannot change the address. A member that
advertises a host name is not recognized by its address.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Annotated
from uuid import NAMESPACE_DNS, uuid5

from msgspec import Meta, Struct
from msgspec.structs import replace

from artemis.api.common.coordination import limits
from artemis.api.common.errors import NotFound, StateConflict
from artemis.api.common.foreign.consul import url_host_of
from artemis.api.common.text import is_blank, shown
from artemis.api.config.addresses import Url
from artemis.api.service.access.auth import RESOURCE_CHARACTERS_MAX
from artemis.api.service.consul.draft import Draft, Write
from artemis.api.service.consul.host_nodes import HostNodes
from artemis.api.service.consul.store import RegistrationStore
from artemis.api.service.context import CallContext
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.retries import idempotency_key
from artemis.catalog.machines import canonical_address
from artemis.consul.hosts import described_address
from artemis.consul.model import DeclareHost, Description, EditNode, HostIs, NodeIs
from artemis.consul.registrations import CatalogNode
from artemis.errors import InvalidInput
from artemis.model import canonical

PAGE_BYTES_MAX = 1024 * 1024
"""A page of the list ends early when its nodes have this size."""
_OF_EVERY_MACHINE = ("127.0.0.1", "::1")
_BROADCAST = "255.255.255.255"


class DeclaredHost(Struct, frozen=True):
    """A Consul node that represents the host at its address."""

    name: str
    address: str
    metadata: Annotated[dict[str, str], Meta(description="The metadata of the node.")]
    unmoved: Annotated[
        int,
        Meta(
            description="How many of the host's services are still on another Consul node. Each moves when it next "
            "registers."
        ),
    ]


class HostDeclarations:
    """Declares, lists and undeclares hosts, and ends their maintenance mode. Writes raise ``ArtemisError``."""

    def __init__(
        self, node: ReplicatedRegistry, store: RegistrationStore, hosts: HostNodes, trusted_proxies: Iterable[str]
    ) -> None:
        self._node = node
        self._store = store
        self._hosts = hosts
        self._trusted = [ip_network(each) for each in trusted_proxies]

    def get(self, name: str) -> DeclaredHost | None:
        """The declaration of a node, if it has one."""
        nodes = self._node.registry.consul_nodes
        address, entry = nodes.hosts.address_by_name.get(canonical(name)), nodes.get(name)
        if address is None or entry is None:
            return None
        moved = len(list(nodes.index.find(("agent", address), ("node", name))))
        return DeclaredHost(
            entry.listed.name, address, entry.listed.meta, nodes.index.count(("agent", address)) - moved
        )

    def page(self, after: str, limit: int) -> tuple[list[DeclaredHost], str | None]:
        """Up to ``limit`` declarations whose canonical name follows ``after``, and the cursor of the next page."""
        nodes = self._node.registry.consul_nodes
        page: list[DeclaredHost] = []
        size = 0
        for name in nodes.hosts.names.with_prefix("", after, limit + 1):
            if len(page) == limit or size > PAGE_BYTES_MAX:
                return page, canonical(page[-1].name)
            host, entry = self.get(name), nodes.get(name)
            assert host is not None
            assert entry is not None
            page.append(host)
            size += entry.size
        return page, None

    async def declare(
        self, call: CallContext, name: str, address: str | None, meta: Mapping[str, str] | None
    ) -> str | None:
        """Declare a node, and create it if necessary. Without ``address`` or ``meta``, it keeps what it has.

        Returns the node's former address, if that has changed.
        """
        call.describe = lambda: {"consul_node": name[:RESOURCE_CHARACTERS_MAX]}
        _check_name(name)
        if meta is not None and any(map(is_blank, meta)):
            raise InvalidInput("metadata", "a key must not be blank")
        left_address: str | None = None

        async def plan(draft: Draft) -> None:
            nonlocal left_address
            entry = draft.node(name)
            stored = None if entry.unlimited_description is None else entry.unlimited_description.node
            node = _described(name, stored, address, meta)
            host = self._host_address(node)
            left_address = None if described_address(entry) == host else described_address(entry)
            call.describe = lambda: {"consul_node": name[:RESOURCE_CHARACTERS_MAX], "host_address": host}
            self._require_free(draft, name, host)
            former_address = self._node.registry.consul_nodes.hosts.address_by_name.get(entry.name)
            draft.conditions[NodeIs(name, entry.revision)] = None
            draft.conditions[HostIs(host, entry.name if former_address == host else None)] = None

            if former_address not in (None, host):  # a declared node cannot change its address
                draft.steps.append(DeclareHost(name, None))
            if node != stored:
                draft.steps.append(EditNode(name, description=Description(node, url_host_of(node.address))))
            if former_address != host:
                draft.steps.append(DeclareHost(name, host))
                await self._hosts.switch(draft, self._hosts.default(host), CatalogNode(node.name, host, is_agent=True))

        await self._write(call, ("declare-host", name, address, meta), name, plan)
        return left_address

    async def undeclare(self, call: CallContext, name: str) -> None:
        """End a declaration. The node stays in the catalog, and each service on it until it registers again."""
        call.describe = lambda: {"consul_node": name[:RESOURCE_CHARACTERS_MAX]}

        async def plan(draft: Draft) -> None:
            address = self._node.registry.consul_nodes.hosts.address_by_name.get(canonical(name))
            if address is None:
                raise NotFound(f"the node {shown(name)} is not a declared host; see artemis host list")
            node = self._hosts.current(address, draft)
            draft.steps.append(DeclareHost(name, None))
            await self._hosts.switch(draft, node, self._hosts.default(address))

        await self._write(call, ("undeclare-host", name), name, plan)

    async def end_maintenance(self, call: CallContext, name: str) -> None:
        """End the maintenance mode of the host that a node name or an address names, from any other machine."""
        call.describe = lambda: {"consul_node": name[:RESOURCE_CHARACTERS_MAX]}

        async def plan(draft: Draft) -> None:
            entry = draft.node(name)
            address = canonical_address(name if entry.agent is None else entry.agent.address)
            if entry.maintenance is None and draft.node(self._hosts.current(address).name).maintenance is None:
                raise NotFound(f"no node or host {shown(name)} is in maintenance mode")
            await self._hosts.set_maintenance(draft, address, None)
            # The node may no longer be one of that host's: a member may have been added or removed at its address.
            if entry.maintenance is not None and entry.name not in self._hosts.names(address):
                draft.edit_node(EditNode(name, sets_maintenance=True))

        await self._write(call, ("end-host-maintenance", name), name, plan)

    async def _write(
        self, call: CallContext, content: object, name: str, plan: Callable[[Draft], Awaitable[None]]
    ) -> None:
        async def audited_plan(draft: Draft) -> None:
            draft.about_node(name[:RESOURCE_CHARACTERS_MAX])
            await plan(draft)

        await self._store.update(Write(call, idempotency_key(call.request_id, content)), audited_plan)

    def _host_address(self, node: CatalogNode) -> str:
        """The canonical address of a node, if it can identify a host."""
        address = canonical_address(node.address)
        parsed = _parsed(address)
        if parsed is None or parsed.is_unspecified or parsed.is_multicast or address == _BROADCAST:
            raise InvalidInput(
                "address", f"must be the IP address from which the host calls, not {shown(node.address)}"
            )
        if address in _OF_EVERY_MACHINE:
            raise InvalidInput("address", f"{address} is an address of every member")
        if any(parsed in network for network in self._trusted):
            raise InvalidInput("address", f"{address} is in consul_trusted_proxies, so it may stand for many hosts")
        if _parsed(canonical_address(node.name)) not in (None, parsed):
            raise InvalidInput("name", f"{shown(node.name)} is the name of the host with that address")
        return address

    def _require_free(self, draft: Draft, name: str, address: str) -> None:
        """Raise ``StateConflict`` if the name or the address is a member's, or the address has another node."""
        if draft.member(name) is not None:
            raise StateConflict(f"name: {shown(name)} is a member; its metadata is the setting consul_node_meta")
        for member in self._node.registry.members.values():
            if canonical_address(Url(member.url).address.host) == address:
                raise StateConflict(f"address: {address} belongs to the member {member.node_id}, which names its node")
        if (other := self._hosts.declared(address)) is not None and canonical(other.name) != canonical(name):
            raise StateConflict(f"address: {address} is already the host {shown(other.name)}; undeclare that first")


def _check_name(name: str) -> None:
    if is_blank(name):
        raise InvalidInput("name", "must not be blank")
    if name != name.strip():
        raise InvalidInput("name", f"{shown(name)} begins or ends with white space")
    limits.check_text("name", name)


def _described(
    name: str, stored: CatalogNode | None, address: str | None, meta: Mapping[str, str] | None
) -> CatalogNode:
    """The description of a node that is being declared. ``stored``: the one that it has for all services."""
    if address is not None and _parsed(canonical_address(address)) is not None:
        address = canonical_address(address)  # URLs and DNS records are derived from it
    if stored is not None:
        node = stored
    elif address is not None:
        node = CatalogNode(name, address, str(uuid5(NAMESPACE_DNS, name)))
    else:
        raise InvalidInput("address", f"is required, because {shown(name)} is a new node")
    if address is not None and canonical_address(address) != canonical_address(node.address):
        # Tagged addresses that repeat the former address would lead callers to another machine.
        tagged = {tag: each for tag, each in node.tagged_addresses.items() if each != node.address}
        node = replace(node, address=address, tagged_addresses={"wan": address, **tagged} if tagged else {})
    return node if meta is None else replace(node, meta=dict(meta))


def _parsed(address: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(address)
    except ValueError:
        return None
