"""Envoy's endpoint discovery service (EDS) over REST: ``POST /v3/discovery:endpoints``.

Envoy rejects the whole response if one host is not an IP address, or if a requested service is missing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Hashable, Iterable, Sequence

import orjson

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.response_cache import Content
from artemis.api.http.responses import ApiResponse
from artemis.api.http.streaming import Piece
from artemis.api.protocols.common.responses import body_response
from artemis.api.protocols.common.selection import read_rule, view_options, wait_for_read
from artemis.api.protocols.common.views import View, Views
from artemis.api.protocols.views.envoy_requests import DiscoveryRequests
from artemis.api.service.access.read_limits import require_reads
from artemis.api.service.discovery.omissions import Requirement
from artemis.api.service.discovery.routing import Endpoint
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer

TYPE = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"


def line(target: Endpoint) -> bytes:
    """Encode weight, locality and endpoint of one instance, separated by tabs, which encoded JSON never contains.

    Instances without a share must not get here: Envoy's weights start at 1, and marking them as draining would not
    work. When most endpoints of a service are not healthy, Envoy ignores their health status (panic mode).
    """
    instance, weight = target.instance, target.weight
    locality = {"region": target.region, "zone": instance.zone_id or ""}
    address = {"socket_address": {"address": target.host, "port_value": target.port}}
    endpoint = {"endpoint": {"address": address}, "health_status": "HEALTHY", "load_balancing_weight": weight}
    return b"%d\t%b\t%b\n" % (weight, orjson.dumps(locality), orjson.dumps(endpoint))


VIEW = View("envoy", line, Requirement.IP_AND_PORT)


async def serve_envoy(
    deps: Dependencies, views: Views, requests: DiscoveryRequests, request: ApiRequest
) -> ApiResponse:
    """List the endpoints of each requested service. Raises ``HTTPException``."""
    names = requests.resource_names(await request.read_body(deps.settings.body_bytes_max))
    require_reads(deps.layer.authorizer, request.principal, names)
    deps.readers.record(request, "envoy", names)
    options = view_options(deps, request)
    read = await wait_for_read(deps, options)
    catalog, imports = deps.layer.catalog, deps.layer.imports
    if imports.regions:
        # Called only to enforce ``max_stale_ms``, which applies to the regions that the request names, not to failover
        # regions.
        imports.of_services(names, options.max_stale_ms)
        read = read.with_imports(imports.of_services([each for name in names for each in imports.by_priority(name)]))
    rule = read_rule(request.query)

    def version() -> Hashable:
        return tuple([(each, catalog.service_version(each)) for name in names for each in imports.by_priority(name)])

    content = Content(("envoy", names, rule), version, lambda: _response(deps, views, names, rule))
    return body_response(read, await deps.responses.get(content, gzip=request.summary.accepts_gzip))


async def _response(deps: Dependencies, views: Views, names: Sequence[str], rule: str) -> AsyncIterator[Piece]:
    service_ids = [service_id for name in names for service_id in deps.layer.imports.by_priority(name)]
    versions = [service.revision for service in map(deps.layer.catalog.service, service_ids) if service is not None]
    tiers = await views.lines_by_priority(VIEW, names, rule)
    slicer = Slicer(MEDIUM_BATCH_SIZE)
    yield b'{"version_info":"%d","type_url":"%b","resources":[' % (max(versions, default=0), TYPE.encode())
    for number, name in enumerate(names):  # one by one, because a request may repeat a large service
        yield b"," if number else b""
        yield orjson.dumps(await _assignment(name, tiers[name], slicer))
    yield b"]}"


async def _assignment(name: str, tiers: Iterable[list[bytes]], slicer: Slicer) -> dict[str, object]:
    """Encode a cluster from the lines of each failover tier. Empty tiers are skipped: priorities must have no gaps."""
    endpoints: list[dict[str, object]] = []
    for priority, parts in enumerate(filter(any, tiers)):
        localities = await _localities(parts, slicer)
        endpoints += [{**each, "priority": priority} for each in localities] if priority else localities
    return {"@type": TYPE, "cluster_name": name, "endpoints": endpoints}


async def _localities(parts: list[bytes], slicer: Slicer) -> list[dict[str, object]]:
    """Group endpoints by locality."""
    localities: defaultdict[bytes, list[orjson.Fragment]] = defaultdict(list)
    weights: defaultdict[bytes, int] = defaultdict(int)
    for lines in parts:
        for each in lines.splitlines():
            weight, locality, endpoint = each.split(b"\t")
            localities[locality].append(orjson.Fragment(endpoint))
            weights[locality] += int(weight)
        await slicer.spend(lines.count(b"\n"))
    return [
        {"locality": orjson.Fragment(locality), "load_balancing_weight": weights[locality], "lb_endpoints": found}
        for locality, found in localities.items()
    ]
