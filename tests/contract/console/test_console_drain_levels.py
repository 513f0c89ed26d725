"""The pull-outs and bring-backs that pages offer, for every combination of levels that are out."""

from urllib.parse import parse_qsl

import pytest

from artemis.api.config.settings import AccessSettings
from tests.support.console import Console
from tests.support.http import ADMIN, snake_instance

IP = "10.0.0.1"
LEVELS = {
    "instance": {"service": "orders", "instance": "a"},
    "machine": {"ip": IP},
    "zone": {"service": "orders", "zone": "x"},
    "whole-zone": {"zone": "x"},
    "group": {"service": "orders", "zone": "x", "group": "blue"},
    "whole-group": {"service": "orders", "group": "blue"},
}
"""The queries of the targets that cover the instance ``a``."""
GROUPS = {"group": {"zone_id": "x"}, "whole-group": {"all_zones": True}}
"""The console pulls a group out only by a rollback."""
PAGES = {
    "instance?service=orders&instance=a": ({"instance"}, set(LEVELS)),
    "service?id=orders": ({"instance", "zone"}, set(LEVELS)),
    f"find?machine={IP}": ({"instance", "machine"}, set(LEVELS)),
    "machines?zone=x": ({"machine", "whole-zone"}, {"machine", "whole-zone"}),
}
"""The levels that each page can pull out, and those that it can bring back."""


def offers(page):
    """The links of a page that concern the instance ``a``, by action and level."""
    found = {}
    for link in page.links():
        action, _, query = link.partition("?")
        target = {name: value for name, value in parse_qsl(query) if name not in ("region", "back")}
        for level in LEVELS:
            if action in ("pull-out", "bring-back") and target == LEVELS[level]:
                found[action, level] = link
    return found


def pulled_out(console):
    rows = console.api.get("/api/traffic").json()["out"]
    fields = {"service": "service_id", "instance": "instance_id", "ip": "ip", "zone": "zone_id", "group": "group_id"}
    targets = [{name: row[field] for name, field in fields.items() if field in row} for row in rows]
    return {level for level, target in LEVELS.items() if target in targets}


@pytest.mark.slow
@pytest.mark.parametrize(
    "levels",
    [
        pytest.param(list(LEVELS), marks=pytest.mark.repetition),
        ["instance", "machine", "zone", "whole-zone"],
        ["instance", "group", "whole-group"],
    ],
    ids=len,
)
def test_each_level_is_offered_the_action_that_changes_it(levels):
    console = Console()
    console.register(zone_id="x", group_id="blue")
    console.register(name="b", ip="10.0.0.2", zone_id="y", group_id="green")
    out = set()
    # A Gray code visits every combination, and changes one level at a time.
    for step in range(1, 2 ** len(levels) + 1):
        links = {}
        for address, (can_pull_out, can_bring_back) in PAGES.items():
            offered = offers(console.get(address))
            expected = {("pull-out", each) for each in can_pull_out - out}
            assert set(offered) == expected | {("bring-back", each) for each in can_bring_back & out}, (address, out)
            links |= offered

        level = levels[min((step & -step).bit_length(), len(levels)) - 1]
        action = "bring-back" if level in out else "pull-out"
        if action == "pull-out" and level in GROUPS:
            console.operate(action, group={"service_id": "orders", "group_id": "blue", **GROUPS[level]})
        else:
            preview = console.get(f"{links[action, level]}&by=ann")
            form = {**preview.hidden_fields(), "by": "ann", "reason": "testing"}
            assert console.post(action, form).is_redirect, (action, level, out)
        out ^= {level}
        assert pulled_out(console) == out


def test_the_drain_of_a_neighbour_offers_no_bring_back():
    console = Console()
    console.register(zone_id="x")
    console.register(name="b", zone_id="x")
    console.operate("pull-out", instance={"service_id": "orders", "instance_id": "b"})
    for address in PAGES:
        assert {action for action, _ in offers(console.get(address))} == {"pull-out"}
    for name in "ab":
        assert ("pull it out" in console.get("unregister", service="orders", instance=name, region="lab").text) == (
            name == "a"
        )


@pytest.mark.slow
def test_a_token_for_one_service_is_not_offered_a_machine():
    console = Console(access=AccessSettings(mode="enforce"))
    instances = [snake_instance("orders", "a", region_id="lab", ip=IP)]
    console.api.post("/api/registry/register", {"instances": instances}, **ADMIN)
    console.api.post("/api/pull-out", {"machine": {"ip": IP}, "by": "ann", "reason": "disk"}, **ADMIN)
    console.cookies["artemis-token"] = console.token("operate", "orders")
    assert set(offers(console.get("service", id="orders"))) == {("pull-out", "instance")}
