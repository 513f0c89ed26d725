"""Which Consul nodes an operator has declared to be hosts. Since ``formats.DECLARED_HOSTS``.

Without a declaration, what a host registers through the agent API belongs to a node that is named after its address.
A declared node always has a description for all services, with the declared address. An address has at most one node.
"""

from __future__ import annotations

from zlib import crc32

import msgspec
from msgspec.structs import replace

from artemis.catalog.machines import canonical_address
from artemis.common.sorted_names import SortedNames
from artemis.consul.model import NodeEntry
from artemis.consul.registrations import CatalogNode


class DeclaredHosts:
    """The declarations, and an index of the nodes that were declared before. Names and addresses are canonical."""

    def __init__(self) -> None:
        self.address_by_name: dict[str, str] = {}
        """Read only, like the other public fields."""
        self.name_by_address: dict[str, str] = {}
        self.names = SortedNames()
        self.digest = 0
        self._ever_declared: dict[str, set[str]] = {}

    def put(self, name: str, address: str | None) -> None:
        """Declare a node to be the host with an address that has no other node, or end its declaration."""
        if (former := self.address_by_name.pop(name, None)) is not None:
            del self.name_by_address[former]
            self.names.remove(name)
            self.digest -= crc32(msgspec.msgpack.encode((name, former)))
        if address is not None:
            self.address_by_name[name] = address
            self.name_by_address[address] = name
            self.names.add(name)
            self.digest += crc32(msgspec.msgpack.encode((name, address)))

    def ever_declared(self, address: str) -> list[str]:
        """The existing nodes whose present or last declaration has this address. Members' nodes may be among them."""
        return sorted(self._ever_declared.get(address, ()))

    def on_stored(self, former: NodeEntry | None, entry: NodeEntry) -> None:
        """Update the index of ``ever_declared`` for a node that replaces ``former``."""
        if former is not None and (address := _host_of(former)) is not None:
            self._ever_declared[address].remove(former.name)
            if not self._ever_declared[address]:
                del self._ever_declared[address]
        if (address := _host_of(entry)) is not None:
            self._ever_declared.setdefault(address, set()).add(entry.name)


def _host_of(entry: NodeEntry) -> str | None:
    """The address of the host that a described node stands for or stood for. ``agent`` outlasts a declaration."""
    if entry.agent is None or not entry.descriptions:
        return None
    return canonical_address(entry.agent.address)


def described_address(entry: NodeEntry) -> str | None:
    """The canonical address in the description that a token without a limit has written, if there is one."""
    description = entry.unlimited_description
    return None if description is None else canonical_address(description.node.address)


def with_host(entry: NodeEntry, address: str | None) -> NodeEntry:
    """A node after ``DeclareHost``."""
    if address is None:
        return entry
    return replace(entry, agent=CatalogNode(entry.listed.name, address, is_agent=True))
