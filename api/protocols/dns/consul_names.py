"""The names that Consul's DNS has in addition to ours: the service ``consul``, and the nodes of the catalog."""

from __future__ import annotations

from collections.abc import Callable

from artemis.api.common.endpoints import endpoint_of, with_final_dot
from artemis.api.protocols.dns.dotted_names import DottedNames
from artemis.api.protocols.dns.hosts import host_at, host_of_member, txt_data
from artemis.api.protocols.dns.messages import Host
from artemis.api.service.consul.node_addresses import NodeAddresses
from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import Slicer, weight
from artemis.catalog.alarms import node_name_of
from artemis.catalog.services import ServiceView
from artemis.model import Instance, canonical

_VERBATIM_PREFIX = "rfc1035-"
"""The value of a metadata key with this prefix is a TXT string without the key."""


class ConsulNames:
    """Resolves these names from the applied state."""

    def __init__(self, node: ReplicatedRegistry, is_enforced: Callable[[], bool]) -> None:
        """``is_enforced``: whether the limits of tokens are in force now."""
        self._addresses = NodeAddresses(node, is_enforced)
        self._dotted = DottedNames(CatalogReads(node), _node_names, None)

    def members(self) -> list[Host]:
        """The instances of the service ``consul``."""
        return [host_of_member(member) for member in self._addresses.serving_members()]

    async def node(self, name: str, *, with_text: bool) -> list[Host] | None:
        """The records of a node, whatever its health: its address, and a TXT record for each entry of its metadata."""
        node = await self._addresses.find(canonical(name))
        if node is None:
            return None
        if with_text:
            return [Host(b"", text=txt_data([_txt_string(*entry)])) for entry in node.meta.items()]
        instance = Instance(service_id="", instance_id="", ip=node.address)
        endpoint = endpoint_of(instance)
        if endpoint is None:
            return []
        host, is_name, *_ = endpoint
        return [host_at(with_final_dot(host, instance) if is_name else host)]

    async def any_node_ends_with(self, labels: str) -> bool:
        """Whether the name of a node ends with ``.<labels>``."""
        labels = canonical(labels)
        return await self._addresses.any_stored_name_ends_with(labels) or await self._dotted.any_ends_with(labels)


async def _node_names(service: ServiceView, slicer: Slicer) -> set[str]:
    names = set()
    for record in service.all_records:
        if record.source == "own":
            names.add(node_name_of(record.instance))
        await slicer.spend(weight(record))
    return names


def _txt_string(key: str, value: str) -> str:
    """Encode an entry as in RFC 1464, where a grave accent is the escape character."""
    if key.lower().startswith(_VERBATIM_PREFIX):
        return value
    return f"{key}={value.replace('`', '``')}"
