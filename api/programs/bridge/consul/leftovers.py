"""Finds what would stop working without Consul's agents, as far as the servers' API shows it.

The catalog has the type and the last output of an agent's check, but not its definition. The target of a probe is
therefore taken from its output.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import TypeVar

from msgspec import Struct, field

from artemis.api.common.text import shown
from artemis.api.programs.bridge.consul.catalog import LIST_TIMEOUT_S, is_filtered
from artemis.api.programs.bridge.consul.originals import CheckJson, NodeJson
from artemis.api.programs.bridge.http import BODY_BYTES_MAX, Http, Response
from artemis.api.programs.mirror.registry import Registry
from artemis.client import AsyncArtemisClient
from artemis.errors import ArtemisError
from artemis.model import canonical

NAMED_MAX = 20
"""How many items of each kind are named. The rest is counted."""
META_SHOWN_MAX = 8

T = TypeVar("T")

Declared = Mapping[tuple[str, str], Mapping[str, str]]
"""The metadata of each host that is declared in Artemis, by its canonical name and its address."""

_RUN_BY_MEMBERS = ("http", "tcp", "grpc", "ttl", "maintenance", "session")
"""The types of checks that need no agent."""
_BUILT_IN = ("serfHealth", "_node_maintenance", "_service_maintenance:")
_OTHER_METHOD = re.compile(r'(?:HTTP )?(POST|PUT|PATCH|DELETE|OPTIONS) "?https?://', re.IGNORECASE)
_TARGET = re.compile(
    r"""(?:HTTP\ \w+\ https?://(?:[^/\s]*@)?  # an HTTP check that got a response
    |\w+\ "?https?://(?:[^/\s]*@)?            # one that got none, in the words of Go's client
    |TCP(?:\+TLS)?\ connect\ |dial\ tcp\ |gRPC\ check\ )
    (?P<host>\[[^\]]+\]|[^\s:/"]*)(?::(?P<port>\d+))?""",
    re.VERBOSE,
)


class _Check(CheckJson):
    output: str = ""


class _Query(Struct, rename="pascal", gc=False):
    id: str = field(name="ID")
    name: str = ""


async def find_leftovers(
    http: Http,
    selects: Callable[[str], bool] | None,
    nodes_in_use: Container[str],
    declared: Declared,
) -> list[str]:
    """Describe what needs an agent or Consul itself. Raises ``SourceError``.

    ``selects``: whether a service is being moved, or None if all are. ``nodes_in_use``: the names of the nodes with
    such a service.
    """
    responses = [await _get(http, path) for path in ("/v1/health/state/any", "/v1/catalog/nodes", "/v1/query")]
    checks = _decoded(responses[0], _Check)
    with_agent = {check.node for check in checks if check.id == "serfHealth"}
    nodes = [node for node in _decoded(responses[1], NodeJson) if node.node in with_agent]
    if selects is not None:
        nodes = [node for node in nodes if node.node in nodes_in_use]
        checks = [
            each
            for each in checks
            if (selects(canonical(each.service_name)) if each.service_name else each.node in nodes_in_use)
        ]
    losses = [_loss(node, declared) for node in sorted(nodes, key=lambda node: node.node)]

    found = [
        *_bounded("checks need an agent", _agent_checks(checks, with_agent)),
        *_bounded("checks probe a loopback address", _loopback_checks(checks)),
        *_bounded("nodes lose their names or metadata", list(filter(None, losses))),
        *_bounded("prepared queries have no counterpart", _queries(_decoded(responses[2], _Query))),
    ]
    if any(response.status != 200 or is_filtered(response) for response in responses):
        found.append("Consul hides some checks, nodes or prepared queries from the token, so there may be more")
    return found


async def declared_hosts(client: AsyncArtemisClient) -> Declared:
    """The declared hosts. Empty if the node is unavailable, or refuses the token."""
    found: dict[tuple[str, str], Mapping[str, str]] = {}
    with suppress(ArtemisError):
        async for host in Registry(client).rows("hosts"):
            found[canonical(host["name"]), host["address"]] = host["metadata"]
    return found


