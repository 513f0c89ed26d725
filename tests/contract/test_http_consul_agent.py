"""``/v1/agent/…``: what clients of Consul tell their agent."""

from __future__ import annotations

from typing import Any

import httpx
import pytest

from artemis.api.config.settings import HttpSettings
from tests.support.http import Api, snake_instance
from tests.support.loopback import LoopbackCluster

SETTINGS = HttpSettings(consul=True)
WEB: dict[str, Any] = {
    "Name": "web",
    "ID": "web-1",
    "Address": "10.0.0.9",
    "Port": 8080,
    "Tags": ["blue", "traefik.http.routers.web.entrypoints=a,b"],
    "Meta": {"version": "2"},
    "Weights": {"Passing": 3, "Warning": 1},
    "Check": {"TTL": "15s", "DeregisterCriticalServiceAfter": "1m"},
    "EnableTagOverride": False,
}


@pytest.fixture
def cluster() -> LoopbackCluster:
    return LoopbackCluster("n1", "n2")


@pytest.fixture
def api(cluster: LoopbackCluster) -> Api:
    return Api(cluster["n1"], SETTINGS)


def put(api: Api, path: str, body: object = None) -> httpx.Response:
    return api.send("PUT", f"/v1/agent/{path}", body=body, headers={"content-type": ""})


def register(api: Api, **fields: Any) -> httpx.Response:
    return put(api, "service/register", {**WEB, **fields})


def passing(api: Api, service: str = "web") -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = api.get(f"/v1/health/service/{service}?passing").json()
    return found


def test_an_instance_takes_requests_once_it_says_so(api: Api, cluster: LoopbackCluster) -> None:
    answer = register(api)
    assert (answer.status_code, answer.content) == (200, b"")
    assert passing(api) == []
    for state, count in (("pass", 1), ("pass", 1), ("warn", 0), ("pass", 1), ("fail", 0), ("pass", 1)):
        assert put(api, f"check/{state}/service:web-1").status_code == 200
        assert len(passing(api)) == count, state
    (shown,) = passing(api)
    service = {name: shown["Service"][name] for name in ("Address", "Port", "Meta", "Weights")}
    metadata = {"traefik.http.routers.web.entrypoints": "a,b", "tags": "blue", "weight": "3", "version": "2"}
    assert service == {"Address": "10.0.0.9", "Port": 8080, "Meta": metadata, "Weights": {"Passing": 3, "Warning": 1}}
    assert shown["Service"]["Tags"][:2] == ["blue", "traefik.http.routers.web.entrypoints=a,b"]
    cluster.advance(14_000)
    assert put(api, "check/update/service:web-1", {"Status": "passing", "Output": ""}).status_code == 200
    cluster.advance(14_000)
    assert passing(api)
    cluster.advance(2_000)
    assert api.get("/v1/catalog/service/web").json() == []
    assert put(api, "check/pass/service:web-1").status_code == 404


def test_every_node_knows_it_by_its_id(api: Api, cluster: LoopbackCluster) -> None:
    other = Api(cluster["n2"], SETTINGS)
    assert put(other, "check/pass/service:other").status_code == 404
    register(api, Check=None, Checks=[{"ttl": "15s", "status": "passing"}])
    assert put(other, "check/pass/service:WEB-1").status_code == 200
    assert put(other, "service/maintenance/web-1?enable=true&reason=upgrade").status_code == 200
    assert passing(api) == []
    assert put(other, "service/maintenance/web-1?enable=false").status_code == 200
    assert len(passing(api)) == 1
    assert put(Api(cluster["n2"], SETTINGS), "check/pass/service:web-1").status_code == 200, "after a restart"
    assert put(other, "service/deregister/web-1").status_code == 200
    assert put(api, "service/deregister/web-1").status_code == 404


def test_instances_that_registered_otherwise_have_no_agent(api: Api) -> None:
    api.post("/api/registry/register", {"instances": [snake_instance("web", "web-1")]})
    assert put(api, "check/pass/service:web-1").status_code == 404


def test_names_are_read_in_any_spelling_and_the_address_is_that_of_the_client(api: Api) -> None:
    assert put(api, "service/register", {"name": "db", "check": {"ttl": "1m", "Status": "passing"}}).status_code == 200
    (shown,) = passing(api, "db")
    assert (shown["Service"]["ID"], shown["Service"]["Address"]) == ("db", "127.0.0.1")


@pytest.mark.parametrize(
    ("fields", "status", "message"),
    [
        ({"Name": None}, 400, "body: Expected `str`, got `null` - at `$.name`"),
        ({"Name": " ", "ID": ""}, 400, "Name: must not be blank"),
        ({"Port": 70_000}, 400, "Port: must be 0 to 65535, not 70000"),
        (
            {"Check": {"HTTP": "http://x/", "Interval": "10s"}},
            400,
            "Check: must be one with TTL; this registry does not",
        ),
        ({"Check": None}, 400, "Check: must be one with TTL"),
        ({"Check": {"TTL": "soon"}}, 400, "Check.TTL: must be a duration such as 90s or 1m30s, not 'soon'"),
        ({"Check": {"TTL": "9s", "CheckID": "x"}}, 400, "Check.CheckID: must be 'service:web-1' or absent, not 'x'"),
        ({"Tags": ["a,b"]}, 400, "Tags: must not have a comma, except after ="),
        ({"Name": "shop"}, 409, "ID: 'web-1' is an instance of web"),
    ],
)
def test_what_cannot_be_registered_is_refused_by_name(
    api: Api, fields: dict[str, Any], status: int, message: str
) -> None:
    register(api)
    answer = register(api, **fields)
    assert (answer.status_code, answer.json()["message"][: len(message)]) == (status, message)


def test_wrong_calls_are_told_what_is_right(api: Api) -> None:
    register(api)
    assert put(api, "check/odd/service:web-1").status_code == 404
    assert put(api, "check/update/service:web-1", {"Status": "odd"}).status_code == 400
    assert put(api, "service/maintenance/web-1").status_code == 400


def test_instances_are_found_after_the_node_has_taken_a_snapshot_over(api: Api, cluster: LoopbackCluster) -> None:
    cluster["n1"].install_snapshot(cluster["n2"])
    register(api)
    assert put(api, "check/pass/service:web-1").status_code == 200


def test_a_duration_beyond_all_numbers_is_refused(api: Api) -> None:
    assert register(api, Check={"TTL": "9" * 400 + "s"}).status_code == 400
