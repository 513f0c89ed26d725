"""Operators at the console, in a real browser on a real cluster."""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import httpx
import pytest
from playwright.sync_api import Browser, Page, expect

from artemis.api.console.pages import PAGES
from jepsen_lite.cluster import HOST, READY_S, Cluster, free_ports
from jepsen_lite.waiting import eventually
from tests.cluster.calls import checked
from tests.cluster.console.steps import look_up, post, register, sign
from tests.support import programs
from tests.support.environment import require
from tests.support.paths import ROOT
from tests.support.standard_cluster import StandardCluster
from tools.browser import Theme, new_page

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
further = pytest.mark.tools
"""Journeys that ``make test`` leaves to ``make test-tools``, which has more time."""

ANN = {"by": "ann", "reason": "its disk fails"}


def test_a_sick_instance_is_found_and_its_machine_goes_out_and_returns(page: Page, here: str, service: str) -> None:
    page.goto(f"{here}/")
    expect(page.locator("h1")).to_have_text("All members and services are healthy.")
    register(here, service, a="10.1.0.1", b="10.1.0.2", down="10.1.0.2")
    expect(page.locator("h1")).to_contain_text("1 service has problems.")  # the open page follows
    page.get_by_role("link", name=service).first.click()
    page.get_by_role("row", name="down").get_by_role("link", name="10.1.0.2", exact=True).click()
    page.locator("#found p").get_by_role("link", name="Pull out").click()
    expect(page.get_by_role("row", name=service)).to_contain_text("2 of 3")
    assert look_up(here, service) == ["a", "b"]
    sign(page, "its disk fails")
    expect(page.locator("main")).to_contain_text("Pulled out.")
    assert look_up(here, service) == ["a"]
    page.get_by_role("row", name="down").get_by_role("link", name="Bring back machine").click()
    sign(page, "new disk")
    expect(page.locator("main")).to_contain_text("still unavailable for another reason")  # one of them is down
    assert look_up(here, service) == ["a", "b"]


def test_who_may_not_hand_over_the_lead_logs_in_again(refused: Page, here: str, cluster: Cluster, service: str) -> None:
    own = next(node for node in cluster.ids if cluster.addresses[node].url == here)
    admin = (cluster.data_dir(own) / "admin-token").read_text().strip()
    token = post(here, "tokens/create", {"id": service, "right": "operate"}, admin)["token"]
    refused.goto(f"{here}/ui/members")
    refused.get_by_role("link", name="Make leader").first.click()
    chosen = refused.url.partition("member=")[2]
    refused.get_by_role("button", name="Transfer leadership").click()
    expect(refused.locator("input[name=user]")).to_be_hidden()  # it is for the browser's store of passwords
    refused.get_by_label("Token").fill(token)
    refused.keyboard.press("Enter")
    refused.get_by_role("button", name="Transfer leadership").click()
    expect(refused.locator("main")).to_contain_text("it requires the admin permission")
    refused.get_by_role("button", name="Log out").click()
    expect(refused.get_by_role("button", name="Log out")).to_have_count(0)
    refused.goto(f"{here}/ui/tokens")
    refused.get_by_label("Token").fill(admin)
    refused.keyboard.press("Enter")
    expect(refused.get_by_role("row", name=service)).to_contain_text("operate")
    refused.goto(f"{here}/ui/lead?member={chosen}")
    refused.get_by_role("button", name="Transfer leadership").click()
    expect(refused.get_by_role("row", name=f"{chosen} leader")).to_be_visible()


