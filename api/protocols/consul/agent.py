"""The reads of Consul's agent API. They show what the calling host has registered.

``agent/self`` describes the calling host if it is declared or has a registration, and otherwise the responding member.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from hashlib import blake2b
from http import HTTPStatus

import orjson

from artemis.api.common.foreign.consul import CatalogNode
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.http.response_cache import uncached
from artemis.api.http.responses import ApiResponse
from artemis.api.http.streaming import Piece
from artemis.api.protocols.consul import selectors
from artemis.api.protocols.consul.encoding import API_VERSION, NODE_META, Entry, Json, node_id
from artemis.api.protocols.consul.filtering import Filters, RowFilter
from artemis.api.protocols.consul.hosts import Hosts
from artemis.api.protocols.consul.queries import BlockingRead, Queries, path_name
from artemis.api.protocols.consul.rows import RowSource, encoded, joined, line_of, pieces_of, work_of_entry
from artemis.api.protocols.consul.waits import Wait
from artemis.api.service.consul.agents import Host
from artemis.api.service.discovery.routing import EMPTY_TABLE, RoutingTable
from artemis.api.service.slicing import Slicer
from artemis.common.text import url_host
from artemis.consensus.status import NodeStatus
from artemis.model import Member, Record, canonical

_STATUS_CODES = {
    "maintenance": HTTPStatus.SERVICE_UNAVAILABLE,
    "critical": HTTPStatus.SERVICE_UNAVAILABLE,
    "warning": HTTPStatus.TOO_MANY_REQUESTS,
    "passing": HTTPStatus.OK,
}
"""The HTTP status for each aggregated health status, ordered from worst to best."""


class AgentRoutes:
    """Handlers of the reads of the agent API. They raise ``HTTPException`` and ``ArtemisError``."""

    def __init__(self, deps: Dependencies, queries: Queries, rows: RowSource, filters: Filters, hosts: Hosts) -> None:
        self._deps = deps
        self._catalog = deps.layer.catalog
        self._nodes = deps.layer.consul.nodes
        self._host_nodes = deps.layer.consul.host_nodes
        self._queries = queries
        self._rows = rows
        self._filters = filters
        self._hosts = hosts
        self._agents = deps.layer.consul.agents

    async def describe_self(self, request: ApiRequest) -> ApiResponse:
        """Describe the calling host if the catalog has its node, or else this member. Many clients call this first."""
        result, encoder = await self._queries.local(request), self._rows.current().encoder
        host = self._hosts.identified(request)
        known = None if host is None else self._host_nodes.known(host.address, request.grant.read_scope)
        members = {each.node_id: encoder.gossip_member(each) for each in encoder.members}
        own_name = result.read.status.node_id
        if own_name not in members:  # in a new cluster, until this member has announced its address
            members[own_name] = encoder.gossip_member(
                Member(node_id=own_name, url=_local_url(request), region_id="", zone_id="")
            )
        node = known or CatalogNode(own_name, "", is_agent=True)
        is_member = node.name in members

        if is_member:
            member, uuid, meta = members[node.name], node_id(node), self._nodes.member_meta(node.name)
        else:
            # Ignore what a token for only some services has written about the node.
            entry = self._nodes.get(node.name)
            written = node if entry is None or entry.unlimited_description is None else entry.unlimited_description.node
            uuid, meta = written.id or node_id(node), written.meta
            member = _as_gossip_member(node, uuid, members[own_name])
        config = {
            "Datacenter": encoder.datacenter,
            "PrimaryDatacenter": encoder.datacenter,
            "NodeName": node.name,
            "NodeID": uuid,
            "Revision": "",
            "Server": is_member,
            "Version": API_VERSION,
        }
        stats = {
            "agent": self._agent_stats(request, host),
            "consul": self._cluster_stats(result, len(members), is_member=is_member),
        }
        if is_member:
            stats["raft"] = _raft_stats(self._deps.node.status())
        described = {"Config": config, "Member": member, "Stats": stats, "Meta": NODE_META | meta}
        return result.response(orjson.dumps(described))

    def _agent_stats(self, request: ApiRequest, host: Host | None) -> dict[str, str]:
        """The numbers of the host's services and of their checks. All values of ``Stats`` are strings."""
        records = () if host is None else self._agents.records_of(host, request.grant.pin_scope())
        types = [check.type for record in records if record.health is not None for check in record.health.checks]
        return {
            "check_monitors": "0",  # script checks
            "check_ttls": str(types.count("ttl")),
            "checks": str(len(types)),
            "services": str(len(records)),
        }

    def _cluster_stats(self, result: BlockingRead, member_count: int, *, is_member: bool) -> dict[str, str]:
        """What a Consul server, or else a client agent, says about its cluster."""
        acl = "enabled" if self._deps.layer.authorizer.mode == "enforce" else "disabled"
        if not is_member:
            return {"acl": acl, "known_servers": str(member_count), "server": "false"}
        status = result.read.status
        return {
            "acl": acl,
            "bootstrap": "false",
            "known_datacenters": str(len(self._queries.datacenters())),
            "leader": "true" if status.leader_id == status.node_id else "false",
            "leader_addr": self._queries.leader_address(result),
            "server": "true",
        }

    async def members(self, request: ApiRequest) -> ApiResponse:
        """The members of the cluster. There is no WAN pool."""
        if request.parameters.get("filter"):
            raise bad_request("filter: is not supported for members")
        result, encoder = await self._queries.local(request), self._rows.current().encoder
        members = [] if request.parameters.get("wan") else list(map(encoder.gossip_member, encoder.members))
        return result.response(orjson.dumps(members))

    async def services(self, request: ApiRequest) -> ApiResponse:
        wanted, result = await self._filters.of(request, selectors.SERVICE), await self._queries.local(request)
        services = (entry.local_service() async for entry in self._entries(self._own_records(request)))
        return await _respond(result, joined(encoded(services, wanted, "ID"), b"{", b"}"))

    async def checks(self, request: ApiRequest) -> ApiResponse:
        wanted, result = await self._filters.of(request, selectors.CHECK), await self._queries.local(request)
        node = self._agents.node_of(self._hosts.of(request))
        _, of_node = self._rows.current().encoder.node(node, scope=request.grant.read_scope)
        records = self._own_records(request)

        async def checks() -> AsyncIterator[Json]:
            for check in _local(of_node):
                yield check
            async for entry in self._entries(records):
                for check in _local(entry.service_checks):
                    yield check

        return await _respond(result, joined(encoded(checks(), wanted, "CheckID"), b"{", b"}"))

    async def service(self, request: ApiRequest) -> ApiResponse:
        """One service. With ``?hash=`` of its current content, wait until that changes."""
        service_id, query = path_name(request, "a service id"), request.parameters
        wait = Wait(self._deps, request, self._queries.wait_ms(query))
        result, may_wait = await self._queries.local(request), True
        while (entry := self._resolve(request, service_id)) is not None:
            service = entry.local_service()
            content_hash = blake2b(orjson.dumps(service, option=orjson.OPT_SORT_KEYS), digest_size=8).hexdigest()
            if content_hash != query.get("hash") or not may_wait:
                body = orjson.dumps({**service, "ContentHash": content_hash})
                return result.response(body, HTTPStatus.OK, (b"x-consul-contenthash", content_hash.encode()))
            request.grant.follow((service["Service"],))
            may_wait = await wait.for_change([canonical(service["Service"])])
            result = result._replace(read=await self._queries.read_again())
        raise self._agents.not_found(self._hosts.of(request), "service", service_id, request.grant.read_scope)

    async def health_by_id(self, request: ApiRequest) -> ApiResponse:
        """The aggregated status of one instance, which also decides the HTTP status."""
        service_id, result = path_name(request, "a service id"), await self._queries.local(request)
        entry = self._resolve(request, service_id)
        if entry is None:
            missing = {"AggregatedStatus": "critical", "Service": None, "Checks": None}
            return await _health_response(request, result, pieces_of(line_of(missing)), None)
        summary = _summary(entry)
        return await _health_response(request, result, pieces_of(line_of(summary)), summary["AggregatedStatus"])

    async def health_by_name(self, request: ApiRequest) -> ApiResponse:
        """The aggregated status of each of the host's instances of a service. The worst decides the HTTP status."""
        name, result = canonical(path_name(request, "a service name")), await self._queries.local(request)
        records = [record for record in self._own_records(request) if canonical(record.service_id) == name]
        # Two passes, because the status precedes the body, and the summaries may be too large to keep.
        statuses = {_summary(entry)["AggregatedStatus"] async for entry in self._entries(records)}
        body = joined(encoded((_summary(entry) async for entry in self._entries(records)), RowFilter()))
        return await _health_response(request, result, body, next(filter(statuses.__contains__, _STATUS_CODES), None))

    def _resolve(self, request: ApiRequest, service_id: str) -> Entry | None:
        found = self._agents.find_service(self._hosts.of(request), service_id, request.grant.read_scope)
        return None if found is None else self._entry(found)

    def _own_records(self, request: ApiRequest) -> Sequence[Record]:
        return self._agents.records_of(self._hosts.of(request), request.grant.pin_scope())

    async def _entries(self, records: Sequence[Record]) -> AsyncIterator[Entry]:
        slicer = Slicer()
        for record in records:
            if (entry := self._entry(record)) is not None:
                yield entry
            await slicer.spend(work_of_entry(record, entry))

    def _entry(self, record: Record) -> Entry | None:
        service = self._catalog.whole_service(record.service_id)
        # Route rules do not adjust the weights here: an agent shows its services as they were registered.
        return self._rows.current().encoder.entry(record, EMPTY_TABLE if service is None else RoutingTable(service))


