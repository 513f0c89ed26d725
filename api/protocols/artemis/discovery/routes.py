"""Handlers of lookup, service, services and services-delta (``java-http.md`` 6, ``rust-http.md`` 1.2).

A dialect (the JSON format of one client family) encodes each service, and ``api/http/cache.py`` caches the result.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Hashable, Sequence
from functools import partial

import orjson

from artemis.api.common.text import is_blank, shown
from artemis.api.http.cache import ServiceEncoder, Wanted, list_pieces, trimmed
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.json_bounds import SERVICES_MAX, VALUES_PER_SERVICE
from artemis.api.http.requests import ApiRequest
from artemis.api.http.response_cache import Content
from artemis.api.http.responses import ApiResponse, ReadBasis, Refusal
from artemis.api.http.streaming import collect
from artemis.api.protocols.artemis.discovery.single_lookup import SingleLookup
from artemis.api.protocols.common.responses import basis_of, body_response, read_response
from artemis.api.protocols.common.selection import read_rule, read_tags
from artemis.api.protocols.common.warnings import warning_header
from artemis.api.protocols.dialects import DataMap, Dialect
from artemis.api.protocols.dialects.bodies import read_lookup, read_query, read_service, read_single_lookup
from artemis.api.protocols.dialects.parsing import DialectRequest, parse_scope, select_dialect
from artemis.api.service.discovery.consistency import ReadOptions, ReadResult
from artemis.api.service.discovery.routing import rule_for
from artemis.api.service.slicing import BATCH_BYTES, LIGHT_BATCH_SIZE, Slicer, slices
from artemis.api.service.work import HOLD_STEP_BYTES, hold
from artemis.catalog.services import ServiceView
from artemis.changes import Change, Compacted, wire_instance
from artemis.model import canonical
from artemis.traffic.weights import CANARY, NO_RULE

NO_CONFIGS = "Request is null or request.discoveryConfigs is empty."
NO_CONFIG = "Request is null or request.discoveryConfig is null."
NO_DELTA = "Delta is not found."
REPEATED = "request.discoveryConfigs: must not repeat large services"
REPEATED_BYTES_MAX = 4 * 1024 * 1024
"""Limit for repeated services in one response. As on the Java server, a service appears as often as the request names
it, but 5,000 copies of a large service would be gigabytes."""
PLANNED_SERVICES_MAX = 8
"""A lookup of more services gets no plan: the memory for their names and versions would exceed the plan's estimate."""


