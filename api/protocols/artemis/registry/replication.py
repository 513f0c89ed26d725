"""The replication paths of the earlier servers (``java-http.md`` 1.2 and 8.4, ``rust-http.md`` 3.1).

Nodes of those servers sent each other changes here. Now a write that comes in is ordered in the log like any other. A
heartbeat does not restore a missing instance. Clusters of old and new nodes are not supported.

Regions are checked, zones are not: a node forwarded the instances of all zones.
"""

from __future__ import annotations

from http import HTTPStatus

from starlette.exceptions import HTTPException

from artemis.api.http.cache import joined_by_turn
from artemis.api.http.context import HandlerContext
from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, Refusal
from artemis.api.http.routing import Handler
from artemis.errors import Unavailable

MARK = b"x-artemis-replication"


class ReplicationRoutes:
    """Handlers of the replication plane. They raise ``HTTPException`` for requests that cannot be read.

    ``marked``: writes need the header ``X-Artemis-Replication`` with any value, and the list of services needs no
    region, as on the earlier Rust server. The header prevents mistakes; it does not protect.
    """

    def __init__(self, context: HandlerContext, *, marked: bool) -> None:
        self._context = context
        self._marked = marked

    def write(self, handler: Handler) -> Handler:
        """Wrap a handler of ``RegistryRoutes``, so that it requires the header if ``marked``."""

        async def marked(request: ApiRequest) -> ApiResponse:
            await self._require_mark(request)
            return await handler(request)

        return marked if self._marked else handler

    async def services(self, request: ApiRequest) -> ApiResponse:
        """Every service of one revision, with all its instances."""
        context = self._context
        body = await context.place(request)
        if request.method == "GET" and body.region_id is None and not self._marked:
            raise bad_request("regionId: is required as a query parameter")
        try:
            status, level = await context.consistency.reach(context.options.read(request))
        except Unavailable as exc:
            raise context.refusal(exc, "registry") from exc
        registry = context.node.registry
        # On the earlier Rust server, a request without a region meant all regions.
        misplaced = None if body.region_id is None and self._marked else context.misplaced_region(body.region_id)
        if misplaced is not None:
            raise Refusal("no-permission", misplaced)
        revision, dialect = registry.revision, request.dialect
        fragments = await joined_by_turn(context.services.many(dialect.listed_service, registry.services()))
        first, *rest = dialect.listed(fragments)
        return ApiResponse(first, "success", status, revision, level, rest=rest)

    async def _require_mark(self, request: ApiRequest) -> None:
        if any(name == MARK for name, _ in request.scope["headers"]):
            return
        # Errors of the body come first, as on the earlier server.
        await self._context.written(request)
        raise HTTPException(HTTPStatus.BAD_REQUEST, "")
