"""Calls, refusals and consistency levels of the blocking and the asyncio client, without network or delay."""

from __future__ import annotations

import logging
from typing import Any, cast

import pytest

from artemis.client import ArtemisClient, Instance, InvalidInput, Refused
from artemis.consensus.status import UNKNOWN_MS
from tests.support.client_drivers import ORDERS, Driver, NewDriver
from tests.support.fake_cluster import NODES, FakeCluster


def test_an_instance_is_found_with_every_field_and_gone_after_unregister(driver: Driver) -> None:
    registration = driver.register(ORDERS)
    found = driver.lookup("orders")
    assert found.instances == (ORDERS,)
    assert (found.revision, found.consistency, found.age_ms) == (1, "linearizable", 0.0)
    assert found.node in ("n1", "n2", "n3")
    driver.unregister(registration)
    assert driver.lookup("orders").instances == ()
    assert registration.state == "closed"


def test_the_ttl_travels_with_the_registration(driver: Driver, cluster: FakeCluster) -> None:
    driver.register(ORDERS, ttl_ms=9000)
    driver.register(Instance(service_id="a", instance_id="a", url="u"))
    assert [body["instances"][0]["leaseTtlMs"] for body in cluster.bodies("register.json")] == [9000, 20_000]


def test_services_lists_all_with_their_provenance(driver: Driver) -> None:
    driver.register(ORDERS)
    driver.register(Instance(service_id="users", instance_id="u1", url="http://u1/"))
    listed = driver.services()
    assert [service.service_id for service in listed] == ["orders", "users"]
    assert len(listed) == 2
    assert listed.revision == 2


def test_members_are_the_serving_nodes(driver: Driver) -> None:
    assert [member.url for member in driver.members()] == list(NODES)


def test_region_and_zone_of_the_client_go_with_lookups(new_driver: NewDriver, cluster: FakeCluster) -> None:
    new_driver(region_id="lab", zone_id="zone1").lookup("orders")
    (body,) = cluster.bodies("lookup.json")
    assert body == {"discoveryConfigs": [{"serviceId": "orders"}], "regionId": "lab", "zoneId": "zone1"}


def test_a_rule_the_instance_breaks_is_invalid_input_with_its_field(driver: Driver, cluster: FakeCluster) -> None:
    message = "lab/zone1/orders/g1/orders-1: Exception: instance.port is out of range"
    cluster.refusals["orders"] = {"errorCode": "internal-service-error", "errorMessage": message}
    with pytest.raises(InvalidInput) as caught:
        driver.register(ORDERS)
    assert (caught.value.field, caught.value.rule) == ("instance.port", "is out of range")
    assert caught.value.definite
    assert len(cluster.requests) == 1
    assert not driver.heartbeats_run()


def test_another_refusal_carries_code_and_message(driver: Driver, cluster: FakeCluster) -> None:
    cluster.refusals["orders"] = {"errorCode": "no-permission", "errorMessage": "regionId is not the same"}
    with pytest.raises(Refused, match="regionId is not the same") as caught:
        driver.register(ORDERS)
    assert caught.value.code == "no-permission"
    assert caught.value.definite


def test_a_refusal_after_an_unknown_attempt_is_not_definite(driver: Driver, cluster: FakeCluster) -> None:
    cluster.refusals["orders"] = {"errorCode": "no-permission", "errorMessage": "another region"}
    for node in NODES:
        cluster.plan(node, "lost-request")
    with pytest.raises(Refused) as caught:
        driver.register(ORDERS)
    assert not caught.value.definite


@pytest.mark.parametrize(
    ("instance", "ttl_ms", "field"),
    [
        (Instance(service_id=" ", instance_id="i", url="u"), None, "instance.service_id"),
        (Instance(service_id="s", instance_id="", url="u"), None, "instance.instance_id"),
        (Instance(service_id="s", instance_id="i"), None, "instance.url"),
        (ORDERS, 0, "ttl_ms"),
        (ORDERS, -1, "ttl_ms"),
        (ORDERS, True, "ttl_ms"),
    ],
)
def test_bad_input_is_refused_before_anything_is_sent(
    driver: Driver, cluster: FakeCluster, instance: Instance, ttl_ms: int | None, field: str
) -> None:
    with pytest.raises(InvalidInput) as caught:
        driver.register(instance, ttl_ms)
    assert caught.value.field == field
    assert cluster.requests == []


