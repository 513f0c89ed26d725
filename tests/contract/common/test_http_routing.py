"""The Starlette application: mounting a protocol, declaring permissions, and the fast path."""

from __future__ import annotations

import asyncio
import re

import pytest
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.responses import JSONResponse
from starlette.routing import Match, Mount, Route, Router, WebSocketRoute

from artemis.api.config.settings import HttpSettings
from artemis.api.http.routing import ProtectedRoute, SocketRoute, walk
from artemis.api.node import app as assembly
from artemis.api.service.operations import Operation
from tests.support.access import REGISTER, Site, bearer
from tests.support.http import Api, camel_instance
from tests.support.loopback import LoopbackCluster
from tests.support.sample_writes import eureka

LOOKUP = "/artemis/api/discovery/lookup.json"
ORDERS = {"discoveryConfigs": [{"serviceId": "orders"}]}


def toy_routes(components):
    """The whole ``urls.py`` of a new protocol, with a prefix of its own and one that it shares."""

    async def count(request):
        service = components.deps.node.registry.service(request.path_params["name"])
        return JSONResponse({"instances": len(service.records)})

    async def greet(socket):
        await socket.accept()

    counting = ProtectedRoute("/count/{name}", count, operation=Operation(name="count", permission="read"))
    feed = SocketRoute("/feed", greet, operation=Operation(name="toy", permission="read"))
    yield Mount("/toy", routes=[counting, feed])
    yield Mount("/api/discovery", routes=[counting])


def mount(monkeypatch, routes):
    monkeypatch.setattr(assembly, "PROTOCOLS", (*assembly.PROTOCOLS, routes))


def test_a_new_protocol_needs_its_routes_and_one_line_that_mounts_them(monkeypatch):
    mount(monkeypatch, toy_routes)
    site = Site()
    reader, operator = bearer(site.token("read")), bearer(site.token("operate"))
    site.ask(REGISTER, {"instances": [camel_instance("orders")]}, **operator)
    for path in ("/toy/count/orders", "/api/discovery/count/orders"):
        assert site.ask(path, method="GET").status_code == 401
        assert site.ask(path, method="GET", **reader).json() == {"instances": 1}
    assert site.ask("/api/discovery/services", method="GET", **reader).status_code == 200
    assert [site.shake_hands("/toy/feed", headers) for headers in ({}, bearer(site.token("export")), reader)] == [
        401,
        403,
        101,
    ]
    assert 'artemis_sockets{kind="toy"} 0' in site.ask("/metrics", method="GET", **reader).text


async def endpoint(request):
    return JSONResponse({})


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    "route",
    [
        Route("/open", endpoint),
        WebSocketRoute("/open", endpoint),
        Mount("/api/status", routes=[Route("/open", endpoint)]),
        Mount("/open", app=Starlette()),
        Mount("/open", routes=[], middleware=[Middleware(GZipMiddleware)]),
    ],
    ids=["route", "socket", "nested route", "application", "middleware"],
)
def test_a_node_does_not_start_with_a_route_that_declares_no_operation(monkeypatch, route):
    mount(monkeypatch, lambda _components: [route])
    with pytest.raises(TypeError, match=r"/open.* declares no operation"):
        Site()


