"""Translates instances of Artemis into external services of Consul's catalog, and recognizes those copies.

Each copy has a node of its own, for three reasons. An agent removes services from its node that it does not know.
Service ids must be unique within a node. And a write to that node cannot touch an application's own registration.
The name of the node follows from the bridge and the instance, so it identifies a copy that has lost its metadata.
"""

from __future__ import annotations

import hashlib
import re
from typing import Any, NamedTuple

from artemis.api.common.endpoints import endpoint_of
from artemis.api.common.foreign.metadata import metadata_of, tags_of
from artemis.api.programs.bridge.adapter import DIGEST, MARKER, Copy, Entry, Key, valid_digest
from artemis.api.programs.bridge.consul.originals import HealthJson
from artemis.api.protocols.consul.primary import with_role
from artemis.consul.registrations import Service, consul_id, decode
from artemis.model import Instance
from artemis.traffic.weights import own_weight

Json = dict[str, Any]

CHECK_ID = "artemis-bridge"
INSTANCE_ID = "artemis_instance_id"
"""Metadata key of a copy's node: the instance id in Artemis, which may be Consul's service id plus ``@NODE``."""
STATUS = "artemis_status"
"""Key in the metadata of a copy's node: the status that the bridge gave the copy's check."""
META_PAIRS_MAX = 64
META_VALUE_BYTES_MAX = 512
"""Consul's limits on service metadata. ``_META_KEY`` matches the keys that it accepts."""

_META_KEY = re.compile(r"(?!consul-)[A-Za-z0-9_-]{1,128}")
_NODE_NAME = re.compile(r"artemis-[a-z0-9-]*-(?P<bridge>[0-9a-f]{6})[0-9a-f]{16}")


class Unsupported(Exception):
    """An instance cannot be expressed in Consul."""


class CatalogWrite(NamedTuple):
    """A copy, in the parts that ``catalog/register`` and transactions share."""

    node: Json
    service: Json
    check: Json
    fits_transaction: bool
    """False if the service has fields that the transactions of some versions of Consul drop."""

    def registration(self) -> Json:
        """The body of ``catalog/register``."""
        node = {"Node": self.node["Node"], "Address": self.node["Address"], "NodeMeta": self.node["Meta"]}
        return {**node, "Service": self.service, "Check": self.check}

    def operations(self) -> list[Json]:
        """The operations that write the copy in a ``txn``."""
        return [
            {"Node": {"Verb": "set", "Node": self.node}},
            {"Service": {"Verb": "set", "Node": self.node["Node"], "Service": self.service}},
            {"Check": {"Verb": "set", "Check": self.check}},
        ]


class Copies:
    """Builds and recognizes the copies that belong to the bridge called ``name``."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._tag = _hash(name)[:6]

    def node_name(self, key: Key) -> str:
        """The name of the copy's catalog node. It is a valid DNS label, because Consul serves nodes over DNS."""
        readable = re.sub(r"[^a-z0-9]+", "-", key.instance_id)[:30].strip("-")
        return f"artemis-{readable}-{self._tag}{_hash(repr(tuple(key)))[:16]}"

    def recognize(self, row: HealthJson) -> tuple[Key, Copy | None] | None:
        """Return ``(key, copy)`` for our copy, ``(key, None)`` for another bridge's, and None for any other service."""
        meta, named = row.node.meta or {}, _NODE_NAME.fullmatch(row.node.node)
        if named is None:
            return None
        key = Key.of(row.service.service, meta.get(INSTANCE_ID) or row.service.id)
        if named["bridge"] != self._tag:
            return key, None
        # Somebody may have changed or removed the copy's check. The digest "altered" matches no original, so the bridge
        # then rewrites the copy.
        is_intact = any(check.id == CHECK_ID and check.status == meta.get(STATUS) for check in row.checks or ())
        return key, Copy(valid_digest(meta.get(DIGEST)) if is_intact else "altered", row.node.node)

    def write_of(self, key: Key, entry: Entry, digest: str) -> CatalogWrite:
        """Build the catalog write that creates the copy of ``entry``. Raises ``Unsupported``."""
        instance, registration = entry.instance, decode(entry.foreign)
        if key.service_id == "consul":
            raise Unsupported("Consul lists its own servers under this service name")
        if not _has_url(instance.service_id):
            raise Unsupported("Consul has no URL for this service name, so the copy could be neither found nor removed")
        if registration is not None and registration.service is not None:
            service, address = with_role(registration.service, instance), registration.node.address
            warns = any(check.status == "warning" for check in registration.checks)
        else:
            service = _describe(instance)
            address, warns = service.address, False
        if instance.status != "up":
            status = "critical"
        elif warns:
            status = "warning"
        else:
            status = "passing"
        name = self.node_name(key)
        # The two "external-" keys tell consul-esm that there is no agent, and not to ping the address.
        meta = {"external-node": "true", "external-probe": "false", MARKER: self._name, DIGEST: digest}
        meta |= {INSTANCE_ID: instance.instance_id, STATUS: status}
        node = {"Node": name, "Address": address or instance.ip, "Meta": meta}
        check = {"Node": name, "CheckID": CHECK_ID, "Name": "Status in Artemis", "ServiceID": service.id}
        # Transactions may drop tagged addresses. Those that an agent derives only repeat the service's address, so they
        # do not justify a separate registration request.
        is_plain = all(each == (service.address, service.port) for each in service.tagged_addresses.values())
        return CatalogWrite(node, _encode(service), check | {"Status": status}, is_plain and service.locality is None)


def _has_url(name: str) -> bool:
    """Whether a service name works in a URL. Consul rejects unprintable characters, and redirects ``//`` or ``..``."""
    return name.isprintable() and {"", ".", ".."}.isdisjoint(name.removesuffix("/").split("/"))


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()


def _describe(instance: Instance) -> Service:
    """Convert an instance that was not registered through the Consul API, as Artemis does for Consul clients."""
    endpoint = endpoint_of(instance)
    if endpoint is None:
        raise Unsupported("has no address that is a host name or an IP address")
    host, _, port, scheme = endpoint
    meta = metadata_of(instance)
    return Service(
        id=consul_id(instance),
        name=instance.service_id,
        tags=tuple(tags_of(instance)),
        address=host,
        port=port,
        meta={"secure": "true", **meta} if scheme == "https" else meta,
        weights=(max(own_weight(instance), 1), 1),
    )


def _encode(service: Service) -> Json:
    """Metadata that Consul would refuse, such as ``management.port``, becomes the tag ``key=value``."""
    meta: dict[str, str] = {}
    tags = list(service.tags)
    for name, value in service.meta.items():
        if _META_KEY.fullmatch(name) and len(value.encode()) <= META_VALUE_BYTES_MAX and len(meta) < META_PAIRS_MAX:
            meta[name] = value
        elif f"{name}={value}" not in service.tags:
            tags.append(f"{name}={value}")
    tagged = {name: {"Address": address, "Port": port} for name, (address, port) in service.tagged_addresses.items()}
    encoded: Json = {
        "ID": service.id,
        "Service": service.name,
        "Tags": tags,
        "Address": service.address,
        "Port": service.port,
        "Meta": meta,
        "TaggedAddresses": tagged,
        "Weights": {"Passing": max(service.weights[0], 1), "Warning": service.weights[1]},
        "EnableTagOverride": service.enable_tag_override,
    }
    if service.locality is not None:
        encoded["Locality"] = {"Region": service.locality[0], "Zone": service.locality[1]}
    return encoded
