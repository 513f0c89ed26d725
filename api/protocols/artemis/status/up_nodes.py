"""up-registry-nodes and up-discovery-nodes: the nodes that a client may use (``java-http.md`` 8.2).

The answer is the view of this node alone, without waiting: clients ask most when the cluster has trouble. It lists this
node while it is ready, and every connected member that does not report otherwise (``peer_health``).
"""

from __future__ import annotations

from urllib.parse import urlsplit

from msgspec.structs import replace

from artemis.api.http.context import HandlerContext
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, Refusal
from artemis.api.protocols.artemis.status.peer_health import health_of
from artemis.model import Member

NO_NODES = "No available service nodes."


async def up_nodes(context: HandlerContext, request: ApiRequest) -> ApiResponse:
    """The members that serve now. Those that refuse other zones are listed only for their own, compared exactly."""
    place, settings = await context.place(request), context.settings
    up = {node_id for node_id, health in health_of(context.node.status()).items() if health.status == "up"}
    members = [member for node_id, member in context.node.registry.members.items() if node_id in up]
    if not settings.any_zone:
        members = [each for each in members if (each.region_id, each.zone_id) == (place.region_id, place.zone_id)]
    # The zone of this node first. Within a zone, the order is the same on every node.
    members.sort(key=lambda member: (member.zone_id != settings.zone_id, member.node_id))
    if not members:
        raise Refusal("data-not-found", NO_NODES, consistency="stale")
    if request.scope["scheme"] == "http" and settings.plain_listen is not None:
        members = [replace(member, url=_plain(member.url, settings.plain_listen.port)) for member in members]
    return context.told(request, {"nodes": [*map(node_fields, members)]}, "stale")


def node_fields(member: Member) -> dict[str, object]:
    """A node as clients of the earlier Java server read it."""
    zone = {"metadata": None, "regionId": member.region_id, "zoneId": member.zone_id}
    return {"url": member.url, "zone": zone}


def _plain(url: str, port: int) -> str:
    """The URL for a client that does not use TLS."""
    parts = urlsplit(url)
    if parts.scheme == "http":
        return url
    host = parts.netloc.removesuffix(f":{parts.port}")
    return parts._replace(scheme="http", netloc=f"{host}:{port}").geturl()
