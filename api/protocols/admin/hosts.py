"""``…/api/hosts``: the Consul nodes that stand for hosts: their declarations and maintenance mode."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.options import READ_PARAMETERS, read_number, read_parameters
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.common import report, wait_for_read, write_context
from artemis.api.protocols.common.bodies import Fields, parse_body, to_fields
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects import DataMap
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.consul.declarations import DeclaredHost
from artemis.api.service.reports.inventory import ROWS_MAX


class HostName(Struct, frozen=True, forbid_unknown_fields=True):
    name: Annotated[str, Meta(description="The name of the Consul node.")]


class NewHost(HostName, frozen=True, forbid_unknown_fields=True):
    """If the Consul node already exists, omitted fields keep their values."""

    address: Annotated[str | None, Meta(description="The IP address from which the host calls.")] = None
    metadata: Annotated[dict[str, str] | None, Meta(description="Replaces the metadata of the node.")] = None


def _fields(host: DeclaredHost) -> Fields:
    return {**to_fields(host), "metadata": DataMap(host.metadata)}  # a dialect must not respell these keys


async def list_hosts(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List the declared hosts by name."""
    given = read_parameters(request.query, ("after", "limit", *READ_PARAMETERS))
    limit = read_number(given, "limit", ROWS_MAX, range(1, ROWS_MAX + 1))

    read = await wait_for_read(deps, request)
    page, cursor = deps.layer.consul.declarations.page(given.get("after", ""), limit)
    return report(request, read, {"hosts": list(map(_fields, page)), "next": cursor})


async def declare(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Declare that a node is the host with its address."""
    body = await parse_body(request, deps.settings, NewHost)
    call, declarations = write_context(deps, request), deps.layer.consul.declarations
    former_address = await declarations.declare(call, body.name, body.address, body.metadata)
    host = declarations.get(body.name)
    fields: Fields = {} if host is None else {"host": _fields(host)}
    if former_address is not None:
        fields["former_address"] = former_address
    return respond(deps.node, request, fields)


async def undeclare(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """End a declaration."""
    body = await parse_body(request, deps.settings, HostName)
    await deps.layer.consul.declarations.undeclare(write_context(deps, request), body.name)
    return respond(deps.node, request, {})


async def end_maintenance(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """End the maintenance mode of a host."""
    body = await parse_body(request, deps.settings, HostName)
    await deps.layer.consul.declarations.end_maintenance(write_context(deps, request), body.name)
    return respond(deps.node, request, {})
