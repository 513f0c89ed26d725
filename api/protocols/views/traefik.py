"""Traefik's HTTP provider: services and their servers. Routers are left to the user.

Traefik rejects a whole configuration for one unknown field or an empty ``services``, and keeps the old one. It parses
JSON as YAML, which restricts characters and the length of keys. It reloads when the hash of the response changes.
"""

from __future__ import annotations

import re

import orjson

from artemis.api.protocols.common.targets import JSON_LINE
from artemis.api.protocols.common.views import View
from artemis.api.service.discovery.routing import Endpoint

PROVIDER = "@"
"""Separates a service name from its provider, so a name must not contain it."""

NAME_BYTES_MAX = 1_000
"""YAML limits a key to 1,024 characters."""
_NOT_IN_YAML = re.compile("[\x7f-\x9f\u2028\u2029\ufeff\ufffe\uffff]")
"""Characters that JSON allows unescaped, but that must be escaped for Traefik's YAML parser."""


def line(endpoint: Endpoint) -> bytes:
    """Encode one server."""
    server: dict[str, object] = {"url": f"{endpoint.scheme}://{endpoint.address}"}
    if endpoint.weight != 1:
        server["weight"] = endpoint.weight
    return JSON_LINE % orjson.dumps(server)


def frame(name: str) -> tuple[bytes, bytes] | None:
    """The bytes around the servers of a service, or None if Traefik cannot accept its name.

    A service without servers is still listed, so that Traefik responds with 503.
    """
    quoted = _NOT_IN_YAML.sub(lambda found: f"\\u{ord(found[0]):04x}", orjson.dumps(name).decode()).encode()
    if PROVIDER in name or len(quoted) > NAME_BYTES_MAX:
        return None
    return b'%b:{"loadBalancer":{"servers":[' % quoted, b"]}}"


VIEW = View(
    "traefik", line, before=b'{"http":{"services":{', frame=frame, after=b"}}}", empty=b"{}", names_imports=False
)
