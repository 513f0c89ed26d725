"""Views of all services for other programs: what they show, and what may never spoil their answers."""

from __future__ import annotations

import asyncio
import re
from typing import Any

import pytest
import yaml
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from artemis.api.common.endpoints import _NAME
from artemis.api.config.settings import HttpSettings
from artemis.api.http import cache, response_cache
from artemis.api.protocols.common import selection
from artemis.api.protocols.views import envoy
from tests.support.examples import examples
from tests.support.hostile import HOSTILE
from tests.support.http import Api, pull_out, snake_instance
from tests.support.loopback import LoopbackCluster
from tests.support.programs import PAGE

PROMETHEUS = "/api/discovery/prometheus"
GOOD = snake_instance("good", "good-1", ip="10.0.0.7", port=8080)


def registered(*instances: dict[str, Any]) -> tuple[LoopbackCluster, Api]:
    cluster = LoopbackCluster()
    api = Api(cluster["n1"])
    answer = api.post("/api/registry/register", {"instances": instances})
    assert answer.json()["response_status"]["status"] == "success", answer.text
    return cluster, api


def targets(api: Api, query: str = "") -> list[str]:
    answer = api.get(f"{PROMETHEUS}{query}")
    assert answer.status_code == 200, answer.text
    return [target for group in answer.json() for target in group["targets"]]


def test_prometheus_gets_a_group_with_labels_for_each_instance() -> None:
    metadata = {"a-b": "1", "a_b": "2", "ü": "x", "none": None, "prometheus.path": "m", "prometheus.port": "9100"}
    _, api = registered(snake_instance("orders", "o1", ip="::1", url="https://x/", metadata=metadata), GOOD)
    answer = api.get(PROMETHEUS)
    assert answer.headers["content-type"] == "application/json"
    assert answer.headers["x-artemis-consistency"] == "stale"
    first, second = answer.json()
    assert first == {
        "targets": ["[::1]:9100"],
        "labels": {
            "__meta_artemis_service": "orders",
            "__meta_artemis_instance_id": "o1",
            "__meta_artemis_region": "local",
            "__meta_artemis_zone": "zone1",
            "__meta_artemis_status": "up",
            "__meta_artemis_url": "https://x/",
            "__meta_artemis_metadata_a_b": "1",
            "__meta_artemis_metadata__": "x",
            "__meta_artemis_metadata_prometheus_path": "m",
            "__meta_artemis_metadata_prometheus_port": "9100",
            "__scheme__": "https",
            "__metrics_path__": "/m",
        },
    }
    assert second["targets"] == ["10.0.0.7:8080"]
    assert len(answer.text.splitlines()) == 2, "one line for each instance, to compare answers"


def test_prometheus_gets_the_members_of_the_cluster() -> None:
    api = Api(LoopbackCluster("n1", "n2")["n1"])
    first, second = api.get("/api/cluster/prometheus").json()
    labels = {"__meta_artemis_node": "n1", "__meta_artemis_region": "lab", "__meta_artemis_zone": "zone1"}
    assert first == {"targets": ["n1.test:8080"], "labels": labels}
    assert second["targets"] == ["n2.test:8080"]


@pytest.mark.parametrize(
    ("query", "ports"),
    [
        ("", [1, 3]),
        ("?all=true", [1, 2, 3]),
        ("?services=B,none", [3]),
        ("?services=a&services=b&consistency=linearizable", [1, 3]),
        ("?zone=Z2", [3]),
        ("?region=local,x&all=true&services=a", [1, 2]),
        ("?metadata=k:v:w", [3]),
        ("?metadata=k:v:w&metadata=l:", []),
    ],
)
def test_parameters_choose_instances(query: str, ports: list[int]) -> None:
    _, api = registered(
        snake_instance("a", "1", port=1),
        snake_instance("a", "2", port=2, status="down"),
        snake_instance("b", "3", port=3, zone_id="z2", metadata={"k": "v:w"}),
    )
    assert targets(api, query) == [f"192.168.1.100:{port}" for port in ports]


@pytest.mark.parametrize(
    ("query", "message"),
    [
        (
            "service=a",
            "'service': is unknown; the parameters are services, region, zone, metadata, tag, all, from, rule",
        ),
        ("services=", "services: must not be empty"),
        ("zone=a,,b", "zone: must not be empty"),
        ("metadata=a", "metadata: must be key:value, not 'a'"),
        ("all=yes", "all: must be true or false, not 'yes'"),
        ("consistency=none", "x-artemis-consistency: must be one of linearizable, session, stale, not 'none'"),
    ],
)
def test_a_wrong_parameter_is_refused_by_name(query: str, message: str) -> None:
    answer = Api(LoopbackCluster()["n1"]).get(f"{PROMETHEUS}?{query}")
    assert (answer.status_code, answer.json()["message"]) == (400, message)


