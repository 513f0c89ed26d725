"""How a client keeps its registrations alive, and gets lost ones back. Run with both clients."""

from __future__ import annotations

import asyncio
from itertools import pairwise

import pytest

from artemis.client import Instance
from tests.support.client_drivers import ORDERS, TTL_S, Driver
from tests.support.fake_cluster import NODES, FakeCluster


def test_heartbeats_keep_a_lease_and_begin_within_a_third_of_the_ttl(driver: Driver, cluster: FakeCluster) -> None:
    beats: list[float] = [driver.time.now]
    registration = driver.register(ORDERS)
    cluster.on_request = lambda request: beats.append(driver.time.now)
    driver.until(lambda: len(beats) > 6)
    gaps = [after - before for before, after in pairwise(beats)]
    assert max(gaps) <= TTL_S / 3 + 0.1
    assert min(gaps) >= TTL_S / 3 * 0.8 - 0.1
    driver.until(lambda: registration.last_renewed == beats[-1])
    assert registration.state == "active"
    assert all("x-artemis-request-id" not in request.headers for request in cluster.sent("heartbeat.json"))


def test_heartbeats_follow_the_beat_for_as_long_as_the_node_announces_it(driver: Driver, cluster: FakeCluster) -> None:
    period_ms = int(TTL_S * 1000 / 3 * 0.8 / 10) - 1
    cluster.extra_headers = {"x-artemis-beat": f"offset=7, period={period_ms}"}
    sent_at: list[float] = []
    registration = driver.register(ORDERS)
    cluster.on_request = lambda request: sent_at.append(driver.time.now)

    def due_ms() -> float:
        """Await a renewal, and return how long after it the next one is due."""
        count = len(sent_at)
        driver.until(lambda: len(sent_at) > count and registration.last_renewed == sent_at[-1])
        return 1000 * (registration._lease.due_at - sent_at[-1])

    for _ in range(3):
        assert round(due_ms(), 3) % period_ms == 7
    cluster.extra_headers = {}
    assert {round(due_ms(), 3) % period_ms for _ in range(3)} != {7}


def test_all_registrations_travel_in_one_heartbeat(driver: Driver, cluster: FakeCluster) -> None:
    for number in range(5):
        driver.register(Instance(service_id="orders", instance_id=f"orders-{number}", url="http://x/"))
        driver.time.advance(0.3)
    driver.until(lambda: len(cluster.sent("heartbeat.json")) >= 3)
    assert [len(body["instances"]) for body in cluster.bodies("heartbeat.json")] == [5, 5, 5]


def test_a_forgotten_instance_is_registered_again_at_once(driver: Driver, cluster: FakeCluster) -> None:
    told: list[str] = []
    registration = driver.register(
        ORDERS,
        on_lease_lost=lambda lost: told.append(f"lost {lost.state} {lost.last_error}"),
        on_reregistered=lambda back: told.append(f"back {back.state}"),
    )
    driver.register(Instance(service_id="users", instance_id="u1", url="http://u1/"))
    cluster.wipe()
    driver.until(lambda: len(told) == 2 and len(cluster.instances) == 2)
    assert told[0].startswith("lost lost lab/orders/orders-1: Instance is not exising!")
    assert told[1] == "back active"
    assert set(cluster.instances) == {("orders", "orders-1"), ("users", "u1")}
    assert [len(body["instances"]) for body in cluster.bodies("register.json")] == [1, 1, 2]
    ids = cluster.request_ids("register.json")
    assert len(set(ids)) == 3, "a new registration is a new operation"
    assert registration.state == "active"
    assert cluster.bodies("register.json")[-1]["instances"][0]["leaseTtlMs"] == 20_000


@pytest.mark.sample(1)
def test_an_outage_longer_than_the_ttl_is_told_and_recovered_from(driver: Driver, cluster: FakeCluster) -> None:
    told: list[str] = []
    registration = driver.register(
        ORDERS, on_lease_lost=lambda lost: told.append("lost"), on_reregistered=lambda back: told.append("back")
    )
    began = driver.time.now
    cluster.down("refused")
    driver.until(lambda: told == ["lost"])
    assert TTL_S <= driver.time.now - began <= TTL_S * 1.2
    states = [registration.state]
    driver.until(lambda: driver.time.now - began > 5 * TTL_S)
    assert told == ["lost"]
    assert "refused" in str(registration.last_error)
    cluster.up()
    driver.until(lambda: told == ["lost", "back"])
    states.append(registration.state)
    assert states == ["lost", "active"]
    assert registration.last_error is None


def test_an_outage_shorter_than_the_ttl_is_not_even_told(driver: Driver, cluster: FakeCluster) -> None:
    told: list[str] = []
    registration = driver.register(ORDERS, on_lease_lost=lambda lost: told.append("lost"))
    began = driver.time.now
    cluster.down("unavailable")
    driver.until(lambda: driver.time.now - began > TTL_S * 0.6)
    cluster.up()
    driver.until(lambda: registration.last_renewed > began + 1)
    assert registration.last_renewed - began < TTL_S * 0.85
    assert told == []


def test_a_lost_heartbeat_answer_costs_one_failover(driver: Driver, cluster: FakeCluster) -> None:
    registration = driver.register(ORDERS)
    before = registration.last_renewed
    for node in NODES:
        cluster.plan(node, "lost-answer")
    driver.until(lambda: registration.last_renewed > before)
    assert registration.last_renewed - before <= TTL_S / 2


@pytest.mark.sample(1)
@pytest.mark.parametrize("error", [ZeroDivisionError, SystemExit, asyncio.CancelledError, GeneratorExit])
def test_a_callback_that_raises_is_logged_and_heartbeats_go_on(
    driver: Driver, cluster: FakeCluster, caplog: pytest.LogCaptureFixture, error: type[BaseException]
) -> None:
    def faulty(registration: object) -> None:
        raise error("the owner's fault")

    driver.register(ORDERS, on_lease_lost=faulty, on_reregistered=faulty)
    cluster.wipe()
    driver.until(lambda: ("orders", "orders-1") in cluster.instances)
    beats = len(cluster.sent("heartbeat.json"))
    driver.until(lambda: len(cluster.sent("heartbeat.json")) > beats + 1)
    assert caplog.text.count(f"{error.__name__}: the owner's fault") == 2


def test_a_transport_that_raises_anything_does_not_end_the_heartbeats(
    driver: Driver, cluster: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    registration = driver.register(ORDERS)
    before = registration.last_renewed
    for node in NODES:
        cluster.plan(node, "raises")
    driver.until(lambda: registration.last_renewed > before)
    assert "a transport with a bug" in caplog.text
    assert registration.state == "active"


def test_a_registration_refused_on_the_way_back_is_tried_again(driver: Driver, cluster: FakeCluster) -> None:
    registration = driver.register(ORDERS)
    cluster.refusals["orders"] = {"errorCode": "no-permission", "errorMessage": "not now"}
    cluster.wipe()
    driver.until(lambda: registration.last_error == "no-permission: not now")
    assert registration.state == "lost"
    cluster.refusals.clear()
    driver.until(lambda: registration.state == "active")
    assert ("orders", "orders-1") in cluster.instances


def test_a_second_registration_of_a_key_takes_over_from_the_first(driver: Driver, cluster: FakeCluster) -> None:
    first = driver.register(ORDERS)
    second = driver.register(ORDERS, ttl_ms=30_000)
    driver.unregister(first)
    assert (first.state, second.state) == ("closed", "active")
    assert ("orders", "orders-1") in cluster.instances
    assert cluster.sent("unregister.json") == []
