"""Filters of the inventory, the list of machines, the collapsed history, and ``why`` for a whole service."""

from __future__ import annotations

import pytest

from tests.support.operating import Lab, member


@pytest.fixture(scope="module")
def lab():
    lab = Lab(
        member("a", group_id="Blue", metadata={"version": "2", "tags": "edge, TLS"}, ip="10.0.0.1", machine_name="h1"),
        member("b", metadata={"version": "1", "docs": "http://x/?a=b"}, status="down", url="http://10.0.0.1:81/"),
        member("c", zone_id="b", checks=[{"type": "ttl", "ttl_ms": 10_000}]),
        member("d", "billing", zone_id="b", metadata={"tags": "edge"}),
        member("e", "billing", zone_id="b", url="http://d.test/"),
    )
    lab.change("pull-out", machine={"ip": "d.test"})
    lab.change("pull-out", machine={"ip": "10.9.9.9"}, strict=False)
    return lab


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("query", "found"),
    [
        ("group=blue", "a"),
        ("group=default", "debc"),
        ("tag=edge", "da"),
        ("tag=edge&tag=tls", "a"),
        ("tag=version%3D1", "b"),
        ("metadata=version%3D2", "a"),
        ("metadata=version:2", "a"),
        ("metadata=docs%3Dhttp://x/?a%3Db", "b"),
        ("metadata=version", "ab"),
        ("metadata=version&metadata=tags", "a"),
        ("zone=B", "dec"),
        ("machine=10.0.0.1", "ab"),
        ("health=healthy", "a"),
        ("health=unhealthy", "bc"),
        ("health=unavailable", "debc"),
        ("health=down", "b"),
        ("health=starting", "c"),
        ("health=pulled-out&tag=edge", "d"),
        ("health=failing", ""),
    ],
)
def test_filters_select_instances_and_the_services_that_have_them(lab, query, found) -> None:
    rows = lab.get(f"instances?{query}")["instances"]
    assert "".join(row["instance_id"] for row in rows) == found
    services = [row["service_id"] for row in lab.get(f"services?{query}")["services"]]
    assert services == sorted({row["service_id"] for row in rows})


def test_an_unknown_health_is_refused(lab) -> None:
    assert lab.api.get("/api/instances?health=good").json()["message"].startswith("health: must be one of healthy, ")


def test_rows_have_state_machine_and_tags(lab) -> None:
    rows = lab.get("instances")["instances"]
    assert [row["state"] for row in rows] == ["pulled-out", "pulled-out", "up", "down", "starting"]
    assert (rows[2]["available"], rows[2]["tags"], rows[3]["machine"]) == (True, ["edge", "TLS"], "10.0.0.1")


def test_machines_are_listed_with_their_counts_in_pages(lab) -> None:
    rows = lab.get("machines")["machines"]
    assert [(row["ip"], row["registered"], row["up"], row["pulled_out"]) for row in rows] == [
        ("10.0.0.1", 2, 1, False),
        ("10.9.9.9", 0, 0, True),
        ("c.test", 1, 0, False),
        ("d.test", 2, 0, True),
    ]
    first = lab.get("machines?limit=3")
    assert first["machines"] + lab.get(f"machines?after={first['next']}")["machines"] == rows
    assert lab.get("machines?text=H1")["machines"] == rows[:1]


def test_a_collapsed_history_has_one_event_for_each_action(lab) -> None:
    events = [each for each in lab.get("history?collapse=true")["events"] if each["event"] != "registered"]
    assert [(each["event"], each["ip"], each.get("instances")) for each in events] == [
        ("pull-out", "10.9.9.9", None),
        ("pull-out", "d.test", 2),
    ]


def test_why_explains_a_whole_service(lab) -> None:
    reasons = lab.get("why?service=orders")["reasons"]
    assert reasons[0]["text"] == "'orders' has 3 registered instances, 1 available."
    assert [(each["instance_id"], each["code"]) for each in reasons[1:]] == [("b", "not-up"), ("c", "check-starting")]
    assert lab.get("why?service=order")["reasons"][0]["text"] == "No service named 'order'. Did you mean 'orders'?"


def test_why_explains_a_service_whose_instances_are_gone() -> None:
    lab = Lab(member("a", lease_ttl_ms=5_000))
    lab.cluster.advance(6_000)
    assert [each["code"] for each in lab.get("why?service=orders")["reasons"]] == ["service", "outage", "expired"]