def test_keys_are_edited_without_altering_them_and_a_lock_is_revoked(refused: Page, here: str, service: str) -> None:
    page, key = refused, f"{service}/größe"

    def call(path: str, **body: object) -> Any:
        return httpx.post(f"{here}/api/{path}", json=body, trust_env=False, timeout=READY_S).raise_for_status().json()

    def save(value: bytes, typed: str = "") -> bytes:
        """Store ``value``, open it in the editor, type at its end, and return what is saved."""
        revision = call("keys/put", key=key, value=b64encode(value).decode())["revision"]
        page.goto(f"{here}/ui/keys?prefix={service}/&seen={revision}")
        page.get_by_role("link", name="Edit").click()
        page.get_by_label("Value").press("Control+End")
        page.keyboard.type(typed)
        page.get_by_role("button", name="Save").click()
        expect(page.locator(".done")).to_have_text("Saved.")
        return b64decode(
            httpx.get(f"{here}/api/keys/get?key={key}", trust_env=False, timeout=READY_S).json()["entry"]["value"]
        )

    assert save(b"\na\n", "b\n") == b"\na\nb\n"
    assert save(b"\r\na\r\n", "b\n") == b"\r\na\r\nb\r\n"
    for value in (bytes(range(256)), b"a\r\nb\nc\r", "\ufeffe\u0301 \u00a0\u2028\uffff😀 &lt; </textarea>\t ".encode()):
        assert save(value) == value

    page.get_by_role("link", name="Edit").click()
    page.get_by_label("Value").fill("mine")
    call("keys/put", key=key, value=b64encode(b"theirs").decode())
    page.get_by_role("button", name="Save").click()
    expect(page.locator("ins")).to_have_text("+ theirs")
    expect(page.get_by_label("Value")).to_have_value("mine")

    page.goto(f"{here}/ui/locks?name={service}")
    for name in ("first", "second"):
        call("locks/acquire", name=service, session=call("sessions/create", name=name, ttl_ms=600_000)["session"]["id"])
    expect(page.locator(".summary")).to_have_text("1 holder, 1 waiter.")  # the open page follows
    page.get_by_role("link", name="Revoke").click()
    page.get_by_label("Force").check()
    page.get_by_role("button", name="Revoke").click()
    expect(page.get_by_role("row", name="held")).to_contain_text("second")


def test_a_canary_is_set_raised_and_rolled_back(refused: Page, here: str, service: str) -> None:
    page = refused
    common = {"region_id": "eu", "service_id": service, "url": "http://10.12.0.1/", "lease_ttl_ms": 600_000}
    instances = [{**common, "instance_id": f"{group}/1", "group_id": group} for group in ("stable", "next")]
    post(here, "registry/register", {"instances": instances})

    def preview(percent: str) -> None:
        page.get_by_label("Share (%)").fill(percent)
        page.get_by_role("button", name="Preview").click()
        expect(page.get_by_role("button", name=f"Send {percent}% to next")).to_be_visible()

    page.goto(f"{here}/ui/service?id={service}")
    page.get_by_role("link", name="Start a canary").click()
    page.get_by_label("Group").fill("next")
    preview("10")
    sign(page, "version 2")
    expect(page.locator(".done")).to_have_text("The share was set.")
    expect(page.locator(".rule").get_by_role("row", name="next")).to_contain_text("10%")

    page.get_by_role("link", name="Set the share of next").click()
    preview("50")
    expect(page.locator("main")).to_contain_text("next 10% → 50%")
    meanwhile = {"service_id": service, "rule": "canary", "canary": {"group_id": "next", "percent": 20}}
    post(here, "rules/set", {**meanwhile, **ANN})
    sign(page, "no errors")
    expect(page.locator("main")).to_contain_text("the preview was out of date")
    expect(page.locator("main")).to_contain_text("next 20% → 50%")
    page.get_by_role("button", name="Send 50% to next").click()
    expect(page.locator(".done")).to_have_text("The share was set.")

    page.get_by_role("link", name="Roll back next").click()
    expect(page.locator("main")).to_contain_text("next 50% → 0%")
    sign(page, "error rate")
    expect(page.locator(".done")).to_contain_text("Rolled back.")
    assert look_up(here, service) == ["stable/1"]
    page.get_by_role("row", name="next/1").get_by_role("link", name="Why?").click()
    expect(page.locator(".reasons")).to_contain_text("Its group 'next', in all zones, was pulled out by ann")


