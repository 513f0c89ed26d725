"""Predicts whether the cluster would deny a request, so that commands can skip optional ones.

A node logs and audits every denial. One that a command causes on the side, as for a hint, would look like a
misconfigured client or an attack.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal

import click

from artemis.api.programs.cli.api_client import connect_briefly, servers, timeout_s, token
from artemis.api.programs.cli.target import target
from artemis.errors import ArtemisError, Unavailable
from artemis.model import canonical
from artemis.regions.ids import plain_id

if TYPE_CHECKING:
    from artemis.client import ArtemisClient

WHOAMI_S_MAX = 1.0
WHOAMI_SHARE = 0.2
"""The part of the command's timeout that each request for its identity may take."""

_READERS = ("read", "register", "operate", "admin")
_RESPONSES = "artemis.whoami"

Row = Mapping[str, Any]


def is_denied(need: Literal["admin", "read", "read-all", "write-keys"], name: str | None = None) -> bool:
    """Whether the cluster is certain to deny the command's credentials a request.

    ``name`` is a service for ``read``, and a key or prefix for ``write-keys``. ``read-all`` excludes tokens that may
    read only some services. Raises ``Unavailable`` if no node responds.
    """
    if token() is None and target().cert is None:
        return False
    # Ask without the token first. A node that does not enforce access ignores an invalid token, except in ``whoami``.
    anonymous = _whoami(with_token=False)
    if anonymous is None or (anonymous["access"] != "enforce" and need != "admin"):
        return False
    identity = _whoami(with_token=True)
    if identity is None:
        return False
    if need == "admin" or identity["right"] == "admin":
        return bool(identity["right"] != "admin")
    tokens = identity["tokens"]
    if need == "write-keys":
        return not any((name or "").startswith(tuple(each.get("write_keys", ()))) for each in tokens)
    readers = [each for each in tokens if each["right"] in _READERS]
    if not readers:
        return identity["right"] not in _READERS  # the permission of the caller's address
    if any(not each.get("read_services") for each in readers):
        return False
    return need == "read-all" or (name is not None and not any(_may_read(each, name) for each in readers))


def write_prefixes() -> list[str]:
    """The prefixes of the keys that the command's tokens may write, even if the cluster only warns of others.

    Returns ``[""]`` if no limit is known. Raises ``Unavailable`` if no node responds.
    """
    if token() is None and target().cert is None:
        return [""]
    anonymous = _whoami(with_token=False)
    identity = None if anonymous is None or anonymous["access"] == "off" else _whoami(with_token=True)
    if identity is None or identity["right"] == "admin":
        return [""]
    return [prefix for each in identity["tokens"] for prefix in each.get("write_keys", ())] or [""]


def skip_denied_discovery(client: ArtemisClient) -> None:
    """Keep a client for keys or locks from asking for the other members, if its token lacks the read permission."""
    from artemis.client.base import nodes_of
    from artemis.client.connection.nodes import DISCOVERY_BELOW_NODES

    with suppress(Unavailable):  # the client needs the other members most when its own do not respond
        if len(servers()) < DISCOVERY_BELOW_NODES and is_denied("read"):
            nodes_of(client).disable_discovery()


def cluster_name() -> str | None:
    """The name of the command's cluster, or None if it cannot be found out now."""
    with suppress(Unavailable):
        return target().cluster or (_whoami(with_token=False) or {}).get("cluster")
    return None


def _may_read(limited_token: Row, service: str) -> bool:
    service = canonical(service)
    prefixes = (*limited_token["read_services"], *limited_token["services"])
    return service.startswith(prefixes) or not {service, plain_id(service)}.isdisjoint(
        limited_token.get("exact_services", ())
    )


def _whoami(*, with_token: bool) -> Row | None:
    """Return the response of ``/api/whoami``, which is requested once per command. None if it is an error."""
    responses: dict[bool, Row | None] = click.get_current_context().meta.setdefault(_RESPONSES, {})
    if with_token not in responses:
        try:
            with connect_briefly(min(WHOAMI_S_MAX, WHOAMI_SHARE * timeout_s()), with_token=with_token) as client:
                responses[with_token] = client.request("/api/whoami").content
        except Unavailable:
            raise
        except ArtemisError:  # such as an invalid token
            responses[with_token] = None
    return responses[with_token]
