"""A token with a read limit learns nothing of other services, from any route or console page.

Two nodes have the same sample services. One also has a twin of each, on the same hosts where that is possible. The
token must get the same response from both, whether a request names its own service, a twin, or none. Calls that last
are in ``test_read_limits_of_watches.py``.
"""

import asyncio
import re
from unittest.mock import patch
from uuid import UUID

import orjson
import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.access.scopes import ServiceScope
from artemis.api.config.settings import AccessSettings
from artemis.api.console.actions import ACTIONS
from artemis.api.console.pages import PAGES
from artemis.api.console.site import FORMS, JSON_PATHS
from artemis.api.http import readers
from artemis.api.http.routing import SocketRoute, walk
from artemis.api.service.access.read_limits import has_narrowed
from artemis.api.service.coordination import sessions
from artemis.api.service.operations import Operation
from artemis.regions.commands import Confirmation, ImportBatch
from tests.releases import reads
from tests.support.http import NOW_MS, snake_instance, snake_key
from tests.support.linked_node import at
from tests.support.regions import put
from tests.support.sample_site import HEADERS, Site
from tests.support.sample_writes import (
    HOLDER,
    SETUP,
    WAITER,
    WRITES,
    Write,
    consul,
    coordinate,
    operate,
    post,
    web,
    weights,
)

OWN = ["orders", "billing", "shop", "web", "db"]
TRACE = re.compile(r"zq[a-z]+|10\.66\.", re.IGNORECASE)
"""What only the twins have: their names, and one of their networks."""
_NAMES = re.compile(r"\b(orders|billing|shop|web|db|one|resting|more|external)\b", re.IGNORECASE)
_REVISIONS = re.compile(
    r'("(?:\w*[rR]evision|version|versions__delta|\w*Index|\w+_index|token|\w*[eE]poch)": ?"?'
    r'|data-state="|seen=|applied | of (?=\d+ committed))[\da-f-]+'
)
"""Revisions count the changes of the whole cluster."""


def twin(request):
    """The same request about the twins, whose names are close enough to be suggested."""
    text = _NAMES.sub(r"zq\1", orjson.dumps([request.path, request.body]).decode())
    path, body = orjson.loads(text.replace("10.9.9.9", "10.66.0.9").replace("10.0.0.1", "10.66.0.1"))
    return request._replace(path=path, body=body)


