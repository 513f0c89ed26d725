"""The routes of Eureka's REST API."""

from __future__ import annotations

from collections.abc import Iterator

from starlette.routing import BaseRoute, Mount

from artemis.api.http.routing import DELETE, GET, POST, PUT
from artemis.api.protocols.common.routing import Operation, foreign_routes
from artemis.api.protocols.components import Components
from artemis.api.protocols.eureka.routes import EurekaRoutes

INSTANCE = "/apps/{app}/{id}"


def routes(components: Components) -> Iterator[BaseRoute]:
    eureka = EurekaRoutes(components.deps, components.views)
    operations = (
        Operation(GET, "/apps", eureka.applications, "read", "eureka-apps", "services"),
        Operation(GET, "/apps/delta", eureka.changed, "read", "eureka-delta", "delta"),
        Operation(GET, "/apps/{app}", eureka.application, "read", "eureka-app", "service"),
        Operation(POST, "/apps/{app}", eureka.register, "register", "eureka-register", "register", "register"),
        Operation(GET, INSTANCE, eureka.instance, "read", "eureka-instance", "service"),
        Operation(PUT, INSTANCE, eureka.renew, "register", "eureka-renew", "heartbeat", "heartbeat"),
        Operation(DELETE, INSTANCE, eureka.unregister, "register", "eureka-unregister", "unregister", "unregister"),
        Operation(
            PUT, f"{INSTANCE}/status", eureka.override_status, "register", "eureka-status", "operate", "register"
        ),
        Operation(
            DELETE, f"{INSTANCE}/status", eureka.remove_override, "register", "eureka-status", "operate", "register"
        ),
        Operation(
            PUT, f"{INSTANCE}/metadata", eureka.put_metadata, "register", "eureka-metadata", "register", "register"
        ),
        Operation(GET, "/instances/{id}", eureka.instance, "read", "eureka-instance", "service"),
        Operation(GET, "/vips/{vip}", eureka.by_vip, "read", "eureka-vip", "services"),
        Operation(GET, "/svips/{vip}", eureka.by_secure_vip, "read", "eureka-vip", "services"),
    )
    declared = list(foreign_routes(components.deps, operations))
    yield Mount("/eureka", routes=declared)
    yield Mount("/eureka/v2", routes=declared)
