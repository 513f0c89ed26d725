"""Look-ups go through the filters of a deployment, and go on when one of them fails."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable
from importlib.metadata import EntryPoint

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.node.app import create_app
from artemis.api.service.discovery import filters
from artemis.api.service.discovery.filters import Filter
from artemis.model import Instance
from tests.support.http import NOW_MS, Api, snake_instance
from tests.support.loopback import LoopbackCluster


def hide(service_id: str, instances: tuple[Instance, ...]) -> list[Instance]:
    assert service_id == "orders"
    return [each for each in instances if (each.metadata or {}).get("draining") != "yes"]


def filtered(**chosen: Filter) -> Api:
    cluster = LoopbackCluster()
    api = Api(cluster["n1"])
    api.app = create_app(cluster["n1"], HttpSettings(consul=True), now_ms=lambda: NOW_MS, filters=chosen)
    instances = [snake_instance("orders", "a"), snake_instance("orders", "b", metadata={"draining": "yes"})]
    api.post("/api/registry/register", {"instances": instances})
    return api


@pytest.mark.parametrize("path", ["service?service_id=orders", "services?", "service?service_id=orders&zone_id=zone1"])
def test_a_filter_hides_instances_from_every_look_up(path: str) -> None:
    answer = filtered(draining=hide).get(f"/api/discovery/{path}").json()
    (service,) = answer.get("services") or [answer["service"]]
    assert [each["instance_id"] for each in service["instances"]] == ["a"]


@pytest.mark.parametrize(
    ("path", "part"),
    [
        ("api/discovery/prometheus", '"targets"'),
        ("api/discovery/traefik?zone=zone1", '"url"'),
        ("eureka/apps", "<hostName>"),
        ("v1/health/service/orders", '"Checks"'),
    ],
)
def test_a_filter_hides_instances_from_other_programs(path: str, part: str) -> None:
    assert filtered(draining=hide).get(f"/{path}").text.count(part) == 1


def test_a_look_up_of_one_instance_is_filtered_too() -> None:
    api = filtered(draining=hide)
    for _ in range(4):
        found = api.post(
            "/api/discovery/lookup", {"discovery_config": {"service_id": "orders"}, "strategy": "round-robin"}
        ).json()
        assert found["instance"]["instance_id"] == "a"


def test_a_filter_that_fails_is_named_and_skipped(caplog: pytest.LogCaptureFixture) -> None:
    def spoil(_: str, instances: tuple[Instance, ...]) -> Iterable[Instance]:
        for each in instances:
            (each.metadata or {}).clear()  # type: ignore[attr-defined]
        return ()

    api = filtered(spoiling=spoil, draining=hide)
    found = api.get("/api/discovery/service?service_id=orders").json()["service"]["instances"]
    assert [each["instance_id"] for each in found] == ["a"]
    assert "the discovery filter spoiling failed for orders and was skipped" in caplog.text


@pytest.fixture
def clock(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(filters, "monotonic", lambda: now[0])
    return now


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    [
        "api/discovery/service?service_id=orders",
        "api/discovery/services",
        "api/discovery/prometheus",
        "eureka/apps",
        "v1/health/service/orders",
    ],
)
def test_a_filter_that_timed_out_is_tried_again_although_the_service_is_unchanged(path, clock, monkeypatch):
    released = threading.Event()

    def slow_at_first(service_id, instances):
        released.wait(30)
        return hide(service_id, instances)

    monkeypatch.setattr(filters, "TIMEOUT_S", 0.01)
    api = filtered(slow=slow_at_first)
    assert "draining" in api.get(f"/{path}").text
    released.set()
    monkeypatch.setattr(filters, "TIMEOUT_S", 30)
    assert "draining" in api.get(f"/{path}").text
    clock[0] += filters.BACKOFF_S_MIN
    assert "draining" not in api.get(f"/{path}").text


@pytest.mark.slow
def test_a_filter_that_hangs_is_retried_with_backoff_on_a_bounded_number_of_threads(clock, monkeypatch, caplog):
    monkeypatch.setattr(filters, "TIMEOUT_S", 0.01)
    released, calls = threading.Event(), []
    api = filtered(hanging=lambda *_: calls.append(None) or released.wait(30))
    try:
        for pause in (0, 1, 2, 4, 8, 16, 32, 60, 60, 60, 200):
            clock[0] += pause
            for _ in range(2):
                assert api.get("/api/discovery/service?service_id=orders").json()["service"]["instances"]
        assert [record.args[-1] for record in caplog.records] == [1, 2, 4, 8, 16, 32, 60, 60, 60, 60, 1]
        assert len(calls) <= filters.THREADS_PER_FILTER
    finally:
        released.set()


def test_filters_are_found_among_the_installed_packages(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    named = [
        EntryPoint("draining", f"{__name__}:hide", filters.GROUP),
        EntryPoint("gone", "no_such:one", filters.GROUP),
    ]
    monkeypatch.setattr(filters, "entry_points", lambda group: [each for each in named if each.group == group])
    monkeypatch.setattr(EntryPoint, "load", lambda self: hide if self.name == "draining" else missing())
    with caplog.at_level(logging.ERROR):
        assert filters.installed() == {"draining": hide}
    assert "the discovery filter gone cannot be loaded" in caplog.text


def missing() -> Filter:
    raise ModuleNotFoundError("no_such")
