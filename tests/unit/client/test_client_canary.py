"""The Python client applies the rule named ``canary`` without being asked to."""

from collections import Counter

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.client import Instance, ServiceTransport
from artemis.client.discovery.balancer import STRATEGIES
from artemis.client.discovery.disk_cache import DiskCache
from artemis.client.discovery.service_cache import CachedService
from artemis.client.results import RoutedGroup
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
        ({"rule": "missing"}, {"s1": 27, "s2": 27, "n1": 6}),
        ({"rule": "None"}, {"s1": 20, "s2": 20, "n1": 20}),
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


def ids(instances):
    return {each.instance_id for each in instances}


def test_lookups_and_views_omit_a_group_until_it_has_a_share(client):
    client.register(member("n1", "next").replace(metadata={"tags": "primary", "primary_token": "1"}))
    set_share(client, 0)
    orders, colors, everyone = (client.follow("orders", **each) for each in ({}, {"rule": "colors"}, {"rule": None}))
    assert ids(orders.instances) == ids(colors.instances) == ids(client.lookup("orders").instances) == {"s1", "s2"}
    assert ids(everyone.instances) == ids(client.lookup("orders", rule=None).instances) == {"s1", "s2", "n1"}
    assert picks(everyone).keys() == {"s1", "s2"}
    assert orders.primary.instance_id == "n1"
    set_share(client, 100)
    until(lambda: ids(orders.instances) == {"n1"})


@given(
    st.lists(st.tuples(st.sampled_from(["stable", "next"]), st.sampled_from("ab"), st.integers(0, 2), st.booleans())),
    st.booleans(),
    st.sampled_from(STRATEGIES),
)
def test_no_preference_picks_a_weight_or_share_of_0_while_another_instance_can(rows, has_rule, strategy):
    instances = [
        member(f"i{number}", group, zone).replace(metadata={"weight": str(weight)}, status="up" if is_up else "down")
        for number, (group, zone, weight, is_up) in enumerate(rows)
    ]
    service = CachedService("orders")
    if has_rule:
        service.set_routes({"canary": (RoutedGroup("orders/a/stable", 100), RoutedGroup("orders/a/next", 0))})
    service.replace_instances({each.key: each for each in instances}, 1, 0.0)

    serving = [each for each in instances if each.status == "up"]
    expected = [each for each in serving if each.metadata["weight"] != "0"] or serving
    if has_rule:
        expected = [each for each in expected if each.group_id == "stable"] or expected
    balancer = service.balancer_for("canary")
    assert list(balancer.with_share(any_status=False)) == expected
    assert ids(balancer.with_share(any_status=True)) == ids(expected) | (ids(instances) - ids(serving))
    for zone in ("a", "b", None):
        assert balancer.pick(strategy, zone, service.failures, 0.0, any_status=False) in (expected or [None])
