"""A pause of the lease clock moves no time that is reported for the past."""

import pytest

from artemis import snapshot
from artemis.api.common.times import prose_time
from artemis.commands import Entry
from artemis.leases.wall_times import MARKS_MAX
from artemis.registry import Registry
from tests.support import loopback
from tests.support.console import Console
from tests.support.replica import frozen_bytes

PAUSE_MS = 110_000


@pytest.fixture
def console():
    console = Console()
    console.cluster.advance(5_000)
    console.register(port=80, status="up")
    return console


def pause(console, monkeypatch):
    monkeypatch.setattr(loopback, "EPOCH_MS", loopback.EPOCH_MS + PAUSE_MS)
    console.cluster.advance(0)  # an entry that the old leader appended without a quorum
    console.cluster.advance(200)


def test_no_report_changes_after_a_pause_or_a_restart(console, monkeypatch):
    def reports():
        get = console.api.get
        (row,) = get("/api/instances").json()["instances"]
        return [
            (row["registered_at"], row["renewed_at"]),
            get("/api/why?service=orders&instance=a").json()["reasons"],
            get("/api/status/leases.json").json()["leasesStatus"],
            get("/api/watch?since=0").json()["changes"],
            get("/eureka/apps/orders").text,
            console.get("service", id="orders").column("Renewed (UTC)"),
        ]

    before = reports()
    assert before[0] == (loopback.EPOCH_MS + console.cluster.clock_ms,) * 2
    pause(console, monkeypatch)
    assert reports() == before
    console.node._registry = snapshot.decode(frozen_bytes(console.node.registry))
    assert reports() == before


def test_a_registration_after_a_pause_has_its_own_time(console, monkeypatch):
    pause(console, monkeypatch)
    console.register(name="b")
    first, second = console.api.get("/api/instances").json()["instances"]
    assert second["registered_at"] - first["registered_at"] == PAUSE_MS + 200


def test_a_heartbeat_and_the_list_agree_on_the_last_renewal_after_a_pause(console, monkeypatch):
    """Otherwise a client that exits takes its own renewal for another worker's, and does not unregister."""
    body = {"instance_keys": [{"region_id": "lab", "service_id": "orders", "instance_id": "a"}]}
    previous_ms = 0
    for _ in range(2):
        pause(console, monkeypatch)
        response = console.api.post("/api/registry/heartbeat", body, x_artemis_renewals="true")
        (row,) = console.api.get("/api/instances").json()["instances"]
        current_ms = row["renewed_at"] - row["registered_at"]
        assert response.headers["x-artemis-renewals"].endswith(f":{previous_ms}:{current_ms}")
        assert current_ms == previous_ms + PAUSE_MS + 200
        previous_ms = current_ms


def test_an_expiry_after_a_pause_names_the_true_last_renewal(console, monkeypatch):
    renewed_ms = loopback.EPOCH_MS + console.cluster.clock_ms
    pause(console, monkeypatch)
    console.cluster.advance(61_000)
    (reason,) = console.api.get("/api/why?service=orders&instance=a").json()["reasons"]
    assert reason["text"].endswith(f"last renewed at {prose_time(renewed_ms)}.")


def test_short_pauses_are_forgotten_first_and_no_time_becomes_later():
    registry, at_ms, true_times = Registry(), loopback.EPOCH_MS, {}
    for index in range(1, 3 * MARKS_MAX):
        at_ms += 500 + (PAUSE_MS if index == 5 else 200)
        registry.apply(index, Entry(index * 500, format=13, at_ms=at_ms))
        true_times[index * 500] = at_ms
    (marks,) = registry.freeze().sections["wall-times"]
    assert len(marks) == MARKS_MAX
    assert all(0 <= at_ms - registry.wall_times.at_ms(clock_ms) < 2_000 for clock_ms, at_ms in true_times.items())
