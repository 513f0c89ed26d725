"""Every view follows the canary rule: with its weights, or by hiding a share of 0 (``docs/canary.md``)."""

from collections import Counter

import httpx
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from artemis.api.common.foreign.consul import Service
from artemis.api.config.sources import load
from artemis.api.protocols.common.deployment import of_config
from artemis.api.protocols.consul.canary import with_share
from artemis.api.protocols.eureka import routes as eureka_routes
from artemis.api.service.discovery.routing import Share
from artemis.client import ArtemisClient
from tests.support.canary_views import (
    a_records,
    ask,
    consul,
    consul_services,
    envoy,
    eureka,
    haproxy,
    java,
    java_list,
    snake_list,
    snake_lookup,
    snake_region,
    snake_service,
    traefik,
    traefik_tags,
)
from tests.support.examples import examples
from tests.support.http import Api
from tests.support.linked_node import SETTINGS, LinkedNode, at, put

STABLE_1, STABLE_2, NEXT = "10.1.0.1", "10.1.0.2", "10.1.0.3"


def orders():
    linked = LinkedNode("eu")
    linked.add(*(at("lab", "orders", number, group_id="stable" if number < 3 else "next") for number in (1, 2, 3)))
    return linked


def operate(linked, path, **fields):
    response = linked.api.post(f"/api/rules/{path}", {"service_id": "orders", "by": "ann", "reason": "test", **fields})
    assert response.json()["response_status"]["error_code"] == "success", response.text


def set_canary(linked, percent):
    operate(linked, "set", rule="canary", canary={"group_id": "next", "percent": percent})


def shares(weights):
    return pytest.approx({ip: weight / sum(weights.values()) for ip, weight in weights.items()}, abs=0.002)


@pytest.mark.parametrize("view", [traefik, envoy, consul, traefik_tags, haproxy])
def test_a_view_with_weights_follows_the_share(view):
    linked = orders()
    assert view(linked) == {STABLE_1: 1, STABLE_2: 1, NEXT: 1}
    set_canary(linked, 10)
    assert shares(view(linked)) == {STABLE_1: 0.45, STABLE_2: 0.45, NEXT: 0.1}
    linked.add(at("lab", "orders", 4, group_id="next", zone_id="z2"))
    assert shares(view(linked)) == {STABLE_1: 0.45, STABLE_2: 0.45, NEXT: 0.05, "10.1.0.4": 0.05}
    set_canary(linked, 0)
    assert shares(view(linked)) == {STABLE_1: 0.5, STABLE_2: 0.5}


NO_HOST = {"ip": "", "port": 0, "url": "unix:///run/orders"}
NO_PORT = {"ip": "10.1.0.9", "port": 0, "url": "grpc://10.1.0.9"}
HOST_NAME = {"ip": "orders.example", "url": "http://orders.example/"}


def omissions(linked, query=""):
    reasons = linked.api.get(f"/api/why?service=orders&{query}").json()["reasons"]
    return [each["text"] for each in reasons if each["code"] == "omitted"]


@pytest.mark.parametrize(
    ("address", "views", "explanation"),
    [
        (
            NO_HOST,
            [traefik, envoy, consul, traefik_tags, haproxy],
            "Consul, DNS, Envoy, Eureka, Prometheus, Traefik and",
        ),
        (NO_PORT, [traefik, envoy, haproxy], "DNS, Envoy, Eureka, Prometheus, Traefik and xDS omit it"),
        (HOST_NAME, [envoy], "Envoy and xDS omit it, because it has a host name"),
    ],
)
@pytest.mark.parametrize("group", ["stable", "next"])
def test_shares_hold_among_the_instances_that_a_view_can_represent(address, views, explanation, group):
    linked = orders()
    set_canary(linked, 10)
    assert omissions(linked) == []
    linked.add(*(at("lab", "orders", number, group_id=group, **address) for number in range(4, 11)))
    for view in views:
        assert shares(view(linked)) == {STABLE_1: 0.45, STABLE_2: 0.45, NEXT: 0.1}
    (text,) = omissions(linked, "instance=db-10")
    assert text.startswith(explanation)
    assert omissions(linked) == [text] * 5 + ["Some views omit 2 more instances."]


@pytest.mark.parametrize("resolves_hosts", [False, True])
def test_why_names_the_dns_callers_that_cannot_use_a_host_name(resolves_hosts):
    linked = orders()
    linked.add(at("lab", "orders", 4, **HOST_NAME))
    config = load({}, {"ARTEMIS_NODE_ID": "n1", "ARTEMIS_DNS_RESOLVE_HOSTS": str(resolves_hosts)})
    linked.api = Api(linked.node, SETTINGS, of_config(config))
    (text,) = omissions(linked, "instance=db-4")
    for word in ("CoreDNS", "dnsmasq", "HAProxy", "nginx", "dns_resolve_hosts"):
        assert (word in text) != resolves_hosts


