"""The defaults of an instance that runs on this machine, for the client and for ``artemis run``."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from typing import Any
from urllib.parse import urlsplit
from zlib import crc32

import msgspec

from artemis.catalog.worker_ids import worker_instance
from artemis.client.variables import read_variable
from artemis.common.text import url_host
from artemis.errors import InvalidInput
from artemis.model import Instance

PORT_MAX = 65_535
_FIELD_TYPES = {field.name: field.type for field in msgspec.structs.fields(Instance)}
_DEFAULT_PORTS = {"http": 80, "https": 443}
_URL = re.compile(
    r"([a-z][a-z0-9+.-]*)://(?:[^/?#]*@)?(?:\[([^]/?#@]*)\]|([^]\[:/?#@]*))(?::([0-9]{0,5}))?(?:[/?#].*)?", re.I | re.S
)
_LABEL = r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?"
_HOST_NAME = re.compile(rf"(?=.{{1,253}}\Z)(?:{_LABEL}\.)*(?![0-9]+\Z){_LABEL}", re.I | re.A)


def local_instance(nodes: Sequence[str], service_id: str, fields: Mapping[str, Any]) -> Instance:
    """Build an instance from ``fields`` and defaults.

    ``nodes`` are the URLs of the cluster. Raises ``InvalidInput``.
    """
    given = _checked({"service_id": service_id, **{name: value for name, value in fields.items() if value is not None}})
    url = given.get("url")
    try:
        parts = urlsplit(url or "")
        port = given.get("port") or parts.port or 0
    except ValueError as exc:
        raise InvalidInput("url", f"is invalid: {exc}") from None
    host_name = socket.gethostname()
    has_address = bool(port or url)

    ip = given.get("ip", "").removeprefix("[").removesuffix("]")
    if (":" in ip or "/" in ip) and not is_ip(ip):
        raise InvalidInput("ip", f"must be an address without scheme or port, not {given['ip']!r}")
    if not ip and url is None:
        ip = local_address(nodes) or ""
        if not ip and has_address:
            raise InvalidInput("ip", "is required, because neither a node's name nor this machine's resolves to one")
    elif not ip and re.fullmatch(r"[\d.]+|.*:.*", parts.hostname or ""):
        ip = parts.hostname

    host = url_host(ip)
    defaults = {
        "region_id": None if "region_id" in given else read_variable("ARTEMIS_REGION"),
        "zone_id": None if "zone_id" in given else read_variable("ARTEMIS_ZONE"),
        "instance_id": port_id(port) if has_address else host_name,
        "url": f"{given.get('protocol', 'http')}://{host}:{port}/"
        if has_address
        else f"process://{host or host_name}/",
        "status": "up",
    }
    instance = Instance(**{**defaults, **given, "ip": ip, "port": port})
    if "instance_id" in given:
        return instance
    if has_address:
        return instance.replace(instance_id=_address_id(instance)) if given.get("ip") or url else instance
    # Without a port, the processes of one machine would share an id, so add the process id. Pulling out (draining) the
    # instance id ``host_name`` still covers all of them.
    return worker_instance(instance, os.getpid())


def port_id(port: int) -> str:
    """The default id of a server whose address the user has not given. It stays the same if that address changes."""
    return f"{socket.gethostname()}-{port}"


def _address_id(instance: Instance) -> str:
    """The default id for a given address. One machine may run programs at several addresses with the same port.

    Pull-outs name these ids, so the same address must give the same id in every release.
    """
    url = _URL.fullmatch(instance.url or "")
    scheme, bracketed, named, url_port = url.groups("") if url else ("", "", "", "")
    host = _host(instance.ip or "") or _host(bracketed or named)
    if host is None:  # such as a Unix socket. The URL may contain a password, so it is not shown
        return f"{socket.gethostname()}-{crc32(os.fsencode(instance.url or '')):08x}-{instance.port}"
    port = instance.port or int(url_port or _DEFAULT_PORTS.get(scheme.lower(), 0))
    return f"{socket.gethostname()}-{host}-{port}"


def _host(text: str) -> str | None:
    """An IP address in its usual spelling, or a host name without a final dot. None for any other text."""
    text = text.strip().removesuffix(".")
    try:
        address = ip_address(text)
    except ValueError:
        return text if _HOST_NAME.fullmatch(text) else None
    return None if isinstance(address, IPv6Address) and address.scope_id else str(address)


def _checked(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Validate the fields now, because a registration in the background could only log that they were refused."""
    checked = {}
    for name, value in fields.items():
        if name not in _FIELD_TYPES:
            raise InvalidInput(name, f"is not a field of an instance; those are {', '.join(_FIELD_TYPES)}")
        try:
            checked[name] = msgspec.convert(value, _FIELD_TYPES[name])
        except msgspec.ValidationError as exc:
            raise InvalidInput(name, str(exc)) from None
        if name in ("service_id", "instance_id", "url") and not value.strip():
            raise InvalidInput(name, "must not be empty")
    if not 0 < checked.get("port", 1) <= PORT_MAX:
        raise InvalidInput("port", f"must be from 1 to {PORT_MAX}, not {checked['port']}")
    return checked


def is_ip(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def local_address(nodes: Sequence[str]) -> str | None:
    """Return the local IP address on the route to the cluster, or None. Connecting a UDP socket sends nothing."""
    for node in nodes:
        with suppress(OSError, ValueError):  # the name of a node that is down may not resolve
            parts = urlsplit(node)
            family, _, _, _, address = socket.getaddrinfo(parts.hostname, parts.port or 80, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(address)
                return str(probe.getsockname()[0])
    # In containers, the DNS names of stopped nodes do not resolve, but our own host name gives the container's address.
    with suppress(OSError, ValueError):
        for *_, address in socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_DGRAM):
            found = ip_address(address[0])
            if not (found.is_loopback or found.is_link_local):
                return str(found)
    return None
