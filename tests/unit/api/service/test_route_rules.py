"""Route rules are created, reweighted, released and rolled back atomically, and report the shares that callers get."""

from __future__ import annotations

import asyncio
import json

import pytest

from artemis.traffic.edits import Manage, PutGroup, PutLink, PutRule, ReleaseLink
from artemis.traffic.model import Author, GroupKey
from tests.support.operating import ANN, Lab, member, warnings_of

RULE = {"service_id": "orders", "rule": "canary"}


def lab_of(**zones_by_group):
    """One instance for each letter, which names its zone."""
    return Lab(
        *(
            member(f"{group}-{number}", group_id=group, zone_id=zone)
            for group, zones in zones_by_group.items()
            for number, zone in enumerate(zones)
        )
    )


def groups(**weights):
    return [{"group_id": name, "weight": weight} for name, weight in weights.items()]


def canary(percent, name="next"):
    return {"group_id": name, "percent": percent}


def served_shares(lab):
    """The percentage of each group that follows from a lookup, where callers skip groups without instances."""
    service = lab.service()
    places = (("orders", each.get("region_id"), each["zone_id"], each["group_id"]) for each in service["instances"])
    present = {"/".join(filter(None, place)) for place in places}
    usable = [each for each in service["route_rules"][0]["groups"] if each["group_key"] in present]
    shares = {}
    for each in usable:
        name = each["group_key"].rpartition("/")[2]
        shares[name] = shares.get(name, 0) + 100 * each["weight"] / sum(one["weight"] for one in usable)
    return pytest.approx(shares, abs=0.05)


@pytest.mark.parametrize(("stable", "new"), [("a", "a"), ("aabc", "a"), ("abc", "cd"), ("a" * 97 + "b", "abb")])
@pytest.mark.parametrize("wanted", [{"canary": canary(10)}, {"groups": groups(stable=9, next=1)}])
def test_a_share_holds_for_the_service_however_its_groups_are_spread_over_zones(stable, new, wanted) -> None:
    lab = lab_of(stable=stable, next=new)
    effect = lab.change("rules/set", **RULE, **wanted)
    assert (effect["summary"], effect["warnings"]) == ("stable 90%, next 10%", [])
    assert served_shares(lab) == {"stable": 90, "next": 10}


@pytest.mark.slow
def test_a_canary_that_has_not_started_gets_its_share_when_it_does() -> None:
    lab = lab_of(stable="a")
    assert "is in group 'next'" in lab.refusal("rules/set", **RULE, canary=canary(10), strict=True)
    effect = lab.change("rules/set", **RULE, canary=canary(10))
    assert (effect["summary"], effect["warnings"][0]["code"]) == ("stable 100%, next 0%", "no-match")
    assert lab.change("rules/set", **RULE, canary=canary(10))["warnings"][0]["code"] == "empty-group"
    lab.register(member("n", group_id="next"))
    assert served_shares(lab) == {"stable": 90, "next": 10}


def reported_shares(lab):
    shares = {}
    for each in lab.get("traffic")["rules"][0]["groups"]:
        shares[each["group_id"]] = shares.get(each["group_id"], 0) + 100 * each["effective_share"]
    return shares


@pytest.mark.slow
def test_a_canary_keeps_its_share_when_groups_gain_and_lose_zones() -> None:
    lab = lab_of(stable="ab", next="a")
    lab.change("pull-out", zone={"service_id": "orders", "zone_id": "b"})
    lab.change("rules/set", **RULE, canary=canary(10))
    for step in (
        lambda: lab.change("bring-back", zone={"service_id": "orders", "zone_id": "b"}),
        lambda: lab.register(*(member(name, group_id="next", zone_id="c") for name in "xyz")),
        lambda: lab.register(member("s", group_id="stable", zone_id="d", region_id=None)),
        lambda: lab.change("pull-out", zone={"service_id": "orders", "zone_id": "a"}),
    ):
        step()
        assert served_shares(lab) == reported_shares(lab) == pytest.approx({"stable": 90, "next": 10})
    rows = lab.get("traffic")["rules"][0]["groups"]
    assert [(each["zone_id"], each["available"], each["effective_share"]) for each in rows if each["available"]] == [
        ("b", 1, 0.45),
        ("c", 3, 0.1),
        ("d", 1, 0.45),
    ]
    ((code, _),) = warnings_of(lab.change("pull-out", zone={"service_id": "orders", "zone_id": "c"}))
    assert code == "empty-group"


