"""up-registry-nodes and up-discovery-nodes: the nodes that a client may use (``java-http.md`` 8.2)."""

from __future__ import annotations

from urllib.parse import urlsplit

from msgspec.structs import replace

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.responses import ApiResponse, Refusal
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest, parse_scope
from artemis.model import Member

NO_NODES = "No available service nodes."


async def up_nodes(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List the members that serve the client's region and zone."""
    location, settings = await parse_scope(request, deps.settings), deps.settings
    members = deps.layer.cluster.serving_members(location.region_id, location.zone_id)
    if not members:
        raise Refusal("data-not-found", NO_NODES, consistency="stale")
    if request.scope["scheme"] == "http" and settings.plain_listen is not None:
        members = [replace(member, url=_plain(member.url, settings.plain_listen.port)) for member in members]
    return respond(deps.node, request, {"nodes": [*map(node_fields, members)]}, "stale")


def node_fields(member: Member) -> dict[str, object]:
    """The JSON fields of a node, as Java clients read them."""
    zone = {"metadata": None, "regionId": member.region_id, "zoneId": member.zone_id}
    return {"url": member.url, "zone": zone}


def _plain(url: str, port: int) -> str:
    """Rewrite a member's URL for a client that does not use TLS."""
    parts = urlsplit(url)
    if parts.scheme == "http":
        return url
    host = parts.netloc.removesuffix(f":{parts.port}")
    return parts._replace(scheme="http", netloc=f"{host}:{port}").geturl()
