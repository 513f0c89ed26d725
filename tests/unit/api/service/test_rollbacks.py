"""A group that was rolled back returns only on request, and a change that discards staged weights says so."""

from __future__ import annotations

import random
from itertools import permutations, product

import pytest

from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.commands import LOG_FORMAT
from artemis.traffic.edits import DeleteRule, Manage, PutRule
from artemis.traffic.model import Author
from tests.support.operating import ANN, succeeded, warnings_of
from tests.support.rollouts import Orders


@pytest.fixture(autouse=True, params=["stored", pytest.param("held", marks=pytest.mark.slow)])
def is_held(request, monkeypatch):
    """While an upgrade is held, the operation log is the memory of a rule, and a rollback is a pull-out per zone."""
    monkeypatch.setattr(Orders, "log_format", PREVIOUS_FORMAT if request.param == "held" else LOG_FORMAT)
    return request.param == "held"


RULES = pytest.mark.parametrize("rule", ["canary", "colors"])

# Earlier weights


@RULES
@pytest.mark.parametrize("deletion", [None, "command", "java"])
def test_a_rule_rollback_never_restores_the_weights_of_a_deleted_rule(rule, deletion) -> None:
    orders = Orders(rule, stable="ab", next="ab")
    orders.do("set next 10", "set next 100")
    if deletion == "command":
        orders.do("delete")
    elif deletion == "java":
        orders.commit(Manage((DeleteRule("orders", rule),), Author("bob", "token", "tidy")))
    orders.do("set next 20")
    if deletion is None:
        orders.do("undo")
        assert orders.shares() == {"next": 100}
        return
    option = "" if rule == "canary" else " --rule colors"
    assert orders.refusal("undo").endswith(f"artemis canary rollback orders GROUP{option}")
    orders.do("set next 30", "undo")
    assert orders.shares() == {"stable": 80, "next": 20}


def test_the_weights_of_a_rule_that_java_restores_are_its_first() -> None:
    orders, java = Orders(v1="a", v2="a"), Author("bob", "token", "edit")
    orders.do("set v2 100", "set v2 10", "delete")
    orders.commit(Manage((PutRule("orders", "canary", None, "active", "weighted-round-robin"),), java))
    assert "no earlier weights" in orders.refusal("undo")
    orders.do("set v2 30", "undo")
    assert orders.shares() == {"v1": 90, "v2": 10}


@pytest.mark.slow
@pytest.mark.parametrize("staged", [False, True])
def test_a_trimmed_log_gives_the_whole_earlier_weights_or_none(staged, is_held) -> None:
    restored = []
    for rows in range(1, 16):
        orders = Orders(v1="a", v2="a", v3="a")
        orders.do("weigh v1=50 v2=25 v3=25")
        for weights in ("v1=50 v2=40 v3=10", "v1=50 v2=10 v3=40"):
            orders.do(*([f"weigh {weights} stage", "release"] if staged else [f"weigh {weights}"]))
        orders.trim_log(rows)
        response = orders.lab.api.post("/api/rules/rollback", {"service_id": "orders", "rule": "canary", **ANN})
        if "no earlier weights" not in response.text:
            assert orders.shares() == {"v1": 50, "v2": 40, "v3": 10}, rows
            restored.append(rows)
    fewest_rows = 11 if staged else 12
    assert restored == list(range(fewest_rows if is_held else 1, 16))


# Groups that were rolled back


@RULES
@pytest.mark.parametrize("step", ["rollback v3", "set v3 0", "set V3 40"])
@pytest.mark.parametrize("since", ["nothing", "new zone", "one zone back", "rule deleted", "log trimmed"])
def test_the_rest_never_goes_to_a_group_that_was_rolled_back(rule, step, since, is_held) -> None:
    orders = Orders(rule, v1="ab", V2="ab")
    orders.do("set v2 10", "rollback v2")
    if since == "new zone":
        orders.start("v2", "c")
    elif since == "one zone back":
        one_zone = {"service_id": "orders", "zone_id": "a", "group_id": "v2"}
        if is_held:
            orders.lab.change("bring-back", group=one_zone)
        else:
            assert orders.lab.refusal("bring-back", group=one_zone).endswith("artemis bring-back orders --group v2")
    elif since == "rule deleted":
        orders.do("delete")
    elif since == "log trimmed":
        orders.trim_log()
    orders.start("v3", "ab")
    orders.do("set v3 100", step)
    assert orders.shares() == ({"v1": 60, "v3": 40} if "40" in step else {"v1": 100})
    zones = {"new zone": "abc", "one zone back": "b" if is_held else "ab"}.get(since, "ab")
    assert {each for each in orders.out() if "v2" in each} == {f"v2@{zone}" for zone in zones}


