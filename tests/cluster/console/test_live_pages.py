"""A page never looks fresher than it is: live updates in a real browser."""

from __future__ import annotations

import re
from contextlib import contextmanager

import httpx
import pytest
from playwright.sync_api import expect

from jepsen_lite.waiting import until
from tests.cluster.console.steps import post, register, sign

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

HEADLINE_PREFIX = "getComputedStyle(document.querySelector('h1'), '::before').content"
QUIET_STREAM = """window.EventSource = class extends EventTarget {
  static OPEN = 1;
  readyState = 1;
  close() {}
  timer = setInterval(() => this.dispatchEvent(new Event("alive")), 4000);
}"""
"""Stands in for a node on which nothing changes, and follows the page's clock."""


def key(service, name):
    return {"region_id": "eu", "service_id": service, "instance_id": name}


def mark_data(page):
    """Return a locator of the data that is shown now. It is empty after the next update."""
    page.evaluate("document.getElementById('footer').dataset.old = true")
    return page.locator("[data-old]")


def hold_first(page, url):
    """Return a list that gets the route of the first matching request. Later requests pass."""
    held = []
    # With ``times=1``, Playwright would release all held requests when its last handler expires.
    page.route(url, lambda route: route.continue_() if held else held.append(route))
    return held


@contextmanager
def slow_update(page, url, service):
    """Open the page of a service. The live update that adds instance ``b`` arrives only after the block."""
    address = f"{url}/ui/service?id={service}"
    register(url, service, a="10.14.0.1")
    page.goto(address)
    held = hold_first(page, lambda requested: requested == address)
    register(url, service, b="10.14.0.2")
    until(lambda: page.title() and held, "the page requests an update")  # routes are handled only during a call
    yield
    held[0].continue_()


def test_an_update_changes_the_data_and_never_the_form(page, here, service):
    for number, name in enumerate(("history", "outages", "locks", "keys", "why")):
        page.goto(f"{here}/ui/{name}")
        field = page.locator("main form input:visible").first
        field.press_sequentially("ac")
        field.press("ArrowLeft")
        old = mark_data(page)
        register(here, service, **{f"i{number}": "10.1.0.1"})
        expect(old).to_have_count(0)
        page.keyboard.type("b")
        assert field.input_value() == "abc", name


def test_a_list_updates_under_the_cursor_and_keeps_the_period(page, here, service):
    register(here, service, a="10.2.0.1", b="10.2.1.1")
    page.goto(f"{here}/ui/service?id={service}&period=6h")
    page.get_by_role("searchbox").press_sequentially("10.2.0")
    states = page.locator("#found tbody .state")
    expect(states).to_have_text(["up"])
    post(here, "pull-out", {"instance": key(service, "a"), "by": "ann", "reason": "testing"})
    expect(states).to_have_text(["pulled out"])
    expect(page.get_by_role("searchbox")).to_be_focused()
    expect(page).to_have_url(re.compile("period=6h&text=10.2.0$"))
    page.get_by_role("link", name="24 hours").click()
    expect(page).to_have_url(re.compile("period=24h&text=10.2.0$"))


def test_an_update_does_not_overtake_a_filter(page, here, service):
    with slow_update(page, here, service):
        page.get_by_label("Tag").fill("blue")
        expect(page.locator("#found")).to_contain_text("No instance matches the filters.")
    register(here, service, c="10.14.0.3")
    expect(page.locator(".summary")).to_contain_text("All 3 instances")
    expect(page.locator("#found")).to_contain_text("No instance matches the filters.")


def test_a_slow_update_keeps_the_focus_where_it_has_moved_meanwhile(page, here, service):
    link = page.get_by_role("row", name="10.14.0.1").get_by_role("link", name="Pull out")
    with slow_update(page, here, service):
        link.focus()
    expect(page.get_by_role("row", name="http://10.14.0.2/")).to_be_visible()
    expect(link).to_be_focused()


def test_an_update_during_a_click_does_not_swallow_it(page, here, service):
    with page.expect_request_finished(lambda request: request.resource_type == "fetch"):
        with slow_update(page, here, service):
            page.get_by_role("row", name="10.14.0.1").get_by_role("link", name="Pull out").hover()
            page.mouse.down()
    page.mouse.up()
    expect(page.get_by_label("Reason")).to_be_visible()