def test_an_instance_is_handled_on_its_page(page: Page, here: str, service: str) -> None:
    register(here, service, a="10.13.0.1", b="10.13.0.2")
    page.goto(f"{here}/ui/service?id={service}")
    page.get_by_role("link", name="Choose a primary").click()
    page.get_by_role("button", name="Enable").click()
    page.locator(".note").get_by_role("link", name="a", exact=True).click()
    page.get_by_role("link", name="Pull out").click()
    sign(page, "its disk fails")
    expect(page.locator(".done")).to_have_text("Pulled out.")
    expect(page.locator("h1")).to_have_text("a")
    assert look_up(here, service) == ["b"]
    post(here, "bring-back", {"instance": {"service_id": service, "instance_id": "a", "region_id": "eu"}, **ANN})
    expect(page.locator(".summary")).to_contain_text("Clients get it.")  # the open page follows
    page.locator(".path").get_by_role("link", name=service).click()
    page.get_by_role("link", name="Disable").click()
    page.get_by_role("button", name="Disable").click()
    expect(page.get_by_role("link", name="Choose a primary")).to_be_visible()


def test_a_token_is_created_shown_once_and_revoked(refused: Page, cluster: Cluster, service: str) -> None:
    page, url = refused, cluster.addresses["n1"].url
    requested = list[str]()
    page.on("request", lambda request: requested.append(request.url))

    def status_with(secret: str) -> int:
        return httpx.get(
            f"{url}/api/tokens", headers={"authorization": f"Bearer {secret}"}, trust_env=False, timeout=READY_S
        ).status_code

    page.goto(f"{url}/ui/new-token")
    page.get_by_label("Token").fill((cluster.data_dir("n1") / "admin-token").read_text().strip())
    page.keyboard.press("Enter")
    page.get_by_role("textbox", name="Name", exact=True).fill(service)
    page.get_by_label("Permission").select_option("admin")
    page.get_by_role("button", name="Create").click()
    secret = page.locator("#secret").inner_text()
    assert status_with(secret) == 200
    page.get_by_role("link", name="All tokens").click()
    page.get_by_role("row", name=service).get_by_role("link", name="Revoke").click()
    page.get_by_label("To confirm").fill(service)  # it is the last admin token
    page.get_by_role("button", name="Revoke").click()
    expect(page.locator(".done")).to_have_text("The token was revoked.")
    assert status_with(secret) == 401
    assert [each for each in requested if secret in each] == []


@further
def test_an_open_page_asks_for_a_token_when_its_own_has_ended(refused: Page, cluster: Cluster, service: str) -> None:
    url, admin = cluster.addresses["n1"].url, (cluster.data_dir("n1") / "admin-token").read_text().strip()
    refused.goto(f"{url}/ui/tokens")
    refused.get_by_label("Token").fill(admin)
    refused.keyboard.press("Enter")
    expect(refused.locator("h1")).to_have_text("Tokens")
    refused.context.clear_cookies()  # as after twelve hours
    register(url, service, a="10.6.0.1")
    expect(refused.locator("h1")).to_have_text("Log in")


@further
def test_somebody_asks_why_an_instance_is_not_there(page: Page, here: str, service: str) -> None:
    register(here, service, a="10.2.0.1", b="10.2.0.2")
    post(here, "pull-out", {"machine": {"ip": "10.2.0.2", "region_id": "eu"}, **ANN})
    page.goto(f"{here}/ui/")
    page.get_by_role("link", name="Diagnose").click()
    page.get_by_label("Service").fill(service)
    page.get_by_label("Instance").fill("b")
    page.get_by_role("button", name="Explain").click()
    expect(page.locator(".reasons")).to_contain_text("Its machine 10.2.0.2 was pulled out by ann")
    page.get_by_label("Instance").fill("")
    page.get_by_label("Service").fill("")
    page.get_by_label("IP address").fill("10.2.0.1")
    page.keyboard.press("Enter")
    expect(page.locator(".reasons")).to_contain_text("It is listed at")
    page.locator(".reasons").get_by_role("link", name=service).click()
    expect(page.locator("h1")).to_have_text(service)