@pytest.mark.slow
def test_the_rest_goes_to_a_group_that_only_has_no_share_or_was_brought_back() -> None:
    orders = Orders(v1="a", v2="a", v3="a", v4="a")
    orders.do("weigh v1=8 v2=1 v3=1", "set v2 0", "rollback v3")
    orders.lab.change("bring-back", group={"service_id": "orders", "all_zones": True, "group_id": "v3"})
    for stopped, successor in ("v1", "v3"), ("v3", "v2"):
        orders.do("set v4 100")
        orders.stop(stopped)
        orders.do("set v4 25")
        assert orders.shares() == {successor: 75, "v4": 25}


@pytest.mark.parametrize("step", ["rollback v3", "set v3 50", "set v3 50 stage"])
def test_a_change_is_refused_if_only_rolled_back_groups_could_take_the_rest(step) -> None:
    orders = Orders(v1="a", v2="a", v3="a")
    orders.do("set v2 10", "rollback v2", "promote v3")
    orders.stop("v1")
    assert orders.refusal(step).endswith("run: artemis canary set orders v2 100")
    orders.do("set v2 100", "rollback v3")
    assert (orders.shares(), orders.listed()) == ({"v2": 100}, {"v2"})


@pytest.mark.slow
@pytest.mark.parametrize("steps", [["set V2 10"], ["weigh v1=9 v2=1"], ["set v2 10 stage", "release"], ["undo"]])
def test_a_group_returns_in_all_its_zones_on_request(steps) -> None:
    orders = Orders(v1="ab", v2="ab")
    orders.do("set v2 10", "rollback v2", "rollback v2", *steps)
    assert (orders.shares(), orders.out()) == ({"v1": 90, "v2": 10}, set())
    orders.do("undo")
    assert (orders.shares(), orders.out()) == ({"v1": 100}, {"v2@a", "v2@b"})


def test_a_named_group_leaves_no_pull_out_in_a_zone_that_its_rule_has_lost() -> None:
    orders = Orders(v1="a", v2="ab")
    orders.do("set v2 10", "rollback v2", "delete")
    orders.stop("v2")
    orders.start("v2", "a")
    orders.do("set v2 10")
    assert orders.out() == set()


@RULES
def test_a_group_that_is_resumed_in_one_zone_stays_out_of_the_others(rule) -> None:
    orders = Orders(rule, v1="ab", v2="ab")
    orders.do("set v2 10", "rollback v2", "weigh v1=9 v2@a=1", "set v1 50")
    assert (orders.shares(), orders.out()) == ({"v1": 50, "v2": 50}, {"v2@b"})


@pytest.mark.slow
def test_another_rule_does_not_end_a_rollback_in_passing() -> None:
    orders = Orders("colors", v1="a", v2="a", v3="a")
    orders.do("weigh v1=2 v2=1 v3=1", "weigh v1=1 v2=2 v3=1 stage", "rollback v2 rule:canary")
    assert "'v2', which was rolled back" in orders.refusal("release")
    orders.do("set v3 50 force")
    assert (orders.shares(), orders.out()) == ({"v1": 50, "v3": 50}, {"v2@a"})
    effect = orders.do("undo")
    assert (orders.shares(), orders.out()) == ({"v1": 66.7, "v3": 33.3}, {"v2@a"})
    assert [each["code"] for each in effect["warnings"]] == ["still-out"]


@pytest.mark.slow
def test_undoing_another_change_leaves_a_rolled_back_group_out() -> None:
    orders = Orders(v1="a", v2="a")
    orders.do("set v2 10")
    orders.start("v3", "a")
    orders.do("set v3 100", "rollback v2", "undo")
    assert (orders.shares(), orders.out()) == ({"v1": 100}, {"v2@a"})
    orders.do("promote v3", "rollback v1")
    assert "artemis canary set orders v1 100" in orders.refusal("undo")


