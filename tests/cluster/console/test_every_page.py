"""What holds for every live page, in a real browser: it keeps the viewer's place, and means the same on a phone."""

from __future__ import annotations

import itertools
import re
from base64 import b64encode

import httpx
import pytest
from playwright.sync_api import expect

from artemis.api.console.pages import PAGES
from artemis.api.console.viewer import COOKIE
from jepsen_lite.cluster import READY_S, Cluster
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.cluster.console.steps import PATIENCE_MS
from tools.browser import new_page

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

QUERIES = {
    "service": ["id=orders"],
    "instance": ["service=orders&instance=m"],
    "why": ["service=orders&instance=m"],
    "locks": ["", "name=m"],
    "keys": ["prefix=shop/", "key=shop/m", "prefix=shop/&history=1"],
}
"""The views of the pages that have several, or that show nothing without a query."""
ADDRESSES = [f"{name}?{query}" for name in PAGES for query in QUERIES.get(name, [""])]
GROW_ABOVE = {"services?", "find?", "machines?", "history?", "checks?", "traffic?", "locks?", "primaries?", "tokens?"}
"""Some of the pages on which the changes insert rows above the first, so that the browser has to follow that."""
ANN = {"by": "ann", "reason": "testing"}

ON_DEMAND = """
window.EventSource = class extends EventTarget {
  static OPEN = 1;
  readyState = 1;
  close() {}
  timer = setInterval(() => this.dispatchEvent(new Event("alive")), 4000);
  self = (window.stream = this);
};
const text = Response.prototype.text;
Response.prototype.text = async function () { return (window.latest = await text.call(this)); };
"""
"""Lets the test announce a change without waiting for the node's next poll, and keeps the latest response."""
UPDATE = "() => { window.latest = null; stream.dispatchEvent(new MessageEvent('changed', {data: 'other'})); }"
SHOWN_AND_FRESH = """() => {
  const shown = document.getElementById("page").cloneNode(true);
  for (const each of shown.querySelectorAll("details")) each.removeAttribute("open");
  const fresh = new DOMParser().parseFromString(latest, "text/html").getElementById("page");
  return shown.isEqualNode(fresh) ? [] : [shown.outerHTML, fresh.outerHTML];
}"""
TAKE_A_PLACE = """() => {
  // Every page scrolls in both directions, however little it shows.
  const sheet = new CSSStyleSheet();
  sheet.replaceSync("table { min-width: 150vw !important } body { padding-bottom: 100vh }");
  document.adoptedStyleSheets = [sheet];
  for (const each of document.querySelectorAll("details")) each.open = true;
  const row = document.querySelector("tbody tr, .reasons li");
  const links = [...document.querySelectorAll("#page a:not([tabindex])")];
  const focused = row.querySelector("a") ?? links.at(-1);
  focused.focus({ preventScroll: true });
  const texts = document.createTreeWalker(row, NodeFilter.SHOW_TEXT, (node) => Number(/^\\S/.test(node.data)));
  const text = texts.nextNode();
  getSelection().setBaseAndExtent(text, 0, text, Math.min(text.length, 8));
  scrollBy(0, row.getBoundingClientRect().top + 2);
  const tables = [...document.querySelectorAll(".scroll")];
  for (const table of tables) table.scrollLeft = 20;
  window.place = () => ({
    hasFocus: document.activeElement === focused,
    selected: getSelection().toString(),
    top: row.isConnected ? row.getBoundingClientRect().top : null,
    left: tables.map((table) => table.scrollLeft),
    closed: document.querySelectorAll("details:not([open])").length,
  });
}"""
CELLS = """() => [...document.querySelectorAll("tbody td")].filter((cell) => cell.checkVisibility()).map((cell) => {
  const headings = cell.closest("table").tHead.rows[0].cells;
  return {
    heading: headings[cell.cellIndex].textContent,
    text: cell.textContent.trim(),
    label: getComputedStyle(cell, "::before").content,
    isRegular: headings.length === cell.parentNode.cells.length && "key" in cell.parentNode.dataset,
  };
})"""