@further
def test_an_address_is_found_while_it_is_typed(page: Page, here: str, service: str) -> None:
    register(here, service, a="10.3.0.1", b="10.3.0.10", c="10.3.0.100")
    page.goto(f"{here}/ui/find")
    page.get_by_role("searchbox").press_sequentially("10.3.0.10")
    expect(page.locator("#found tbody tr")).to_have_count(2)
    page.get_by_role("searchbox").press_sequentially(":")
    expect(page.locator("#found tbody tr")).to_have_count(1)
    expect(page).to_have_url(re.compile(r"text=10\.3\.0\.10%3A"))
    page.reload()
    expect(page.locator("#found tbody tr")).to_have_count(1)


@further
def test_an_instance_is_pulled_out_with_the_keyboard_alone(page: Page, here: str, service: str) -> None:
    def go_to(name: str) -> None:
        for _ in range(60):
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.textContent.trim()") == name:
                return page.keyboard.press("Enter")
        raise AssertionError(f"the keyboard does not reach {name!r}")

    register(here, service, a="10.4.0.1", b="10.4.0.2")
    page.goto(f"{here}/ui/service?id={service}")
    go_to("Skip to content")
    go_to("Pull out")
    expect(page.get_by_label("Reason")).to_be_focused()
    page.keyboard.type("its disk fails")
    page.keyboard.press("Tab")
    page.keyboard.type("ann")
    page.keyboard.press("Enter")
    expect(page.locator("main")).to_contain_text("Pulled out.")
    assert look_up(here, service) == ["b"]


@further
def test_the_last_instance_is_unregistered_only_by_name(refused: Page, here: str, service: str) -> None:
    register(here, service, a="10.5.0.1")
    refused.goto(f"{here}/ui/service?id={service}")
    refused.get_by_role("link", name="Unregister").click()
    refused.get_by_label("To confirm").fill("a")
    refused.get_by_role("button", name="Unregister").click()
    expect(refused.locator("main")).to_contain_text(
        f"Nothing was changed. No instance would be available: type '{service}'"
    )
    assert look_up(here, service) == ["a"]
    refused.go_back()
    refused.get_by_label("To confirm").fill(service)
    refused.get_by_role("button", name="Unregister").click()
    expect(refused.locator("main")).to_contain_text("No instance is registered.")


@further
def test_new_weights_are_released(page: Page, here: str, service: str) -> None:
    place = {"serviceId": service, "regionId": "eu", "zoneId": "a", "appId": "shop", "status": "active"}
    rule = {"serviceId": service, "name": "canary", "strategy": "weighted-round-robin", "status": "active"}
    groups = [{**place, "name": "stable", "weight": 90}, {**place, "name": "next", "weight": 10}]
    body = {"operation": "create", "operatorId": "ann", "token": "t", "routeRule": rule, "groups": groups}
    post(here, "management/group/create-route-rule.json", body)
    common = {"region_id": "eu", "zone_id": "a", "service_id": service, "url": "http://10.7.0.1/"}
    instances = [{**common, "instance_id": name, "group_id": name} for name in ("stable", "next")]
    post(here, "registry/register", {"instances": instances})
    page.goto(f"{here}/ui/traffic?service={service}")
    expect(page.get_by_role("row", name="next")).to_contain_text("50%")
    page.get_by_role("link", name="Release weights").click()
    expect(page.locator("main")).to_contain_text("next 50% → 10%")
    expect(page.locator("footer")).to_contain_text(f"artemis release {service} canary --reason=TEXT")
    sign(page, "no errors")
    expect(page.locator(".rule").get_by_role("row", name="next")).to_contain_text("10%")