def test_a_canary_that_version_0_3_0_stored_while_a_zone_was_drained_keeps_its_share() -> None:
    lab = lab_of(stable="ab", next="c")
    edits = [PutRule("orders", "canary", None, "active", "weighted-round-robin")]
    for zone, name, weight in (("a", "next", 10), ("a", "stable", 90), ("b", "stable", 90)):
        key = GroupKey("orders", "lab", zone, name)
        edits += [PutGroup(key, "", None, "active"), PutLink("canary", key, weight), ReleaseLink("canary", key)]
    asyncio.run(lab.cluster["n1"].propose(Manage(tuple(edits), Author("ann")), timeout_ms=1_000))
    assert served_shares(lab) == reported_shares(lab) == pytest.approx({"stable": 90, "next": 10})


def test_explicit_weights_of_the_canary_rule_are_not_mistaken_for_those_of_a_drained_zone() -> None:
    lab = lab_of(stable="ab", next="a")
    assert lab.change("rules/set", **RULE, groups=groups(stable=100, next=50))["summary"] == "stable 66.7%, next 33.3%"


def test_the_canary_rule_can_exclude_zones_but_not_weigh_them() -> None:
    lab = lab_of(stable="a", next="ab")
    in_a, in_b = ({"group_id": "next", "zone_id": zone, "weight": 10} for zone in "ab")
    effect = lab.change("rules/set", **RULE, groups=[*groups(stable=90), in_a])
    assert [each["effective_share"] for each in effect["rule"]["groups"]] == [0.9, 0.1, 0]
    effect = lab.change("rules/set", **RULE, groups=[*groups(stable=80), in_a, in_b])
    assert [each["code"] for each in effect["warnings"]] == ["pooled"]


@pytest.mark.slow
def test_the_history_of_a_canary_shows_shares() -> None:
    lab = lab_of(stable="abc", next="abc", old="a")
    lab.change("rules/set", **RULE, groups=groups(stable=3, old=1))
    lab.change("rules/delete", **RULE)
    lab.change("pull-out", group={"service_id": "orders", "zone_id": "a", "group_id": "old"})
    lab.change("rules/set", **RULE, groups=groups(next=1, stable=9))
    lab.change("rules/set", **RULE, canary=canary(12.5), stage=True)
    events = lab.get("history?collapse=true&service=orders")["events"]
    assert [each["detail"] for each in events if "rule" in each and "detail" in each] == [
        "stable 87.5%, next 12.5%",
        "stable 90%, next 10%",
        "stable 75%, old 25%",
    ]


def test_staged_weights_change_nothing_until_their_release() -> None:
    lab = lab_of(stable="a", next="a")
    assert lab.refusal("rules/set", **RULE, groups=groups(stable=1), stage=True).startswith("stage: a new rule")
    assert lab.change("rules/set", **RULE, groups=groups(stable=1))["warnings"][0]["code"] == "unrouted"
    assert lab.change("rules/set", **RULE, canary=canary(25), stage=True)["summary"] == "stable 100%, next 0%"
    assert served_shares(lab) == {"stable": 100, "next": 0}
    assert lab.change("release", **RULE)["summary"] == "stable 100% -> 75%, next 0% -> 25%"
    assert served_shares(lab) == {"stable": 75, "next": 25}
    assert lab.change("release", **RULE)["warnings"][0]["code"] == "unchanged"
    assert lab.change("rules/rollback", **RULE)["summary"] == "stable 75% -> 100%, next 25% -> 0%"


