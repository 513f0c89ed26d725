"""Translates the services of Consul's catalog into instances of Artemis, and gives them their ids there.

If several nodes use one service id, all but one of the instances get the id ``ID@ADDRESS``.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import dataclass

from msgspec import Struct, field

from artemis.api.common.endpoints import PORT_MAX, endpoint_of
from artemis.api.common.foreign.consul import instance_of
from artemis.api.programs.bridge.adapter import MARKER, Entry, Key
from artemis.consul.registrations import CatalogNode, Check, Registration, Service
from artemis.model import Instance

REGISTRATION_BYTES_MAX = 256 * 1024


class _Json(Struct, rename="pascal", gc=False):
    """Consul writes null for empty lists and maps."""


class NodeJson(_Json):
    node: str
    id: str = field(default="", name="ID")
    address: str = ""
    tagged_addresses: dict[str, str] | None = None
    meta: dict[str, str] | None = None


class _Address(_Json):
    address: str = ""
    port: int = 0


class _Weights(_Json):
    passing: int = 1
    warning: int = 1


class _Locality(_Json):
    region: str = ""
    zone: str = ""


class ServiceJson(_Json):
    service: str
    id: str = field(name="ID")
    kind: str = ""
    tags: list[str] | None = None
    address: str = ""
    port: int = 0
    meta: dict[str, str] | None = None
    tagged_addresses: dict[str, _Address] | None = None
    weights: _Weights | None = None
    enable_tag_override: bool = False
    locality: _Locality | None = None
    create_index: int = 0


class CheckJson(_Json):
    """A health check, without its output, which changes constantly, or its definition, which may contain secrets."""

    node: str
    id: str = field(name="CheckID")
    status: str = "critical"
    name: str = ""
    notes: str = ""
    type: str = ""
    service_name: str = ""


class HealthJson(_Json):
    """An element of ``health/service``."""

    node: NodeJson
    service: ServiceJson
    checks: list[CheckJson] | None = None


@dataclass(slots=True)
class Original:
    """An application's own service in Consul."""

    entry: Entry
    """The translated service, with the instance id that it had in the last listing."""
    consul_id: str
    node_address: str
    skip_reason: str | None

    @property
    def node_name(self) -> str:
        return self.entry.instance.machine_name or ""

    def ids(self) -> Iterator[str]:
        """Yield the candidate ids in Artemis, the preferred first. Consul's ids are unique only within a node."""
        yield self.consul_id
        for host in (self.entry.instance.ip, self.node_address, self.node_name):
            yield f"{self.consul_id}@{host}"

    def is_same(self, other: Instance) -> bool:
        """Whether ``other``, from Artemis, is the copy of this original, or its application after a migration."""
        is_copy = MARKER in (other.metadata or ())
        return other.ip == self.entry.instance.ip or (is_copy and other.machine_name == self.node_name)


def original_of(row: HealthJson) -> Original:
    """Translate a service as if it had been registered through Artemis's Consul catalog API."""
    registration = Registration(_node_of(row.node), _service_of(row.service), tuple(_checks_of(row.checks or ())))
    instance, foreign = instance_of(registration, row.service.id, None), registration.encode()
    reason = None
    if row.service.kind not in ("", "typical"):
        reason = "is a proxy or gateway of Connect, which Artemis does not support"
    elif endpoint_of(instance) is None:
        reason = "has no address that is a host name or an IP address"
    elif not 0 <= instance.port <= PORT_MAX:
        reason = f"has a port outside 0 to {PORT_MAX}"
    elif foreign.size > REGISTRATION_BYTES_MAX:
        reason = f"is larger than {REGISTRATION_BYTES_MAX} bytes"
    entry = Entry(instance, foreign) if reason is None else Entry(instance.replace(metadata=None))
    return Original(entry, row.service.id, row.node.address, reason)


def _node_of(node: NodeJson) -> CatalogNode:
    return CatalogNode(node.node, node.address, node.id, node.tagged_addresses or {}, node.meta or {})


def _service_of(service: ServiceJson) -> Service:
    weights, locality = service.weights or _Weights(), service.locality
    return Service(
        id=service.id,
        name=service.service,
        tags=tuple(service.tags or ()),
        address=service.address,
        port=service.port,
        meta=service.meta or {},
        tagged_addresses={name: (each.address, each.port) for name, each in (service.tagged_addresses or {}).items()},
        weights=(max(weights.passing, 1), weights.warning),
        enable_tag_override=service.enable_tag_override,
        locality=None if locality is None else (locality.region, locality.zone),
    )


def _checks_of(checks: Sequence[CheckJson]) -> Iterator[Check]:
    """The checks of the service, and those of its node that do not pass. The node itself is not copied."""
    for check in sorted(checks, key=lambda check: check.id):
        if check.service_name or check.status != "passing":
            status = check.status if check.status in ("passing", "warning") else "critical"
            yield Check(check.id, check.name, check.notes, check.type, status)


def identify(
    originals: Sequence[Original], find_in_artemis: Callable[[Key], Instance | None], reserved: Container[Key]
) -> dict[Key, Original]:
    """Give each original of one service a key of its own.

    An original keeps the key that it has in Artemis, so neither a restart of the bridge nor a new instance with the
    same id on another node renames it. A new one takes its first id that is neither in Artemis nor ``reserved``.
    """
    found: dict[Key, Original] = {}

    def assign(original: Original, accepts: Callable[[Key, Instance | None], bool]) -> bool:
        instance = original.entry.instance
        for instance_id in original.ids():
            key = Key.of(instance.service_id, instance_id)
            if key not in found and accepts(key, find_in_artemis(key)):
                if instance.instance_id != instance_id:
                    original.entry = original.entry._replace(instance=instance.replace(instance_id=instance_id))
                found[key] = original
                return True
        return False

    def assign_known(original: Original) -> bool:
        return assign(original, lambda _, holder: holder is not None and original.is_same(holder))

    for original in [each for each in originals if not assign_known(each)]:
        if not assign(original, lambda key, holder: holder is None and key not in reserved):
            # All candidate ids can be taken, because Consul's ids are case-sensitive and Artemis's are not. Report the
            # original as skipped, under a key that the number makes unique.
            name = f"{original.consul_id}@{original.node_name}#{len(found)}"
            key = Key.of(original.entry.instance.service_id, name)
            found[key] = Original(original.entry, name, "", "has an id that other instances have taken")
    return found
