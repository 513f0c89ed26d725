"""The console's forms lose no work and say what happened, in a real browser on a cluster that enforces tokens."""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections.abc import Iterator
from typing import Any

import httpx
import pytest
from playwright.sync_api import Browser, Page, expect

from artemis.api.console.actions import ACTIONS
from jepsen_lite.cluster import READY_S, Cluster
from tests.cluster.calls import checked
from tests.cluster.console.steps import PATIENCE_MS
from tools.browser import new_page

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

LATENCY_MS = 200
LONG_REASON = "its disk fails, " + "and that takes many words to explain, " * 5 + "really"


class Site:
    """One member of the cluster, with its API as the node's admin uses it."""

    def __init__(self, cluster: Cluster, client: httpx.Client) -> None:
        self.cluster = cluster
        self.client = client
        self.ui = f"{cluster.addresses['n1'].url}/ui"

    def call(self, path: str, **body: object) -> Any:
        return self.client.post(f"/api/{path}", json=body).raise_for_status().json()

    def put(self, key: str, value: bytes) -> int:
        return self.call("keys/put", key=key, value=b64encode(value).decode())["revision"]

    def value(self, key: str) -> bytes:
        return b64decode(self.client.get("/api/keys/get", params={"key": key}).json()["entry"]["value"])

    def token(self, name: str, right: str = "admin", **fields: object) -> str:
        return self.call("tokens/create", id=name, right=right, force=True, **fields)["token"]

    def register(self, service: str, *names: str) -> None:
        common = {"region_id": "eu", "service_id": service, "ip": "10.9.0.1", "lease_ttl_ms": 600_000}
        instances = [{**common, "instance_id": name, "group_id": name, "url": "http://10.9.0.1/"} for name in names]
        assert not self.call("registry/register", instances=instances).get("failed_instances")

    def consul_lock(self, key: str) -> str:
        session = self.client.put("/v1/session/create", json={"Name": "patroni", "LockDelay": "0s"}).json()["ID"]
        assert self.client.put(f"/v1/kv/{key}?acquire={session}", content=b"db1").json() is True
        return session


