"""The Python client applies the rule named ``canary`` without being asked to."""

from collections import Counter

import httpx
import pytest

from artemis.client import Instance, ServiceTransport
from artemis.client.discovery.disk_cache import DiskCache
from artemis.client.discovery.service_cache import CachedService
from artemis.client.testing import registry
from jepsen_lite.waiting import until


def member(name, group, zone="a"):
    return Instance(service_id="orders", instance_id=name, url=f"http://{name}.test/", group_id=group, zone_id=zone)


@pytest.fixture
def memory():
    with registry() as found:
        yield found


@pytest.fixture
def client(memory):
    with memory.client() as found:
        found.register_all([member("s1", "stable"), member("s2", "stable"), member("n1", "next")])
        yield found


def set_share(client, percent, rule="canary", group="next"):
    canary = {"group_id": group, "percent": percent}
    body = {"service_id": "orders", "rule": rule, "canary": canary, "by": "ann", "reason": "version 2"}
    client.request("/api/rules/set", body=body)


def picks(view, count=60, **options):
    return Counter(view.pick(**options).instance_id for _ in range(count))


def backends(*dead):
    def respond(request):
        name = request.url.host.removesuffix(".test")
        if name in dead:
            raise httpx.ConnectError("refused")
        return httpx.Response(200, text=name)

    return httpx.MockTransport(respond)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, {"s1": 27, "s2": 27, "n1": 6}),
        ({"rule": None}, {"s1": 20, "s2": 20, "n1": 20}),
        ({"rule": "Other"}, {"s1": 15, "s2": 15, "n1": 30}),
    ],
)
def test_pick_applies_the_canary_unless_told_otherwise(client, options, expected):
    set_share(client, 10)
    set_share(client, 50, "other")
    assert picks(client.follow("orders"), **options) == expected


def test_the_share_stays_when_the_canary_moves_to_other_zones(client):
    set_share(client, 10)
    orders = client.follow("orders")
    client.register_all([member("n1", "next", "b"), member("n2", "next", "c")])
    until(lambda: len(orders.instances) == 4, seconds=10)
    assert picks(orders) == {"s1": 27, "s2": 27, "n1": 3, "n2": 3}
    assert picks(orders, prefer_zone="b") == {"s1": 27, "s2": 27, "n1": 6}


def test_a_group_name_may_contain_a_slash(client):
    client.register(member("n1", "v2/stable"))
    set_share(client, 10, group="v2/stable")
    assert picks(client.follow("orders")) == {"s1": 27, "s2": 27, "n1": 6}


def test_other_groups_stand_in_for_a_canary_that_has_failed(client):
    set_share(client, 50)
    with httpx.Client(transport=ServiceTransport(client, transport=backends("n1"))) as http:
        assert {http.get("http://orders/").text for _ in range(10)} == {"s1", "s2"}
    orders = client.follow("orders")
    orders.report_failure(member("n1", "next"))
    assert picks(orders).keys() == {"s1", "s2"}


def test_retries_do_not_reach_a_canary_without_a_share(client):
    set_share(client, 0)
    http = httpx.Client(transport=ServiceTransport(client, transport=backends("s1", "s2")))
    with http, pytest.raises(httpx.ConnectError, match="attempt 2"):
        http.get("http://orders/")


def test_the_disk_cache_keeps_the_rules(memory, client, tmp_path):
    def cached_rules():
        cached = CachedService("orders")
        DiskCache(tmp_path).load(cached, 0)
        return {name: sorted(group.weight for group in groups) for name, groups in cached.routes.items()}

    with memory.client(cache_dir=tmp_path) as other:
        other.follow("orders")
        set_share(client, 10)
        until(lambda: cached_rules() == {"canary": [10, 90]}, seconds=10)
