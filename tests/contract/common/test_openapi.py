"""The API document: true of what the application answers."""

from __future__ import annotations

import asyncio
import re
from functools import cache
from typing import Any

import orjson
import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from starlette.routing import Route

from artemis.api.config.settings import HttpSettings
from artemis.api.http.routing import walk
from artemis.consul.model import EditNode
from artemis.transactions import Transaction
from tests.support.checked_api import checked_api
from tests.support.examples import examples
from tests.support.http import ADMIN, Api, snake_instance
from tests.support.linked_regions import World
from tests.support.loopback import LoopbackCluster

SETTINGS = HttpSettings(watch_wait_ms_max=5)
API = Api(LoopbackCluster()["n1"], SETTINGS)
API.post("/api/registry/register", {"instances": [snake_instance()]})
DOCUMENT: dict[str, Any] = API.get("/openapi.json").json()
OPERATIONS = {
    operation["operationId"]: (method.upper(), path, operation)
    for path, methods in DOCUMENT["paths"].items()
    for method, operation in methods.items()
}


def closed(document: dict[str, Any]) -> dict[str, Any]:
    """``document`` with schemas of answers that allow no other field, so that an undescribed one is found."""
    copy: dict[str, Any] = orjson.loads(orjson.dumps(document))
    for schema in copy["components"]["schemas"].values():
        schema["additionalProperties"] = False
    return copy


UNDESCRIBED = {
    "/artemis/": "the same operations, for clients of the earlier Java servers",
    "/api/management/": "for tools of the earlier Java servers; tests/contract/specs/management.md",
    "/api/replication/": "for members of the earlier servers; tests/contract/specs",
    "/api/apply": "internal to artemis apply",
    "/api/apply/definitions": "internal to artemis export",
    "/api/mirror/": "internal to the bridge and the Kubernetes sync",
    "/api/cluster/up-discovery-nodes": "the nodes of up-registry-nodes, for earlier clients",
    "/api/discovery/services-delta": "for earlier clients; others watch",
    "/api/status/cluster": "as the earlier servers wrote it; tests/contract/specs",
    "/api/status/config": "as the earlier servers wrote it; tests/contract/specs",
    "/api/status/deployment": "as the earlier servers wrote it; tests/contract/specs",
    "/api/status/leases": "as the earlier servers wrote it; tests/contract/specs",
    "/api/status/legacy-leases": "as the earlier servers wrote it; tests/contract/specs",
    "/api/status/message/connections": "for tools of the earlier Java servers",
    "/api/status/node": "as the earlier servers wrote it; tests/contract/specs",
    "/api/status/websocket/connection": "for tools of the earlier Java servers",
    "/api/status/debug": "text for people, which artemis debug packs",
    "/api/status/reload": "names of settings, which artemis config reload shows",
    "/api/snapshot": "a file, which artemis snapshot saves and checks",
    "/metrics/services": "the format of another program",
    "/api/cluster/prometheus": "the format of another program",
    "/api/discovery/prometheus": "the format of another program",
    "/api/discovery/traefik": "the format of another program",
    "/eureka/": "the protocol of another program",
    "/v1/": "the protocol of another program: Consul",
    "/v3/": "the protocol of another program: Envoy",
    "/health": "a probe",
    "/livez": "a probe",
    "/readyz": "a probe",
    "/metrics": "the format of another program",
    "/openapi.html": "the document itself",
    "/openapi.json": "the document itself",
}
"""Paths that the document leaves out, and why. With a slash at the end: all below it."""


def test_each_path_is_described_or_left_out_for_a_reason() -> None:
    app = API.app
    served = {path for path, route in walk(app.routes) if isinstance(route, Route) and route.include_in_schema}
    served -= {"/", "/ui", "/ui/{page}"}  # the console
    served = {path.removesuffix(".json") if path.startswith("/api/") else path for path in served}
    skipped = {
        path: [name for name in UNDESCRIBED if (path.startswith(name) if name[-1] == "/" else path == name)]
        for path in served
    }
    assert {path for path, names in skipped.items() if not names} == DOCUMENT["paths"].keys()
    assert {name for names in skipped.values() for name in names} == UNDESCRIBED.keys()


@cache
def schema() -> Any:
    import schemathesis  # takes a second, which every worker of make test would spend

    return schemathesis.openapi.from_dict(closed(DOCUMENT))


def validate(case: Any, response: Any) -> None:
    from schemathesis.specs.openapi import checks

    aspects = ("status_code", "content_type", "response_headers", "response_schema")
    case.validate_response(response, checks=[getattr(checks, f"{aspect}_conformance") for aspect in aspects])