def test_a_result_stays_until_something_changes(page, here, service):
    register(here, service, a="10.3.0.1", b="10.3.0.2")
    page.clock.install()
    page.goto(f"{here}/ui/pull-out?service={service}&instance=a&region=eu")
    sign(page, "testing")
    expect(page.locator(".done")).to_have_text("Pulled out.")
    expect(page).not_to_have_url(re.compile("done="))
    page.clock.run_for(6_000)
    assert page.locator(".done").is_visible()
    post(here, "bring-back", {"instance": key(service, "a"), "by": "bob", "reason": "testing", "all": True})
    expect(page.locator(".done")).to_have_count(0)


def test_the_chart_has_a_scale_and_advances_without_a_change(page, here, service):
    register(here, service, a="10.4.0.1", b="10.4.0.2")
    page.clock.install()
    page.add_init_script(QUIET_STREAM)
    page.goto(f"{here}/ui/service?id={service}")
    page.clock.run_for(31_000)  # the history is written a moment after the registration
    expect(page.locator(".scale span")).to_have_text(["2", "0"])
    end = page.locator(".axis span").last
    shown = end.inner_text()

    def has_advanced():
        page.clock.run_for(31_000)
        return end.inner_text() != shown

    until(has_advanced, "the chart ends later")


def test_an_instance_that_is_gone_is_found_by_its_address_or_id(page, here, service):
    instances = [{**key(service, f"web-{port}"), "ip": "10.5.0.1", "port": port} for port in (80, 8080)]
    post(here, "registry/register", {"instances": instances})
    post(here, "registry/unregister", {"instance_keys": [key(service, "web-80")]})
    for text in ("10.5.0.1:80", "web-80"):
        page.goto(f"{here}/ui/find")
        page.get_by_role("searchbox").fill(text)
        page.locator(".reasons").get_by_role("link", name="web-80").click()
        expect(page.locator("main")).to_contain_text("It was unregistered at")


def test_a_failed_update_is_shown(refused, here, service):
    refused.goto(f"{here}/ui/services")
    refused.route("**/ui/services", lambda route: route.fulfill(status=429))
    register(here, service, a="10.6.0.1")
    expect(refused.get_by_role("alert")).to_contain_text("its last update failed")
    refused.unroute("**/ui/services")
    register(here, service, b="10.6.0.2")
    expect(refused.get_by_role("alert")).to_have_count(0)


def test_a_page_notices_that_its_member_is_frozen(page, here, cluster, service):
    (node,) = [node for node in cluster.ids if cluster.addresses[node].url == here]
    page.clock.install()
    with page.expect_response(re.compile("/ui/live")):
        page.goto(f"{here}/ui/")
    assert page.evaluate(HEADLINE_PREFIX) == "none"
    cluster.pause(node)
    page.clock.run_for(12_000)
    expect(page.get_by_role("alert")).to_contain_text(f"{node} is not responding.")
    assert page.evaluate(HEADLINE_PREFIX) == '"Out of date: "'
    expect(page.locator("#page")).to_have_css("filter", "grayscale(1)")
    cluster.resume(node)
    expect(page.get_by_role("alert")).to_have_count(0)


def test_the_banner_offers_this_page_on_the_members_that_may_respond(refused, here, cluster, service):
    frozen, alive = (node for node in cluster.ids if cluster.addresses[node].url != here)
    url = cluster.addresses[alive].url
    refused.goto(f"{here}/ui/find?zone=a")
    links = refused.locator(".banner.silent a")
    expect(links).to_have_text([frozen, alive])
    cluster.pause(frozen)
    expect(links).to_have_text([alive])
    expect(links).to_have_attribute("href", f"{url}/ui/find?zone=a")
    refused.route("**/ui/find?*", lambda route: route.fulfill(status=429))  # no response brings new links
    refused.get_by_role("searchbox").fill("a&b")
    expect(links).to_have_attribute("href", f"{url}/ui/find?text=a%26b&zone=a")


def test_a_lost_quorum_shows_under_the_cursor_and_moves_no_time(page, here, cluster, service):
    def times():
        (row,) = httpx.get(f"{here}/api/instances?service={service}", trust_env=False).json()["instances"]
        return row["registered_at"], row["renewed_at"]

    register(here, service, a="10.7.0.1")
    before = times()
    page.goto(f"{here}/ui/service?id={service}")
    renewed = page.locator("[data-label^=Renewed]").inner_text()
    page.get_by_role("searchbox").focus()
    cluster.kill(*(node for node in cluster.ids if cluster.addresses[node].url != here))
    expect(page.get_by_role("status")).to_contain_text("No quorum.")
    cluster.heal()
    register(here, f"{service}-later", a="10.7.0.2")
    expect(page.get_by_role("status")).to_have_count(0)
    assert times() == before
    expect(page.locator("[data-label^=Renewed]")).to_have_text(renewed)