def test_only_plain_requests_of_the_hot_routes_bypass_the_router(monkeypatch, fast_path):
    routed, original = set(), Router.app

    async def recording(self, scope, receive, send):
        routed.add(scope["path"])
        await original(self, scope, receive, send)

    def is_routed(path, body, api=None, **headers):
        routed.clear()
        assert (api or default).post(path, body, **headers).status_code == 200
        return bool(routed)

    monkeypatch.setattr(Router, "app", recording)
    node, write = LoopbackCluster()["n1"], {"instances": [camel_instance("orders")]}
    default = Api(node)
    for path, body in ((REGISTER, write), ("/api/registry/heartbeat", write), (LOOKUP, ORDERS)):
        assert is_routed(path, body) != fast_path
        assert is_routed(path, body, Api(node, HttpSettings(fast_path=False)))
    assert is_routed("/api/registry/unregister", write)
    assert is_routed(LOOKUP, ORDERS, host="localhost", accept_language="en")


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("path", "is_plain"),
    [
        ("/eureka/apps/SHOP/s:1", True),
        ("/eureka/apps/shop/s:1/?status=UP", True),
        ("/eureka/v2/apps/SHOP/s:1", True),
        ("/eureka/apps/SHOP/unknown", True),
        ("/v1/agent/check/pass/service:a/b", True),
        ("/v1/agent/check/warn/service:a/b?note=slow", True),
        ("/v1/agent/check/pass/", True),
        ("/eureka/apps/SHOP/s%3A1", False),
        ("/eureka/apps/SHOP/s:1/status?value=DOWN", False),
        ("/v1/agent/check/pass/service:a//b", False),
        ("/v1/agent/check/passed/service:a/b", False),
    ],
)
def test_a_heartbeat_with_path_parameters_has_the_same_result_without_the_router(
    monkeypatch, fast_path, path, is_plain
):
    routed, original = [], Router.app

    async def recording(self, scope, receive, send):
        routed.append(scope["path"])
        await original(self, scope, receive, send)

    def result(settings):
        node = LoopbackCluster()["n1"]
        api = Api(node, settings)
        api.post("/eureka/apps/SHOP", eureka("s:1")).raise_for_status()
        service = {"ID": "a/b", "Name": "web", "Check": {"TTL": "30s"}}
        api.send("PUT", "/v1/agent/service/register", body=service).raise_for_status()
        routed.clear()
        response = api.send("PUT", path)
        return response.status_code, response.headers, response.content, node.proposed

    monkeypatch.setattr(Router, "app", recording)
    expected = result(HttpSettings(consul=True, fast_path=False))
    assert result(HttpSettings(consul=True)) == expected
    assert bool(routed) != (is_plain and fast_path)


@pytest.mark.sample(1)
@pytest.mark.parametrize("context", ["/api", "/ui", "/eureka", "/a/b"])
def test_a_context_may_share_its_prefix_with_other_routes(context):
    api = Api(LoopbackCluster()["n1"], HttpSettings(contexts=(context,)))
    for path in (f"{context}/api/discovery/services.json", "/api/discovery/services", "/ui/", "/eureka/apps"):
        assert api.get(path).status_code == 200, path


def test_a_wrong_method_does_not_fall_through_to_a_less_specific_path():
    api = Api(LoopbackCluster()["n1"])
    response = api.post("/eureka/apps/delta", {})
    assert (response.status_code, response.headers["allow"]) == (405, "GET, HEAD, OPTIONS")
    assert api.post("/eureka/apps/a/b", {}).headers["allow"] == "DELETE, GET, HEAD, PUT, OPTIONS"


def test_the_application_is_a_starlette_application_that_any_asgi_server_can_run():
    app = Api(LoopbackCluster()["n1"]).app
    assert isinstance(app, Starlette)
    events, sent = [{"type": "lifespan.shutdown"}, {"type": "lifespan.startup"}], []

    async def receive():
        return events.pop()

    async def send(message):
        sent.append(message["type"])

    asyncio.run(app({"type": "lifespan"}, receive, send))
    assert sent == ["lifespan.startup.complete", "lifespan.shutdown.complete"]


def test_the_fast_path_chooses_the_route_that_the_router_would(fast_path):
    """Every declared path is tried with every method, and with the segments of all other paths as its parameters."""
    app = Api(LoopbackCluster("n1")["n1"], HttpSettings(consul=True)).app
    templates = [path for path, _ in walk(app.routes) if path.startswith(("/v1/", "/eureka/"))]
    words = {"x", "x/y", "", *(path.rstrip("/").rpartition("/")[2] for path in templates if "{" not in path)}
    paths = {re.sub(r"\{\w+\}", word, path) for path in templates for word in words}

    def routed(routes, scope):
        partial = None
        for route in routes:
            match, child = route.matches(scope)
            if match is Match.FULL:
                return (
                    routed(route.routes, scope | child) if isinstance(route, Mount) else (route, child["path_params"])
                )
            partial = partial or (match is Match.PARTIAL and (route, child["path_params"]))
        return partial

    taken = 0
    for path in paths - app.api_routes.keys():
        for method in ("GET", "HEAD", "PUT", "POST", "DELETE"):
            scope = {"type": "http", "method": method, "path": path, "root_path": ""}
            if (route := app._fast_route_with_parameters(found := dict(scope))) is not None:
                assert (route, found["path_params"]) == routed(app.routes, scope), f"{method} {path}"
                taken += 1
    assert (taken > 100) == fast_path


@pytest.mark.parametrize("path", ["register", "deregister/x", "maintenance/x?enable=true"])
def test_a_write_of_consul_without_its_method_is_not_taken_for_a_read(path):
    response = Api(LoopbackCluster("n1")["n1"], HttpSettings(consul=True)).get(f"/v1/agent/service/{path}")
    assert (response.status_code, response.headers["allow"]) == (405, "PUT, OPTIONS")