# Not schema().parametrize: it gives all operations the same test id.
@pytest.mark.slow
@pytest.mark.parametrize(("method", "path"), [row[:2] for row in OPERATIONS.values()])
@given(data=st.data())
@settings(
    max_examples=examples(8),
    deadline=None,
    derandomize=True,
    phases=(Phase.explicit, Phase.generate),
    suppress_health_check=list(HealthCheck),
)
def test_every_answer_is_as_the_document_says(method: str, path: str, data: st.DataObject) -> None:
    operation = schema()[path][method]
    for cases in (*operation.get_strategies_from_examples(), operation.as_strategy()):
        case = data.draw(cases)
        response = case.call(app=API.app, base_url="http://node.test")
        assert response.status_code < 500 or response.status_code == 503  # such as for a revision of the future
        validate(case, response)


def _compare_examples_of_checks(unchecked) -> None:
    api = checked_api(LoopbackCluster()["n1"])
    instance = snake_instance("orders", "orders-1", region_id="lab", ip="10.0.0.7", url="http://10.0.0.7:8080/")
    tcp, ttl = {"type": "tcp"}, {"type": "ttl", "ttl_ms": 10_000}
    for name, check in ("listChecks", tcp), ("runChecks", tcp), ("reportCheck", ttl):
        api.post("/api/registry/register", {"instances": [{**instance, "checks": [check]}]})
        method, path, operation = unchecked.pop(name)
        sent = operation.get("requestBody", {"content": {"application/json": {}}})["content"]["application/json"]
        example = operation["responses"]["200"]["content"]["application/json"]["example"]
        assert api.send(method, path, body=sent.get("example")).json() == example, name


def _compare_examples_of_regions(unchecked) -> None:
    with World() as world:
        eu, us, secret = world.region("eu"), world.region("us"), {}
        eu.register(snake_instance("orders", "orders-1"))
        names = "exportToRegion importRegion listRegions setFailover listFailover removeImport deleteExport"
        for name in names.split():
            method, path, operation = unchecked.pop(name)
            sent = operation.get("requestBody", {"content": {"application/json": {}}})["content"]["application/json"]
            example = operation["responses"]["200"]["content"]["application/json"]["example"]
            if name == "removeImport":
                us.failover("orders")
            body = sent.get("example") and sent["example"] | (secret if name == "importRegion" else {})
            found = (eu if "xport" in name else us).send(method, path, body).json()
            if name == "exportToRegion":
                secret, found["token"] = {"token": found["token"]}, "…"
            if name == "importRegion":
                world.until(lambda: us.link("eu")["state"] == "current")
            assert _without_times(found) == _without_times(example), name


def _compare_example_of_export(unchecked) -> None:
    responses = unchecked.pop("readExport")[2]["responses"]
    page, resync = (responses[code]["content"]["application/json"]["example"] for code in ("200", "409"))
    with World() as world:
        eu = world.region("eu")
        headers = {"authorization": f"Bearer {world.invitation(eu, world.region('us'))['token']}"}
        eu.register(snake_instance())
        cursor = eu.get("/api/export?cursor=now&wait=0", headers=headers).json()["cursor"]
        eu.register(page["changes"][0]["instance"])
        found = eu.get(f"/api/export?cursor={cursor}", headers=headers).json()
        assert found | {"cursor": "…", "current_ms": 0} == page
        refused = eu.get("/api/export?cursor=other", headers=headers)
        assert (refused.status_code, refused.json().keys()) == (409, resync.keys())


def _run_examples_of_coordination(unchecked) -> None:
    """In the order of the document, the example requests make sense together."""
    written = {}
    api, session = Api(LoopbackCluster()["n1"], SETTINGS), {}
    api.post("/api/registry/register", {"instances": [snake_instance("orders", f"orders-{n}") for n in (1, 2)]})
    for name in [name for name, row in unchecked.items() if row[2]["tags"] == ["coordination"]]:
        method, path, operation = unchecked.pop(name)
        if method == "POST":
            sent = operation["requestBody"]["content"]["application/json"]["example"]
        else:
            schemas = {each["name"]: each["schema"] for each in operation["parameters"]}
            sent = {field: schema["example"] for field, schema in schemas.items() if "example" in schema}
        sent = {field: session.get(field, value) for field, value in sent.items()}
        if name == "holdLock":  # it ends its session, which the later examples still need
            own = api.post("/api/sessions/create", {"ttl_ms": 10_000}).json()["session"]["id"]
            api.post("/api/locks/acquire", {"name": "held", "session": own})
            sent |= {"name": "held", "session": own}
        if "revision" in sent:
            sent["revision"] = written["putKey" if name == "getKeyVersion" else "deleteKeys"]
        case = schema()[path][method].Case(**{"body" if method == "POST" else "query": sent})
        response = case.call(app=api.app, base_url="http://node.test")
        assert response.status_code == 200, name
        # The restore returns to the deletion that the undo has just reverted.
        empty = EMPTY | {"restored", "session_keys"} if "restore" in name.lower() else EMPTY
        if name == "getKeyQuota":  # this node has no teams
            empty = EMPTY | {"without_team", "prefixes"}
        assert all(value not in (False, None, []) for field, value in response.json().items() if field not in empty)
        validate(case, response)
        if name == "createSession":
            session = dict.fromkeys(("id", "session"), response.json()["session"]["id"])
        if name in ("putKey", "deleteKeys"):
            written[name] = response.json()["revision"]


