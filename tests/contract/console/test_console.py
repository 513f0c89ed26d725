"""The console without a browser: what its pages say, and who may use them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from hashlib import sha256
from typing import Any
from unittest.mock import AsyncMock
from urllib.parse import urljoin, urlsplit

import httpx
import pytest
from starlette.types import Receive, Scope, Send

from artemis.access.tokens import DeleteToken, PutToken, Token
from artemis.api.config.addresses import IpNetwork
from artemis.api.config.settings import AccessSettings
from artemis.api.console import live, pages, site
from artemis.api.console.actions import ACTIONS
from artemis.api.console.formatting import split_at_ports
from artemis.api.console.pages import PAGES
from artemis.api.server.request_age import CERTIFICATE
from tests.support.console import HOSTILE, Console, Elements, assert_command_exists
from tests.support.http import ADMIN, pull_out, snake_instance

ADDRESSES = {
    "service": "service?id=orders",
    "instance": "instance?service=orders&instance=a",
    "find": "find?text=10.0.0",
    "why": "why?service=orders&instance=a",
}
"""Query strings for the pages that show nothing without one."""


def test_the_first_page_says_who_leads_and_what_is_registered() -> None:
    console = Console()
    assert console.api.get("/").headers["location"] == console.api.get("/ui").headers["location"] == "ui/"
    console.register()
    console.register("billing", "b", status="down")
    page = console.get()
    for text in ("1 service has an ongoing outage.", "the leader is n1", "2 services with 2 instances", "none serving"):
        assert text in page.text
    console.node.disconnected.add("n2")
    assert "n2 is unreachable." in console.get().text
    assert "artemis member replace n2 NEW-ID HOST:PORT" in console.get("members").text


@pytest.mark.slow
def test_the_first_page_begins_with_the_worst_and_joins_what_happened_at_once() -> None:
    console = Console()
    for name in "abc":
        console.register(name=name, status="down" if name == "c" else "up")
    console.register("search", status="down")
    page = console.get()
    assert page.text.index("search 0 of 1") < page.text.index("orders 2 of 3")
    assert "registered orders 3 instances Full history" in page.text


@pytest.mark.slow
def test_the_sick_instances_of_a_service_are_found_among_many() -> None:
    console = Console()
    for number in range(12):
        where = {"zone_id": f"zone{number % 2}", "status": "down" if number == 7 else "up"}
        console.register(name=f"i{number}", **where)
    link = console.get("service", id="orders").link("trouble=true")
    page = console.get(link)
    assert page.states() == ["down"]
    assert [link for link in page.links() if "pull-out?service=orders&zone=" in link] == [
        "pull-out?service=orders&zone=zone1&region=lab"
    ]
    console.post("pull-out", {"service": "orders", "instance": "i7", "region": "lab", "by": "ann", "reason": "r"})
    assert "No instance matches the filters." in console.get(link).text


@pytest.mark.slow
def test_pages_say_when_there_is_more_than_they_show(monkeypatch: pytest.MonkeyPatch) -> None:
    console = Console()
    for name in "abc":
        console.register(name=name)
        pull_out(console.api, "orders", name, "lab")
    for number in range(98):
        console.register(f"service-{number}")
        console.register(f"service-{number}", "b")
    monkeypatch.setattr(pages, "TRAFFIC_ROWS", 2)
    assert "Showing the newest 2 of 3." in console.get("traffic").text
    assert "Older events" in console.get("history").text
    assert "Showing" not in console.get("history", service="orders").text


@pytest.mark.parametrize("name", PAGES)
def test_each_page_shows_hostile_names_as_text_and_takes_nothing_from_elsewhere(name: str) -> None:
    console = Console()
    console.cookies["artemis-token"] = ADMIN["authorization"].removeprefix("Bearer ")
    names = dict.fromkeys(("machine_name", "zone_id", "group_id"), HOSTILE)
    metadata = dict.fromkeys((HOSTILE, "version", "tags"), HOSTILE)
    console.register(HOSTILE, HOSTILE, **names, metadata=metadata, url="javascript:alert(3)")
    console.operate("rules/set", service_id=HOSTILE, rule=HOSTILE, groups=[{"group_id": HOSTILE, "weight": 1}])
    console.operate("pull-out", instance={"service_id": HOSTILE, "instance_id": HOSTILE}, by=HOSTILE, reason=HOSTILE)
    console.register()
    query = {"service": {"id": HOSTILE}, "instance": {"service": HOSTILE, "instance": HOSTILE}}.get(name)
    page = console.get(name, **query) if query else console.get(ADDRESSES.get(name, name))
    shown = {"services", "service", "instance", "find", "machines", "history", "outages", "traffic", ""}
    assert (HOSTILE in page.text) == (name in shown)
    for tag, attributes in page.found:
        assert not [each for each in attributes if each.startswith("on") or each == "style"]
        assert tag != "style"
        assert tag != "script" or (attributes["src"] or "").startswith("static/")
    others = [link for link in page.links() if link.startswith("/") or urlsplit(link).scheme]
    assert not [link for link in others if not link.startswith(("http://192.168.1.100", "http://n"))]


@pytest.mark.parametrize("name", PAGES)
def test_each_page_names_the_command_and_the_json_that_say_the_same(name: str) -> None:
    console = Console()
    console.cookies["artemis-token"] = ADMIN["authorization"].removeprefix("Bearer ")
    console.register()
    page = console.get(ADDRESSES.get(name, name))
    (link,) = (link for link in page.links() if link.startswith("api/"))
    answer = console.api.get(f"/ui/{link}", **console._headers()).json()
    if name in ("locks", "primaries", "keys"):  # their API has no status in the body
        assert answer["revision"] == console.node.registry.revision
    else:
        assert (answer.get("response_status") or answer["responseStatus"])["status"] == "success"
    assert_command_exists(page)


@pytest.mark.parametrize(
    "page",
    [
        "find",
        "find?machine=10.0.0.1&health=pulled-out&tag=a&tag=b&metadata=k%3Dv&group=g&zone=z",
        "service?id=orders&health=down",
        "machines?text=10&zone=z",
        "pull-out?zone=z&region=lab",
        "unregister?service=orders&instance=a",
        "checks?service=orders&verdict=failing",
        "probe?service=orders&instance=a",
        "enable-primary?service=orders",
        "disable-primary?service=orders",
    ],
)
def test_the_commands_of_filtered_lists_and_actions_exist(page: str) -> None:
    assert_command_exists(Console().get(page))


@pytest.mark.parametrize("name", ["--server=http://127.0.0.1:9", "-q", "a'b $(c)"])
@pytest.mark.parametrize(
    "page", ["history", "outages", "why", "checks", "traffic", "listeners", "unregister", "pull-out"]
)
def test_an_id_stays_an_argument_of_the_command(page: str, name: str) -> None:
    assert assert_command_exists(Console().get(page, service=name, instance="a"))["service"] == name


@pytest.mark.parametrize("page", ["traffic?service=a%1B%5B201~b", "services?trouble=true", "why"])
def test_a_page_names_no_command_that_is_unsafe_or_does_something_else(page: str) -> None:
    assert "Command:" not in Console().get(page).text


@pytest.mark.slow
def test_lists_come_in_pages_and_are_searched() -> None:
    console = Console()
    for number in range(101):
        console.register(f"service-{number:03}")
    first = console.get("services")
    assert "service-099" in first.text
    assert "service-100" not in first.text
    (following,) = (link for link in first.links() if "after=" in link)
    assert "service-100" in console.get(following).text
    assert "service-007" in console.get("services", text="E-007").text
    assert "No service matches the filters." in console.get("services", trouble="true").text


@pytest.mark.slow
def test_only_a_service_that_never_was_may_be_misspelled() -> None:
    console = Console()
    for name in ("orders-1", "orders-2"):
        console.register(name)
    key = {"region_id": "lab", "service_id": "orders-2", "instance_id": "a"}
    console.api.post("/api/registry/unregister", {"instance_keys": [key]})
    gone, unknown = (console.get("service", id=name).text for name in ("orders-2", "orders-3"))
    assert "No instance is registered." in gone
    assert "No service named" not in gone
    assert "No service named 'orders-3'. Did you mean 'orders-1'?" in unknown


@pytest.mark.slow
def test_a_service_is_found_among_a_thousand_others_that_contain_its_name() -> None:
    console = Console()
    others = [snake_instance(f"all-orders-{number}") for number in range(1_000)]
    assert console.api.post("/api/registry/register", {"instances": others}).status_code == 200
    console.register()
    assert "The only instance is up." in console.get("service", id="orders").text


@pytest.mark.slow
def test_an_order_says_what_it_hits_and_shows_the_state_after_it() -> None:
    console = Console()
    console.register(ip="10.0.0.7")
    console.register(name="b")
    console.register("billing", ip="10.0.0.7")
    asked = console.get("pull-out", ip="10.0.0.7")
    assert asked.rows("Service", "Instances affected", "Available afterwards") == [
        ("billing", "1 of 1", "none"),
        ("orders", "1 of 2", "1"),
    ]
    form = {"ip": "10.0.0.7", "reason": "its disk fails", "by": "ann"}
    refused = console.post("pull-out", form)
    assert (refused.status_code, "type &#39;10.0.0.7&#39; to confirm" in refused.text) == (400, True)
    done = console.post("pull-out", {**form, "sure": "10.0.0.7"})
    assert done.status_code == 303
    after = console.get(done.headers["location"])
    assert "Pulled out." in after.text
    assert after.states() == ["out", "out"]
    assert "its disk fails" in console.get("history").text
    assert "machine 10.0.0.7" in console.get("traffic").text
    console.post("bring-back", {**form, "reason": "new disk"})
    assert console.get("service", id="orders").states() == ["healthy", "healthy"]
    left = console.post("unregister", {"service": "orders", "instance": "b", "region": "lab"}).headers["location"]
    assert "Unregistered." in console.get(left).text


@pytest.mark.slow
def test_weights_are_released() -> None:
    console = Console()
    for group in ("blue", "green"):
        console.register(name=group, group_id=group, zone_id="zone1")
    key = {"serviceId": "orders", "regionId": "lab", "zoneId": "zone1", "appId": "app", "status": "active"}
    said = {"operation": "create", "operatorId": "ann", "token": "t"}
    rule = {"serviceId": "orders", "name": "canary", "strategy": "weighted-round-robin", "status": "active"}
    groups = [{**key, "name": "blue", "weight": 30}, {**key, "name": "green", "weight": 10}]
    made = console.api.post(
        "/api/management/group/create-route-rule.json", {**said, "routeRule": rule, "groups": groups}
    )
    assert made.json()["responseStatus"]["status"] == "success", made.text
    page = console.get("traffic")
    assert page.text.count("when released") == 2
    (link,) = (link for link in page.links() if link.startswith("release"))
    assert "blue 50% → 75%" in console.get(link).text
    form = {"service": "orders", "rule": "canary", "reason": "it works", "by": "ann"}
    after = console.get(console.post("release", form).headers["location"])
    assert "when released" not in after.text
    assert "75%" in after.text


@pytest.mark.slow
def test_without_a_quorum_everything_can_be_read_and_nothing_changed() -> None:
    console = Console()
    console.register()
    console.node.cut_off, console.node.apply_lag_ms = True, 61_000
    for name in ("", "services", "service", "instance", "checks", "find", "history", "traffic", "listeners"):
        page = console.get(ADDRESSES.get(name, name))
        assert "No quorum. Showing the local state of n1, about 1m old." in page.text
    asked = console.get("pull-out", service="orders", instance="a", region="lab")
    assert [attributes for tag, attributes in asked.found if tag == "button" and "disabled" in attributes]
    assert "No quorum at " in asked.text  # a form does not update

    # A form that was opened earlier comes back with its input, and can be submitted again.
    refused = console.post("new-token", {"name": "shop", "right": "read"}, **ADMIN)
    assert (refused.status_code, "Nothing was changed: no leader" in refused.text) == (503, True)
    assert "disabled" not in refused.text


@pytest.mark.parametrize("definite", [True, False])
def test_a_form_says_that_nothing_was_changed_only_if_that_is_certain(definite) -> None:
    console = Console()
    if definite:
        console.cluster.leader_id = None
    else:
        console.node.loses_answers = 9
    text = console.post("dismiss", {"service": "orders"}, **ADMIN).text
    assert ("Nothing was changed" in text, "outcome is unknown" in text) == (definite, not definite)


@pytest.mark.slow
def test_a_token_is_kept_in_a_cookie_that_only_the_console_gets() -> None:
    console = Console(access=AccessSettings(mode="enforce"))
    for page in ("", "services", "pull-out"):
        assert "Log in" in console.get(page, status=401).text
    assert console.post("log-in", {"token": "wrong"}).status_code == 401
    made = console.post("log-in", {"token": console.token("read"), "next": "/ui/services?text=a"})
    assert (made.status_code, made.headers["location"]) == (303, "services?text=a")
    cookie = made.headers["set-cookie"]
    assert {"HttpOnly", "SameSite=lax", "Max-Age=43200"} <= set(cookie.split("; "))
    assert console.post("log-in", {"token": "read", "next": "//evil.test"}).headers["location"] == "./"
    console.cookies["artemis-token"] = "read"
    assert "Services" in console.get("services").text
    assert "it requires the operate permission" in console.get("pull-out", status=403, ip="10.0.0.1").text
    assert "it requires the admin permission" in console.get("tokens", status=403).text
    assert "artemis-token=" in console.post("log-out", {}).headers["set-cookie"]


def test_after_log_in_the_form_is_there_again() -> None:
    console = Console(access=AccessSettings(mode="enforce"))
    form = "/ui/unregister?service=orders&instance=a"
    refused = console.get(form.removeprefix("/ui/"), 401)
    wrong = Elements(console.post("log-in", {"token": "wrong", "next": form}, referer="http://node.test/ui/x").text)
    for page in (refused, wrong):
        assert {"type": "hidden", "name": "next", "value": form.removeprefix("/ui/")} in [
            attributes for _, attributes in page.found
        ]
    assert console.api.get("/ui/log-in").headers["location"] == "./"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"sec-fetch-site": "same-origin"}, 303),
        ({"sec-fetch-site": "same-site"}, 403),
        ({"sec-fetch-site": "cross-site", "origin": "http://evil.test"}, 403),
    ],
)
def test_forms_of_other_sites_change_nothing(headers: dict[str, str], status: int) -> None:
    console = Console(allowed_origins=("*",))
    console.register()
    console.register(name="b")
    form = {"service": "orders", "instance": "a", "reason": "r", "by": "ann"}
    assert console.post("pull-out", form, **headers).status_code == status
    assert ("out" in console.get("service", id="orders").states()) == (status == 303)


@pytest.mark.slow
def test_a_form_is_bounded_whatever_encoding_it_names() -> None:
    console = Console()
    console.register()
    console.register(name="b")
    form = {"service": "orders", "instance": "a", "reason": "r", "by": "ann"}
    refused = console.post("pull-out", {**form, "padding": "x" * site.FORM_BYTES_MAX})
    assert refused.status_code == 413
    assert f"at most {site.FORM_BYTES_MAX} bytes" in refused.text
    assert "out" not in console.get("service", id="orders").states()
    assert console.post("pull-out", form, **{"content-encoding": "UTF-8"}).status_code == 303


def test_without_fetch_metadata_the_origin_of_a_form_decides() -> None:
    assert site.is_cross_site({"origin": "http://evil.test", "host": "node.test"})
    assert site.is_cross_site({"origin": "null", "host": "node.test"})
    assert not site.is_cross_site({"origin": "https://node.test", "host": "node.test"})
    assert not site.is_cross_site({"host": "node.test"})


def test_open_pages_hear_of_changes_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "POLL_S", 3600)
    console = Console()
    console.register()
    following = live.ChangeNotifier(console.node)

    async def story() -> None:
        first = following.state()
        events = following.events(first)
        assert await anext(events) == b"retry: 1000\n\n"
        heard = asyncio.ensure_future(anext(events))
        for _ in range(3):
            following._poll()
            await asyncio.sleep(0)
        assert not heard.done()
        console.node.disconnected.add("n2")
        following._poll()
        assert f"event: changed\ndata: {following.state()}\n\n".encode() in await heard
        assert following.state() != first
        following.end()
        with pytest.raises(StopAsyncIteration):
            await anext(events)

    asyncio.run(story())


@pytest.mark.slow
def test_all_who_look_at_a_page_share_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(site, "RENDER_CACHE_S", 3600)  # a busy machine may need longer than the default
    console = Console()
    console.register()
    rendered: list[str] = []
    render = site.Console._render

    def counted(self: site.Console, *arguments: Any) -> bytes:
        rendered.append(arguments[2])
        return render(self, *arguments)

    monkeypatch.setattr(site.Console, "_render", counted)

    async def story() -> None:
        asked = [console.api.sending("GET", "/ui/services", content=None, headers={}) for _ in range(20)]
        assert len({answer.text for answer in await asyncio.gather(*asked)}) == 1

    asyncio.run(story())
    assert rendered == ["services"]


@pytest.mark.parametrize(
    ("reader", "status"),
    [
        ({"names": ["bob"]}, 403),
        ({}, 401),
        ({"cookie": "reader"}, 403),
        ({"cookie": "reader", "names": ["ann"]}, 403),
        ({"cookie": "deleted"}, 401),
    ],
)
def test_nobody_is_shown_the_page_of_others_with_more_rights(reader: dict[str, Any], status: int) -> None:
    """A reader requests a page at the same time as the administrator ann, who authenticates with a certificate."""
    console = Console(access=AccessSettings(mode="enforce"))
    digest = sha256(b"reader").digest()
    for token in (Token("ann", b"", "admin"), Token("bob", b"", "read"), Token("reader", digest, "read")):
        asyncio.run(console.node.propose(PutToken(token), timeout_ms=1_000))

    async def story() -> list[int]:
        return list(await asyncio.gather(looking(console, names=["ann"]), looking(console, **reader)))

    assert asyncio.run(story()) == [200, status]


def test_a_shared_page_is_for_those_with_the_same_rights() -> None:
    """One cookie from two addresses, and addresses of which only one may read."""
    console = Console(access=AccessSettings(mode="enforce", anonymous_read=(IpNetwork("10.0.0.1/32"),)))
    secret = console.token("read")

    async def story() -> list[int]:
        asked = [looking(console, "services", address=f"10.0.0.{number}") for number in (1, 2)]
        asked += [looking(console, "services", address=f"10.0.0.{number}", cookie=secret) for number in (1, 2)]
        found = list(await asyncio.gather(*asked))
        await console.node.propose(DeleteToken("read"), timeout_ms=1_000)
        return [*found, await looking(console, "services", address="10.0.0.2", cookie=secret)]

    assert asyncio.run(story()) == [200, 401, 200, 200, 401]


async def looking(
    console: Console, page: str = "tokens", address: str = "192.0.2.7", names: Iterable[str] = (), cookie: str = ""
) -> int:
    """The status of a page. ``names``: those in the certificate of the client."""

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        await console.api.app({**scope, CERTIFICATE: names}, receive, send)

    transport = httpx.ASGITransport(app=app, client=(address, 5))
    headers = {"cookie": f"artemis-token={cookie}"} if cookie else {}
    async with httpx.AsyncClient(transport=transport, base_url="http://node.test", headers=headers) as client:
        return (await client.get(f"/ui/{page}")).status_code


def test_the_console_can_be_off() -> None:
    console = Console(console=False)
    assert console.api.get("/ui/").status_code == console.api.get("/").status_code == 404


def test_browsers_may_cache_the_script():
    answer = Console().api.get("/ui/static/console.js?x")
    assert answer.headers["cache-control"] == "max-age=31536000, immutable"
    assert answer.headers["content-type"].startswith("text/javascript")


@pytest.mark.parametrize("path", ["replication/registry/services.json", "discovery/services", "snapshot"])
def test_the_console_is_no_second_way_to_the_whole_api(path: str) -> None:
    assert Console().api.get(f"/ui/api/{path}").status_code == 404


def test_a_form_for_which_there_is_no_memory_gets_an_error_page() -> None:
    scope = {"type": "http", "method": "POST", "path": "/ui/log-in", "query_string": b"", "headers": []}
    part = {"type": "http.request", "body": b"x" * 4_000, "more_body": True}
    send = AsyncMock()
    asyncio.run(Console(held_bytes_max=5_000).api.app(scope, AsyncMock(return_value=part), send))
    start, body = (call.args[0] for call in send.call_args_list)
    assert (start["status"], dict(start["headers"])[b"content-type"]) == (503, b"text/html; charset=utf-8")
    assert b"Nothing was changed" in body["body"]


def test_a_client_that_leaves_within_a_form_is_no_error() -> None:
    scope = {"type": "http", "method": "POST", "path": "/ui/log-in", "query_string": b"", "headers": []}
    send = AsyncMock()
    asyncio.run(Console().api.app(scope, AsyncMock(return_value={"type": "http.disconnect"}), send))
    send.assert_not_called()


@pytest.mark.parametrize("page", [*PAGES, "pull-out?ip=10.0.0.1", "no/such/page", "api/why"])
def test_no_link_leaves_the_path_prefix_of_a_proxy(page: str) -> None:
    console = Console()
    console.cookies["artemis-token"] = "unknown"  # adds the form to log out
    console.register()
    page = ADDRESSES.get(page, page)
    links = Elements(console.api.get(f"/ui/{page}", **console._headers()).text).links()
    resolved = [urljoin(f"http://proxy.test/registry/ui/{page}", link) for link in links]
    own = [url for url in resolved if url.startswith("http://proxy.test/")]
    assert "http://proxy.test/registry/ui/log-out" in own
    for url in own:
        name = urlsplit(url).path.removeprefix("/registry/ui/")
        assert name in (*PAGES, *ACTIONS, "log-in", "log-out", page) or name.startswith(("static/", "api/")), url


@pytest.mark.parametrize("given", ["https://evil.test/", "javascript:alert(1)", "\\\\evil.test", "../api/tokens", ""])
def test_logging_in_never_redirects_out_of_the_console(given: str) -> None:
    console = Console(access=AccessSettings(mode="enforce"))
    location = console.post("log-in", {"token": console.token("read"), "next": given}).headers["location"]
    assert location in ("./", "tokens")


def test_the_cookie_is_secure_behind_a_proxy_that_terminates_tls() -> None:
    console = Console(access=AccessSettings(mode="enforce"))
    form = {"token": console.token("read")}
    assert "Secure" in console.post("log-in", form, origin="https://proxy.test").headers["set-cookie"]
    assert "Secure" not in console.post("log-in", form, origin="http://proxy.test").headers["set-cookie"]


@pytest.mark.parametrize(
    ("text", "unbroken"),
    [
        ("http://10.30.0.7:8080/", ["http://10.30.0.7:8080/"]),
        ("http://orders-0.orders.production.svc.cluster.local:8443/v1", ["production.svc.cluster.local:8443/"]),
        ("It is listed at db:5432, not at db2:5432.", ["db:5432", "db2:5432"]),
        ("http://[::1]:8080", ["http://[::1", "]:8080"]),
        ("http://orders/", []),
    ],
)
def test_a_port_stays_in_one_piece(text: str, unbroken: list[str]) -> None:
    pieces = list(split_at_ports(text))
    assert "".join(piece for piece, _ in pieces) == text
    assert [piece for piece, has_port in pieces if has_port] == unbroken