def test_unknown_levels_and_misplaced_bounds_are_refused(driver: Driver, cluster: FakeCluster) -> None:
    wrong: list[tuple[str, dict[str, Any]]] = [
        ("consistency", {"consistency": "strong"}),
        ("max_stale_ms", {"max_stale_ms": 5}),
        *(("max_stale_ms", {"consistency": "stale", "max_stale_ms": value}) for value in (-1, "5", 0.5, True)),
    ]
    for field, options in wrong:
        with pytest.raises(InvalidInput) as caught:
            driver.lookup("orders", **options)
        assert caught.value.field == field
    for service_id in ("", " ", None, 5):
        with pytest.raises(InvalidInput, match="service_id: must be a non-blank string"):
            driver.lookup(cast(str, service_id))
    with pytest.raises(InvalidInput):
        driver.lookup(" ")
    assert cluster.requests == []


def test_what_is_no_instance_and_no_policy_is_refused(new_driver: NewDriver, cluster: FakeCluster) -> None:
    with pytest.raises(InvalidInput, match="instance"):
        new_driver().register(cast(Instance, {"service_id": "orders"}))
    wrong: tuple[tuple[str, Any], ...] = (("policy", 5), ("region_id", 5), ("zone_id", b"z"))
    for option, value in wrong:
        with pytest.raises(InvalidInput, match=option):
            new_driver(**{option: value})
    assert cluster.requests == []


@pytest.mark.parametrize(
    "nodes",
    [[], "http://127.0.0.1:1", ["127.0.0.1:x"], [""], ["ftp://a"], ["http://a:x"], ["http://a b"], None, 5, [None]],
)
def test_bad_addresses_are_refused(nodes: Any) -> None:

    with pytest.raises(InvalidInput, match="nodes"):
        ArtemisClient(nodes)


def test_levels_go_out_as_headers(driver: Driver, cluster: FakeCluster) -> None:
    driver.lookup("orders")
    driver.lookup("orders", consistency="stale", max_stale_ms=250)
    driver.services(consistency="session")
    sent = [
        [request.headers.get(f"x-artemis-{name}") for name in ("consistency", "max-stale-ms", "min-revision")]
        for request in cluster.requests
    ]
    assert sent == [["linearizable", None, None], ["stale", "250", None], ["session", None, "0"]]


def test_a_session_names_the_highest_revision_seen(driver: Driver, cluster: FakeCluster) -> None:
    driver.register(ORDERS)
    cluster.revision = 41
    driver.lookup("orders", consistency="stale")
    cluster.revision = 17
    driver.lookup("orders", consistency="stale")
    driver.lookup("orders", consistency="session")
    assert cluster.requests[-1].headers["x-artemis-min-revision"] == "41"


def test_a_linearizable_answer_from_a_rebuilt_registry_starts_a_new_session(
    driver: Driver, cluster: FakeCluster, caplog: pytest.LogCaptureFixture
) -> None:
    cluster.revision = 900
    driver.lookup("orders")
    cluster.revision = 2
    with caplog.at_level(logging.WARNING, "artemis.client"):
        driver.lookup("orders")
    assert "from revision 900 to 2" in caplog.text
    driver.lookup("orders", consistency="session")
    assert cluster.requests[-1].headers["x-artemis-min-revision"] == "2"


def test_an_earlier_server_says_nothing_about_its_answers(driver: Driver, cluster: FakeCluster) -> None:
    names = ("revision", "node", "consistency", "apply-lag-ms")
    cluster.extra_headers = {f"x-artemis-{name}": "" for name in names}
    found = driver.lookup("orders")
    assert (found.revision, found.age_ms) == (None, None)
    assert found.node in NODES


def test_an_age_that_nobody_vouches_for_is_unknown(driver: Driver, cluster: FakeCluster) -> None:
    cluster.extra_headers = {"x-artemis-apply-lag-ms": str(UNKNOWN_MS)}
    assert driver.lookup("orders").age_ms is None
