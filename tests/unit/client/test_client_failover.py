"""When nodes fail: which one is asked next, and whether a write may have been applied. Run with both clients."""

from __future__ import annotations

import pytest

from artemis.client import ClusterUnavailable, Unavailable
from tests.support.client_drivers import ORDERS, Driver
from tests.support.fake_cluster import NODES, FakeCluster, Trouble


@pytest.mark.sample(3)
@pytest.mark.parametrize("trouble", ["refused", "lost-request", "unavailable", "http-503", "slow", "garbage"])
def test_a_node_in_trouble_is_left_for_another(driver: Driver, cluster: FakeCluster, trouble: Trouble) -> None:
    driver.lookup("orders")
    first = f"http://{cluster.requests[0].url.netloc.decode()}"
    cluster.down(trouble, first)
    driver.register(ORDERS)
    driver.lookup("orders")
    hosts = [f"http://{request.url.netloc.decode()}" for request in cluster.requests[1:]]
    assert hosts[0] == first
    assert first not in hosts[1:], "the failed node is avoided, also by the next call"
    assert hosts[1] == hosts[2], "the client stays with the node that works"


@pytest.mark.parametrize("trouble", ["lost-answer", "slow"])
def test_a_lost_answer_is_asked_again_under_the_same_id_and_applied_once(
    driver: Driver, cluster: FakeCluster, trouble: Trouble
) -> None:
    for node in NODES:
        cluster.plan(node, trouble)
    driver.register(ORDERS)
    ids = cluster.request_ids("register.json")
    assert len(ids) == 4
    assert len(set(ids)) == 1
    assert cluster.applied == [("register", ("orders", "orders-1"))]


def test_each_write_has_its_own_request_id(driver: Driver, cluster: FakeCluster) -> None:
    registration = driver.register(ORDERS)
    driver.register(ORDERS)
    driver.unregister(registration)
    driver.close()
    ids = cluster.request_ids("register.json") + cluster.request_ids("unregister.json")
    assert len(set(ids)) == len(ids) == 3


def test_a_refused_connection_everywhere_is_a_definite_failure_within_the_budget(
    driver: Driver, cluster: FakeCluster
) -> None:
    cluster.down("refused")
    began = driver.time.now
    with pytest.raises(ClusterUnavailable, match="nothing was changed") as caught:
        driver.register(ORDERS)
    assert caught.value.definite
    assert driver.time.now - began <= 5.0
    assert {attempt.node for attempt in caught.value.attempts} == set(NODES)
    for node in NODES:
        assert node in caught.value.__notes__[0]


@pytest.mark.sample(3)
@pytest.mark.parametrize("trouble", ["lost-answer", "lost-request", "slow", "unavailable-unknown", "http-503"])
def test_one_unknown_attempt_makes_a_write_unknown(driver: Driver, cluster: FakeCluster, trouble: Trouble) -> None:
    cluster.down("refused")
    cluster.plan(NODES[1], trouble)
    with pytest.raises(Unavailable, match="may still be applied") as caught:
        driver.register(ORDERS)
    assert not caught.value.definite


def test_a_read_that_fails_is_always_definite(driver: Driver, cluster: FakeCluster) -> None:
    cluster.down("lost-request")
    with pytest.raises(Unavailable) as caught:
        driver.lookup("orders")
    assert caught.value.definite


@pytest.mark.sample(1)
def test_retries_in_an_outage_stay_within_the_retry_budget(driver: Driver, cluster: FakeCluster) -> None:
    cluster.down("refused")
    began = driver.time.now
    for _ in range(200):
        with pytest.raises(Unavailable):
            driver.lookup("orders")
    retries = len(cluster.requests) - 200
    assert retries <= 20 + 0.2 * 200 + (driver.time.now - began) + 1