EMPTY = {"more", "next", "prefixes", "failed", "deleted", "skipped", "exists", "complete_after"}


def _without_times(value: object) -> bytes:
    return re.sub(rb'("(?:at|since|age_ms)":)\d+', rb"\g<1>0", orjson.dumps(value, option=orjson.OPT_SORT_KEYS))


@pytest.mark.slow
def test_the_examples_are_what_a_node_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("artemis.api.http.readers.monotonic", lambda: 0.0)
    api = Api(LoopbackCluster()["n1"], SETTINGS)
    unchecked = dict(OPERATIONS)
    _compare_examples_of_checks(unchecked)
    _compare_examples_of_regions(unchecked)
    _compare_example_of_export(unchecked)
    _run_examples_of_coordination(unchecked)
    for name in (
        "listReaders",
        "registerInstances",
        "getReport",
        "getHistory",
        "getAvailability",
        "listOutages",
        "explain",
        "renewLeases",
        "getService",
        "lookUpServices",
        "listServices",
        "watchChanges",
        "listNodes",
        "pullOut",
        "getTraffic",
        "bringBack",
        "listServiceCounts",
        "listInstances",
        "listMachines",
        "listLostServices",
        "registerInstance",
        "unregisterInstance",
        "dismissLosses",
        "promoteGroup",
        "setRule",
        "release",
        "rollBackRule",
        "deleteRule",
        "unregisterInstances",
        "createToken",
        "listTokens",
        "updateToken",
        "rotateToken",
        "deleteToken",
        "whoAmI",
        "addIssuer",
        "listIssuers",
        "removeIssuer",
        "setTeam",
        "listTeams",
        "deleteTeam",
        "declareHost",
        "listHosts",
        "undeclareHost",
        "endHostMaintenance",
        "changeMembers",
        "listListeners",
    ):
        method, path, operation = unchecked.pop(name)
        queries = [
            f"{parameter['name']}={parameter['schema']['example']}"
            for parameter in operation["parameters"]
            if parameter["required"] and parameter["in"] == "query"
        ]
        if name == "explain":
            queries = ["service=orders", "instance=orders-1"]
        if name == "listTeams":
            queries = ["name=shop"]
        if name == "endHostMaintenance":
            step = EditNode("db-host-1", sets_maintenance=True, maintenance="")
            asyncio.run(api.app.state.deps.node.propose(Transaction((), (step,)), timeout_ms=1_000))
        if name == "release":
            staged = {"groups": [{"group_id": "default", "weight": 20}], "stage": True}
            api.post("/api/rules/set", {"service_id": "orders", "rule": "canary", "by": "a", "reason": "b", **staged})
        sent = operation.get("requestBody", {"content": {"application/json": {}}})["content"]["application/json"]
        answer = api.send(method, f"{path}?{'&'.join(queries)}", body=sent.get("example"), headers=ADMIN).json()
        example = operation["responses"]["200"]["content"]["application/json"]["example"]
        changing = {key: example[key] for key in ("token", "version", "log_format") if key in answer}
        assert answer | changing == example, name
    rule = {"service_id": "orders", "rule": "canary", "groups": [{"group_id": "default", "weight": 1}]}
    api.post("/api/registry/register", {"instances": [snake_instance("orders", region_id="lab")]})
    api.post("/api/rules/set", {**rule, "by": "ann", "reason": "a test"})
    assert not unchecked, "each operation has an example"
    for path, query, rare in (
        ("/api/watch", {"since": "0"}, "because"),
        ("/api/discovery/service", {"service_id": "orders"}, "route_rules"),
    ):
        case = schema()[path]["GET"].Case(query=query)
        response = case.call(app=api.app, base_url="http://node.test")
        assert rare in response.text
        validate(case, response)


@pytest.mark.parametrize("wanted", ["/api/registry/register", 'href="#NewInstance"', "x-artemis-min-revision"])
def test_the_page_shows_the_document_without_anything_from_elsewhere(wanted: str) -> None:
    page = API.get("/openapi.html")
    assert page.headers["content-type"].startswith("text/html")
    assert wanted in page.text
    assert not [word for word in ("<script", 'src="', 'href="http') if word in page.text]