@further
def test_each_page_fits_a_phone_and_a_zoom_of_400_percent(running: Browser, here: str, service: str) -> None:
    long = f"{service}-{'x' * 180}"
    register(here, long, **{"y" * 200: "10.8.0.1"})
    with new_page(running, "dark", width=320, height=640, refusals=True) as page:
        for name in (*PAGES, "pull-out"):
            page.goto(f"{here}/ui/{name}?id={long}&text=10.8.0.1&ip=10.8.0.1&region=eu")
            assert page.evaluate("document.documentElement.scrollWidth") <= 320, name
        for name in ("instance", "canary"):
            page.goto(f"{here}/ui/{name}?service={long}&instance={'y' * 200}&group=default&percent=100")
            assert page.evaluate("document.documentElement.scrollWidth") <= 320, name


def test_the_restore_form_shows_a_whole_time(page: Page, here: str) -> None:
    page.goto(f"{here}/ui/restore-keys")
    field = page.get_by_label("Revision or time")
    field.fill("2026-03-02 09:14:59")
    assert field.evaluate("field => field.scrollWidth <= field.clientWidth")


def test_states_differ_in_colour_and_shape_and_ports_do_not_wrap(running: Browser, here: str, service: str) -> None:
    url = "http://orders-0.orders.production.svc.cluster.local:18443/api"
    key = {"region_id": "eu", "service_id": service}
    checks = [{"type": "ttl", "ttl_ms": 600_000}]
    variants = {"a": {}, "b": {}, "c": {"status": "down"}, "d": {"checks": checks}, "e": {"checks": checks}}
    instances = [{**key, "instance_id": name, "url": url, **fields} for name, fields in variants.items()]
    post(here, "registry/register", {"instances": instances})
    post(here, "pull-out", {"instance": {**key, "instance_id": "b"}, **ANN})
    post(here, "checks/report", {**key, "instance_id": "d", "verdict": "failing"})
    post(here, "checks/report", {**key, "instance_id": "e", "verdict": "warning"})
    # Each script finds its own elements. A locator would find them in an earlier call, and a live update in between
    # would leave the script with detached elements, which have neither style nor size.
    marks = """() => [...document.querySelectorAll('#found .state')]
        .map(it => getComputedStyle(it, '::before'))
        .map(it => [it.backgroundColor, it.clipPath])"""
    lines_of_port = """() => {
        const link = document.querySelector('td.address a');
        const text = [...link.childNodes].map(it => it.firstChild ?? it).find(it => it.data.includes(':18443'));
        const range = new Range(), start = text.data.indexOf('l:18443');
        range.setStart(text, start);
        range.setEnd(text, start + 7);
        return range.getClientRects().length;
    }"""
    for theme in get_args(Theme):
        with new_page(running, theme) as page:
            page.goto(f"{here}/ui/service?id={service}")
            colours, shapes = zip(*page.evaluate(marks), strict=True)
            assert (len(set(colours)), len(set(shapes))) == (5, 5)
            for width in (320, 380, 440, 800, 1100):
                page.set_viewport_size({"width": width, "height": 800})
                assert page.evaluate(lines_of_port) == 1, width


@further
def test_a_list_is_filtered_while_typing_and_sorted_by_a_click(page: Page, here: str, service: str) -> None:
    register(here, service, a="10.11.0.10", b="10.11.0.9", down="10.11.0.2")
    page.goto(f"{here}/ui/service?id={service}")
    names = page.locator("#found tbody td:first-child")
    page.get_by_role("combobox", name="Health").select_option("healthy")
    expect(names).to_have_text(["a", "b"])
    expect(page.locator("footer")).to_contain_text("--health=healthy")
    page.get_by_role("link", name="Address").click()
    expect(names).to_have_text(["b", "a"])
    page.get_by_label("Tag").press_sequentially("none")
    expect(page.locator("#found")).to_contain_text("No instance matches the filters.")


