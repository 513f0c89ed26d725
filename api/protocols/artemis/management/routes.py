"""Handlers of the management API of the Java server (``management.md``).

Queries have the same consistency as lookups. A request that fails validation gets HTTP 200 with ``bad-request``.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from functools import partial

import msgspec
import orjson

from artemis.api.common.errors import Rejected
from artemis.api.common.integers import INT64_MAX
from artemis.api.http.cache import join_batches
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import call_context
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, Code, Headers
from artemis.api.http.routing import GET_OR_POST, POST
from artemis.api.protocols.artemis.management.bodies import author, integer, read, read_query, text
from artemis.api.protocols.artemis.management.mutations import MUTATIONS, EditScope, Mutation
from artemis.api.protocols.artemis.management.queries import LIST_QUERIES, QUERIES, ListQuery, ValueQuery
from artemis.api.protocols.artemis.management.rows import Row, routed_group
from artemis.api.protocols.artemis.management.services import encoded_service, encoded_services
from artemis.api.protocols.common.responses import read_response
from artemis.api.protocols.common.routing import RouteSpec
from artemis.api.protocols.dialects import DialectPolicy, ResponseKind, in_pieces
from artemis.api.protocols.dialects.java import JAVA, Java, response_status
from artemis.api.protocols.dialects.lenient_json import JsonObject
from artemis.api.service import operations
from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer
from artemis.api.service.traffic.edit_limits import ITEMS_MAX
from artemis.model import canonical
from artemis.traffic.edits import Edit
from artemis.traffic.routing import Routing

NO_SERVICE_ID = "Request is null or request.servcieId is null."
"""The message of the Java server, including its typo."""
LOG_COMPLETE_SINCE = b"x-artemis-log-complete-since"
"""Header with the time of the newest row that the operation log has dropped (milliseconds since 1970), or 0."""
_IDS = frozenset(("groupId", "routeRuleId", "routeRuleGroupId"))


Find = Callable[[JsonObject, CatalogReads], Awaitable[Row]]
"""Computes the fields of a response. Raises ``Rejected``."""


class EncodedRows(msgspec.Struct, frozen=True):
    """A long list as pieces of JSON. They are never joined, because 100,000 rows are 20 MB."""

    json: list[bytes]


class _PathDialect(Java):
    """The response format of one route, whose error responses have the same fields as its successful ones."""

    def __init__(self, empty: Row) -> None:
        """``empty``: the fields of an error response."""
        self._empty = empty

    def encode_error(self, kind: ResponseKind, code: Code, message: str) -> bytes:
        return _encoded(self._empty, code, message)


def _dialects(empty: Row) -> DialectPolicy:
    dialect = _PathDialect(empty)
    return DialectPolicy(dialect, dialect)


class ManagementRoutes:
    """The management handlers. They raise ``ArtemisError``, and ``HTTPException`` for malformed requests."""

    def __init__(self, deps: Dependencies) -> None:
        self._deps = deps

    def specs(self) -> Iterator[RouteSpec]:
        """Yield the routes below ``management``."""
        for mutation in MUTATIONS:
            operation = operations.management_change(mutation.path.rpartition("/")[2])
            handler = partial(self._mutate, mutation)
            yield RouteSpec(POST, f"/{mutation.path}", handler, operation, root_dialects=_dialects({}))
        for value in QUERIES:
            yield self._query_spec(value.path, {value.field: value.otherwise}, partial(_value, value))
        for rows in LIST_QUERIES:
            yield self._query_spec(rows.path, {rows.field: None}, partial(_rows, rows), rows.limited_as, get=rows.get)
        yield self._query_spec("services", {"services": None, "version": 0}, self._services, "get-services", get=True)
        yield self._query_spec("service", {"groups": None, "service": None}, self._service)

    def _query_spec(
        self, path: str, empty: Row, find: Find, rate_limit: str | None = None, *, get: bool = False
    ) -> RouteSpec:
        """The route of a query. ``empty``: the fields of its error responses. ``get``: allow GET besides POST."""
        operation = operations.management_query(path.rpartition("/")[2], rate_limit=rate_limit)
        methods = GET_OR_POST if get else POST
        return RouteSpec(methods, f"/{path}", partial(self._query, find), operation, root_dialects=_dialects(empty))

    async def _mutate(self, mutation: Mutation, request: ApiRequest) -> ApiResponse:
        options = self._deps.options.write(request)
        if options.expected_revision is not None:
            raise bad_request("If-Match, If-None-Match: the management plane has no conditions")
        body = await self._read(request)
        call, traffic = call_context(request, options), self._deps.layer.traffic

        def plan(routing: Routing) -> Iterable[Edit]:
            return mutation.edits(body, EditScope(routing, self._deps.settings.region_id))

        try:
            by = author(body, request.address, self._deps.layer.clock.now_ms(), audited=mutation.audited)
            revision = await traffic.edit(call, plan, by, (mutation.path, body.values), reads_rows=mutation.by_id)
        except Rejected as exc:
            raise Rejected(f"{mutation.failure}{exc}") from exc
        return ApiResponse(_encoded({}), "success", self._deps.node.status(), revision, "linearizable")

    async def _query(self, find: Find, request: ApiRequest) -> ApiResponse:
        options = self._deps.options.read(request)
        body = await self._read(request)
        state = await self._deps.layer.consistency.wait(options)
        catalog = self._deps.layer.catalog
        complete_since_ms = catalog.traffic.log.complete_since_ms
        found = await find(body, catalog)
        headers: Headers = [(LOG_COMPLETE_SINCE, b"%d" % complete_since_ms)] if "logs" in found else []
        return read_response(state, *_pieces(found), headers=headers)

    async def _services(self, body: JsonObject, catalog: CatalogReads) -> Row:
        first, last = _range(body)
        views = (await self._deps.layer.discovery.services_with_pulled_out(scope=None))[first:last]
        found = await join_batches(encoded_services(catalog, views, self._deps.layer.clock))
        return {"services": EncodedRows(found), "version": self._deps.layer.clock.now_ms()}

    async def _service(self, body: JsonObject, catalog: CatalogReads) -> Row:
        service_id = text(body, "serviceId")
        if not service_id:
            raise Rejected(NO_SERVICE_ID)
        groups = [
            shown
            for group in catalog.traffic.routing.groups.of_service(canonical(service_id))
            if (shown := routed_group(group)) is not None
        ]
        view = catalog.whole_service(service_id)
        if view is None:
            return {"groups": groups, "service": orjson.Fragment(JAVA.unknown_service(service_id))}
        found = await encoded_service(catalog, view, self._deps.layer.clock)
        return {"groups": groups, "service": orjson.Fragment(found)}

    async def _read(self, request: ApiRequest) -> JsonObject:
        if request.method == "GET":
            return read_query(request.query)
        return read(await request.read_json(self._deps.settings.body_bytes_max, ITEMS_MAX))


async def _value(query: ValueQuery, body: JsonObject, catalog: CatalogReads) -> Row:
    return {query.field: query.value(body, catalog.traffic)}


async def _rows(query: ListQuery, body: JsonObject, catalog: CatalogReads) -> Row:
    return {query.field: EncodedRows(await join_batches(_encoded_rows(query, body, catalog)))}


async def _encoded_rows(query: ListQuery, body: JsonObject, catalog: CatalogReads) -> AsyncIterator[list[bytes]]:
    """Encode the requested rows, one batch per event-loop iteration."""
    wanted = {name: value for name in query.filters if (value := _filter(body, name)) not in (None, "")}
    first, last = _range(body)
    found: list[bytes] = []
    position, slicer = 0, Slicer(MEDIUM_BATCH_SIZE)
    for row in query.rows(body, catalog.traffic):
        if row is not None and all(_compared(row[name]) == value for name, value in wanted.items()):
            if first <= position < last:
                found.append(orjson.dumps(row, option=orjson.OPT_SORT_KEYS))
            position += 1
        if position >= last:
            break
        if await slicer.spend():
            yield found
            found = []
    yield found


def _filter(body: JsonObject, name: str) -> object:
    if name == "complete":
        return body.flag(name)
    return integer(body, name) if name in _IDS else canonical(text(body, name))


def _compared(value: object) -> object:
    return canonical(value) if isinstance(value, str) else value


def _range(body: JsonObject) -> tuple[int, int]:
    """The start and end positions that ``offset`` and ``limit`` select."""
    first, limit = body.count("offset", INT64_MAX) or 0, body.count("limit", INT64_MAX)
    return first, sys.maxsize if limit is None else first + limit


def _encoded(fields: Row, code: Code = "success", message: str = "") -> bytes:
    return orjson.dumps({**fields, "responseStatus": response_status(code, message)}, option=orjson.OPT_SORT_KEYS)


def _pieces(fields: Row) -> list[bytes]:
    """Encode the response to a query, which contains at most one long list."""
    long = next((value for value in fields.values() if isinstance(value, EncodedRows)), None)
    encoded = _encoded({name: [] if isinstance(value, EncodedRows) else value for name, value in fields.items()})
    if long is None:
        return [encoded]
    head, tail = encoded.split(b"[]", 1)
    return in_pieces(head + b"[", long.json, b"]" + tail)
