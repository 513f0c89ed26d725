"""The views that are served by a plain GET."""

from __future__ import annotations

from http import HTTPStatus

from starlette.exceptions import HTTPException

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.readers import ReaderProtocol
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.common.responses import read_response
from artemis.api.protocols.common.selection import (
    as_http_errors,
    read_selection,
    view_options,
    wait_for_read,
)
from artemis.api.protocols.common.views import View, Views
from artemis.api.protocols.views import prometheus, traefik
from artemis.api.service.discovery.routing import NO_RULE

LISTS = (
    # A canary is monitored even while it has no share.
    View("prometheus", prometheus.line, default_rule=NO_RULE),
    View(
        "traefik",
        traefik.line,
        before=b'{"http":{"services":{',
        frame=traefik.frame,
        after=b"}}}",
        empty=b"{}",
        names_imports=False,
    ),
)
_PROTOCOLS: dict[str, ReaderProtocol] = {"prometheus": "prometheus", "traefik": "traefik"}


async def serve_list(deps: Dependencies, views: Views, view: View, request: ApiRequest) -> ApiResponse:
    """Serve one of ``LISTS``. Raises ``HTTPException``."""
    selection = read_selection(deps, request.query, view.default_rule)
    scope = deps.layer.discovery.read_scope(request.principal, *selection.services or ())
    deps.readers.record(request, _PROTOCOLS[view.name], tuple(selection.services or ()) or None)
    options = view_options(deps, request)
    read = await wait_for_read(deps, options)
    imports = deps.layer.imports
    if not view.names_imports and (selection.regions or any(map(imports.region_named_by, selection.services or ()))):
        raise bad_request(f"{view.name} cannot name an imported service; set a failover policy for its ordinary name")
    with as_http_errors():
        if selection.services is None:
            selection = selection._replace(regions=imports.require("from", selection.regions), scope=scope)
            read = read.with_imports(imports.of_list(selection.regions, options.max_stale_ms, scope))
        else:
            read = read.with_imports(imports.of_services(selection.services, options.max_stale_ms))
    found = await views.find(request, view, selection, any_age=options.accepts_any_age(read.level))
    return found.response(read)


async def serve_members(deps: Dependencies, request: ApiRequest) -> ApiResponse:
    """List the members of the cluster as Prometheus targets. Raises ``HTTPException``."""
    read = await wait_for_read(deps, view_options(deps, request))
    members = deps.layer.catalog.members
    if not members:
        raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, "no member has announced its address yet")
    return read_response(read, prometheus.members(members.values()))