class DiscoveryRoutes:
    """The lookup handlers. They raise ``HTTPException`` for malformed requests."""

    def __init__(self, deps: Dependencies) -> None:
        self._deps = deps
        self._discovery = deps.layer.discovery
        self._services = deps.service_cache
        self._bytes_max = deps.settings.body_bytes_max
        self._services_max = max(SERVICES_MAX, deps.settings.items_max)
        self._single = SingleLookup(deps)

    async def lookup(self, request: DialectRequest) -> ApiResponse:
        """Look up several services at one revision, in the order of the request."""
        options = self._deps.options.read(request)
        content = await request.read_json(self._bytes_max, self._services_max, VALUES_PER_SERVICE)
        body = await read_lookup(content)
        pick = read_single_lookup(content) if body.service_ids is None else None
        if pick is not None:
            return await self._single.respond(request, pick, options)
        dialect = select_dialect(request, body.naming)
        if not body.service_ids:
            raise Refusal("bad-request", NO_CONFIGS)
        names = [name for name in body.service_ids if name is not None and not is_blank(name)]
        permitted = names
        warnings: Sequence[tuple[bytes, bytes]] = ()
        if len(names) > 1 and (denied := self._discovery.denied_among(options.principal, names)):
            # Java clients refresh all their services in one lookup, so it fails only if they may read none of them.
            permitted = [name for name in names if name not in denied] or names
            warnings = [warning_header(f"{shown(min(denied))}: is shown as empty, because the token may not read it.")]
        wanted = _instance_filter(self._deps, request)
        read, found = await self._discovery.lookup(options, permitted, body.region_id, body.zone_id)
        self._deps.readers.record(request, "artemis", tuple(permitted))
        basis = None if warnings else self._basis(request, options, read, tuple(names))
        encoder = dialect.revised_service if options.instance_revisions else dialect.service
        if len(names) == 1 and found and wanted is None:  # fast path; the general path below costs 10% more
            service = found[names[0]]
            if service.may_exclude:
                encoder = encoder.with_rule(_rule(request))
            version = self._services.version(service) if request.summary.accepts_gzip else None
            fragment = await self._services.one(encoder, service)
            if len(fragment) < BATCH_BYTES:
                response = read_response(read, dialect.encode_only_service(fragment))
            else:
                response = read_response(read, *dialect.encode_services([fragment]))
            if version is not None:
                response.identity = ("lookup", encoder, service.service_id), version
            response.basis = basis
            return response
        services = {service.service_id: service for service in found.values()}
        if len(names) > LIGHT_BATCH_SIZE:
            await Slicer().spend(len(names))
        encoder, identity = encoder.with_rule(_rule(request)), None
        if request.summary.accepts_gzip and wanted is None:  # the key of a compressed body does not have the filter
            versions = tuple([self._services.version(found[name]) if name in found else None for name in names])
            identity = ("lookup", encoder, tuple(names), () if permitted is names else tuple(permitted)), versions
        if wanted is None:
            batches = self._services.many(encoder, services.values())
            encoded = dict(zip(services, [fragment async for batch in batches for fragment in batch], strict=True))
        else:
            encoded, slicer = {}, Slicer()
            for service_id, service in services.items():
                encoded[service_id] = await self._encode_matching(encoder, service, wanted)
                await slicer.spend(1 + len(service))
        fragments = [
            encoded[found[name].service_id] if name in found else dialect.unknown_service(name) for name in names
        ]
        if len(names) > len(encoded):
            size = sum(len(encoded[found[name].service_id]) for name in names if name in found)
            if size - sum(map(len, encoded.values())) > REPEATED_BYTES_MAX:
                raise Refusal("bad-request", REPEATED)
        pieces = dialect.encode_services(fragments)
        if sum(map(len, fragments)) < BATCH_BYTES:
            pieces = [b"".join(pieces)]
        response = read_response(read, *pieces, headers=warnings)
        response.identity = identity
        response.basis = basis
        return response

    async def _encode_matching(self, encoder: ServiceEncoder, service: ServiceView, wanted: Wanted) -> bytes:
        """Encode a service with only the ``wanted`` instances, which may be none. The result is not cached."""
        records = await self._services.visible_records(service, wanted)
        table = await self._deps.layer.router.table(service, encoder.rule)
        return await encoder.encode_in_slices(service.service_id, records, table)

    def _basis(
        self, request: DialectRequest, options: ReadOptions, read: ReadResult, names: tuple[str, ...]
    ) -> ReadBasis | None:
        """The basis of a response that shows the services with these ``names``."""
        if len(names) > PLANNED_SERVICES_MAX:
            return None
        record = partial(self._deps.readers.record, request, "artemis", names)
        return basis_of(self._deps, options, read, partial(self._version, names), record)

    def _version(self, names: tuple[str, ...]) -> Hashable:
        catalog, imports = self._deps.layer.catalog, self._deps.layer.imports
        return tuple(map(catalog.service_version, names)), imports.of_services(names)

    async def service(self, request: DialectRequest) -> ApiResponse:
        """Look up the service that is named in the body or, with GET, by ``?serviceId=…``."""
        options = self._deps.options.read(request)
        is_get = request.scope["method"] == "GET"
        if is_get:
            body = read_query(request.query)
            if body.service_id is None:
                raise bad_request("serviceId: is required as a query parameter")
        else:
            body = read_service(await request.read_json(self._bytes_max))
        dialect = select_dialect(request, body.naming)
        service_id = body.service_id
        if service_id is None or is_blank(service_id):
            raise Refusal("bad-request", NO_CONFIG)
        wanted = _instance_filter(self._deps, request)
        read, found = await self._discovery.lookup(options, (service_id,), body.region_id, body.zone_id)
        self._deps.readers.record(request, "artemis", (service_id,))
        basis = self._basis(request, options, read, (service_id,))
        service, identity = found.get(service_id), None
        if service is not None:
            encoder = dialect.revised_service if options.instance_revisions else dialect.service
            if service.may_exclude:
                encoder = encoder.with_rule(_rule(request))
            if wanted is None:
                identity = ("service", encoder, service.service_id), self._services.version(service)
                fragment = await self._services.one(encoder, service)
            else:
                basis = None  # the filter by region also depends on the regions of the members
                fragment = await self._encode_matching(encoder, service, wanted)
        elif dialect.strict:
            raise Refusal("data-not-found", f"Service not found: {canonical(service_id)}", consistency=read.level)
        else:
            fragment = dialect.unknown_service(service_id)
        if len(fragment) >= HOLD_STEP_BYTES:
            hold(len(fragment))  # charge the response's copy of the fragment to the request's memory
        response = read_response(read, dialect.encode_service(fragment))
        response.identity = identity
        response.basis = basis
        return response

    async def services(self, request: DialectRequest) -> ApiResponse:
        """List every service at one revision. As the API contract specifies, the body's region and zone are ignored."""
        options = self._deps.options.read(request)
        await parse_scope(request, self._deps.settings)
        dialect = request.dialect
        regions = tuple(_regions(request))
        read, services, version = await self._discovery.list_services(options, regions)
        self._deps.readers.record(request, "artemis", None)
        encoder = dialect.revised_listed_service if options.instance_revisions else dialect.listed_service
        encoder, wanted = encoder.with_rule(_rule(request)), _instance_filter(self._deps, request)
        batches = self._services.many(encoder, services, wanted)
        # Only unfiltered gzip responses are cached: joining the fragments is cheaper than decompressing a cached body.
        if wanted is not None or not request.summary.accepts_gzip:
            return await services_response(read, dialect, batches, read.revision)
        head, tail = dialect.encode_services((), read.revision)
        key = "services", encoder, regions, self._discovery.read_scope(options.principal)
        content = Content(key, lambda: version, lambda: list_pieces(head, batches, tail))
        return body_response(read, await self._deps.responses.get(content, gzip=True))

    async def delta(self, request: DialectRequest) -> ApiResponse:
        """List all changes after ``version``, in order. The client sends the response's ``version`` next time."""
        options = self._deps.options.read(request, names_revision=True)
        body = await parse_scope(request, self._deps.settings)
        read, changes = await self._discovery.changes_since(options, body.version, _regions(request))
        self._deps.readers.record(request, "artemis", None)
        if isinstance(changes, Compacted):
            headers = [(b"x-artemis-compacted", b"%d" % changes.oldest)]
            raise Refusal("data-not-found", NO_DELTA, consistency=read.level, headers=headers)
        if _named_rule(request) != NO_RULE:
            changes = await self._deps.layer.catalog.with_share_reloads(changes)
        delta = await self._by_service(request.dialect, changes)
        return read_response(read, request.dialect.encode_delta(delta, read.revision))

    async def _by_service(self, dialect: Dialect, changes: Sequence[Change]) -> DataMap:
        """Group encoded changes by service. Ids are case-insensitive, so the first spelling becomes the key."""
        offset_ms = self._deps.layer.clock.offset_ms()
        of_service: dict[str, list[orjson.Fragment]] = {}
        delta = DataMap()
        async for chunk in slices(changes):
            for change in chunk:
                found = of_service.get(change.service_id)
                if found is None:
                    found = of_service[change.service_id] = delta[wire_instance(change).service_id] = []
                entry = trimmed(dialect.encode_delta_entry(change, offset_ms))
                hold(2 * len(entry))  # charge the request's memory for the entry and its copy in the response
                found.append(orjson.Fragment(entry))
        return delta


