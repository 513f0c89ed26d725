"""The replication routes of the Java and Rust servers (``java-http.md`` 1.2 and 8.4, ``rust-http.md`` 3.1).

Those servers used these routes to replicate changes between nodes. Here they are ordinary writes to the Raft log, and a
heartbeat does not restore a missing instance. A cluster cannot include Java or Rust servers.

An instance's region is validated but its zone is not, because those servers forwarded the instances of all zones.
"""

from __future__ import annotations

from http import HTTPStatus

from starlette.exceptions import HTTPException

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.responses import ApiResponse
from artemis.api.http.routing import Handler
from artemis.api.protocols.artemis.discovery.routes import services_response
from artemis.api.protocols.common.responses import refusal_for
from artemis.api.protocols.dialects.parsing import DialectRequest, parse_scope, parse_write
from artemis.errors import Unavailable

MARK = b"x-artemis-replication"


class ReplicationRoutes:
    """The replication handlers. They raise ``HTTPException`` for malformed requests.

    ``marked``: as on the Rust server, writes require the header ``X-Artemis-Replication`` with any value, and the list
    of services requires no region. The header prevents mistakes; it is no access control.
    """

    def __init__(self, deps: Dependencies, *, marked: bool) -> None:
        self._deps = deps
        self._marked = marked

    def write(self, handler: Handler) -> Handler:
        """Wrap a handler of ``RegistryRoutes``, so that it requires the header if ``marked``."""

        async def marked(request: DialectRequest) -> ApiResponse:
            await self._require_mark(request)
            return await handler(request)

        return marked if self._marked else handler

    async def services(self, request: DialectRequest) -> ApiResponse:
        """List every service at one revision."""
        deps = self._deps
        body = await parse_scope(request, deps.settings)
        if request.method == "GET" and body.region_id is None and not self._marked:
            raise bad_request("regionId: is required as a query parameter")
        try:
            read, services, _ = await deps.layer.discovery.list_services(deps.options.read(request))
        except Unavailable as exc:
            raise refusal_for(deps, exc, "registry") from exc
        # On the Rust server, a request without a region meant all regions.
        if body.region_id is not None or not self._marked:
            deps.layer.discovery.check_region(body.region_id)
        batches = deps.service_cache.many(request.dialect.listed_service, services)
        return await services_response(read, request.dialect, batches)

    async def _require_mark(self, request: DialectRequest) -> None:
        if MARK in request.raw_headers:
            return
        # As on the Rust server, a malformed body is reported in preference to the missing header.
        await parse_write(request, self._deps.settings)
        raise HTTPException(HTTPStatus.BAD_REQUEST, "")
