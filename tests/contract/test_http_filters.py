"""Look-ups go through the filters of a deployment, and go on when one of them fails."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable
from importlib.metadata import EntryPoint

import pytest

from artemis.api.app import create_app
from artemis.api.config.settings import HttpSettings
from artemis.api.service import filters
from artemis.api.service.filters import Filter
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


def test_a_filter_that_takes_too_long_is_switched_off(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(filters, "SECONDS_MAX", 0.01)
    released, calls = threading.Event(), []

    def wait(_: str, instances: tuple[Instance, ...]) -> Iterable[Instance]:
        calls.append(instances)
        # The event loop of the test waits for its threads when it ends.
        threading.Timer(0.1, released.set).start()
        released.wait()
        return ()

    api = filtered(waiting=wait)
    for instance_id in "cd":
        assert len(api.get("/api/discovery/service?service_id=orders").json()["service"]["instances"]) >= 2
        api.post("/api/registry/register", {"instances": [snake_instance("orders", instance_id)]})
    assert len(calls) == 1
    assert "the discovery filter waiting took more than 0.01 s for orders; it is off" in caplog.text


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