def test_a_share_of_0_holds_although_a_view_omits_all_other_instances():
    linked = orders()
    linked.add(*(at("lab", "orders", number, group_id="stable", **HOST_NAME) for number in (1, 2)))
    set_canary(linked, 10)
    assert envoy(linked) == {NEXT: 1}
    set_canary(linked, 0)
    assert envoy(linked) == {}


@pytest.mark.parametrize("view", [a_records, java, java_list, eureka])
def test_a_view_without_weights_hides_a_share_of_0_while_another_group_serves(view):
    linked = orders()
    for percent, expected in ((0, {STABLE_1, STABLE_2}), (10, {STABLE_1, STABLE_2, NEXT}), (0, {STABLE_1, STABLE_2})):
        set_canary(linked, percent)
        assert view(linked) == expected
    linked.remove(at("lab", "orders", 1), at("lab", "orders", 2))
    assert view(linked) == {NEXT}


@pytest.mark.parametrize("view", [traefik, envoy, consul])
def test_a_request_chooses_another_rule_or_none(view):
    linked = orders()
    set_canary(linked, 0)
    operate(
        linked, "set", rule="Colors", groups=[{"group_id": "stable", "weight": 2}, {"group_id": "next", "weight": 3}]
    )
    assert view(linked) == {STABLE_1: 1, STABLE_2: 1}
    assert view(linked, "rule=COLORS") == {STABLE_1: 1, STABLE_2: 1, NEXT: 3}
    assert view(linked, "rule=none") == {STABLE_1: 1, STABLE_2: 1, NEXT: 1}
    assert view(linked) == view(linked, "rule=unknown") == {STABLE_1: 1, STABLE_2: 1}


@pytest.mark.parametrize("view", [snake_service, snake_region, snake_lookup, snake_list])
def test_a_snake_case_lookup_hides_a_share_of_0_only_on_request(view):
    linked, everything = orders(), {STABLE_1, STABLE_2, NEXT}
    assert view(linked) == everything
    for percent, expected in ((0, {STABLE_1, STABLE_2}), (10, everything), (100, {NEXT})):
        set_canary(linked, percent)
        assert view(linked) == view(linked, "rule=Canary") == view(linked, "rule=colors") == expected
        assert view(linked, "") == view(linked, "rule=none") == everything


def test_an_empty_rule_name_is_refused():
    response = orders().api.get("/api/discovery/traefik?rule=")
    assert (response.status_code, "rule: must" in response.text) == (400, True)


def test_monitoring_and_a_lookup_without_a_rule_see_a_canary_without_a_share():
    linked = orders()
    set_canary(linked, 0)
    assert len(linked.api.get("/api/discovery/prometheus").json()) == 3
    assert java(linked, "rule=none") == {STABLE_1, STABLE_2, NEXT}
    assert java(linked, x_artemis_timeout_ms="1000") == java(linked) == {STABLE_1, STABLE_2}
    reasons = linked.api.get("/api/why?service=orders").json()["reasons"]
    assert [each["instance_id"] for each in reasons if each["code"] == "no-share"] == ["db-3"]


def test_the_python_client_sees_a_canary_without_a_share():
    linked = orders()
    set_canary(linked, 0)

    def send(request):
        headers = {**request.headers, "accept-encoding": "identity"}
        response = linked.api.send(
            request.method, request.url.raw_path.decode(), content=request.content, headers=headers
        )
        return httpx.Response(response.status_code, headers=response.headers, content=response.content)

    def ips(service):
        return {each.ip for each in service.instances}

    with ArtemisClient(["http://node.test"], transport=httpx.MockTransport(send)) as client:
        found = [client.lookup("orders", rule=None), *client.services().services]
        for names in (["orders"], None):
            found += next(iter(client.watch(names))).services
        assert list(map(ips, found)) == [{STABLE_1, STABLE_2, NEXT}] * 4
        assert ips(client.lookup("orders")) == {STABLE_1, STABLE_2}


@pytest.mark.slow
def test_a_lookup_of_one_instance_follows_the_share():
    linked = orders()

    def picks():
        body = {"discovery_config": {"service_id": "orders", "region_id": "lab"}, "strategy": "round-robin"}
        return Counter(linked.api.post("/api/discovery/lookup", body).json()["instance"]["ip"] for _ in range(60))

    set_canary(linked, 0)
    assert picks().keys() == {STABLE_1, STABLE_2}
    set_canary(linked, 100)
    assert picks().keys() == {NEXT}


