"""Look-ups: lookup, service, services and services-delta (``java-http.md`` 6, ``rust-http.md`` 1.2).

They are answered from the applied state of this node, once that is as current as the client asked (``consistency``).
The JSON of each service is written in ``dialects/java.py`` or ``dialects/snake.py``, and kept in ``cache``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import orjson

from artemis.api.http.cache import ENCODED_AT_ONCE, joined_by_turn, parts_of
from artemis.api.http.context import HandlerContext
from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, Refusal
from artemis.api.protocols.artemis.dialects import Data, Dialect
from artemis.api.protocols.artemis.dialects.bodies import read_lookup, read_pick, read_query, read_service
from artemis.api.protocols.artemis.dialects.bounds import SERVICES_MAX, VALUES_PER_SERVICE
from artemis.api.protocols.artemis.dialects.reading import is_blank
from artemis.api.protocols.artemis.discovery.place_filter import read_filter
from artemis.api.protocols.artemis.discovery.single_lookup import SingleLookup
from artemis.errors import Unavailable
from artemis.model import Change, Compacted, canonical

NO_CONFIGS = "Request is null or request.discoveryConfigs is empty."
NO_CONFIG = "Request is null or request.discoveryConfig is null."
NO_DELTA = "Delta is not found."
REPEATED = "request.discoveryConfigs: must not repeat large services"
REPEATED_BYTES_MAX = 4 * 1024 * 1024
"""Limit for repeated services in one answer. A service is answered as often as the request names it, as the earlier
servers did. But 5,000 times the same large service would be gigabytes."""


class DiscoveryRoutes:
    """Handlers of look-ups. They raise ``HTTPException`` for requests that cannot be read."""

    def __init__(self, context: HandlerContext) -> None:
        self._context = context
        self._node = context.node
        self._services = context.services
        self._bytes_max = context.settings.body_bytes_max
        self._services_max = max(SERVICES_MAX, context.settings.items_max)
        self._single = SingleLookup(context)

    async def lookup(self, request: ApiRequest) -> ApiResponse:
        """Several services in one answer: of one revision, and in the order of the request."""
        options = self._context.options.read(request)
        content = await request.read_json(self._bytes_max, self._services_max, VALUES_PER_SERVICE)
        body = await read_lookup(content)
        pick = read_pick(content) if body.service_ids is None else None
        if pick is not None:
            return await self._single.answer(request, pick, options)
        dialect = self._context.dialect(body.naming, request)
        if not body.service_ids:
            raise Refusal("bad-request", NO_CONFIGS)
        status, level = await self._context.consistency.reach(options)
        self._context.check_place(body.region_id, body.zone_id)
        registry = self._node.registry
        form = dialect.revised_service if options.instance_revisions else dialect.service
        revision = registry.revision
        asked = [service_id for service_id in body.service_ids if service_id is not None and not is_blank(service_id)]
        found = {service_id: registry.service(service_id) for service_id in asked}
        services = {service.service_id: service.frozen() for service in found.values() if service is not None}
        if len(asked) > ENCODED_AT_ONCE:
            await asyncio.sleep(0)
        if len(services) == 1:  # as in most requests; turns would cost a tenth of the look-up
            encoded = {name: await self._services.one(form, service) for name, service in services.items()}
        else:
            batches = self._services.many(form, services.values())
            encoded = dict(zip(services, [fragment async for batch in batches for fragment in batch], strict=True))
        fragments = [
            dialect.unknown_service(name) if (service := found[name]) is None else encoded[service.service_id]
            for name in asked
        ]
        if len(asked) > len(encoded):
            size = sum(len(encoded[service.service_id]) for name in asked if (service := found[name]) is not None)
            if size - sum(map(len, encoded.values())) > REPEATED_BYTES_MAX:
                raise Refusal("bad-request", REPEATED)
        return ApiResponse(b"".join(dialect.listed(fragments)), "success", status, revision, level)

    async def service(self, request: ApiRequest) -> ApiResponse:
        """One service, named in the body or, with GET, by ``?serviceId=…``."""
        options = self._context.options.read(request)
        if request.method == "GET":
            body = read_query(request.query)
            if body.service_id is None:
                raise bad_request("serviceId: is required as a query parameter")
        else:
            body = read_service(await request.read_json(self._bytes_max))
        dialect = self._context.dialect(body.naming, request)
        service_id = body.service_id
        if service_id is None or is_blank(service_id):
            raise Refusal("bad-request", NO_CONFIG)
        status, level = await self._context.consistency.reach(options)
        self._context.check_place(body.region_id, body.zone_id)
        registry = self._node.registry
        revision = registry.revision
        service = registry.service(service_id)
        if service is not None:
            form = dialect.revised_service if options.instance_revisions else dialect.service
            wanted = read_filter(request)
            if wanted is None:
                fragment = await self._services.one(form, service)
            else:
                service = service.frozen()
                records = await self._services.chosen(service, wanted)
                fragment = await form.in_turns(service.service_id, records, service.held)
        elif dialect.strict:
            raise Refusal("bad-request", f"Service not found: {canonical(service_id)}", consistency=level)
        else:
            fragment = dialect.unknown_service(service_id)
        return ApiResponse(dialect.found(fragment), "success", status, revision, level)

    async def services(self, request: ApiRequest) -> ApiResponse:
        """Every service, of one revision. The contract ignores region and zone of the request's body."""
        options = self._context.options.read(request)
        await self._context.place(request)
        dialect = request.dialect
        status, level = await self._context.consistency.reach(options)
        registry = self._node.registry
        revision = registry.revision
        form = dialect.revised_listed_service if options.instance_revisions else dialect.listed_service
        fragments = await joined_by_turn(self._services.many(form, registry.services(), read_filter(request)))
        first, *rest = dialect.listed(fragments, revision)
        return ApiResponse(first, "success", status, revision, level, rest=rest)

    async def delta(self, request: ApiRequest) -> ApiResponse:
        """All changes after ``version``, in order. The ``version`` of the answer is the next one to ask for."""
        options = self._context.options.read(request, names_revision=True)
        body = await self._context.place(request)
        if options.consistency == "session" and body.version > self._node.registry.revision:
            # Either this node lags, or the version belongs to another cluster. Only a barrier tells which.
            options = options._replace(consistency="linearizable")
        status, level = await self._context.consistency.reach(options)
        registry = self._node.registry
        revision = registry.revision
        if body.version > revision and level == "stale":
            raise Unavailable(f"this node has applied revision {revision}, not yet {body.version}", definite=True)
        changes = registry.changes_since(max(body.version, 0))
        # A version from the future is one of another cluster, or a time as the Java and Rust servers used.
        if isinstance(changes, Compacted) or not 0 < body.version <= revision:
            headers = [(b"x-artemis-compacted", b"%d" % registry.changes_oldest)]
            raise Refusal("data-not-found", NO_DELTA, consistency=level, headers=headers)
        delta = await self._by_service(request.dialect, changes)
        return ApiResponse(request.dialect.changed(delta, revision), "success", status, revision, level)

    async def _by_service(self, dialect: Dialect, changes: Sequence[Change]) -> Data:
        """Encoded changes by service, in order. The first spelling of a service id is the key, because identity ignores
        case."""
        offset_ms = self._context.epoch_offset_ms()
        of_service: dict[str, list[orjson.Fragment]] = {}
        delta = Data()
        async for some in parts_of(changes):
            for change in some:
                found = of_service.get(change.key.service_id)
                if found is None:
                    found = of_service[change.key.service_id] = delta[change.instance.service_id] = []
                found.append(orjson.Fragment(dialect.changed_instance(change, offset_ms)))
        return delta