async def _get(http: Http, path: str) -> Response:
    return await http.request("GET", path, accept=(403, 404), bytes_max=BODY_BYTES_MAX, timeout_s=LIST_TIMEOUT_S)


def _decoded(response: Response, row: type[T]) -> list[T]:
    if response.status != 200:
        return []
    rows: list[T] | None = response.decode(list[row] | None)  # type: ignore[arg-type,valid-type]
    return rows or []


def _bounded(of_the_rest: str, texts: Sequence[str]) -> Iterator[str]:
    if len(texts) <= NAMED_MAX + 1:  # a summary of one item would save nothing
        yield from texts
    else:
        yield from texts[:NAMED_MAX]
        yield f"{len(texts) - NAMED_MAX} further {of_the_rest}"


def _name(check: _Check) -> str:
    of_service = f" of the service {shown(check.service_name)}" if check.service_name else ""
    return f"{shown(check.id)}{of_service} on {shown(check.node)}"


def _agent_checks(checks: Sequence[_Check], nodes_with_agent: Container[str]) -> list[str]:
    found = []
    for check in checks:
        if check.type in ("", "http") and (match := _OTHER_METHOD.match(check.output)):
            found.append(f"the check {_name(check)} uses {match[1].upper()}; use GET or HEAD, or a TTL check")
        elif check.type and check.type not in _RUN_BY_MEMBERS:
            found.append(f"the {check.type[:20]} check {_name(check)} needs an agent; replace it with a TTL check")
        elif not check.type and check.node in nodes_with_agent and not _is_recognized(check):
            # Consul before 1.6 sends no type at all, and 1.7 none for a node's checks from the agent's files.
            found.append(f"the check {_name(check)} may be a script; if so, replace it with a TTL check")
    return sorted(found)


def _is_recognized(check: _Check) -> bool:
    """Whether the id or the output of a check shows that it is no script."""
    return check.id.startswith(_BUILT_IN) or _TARGET.match(check.output[:2_048]) is not None


def _loopback_checks(checks: Sequence[_Check]) -> list[str]:
    found = []
    for check in checks:
        if check.type in ("", "http", "tcp", "grpc") and (target := loopback_target(check.output)) is not None:
            found.append(
                f"the check {_name(check)} probes {target}; members probe that port at the host's address, which fails"
                " if it listens only on loopback"
            )
    return sorted(found)


def loopback_target(output: str) -> str | None:
    """The host and port that the output of a probe names, if that is a loopback address.

    Nothing else of the output is returned, because it may contain a password or a response.
    """
    match = _TARGET.match(output[:2_048])
    if match is None:
        return None
    host = match["host"].lower()
    try:
        address = ip_address(host.strip("[]"))
        is_local = address.is_loopback or address.is_unspecified
    except ValueError:
        is_local = host.removesuffix(".") in ("", "localhost", "ip6-localhost", "localhost.localdomain")
    if not is_local:
        return None
    host = host or "localhost"
    return f"{host}:{match['port']}" if match["port"] else host


def _loss(node: NodeJson, declared: Declared) -> str | None:
    """Describe what the node of an agent would lose, if anything."""
    kept = declared.get((canonical(node.node), node.address))
    # Agents add the entries that begin with ``consul-`` themselves.
    own = {key: value for key, value in (node.meta or {}).items() if not key.startswith("consul-")}
    meta = [f"{key}={value}" for key, value in sorted(own.items()) if (kept or {}).get(key) != value]
    listed = ", ".join(map(shown, meta[:META_SHOWN_MAX])) + (", …" if meta[META_SHOWN_MAX:] else "")
    if kept is not None:
        return f"the node {shown(node.node)} is declared without its metadata {listed}" if meta else None
    return (
        f"the node {shown(node.node)} at {shown(node.address)} loses its name"
        f"{f' and its metadata {listed}' if meta else ''}, unless you run `artemis host declare`"
    )


def _queries(queries: Sequence[_Query]) -> list[str]:
    return sorted(f"the prepared query {shown(query.name or query.id)} has no counterpart" for query in queries)
