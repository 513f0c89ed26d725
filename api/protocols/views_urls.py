"""The routes of the read-only views for Prometheus, Traefik and Envoy."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from starlette.routing import BaseRoute, Mount

from artemis.api.http.routing import GET, POST
from artemis.api.protocols.common.routing import BARE, Operation, api_mounts, foreign_routes
from artemis.api.protocols.common.views import LISTS, serve_list, serve_members
from artemis.api.protocols.components import Components
from artemis.api.protocols.envoy import serve_envoy


def routes(components: Components) -> Iterator[BaseRoute]:
    deps, views = components.deps, components.views
    lists = [
        Operation(GET, f"/{view.name}", partial(serve_list, deps, views, view), "read", view.name, "services")
        for view in LISTS
    ]
    yield from api_mounts(deps, "/discovery", lists, (BARE,))
    members = Operation(GET, "/prometheus", partial(serve_members, deps), "read", "prometheus", "nodes")
    yield from api_mounts(deps, "/cluster", [members], (BARE,))
    envoy = Operation(POST, "/discovery:endpoints", partial(serve_envoy, deps, views), "read", "envoy", "services")
    yield Mount("/v3", routes=list(foreign_routes(deps, [envoy])))
