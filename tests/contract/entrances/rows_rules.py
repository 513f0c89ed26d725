"""Situations of changes to route rules."""

from tests.support.entrances import AUTHOR, AUTHOR_FLAGS, Form, Post, Row

RULE = {"service_id": "orders", "rule": "canary", **AUTHOR}
UNKNOWN = {"refusal": "never had a share", "reason_code": "unknown-group"}
UNCHANGED = {"old": 90, "next": 10}


def two_groups(site):
    site.register("orders", "a", "10.0.0.1", group_id="old")
    site.register("orders", "b", "10.0.0.2", group_id="next")


def with_canary(site):
    two_groups(site)
    site.post("rules/set", **RULE, canary={"group_id": "next", "percent": 10})


def with_staged_weights(site):
    with_canary(site)
    site.post("rules/set", **RULE, canary={"group_id": "next", "percent": 50}, stage=True)


def with_failed_canary(site):
    with_canary(site)
    site.register("orders", "b", "10.0.0.2", group_id="next", status="down")


def percentages(site):
    rules = site.get("traffic", service="orders")["rules"]
    return {group["group_id"]: round(100 * group["share"]) for rule in rules for group in rule["groups"]}


def row(name, given, path, body, command, form=None, *, force=False, **others):
    """``form`` is the console's action and its query."""
    if form is not None:
        form = Form(form[0], {"service": "orders", **form[1], **({"force": "on"} if force else {})}, {"sure": "orders"})
    return Row(
        name=name,
        given=given,
        http=Post(path, {**RULE, **body, **({"force": True} if force else {})}, has_dry_run=True),
        command=f"{command} {AUTHOR_FLAGS}" + " --force" * force,
        console=form,
        then=percentages,
        **others,
    )


def share(name, given, percent, group="next", **others):
    body, query = {"canary": {"group_id": group, "percent": percent}}, {"group": group, "percent": percent}
    return row(name, given, "rules/set", body, f"canary set orders {group} {percent}", ("canary", query), **others)


def promotion(name, given, **others):
    form = "promote", {"group": "next"}
    return row(name, given, "rules/promote", {"group_id": "next"}, "canary promote orders next", form, **others)


def weights(name, given, larger="old", **others):
    groups = [{"group_id": larger, "weight": 3}, {"group_id": "next", "weight": 1}]
    definitions = {"rules": [{"service_id": "orders", "groups": groups}]}
    command = f"rule set orders canary {larger}=3 next=1"
    return row(name, given, "rules/set", {"groups": groups}, command, apply=definitions, **others)


ROWS = [
    share("a new canary", two_groups, 20, expected={"old": 80, "next": 20}),
    share("a share over staged weights", with_staged_weights, 20, expected={"old": 80, "next": 20}),
    share("most for a mistyped group", with_canary, 100, "odl", expected=UNCHANGED, **UNKNOWN),
    share("a drain of a mistyped group", with_canary, 0, "nxet", expected=UNCHANGED, **UNKNOWN),
    share("most by force", with_canary, 100, "new", force=True, expected={"old": 0, "next": 0, "new": 100}),
    share("a little in advance", with_canary, 10, "new", expected={"old": 81, "next": 9, "new": 10}),
    share("a drain over staged weights", with_staged_weights, 0, expected={"old": 100, "next": 0}),
    weights("new weights", with_canary, expected={"old": 75, "next": 25}),
    weights("weights over staged ones", with_staged_weights, expected={"old": 75, "next": 25}),
    weights("weights for a mistyped group", two_groups, "odl", expected={}, **UNKNOWN),
    row(
        "a strict share for a mistyped group",
        *(with_canary, "rules/set", {"canary": {"group_id": "nxet", "percent": 5}, "strict": True}),
        "canary set orders nxet 5 --strict",
        expected=UNCHANGED,
        refusal="Did you mean 'next'?",
        reason_code="no-match",
    ),
    promotion("a promotion", with_canary, expected={"old": 0, "next": 100}),
    promotion("a promotion over staged weights", with_staged_weights, expected={"old": 0, "next": 100}),
    promotion(
        "a promotion of a failed group",
        with_failed_canary,
        expected=UNCHANGED,
        refusal="has no available instance",
        reason_code="empty-group",
    ),
    promotion("a forced promotion", with_failed_canary, force=True, expected={"old": 0, "next": 100}),
    row(
        "a release",
        *(with_staged_weights, "release", {}, "release orders canary", ("release", {"rule": "canary"})),
        expected={"old": 50, "next": 50},
    ),
    row(
        "a release of a mistyped rule",
        *(with_canary, "release", {"rule": "canry"}, "release orders canry", ("release", {"rule": "canry"})),
        expected=UNCHANGED,
        refusal="has no route rule named 'canry'",
    ),
    row(
        "a rollback over staged weights",
        *(with_staged_weights, "rules/rollback", {"group_id": "next"}, "canary rollback orders next"),
        ("roll-back", {"group": "next"}),
        expected={"old": 100, "next": 0},
    ),
    row(
        "a rollback to a failed group",
        *(with_failed_canary, "rules/rollback", {"group_id": "old"}, "canary rollback orders old"),
        ("roll-back", {"group": "old"}),
        expected=UNCHANGED,
        refusal="has no serving instances outside group 'old'",
    ),
    row(
        "a rollback without earlier weights",
        *(with_canary, "rules/rollback", {}, "rule rollback orders canary"),
        expected=UNCHANGED,
        refusal="has no earlier weights",
    ),
    row("a deletion", with_canary, "rules/delete", {}, "rule delete orders canary", ("delete-rule", {}), expected={}),
    row(
        "a deletion of a missing rule",
        *(two_groups, "rules/delete", {}, "rule delete orders canary", ("delete-rule", {})),
        expected={},
        refusal="has no route rule named 'canary'",
    ),
]
