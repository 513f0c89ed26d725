"""An unregistration that reports a crash: its header, ``why``, the history, and the series that pages."""

import pytest

from artemis import formats
from artemis.api.service.history.conversion import instance_row, removal_row
from tests.support.console import Console
from tests.support.http import pull_out
from tests.support.linked_node import LinkedNode, at
from tests.support.prometheus import service_series

CRASHES = [("1", "exit status 1"), ("255", "exit status 255"), ("SIGABRT", "signal SIGABRT"), ("SIG40", "signal SIG40")]


def unregister(api, crash, service_id="orders", name="db-1"):
    key = {"region_id": "lab", "service_id": service_id, "instance_id": name}
    headers = {} if crash is None else {"x_artemis_crash": crash}
    return api.post("/api/registry/unregister", {"instance_keys": [key]}, **headers)


def why(api, query="service=orders"):
    return [each["text"] for each in api.get(f"/api/why?{query}").json()["reasons"]]


def interrupted(api):
    return {key[1] for key in service_series(api.get("/metrics/services")) if key[0] == "interrupted"}


@pytest.mark.parametrize(("crash", "text"), CRASHES)
def test_a_crash_is_an_unregistration_with_a_detail(crash, text):
    linked = LinkedNode()
    linked.add(at("lab", "orders"))
    assert unregister(linked.api, crash).status_code == 200
    registry = linked.node.registry
    (tombstone,) = registry.tombstones.by_key.values()
    for row in instance_row(registry.history()[-1], 0), removal_row(tombstone):
        assert (row.event.event, row.event.detail) == ("unregistered", f"crashed with {text}")
    for query in ("service=orders", "service=orders&instance=db-1", "ip=10.1.0.1"):
        assert why(linked.api, query)[-1].endswith(f", because it crashed with {text}.")
    assert service_series(linked.api.get("/metrics/services")) == {
        ("instances", "orders", "up"): 0,
        ("interrupted", "orders"): 1,
    }
    assert linked.api.get("/api/lost-services").json()["services"] == []
    assert linked.api.get("/api/status/report").json()["findings"] == []


def test_an_orderly_stop_only_unregisters():
    linked = LinkedNode()
    linked.add(at("lab", "orders"))
    assert unregister(linked.api, None).status_code == 200
    registry = linked.node.registry
    assert (registry.instance_count, interrupted(linked.api)) == (0, set())
    assert instance_row(registry.history()[-1], 0).event.detail is None
    assert "crash" not in why(linked.api)[-1]


@pytest.mark.parametrize("crash", ["", "0", "03", "256", "-6", "1.5", "3 4", "SIG", "sigabrt", "SIG" + "A" * 13, "<b>"])
def test_a_malformed_crash_is_refused_and_removes_nothing(crash):
    linked = LinkedNode()
    linked.add(at("lab", "orders"))
    response = unregister(linked.api, crash)
    assert response.status_code == 400
    assert "x-artemis-crash: must be an exit status from 1 to 255, or the name of a signal" in response.text
    assert linked.node.registry.instance_count == 1


def test_interrupted_services_are_listed_on_request_and_can_be_dismissed():
    console = Console()
    console.register("half-drained", "a", lease_ttl_ms=600_000)
    console.register("half-drained", "b")
    console.register("crashed", "a", lease_ttl_ms=600_000)
    pull_out(console.api, "half-drained", "a", "lab")
    console.cluster.advance(61_000)
    unregister(console.api, "3", "crashed", "a")
    assert interrupted(console.api) == {"half-drained", "crashed"}
    rows = console.api.get("/api/lost-services?interrupted=true").json()["services"]
    found = {row["service_id"]: (row["instance_id"], row["because"]) for row in rows}
    assert found == {"half-drained": ("b", "expired"), "crashed": ("a", "crashed")}
    assert console.api.get("/api/lost-services?interrupted=maybe").status_code == 400

    response = console.api.post("/api/lost-services/dismiss", {"service_ids": ["Crashed", "other"]})
    assert response.json()["dismissed"] == ["crashed"]
    assert interrupted(console.api) == {"half-drained"}


def crash_before_listening(api, name="db-1"):
    body = {"instances": [{**at("lab", "orders").to_dict(), "instance_id": name, "expected_revision": 0}]}
    assert api.post("/api/registry/unregister", body, x_artemis_crash="3").status_code == 200


def test_a_crash_before_the_registration_turns_an_orderly_period_into_a_failure():
    linked = LinkedNode()
    linked.add(at("lab", "orders"))
    crash_before_listening(linked.api)
    assert (linked.node.registry.instance_count, interrupted(linked.api)) == (1, set())
    unregister(linked.api, None)
    assert linked.api.get("/api/outages").json()["outages"] == []

    linked.wait(5_000)
    for _ in range(3):
        crash_before_listening(linked.api, "db-2")
    assert interrupted(linked.api) == {"orders"}
    (outage,) = linked.api.get("/api/outages").json()["outages"]
    assert (outage["orderly"], outage["event"]["event"], "until" in outage) == (False, "unregistered", False)
    events = linked.api.get("/api/history?service=orders").json()["events"]
    assert [(each["event"], each["instance_id"], each.get("detail")) for each in events] == [
        ("crashed", "db-2", "crashed with exit status 3"),
        ("unregistered", "db-1", None),
        ("registered", "db-1", None),
    ]
    assert why(linked.api)[1].endswith(" UTC, 'db-2' crashed with exit status 3.")
    assert "crashed with exit status 3" in linked.api.get("/ui/history?service=orders").text

    linked.add(at("lab", "orders"))
    assert (interrupted(linked.api), linked.api.get("/api/outages?ongoing=true").json()["outages"]) == (set(), [])


@pytest.mark.parametrize("reason", ["never served", "served long ago", "dismissed", "previous format"])
def test_a_crash_before_the_registration_can_stay_quiet(reason):
    linked = LinkedNode(log_format=formats.EARLY_CRASHES - (reason == "previous format"))
    linked.add(at("lab", "orders", status="starting" if reason == "never served" else "up"))
    unregister(linked.api, None)
    if reason == "served long ago":
        linked.cluster.advance(3_600_001)
    elif reason == "dismissed":
        linked.api.post("/api/lost-services/dismiss", {"service_ids": ["orders"]})
    revision = linked.revision
    crash_before_listening(linked.api)
    assert (interrupted(linked.api), linked.revision) == (set(), revision)
    assert linked.api.get("/api/outages").json()["outages"] == []
