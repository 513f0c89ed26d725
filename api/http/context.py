"""State, settings and caches that the handlers of one node share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Literal, TypeVar, get_args

import msgspec
from starlette.exceptions import HTTPException

from artemis.api.config.settings import Consistency, HttpSettings
from artemis.api.http.cache import EncodedChanges, EncodedServices
from artemis.api.http.errors import bad_request, shown
from artemis.api.http.options import OptionReader
from artemis.api.http.rate_limits import RateLimits
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import NOT_APPLIED, UNKNOWN, ApiResponse, Refusal, write_failed
from artemis.api.protocols.artemis.dialects import WRITES, Dialect, Kind
from artemis.api.protocols.artemis.dialects.bodies import ServiceBody, WriteBody, read_place, read_query, read_write
from artemis.api.protocols.artemis.dialects.bounds import SERVICES_MAX, VALUES_PER_INSTANCE, VALUES_PER_SERVICE
from artemis.api.protocols.artemis.dialects.java import Java
from artemis.api.protocols.artemis.dialects.reading import Naming
from artemis.api.protocols.artemis.dialects.snake import CAMEL_NAMES, Snake
from artemis.api.server.limits import Budgets
from artemis.api.service.auth import Door
from artemis.api.service.consistency import ReadConsistency, is_current
from artemis.api.service.feed import ChangeFeed
from artemis.api.service.filters import DiscoveryFilters
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import ArtemisError, RequestIdReused, Unavailable

JAVA = Java()
SNAKE = Snake()
RUST = Snake(CAMEL_NAMES)

Plane = Literal["registry", "discovery"]
S = TypeVar("S", bound=msgspec.Struct)


class HandlerContext:
    """One node as its handlers see it."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        settings: HttpSettings,
        now_ms: Callable[[], int],
        filters: DiscoveryFilters | None = None,
        door: Door | None = None,
    ) -> None:
        """``now_ms``: the wall clock, used only to date what is shown to people."""
        self.node = node
        self.settings = settings
        self.now_ms = now_ms
        self._region_id = "" if settings.any_region else settings.region_id
        self._zone_id = "" if settings.any_zone else settings.zone_id
        self.options = OptionReader(settings)
        self.consistency = ReadConsistency(node)
        self.door = door or Door(node, settings.access, now_ms)
        percent = settings.client_percent_max
        self.limits = RateLimits(settings.rate_limits, enabled=settings.rate_limiting, client_percent=percent)
        self.budgets = Budgets(settings.held_bytes_max, percent, settings.client_percent_exempt)
        self.feed = ChangeFeed(node, self.budgets.memory)
        self.services = EncodedServices(settings.cache_bytes_max, filters)
        self.filters = filters
        self.changes = EncodedChanges(settings.change_cache_bytes_max)

    def dialect(self, naming: Naming | None, request: ApiRequest) -> Dialect:
        """The dialect of the answer: that of the request's spelling, or the default of its path."""
        if naming is not None:
            request.dialect = SNAKE if naming == "snake" else request.dialects.camel
        return request.dialect

    async def place(self, request: ApiRequest) -> ServiceBody:
        """What a request says in its body or, with GET, its query. Its spelling decides the dialect of the answer."""
        if request.method == "GET":
            body = read_query(request.query)
        else:
            settings = self.settings
            body = read_place(await request.read_json(settings.body_bytes_max, SERVICES_MAX, VALUES_PER_SERVICE))
        self.dialect(body.naming, request)
        return body

    async def written(self, request: ApiRequest) -> WriteBody:
        """The instances or keys of a write. Their spelling decides the dialect of the answer."""
        settings = self.settings
        body = await read_write(
            await request.read_json(settings.body_bytes_max, settings.items_max, VALUES_PER_INSTANCE)
        )
        self.dialect(body.naming, request)
        return body

    def epoch_offset_ms(self) -> int:
        """Milliseconds to add to the lease clock for a time that people read.

        The lease clock counts from the beginning of the cluster. Its newest stamp was set about now.
        """
        return self.now_ms() - self.node.registry.clock_ms

    def misplaced(self, region_id: str | None, zone_id: str | None) -> str | None:
        """The error message if region or zone is not that of this node, else None."""
        return self.misplaced_region(region_id) or _misplaced("zoneId", zone_id, self._zone_id)

    def misplaced_region(self, region_id: str | None) -> str | None:
        """The same for the region only (``java-http.md`` 4.2, 6.1)."""
        return _misplaced("regionId", region_id, self._region_id)

    def check_place(self, region_id: str | None, zone_id: str | None) -> None:
        """Raise ``Refusal`` if this node does not serve region and zone."""
        misplaced = self.misplaced(region_id, zone_id)
        if misplaced is not None:
            raise Refusal("no-permission", misplaced)

    async def sent(self, request: ApiRequest, shape: type[S]) -> S:
        """The body of a request of operators. Raises ``HTTPException`` (400), which names the field.

        Unknown fields are refused: with a misspelled ``dry_run`` an order would be carried out.
        """
        content = (await request.read_json(self.settings.body_bytes_max)).content
        try:
            return msgspec.json.decode(content, type=shape)
        except msgspec.ValidationError as exc:
            problem, _, path = str(exc).partition(" - at `$")
            where = path.strip("`.")
            if "unknown field" in problem:
                inner = next((field.type for field in msgspec.structs.fields(shape) if field.name == where), None)
                names = (get_args(inner)[0] if inner else shape).__struct_fields__
                problem += f"; the fields are {', '.join(names)}"
            raise bad_request(f"{where or 'body'}: {problem[0].lower()}{problem[1:]}") from exc
        except (msgspec.DecodeError, UnicodeDecodeError) as exc:
            raise bad_request(f"body: must be a JSON object ({exc})") from exc

    def told(self, request: ApiRequest, fields: Mapping[str, object], level: Consistency | None = None) -> ApiResponse:
        """Answer with what this node knows now."""
        body = request.dialect.reported(fields)
        return ApiResponse(body, "success", self.node.status(), self.node.registry.revision, level)

    async def reported(self, request: ApiRequest, found: Callable[[], Awaitable[Mapping[str, object]]]) -> ApiResponse:
        """Answer a question of operators. ``found`` makes the fields when this node can give the wanted consistency."""
        status, level = await self.consistency.reach(self.options.read(request))
        revision = self.node.registry.revision
        return ApiResponse(request.dialect.reported(await found()), "success", status, revision, level)

    def refused(self, request: ApiRequest, kind: Kind, exc: Refusal | ArtemisError) -> ApiResponse:
        """The answer to a request that its handler refused as a whole."""
        is_write = kind in WRITES
        if isinstance(exc, ArtemisError):
            plane: Plane = "registry" if is_write else "discovery"
            exc = self.refusal(exc, plane if isinstance(request.dialect, Java) else None)
        headers = exc.headers + (NOT_APPLIED if exc.definite else UNKNOWN) if is_write else exc.headers
        return ApiResponse(
            request.dialect.failed(kind, exc.code, exc.message),
            exc.code,
            self.node.status(),
            self.node.registry.revision,
            exc.consistency,
            headers,
            request.dialect.http_statuses.get(exc.code, HTTPStatus.OK),
        )

    def refusal(self, exc: ArtemisError, plane: Plane | None = None) -> Refusal:
        """The refusal for an error. With ``plane`` it is worded for Java clients."""
        if isinstance(exc, RequestIdReused):
            return Refusal("request-id-reused", exc.message)
        if not isinstance(exc, Unavailable):
            return Refusal("bad-request", exc.message)
        message = "; ".join((exc.message, *self.node.status().reasons))
        if plane is not None:
            message = f"{self._not_up(plane)} {message}"
        if not exc.definite:
            message += "; the outcome is unknown: the write may have happened or may still happen"
        return Refusal("service-unavailable", message, definite=exc.definite)

    def _not_up(self, plane: Plane) -> str:
        """The error message of the earlier Java servers, misspelled as theirs."""
        status = self.node.status()
        settings = self.settings
        member = self.node.registry.members.get(status.node_id)
        place = "/".join(part or "null" for part in (settings.region_id, settings.zone_id, member and member.url))
        reads = shown(status.ready)
        writes = shown(status.ready and status.known_leader)
        return (
            f"Serivce {plane} is not in up state. Current status: {{ node: {place}, status: "
            f"{'up' if is_current(status) else 'down'}, canServiceRegistry: {writes}, canServiceDiscovery: {reads} }}"
        )


def not_acknowledged(exc: Unavailable) -> HTTPException:
    """HTTP 503 for a change. It says whether the change may still happen."""
    text = exc.message if exc.definite else f"{exc.message}; the change may still happen"
    return write_failed(HTTPStatus.SERVICE_UNAVAILABLE, text, definite=exc.definite)


def _misplaced(name: str, sent: str | None, own: str) -> str | None:
    """``own``: empty if any value will do."""
    if not own or (sent or "").lower() == own.lower():
        return None
    sent = "null" if sent is None else sent
    return f"{name} is not the same as the registry node. {name}: {sent}, registry node.{name}: {own}"