async def services_response(
    read: ReadResult, dialect: Dialect, batches: AsyncIterator[list[bytes]], version: int | None = None
) -> ApiResponse:
    """A response that lists the services in ``batches``. A long one is streamed."""
    head, tail = dialect.encode_services((), version)
    body = await collect(list_pieces(head, batches, tail))
    response = read_response(read, b"", *body.pieces)
    response.stream = body.stream
    return response


def _rule(request: DialectRequest) -> str:
    """Return the name of the route rule to apply. Instances that get no traffic under it are omitted."""
    rule = _named_rule(request)
    return rule_for(read_tags(request.query), rule) if request.query else rule


def _named_rule(request: DialectRequest) -> str:
    """Parse ``rule``.

    The default for Java clients is the canary rule, because they cannot split traffic by weight. Other clients get no
    rule by default, because they may update their caches from watches, which show all instances.
    """
    return read_rule(request.query, NO_RULE if request.dialect.strict else CANARY, may_list_all=True)


def _regions(request: ApiRequest) -> list[str]:
    """Parse ``from``: the remote regions whose imported services are listed instead of the local ones."""
    return [region for name, value in request.query if name == "from" for region in value.split(",")]


def _instance_filter(deps: Dependencies, request: ApiRequest) -> Wanted | None:
    """Parse the filters in the query: ``tag``, and for a GET ``region_id`` and ``zone_id`` (``java-http.md`` 6.2).

    ``regionId`` and ``zoneId`` are not filters: Java clients send their own location with every request.
    """
    if not request.scope["query_string"]:
        return None
    tags = read_tags(request.query)
    if request.method != "GET":
        return deps.layer.discovery.instance_filter(tags=tags)
    regions, zones = (
        [item for name, value in request.query if name.lower() in names for item in value.split(",") if item]
        for names in (("region_id", "region_ids", "regionids"), ("zone_id", "zone_ids", "zoneids"))
    )
    return deps.layer.discovery.instance_filter(regions, zones, tags=tags)
