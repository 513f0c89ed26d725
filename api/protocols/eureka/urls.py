"""The routes of Eureka's REST API."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from starlette.routing import BaseRoute, Mount

from artemis.api.http.routing import DELETE, GET, POST, PUT
from artemis.api.protocols.common.routing import RouteSpec, foreign_routes
from artemis.api.protocols.components import Components
from artemis.api.protocols.eureka.routes import EurekaRoutes
from artemis.api.service import operations

INSTANCE = "/apps/{app}/{id}"


def routes(components: Components) -> Iterator[BaseRoute]:
    eureka = EurekaRoutes(components.deps, components.views)
    specs = (
        RouteSpec(GET, "/apps", eureka.applications, operations.EUREKA_APPS, fast=True),
        RouteSpec(GET, "/apps/delta", eureka.changed, operations.EUREKA_DELTA, fast=True),
        RouteSpec(GET, "/apps/{app}", eureka.application, operations.EUREKA_APP, fast=True),
        RouteSpec(POST, "/apps/{app}", eureka.register, operations.EUREKA_REGISTER),
        RouteSpec(GET, INSTANCE, eureka.instance, operations.EUREKA_INSTANCE),
        RouteSpec(PUT, INSTANCE, eureka.renew, operations.EUREKA_RENEW, fast=True),
        RouteSpec(DELETE, INSTANCE, eureka.unregister, operations.EUREKA_UNREGISTER),
        RouteSpec(PUT, f"{INSTANCE}/status", eureka.override_status, operations.EUREKA_SET_STATUS),
        RouteSpec(DELETE, f"{INSTANCE}/status", eureka.remove_override, operations.EUREKA_SET_STATUS),
        RouteSpec(PUT, f"{INSTANCE}/metadata", eureka.put_metadata, operations.EUREKA_SET_METADATA),
        RouteSpec(GET, "/instances/{id}", eureka.instance, operations.EUREKA_INSTANCE),
        RouteSpec(GET, "/vips/{vip}", eureka.by_vip, operations.EUREKA_VIP, fast=True),
        RouteSpec(GET, "/svips/{vip}", partial(eureka.by_vip, secure=True), operations.EUREKA_VIP, fast=True),
    )
    declared = list(foreign_routes(components.deps, specs))
    yield Mount("/eureka", routes=declared)
    yield Mount("/eureka/v2", routes=declared)