def _local_url(request: ApiRequest) -> str:
    """The URL of the socket on which a request has arrived."""
    host, port = request.scope["server"]
    return f"http://{url_host(host)}:{port or 80}"


def _as_gossip_member(node: CatalogNode, uuid: str, server: Json) -> Json:
    """The ``Member`` of a host's agent. Its port and versions are those of ``server``, the responding member."""
    tags = {name: value for name, value in server["Tags"].items() if name != "port"} | {"role": "node", "id": uuid}
    return server | {"Name": node.name, "Addr": node.address, "Tags": tags, "Status": 1}


def _local(checks: list[Json]) -> list[Json]:
    """Omit ``serfHealth``, which Consul shows in its catalog but not in its agent API."""
    return [check for check in checks if check["CheckID"] != "serfHealth"]


async def _respond(
    result: BlockingRead, pieces: AsyncIterator[Piece], status_code: int = HTTPStatus.OK, *extra: tuple[bytes, bytes]
) -> ApiResponse:
    return result.response(await uncached(pieces), status_code, *extra)


def _summary(entry: Entry) -> Json:
    checks = _local(entry.checks)
    statuses = {"maintenance" if check["Type"] == "maintenance" else check["Status"] for check in checks}
    status = next(filter(statuses.__contains__, _STATUS_CODES), "passing")
    return {"AggregatedStatus": status, "Service": entry.local_service(), "Checks": checks}


async def _health_response(
    request: ApiRequest, result: BlockingRead, body: AsyncIterator[Piece], status: str | None
) -> ApiResponse:
    """The response of ``agent/health/service``, as JSON or text. ``status`` is None if there is no such service."""
    status_code = HTTPStatus.NOT_FOUND if status is None else _STATUS_CODES[status]
    text = (status or "not found").encode()
    accept = request.raw_headers.get(b"accept", b"")
    if request.parameters.get("format", "text" if accept.startswith(b"text/plain") else "") == "text":
        response = result.response(text, status_code, (b"x-consul-reason", text))
        response.content_type = b"text/plain; charset=utf-8"
        return response
    return await _respond(result, body, status_code, (b"x-consul-reason", text))


def _raft_stats(status: NodeStatus) -> dict[str, str]:
    """What a Consul server says about its log. Clients that find a leader in ``Stats`` read this without checking."""
    return {
        "applied_index": str(status.applied_index),
        "commit_index": str(status.commit_index),
        "last_log_index": str(status.last_log_index),
        "last_snapshot_index": str(status.snapshot_index),
        "state": status.role.capitalize(),
        "term": str(status.term),
    }