@pytest.mark.slow
@pytest.mark.parametrize("percent", [10, 100])
def test_a_rollback_hides_the_canary_until_it_gets_a_weight_again(percent) -> None:
    lab = lab_of(stable="ab", next="ab")
    lab.change("rules/set", **RULE, canary=canary(percent))
    effect = lab.change("rules/rollback", **RULE, group_id="next")
    assert (effect["summary"], effect["warnings"]) == (f"stable {100 - percent}% -> 100%, next {percent}% -> 0%", [])
    assert lab.served() == ["stable-0", "stable-1"]
    rollback = lab.get("history?collapse=true&service=orders")["events"]
    assert [(each["event"], each.get("instances")) for each in rollback if "rule" in each] == [
        ("rule-rolled-back", 2),
        ("rule-changed", None),
    ]
    assert {each["event"] for each in rollback if "rule" not in each} == {"registered"}
    lab.change("rules/set", **RULE, canary=canary(5))
    assert served_shares(lab) == {"stable": 95, "next": 5}


def test_a_rollback_to_instances_that_are_down_is_refused() -> None:
    lab = Lab(member("s", group_id="stable", status="down"), member("n", group_id="next"))
    assert lab.change("rules/set", **RULE, canary=canary(10))["summary"] == "next 100%, stable 0%"
    assert "no serving instances outside group 'next'" in lab.refusal("rules/rollback", **RULE, group_id="next")


@pytest.mark.slow
def test_a_rollback_without_a_group_restores_the_previous_weights() -> None:
    lab = lab_of(stable="a", next="a")
    lab.change("rules/set", **RULE, canary=canary(10))
    assert "no earlier weights" in lab.refusal("rules/rollback", **RULE)
    for percent in (30, 60, 60):
        lab.change("rules/set", **RULE, canary=canary(percent))
    lab.change("rules/set", **RULE, canary=canary(99), stage=True)
    lab.change("rules/rollback", **RULE)
    assert served_shares(lab) == {"stable": 70, "next": 30}
    assert lab.change("release", **RULE)["warnings"][0]["code"] == "unchanged"


def test_a_deleted_rule_does_not_bring_its_groups_into_a_new_one() -> None:
    lab = lab_of(stable="a", next="a")
    lab.change("rules/set", **RULE, canary=canary(10))
    assert lab.change("rules/delete", **RULE)["summary"] == "callers choose among the 2 available instances"
    assert not lab.service().get("route_rules")
    lab.change("rules/set", **RULE, groups=groups(next=1))
    assert served_shares(lab) == {"next": 100}


def test_a_retry_of_a_rollback_is_applied_once() -> None:
    lab = lab_of(stable="a", next="a")
    for percent in (10, 50):
        lab.change("rules/set", **RULE, canary=canary(percent))
    for path in ("rollback", "rollback", "delete", "delete"):
        response = lab.api.post(f"/api/rules/{path}", {**RULE, **ANN}, x_artemis_request_id=path)
        assert [each["weight"] for each in response.json()["rule"]["groups"]] == [10, 90]


def test_pulling_out_the_last_instance_of_a_weighted_group_says_where_its_share_goes() -> None:
    lab = lab_of(stable="a", next="a")
    lab.change("rules/set", **RULE, canary=canary(10))
    ((code, text),) = warnings_of(lab.change("pull-out", machine={"ip": "stable-0.test"}))
    assert (code, text.startswith("Group 'stable' of rule 'canary' of 'orders' loses")) == ("empty-group", True)
    shown = {
        each["group_id"]: (each["share"], each["effective_share"]) for each in lab.get("traffic")["rules"][0]["groups"]
    }
    assert shown == {"stable": (0.9, 0), "next": (0.1, 1)}