def test_a_node_without_a_majority_shows_what_it_has() -> None:
    cluster, api = registered(GOOD)
    cluster["n1"].cut_off = True
    cluster["n1"].apply_lag_ms = 60_000
    assert targets(api) == ["10.0.0.7:8080"]
    assert api.get(f"{PROMETHEUS}?consistency=linearizable").status_code == 503
    assert api.get(f"{PROMETHEUS}?max-stale-ms=1000").status_code == 503


def test_a_node_that_cannot_tell_does_not_say_that_there_is_nothing() -> None:
    node = LoopbackCluster()["n1"]
    node.ready, node.reasons = False, ("catching up",)
    for path in (PROMETHEUS, "/api/cluster/prometheus"):
        answer = Api(node).get(path)
        assert (answer.status_code, answer.json()["message"]) == (503, "this node is not ready; catching up")


def test_traefik_gets_services_with_their_servers() -> None:
    _, api = registered(
        snake_instance("orders", "o1", ip="::1", url=""),
        snake_instance("orders", "o2", ip="db.example", url="https://x/path", metadata={"weight": "3"}),
        snake_instance("a@b", "a1"),
        snake_instance("down", "d1", status="down"),
    )
    servers = [{"url": "http://[::1]:8080"}, {"url": "https://db.example:8080", "weight": 3}]
    orders = {"loadBalancer": {"servers": servers}}
    assert api.get("/api/discovery/traefik").json() == {"http": {"services": {"orders": orders}}}
    found = api.get("/api/discovery/traefik?services=orders,none").json()["http"]["services"]
    assert found == {"orders": orders, "none": {"loadBalancer": {"servers": []}}}
    # It refuses a configuration with an empty object.
    assert registered()[1].get("/api/discovery/traefik").json() == {}


@pytest.mark.slow
@settings(max_examples=examples(25), suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(HOSTILE, min_size=4, max_size=8))
def test_traefik_can_read_the_answer_as_yaml(hostile: list[dict[str, Any]]) -> None:
    names = ("a\x7fb", "a\x80\x85b", "a\u2028b", "\ufeff", "\ufffe", "a\0", "a" * 2_000, "<<", "\U0001f600")
    _, api = registered(*hostile, *(snake_instance(name) for name in names), GOOD)
    answer = api.get("/api/discovery/traefik")
    assert yaml.safe_load(answer.content) == answer.json()
    services = answer.json()["http"]["services"]
    assert services.keys() >= {"good", *names} - {"a" * 2_000}


def test_envoy_gets_the_endpoints_of_each_name_by_zone() -> None:
    _, api = registered(
        snake_instance("orders", "o1", ip="10.0.0.1", metadata={"weight": "3"}),
        snake_instance("orders", "o2", ip="10.0.0.2", metadata={"weight": "0"}),
        snake_instance("orders", "o3", ip="10.0.0.3", zone_id="zone2"),
        snake_instance("orders", "o4", ip="db.example"),
    )
    request = {"resource_names": ["none", "Orders"], "node": {"id": "e1", "extensions": [{"name": "x"}]}}
    found = api.post("/v3/discovery:endpoints", request).json()
    none, orders = found["resources"]
    assert (none["cluster_name"], none["endpoints"]) == ("none", [])
    assert (orders["cluster_name"], orders["@type"], found["type_url"]) == ("Orders", envoy.TYPE, envoy.TYPE)
    shown = [
        (
            zone["locality"]["zone"],
            zone["load_balancing_weight"],
            [
                (each["endpoint"]["address"]["socket_address"]["address"], each["health_status"])
                for each in zone["lb_endpoints"]
            ],
        )
        for zone in orders["endpoints"]
    ]
    assert shown == [
        ("zone1", 3, [("10.0.0.1", "HEALTHY")]),
        ("zone2", 1, [("10.0.0.3", "HEALTHY")]),
    ]
    for body in ({}, {"resource_names": ["a"] * 1_001}):
        assert api.post("/v3/discovery:endpoints", body).status_code == 400