GONE = snake_instance("orders", "gone")
MORE_SETUP = [
    post("registry/register", {"instances": [GONE]}),
    post("registry/unregister", {"instance_keys": [snake_key(GONE)]}),
    operate("pull-out", instance={"service_id": "orders", "instance_id": "later"}, strict=False),
    operate("failover", service_id="orders-remote", regions=["eu"]),
    coordinate(
        "locks/acquire", name="primary/shop", session=WAITER, instance={"service_id": "shop", "instance_id": "a"}
    ),
]
_PAGE_QUERIES = (
    "",
    "?id=orders&service=orders&rule=split",
    "?id=order&service=order",
    "?service=orders&instance=a&region=local",
    "?ip=10.0.0.1",
)
BY_HAND = [
    *(f"/ui/{page}{query}" for page in sorted({*PAGES, *FORMS, *ACTIONS}) for query in _PAGE_QUERIES),
    *(f"/ui/{path}" for path in sorted(JSON_PATHS)),
    *(
        f"/api/why?{query}"
        for query in ("service=orders", "service=orderszq", "ip=192.168.1.100", "ip=10.0.0.1", "ip=10.9.9.9")
    ),
    *(f"/api/{path}?from=eu" for path in ("services", "instances", "discovery/services", "discovery/prometheus")),
    *(f"/api/{path}?service=orders-remote@eu" for path in ("why", "history", "instances", "traffic")),
    *(f"/api/{path}?limit=5" for path in ("services", "instances", "machines", "history", "primaries", "failover")),
    *(f"/api/outages?{query}" for query in ("orderly=true&limit=1", "orderly=true&team=-", "service=orders-remote@eu")),
    *(f"/api/discovery/{view}?services=orders" for view in ("prometheus", "traefik")),
    *(f"/api/apply/definitions?section={each}" for each in ("instances", "rules", "primaries", "failover")),
    *("/api/history?collapse=true", "/api/status/leases?appIds=orders", "/api/primaries?service_id=billing"),
    *("/api/locks?name=primary/shop", "/api/locks?limit=3", "/api/failover?service=billing"),
    *("/api/keys/version?key=old&revision=3", "/api/keys/preview-undo?revision=2", "/api/keys/preview-delete?key=old"),
    *("/api/keys/preview-restore?prefix=old&revision=2", "/api/keys/preview-purge?key=old", "/api/keys/quota"),
    *("/api/keys/get?key=config/a", "/api/replication/registry/services.json?regionId=local"),
    *(f"/eureka/{path}" for path in ("apps?regions=eu", "apps/delta?regions=eu", "apps/shop/a", "instances/one")),
    *(
        f"/v1/{path}/{node}"
        for path in ("catalog/node", "catalog/node-services", "health/node")
        for node in ("external", "127.0.0.1", "10.0.0.1")
    ),
    *("/v1/agent/service/one", "/v1/agent/health/service/id/one", "/v1/agent/health/service/name/web"),
    *("/v1/catalog/services?dc=eu", "/v1/health/service/orders-remote?dc=eu", "/v1/kv/config?recurse"),
    *(f"/v1/session/info/{HOLDER}", f"/api/sessions/watch?id={HOLDER}&since=0&wait_ms=0"),
]
MORE_WRITES = [
    post("checks/run", {"service_id": "orders", "instance_id": "c"}),
    *(
        operate(verb, instance={"service_id": service, "instance_id": "laterzq"}, dry_run=True)
        for verb in ("pull-out", "bring-back")
        for service in ("orders", "dbzqorders", "db-unlike-any-other")
    ),
    operate("pull-out", machine={"ip": "10.0.0.1"}, dry_run=True),
    operate("rules/set", **weights("split", stable=1) | {"service_id": "dbzqorders"}),
    operate("release", service_id="dbzqorders", rule="split"),
    coordinate("locks/acquire", name="new", session=HOLDER, instance={"service_id": "orders", "instance_id": "a"}),
    consul("txn", [{"Service": {"Verb": "get", "Node": "external", "Service": {"ID": "a"}}}]),
    consul("txn", [{"KV": {"Verb": "get", "Key": "config/a"}}]),
]


class World(Site):
    def __init__(self, *, has_twins):
        super().__init__()
        for write in MORE_SETUP:
            assert self.send(write).reported == "applied", write
        self._import(at("eu", "orders-remote"))
        for write in [*SETUP, *MORE_SETUP] if has_twins else ():
            if twin(write) != write and '"bound"' not in orjson.dumps(write.body).decode():
                assert self.send(twin(write)).reported == "applied", write
        if has_twins:
            self._import(at("eu", "zqorders-remote"))
        self.cluster.advance(1_200)
        self.tokens = {}
        asyncio.run(self._create("unlimited", right="operate"))
        asyncio.run(self._create("team", right="operate", services=[*OWN, "_consul-nodes"], read_services=["other"]))
        asyncio.run(self._create("reader", right="read", read_services=OWN))
        self.api.app.state.deps.layer.authorizer.use(AccessSettings(mode="enforce"))
        self._prepared, self._log = self._snapshot(), list(self.cluster.log)

    def _import(self, instance):
        step = self.node.registry.imports.by_name["eu"].step
        batch = ImportBatch("eu", step, "n1", tuple(put(instance)), "c", 1, Confirmation(self.cluster.clock_ms, NOW_MS))
        asyncio.run(self.node.propose(batch, timeout_ms=1_000))

    async def _create(self, name, **fields):
        request = post("tokens/create", {"id": name, "locks": [""], "write_keys": [""], **fields})
        response = await self.ask(None, request)
        assert response.is_success, response.text
        self.tokens[name] = response.json()["token"]

    async def ask(self, token, request):
        headers = {**HEADERS, "accept": "application/json, */*", "content-type": "application/json"}
        if token is not None:
            headers["authorization"] = f"Bearer {self.tokens[token]}"
        content = None if request.body is None else orjson.dumps(request.body)
        with patch.object(sessions, "uuid4", lambda: UUID(int=100)):
            return await self.api.sending(request.method, request.path, content=content, headers=headers)


def usual_path(path):
    path = path.removeprefix("/artemis").replace("/eureka/v2/", "/eureka/")
    return path.removesuffix("/").removesuffix(".json")


