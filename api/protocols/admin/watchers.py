"""``GET …/api/status/listeners``: who watches which services, and how far behind they are."""

from __future__ import annotations

from ipaddress import IPv6Address, IPv6Network, ip_address
from itertools import islice

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.options import read_parameters
from artemis.api.http.responses import ApiResponse
from artemis.api.load.queue import Client
from artemis.api.protocols.admin.schemas import Listeners
from artemis.api.protocols.common.bodies import to_fields
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.common.watchers import ROWS_MAX, SERVICES_SHOWN, Listener
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.model import canonical


class WatcherList:
    """Lists the watchers of all processes of a node."""

    def __init__(self, deps: Dependencies, deployment: Deployment) -> None:
        self._deployment = deployment
        self._deps = deps
        self._list_all = deps.processes.in_all("watchers", self._list)
        self._list_xds = deps.processes.in_consensus("xds-watchers", self._ask_xds_process)

    async def get(self, request: DialectRequest) -> ApiResponse:
        """List the first watchers of ``service``, or of any. Raises ``HTTPException`` for unknown parameters."""
        wanted = canonical(read_parameters(request.query, ("service", "consistency")).get("service"))
        found = [*await self._list_all(wanted), await self._list_xds(wanted)]
        count, rows = sum(count for count, _ in found), [row for _, rows in found for row in rows][:ROWS_MAX]
        return respond(self._deps.node, request, to_fields(Listeners(count, rows, truncated=count > len(rows))))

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
        return count, rows


def _address(client: Client) -> str | None:
    """An IPv4 address or an IPv6 network. None for clients behind an exempt balancer or proxy."""
    if client is None:
        return None
    if len(client) == 4:
        return str(ip_address(client))
    return str(IPv6Network((IPv6Address(client + bytes(8)), 64)))
