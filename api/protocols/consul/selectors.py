"""The fields that filter expressions may select in each kind of result, and their types.

A type is ``str``, ``int``, ``bool``, a dictionary of fields, ``ListOf`` or ``MapOf``.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class ListOf(NamedTuple):
    element: object


class MapOf(NamedTuple):
    """An object with arbitrary keys."""

    value: object


Schema = Mapping[str, object]

_MESH_GATEWAY = {"Mode": str}
_UPSTREAM = {
    **dict.fromkeys(("DestinationType", "DestinationNamespace", "DestinationName", "Datacenter"), str),
    "LocalBindAddress": str,
    "LocalBindPort": int,
    "MeshGateway": _MESH_GATEWAY,
}
_PROXY = {
    **dict.fromkeys(("DestinationServiceName", "DestinationServiceID", "LocalServiceAddress", "Mode"), str),
    "LocalServicePort": int,
    "Upstreams": ListOf(_UPSTREAM),
    "MeshGateway": _MESH_GATEWAY,
}

NODE: Schema = {
    **dict.fromkeys(("ID", "Node", "Address", "Datacenter"), str),
    **dict.fromkeys(("TaggedAddresses", "Meta"), MapOf(str)),
}
SERVICE: Schema = {
    **dict.fromkeys(("Kind", "ID", "Service", "Address"), str),
    "Tags": ListOf(str),
    "Meta": MapOf(str),
    "Port": int,
    "TaggedAddresses": MapOf({"Address": str, "Port": int}),
    "Weights": {"Passing": int, "Warning": int},
    "EnableTagOverride": bool,
    "Locality": {"Region": str, "Zone": str},
    "Proxy": _PROXY,
    "Connect": {"Native": bool},
}
CHECK: Schema = {
    **dict.fromkeys(("Node", "CheckID", "Name", "Status", "Notes", "Output", "ServiceID", "ServiceName", "Type"), str),
    "ServiceTags": ListOf(str),
}
HEALTH: Schema = {"Node": NODE, "Service": SERVICE, "Checks": ListOf(CHECK)}
CATALOG: Schema = {
    **{"NodeMeta" if name == "Meta" else name: kind for name, kind in NODE.items()},
    **{"ServiceName" if name == "Service" else f"Service{name}": kind for name, kind in SERVICE.items()},
}
