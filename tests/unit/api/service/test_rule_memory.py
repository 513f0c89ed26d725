"""A rule keeps its shares, its past and its rollbacks while groups change zones and the operation log is trimmed."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.model import Instance
from artemis.traffic.model import GroupKey
from artemis.traffic.routes import Route, RoutedGroup
from artemis.traffic.zone_shares import ZoneShares
from tests.support.operating import ANN, member, succeeded
from tests.support.rollouts import Orders

RULES = pytest.mark.parametrize("rule", ["canary", "colors"])
V1 = {"service_id": "orders", "group_id": "v1"}
JAVA = {"operatorId": "bob", "token": "token", "operation": "edit", "reason": "tidy"}


class HeldOrders(Orders):
    log_format = PREVIOUS_FORMAT


def zone_shares(orders):
    """The percentage of each group in each zone, for a caller that takes the weights of a lookup as they are."""
    service = orders.lab.service()
    present = {f"orders/lab/{each['zone_id']}/{each['group_id']}" for each in service["instances"]}
    (rule,) = [each for each in service["route_rules"] if each["route_id"] == orders.rule]
    weights = {each["group_key"]: each["weight"] for each in rule["groups"] if each["group_key"] in present}
    shares = {"@".join(key.split("/")[:1:-1]): 100 * weight / sum(weights.values()) for key, weight in weights.items()}
    return pytest.approx(dict(+Counter(shares)), abs=0.1)


def java(orders, path, **body):
    response = orders.lab.api.post(f"/api/management/group/{path}.json", {**body, **JAVA})
    return response.json()


def edit_description(orders):
    rule = {"serviceId": "orders", "name": orders.rule, "status": "active", "strategy": "weighted-round-robin"}
    edited = java(orders, "update-route-rules", routeRules=[{**rule, "description": "new"}])
    assert edited["responseStatus"]["status"] == "success"


# Zones


@RULES
@pytest.mark.parametrize("steps", [("set v2 10", "undo"), ("set v2 10 stage",), ("weigh v1@a=1 v1@b=3 v2=0 stage",)])
def test_a_zone_that_a_group_has_gained_keeps_its_requests(rule, steps) -> None:
    orders = Orders(rule, v1="a", v2="a")
    orders.do("promote v1")
    orders.start("v1", "b")
    orders.do(*steps)
    assert zone_shares(orders) == {"v1@a": 50, "v1@b": 50}


def test_a_deleted_rule_excludes_no_zone_from_the_next_one() -> None:
    orders = Orders(v1="a", v2="b")
    orders.do("set v2 10", "set v2 0", "delete")
    orders.stop("v2")
    orders.start("v2", "a")
    orders.do("set v2 10")
    orders.start("v2", "b")
    assert zone_shares(orders) == {"v1@a": 90, "v2@a": 5, "v2@b": 5}


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        (["weigh blue=9 green=1"], {"blue@b": 90, "green@a": 10}),
        (["weigh blue@a=9 green=1"], {"green@a": 100}),
        (["weigh blue@a=9 green=1", "set green 10"], {"blue@b": 90, "green@a": 10}),
        (["weigh blue@a=1 green=1", "weigh blue=9 green=1 stage"], {"green@a": 100}),
        (["weigh blue@a=1 green=1", "weigh blue=9 green=1 stage", "release"], {"blue@b": 90, "green@a": 10}),
        (["weigh blue=9 green=1", "weigh blue@a=1 green=1", "undo"], {"blue@b": 90, "green@a": 10}),
        (["weigh blue@a=1 green=1", "weigh blue=9 green=1", "undo"], {"green@a": 100}),
    ],
)
def test_only_weights_without_zones_follow_a_group_that_moves(steps, expected) -> None:
    orders = Orders("colors", blue="a", green="a")
    orders.do(*steps)
    orders.stop("blue")
    orders.start("blue", "b")
    assert zone_shares(orders) == expected
    assert orders.shares() == {name.partition("@")[0]: share for name, share in expected.items()}


def test_a_rule_of_the_previous_release_stays_by_zone_until_it_is_set_again() -> None:
    orders = HeldOrders("colors", blue="a", green="a")
    orders.do("weigh blue=9 green=1")
    orders.finish_upgrade()
    edit_description(orders)
    orders.start("blue", "b")
    assert zone_shares(orders) == {"blue@a": 90, "green@a": 10}
    orders.do("weigh blue=9 green=1")
    orders.start("blue", "c")
    assert zone_shares(orders) == {"blue@a": 30, "blue@b": 30, "blue@c": 30, "green@a": 10}


def test_weights_that_java_releases_are_by_zone_and_can_be_undone() -> None:
    orders = Orders("colors", blue="ab")
    orders.do("weigh blue=1")
    links = [{"routeRuleId": 1, "groupId": number, "unreleasedWeight": weight} for number, weight in ((1, 1), (2, 3))]
    for path in ("update-route-rule-groups", "release-route-rule-groups"):
        assert java(orders, path, routeRuleGroups=links)["responseStatus"]["status"] == "success"
    assert zone_shares(orders) == {"blue@a": 25, "blue@b": 75}
    orders.trim_log()
    orders.do("undo")
    assert zone_shares(orders) == {"blue@a": 50, "blue@b": 50}


@given(
    st.dictionaries(st.sampled_from("uvwxy"), st.integers(0, 10_000), min_size=1).filter(
        lambda each: any(each.values())
    ),
    st.lists(st.tuples(st.sampled_from("uvwxy"), st.sampled_from("abcd"), st.integers(1, 10_000)), max_size=30),
)
def test_derived_weights_have_an_exact_total_and_leave_out_no_zone(weights, running) -> None:
    groups = [RoutedGroup(GroupKey("s", "r", "a", name), weight, (), None) for name, weight in weights.items()]
    zones = ZoneShares(Route("colors", "", tuple(groups), by_name=True))
    for number, (name, zone, weight) in enumerate(running):
        zones.add(
            Instance(
                service_id="s",
                instance_id=str(number),
                region_id="r",
                zone_id=zone,
                group_id=name,
                metadata={"weight": str(weight)},
            )
        )
    derived = {(each.key.name, each.key.zone_id): each.weight for each in zones.rebalanced().groups}
    assert sum(derived.values()) in (100, 10_000)
    assert all(bool(derived.get((name, zone))) == bool(weights.get(name)) for name, zone, _ in running)


def test_a_watch_gets_a_reload_only_for_a_rule_whose_name_does_not_say_that_it_is_by_name() -> None:
    def change_types(rule, step, **headers):
        orders = Orders(rule, blue="a", green="a")
        orders.do(step)
        since = orders.lab.cluster["n1"].registry.revision
        orders.start("blue", "b")
        # A watch without reloads first, because the two must not share an encoded change.
        orders.lab.api.get(f"/api/watch?since={since}&wait=0")
        changes = orders.lab.api.get(f"/api/watch?since={since}&wait=0", **headers).json()["changes"]
        return [each["change_type"] for each in changes]

    reloads = {"x_artemis_reloads": "true"}
    assert change_types("colors", "weigh blue=9 green=1", **reloads) == ["new", "reload"]
    assert change_types("colors", "weigh blue=9 green=1") == ["new"]
    assert change_types("colors", "weigh blue@a=9 green=1", **reloads) == ["new"]
    assert change_types("canary", "weigh blue=9 green=1", **reloads) == ["new"]


# Groups without instances


@RULES
def test_a_group_without_instances_takes_the_rest_only_if_no_other_can(rule) -> None:
    orders = Orders(rule, v1="a", v2="a")
    orders.do("set v2 10")
    orders.stop("v1")
    assert "no serving instances outside group 'v2'" in orders.refusal("rollback v2")
    orders.do("set v2 20")
    orders.start("v1", "b")
    assert orders.shares() == {"v1": 80, "v2": 20}
    orders.stop("v1")
    orders.start("v3", "a")
    orders.do("set v3 10")
    assert orders.shares() == {"v2": 90, "v3": 10}


@RULES
@pytest.mark.parametrize("step", ["set 1 100", "set 1 51", "set 1 100 stage", "weigh v1=0 1=99 v2=1", "set 2 0"])
def test_a_probably_misspelled_group_takes_force(rule, step) -> None:
    orders = Orders(rule, v1="a", v2="a")
    orders.do("set v2 1")
    message = orders.refusal(step)
    assert "has no instance, and never had a share" in message
    assert message.endswith("To use that name anyway, set force to true")
    orders.do(f"{step} force")


@pytest.mark.parametrize("step", ["set v3 5", "set v3 50", "weigh v1=9 v2=0 v3=1", "set v0 100", "set v0 0"])
def test_a_small_share_in_advance_and_a_group_that_had_one_need_no_force(step) -> None:
    orders = Orders(v0="a", v1="a", v2="a")
    orders.do("promote v0", "promote v1", "set v2 1")
    orders.stop("v0")
    orders.trim_log()
    assert orders.do(step)["rule"]["name"] == "canary"


def test_a_service_without_instances_takes_any_group() -> None:
    orders = Orders(v1="a")
    orders.do("promote v1")
    orders.stop("v1")
    orders.do("set v2 100")
    orders.start("v1", "a")
    orders.start("v2", "b")
    assert orders.shares() == {"v2": 100}


# The past


@RULES
@pytest.mark.parametrize("kind", [Orders, HeldOrders])
@pytest.mark.parametrize("step", ["rollback v3", "undo"])
def test_the_past_outlives_the_log_and_an_edit_of_the_description(rule, kind, step) -> None:
    orders = kind(rule, v1="a", v2="a", v3="a")
    orders.do("promote v1", "promote v2", "promote v3")
    orders.finish_upgrade()
    edit_description(orders)
    orders.trim_log()
    orders.do(step)
    assert orders.shares() == {"v2": 100}


def test_repeating_a_share_after_a_zone_was_added_is_no_change() -> None:
    orders = Orders(v1="a", v2="a")
    orders.do("set v2 10", "set v2 30")
    orders.start("v1", "bc")
    orders.do("set v2 30", "undo")
    assert orders.shares() == {"v1": 90, "v2": 10}


def test_undoing_does_not_end_a_rollback_after_another_request_for_weights() -> None:
    orders = Orders(v1="a", v2="a")
    orders.do("set v2 10", "rollback v2", "promote v1", "undo")
    assert (orders.shares(), orders.pull_outs()) == ({"v1": 100}, {"v2@*"})


def test_undoing_does_not_roll_the_last_serving_group_back_again() -> None:
    orders = Orders(v1="a", v2="a")
    orders.do("set v2 10", "rollback v2", "set v2 10")
    orders.stop("v1")
    assert "no serving instances outside group 'v2'" in orders.refusal("undo")
    orders.start("v1", "a")
    orders.do("undo")
    assert orders.listed() == {"v1"}


# A group in all zones


def test_a_rolled_back_group_stays_out_of_a_new_zone() -> None:
    orders = Orders(v1="a", v2="a")
    orders.do("set v2 10", "rollback v2")
    orders.start("v2", "b")
    orders.stop("v1")
    assert orders.listed() == set()


def test_the_first_change_widens_a_rollback_of_the_previous_release_and_keeps_its_author() -> None:
    orders = HeldOrders(v1="a", v2="ab")
    orders.do("set v2 10", "rollback v2")
    orders.finish_upgrade()
    assert orders.pull_outs() == {"v2@a", "v2@b"}
    body = {"service_id": "orders", "rule": "canary", "group_id": "v1", "by": "bob", "reason": "later"}
    succeeded(orders.lab.api.post("/api/rules/promote", body))
    (row,) = orders.lab.get("traffic")["out"]
    assert (row["all_zones"], [(each["by"], each["reason"]) for each in row["orders"]]) == (True, [tuple(ANN.values())])
    orders.start("v2", "c")
    assert orders.listed() == {"v1"}


@pytest.mark.parametrize("kind", [Orders, HeldOrders])
@pytest.mark.parametrize("is_upgraded", [False, True])
def test_a_group_is_pulled_out_and_brought_back_in_all_zones(kind, is_upgraded) -> None:
    orders, group = kind(v1="ab", v2="a"), {**V1, "all_zones": True}
    orders.lab.register(member("zoneless", group_id="v1", zone_id=""))
    response = orders.lab.api.post("/api/pull-out", {"group": group, "min_available": 2, **ANN})
    assert response.json()["remaining"] == {"orders": 1}
    assert orders.lab.change("pull-out", group=group, min_available=1)["summary"] == "3 of 4 instances of orders"
    assert orders.listed() == {"v2"}
    if is_upgraded:
        orders.finish_upgrade()
    effect = orders.lab.change("bring-back", group=group)
    assert (effect["summary"], effect["warnings"]) == ("3 of 4 instances of orders", [])
    assert orders.lab.get("traffic")["out"] == []


def test_an_empty_zone_means_no_zone_and_a_missing_one_is_an_error() -> None:
    orders = Orders(v1="a")
    orders.lab.register(member("zoneless", group_id="v1", zone_id=""))
    orders.lab.change("pull-out", group={**V1, "zone_id": ""})
    assert orders.lab.served() == ["v1-a"]
    for fields in ({}, {"zone_id": "a", "all_zones": True}):
        assert "either zone_id, or all_zones" in orders.lab.refusal("pull-out", group={**V1, **fields})


def test_javas_api_shows_a_rollback_in_each_zone_and_cannot_end_it_in_one() -> None:
    orders = Orders(v1="a", v2="ab")
    orders.do("set v2 10", "rollback v2")
    listed = java(orders, "get-all-group-operations")["allGroupOperations"]
    assert [each["operations"] for each in listed] == [["rollback"]] * 2
    ended = java(orders, "operate-group-operations", groupOperationsList=listed[:1], operationComplete=True)
    assert ended["responseStatus"]["message"].endswith("artemis bring-back orders --group v2")
    logs = orders.lab.api.post("/api/management/log/group-operation-logs.json", {}).json()["logs"]
    assert [each["operation"] for each in logs] == ["rollback"]


def test_the_inventory_says_which_instances_only_a_rollback_keeps_out() -> None:
    orders = Orders(v1="a", v2="abc")
    orders.do("set v2 10", "rollback v2")
    orders.lab.register(member("v2-b", group_id="v2", zone_id="b", status="down"))
    orders.lab.change("pull-out", instance={"service_id": "orders", "instance_id": "v2-c"})
    rows = orders.lab.get("instances?service=orders")["instances"]
    assert [each["instance_id"] for each in rows if each.get("only_rolled_back")] == ["v2-a"]
