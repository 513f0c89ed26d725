"""Handlers of ``/eureka/…``: registration, renewal and look-ups by Eureka's clients.

The answer is JSON if ``Accept`` names it, else XML. A renewal that finds no lease is HTTP 404, and the client registers
again at once. After any other error it asks the next node of its list.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from http import HTTPStatus

from starlette.exceptions import HTTPException

from artemis.api.http.cache import Wanted
from artemis.api.http.context import HandlerContext
from artemis.api.http.errors import bad_request, shown
from artemis.api.http.options import option_named
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.artemis.dialects.reading import parse, whole_number
from artemis.api.protocols.common.lists import Batch, Piece
from artemis.api.protocols.common.reading import catch_up, encoded, reach
from artemis.api.protocols.common.views import Views
from artemis.api.protocols.common.writing import Writer, no_instance
from artemis.api.protocols.eureka import xml
from artemis.api.protocols.eureka.applications import DELTA_KEPT_S, JSON, XML, Applications
from artemis.api.protocols.eureka.instances import STATUSES, Kept, kept_of, read_instance
from artemis.management.edits import Begin, End
from artemis.model import Instance, InstanceKey, Record, canonical, identity

OUT_OF_SERVICE = "out-of-service"
"""Name of the operation in the log of operations."""
SENT = "instance"
"""The only field of a registration."""


class EurekaRoutes:
    """Handlers of Eureka's REST API. They raise ``HTTPException``."""

    def __init__(self, context: HandlerContext, views: Views) -> None:
        self._context = context
        self._views = views
        self._node = context.node
        self._writer = Writer(context)
        self._json = Applications(context, views, JSON)
        self._xml = Applications(context, views, XML)

    async def register(self, request: ApiRequest) -> ApiResponse:
        """Register or replace one instance."""
        bytes_max = self._context.settings.body_bytes_max
        if request.is_xml:
            body: object = xml.read(await request.read_body(bytes_max))
        else:
            body = parse(await request.read_json(bytes_max))
        if not isinstance(body, dict) or SENT not in body:
            raise bad_request(f"{SENT}: is required")
        instance, ttl_ms = read_instance(body[SENT], request.path_values[0])
        present = self._node.registry.find(self._key_of(request.path_values[0], instance.instance_id))
        region_id = None if present is None else present.instance.region_id
        return await self._writer.register(
            request, instance.replace(region_id=region_id), ttl_ms, HTTPStatus.NO_CONTENT
        )

    async def renew(self, request: ApiRequest) -> ApiResponse:
        """Renew the lease of one instance."""
        key = self._key_of(*request.path_values)
        record = self._node.registry.find(key)
        kept = None if record is None else kept_of(record.instance)
        sent = whole_number(dict(request.query).get("lastDirtyTimestamp", ""))
        if kept is not None and sent is not None and sent > kept.last_dirty_timestamp:
            # The client has changed its instance, and that registration was lost.
            raise no_instance(key.service_id, key.instance_id)
        return await self._writer.renew(request, key)

    async def unregister(self, request: ApiRequest) -> ApiResponse:
        """Remove one instance."""
        return await self._writer.unregister(request, (await self._found(request)).key)

    async def override_status(self, request: ApiRequest) -> ApiResponse:
        """Take one instance out of traffic, whatever status it reports, or bring it back with ``UP``."""
        value = dict(request.query).get("value", "")
        if value.upper() not in STATUSES:
            raise bad_request(f"value: must be one of {', '.join(STATUSES)}, not {shown(value)}")
        return await self._operate(request, Begin if value.upper() != "UP" else End)

    async def remove_override(self, request: ApiRequest) -> ApiResponse:
        """Let the reported status count again."""
        return await self._operate(request, End)

    async def _operate(self, request: ApiRequest, edit: type[Begin | End]) -> ApiResponse:
        return await self._writer.operate(request, (await self._found(request)).key, edit, OUT_OF_SERVICE)

    async def put_metadata(self, request: ApiRequest) -> ApiResponse:
        """Add the parameters of the request to the metadata of one instance."""
        record = await self._found(request)
        added = {name: value for name, value in request.query if option_named(name) is None}
        instance = record.instance.replace(metadata={**(record.instance.metadata or {}), **added})
        return await self._writer.replace(request, record, instance)

    async def applications(self, request: ApiRequest) -> ApiResponse:
        """All applications."""
        return await self._list(request, "apps", self._lists(request).all)

    async def changed(self, request: ApiRequest) -> ApiResponse:
        """The instances that changed in the last minutes."""
        return await self._list(request, "delta", self._lists(request).changed, DELTA_KEPT_S)

    async def application(self, request: ApiRequest) -> ApiResponse:
        """All instances of one application."""
        (name,) = request.path_values
        lists = self._lists(request)

        async def lines() -> AsyncIterator[Batch]:
            is_empty = True
            async for batch in self._matching(request, None, name):
                is_empty = is_empty and not any(found for _, found in batch)
                yield batch
            if is_empty:
                raise HTTPException(HTTPStatus.NOT_FOUND, f"{name}: has no instance")

        before, after = lists.form.alone("application")
        return await self._list(request, None, lambda: lists.joined(before, lines(), after))

    async def instance(self, request: ApiRequest) -> ApiResponse:
        """One instance, by application and id or by its id alone."""
        *app, instance_id = request.path_values
        wanted = canonical(instance_id)
        form = self._lists(request).form

        async def found() -> AsyncIterator[Piece]:
            async for batch in self._matching(request, lambda each: canonical(each.instance_id) == wanted, *app):
                for _, lines in batch:
                    yield form.one("instance", lines.splitlines(keepends=True)[0])
                    return
            raise no_instance(instance_id)

        return await self._list(request, None, found)

    async def by_vip(self, request: ApiRequest) -> ApiResponse:
        """The instances with a virtual address."""
        return await self._by_address(request, lambda kept: kept.vip_address)

    async def by_secure_vip(self, request: ApiRequest) -> ApiResponse:
        """The instances with a secure virtual address."""
        return await self._by_address(request, lambda kept: kept.secure_vip_address)

    async def _by_address(self, request: ApiRequest, address_of: Callable[[Kept], str | None]) -> ApiResponse:
        wanted = canonical(request.path_values[0])

        def has_address(instance: Instance) -> bool:
            kept = kept_of(instance)
            addresses = (kept and address_of(kept)) or instance.service_id
            return wanted in canonical(addresses).split(",")

        lists = self._lists(request)
        head, tail = lists.form.head(-1, ""), lists.form.tail
        return await self._list(request, None, lambda: lists.joined(head, self._matching(request, has_address), tail))

    async def _matching(
        self, request: ApiRequest, wanted: Wanted | None, app: str | None = None
    ) -> AsyncIterator[Batch]:
        """The instances that are ``wanted``, of one application or of all."""
        service = None if app is None else self._views.service(app)
        services = await self._views.services() if app is None else [service] if service else []
        async for batch in encoded(self._views.kept, self._lists(request).lines, services, wanted):
            yield batch

    async def _list(
        self,
        request: ApiRequest,
        name: str | None,
        make: Callable[[], AsyncIterator[Piece]],
        seconds: float | None = None,
    ) -> ApiResponse:
        """The answer that ``make`` makes. ``name`` and ``seconds`` as in ``Lists.find``."""
        status, level, of_any_age = await reach(self._context, request)
        media_type = self._lists(request).form.media_type
        key = None if name is None else (name, media_type)
        found = await self._views.lists.find(request, key, make, of_any_age=of_any_age, seconds=seconds)
        return ApiResponse(
            found.body, "success", status, found.revision, level, found.headers, media_type=media_type, rest=found.rest
        )

    async def _found(self, request: ApiRequest) -> Record:
        """The instance that the path names. Raises ``HTTPException`` (404, 503)."""
        if self._node.registry.find(self._key_of(*request.path_values)) is None:
            await catch_up(self._context, request)
        key = self._key_of(*request.path_values)
        record = self._node.registry.find(key)
        if record is None:
            raise no_instance(key.service_id, key.instance_id)
        return record

    def _key_of(self, app: str, instance_id: str) -> InstanceKey:
        """The key of an instance. Its region is that of the member that took it, else that of this node."""
        registry = self._node.registry
        own = identity(self._context.settings.region_id, app, instance_id)
        if registry.find(own) is not None:
            return own
        others = (identity(member.region_id, app, instance_id) for member in registry.members.values())
        return next((key for key in others if registry.find(key) is not None), own)

    def _lists(self, request: ApiRequest) -> Applications:
        return self._json if b"json" in request.raw_headers.get(b"accept", b"").lower() else self._xml
