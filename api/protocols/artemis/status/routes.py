"""The status routes (``java-http.md`` 4.5 and 8, ``rust-http.md`` 2.3).

Every response is the view of this node alone and never waits for a quorum, because status is needed most when the
cluster is unhealthy. The Rust server had these routes in camelCase only, so that is the default spelling under
``/api/`` too.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping

import orjson

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.json_bounds import SERVICES_MAX, VALUES_PER_SERVICE
from artemis.api.http.responses import ApiResponse
from artemis.api.http.sockets import OpenSockets
from artemis.api.protocols.artemis.status.lease_report import report
from artemis.api.protocols.artemis.status.up_nodes import node_fields
from artemis.api.protocols.common.deployment import SOURCES, Deployment
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects import DataMap, Dialect
from artemis.api.protocols.dialects.bodies import LeasesBody, read_leases, read_leases_query
from artemis.api.protocols.dialects.parsing import DialectRequest, parse_scope, select_dialect
from artemis.api.service.cluster import MemberHealth, health_of
from artemis.api.service.discovery.catalog import CatalogReads
from artemis.api.service.reports.service import StateSummary
from artemis.consensus.status import NodeStatus
from artemis.model import Member


class StatusRoutes:
    """The status handlers. They raise ``HTTPException`` for malformed requests."""

    def __init__(self, deps: Dependencies, deployment: Deployment, sockets: OpenSockets) -> None:
        self._deps = deps
        self._deployment = deployment
        self._sockets = sockets
        self._bytes_max = deps.settings.body_bytes_max
        # One listing at a time: 100,000 leases take some 20 MB.
        self._listing = asyncio.Lock()
        self._count_all = deps.processes.in_all("open sockets", self._count_sockets)

    async def node(self, request: DialectRequest) -> ApiResponse:
        """Report the health of this node."""
        own, *_ = await self._nodes(request)
        return respond(self._deps.node, request, {"nodeStatus": own}, "stale")

    async def cluster(self, request: DialectRequest) -> ApiResponse:
        """Report the health of every member, including unreachable ones, starting with this node."""
        nodes = await self._nodes(request)
        return respond(self._deps.node, request, {"nodeCount": len(nodes), "nodesStatus": nodes}, "stale")

    async def _nodes(self, request: DialectRequest) -> list[dict[str, object]]:
        await parse_scope(request, self._deps.settings)
        status, any_zone = self._deps.node.status(), self._deps.settings.any_zone
        members, health = self._members(status), health_of(status)
        return [_node_status(request.dialect, members[name], health[name], status, any_zone) for name in members]

    async def config(self, request: DialectRequest) -> ApiResponse:
        """List every setting, with secrets hidden."""
        await parse_scope(request, self._deps.settings)
        properties = self._deployment.properties_in_effect(CatalogReads(self._deps.node).cluster_settings)
        fields = {"properties": DataMap(properties), "sources": DataMap(SOURCES)}
        return respond(self._deps.node, request, fields, "stale")

    async def deployment(self, request: DialectRequest) -> ApiResponse:
        """Report where this node runs."""
        await parse_scope(request, self._deps.settings)
        location = self._deployment.location
        names = {
            "app.id": "appId",
            "app.port": "port",
            "app.protocol": "protocol",
            "region.id": "regionId",
            "zone.id": "zoneId",
        }
        properties = {name: str(location[own]) for name, own in names.items() if location[own] is not None}
        fields = {**location, "properties": DataMap(properties), "sources": DataMap(SOURCES)}
        return respond(self._deps.node, request, dict(sorted(fields.items())), "stale")

    def _count_sockets(self) -> dict[str, int]:
        return self._sockets.open

    async def connections(self, _request: DialectRequest) -> ApiResponse:
        """Count the open WebSockets of Java clients. As on the Java server, the counts are strings, and the response
        has no status object."""
        count = sum(map(Counter, await self._count_all()), Counter[str]())
        counts = {"registry": str(count["java-heartbeat"]), "discovery": str(count["java-changes"])}
        status = self._deps.node.status()
        return ApiResponse(orjson.dumps(counts), "success", status, self._deps.layer.catalog.revision)

    async def leases(self, request: DialectRequest, *, legacy: bool = False) -> ApiResponse:
        """List the leases of instances that lack the metadata key ``java_registry`` or, if ``legacy``, that have it."""
        body = await self._which_leases(request)
        dialect = select_dialect(request, body.naming)
        scope = self._deps.layer.discovery.read_scope(request.principal, *body.service_ids)
        async with self._listing:
            reports = self._deps.layer.reports
            status, state = self._deps.node.status(), reports.summary()
            leases = await report(
                reports.leases(body.service_ids, scope, legacy=legacy), dialect, self._deps.layer.clock
            )
            # Rust and Java clients use different names for the list.
            name = "leasesStatus" if dialect.strict else "leases"
            fields = {**safety(state), "leaseCount": leases.total, name: DataMap()}
            head, tail = dialect.encode_success(fields).split(b"{}")
            rest = [*leases.pieces, b"}" + tail]
            return ApiResponse(head + b"{", "success", status, state.revision, "stale", rest=rest)

    async def _which_leases(self, request: DialectRequest) -> LeasesBody:
        if request.method == "GET":
            return read_leases_query(request.query)
        return read_leases(await request.read_json(self._bytes_max, SERVICES_MAX, VALUES_PER_SERVICE))

    def _members(self, status: NodeStatus) -> Mapping[str, Member]:
        """Every member. Those that have not announced their address yet have empty strings."""
        nameless = (status.node_id, *(peer.node_id for peer in status.peers))
        announced = self._deps.layer.catalog.members
        return {
            node_id: announced.get(node_id) or Member(node_id=node_id, url="", region_id="", zone_id="")
            for node_id in nameless
        }


def safety(state: StateSummary) -> dict[str, object]:
    """Report protection, which suspends lease expiry like Eureka's self-preservation, in the Java server's fields.

    ``isSafe`` is false while any lease is protected. The Java server's "safe check" compared renewal counts. Artemis
    does not, so the counts are 0.
    """
    return {
        "isSafe": not state.protects_leases,
        "isSafeCheckEnabled": state.protection_enabled,
        "leaseUpdateCountLastTimeWindow": 0,
        "leaseUpdateMaxCount": 0,
        "leaseUpdateMaxCountLastUpdateTime": 0,
    }


def _node_status(
    dialect: Dialect, member: Member, health: MemberHealth, status: NodeStatus, any_zone: bool
) -> dict[str, object]:
    """The JSON fields of one member. The Rust server's (``strict``) dialects add the leader and location fields."""
    node = node_fields(member)
    allows = None if health.status == "unknown" else any_zone  # assumes that all members share this node's setting
    more: dict[str, object] = {}
    if dialect.strict:
        node |= {"nodeId": member.node_id, "regionId": member.region_id, "zoneId": member.zone_id}
        more["leader"] = member.node_id == status.leader_id if status.known_leader else None
    return {
        **more,
        "allowDiscoveryFromOtherZone": allows,
        "allowRegistryFromOtherZone": allows,
        "canServiceDiscovery": health.can_service_discovery,
        "canServiceRegistry": health.can_service_registry,
        "node": node,
        "status": health.status,
    }