@pytest.mark.slow
def test_deleting_the_rule_keeps_a_rolled_back_group_out_of_its_new_zone() -> None:
    orders = Orders(v1="a", v2="a")
    orders.do("set v2 10", "rollback v2")
    orders.start("v2", "b")
    orders.do("delete")
    assert orders.listed() == {"v1"}


@pytest.mark.slow
def test_a_group_can_be_rolled_back_without_the_canary_rule_but_not_through_a_mistyped_one() -> None:
    orders = Orders(v1="a", v2="a")
    assert "no route rule named 'canry'" in orders.refusal("rollback v2 rule:canry")
    orders.do("rollback v2")
    assert (orders.shares(), orders.listed()) == ({"v1": 100}, {"v1"})


def test_the_retry_of_a_change_is_not_refused_for_what_has_happened_since() -> None:
    orders = Orders(v1="a", v2="a")
    body = {"service_id": "orders", "rule": "canary", "canary": {"group_id": "v2", "percent": 10}, **ANN}
    succeeded(orders.lab.api.post("/api/rules/set", body, x_artemis_request_id="first"))
    orders.do("set v2 50 stage")
    succeeded(orders.lab.api.post("/api/rules/set", body, x_artemis_request_id="first"))
    orders.do("release")
    assert orders.shares() == {"v1": 50, "v2": 50}


# Staged weights


def with_staged_weights():
    orders = Orders(v1="ab", v2="ab")
    orders.do("set v2 5", "set v2 10", "set v2 50 stage")
    return orders


@pytest.mark.parametrize(
    "step", ["set v2 20", "set v2 10", "set v2 2", "weigh v1=1 v2=3 v3=0", "promote v1", "rollback v2", "undo"]
)
def test_a_change_reports_the_staged_weights_that_it_discards(step) -> None:
    orders = with_staged_weights()
    assert ("replaced", "This discards the staged weights of the rule: v2 50%, v1 50%.") in warnings_of(orders.do(step))
    assert [each["code"] for each in orders.do("release")["warnings"]] == ["unchanged"]


@pytest.mark.parametrize("step", ["set v2 50", "set v2 50 stage"])
def test_repeating_the_staged_weights_discards_nothing(step) -> None:
    orders = with_staged_weights()
    assert orders.do(step)["warnings"] == []


# Promotion


@pytest.mark.slow
@RULES
def test_a_promotion_keeps_the_rule_and_ends_only_the_rollbacks_of_groups_without_instances(rule) -> None:
    orders = Orders(rule, v1="ab", v2="ab", v3="ab", v4="ab")
    orders.do("set v4 10", "rollback v2", "rollback v3")
    orders.lab.change("pull-out", group={"service_id": "orders", "zone_id": "a", "group_id": "v2"})
    for group in ("v2", "v3"):
        orders.stop(group)
    orders.start("v3", "b")
    orders.do("promote V4")
    assert (orders.shares(), orders.out()) == ({"v4": 100}, {"v2@a", "v3@a", "v3@b"})
    orders.start("v2", "b")
    assert (orders.shares(), orders.listed()) == ({"v4": 100}, {"v1", "v2", "v4"})


def test_a_promotion_of_a_group_without_an_available_instance_takes_force() -> None:
    orders = Orders(stable="a", next="a")
    assert orders.refusal("promote nxet").endswith(
        "'next'? Nothing was changed. To promote it anyway, set force to true"
    )
    orders.lab.change("pull-out", instance={"service_id": "orders", "instance_id": "next-a"})
    assert "has no available instance" in orders.refusal("promote next")
    assert [each["code"] for each in orders.do("promote next force")["warnings"]] == ["empty-group", "empty-group"]


# Three releases


@pytest.mark.parametrize("step", ["rollback v2", "set v2 0"])
@pytest.mark.parametrize("before", [("promote v1", "set v2 10"), ("promote v0", "promote v1"), ("weigh v1=0 v2=1",)])
def test_requests_return_to_the_last_release_and_not_to_the_next(before, step) -> None:
    orders = Orders(v0="ab", v1="ab", v2="ab")
    orders.do(*before)
    if len(before) > 1:
        orders.do("promote v2")
    orders.start("v3", "ab")
    orders.do(step)
    assert orders.shares() == {"v1": 100}


