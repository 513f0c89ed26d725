"""Canaries in the console, and previews that are out of date when they are confirmed."""

import pytest

from artemis.api.config.settings import AccessSettings
from tests.support.console import HOSTILE, Console, assert_command_exists
from tests.support.http import ADMIN, snake_instance


@pytest.fixture
def console():
    """``orders`` has two instances in the group ``stable``, and one in ``next``."""
    console = Console()
    for name, group in (("a", "stable"), ("b", "stable"), ("c", "next")):
        console.register(name=name, group_id=group)
    return console


def preview(console, percent, group="next", service="orders", status=200):
    return console.get("canary", status, service=service, group=group, percent=percent)


def shares(console):
    return dict(console.get("service", id="orders").rows("Group", "Share of requests"))


def looked_up(console):
    found = console.api.get("/api/discovery/service?service_id=orders").json()["service"]["instances"]
    return [each["instance_id"] for each in found]


@pytest.mark.slow
def test_a_group_that_is_registered_with_white_space_gets_only_its_share():
    console = Console()
    console.register(name="a", group_id="stable")
    console.register(name="b", group_id="next ")
    for percent in (10, 25):
        page = console.confirm("canary", preview(console, str(percent)))
        assert "The share was set." in page.text
        assert shares(console) == {"stable": f"{100 - percent}%", "next": f"{percent}%"}
    console.confirm("roll-back", console.get(page.link("roll-back?service=orders&group=next")))
    assert looked_up(console) == ["a"]


def test_a_canary_is_set_raised_rolled_back_and_deleted(console):
    assert "Groups: next , stable" in console.get(console.get("service", id="orders").link("canary?")).text
    first = preview(console, "10")
    assert "Share of requests: stable 90%, next 10%" in first.text
    assert assert_command_exists(first)["percent"] == 10
    assert shares(console) == {}
    assert "The share was set." in console.confirm("canary", first).text
    assert shares(console) == {"stable": "90%", "next": "10%"}

    raised = preview(console, "62.5")
    assert "next 10% → 62.5%" in raised.text
    page = console.confirm("canary", raised)
    rollback = console.get(page.link("roll-back?service=orders&group=next"))
    assert "next 62.5% → 0%" in rollback.text
    assert_command_exists(rollback)
    assert looked_up(console) == ["a", "b", "c"]
    page = console.confirm("roll-back", rollback)
    assert (shares(console), looked_up(console)) == ({"stable": "100%", "next": "0%"}, ["a", "b"])
    assert ("rolled back", "ann") in page.rows("Event", "By")

    page = console.confirm("canary", preview(console, "100"))
    assert "Its share of the requests is 0." in console.get("instance", service="orders", instance="a").text
    deletion = console.get(page.link("delete-rule"))
    assert_command_exists(deletion)
    console.confirm("delete-rule", deletion)
    assert (shares(console), looked_up(console)) == ({}, ["a", "b", "c"])


@pytest.mark.parametrize("percent", ["101", "-1", "nan", "ten"])
def test_a_wrong_share_is_named_and_changes_nothing(console, percent):
    page = preview(console, percent)
    assert "must be a number from 0 to 100" in page.text
    assert "previewed" not in page.hidden_fields()
    console.confirm("canary", page, 400, group="next", percent=percent)
    assert shares(console) == {}


def test_misspelled_names_get_the_nearest_match(console):
    assert "Did you mean 'orders'?" in preview(console, "10", service="ordres").text
    page = preview(console, "10", group="nextt")
    assert "Did you mean 'next'?" in page.text
    assert "a group has no serving instance" in console.confirm("canary", page).text


@pytest.mark.slow
def test_names_stay_text(console):
    for group in (HOSTILE, "stable"):
        console.register(HOSTILE, group, group_id=group)
    pages = [preview(console, "10", HOSTILE, HOSTILE)]
    pages.append(console.confirm("canary", pages[0]))
    pages += [console.get(pages[1].link(name)) for name in ("roll-back?", "delete-rule?")]
    for page in pages:
        assert HOSTILE in page.text
        assert not [each for _, each in page.found if "onerror" in each]


@pytest.mark.slow
def test_rolling_back_the_last_serving_group_is_refused(console):
    console.confirm("canary", preview(console, "10"))
    for name in "ab":
        console.register(name=name, group_id="stable", status="down")
    page = console.get("roll-back", 400, service="orders", group="next")
    assert "has no serving instances outside group" in page.text


@pytest.mark.slow
def test_an_outdated_preview_of_a_canary_is_shown_again(console):
    console.confirm("canary", preview(console, "10"))
    mine = preview(console, "25")
    console.operate("rules/rollback", service_id="orders", rule="canary", group_id="next")
    again = console.confirm("canary", mine, 409, reason="looks good")
    assert "the preview was out of date" in again.text
    assert "next 0% → 25%" in again.text
    assert "looks good" in [each.get("value") for _, each in again.found]
    assert shares(console)["next"] == "0%"
    console.confirm("canary", again)
    assert shares(console)["next"] == "25%"