class Site:
    """A node that enforces tokens, with something on each page of its console."""

    def __init__(self, client):
        self.client = client
        self.url = str(client.base_url.join("/ui/"))
        self.numbers = itertools.count(250, -1)  # each new name and address sorts before the others
        self.call("registry/register", instances=[self.instance("gone", "m", 255) | {"lease_ttl_ms": 5_000}])
        self.call("registry/register", instances=[self.instance("orders", "m", 254)])
        self.call("registry/register", instances=[self.instance("stock", "m", 253) | {"status": "down"}])
        self.call("pull-out", instance=self.key("stock", "m"), **ANN)
        self.call("rules/set", service_id="stock", rule="blue", groups=[{"group_id": "default", "weight": 1}], **ANN)
        self.call("primaries/enable", service_id="orders")
        self.call("regions/export", name="m", services=["orders"])
        self.call("locks/acquire", name="m", session=self.session())
        self.call("locks/acquire", name="m", session=self.session())
        self.put("shop/m", "first")
        session = client.put("/v1/session/create", json={"Behavior": "delete"}).json()["ID"]
        assert client.put(f"/v1/kv/shop/z-lock?acquire={session}").json()
        self.call("tokens/create", id="m", right="none", write_keys=["shop/"])
        until(lambda: client.get("/api/lost-services").json()["services"], "a service is lost")
        client.get("/api/discovery/service?service_id=orders")

    def call(self, path, /, **body):
        response = self.client.post(f"/api/{path}", json=body)
        assert response.is_success, response.text
        return response.json()

    def key(self, service, name):
        return {"region_id": "lab", "service_id": service, "instance_id": name}

    def instance(self, service, name, number):
        address = {"ip": f"10.0.0.{number}", "url": f"http://10.0.0.{number}/", "lease_ttl_ms": 3_600_000}
        checks = [{"type": "ttl", "ttl_ms": 3_600_000, "initial": "passing"}]
        return {**self.key(service, name), **address, "status": "up", "checks": checks}

    def session(self):
        return self.call("sessions/create", ttl_ms=3_600_000)["session"]["id"]

    def put(self, key, text):
        self.call("keys/put", key=key, value=b64encode(text.encode()).decode())

    def changes(self):
        """Add a row to each list, change those, and remove them. Yields after each of these steps."""
        number = next(self.numbers)
        name, session = f"a{number:03}", self.session()
        keys = [self.key(name, name), self.key("orders", name)]
        self.call("registry/register", instances=[self.instance(name, name, number)])
        self.call("registry/register", instances=[self.instance("orders", name, number)])
        self.call("primaries/enable", service_id=name)
        self.call("locks/acquire", name=name, session=session)
        self.call("tokens/create", id=name, right="read")
        self.put(f"shop/{name}", "")
        yield
        self.call("checks/report", **keys[1], verdict="failing")
        self.call("pull-out", instance=keys[0], **ANN)
        self.call("locks/acquire", name="m", session=session)
        self.put("shop/m", f"version\n{number}")
        yield
        self.call("bring-back", instance=keys[0], **ANN)
        self.call("primaries/disable", service_id=name)
        self.call("registry/unregister", instance_keys=keys)
        self.call("sessions/close", id=session)
        self.call("tokens/delete", id=name)
        self.call("keys/delete", key=f"shop/{name}")
        yield

    def log_in(self, page, secret=""):
        secret = secret or self.client.headers["authorization"].removeprefix("Bearer ")
        page.context.add_cookies([{"name": COOKIE, "value": secret, "url": self.url}])


@pytest.fixture(scope="module")
def site(running, tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("site"), size=1, arguments=["--access=enforce", "--consul"])
    with checked(cluster):
        headers = {"authorization": f"Bearer {(cluster.data_dir('n1') / 'admin-token').read_text().strip()}"}
        url = cluster.addresses["n1"].url
        with httpx.Client(base_url=url, headers=headers, trust_env=False, timeout=READY_S) as client:
            yield Site(client)


def test_every_page_keeps_the_place_and_ends_up_like_a_fresh_one(page, site):
    site.log_in(page)
    page.add_init_script(ON_DEMAND)
    followed = set()
    for address in ADDRESSES:
        page.goto(site.url + address)
        page.evaluate(TAKE_A_PLACE)
        before, scrolled = page.evaluate("[place(), scrollY]")
        assert before["hasFocus"], address
        assert before["selected"], address
        assert scrolled, address
        assert all(before["left"]), address
        for step, _ in enumerate(site.changes()):
            page.evaluate(UPDATE)
            until(lambda: page.evaluate("latest !== null"), "the page is updated")
            after, now_scrolled = page.evaluate("[place(), scrollY]")
            assert after == {**before, "top": pytest.approx(before["top"], abs=2)}, (address, step)
            assert page.evaluate(SHOWN_AND_FRESH) == [], (address, step)
            if now_scrolled != scrolled:
                followed.add(address)
    assert followed >= GROW_ABOVE


