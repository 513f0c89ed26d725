"""``GET …/api/status/listeners``: who watches which services, and how far behind they are.

It lists the watchers of the responding node or, with ``members=all``, those of every member that responds.
"""

from __future__ import annotations

from ipaddress import IPv6Address, IPv6Network, ip_address
from itertools import chain, islice, zip_longest

import msgspec

from artemis.api.common.text import shown
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import read_parameters
from artemis.api.http.responses import ApiResponse
from artemis.api.load.processes import CALL_S
from artemis.api.load.queue import Client
from artemis.api.protocols.admin.member_queries import QueryRouter, rows_for_reply
from artemis.api.protocols.admin.schemas import Listeners
from artemis.api.protocols.common.bodies import to_fields
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.common.watchers import ROWS_MAX, SERVICES_SHOWN, Listener
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.consensus.queries import TIMEOUT_S
from artemis.model import canonical


class ListWatchers(msgspec.Struct, tag=True):
    """The query to another member. Its reply is ``Listeners``."""

    service_id: str


class WatcherList:
    """Lists the watchers of all processes of a node, or of all members."""

    def __init__(self, deps: Dependencies, deployment: Deployment, queries: QueryRouter) -> None:
        self._deployment = deployment
        self._deps = deps
        self._list_all = deps.processes.in_all("watchers", self._list)
        self._list_xds = deps.processes.in_consensus("xds-watchers", self._ask_xds_process)
        timeout_s = CALL_S + 2 * TIMEOUT_S
        self._list_cluster = deps.processes.in_consensus("cluster-watchers", self._of_all_members, timeout_s)
        self._queries = queries
        queries.handle(ListWatchers, self._reply_to_member)

    async def get(self, request: DialectRequest) -> ApiResponse:
        """List up to ``ROWS_MAX`` watchers, optionally of one ``service``. Raises ``HTTPException`` (400)."""
        given = read_parameters(request.query, ("service", "members", "consistency"))
        wanted = canonical(given.get("service"))
        if "members" not in given:
            found = await self._of_node(wanted)
        elif given["members"] == "all":
            found = await self._list_cluster(wanted)
        else:
            raise bad_request(f"members: must be all, not {shown(given['members'])}")
        return respond(self._deps.node, request, to_fields(found))

    async def _of_node(self, wanted: str) -> Listeners:
        found = [*await self._list_all(wanted), await self._list_xds(wanted)]
        count, rows = sum(count for count, _ in found), [row for _, rows in found for row in rows][:ROWS_MAX]
        return Listeners(count, rows, truncated=count > len(rows))

    async def _of_all_members(self, wanted: str) -> Listeners:
        by_member, missing = await self._queries.ask_peers(ListWatchers(wanted), Listeners)
        by_member[self._deps.node.status().node_id] = await self._of_node(wanted)

        for node_id, found in by_member.items():
            for row in found.listeners:
                row.node_id = node_id
        # Take rows from the members in turn, so that a truncated list has some of each.
        in_turn = chain.from_iterable(zip_longest(*[found.listeners for found in by_member.values()]))
        rows = sorted(islice(filter(None, in_turn), ROWS_MAX), key=lambda row: (row.token or "", row.node_id))
        count = sum(found.count for found in by_member.values())
        return Listeners(count, rows, count > len(rows), missing)

    async def _reply_to_member(self, query: ListWatchers) -> Listeners:
        found = await self._of_node(query.service_id)
        rows = rows_for_reply(found.listeners)
        return Listeners(found.count, rows, truncated=found.count > len(rows))

    async def _ask_xds_process(self, wanted: str) -> tuple[int, list[Listener]]:
        if self._deployment.xds_watchers is None:
            return 0, []
        return await self._deployment.xds_watchers(wanted)

    def _list(self, wanted: str) -> tuple[int, list[Listener]]:
        revision, count, rows = self._deps.layer.catalog.revision, 0, []
        for watcher in self._deps.layer.feed.subscribers:
            if watcher.is_internal:
                continue
            if watcher.services is not None and (wanted not in watcher.services if wanted else not watcher.services):
                continue
            count += 1
            if count <= ROWS_MAX:
                services = None if watcher.services is None else sorted(islice(watcher.services, SERVICES_SHOWN))
                rows.append(
                    Listener(
                        address=_address(watcher.client),
                        services=services,
                        service_count=None if watcher.services is None else len(watcher.services),
                        behind=max(0, revision - watcher.revision),
                    )
                )
                rows[-1].set_actor(watcher.actor)
        return count, rows


def _address(client: Client) -> str | None:
    """Format a client as an IPv4 address or IPv6 /64 network.

    None if it is behind a load balancer or proxy that is exempt from per-client limits.
    """
    if client is None:
        return None
    if len(client) == 4:
        return str(ip_address(client))
    return str(IPv6Network((IPv6Address(client + bytes(8)), 64)))