def test_an_outdated_preview_of_a_pull_out_is_shown_again(console):
    mine = console.get("pull-out", service="orders", instance="a", region="lab")
    console.operate("pull-out", instance={"service_id": "orders", "instance_id": "b"})
    again = console.confirm("pull-out", mine, 409)
    assert (again.column("Available afterwards"), looked_up(console)) == (["1"], ["a", "c"])
    console.confirm("pull-out", again)
    assert looked_up(console) == ["c"]


def test_an_instance_that_has_moved_since_the_preview_is_not_unregistered(console):
    mine = console.get("unregister", service="orders", instance="a", region="lab")
    console.register(ip="10.0.0.9")
    console.confirm("unregister", mine, 409)
    assert "a" in looked_up(console)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("token", "status", "text"),
    [
        (("read",), 403, "it requires the operate permission"),
        (("operate", "billing"), 403, "it is limited to services that start with 'billing'"),
        (("operate", "ord"), 200, "stable 90%, next 10%"),
    ],
)
def test_a_token_must_be_permitted_to_operate_the_service(token, status, text):
    console = Console(access=AccessSettings(mode="enforce"))
    instances = [snake_instance("orders", group, group_id=group, region_id="lab") for group in ("stable", "next")]
    console.api.post("/api/registry/register", {"instances": instances}, **ADMIN)
    console.cookies["artemis-token"] = console.token(*token)
    assert "Clients get it." in console.get("instance", service="orders", instance="next").text
    assert text in preview(console, "10", status=status).text
    allowed = "ord" in token
    form = {"service": "orders", "group": "next", "percent": "10", "by": "ann", "reason": "testing"}
    for action in ("canary", "enable-primary"):
        assert console.post(action, form).status_code in ((303,) if allowed else (400, 403))
    assert bool(shares(console)) == allowed


@pytest.mark.slow
def test_a_canary_is_promoted(console):
    page = console.confirm("canary", preview(console, "10"))
    promotion = console.get(page.link("promote?service=orders&group=next"))
    assert "next 10% → 100%" in promotion.text
    assert_command_exists(promotion)
    console.confirm("promote", promotion)
    assert shares(console) == {"stable": "0%", "next": "100%"}


@pytest.mark.slow
@pytest.mark.parametrize(("action", "share"), [("canary", "25%"), ("promote", "100%")])
def test_weights_that_were_staged_since_the_preview_are_shown_before_they_are_discarded(console, action, share):
    console.confirm("canary", preview(console, "10"))
    fields = {"service": "orders", "group": "next", "percent": "25"}
    mine = console.get(action, **fields)
    staged = {"group_id": "next", "percent": 50}
    console.operate("rules/set", service_id="orders", rule="canary", canary=staged, stage=True)
    again = console.confirm(action, mine, 409)
    assert "discards the staged weights" in again.text
    assert shares(console)["next"] == "10%"
    console.confirm(action, again)
    assert shares(console)["next"] == share


def test_consecutive_releases_need_only_the_links_of_the_pages():
    console = Console()

    def start(group):
        for zone in "ab":
            console.register(name=f"{group}-{zone}", group_id=group, zone_id=zone)

    def check(page, percent_by_group):
        """The page has these shares, and says of exactly the other serving instances that they get no requests."""
        states = dict(page.rows("Instance", "State"))
        assert {name[:2] for name, state in states.items() if state == "up"} == set(percent_by_group)
        idle = [state for state in states.values() if not state.startswith("pulled out") and state != "up"]
        assert set(idle) <= {"up, no requests Why?"}
        assert (f"{len(idle)} without requests" in page.text) == ("without requests" in page.text) == bool(idle)
        assert all(f"{group} {percent}%" in page.text for group, percent in percent_by_group.items())
        promotable = {link.rpartition("=")[2] for link in page.links() if link.startswith("promote?")}
        assert promotable == (set(percent_by_group) if len(percent_by_group) > 1 else set())

    def follow(page, action, group):
        return console.confirm(action, console.get(page.link(f"{action}?service=orders&group={group}")))

    start("v1")
    console.confirm("canary", preview(console, "100", "v1"))
    stable = "v1"
    for group, is_good in (("v2", True), ("v3", False), ("v4", True)):
        start(group)
        page = console.get("service", id="orders")
        check(page, {stable: 100})
        assert "canary?service=orders" in page.links()
        form = console.get("canary", service="orders")
        assert "Start a canary of orders" in form.text
        assert [each["value"] for _, each in form.found if each.get("name") == "group"] == [group]
        for percent in (10, 50):
            page = console.confirm("canary", preview(console, str(percent), group))
            check(page, {stable: 100 - percent, group: percent})
        page = follow(page, "promote" if is_good else "roll-back", group)
        stable = group if is_good else stable
        check(page, {stable: 100})
    check(follow(page, "roll-back", "v4"), {"v2": 100})


@pytest.mark.slow
def test_an_instance_without_a_share_is_marked_only_while_it_gets_no_requests(console):
    def marked():
        return [
            row["instance_id"] for row in console.api.get("/api/instances").json()["instances"] if "no_share" in row
        ]

    console.register(name="b", group_id="stable", metadata={"weight": "0"})
    assert marked() == ["b"]
    console.confirm("canary", preview(console, "100"))
    assert marked() == ["a", "b"]
    console.register(name="c", group_id="next", status="down")
    assert marked() == ["b"], "the group without a share is the last resort"
