"""Handlers of the instance lists that Prometheus and Traefik poll with GET."""

from __future__ import annotations

from collections.abc import Hashable
from functools import partial
from http import HTTPStatus

from starlette.exceptions import HTTPException

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request, with_status
from artemis.api.http.options import option_named
from artemis.api.http.readers import ReaderProtocol
from artemis.api.http.requests import ApiRequest
from artemis.api.http.response_cache import Content, SharedList
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.common.responses import basis_of, body_response, read_response
from artemis.api.protocols.common.selection import Selection, read_selection, view_options, wait_for_read
from artemis.api.protocols.common.views import View, Views
from artemis.api.protocols.views import prometheus
from artemis.errors import InvalidInput, Unavailable


class ListRoute:
    """The handler of one view. Its readers are listed under ``protocol``."""

    def __init__(self, deps: Dependencies, views: Views, view: View, protocol: ReaderProtocol) -> None:
        self._deps = deps
        self._views = views
        self._view = view
        self._protocol = protocol

    async def serve(self, request: ApiRequest) -> ApiResponse:
        """Raises ``HTTPException``."""
        deps, view, imports = self._deps, self._view, self._deps.layer.imports
        selection = request.parsed(self._selection)
        services, regions = selection.services, selection.regions
        scope = deps.layer.discovery.read_scope(request.principal, *services or ())
        record = partial(deps.readers.record, request, self._protocol, services)
        record()
        options = view_options(deps, request)
        read = await wait_for_read(deps, options)
        if not view.names_imports and (regions or any(map(imports.region_named_by, services or ()))):
            raise bad_request(
                f"{view.name} cannot name an imported service; set a failover policy for its ordinary name"
            )
        try:
            if services is None:
                regions = imports.require("from", regions) if regions else ()
                read = read.with_imports(imports.of_list(regions, options.max_stale_ms, scope))
            else:
                read, scope = read.with_imports(imports.of_services(services, options.max_stale_ms)), None
        except InvalidInput as exc:  # a view must not report an error with HTTP 200
            raise with_status(HTTPStatus.BAD_REQUEST, exc) from exc
        except Unavailable as exc:
            raise with_status(HTTPStatus.SERVICE_UNAVAILABLE, exc) from exc

        shared = None
        if services is None and selection.wanted is None and selection.rule == view.default_rule:
            shared = SharedList(regions, not regions, scope, options.accepts_any_age(read.level))
        content = Content(
            (view.name, request.parsed(_filters) if shared is None else selection.healthy, regions, scope),
            lambda: self._version(selection),
            lambda: self._views.joined(view, selection._replace(regions=regions, scope=scope)),
            shared,
        )
        failover = partial(imports.in_failover, scope) if services is None else partial(imports.of_services, services)
        basis = basis_of(deps, options, read, failover, record, content)
        found = await deps.responses.get(content, gzip=request.summary.accepts_gzip)
        response = body_response(read, found)
        if not found.imports:  # an outdated list has the imports of its own time
            response.basis = basis
        return response

    def _selection(self, request: ApiRequest) -> Selection:
        return read_selection(self._deps, request.query, self._view.default_rule)

    def _version(self, selection: Selection) -> Hashable:
        catalog = self._deps.layer.catalog
        version: Hashable
        if selection.services is None:
            version = catalog.list_version(selection.regions)
        else:
            version = tuple(map(catalog.service_version, selection.services))
        return version if selection.wanted is None else (version, catalog.regions_version)


def _filters(request: ApiRequest) -> Hashable:
    """The parameters that select what a list shows."""
    return tuple([pair for pair in request.query if option_named(pair[0]) is None])


async def serve_members(deps: Dependencies, request: ApiRequest) -> ApiResponse:
    """List the members of the cluster as Prometheus targets. Raises ``HTTPException``."""
    read = await wait_for_read(deps, view_options(deps, request))
    members = deps.layer.catalog.members
    if not members:
        raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, "no member has announced its address yet")
    return read_response(read, prometheus.members(members.values()))