def test_requests_go_to_a_release_without_a_history_only_if_no_other_runs() -> None:
    orders = Orders(v1="a", v2="a")
    orders.do("promote v1", "promote v2")
    orders.stop("v1")
    assert "artemis pull-out orders --group v2" in orders.refusal("rollback v2")
    orders.start("v3", "a")
    orders.do("rollback v2")
    assert orders.shares() == {"v3": 100}


@pytest.mark.slow
def test_a_forgotten_rollback_does_not_return_with_the_next_one() -> None:
    orders = Orders(v1="a", v2="a", v3="a")
    orders.do("promote v1", "set v2 10", "rollback v2")
    orders.stop("v2")
    orders.do("promote v3")
    orders.start("v2", "a")
    orders.do("rollback v3")
    assert orders.shares() == {"v1": 100}


class Model:
    """The percentage of each group by the manual. All groups have the same number of instances."""

    def __init__(self):
        self.running = {"v0"}
        self.shares = {"v0": 100}
        self.earlier = []
        self.rolled_back = set()

    def step(self, verb, group, percent=None):
        """Make a change, or return False if it must be refused."""
        percent = {"rollback": 0, "promote": 100}.get(verb, percent)
        others = {name: share for name, share in self.shares.items() if name != group}
        usable = self.running - self.rolled_back - {group}
        for shares in reversed(self.earlier):
            others = others or {name: share for name, share in shares.items() if name in usable}
        others = others or dict.fromkeys(usable, 1)
        self.earlier.append(self.shares)
        if not others and percent < 100:
            return False
        rest = {name: (100 - percent) * share / sum(others.values()) for name, share in others.items()}
        self.shares = {name: share for name, share in (rest | {group: percent}).items() if share}
        if verb == "rollback":
            self.rolled_back.add(group)
        elif percent:
            self.rolled_back.discard(group)
        if verb == "promote":
            self.rolled_back &= self.running
        return True


def check_releases(orders_of_steps, percent, stops, rule="canary"):
    """Run the releases v1 to v3. ``stops`` selects the groups without a share that stop after each."""
    orders, model = Orders(rule, v0="ab"), Model()
    orders.do("promote v0")
    for number, verbs in enumerate(orders_of_steps, 1):
        orders.start(group := f"v{number}", "ab")
        model.running.add(group)
        for verb in verbs:
            step = f"set {group} {percent}" if verb == "set" else f"{verb} {group}"
            if model.step(verb, group, percent):
                orders.do(step)
            else:
                assert "to take the rest" in orders.refusal(step)
            assert orders.shares() == model.shares, (orders_of_steps, step)
            assert orders.out() == {f"{name}@{zone}" for name in model.rolled_back for zone in "ab"}
            assert orders.listed() == model.running - model.rolled_back
        idle = model.running - model.shares.keys()
        for name in {"none": set(), "old": idle - model.rolled_back, "all": idle}[stops[number - 1]]:
            orders.stop(name)
            model.running.remove(name)


STEP_ORDERS = list(permutations(("set", "rollback", "promote")))
STOPS = ("none", "old", "all")


@pytest.mark.ci_sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("first", STEP_ORDERS, ids="-".join)
def test_three_releases_in_every_order_follow_the_model(first) -> None:
    chance = random.Random(STEP_ORDERS.index(first))
    for later in product(STEP_ORDERS, repeat=2):
        check_releases([first, *later], 10, chance.choices(STOPS, k=3))


@pytest.mark.slow
@pytest.mark.ci_sample(3)
@pytest.mark.parametrize("seed", range(6))
def test_three_releases_with_repeated_and_omitted_steps_follow_the_model(seed) -> None:
    chance = random.Random(seed)
    for rule in ("canary", "colors"):
        steps = [chance.choices(STEP_ORDERS[0], k=chance.randint(1, 4)) for _ in range(3)]
        check_releases(steps, chance.choice([0, 10, 100]), chance.choices(STOPS, k=3), rule)
