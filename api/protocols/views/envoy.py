"""Envoy's endpoint discovery service (EDS) over REST: ``POST /v3/discovery:endpoints``.

Envoy rejects the whole response if one host is not an IP address, or if a requested service is missing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

import msgspec
import orjson

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.json_bounds import bounded
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.common.responses import read_response
from artemis.api.protocols.common.selection import read_rule, view_options, wait_for_read
from artemis.api.protocols.common.views import View, Views
from artemis.api.service.access.read_limits import require_reads
from artemis.api.service.discovery.omissions import Requirement
from artemis.api.service.discovery.routing import Endpoint
from artemis.api.service.json_depth import decode_json
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer

TYPE = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
NAMES_MAX = 1_000
"""Envoy requests each cluster separately, so this is generous."""


class DiscoveryRequest(msgspec.Struct, frozen=True):
    """The only field that is used. Envoy also sends a 77 kB description of itself with every request."""

    resource_names: list[str]


def line(target: Endpoint) -> bytes:
    """Encode weight, locality and endpoint of one instance, separated by tabs, which encoded JSON never contains.

    Instances of weight 0 are omitted, because Envoy's weights start at 1. Marking them as draining would not work:
    Envoy ignores health marks when most endpoints of a service have one.
    """
    instance, weight = target.instance, target.weight
    if not weight:
        return b""
    locality = {"region": target.region, "zone": instance.zone_id or ""}
    address = {"socket_address": {"address": target.host, "port_value": target.port}}
    endpoint = {"endpoint": {"address": address}, "health_status": "HEALTHY", "load_balancing_weight": weight}
    return b"%d\t%b\t%b\n" % (weight, orjson.dumps(locality), orjson.dumps(endpoint))


_decoder = msgspec.json.Decoder(DiscoveryRequest)
VIEW = View("envoy", line, Requirement.IP_AND_PORT)


async def serve_envoy(deps: Dependencies, views: Views, request: ApiRequest) -> ApiResponse:
    """List the endpoints of each requested service. Raises ``HTTPException``."""
    content = await request.read_body(deps.settings.body_bytes_max)
    try:
        names = decode_json(_decoder.decode, bounded(content, NAMES_MAX).content).resource_names
    except (msgspec.DecodeError, UnicodeDecodeError) as exc:
        raise bad_request(f"body: must be a discovery request: {exc}") from exc
    if len(names) > NAMES_MAX:
        raise bad_request(f"resource_names: must be at most {NAMES_MAX}, not {len(names)}")
    require_reads(deps.layer.authorizer, request.principal, names)
    deps.readers.record(request, "envoy", tuple(names))
    options = view_options(deps, request)
    read = await wait_for_read(deps, options)
    catalog, imports = deps.layer.catalog, deps.layer.imports
    imports.of_services(names, options.max_stale_ms)  # only the regions that the request names are bounded
    service_ids = [service_id for name in names for service_id in imports.by_priority(name)]
    read = read.with_imports(imports.of_services(service_ids))
    versions = [service.revision for service in map(catalog.service, service_ids) if service is not None]
    tiers = await views.lines_by_priority(VIEW, names, read_rule(request.query))
    slicer = Slicer(MEDIUM_BATCH_SIZE)
    resources = [await _assignment(name, tiers[name], slicer) for name in names]
    body = orjson.dumps({"version_info": str(max(versions, default=0)), "type_url": TYPE, "resources": resources})
    return read_response(read, body)


async def _assignment(name: str, tiers: Iterable[list[bytes]], slicer: Slicer) -> dict[str, object]:
    """Encode a cluster from the lines of each tier. Empty tiers get no priority, because Envoy allows no gaps."""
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
