"""``…/api/lost-services``: list the services with the finding ``service-lost``, and dismiss outages.

A service is lost when its last instance has expired or a check has removed it, or when the TTL checks of all its
instances have expired.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_number, read_parameters
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.common import (
    encode_cursor,
    read_cursor,
    read_flag,
    report,
    wait_for_read,
    write_context,
)
from artemis.api.protocols.admin.reports import DEFAULT_LIMIT
from artemis.api.protocols.common.bodies import parse_body, to_fields
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.outages.lost_services import DISMISSALS_MAX
from artemis.api.service.reports.inventory import ROWS_MAX
from artemis.model import canonical


class Dismissal(Struct, frozen=True, forbid_unknown_fields=True):
    """The services whose outage is expected: either `service_ids` or `prefix`."""

    service_ids: Annotated[tuple[str, ...], Meta(min_length=1, max_length=DISMISSALS_MAX)] | UnsetType = UNSET
    prefix: (
        Annotated[str, Meta(min_length=1, max_length=1024, description="All services that begin with this.")]
        | UnsetType
    ) = UNSET


async def lost_services(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List the lost services whose id contains ``text`` or is ``service``, the longest-lived first.

    With ``interrupted``, list the services whose last serving instance has failed instead.
    """
    names = ("text", "service", "team", "interrupted", "after", "limit", *READ_PARAMETERS)
    given = read_parameters(request.query, names)
    interrupted = read_flag(given, "interrupted")
    limit = read_number(given, "limit", DEFAULT_LIMIT, range(1, ROWS_MAX + 1))
    after = read_cursor(given)
    scope = deps.layer.discovery.read_scope(request.principal, given.get("service"))
    text, service_id = canonical(given.get("text")), canonical(given.get("service"))

    read = await wait_for_read(deps, request)
    team = canonical(given.get("team"))
    page, cursor = await deps.layer.losses.page(text, service_id, after, limit, scope, team, interrupted=interrupted)
    return report(request, read, {"services": list(map(to_fields, page)), "next": encode_cursor(cursor)})


async def dismiss(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Dismiss the outages of services, and respond with the ids of the ones that had an outage to dismiss."""
    body = await parse_body(request, deps.settings, Dismissal)
    call = write_context(deps, request)
    if body.service_ids is not UNSET and body.prefix is UNSET:
        dismissed = await deps.layer.losses.dismiss(call, body.service_ids)
    elif body.prefix is not UNSET and body.service_ids is UNSET:
        dismissed = await deps.layer.losses.dismiss_prefix(call, body.prefix)
    else:
        raise bad_request("body: must have either service_ids or prefix")
    return respond(deps.node, request, {"dismissed": dismissed}, "linearizable")