def test_the_delta_of_eureka_has_the_instances_whose_share_has_changed(monkeypatch):
    monkeypatch.setattr(eureka_routes, "DELTA_CACHE_S", 0)
    linked = orders()
    set_canary(linked, 0)
    assert eureka(linked, "apps/delta") == {STABLE_1, STABLE_2}
    linked.wait(200_000)
    linked.remove(at("lab", "orders", 1), at("lab", "orders", 2))
    assert NEXT in eureka(linked, "apps/delta")
    linked.add(at("lab", "orders", 1, group_id="stable"))
    linked.wait(200_000)
    operate(linked, "delete", rule="canary")
    assert eureka(linked, "apps/delta") == {STABLE_1, NEXT}


def test_the_delta_of_java_clients_reloads_a_canary_instead_of_adding_to_it():
    linked = orders()
    set_canary(linked, 0)
    before = linked.revision
    linked.add(at("lab", "orders", 4, group_id="next"))
    delta = linked.api.post("/artemis/api/discovery/services-delta.json", {"version": before}).json()["delta"]
    assert [each["changeType"] for each in delta["orders"]] == ["reload"]


@pytest.mark.parametrize(
    ("name", "tags", "services"),
    [
        ("shop.orders_v2", (), ["shop-orders-v2"]),
        ("orders", ("traefik.http.services.web.loadBalancer.server.port=81",), ["web"]),
        ("orders", ("traefik.http.services.web.loadbalancer.server.weight=5",), ["web"]),
        ("orders", ("traefik.tcp.routers.db.rule=HostSNI(`*`)",), []),
        ("orders", ("traefik.consulcatalog.canary=true",), []),
    ],
)
def test_the_weight_tag_names_the_services_that_traefik_derives(name, tags, services):
    weights = [tag for tag in with_share(Service("i", name, tags), Share(9, 0.45)).tags if ".weight=" in tag]
    assert weights == [f"traefik.http.services.{each}.loadbalancer.server.weight=9" for each in services]


def test_failover_is_not_guessed_from_ids_or_region_labels():
    linked = orders()
    linked.add(at("lab", "orders", 4, group_id="other").replace(instance_id="123@lab"))
    linked.batch("eu", put(at("eu", "orders", group_id="other").replace(region_id="eu-west-1")))
    linked.policy("orders", "eu", min_up=5)
    operate(
        linked, "set", rule="canary", groups=[{"group_id": "stable", "weight": 3}, {"group_id": "next", "weight": 1}]
    )
    assert traefik(linked) == {STABLE_1: 1, STABLE_2: 1, "10.2.0.1": 1, NEXT: 1}
    (rule,) = linked.api.get("/api/traffic").json()["rules"]
    assert sum(each["available"] for each in rule["groups"]) == 4


def test_the_standby_regions_of_envoy_follow_the_rule():
    linked = orders()
    linked.add(at("eu", "orders", 1), at("eu", "orders", 2, group_id="next"))
    linked.policy("orders", "eu")
    set_canary(linked, 10)
    assert envoy(linked) == {STABLE_1: 9, STABLE_2: 9, NEXT: 2, "10.2.0.1": 9, "10.2.0.2": 1}
    set_canary(linked, 0)
    assert envoy(linked).keys() == {STABLE_1, STABLE_2, "10.2.0.1"}
    assert len(envoy(linked, "rule=none")) == 5


def test_why_tells_an_own_weight_of_0_from_a_share_of_0():
    linked = orders()
    linked.add(at("lab", "orders", 4, group_id="next", metadata={"weight": "0"}))
    set_canary(linked, 10)
    (reason,) = linked.api.get("/api/why?service=orders&instance=db-4").json()["reasons"]
    assert (reason["code"], "metadata has a weight of 0" in reason["text"]) == ("no-share", True)


def test_a_first_rule_for_a_service_without_own_instances_names_the_cause():
    linked = LinkedNode("eu")
    linked.add(at("eu", "orders"))
    linked.policy("orders", "eu")
    body = {"service_id": "orders", "rule": "canary", "by": "ann", "reason": "test"}
    response = linked.api.post("/api/rules/set", {**body, "canary": {"group_id": "next", "percent": 10}})
    assert "only instances of other regions" in response.text


def picked_by_the_node(linked, query=""):
    body = {"discovery_config": {"service_id": "orders", "region_id": "lab"}, "strategy": "round-robin"}
    return {linked.api.post(f"/api/discovery/lookup?{query}", body).json()["instance"]["ip"] for _ in range(4)}