@pytest.fixture(scope="module")
def site(running: Browser, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    arguments = ["--access=enforce", "--consul"]
    with checked(Cluster(tmp_path_factory.mktemp("cluster"), size=2, arguments=arguments)) as cluster:
        headers = {"authorization": f"Bearer {(cluster.data_dir('n1') / 'admin-token').read_text().strip()}"}
        url = cluster.addresses["n1"].url
        with httpx.Client(base_url=url, headers=headers, trust_env=False, timeout=READY_S) as client:
            yield Site(cluster, client)


def log_in(page: Page, secret: str) -> None:
    page.get_by_label("Token").fill(secret)
    page.keyboard.press("Enter")
    expect(page.locator(".viewer")).to_be_visible()


def signed_in(running: Browser, site: Site, name: str) -> Iterator[Page]:
    with new_page(running, refusals=True) as page:
        page.set_default_timeout(PATIENCE_MS)
        page.goto(f"{site.ui}/new-token")
        log_in(page, site.token(name))
        yield page


@pytest.fixture(scope="module")
def ann(running: Browser, site: Site) -> Iterator[Page]:
    yield from signed_in(running, site, "ann")


@pytest.fixture(scope="module")
def bob(running: Browser, site: Site) -> Iterator[Page]:
    yield from signed_in(running, site, "bob")


def press(page: Page, button: str) -> None:
    page.get_by_role("button", name=button).first.click()


def edit(page: Page, site: Site, key: str, text: str) -> None:
    page.goto(f"{site.ui}/edit-key?key={key}")
    page.get_by_label("Value").fill(text)
    press(page, "Save")
    expect(page.locator(".done")).to_have_text("Saved.")


def test_restoring_a_version_shows_every_later_edit_first(site: Site, ann: Page, bob: Page) -> None:
    site.put("one/k", b"limit = 1\nowner = a\n")
    mistake = site.put("one/k", b"limit = 2\nowner = a\n")
    edit(bob, site, "one/k", "limit = 2\nowner = b\n")
    ann.goto(f"{site.ui}/key-version?key=one/k&revision={mistake}")
    expect(ann.locator(".note")).to_contain_text("by bob")
    expect(ann.locator("ins").last).to_have_text("+ owner = b")
    edit(bob, site, "one/k", "limit = 2\nowner = c\n")
    ann.get_by_label("Erase the later changes").first.check()
    press(ann, "Restore the value")
    expect(ann.locator("#failure")).to_contain_text("Nothing was restored")
    expect(ann.locator("ins").last).to_have_text("+ owner = c")
    assert site.value("one/k") == b"limit = 2\nowner = c\n"
    ann.get_by_label("Erase the later changes").first.check()
    press(ann, "Restore the value")
    expect(ann.locator(".done")).to_have_text("Restored.")
    assert site.value("one/k") == b"limit = 1\nowner = a\n"


def test_restoring_a_prefix_spares_a_write_after_its_preview(site: Site, ann: Page, bob: Page) -> None:
    good = site.put("many/k", b"good")
    edit(bob, site, "many/k", "wrong")
    ann.goto(f"{site.ui}/restore-keys?prefix=many/&to={good}")
    edit(bob, site, "many/k", "corrected")
    press(ann, "Restore")
    expect(ann.locator("#failure")).to_contain_text("a change of 'many/k' that came after its preview")
    assert site.value("many/k") == b"corrected"
    press(ann, "Restore")
    expect(ann.locator(".done")).to_have_text("Restored.")
    assert site.value("many/k") == b"good"


def test_a_conflict_shows_the_change_at_the_end_of_a_large_value(site: Site, ann: Page, bob: Page) -> None:
    text = "".join(f"line {number} {'x' * 60}\n" for number in range(300))
    site.put("large", text.encode())
    ann.goto(f"{site.ui}/edit-key?key=large")
    ann.get_by_label("Value").fill("mine")
    edit(bob, site, "large", f"{text}theirs\n")
    press(ann, "Save")
    expect(ann.locator("ins")).to_have_text("+ theirs")
    expect(ann.locator(".note")).to_contain_text("by bob")
    expect(ann.get_by_label("Value")).to_have_value("mine")

    edit(bob, site, "large", text.upper())  # a difference that is longer than the window
    press(ann, "Save")
    expect(ann.locator("ins").first).to_contain_text("LINE 0")
    expect(ann.get_by_text("Not saved")).to_be_in_viewport()
    with ann.expect_event("dialog") as question:
        ann.once("dialog", lambda dialog: dialog.dismiss())
        ann.get_by_role("link", name="Overview").click(no_wait_after=True)
    assert question.value.type == "beforeunload"
    expect(ann.get_by_label("Value")).to_have_value("mine")


def test_deleting_the_key_of_a_consul_lock_requires_force(site: Site, ann: Page) -> None:
    site.consul_lock("held")
    ann.goto(f"{site.ui}/delete-key?key=held")
    force = ann.get_by_label("this ends the Consul lock of patroni")
    force.evaluate("(box) => (box.required = false)")
    press(ann, "Delete")
    expect(ann.locator("#failure")).to_contain_text("Select Force")
    assert site.value("held") == b"db1"
    force.check()
    press(ann, "Delete")
    expect(ann.locator(".done")).to_have_text(ACTIONS["delete-key"])


def every_form(site: Site) -> dict[str, str]:
    """Prepare each action, and return the query of its form. They work in this order."""
    site.register("twice", "a", "b", "c")
    first = site.put("twice/k", b"1")
    second = site.put("twice/k", b"2")
    session = site.call("sessions/create", name="worker", ttl_ms=600_000)["session"]["id"]
    holder = site.call("locks/acquire", name="twice", session=session)["claim"]["token"]
    place = {"serviceId": "staged", "regionId": "eu", "zoneId": "a", "appId": "shop", "status": "active"}
    rule = {"serviceId": "staged", "name": "canary", "strategy": "weighted-round-robin", "status": "active"}
    author = {"operation": "create", "operatorId": "ann", "token": "t"}
    groups = [{**place, "name": "stable", "weight": 90}, {**place, "name": "next", "weight": 10}]
    site.call("management/group/create-route-rule.json", **author, routeRule=rule, groups=groups)
    instance = "service=twice&instance=c&region=eu"
    return {
        "pull-out": instance,
        "bring-back": instance,
        "probe": instance,
        "unregister": instance,
        "enable-primary": "service=twice",
        "move-primary": "service=twice",
        "disable-primary": "service=twice",
        "canary": "service=twice&group=b&percent=10",
        "roll-back": "service=twice&group=b",
        "promote": "service=twice&group=a",
        "delete-rule": "service=twice",
        "release": "service=staged&rule=canary",
        "dismiss": "service=twice",
        "new-token": "name=twice",
        "revoke-token": "name=twice",
        "revoke": f"name=twice&token={holder}",
        "release-lock": f"key=twice-leader&session={site.consul_lock('twice-leader')}",
        "key-version": f"key=twice/k&revision={second}",
        "edit-key": "key=twice/k",
        "delete-key": "key=twice/k",
        "restore-keys": f"prefix=twice/&to={first}",
        "lead": f"member={site.cluster.followers()[0]}",
    }


def test_every_form_submits_once_however_often_it_is_clicked(site: Site, ann: Page) -> None:
    forms, posted = every_form(site), list[str]()
    assert forms.keys() == ACTIONS.keys()
    ann.on("request", lambda request: posted.append(request.url) if request.method == "POST" else None)
    network = ann.context.new_cdp_session(ann)
    network.send("Network.enable")

    def delay(latency_ms: int) -> None:
        conditions = {"offline": False, "latency": latency_ms, "downloadThroughput": -1, "uploadThroughput": -1}
        network.send("Network.emulateNetworkConditions", conditions)

    for action, query in forms.items():
        ann.goto(f"{site.ui}/{action}?{query}")
        # Fills in what is required, and clicks from the page: a slow test driver might click after the response.
        delay(LATENCY_MS)
        with ann.expect_navigation():
            ann.locator("main form[method=post] button").first.evaluate(
                """(button) => {
                    for (const input of button.form.querySelectorAll("[required]")) {
                        if (input.type === "checkbox") input.checked = true;
                        else input.value ||= "ann";
                    }
                    button.click();
                    setTimeout(() => button.click(), 80);
                }"""
            )
        delay(0)
        assert posted == [f"{site.ui}/{action}"]
        posted.clear()
        expect(ann.locator("#failure")).to_have_count(0)
        if ACTIONS[action] and action != "dismiss":  # nothing is lost here
            expect(ann.locator(".done")).to_have_text(ACTIONS[action])
        if action == "new-token":
            expect(ann.locator("#secret")).to_contain_text("artemis_")
    network.detach()


def test_a_form_works_after_back_and_stop_and_ignores_a_click_meant_for_the_former_page(site: Site, ann: Page) -> None:
    site.register("again", "a", "b")
    ann.goto(f"{site.ui}/enable-primary?service=again")
    button = ann.get_by_role("button", name="Enable")
    button.dispatch_event("click", {"detail": 2})
    assert not site.client.get("/api/primaries?service_id=again").json()["primaries"]

    ann.goto(f"{site.ui}/probe?service=again&instance=a")
    ann.route("**/probe", lambda _: None)  # never responds
    with ann.expect_request("**/probe"):
        ann.get_by_role("button", name="Probe now").evaluate("(b) => { b.click(); setTimeout(() => stop(), 100); }")
    with ann.expect_event("requestfailed"):
        pass
    ann.unroute("**/probe")
    for _ in range(2):
        press(ann, "Probe now")
        expect(ann.get_by_role("button", name="Probe again")).to_be_visible()
        ann.go_back()


def test_a_pattern_is_refused_and_a_reload_never_replaces_a_secret(site: Site, ann: Page) -> None:
    site.token("shop", "register")
    ann.goto(f"{site.ui}/new-token?name=shop&right=register")
    prefixes, names = "Services that it may register", "The same by whole name"
    for label, text in (prefixes, "shop-, cart-"), (prefixes, "shop- cart-"), (names, "shop-*"):
        ann.get_by_label(label).fill(text)
        press(ann, "Create")
        expect(ann.locator("#failure")).to_contain_text(re.compile(f"'{re.escape(text)}' .* a list"))
        expect(ann.get_by_label(label)).to_have_value(text)
        ann.get_by_label(label).clear()
    press(ann, "Create")
    ann.get_by_label("Replace shop").check()
    press(ann, "Create")
    secret = ann.locator("#secret").inner_text()
    ann.reload()
    expect(ann.locator("main")).to_contain_text("a token named shop exists")
    assert site.client.get("/api/services", headers={"authorization": f"Bearer {secret}"}).status_code == 200


def test_a_draft_survives_the_end_of_a_login(site: Site, refused: Page) -> None:
    page, requested, draft = refused, list[str](), "\nhunter2 = ö\n\n"
    page.on("request", lambda request: requested.append(request.url))
    site.put("draft/k", b"old")
    page.goto(f"{site.ui}/")
    log_in(page, site.token("eve", "none", write_keys=["draft/"]))
    expect(page.locator("h1")).to_have_text("Keys")  # the overview is not for this token
    page.goto(f"{site.ui}/edit-key?key=draft/k")
    page.get_by_label("Value").fill(draft)
    secret = site.token("eve", "none", write_keys=["draft/"])
    press(page, "Save")
    log_in(page, secret)
    expect(page.locator("main")).to_contain_text("This form has not been submitted.")
    expect(page.get_by_label("Value")).to_have_value(draft)
    assert site.value("draft/k") == b"old"
    press(page, "Save")
    expect(page.locator(".done")).to_have_text("Saved.")
    assert site.value("draft/k") == draft.encode()
    assert "hunter2" not in str([requested, page.context.storage_state(), page.evaluate("({...sessionStorage})")])

    # The next token may not even see the form, so the error page carries the draft.
    page.goto(f"{site.ui}/new-token")
    press(page, "Log out")
    log_in(page, site.token("eve"))
    page.goto(f"{site.ui}/new-token?name=drafted")
    page.get_by_label("Locks that it may hold").fill("a/\nb/")
    secret = site.token("eve", "read")
    press(page, "Create")
    log_in(page, secret)
    expect(page.locator("main")).to_contain_text("requires the admin permission")
    site.call("tokens/update", id="eve", right="admin")
    press(page, "Back to the form")
    expect(page.get_by_label("Locks that it may hold")).to_have_value("a/\nb/")


def test_a_mistyped_confirmation_and_a_bad_filter_keep_their_forms(site: Site, ann: Page) -> None:
    site.register("last", "a")
    ann.goto(f"{site.ui}/pull-out?service=last&instance=a&region=eu")
    typed = {"Reason": "a long story", "Your name": "ann", "To confirm": "lost"}
    for label, text in typed.items():
        ann.get_by_label(label).fill(text)
    press(ann, "Pull out")
    expect(ann.locator("#failure")).to_contain_text("type 'last' to confirm")
    for label, text in typed.items():
        expect(ann.get_by_label(label)).to_have_value(text)
    ann.get_by_label("To confirm").fill("last")
    press(ann, "Pull out")
    expect(ann.locator(".done")).to_contain_text("Pulled out.")

    ann.goto(f"{site.ui}/find?text=10.9.0&health=odd")
    for _ in ("as a page", "while typing"):
        expect(ann.locator("#failure")).to_contain_text("health: must be one of")
        expect(ann.get_by_role("searchbox")).to_have_value("10.9.0")
        expect(ann.locator("#found")).to_be_hidden()
        ann.get_by_role("combobox", name="Health").select_option("")
        expect(ann.locator("#failure")).to_have_count(0)
        expect(ann.get_by_role("row", name="last")).to_be_visible()
        ann.get_by_role("combobox", name="Health").select_option("odd")


def test_the_editor_converts_between_formats_and_keeps_a_value_that_is_too_large(site: Site, ann: Page) -> None:
    value, choice = ann.get_by_label("Value"), ann.get_by_label("Format")
    stored = "\ufeffgröße 😀\r\n".encode() * 9
    site.put("format", stored)
    ann.goto(f"{site.ui}/edit-key?key=format")
    text = value.input_value()
    choice.select_option("base64")
    assert b64decode(value.input_value()) == stored
    choice.select_option("lf")
    assert (value.input_value(), choice.input_value()) == (text, "crlf")
    choice.select_option("base64")
    for typed, cause in ("?", "not valid base64"), ("/w==", "not UTF-8"), ("YQ0KYgo=", "mixed line endings"):
        value.fill(typed)
        choice.select_option("lf")
        expect(ann.locator("#complaint")).to_contain_text(cause)
        assert (value.input_value(), choice.input_value()) == (typed, "base64")
    value.evaluate("(area) => { area.hidden = true; area.value = 'A'.repeat(1100000); }")
    press(ann, "Save")
    expect(ann.locator("#complaint")).to_contain_text("a form may have at most")
    value.evaluate("(area) => { area.value = 'YQ0KYgo='; }")
    press(ann, "Save")
    expect(ann.locator(".done")).to_have_text("Saved.")
    assert site.value("format") == b"a\r\nb\n"


def test_previews_show_who_has_pulled_out_and_why(site: Site, ann: Page, bob: Page) -> None:
    site.register("drained", "a", "b")
    target = "service=drained&instance=a&region=eu"
    bob.goto(f"{site.ui}/pull-out?{target}")
    bob.get_by_label("Reason").fill(LONG_REASON)
    bob.get_by_label("Your name").fill("bob")
    press(bob, "Pull out")
    expect(bob.locator(".done")).to_have_text("Pulled out.")
    for page in f"pull-out?{target}", "pull-out?ip=10.9.0.1", f"bring-back?{target}":
        ann.goto(f"{site.ui}/{page}")
        expect(ann.get_by_role("row", name=LONG_REASON)).to_contain_text("bob")

    # Ending the pull-outs of others does not end one that came after its preview.
    ann.get_by_role("link", name="Preview again, to end the pull-outs of others").click()
    expect(ann.locator("main")).to_contain_text("This ends the pull-out by 'bob'")
    site.call(
        "pull-out", instance={"service_id": "drained", "instance_id": "a", "region_id": "eu"}, by="c", reason="new"
    )
    ann.get_by_label("Reason").fill("repaired")
    expect(ann.get_by_label("Your name")).to_have_value("ann")
    press(ann, "Bring back")
    expect(ann.locator("main")).to_contain_text("the preview was out of date")
    expect(ann.get_by_role("cell", name="new", exact=True)).to_be_visible()


def test_a_stuck_consul_lock_is_found_and_released(site: Site, ann: Page) -> None:
    site.consul_lock("db/leader")
    ann.goto(f"{site.ui}/locks")
    ann.get_by_role("row", name="db/leader").get_by_role("link", name="Release").click()
    ann.get_by_label("Force").check()
    press(ann, "Release")
    expect(ann.locator(".done")).to_contain_text("The session was destroyed.")
    site.consul_lock("db/leader")
    expect(ann.locator("main")).to_contain_text("When that session ends, the key is released")