@pytest.mark.parametrize(
    ("path", "body", "message"),
    [
        ("rules/set", {"groups": groups(next=50)}, "'stable' in zone 'a' has a weight now; give it a new one, or 0"),
        ("rules/set", {"groups": groups(stable=0, next=0)}, "at least one weight must be above 0"),
        ("rules/set", {"groups": groups(stable=1, Stable=2)}, "'Stable' is named twice"),
        ("rules/set", {"groups": groups(stable=10_001)}, "<= 10000"),
        ("rules/set", {"groups": [{"group_id": "a", "wieght": 1}]}, "the fields are group_id, weight, zone_id"),
        ("rules/set", {"canary": canary(101)}, "<= 100.0"),
        ("rules/set", {}, "must have either groups or canary"),
        ("rules/set", {"canary": canary(1), "service_id": "order"}, "Did you mean 'orders'?"),
        (
            "rules/set",
            {"canary": canary(1, "nxet"), "strict": True},
            "Nothing was changed. To accept a name that matches nothing, set strict to false",
        ),
        ("rules/rollback", {"group_id": "nxet"}, "Did you mean 'next'?"),
        ("rules/delete", {"rule": "canray"}, "Did you mean 'canary'?"),
        ("release", {"service_id": "order"}, "Did you mean 'orders'?"),
    ],
)
def test_a_mistake_changes_nothing_and_is_explained(path, body, message) -> None:
    lab = lab_of(stable="a", next="a")
    lab.change("rules/set", **RULE, canary=canary(10))
    assert lab.refusal(path, **{**RULE, **body}).endswith(message)


def before_next_proposal(lab, path, body):
    """Let another client's request at the other node overtake the next write of ``lab.api``."""
    node, propose = lab.cluster["n1"], lab.cluster["n1"].propose

    async def overtaken(command, **options):
        node.propose = propose
        headers = {"content-type": "application/json"}
        response = await lab.other_api.sending("POST", path, content=json.dumps(body).encode(), headers=headers)
        assert '"success"' in response.text
        return await propose(command, **options)

    node.propose = overtaken


def test_two_concurrent_changes_of_a_rule_are_not_merged() -> None:
    lab = lab_of(stable="a", next="a", third="a")
    lab.change("rules/set", **RULE, groups=groups(stable=1))
    before_next_proposal(lab, "/api/rules/set", {**RULE, **ANN, "groups": groups(stable=1, third=1)})
    effect = lab.api.post("/api/rules/set", {**RULE, **ANN, "canary": canary(10)}).json()
    assert effect["response_status"]["status"] == "success"
    assert served_shares(lab) == {"stable": 45, "third": 45, "next": 10}


def test_a_delete_by_value_spares_a_tag_that_has_changed_in_between() -> None:
    lab = lab_of(stable="a")
    lab.change("rules/set", **RULE, groups=groups(stable=1))

    def tagged(value):
        return {"groupTagsList": [{"groupId": 1, "tags": {"owner": value}}]}

    lab.api.post("/api/management/group/insert-group-tags.json", tagged("ann"))
    before_next_proposal(lab, "/api/management/group/update-group-tags.json", tagged("bob"))
    response = lab.api.post("/api/management/group/delete-group-tags.json", {"groupId": 1, "value": "ann"})
    assert response.json()["responseStatus"]["status"] == "success"
    (group,) = lab.cluster["n1"].registry.traffic.routing.groups.values()
    assert group.tags == {"owner": "bob"}


@pytest.mark.parametrize("rule", ["canary", "colors"])
def test_the_history_never_shows_the_weights_of_a_whole_rule(rule) -> None:
    lab, named = lab_of(stable="ab", next="ab"), {"service_id": "orders", "rule": rule}
    lab.change("rules/set", **named, groups=groups(stable=3, next=1))
    lab.change("rules/rollback", **named, group_id="next")
    lab.change("rules/set", **named, canary=canary(10))
    lab.change("rules/rollback", **named)
    events = lab.get("history?collapse=true&service=orders")["events"]
    assert sorted(each["detail"] for each in events if "rule" in each) == [
        *["stable 100%, next 0%"] * 2,
        "stable 75%, next 25%",
        "stable 90%, next 10%",
    ]


def test_the_history_of_a_canary_in_a_drained_zone_shows_its_share() -> None:
    lab = lab_of(stable="ab", next="ab")
    lab.change("pull-out", group={"service_id": "orders", "zone_id": "b", "group_id": "next"})
    lab.change("rules/set", **RULE, canary=canary(10))
    events = lab.get("history?collapse=true&service=orders")["events"]
    assert [each["detail"] for each in events if "rule" in each] == ["stable 90%, next 10%"]