def weighted(number, weight, group="stable", **metadata):
    return at("lab", "orders", number, group_id=group, metadata={"weight": weight, **metadata})


def receivers(running, stable_only):
    """The addresses that get requests: the first of these tiers that has a serving instance."""
    serving = [each for each in running if each.status == "up"]
    tier = [each for each in serving if int(each.metadata["weight"])] or serving
    if stable_only:
        tier = [each for each in tier if each.group_id == "stable"] or tier
    return {each.ip for each in tier}


REGISTRATIONS = st.tuples(
    st.integers(1, 3), st.sampled_from(["0", "00", "1", "05"]), st.sampled_from(["stable", "next"])
)


def test_a_weight_of_0_is_the_last_resort_in_every_view():
    assert_receivers([((1, "0", "stable"), "up"), ((2, "1", "next"), "up"), ((2, "1", "next"), "gone")], has_rule=False)


@pytest.mark.slow
@settings(max_examples=examples(30), deadline=None)
@given(st.lists(st.tuples(REGISTRATIONS, st.sampled_from(["up", "up", "down", "gone"])), max_size=6), st.booleans())
def test_no_view_serves_a_weight_or_share_of_0_while_another_instance_can(steps, has_rule):
    assert_receivers(steps, has_rule)


def assert_receivers(steps, has_rule):
    """Register or remove instances, and compare all views with ``receivers`` after each step."""
    linked, running, eureka_cache = LinkedNode(), {}, {}
    if has_rule:
        groups = [{"group_id": name, "zone_id": "z1", "weight": size} for name, size in (("stable", 1), ("next", 0))]
        linked.add(weighted(1, "1"))
        operate(linked, "set", rule="canary", groups=groups)
        linked.remove(weighted(1, "1"))
    for (number, weight, group), status in steps:
        linked.wait(200_000)  # so that the delta has only the next change
        if status == "gone":
            linked.remove(weighted(number, weight))
            running.pop(number, None)
        else:
            running[number] = weighted(number, weight, group).replace(status=status)
            linked.add(running[number])

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(eureka_routes, "DELTA_CACHE_S", 0)
            delta = linked.api.get("/eureka/apps/delta", accept="application/json").json()["applications"]
        for each in (each for app in delta["application"] for each in app["instance"]):
            eureka_cache[each["ipAddr"]] = each["status"] == "UP" and each["actionType"] != "DELETED"
        expected = receivers(running.values(), has_rule)
        assert {ip for ip, is_up in eureka_cache.items() if is_up} == eureka(linked) == expected
        if not expected:
            continue
        down = {each.ip for each in running.values() if each.status == "down"}
        for view in (traefik, envoy, consul, haproxy, a_records):
            assert set(view(linked)) == expected, view
        for view in (java, java_list, snake_service, snake_region, snake_lookup, snake_list):
            assert view(linked) - down == expected, view
        assert picked_by_the_node(linked) <= expected
        for view in (picked_by_the_node, traefik, envoy, consul):
            assert set(view(linked, "rule=none")) == receivers(running.values(), stable_only=False), view
        everything = {each.ip for each in running.values()}
        assert java(linked, "rule=none") == snake_service(linked, "") | down == everything
        assert len(linked.api.get("/api/discovery/prometheus").json()) == len(everything - down)


def test_a_weight_of_0_changes_nothing_for_the_other_instances():
    linked = LinkedNode()
    linked.add(weighted(1, "10"), weighted(2, "20"))
    before = consul_services(linked, ""), traefik(linked), haproxy(linked), picked_by_the_node(linked)
    linked.add(weighted(3, "0"))
    assert (consul_services(linked, ""), traefik(linked), haproxy(linked), picked_by_the_node(linked)) == before


@pytest.mark.parametrize("weight", ["1", "0"])
def test_a_query_for_the_primary_ignores_shares(weight):
    linked = orders()
    linked.add(weighted(3, weight, "next", tags="Primary,blue"))
    set_canary(linked, 0)
    assert {each.address for each in ask(linked, "A", "primary.orders")} == {NEXT}
    assert [each.weight > 0 for each in ask(linked, "SRV", "primary.orders")] == [True]
    for view in (consul, traefik):
        assert view(linked, "tag=primary") == {NEXT: 1}
    for view in (java, snake_service, snake_list, picked_by_the_node):
        assert view(linked, "tag=PRIMARY&rule=canary") == {NEXT}
    # Other queries still leave it out, and share no cached response with those.
    assert consul(linked, "tag=blue") == {}
    assert java(linked, "tag=blue") == set()
    assert a_records(linked) == set(consul(linked)) == java(linked) == {STABLE_1, STABLE_2}
