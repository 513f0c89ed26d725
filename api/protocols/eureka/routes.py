"""Handlers of ``/eureka/…``: registration, renewal and lookups.

The response is JSON if ``Accept`` names it, else XML. A renewal without a lease gets HTTP 404, upon which the client
registers again. After any other error it tries the next node.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from http import HTTPStatus

from starlette.exceptions import HTTPException

from artemis.api.http.cache import Wanted
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import option_named
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.artemis.dialects.lenient_json import parse
from artemis.api.protocols.common.list_cache import LineBatch, Piece
from artemis.api.protocols.common.selection import encode_lines, view_options, wait_for_read
from artemis.api.protocols.common.single_writes import LENIENT_POLICY, set_pulled_out, single_write, written
from artemis.api.protocols.common.views import Views
from artemis.api.protocols.eureka import xml
from artemis.api.protocols.eureka.applications import DELTA_CACHE_S, JSON, XML, Applications
from artemis.api.protocols.eureka.instances import STATUSES, EurekaFields, eureka_fields_of, read_instance
from artemis.api.service.registration import not_registered
from artemis.api.service.text import shown, whole_number
from artemis.model import Instance, Record, canonical

OUT_OF_SERVICE = "out-of-service"
"""Name of the pull-out in the operation log."""
ROOT_FIELD = "instance"
"""The only field in the body of a registration."""


class EurekaRoutes:
    """The Eureka handlers. They raise ``HTTPException`` and ``ArtemisError``."""

    def __init__(self, deps: Dependencies, views: Views) -> None:
        self._deps = deps
        self._views = views
        self._registration = deps.layer.registration
        self._discovery = deps.layer.discovery
        self._json = Applications(deps, views, JSON)
        self._xml = Applications(deps, views, XML)

    async def register(self, request: ApiRequest) -> ApiResponse:
        """Register or replace one instance."""
        bytes_max = self._deps.settings.body_bytes_max
        if request.is_xml:
            body: object = xml.read(await request.read_body(bytes_max))
        else:
            body = parse(await request.read_json(bytes_max))
        if not isinstance(body, dict) or ROOT_FIELD not in body:
            raise bad_request(f"{ROOT_FIELD}: is required")
        instance, ttl_ms = read_instance(body[ROOT_FIELD], request.path_values[0])
        _, current = self._registration.locate(request.path_values[0], instance.instance_id)
        instance = instance.replace(region_id=None if current is None else current.instance.region_id)
        call = single_write(self._deps, request)
        revision = await self._registration.register_one(call, instance, ttl_ms, LENIENT_POLICY)
        return written(self._deps, revision, HTTPStatus.NO_CONTENT)

    async def renew(self, request: ApiRequest) -> ApiResponse:
        """Renew the lease of one instance."""
        key, record = self._registration.locate(*request.path_values)
        stored = None if record is None else eureka_fields_of(record.instance)
        sent = whole_number(dict(request.query).get("lastDirtyTimestamp", ""))
        if stored is not None and sent is not None and sent > stored.last_dirty_timestamp:
            # The client has changed its instance and that registration was lost, so make it register again.
            raise not_registered(key.service_id, key.instance_id)
        call = single_write(self._deps, request)
        return written(self._deps, await self._registration.renew_one(call, key, LENIENT_POLICY))

    async def unregister(self, request: ApiRequest) -> ApiResponse:
        record, call = await self._require(request), single_write(self._deps, request)
        return written(self._deps, await self._registration.unregister_one(call, record.key, LENIENT_POLICY))

    async def override_status(self, request: ApiRequest) -> ApiResponse:
        """Take one instance out of traffic, whatever status it reports, or bring it back with ``UP``."""
        value = dict(request.query).get("value", "")
        if value.upper() not in STATUSES:
            raise bad_request(f"value: must be one of {', '.join(STATUSES)}, not {shown(value)}")
        return await self._override(request, pulled_out=value.upper() != "UP")

    async def remove_override(self, request: ApiRequest) -> ApiResponse:
        """Remove the override, so that the status that the instance reports applies again."""
        return await self._override(request, pulled_out=False)

    async def _override(self, request: ApiRequest, *, pulled_out: bool) -> ApiResponse:
        record = await self._require(request)
        return await set_pulled_out(self._deps, request, record.key, OUT_OF_SERVICE, pulled_out=pulled_out)

    async def put_metadata(self, request: ApiRequest) -> ApiResponse:
        """Add the query parameters to the metadata of one instance."""
        record = await self._require(request)
        added = {name: value for name, value in request.query if option_named(name) is None}
        instance = record.instance.replace(metadata={**(record.instance.metadata or {}), **added})
        call = single_write(self._deps, request)
        return written(self._deps, await self._registration.update(call, record, instance))

    async def applications(self, request: ApiRequest) -> ApiResponse:
        return await self._list(request, "apps", self._lists(request).all)

    async def changed(self, request: ApiRequest) -> ApiResponse:
        """The instances that changed in the last minutes."""
        return await self._list(request, "delta", self._lists(request).changed, DELTA_CACHE_S)

    async def application(self, request: ApiRequest) -> ApiResponse:
        """All instances of one application."""
        (name,) = request.path_values
        lists = self._lists(request)

        async def lines() -> AsyncIterator[LineBatch]:
            is_empty = True
            async for batch in self._matching(request, None, name):
                is_empty = is_empty and not any(found for _, found in batch)
                yield batch
            if is_empty:
                raise HTTPException(HTTPStatus.NOT_FOUND, f"{name}: has no instance")

        before, after = lists.wire_format.alone("application")
        return await self._list(request, None, lambda: lists.joined(before, lines(), after))

    async def instance(self, request: ApiRequest) -> ApiResponse:
        """One instance, by application and id or by its id alone."""
        *app, instance_id = request.path_values
        wanted = canonical(instance_id)
        wire_format = self._lists(request).wire_format

        async def found() -> AsyncIterator[Piece]:
            async for batch in self._matching(request, lambda each: canonical(each.instance_id) == wanted, *app):
                for _, lines in batch:
                    yield wire_format.one("instance", lines.splitlines(keepends=True)[0])
                    return
            raise not_registered(instance_id)

        return await self._list(request, None, found)

    async def by_vip(self, request: ApiRequest) -> ApiResponse:
        """The instances with a virtual address."""
        return await self._by_address(request, lambda stored: stored.vip_address)

    async def by_secure_vip(self, request: ApiRequest) -> ApiResponse:
        """The instances with a secure virtual address."""
        return await self._by_address(request, lambda stored: stored.secure_vip_address)

    async def _by_address(self, request: ApiRequest, address_of: Callable[[EurekaFields], str | None]) -> ApiResponse:
        wanted = canonical(request.path_values[0])

        def has_address(instance: Instance) -> bool:
            stored = eureka_fields_of(instance)
            addresses = (stored and address_of(stored)) or instance.service_id
            return wanted in canonical(addresses).split(",")

        lists = self._lists(request)
        head, tail = lists.wire_format.head(-1, ""), lists.wire_format.tail
        return await self._list(request, None, lambda: lists.joined(head, self._matching(request, has_address), tail))

    async def _matching(
        self, request: ApiRequest, wanted: Wanted | None, app: str | None = None
    ) -> AsyncIterator[LineBatch]:
        """Encode the ``wanted`` instances of one application, or of all."""
        service = None if app is None else self._discovery.service_with_pulled_out(app)
        services = await self._discovery.services_with_pulled_out() if app is None else [service] if service else []
        async for batch in encode_lines(self._views.line_cache, self._lists(request).lines, services, wanted):
            yield batch

    async def _list(
        self,
        request: ApiRequest,
        name: str | None,
        make: Callable[[], AsyncIterator[Piece]],
        seconds: float | None = None,
    ) -> ApiResponse:
        """Respond with the list that ``make`` builds. ``name`` and ``seconds`` are as in ``ListCache.find``."""
        options = view_options(self._deps, request)
        read = await wait_for_read(self._deps, options)
        any_age = options.accepts_any_age(read.level)
        media_type = self._lists(request).wire_format.media_type
        key = None if name is None else (name, media_type)
        found = await self._views.lists.find(request, key, make, any_age=any_age, seconds=seconds)
        return ApiResponse(
            found.body,
            "success",
            read.status,
            found.revision,
            read.level,
            found.headers,
            media_type=media_type,
            rest=found.rest,
        )

    async def _require(self, request: ApiRequest) -> Record:
        """The instance that the path names. Raises ``NotFound``."""

        async def find() -> Record | None:
            return self._registration.locate(*request.path_values)[1]

        return await self._registration.require(find, *map(canonical, request.path_values))

    def _lists(self, request: ApiRequest) -> Applications:
        return self._json if b"json" in request.raw_headers.get(b"accept", b"").lower() else self._xml