def test_nobody_is_sent_to_an_instance_that_is_out_of_traffic() -> None:
    _, api = registered(GOOD, snake_instance("good", "good-2", ip="10.0.0.8", port=8080))
    pull_out(api, "good", "good-2")
    assert targets(api) == ["10.0.0.7:8080"]
    assert "10.0.0.8" not in api.get("/api/discovery/traefik").text
    assert "10.0.0.8" not in api.post("/v3/discovery:endpoints", {"resource_names": ["good"]}).text
    _, shown = api.get(f"{PROMETHEUS}?all=true").json()
    assert shown["labels"]["__meta_artemis_status"] == "pulled-out"


def test_readers_of_a_large_list_share_one_that_may_be_older(monkeypatch: pytest.MonkeyPatch) -> None:
    _, api = registered(GOOD)
    monkeypatch.setattr(response_cache, "LARGE_REGISTRY", 0)
    monkeypatch.setattr(response_cache, "MAX_AGE_FACTOR", 1e9)

    async def get_many() -> set[bytes]:
        answers = [api.sending("GET", PROMETHEUS, content=None, headers={}) for _ in range(3)]
        return {answer.content for answer in await asyncio.gather(*answers)}

    (first,) = asyncio.run(get_many())
    api.post("/api/registry/register", {"instances": [snake_instance("good", "good-2", port=1)]})
    old = api.get(PROMETHEUS)
    assert old.content == first
    present = api.get(f"{PROMETHEUS}?consistency=linearizable")
    assert len(present.json()) == 2
    assert int(old.headers["x-artemis-revision"]) + 1 == int(present.headers["x-artemis-revision"])


def test_a_list_is_the_same_compressed_or_not() -> None:
    _, api = registered(*(snake_instance("a", str(port), port=port) for port in range(1, 100)))
    for path in (PROMETHEUS, "/eureka/apps"):
        packed, plain = (api.get(path, accept_encoding=coding) for coding in ("gzip", "identity"))
        assert (packed.headers.get("content-encoding"), plain.headers.get("content-encoding")) == ("gzip", None)
        assert int(packed.headers["content-length"]) < len(plain.content) / 5
        assert packed.content == plain.content


def test_the_addresses_on_the_page_are_served() -> None:
    api = Api(LoopbackCluster()["n1"])
    api.post("/api/registry/register", {"instances": [snake_instance("orders")]})
    found = set(re.findall(r"https://10\.0\.0\.1:8443(/[^\s,]*)", PAGE.read_text("utf-8")))
    assert found
    for path in found:
        assert api.get("/eureka/apps" if path in ("/eureka", "/eureka/") else path).status_code in (200, 503), path


@pytest.mark.slow
def test_a_large_service_is_encoded_in_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    paths = [PROMETHEUS, f"{PROMETHEUS}?zone=zone1", f"{PROMETHEUS}?services=a,c", "/api/discovery/traefik"]
    paths += ("/eureka/apps", "/eureka/apps/a", "/v1/catalog/services", "/v1/catalog/nodes", "/v1/health/service/a")

    def answers() -> list[bytes]:
        # The first instances have no address and are skipped, so a whole batch may encode to nothing.
        nowhere = {"ip": "", "url": ""}
        instances = [
            snake_instance("a", str(port), port=port, metadata={"n": str(port)}, **(nowhere if port < 5 else {}))
            for port in range(1, 12)
        ]
        api = Api(registered(*instances, GOOD)[0]["n1"], HttpSettings(consul=True))
        return [api.get(path).content for path in paths] + [
            api.post("/v3/discovery:endpoints", {"resource_names": ["a", "A", "b"]}).content
        ]

    whole = answers()
    monkeypatch.setattr(cache, "HEAVY_BATCH_SIZE", 2)
    assert answers() == whole
    for module in (cache, selection):
        monkeypatch.setattr(module, "LIGHT_BATCH_SIZE", 3)
    assert answers() == whole


@pytest.mark.slow
@settings(max_examples=examples(25), suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(HOSTILE, min_size=4, max_size=8))
def test_no_instance_spoils_the_answer_for_prometheus(hostile: list[dict[str, Any]]) -> None:
    _, api = registered(*hostile, GOOD)
    groups = api.get(PROMETHEUS).json()
    assert groups[-1]["targets"] == ["10.0.0.7:8080"]
    for group in groups:
        assert group.keys() == {"targets", "labels"}
        (target,) = group["targets"]
        host, _, port = target.rpartition(":")
        assert 0 < int(port) <= 65_535
        assert re.fullmatch(r"\[[0-9a-f:.]+\]", host) or _NAME.fullmatch(host) or re.fullmatch(r"[0-9.]+", host)
        for label, value in group["labels"].items():
            assert re.fullmatch("[a-zA-Z_][a-zA-Z0-9_]*", label)
            assert isinstance(value, str)