def routes_of(world):
    """Each HTTP route in one of its spellings."""
    found = {}
    for path, route in walk(world.api.app.routes):
        if not isinstance(route, SocketRoute):
            found.setdefault((usual_path(path), min(route.methods or ["GET"])), (path, route))
    return list(found.values())


def with_twins(requests):
    return [*requests, *(twin(each) for each in requests if twin(each) != each)]


def plain_request(path, route):
    method = min(route.methods or ["GET"])
    return Write(method, re.sub(r"\{.*?\}", "orders", path), None if method == "GET" else {})


def all_reads(world):
    found = [(f"/api/{path}", body) for path, body in (*reads.registry_reads("orders"), *reads.status_reads("orders"))]
    found += [*reads.other_reads("orders"), *((path, None) for path in BY_HAND)]
    requests = [Write("GET" if body is None else "POST", path, body) for path, body in found]
    requests += [plain_request(path, route) for path, route in routes_of(world) if not route.operation.writes]
    return with_twins(requests)


def comparable(response):
    ignored = ("content-length", "x-artemis-revision", "x-consul-index", "etag", "x-artemis-lease-epoch")
    headers = [(name, value) for name, value in response.headers.multi_items() if name not in ignored]
    return f"{response.status_code} {headers} " + _REVISIONS.sub(r"\1", response.text)


def difference(one, other):
    start = next((at for at, pair in enumerate(zip(one, other, strict=False)) if pair[0] != pair[1]), 0)
    return [each[max(0, start - 60) : start + 140] for each in (one, other)]


def succeeded(response):
    return response.status_code < 400 and not re.search(r'"status":"(fail|error)"', response.text)


def unreached(routes, requests):
    """The routes that apply the limit, and that none of ``requests`` goes to."""
    sent = {(each.method, usual_path(each.path.partition("?")[0])) for each in requests}
    missing = []
    for path, route in routes:
        pattern = re.compile(re.sub(r"\{\w+\}", "[^/]*", usual_path(path)))
        is_reached = any(method in (route.methods or ["GET"]) and pattern.fullmatch(each) for method, each in sent)
        if route.operation.read_limit != "refused" and not is_reached:
            missing.append(usual_path(path))
    return missing


def test_no_list_names_another_service():
    world = World(has_twins=True)
    revealing = 0
    with asyncio.Runner() as runner:
        for path, route in routes_of(world):
            if not route.operation.writes:
                request = plain_request(path, route)
                revealing += bool(TRACE.search(runner.run(world.ask("unlimited", request)).text))
                assert not TRACE.search(runner.run(world.ask("team", request)).text), path
    assert revealing > 25


@pytest.mark.slow
@pytest.mark.parametrize("token", ["team", "reader"])
def test_no_read_tells_of_another_service(token, monkeypatch):
    monkeypatch.setattr(readers, "monotonic", lambda: 1_000.0)  # so recent readers have the same ages on both nodes
    alone, shared = World(has_twins=False), World(has_twins=True)
    leaks, served, revealing, lacking = {}, [], [], []

    async def compare(request):
        unlimited = await shared.ask("unlimited", request)  # it also fills the caches
        if not TRACE.search(repr(request)):
            await alone.ask("unlimited", request)  # so only the twins have readers that the other node lacks
        limited, expected = await shared.ask(token, request), await alone.ask(token, request)
        if comparable(limited) != comparable(expected):
            leaks[str(request)] = difference(comparable(limited), comparable(expected))
        if succeeded(limited):
            served.append(request)
            if TRACE.search(unlimited.text) and not TRACE.search(repr(request)):
                revealing.append(request.path)
                # The limited token has not shortened the lists of others, and sees its own services.
                assert TRACE.search((await shared.ask("unlimited", request)).text), request
                has_own = _NAMES.search(unlimited.text.replace('"orders":[{"by"', ""))  # that is a field of a pull-out
                if has_own and not _NAMES.search(limited.text):
                    lacking.append(request.path)

    with asyncio.Runner() as runner:
        for request in all_reads(shared):
            runner.run(compare(request))
    assert not leaks, "\n".join(map(str, leaks.items()))
    assert not lacking
    assert {"/ui/", "/api/history", "/api/locks", "/eureka/apps/delta", "/v1/catalog/nodes"} <= set(revealing)
    assert len(revealing) > 60
    usable = {"/ui/service?id=orders&service=orders&rule=split", "/ui/instance?service=orders&instance=a&region=local"}
    assert usable <= {each.path for each in served}
    routes = [(path, route) for path, route in routes_of(shared) if not route.operation.writes]
    # The first never succeeds, and the second reports an instance in maintenance with 503.
    assert set(unreached(routes, served)) <= {"/v1/{name}", "/v1/agent/health/service/name/{name}"}, "add to BY_HAND"


