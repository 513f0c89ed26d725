"""Traefik's HTTP provider: services with their servers. Routers are the user's.

Traefik refuses a whole configuration for one unknown field or an empty ``services``, and goes on with the old one. It
reads JSON as YAML, which has rules of its own for characters and long names. It reloads when a hash of the answer
changes.
"""

from __future__ import annotations

import re

import orjson

from artemis.api.protocols.common.targets import JSON_LINE, Target

PROVIDER = "@"
"""Stands between a service and its provider, so no service may have it in its name."""

NAME_BYTES_MAX = 1_000
"""In YAML, a name ends within 1,024 characters."""
_NOT_IN_YAML = re.compile("[\x7f-\x9f\u2028\u2029\ufeff\ufffe\uffff]")
"""Control characters and line breaks that JSON allows."""


def line(target: Target) -> bytes:
    """One server."""
    server: dict[str, object] = {"url": f"{target.scheme}://{target.address}"}
    if target.weight != 1:
        server["weight"] = target.weight
    return JSON_LINE % orjson.dumps(server)


def frame(name: str) -> tuple[bytes, bytes] | None:
    """What stands around the servers of a service. Without servers it is still known to Traefik, and answers 503."""
    quoted = _NOT_IN_YAML.sub(lambda found: f"\\u{ord(found[0]):04x}", orjson.dumps(name).decode()).encode()
    if PROVIDER in name or len(quoted) > NAME_BYTES_MAX:
        return None
    return b'%b:{"loadBalancer":{"servers":[' % quoted, b"]}}"