GENERATED = """(rounds) => {
  let seed = 1;
  const random = (limit) => (seed = (seed * 48271) % 2147483647) % limit;
  const pick = (...choices) => choices[random(choices.length)];
  const some = (most, make) => Array.from({ length: random(most + 1) }, make).join("");
  const text = () => pick("", " ", "\\n", "up", "1 of 2", "1 of 12", "😀", "😁 up");
  const noise = (depth) => some(4, () => {
    const tag = pick("span", "b", "small");
    const attributes = pick("", ' class="a"', ' class="b" title="c"', ' data-key="1"', ' id="d"');
    return depth && random(2) ? `<${tag}${attributes}>${noise(depth - 1)}</${tag}>` : text();
  });
  const generate = () => {
    const keys = ["mine", ..."abcdef"].filter((key) => key === "mine" || random(3));
    const order = new Map(keys.map((key) => [key, random(100)]));
    keys.sort((one, other) => order.get(one) - order.get(other));
    const rows = keys.map((key) => `<li data-key="${key}">${noise(1)}<a href="${key}">${key}</a>${noise(1)}</li>`);
    const innerHTML = `${noise(2)}<ul id="list">${rows.join(pick("", "\\n"))}</ul>${noise(2)}`;
    return Object.assign(document.createElement("div"), { innerHTML });
  };
  const shown = document.body.appendChild(generate());
  const link = shown.querySelector("[href=mine]");
  link.focus();
  getSelection().selectAllChildren(link);
  for (let round = 0; round < rounds; round++) {
    const fresh = generate();
    const before = shown.innerHTML;
    patch(shown, fresh.cloneNode(true));
    const isKept = document.activeElement === link && getSelection().toString() === "mine";
    if (!isKept || !shown.isEqualNode(fresh)) return { isKept, before, wanted: fresh.innerHTML, got: shown.innerHTML };
  }
}"""


def test_generated_changes_give_the_new_content_and_spare_the_row_in_use(page, site):
    site.log_in(page)
    page.goto(f"{site.url}restore-keys")  # any page that has the script and does not update
    assert page.evaluate(GENERATED, 500) is None


def test_the_focus_never_passes_to_another_action(page, site):
    site.log_in(page)
    page.goto(f"{site.url}service?id=orders")
    row = page.get_by_role("row", name="http://10.0.0.254/")
    row.get_by_role("link", name="Pull out").focus()
    site.call("pull-out", instance=site.key("orders", "m"), **ANN)
    expect(row.get_by_role("link", name="Bring back")).not_to_be_focused()
    site.call("bring-back", instance=site.key("orders", "m"), **ANN)


def test_a_token_for_keys_pages_by_keyboard_while_they_change(refused, site):
    page = refused
    for number in range(20):
        site.put("shop/paged", str(number))
    secret = site.call("tokens/create", id="pager", right="none", read_keys=["shop/"])["token"]
    site.log_in(page, secret)
    page.set_viewport_size({"width": 1280, "height": 300})
    page.goto(f"{site.url}keys?key=shop/paged")
    older = page.get_by_role("link", name="Older events")
    older.focus()
    for text in ("one", "two"):
        target = older.get_attribute("href")
        site.put("shop/paged", text)
        expect(older).not_to_have_attribute("href", target)
        assert page.evaluate("scrollY")
    page.keyboard.press("Enter")
    expect(page).to_have_url(re.compile("before="))

    page.route("**/ui/keys?*", lambda route: route.fulfill(status=429), times=1)
    site.put("shop/paged", "three")
    expect(page.locator("#page")).to_have_css("filter", "grayscale(1)")
    site.call("tokens/delete", id="pager")
    expect(page.locator("h1")).to_have_text("Log in")


def test_on_a_phone_every_cell_shows_its_heading(running, site):
    with new_page(running, width=320, height=640) as page:
        page.set_default_timeout(PATIENCE_MS)
        site.log_in(page)
        for address in ADDRESSES:
            page.goto(site.url + address)
            for cell in page.evaluate(CELLS):
                label = f'"{cell["heading"]}: "' if cell["heading"] and cell["text"] else "none"
                assert (cell["label"], cell["isRegular"]) == (label, True), (address, cell)
            assert page.evaluate("document.documentElement.scrollWidth") <= 320, address

        page.goto(f"{site.url}locks")
        (cell,) = [cell for cell in page.evaluate(CELLS) if cell["text"] == "The key is deleted"]
        assert cell["label"] == '"When its session ends: "'
        page.set_viewport_size({"width": 1280, "height": 800})
        assert {cell["label"] for cell in page.evaluate(CELLS)} == {"none"}