@pytest.mark.slow
def test_no_write_tells_of_another_service():
    alone, shared = World(has_twins=False), World(has_twins=True)
    # Consul's nodes are shared, so a deregistration tells whether one exists.
    on_a_node = ({"Node": "zqexternal"}, {"Node": "zqexternal", "CheckID": "disk"})
    requests = [each for each in with_twins([*WRITES, *MORE_WRITES]) if each.body not in on_a_node]
    leaks, applied = {}, 0
    with asyncio.Runner() as runner:
        for request in requests:
            limited, expected = (runner.run(world.reset().ask("team", request)) for world in (shared, alone))
            applied += succeeded(limited)
            if comparable(limited) != comparable(expected):
                leaks[f"{request} {request.body}"] = difference(comparable(limited), comparable(expected))
    assert not leaks, "\n".join(map(str, leaks.items()))
    assert applied > 60
    assert not unreached([(path, route) for path, route in routes_of(shared) if route.operation.writes], requests)


@pytest.mark.slow
def test_an_operation_that_declares_nothing_is_refused():
    assert Operation(name="new", permission="read").read_limit == "refused"
    world = World(has_twins=False)
    refused = []
    with asyncio.Runner() as runner:
        for path, route in routes_of(world):
            if route.operation.permission is not None and route.operation.read_limit == "refused":
                assert runner.run(world.ask("team", plain_request(path, route))).status_code == 403, path
                refused.append(path)
    assert "/metrics" in refused


@pytest.mark.slow
def test_the_mode_warn_only_logs(caplog):
    world = World(has_twins=True)
    world.api.app.state.deps.layer.authorizer.use(AccessSettings(mode="warn"))
    for path in ("/api/services", "/api/discovery/service?serviceId=zqorders", "/api/watch?since=0"):
        response = asyncio.run(world.ask("team", Write("GET", path)))
        assert succeeded(response)
        assert "zqorders" in response.text
    assert re.search(r"would refuse.*zqorders", caplog.text)


@pytest.mark.slow
def test_what_teams_share_does_not_name_the_other_service():
    world = World(has_twins=True)
    instance = {"service_id": "zqorders", "instance_id": "a"}
    applied = {"instances": [{"service_id": "zqdb", "instance_id": "x", "url": "tcp://127.0.0.1:1"}]}
    world.send(coordinate("locks/acquire", name="shared", session=HOLDER, instance=instance))
    world.send(coordinate("apply", set="shared", objects=applied))
    world.send(consul("agent/service/register", web("taken", Name="zqweb")))
    for request, expected in (
        (Write("GET", "/api/locks?name=shared"), HOLDER),
        (Write("GET", "/api/sessions"), "shared"),
        (coordinate("apply", set="shared", objects={}, prune=True), "an object that this token may not read"),
        (coordinate("sessions/renew", id=WAITER), "a service that the token may not read"),
        (consul("agent/service/register", web("taken")), "is taken on this node"),
        (consul("catalog/deregister", {"Node": "127.0.0.1"}), "has services that the token does not cover"),
    ):
        text = asyncio.run(world.ask("team", request)).text
        assert expected in text
        assert not TRACE.search(text)


_IDS = st.lists(st.text("ab", min_size=1, max_size=3), max_size=3).map(tuple)
_SCOPES = st.builds(ServiceScope, _IDS, _IDS, st.just(()))


@pytest.mark.slow
@given(_SCOPES, _SCOPES)
def test_a_limit_has_narrowed_if_it_loses_a_service(before, after):
    covered = [*before.exact, *(f"{prefix}c" for prefix in before.prefixes)]
    assert has_narrowed(before, after) == (not all(map(after.covers, covered)))
    assert has_narrowed(None, after)
    assert not has_narrowed(before, None)