def test_the_page_follows_when_the_leader_dies(page: Page, here: str, cluster: Cluster) -> None:
    leader = cluster.leader()
    page.goto(f"{here}/ui/")
    expect(page.locator(".member.leads")).to_contain_text(leader)
    cluster.kill(leader)
    expect(page.locator("h1")).to_contain_text(f"{leader} is unreachable.")
    expect(page.locator(".member.leads")).not_to_contain_text(leader)
    expect(page.locator("main")).to_contain_text(f"The cluster still has a quorum. Restart {leader}")


@further
def test_without_a_quorum_everything_is_readable_and_nothing_changes(
    page: Page, here: str, cluster: Cluster, service: str
) -> None:
    register(here, service, a="10.9.0.1")
    page.goto(f"{here}/ui/service?id={service}")
    cluster.kill(*(node for node in cluster.ids if cluster.addresses[node].url != here))
    expect(page.locator(".banner[role=status]")).to_contain_text("No quorum.")
    expect(page.get_by_role("row", name="http://10.9.0.1/")).to_be_visible()
    page.get_by_role("link", name="Pull out", exact=True).click()
    expect(page.get_by_role("button", name="Pull out")).to_be_disabled()
    page.get_by_role("link", name="History").click()
    expect(page.locator("tbody")).to_contain_text(service)


@pytest.fixture
def standard(tmp_path: Path) -> Iterator[StandardCluster]:
    with checked(StandardCluster(tmp_path / "standard", size=1)) as cluster:
        yield cluster


@pytest.fixture
def proxied(standard: StandardCluster, tmp_path: Path) -> Iterator[str]:
    """The URL of the node below a path prefix of nginx, which is configured as the manual says.

    nginx itself has no TLS here, because the browser treats loopback as secure.
    """
    require("nginx")
    (port,) = free_ports(1)
    (location,) = programs.snippets("Behind a reverse proxy", ROOT / "docs" / "console.md")
    command = programs.nginx_command(tmp_path, f"server {{ listen {HOST}:{port}; {standard.adapt(location)} }}")
    with programs.running(tmp_path, *command):
        url = f"http://{HOST}:{port}/registry"
        eventually(lambda: httpx.get(f"{url}/livez", trust_env=False, timeout=READY_S), "nginx listens")
        yield url


def test_the_console_works_below_the_path_prefix_of_nginx(
    proxied: str, refused: Page, standard: StandardCluster, service: str
) -> None:
    page, requested = refused, list[str]()
    page.on("request", lambda request: requested.append(request.url))
    page.goto(f"{proxied}/")
    expect(page).to_have_url(f"{proxied}/ui/")
    page.get_by_label("Token").fill(standard.admin_token)
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_have_text("All members and services are healthy.")
    register(proxied, service, standard.admin_token, a="10.10.0.1", b="10.10.0.2")
    page.get_by_role("link", name=service).first.click()  # appears only if live updates pass the proxy
    page.get_by_role("row", name="10.10.0.1").get_by_role("link", name="Pull out").click()
    sign(page, "its disk fails")
    expect(page.locator(".done")).to_have_text("Pulled out.")
    assert look_up(proxied, service, standard.admin_token) == ["b"]

    page.get_by_role("link", name="Instances", exact=True).click()
    page.get_by_role("searchbox").press_sequentially("10.10.0.2:")
    expect(page).to_have_url(re.compile(r"/registry/ui/find\?.*text=10\.10\.0\.2%3A"))

    page.get_by_role("link", name="Tokens").click()
    expect(page.locator("h1")).to_have_text("Tokens")
    assert [cookie["path"] for cookie in page.context.cookies()] == ["/registry/ui"]

    page.goto(f"{proxied}/ui/no/such/page")
    page.get_by_role("link", name="Services").click()
    expect(page.locator("h1")).to_have_text("Services")
    page.get_by_role("button", name="Log out").click()
    expect(page).to_have_url(f"{proxied}/ui/")
    assert page.context.cookies() == []
    assert [url for url in requested if not url.startswith(f"{proxied}/")] == []
