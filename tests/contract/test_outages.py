"""``/api/outages``, its console page and its rows on the overview, and the filter of keys in a service's timeline."""

from urllib.parse import urlencode

import pytest

from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.console import outages as console_outages
from artemis.api.console.events import iso_time
from artemis.api.console.viewer import COOKIE
from artemis.api.service.events import search
from tests.support.console import HOSTILE, Console, assert_command_exists
from tests.support.http import ADMIN, NOW_MS, Api, pull_out
from tests.support.linked_node import at, three_regions

HOUR_MS = 3_600_000


@pytest.fixture
def console():
    return Console()


def read(api, token=None, **query):
    found = api.get(f"/api/outages?{urlencode(query)}", **(token or {})).json()
    assert found["response_status"]["status"] == "success", found
    return found


def services(api, token=None, **query):
    return [row["service_id"] for row in read(api, token, **query)["outages"]]


def unregister(console, service_id, name="a", **headers):
    key = {"region_id": "lab", "service_id": service_id, "instance_id": name}
    assert console.api.post("/api/registry/unregister", {"instance_keys": [key]}, **headers).is_success


def outage(console, service_id, duration_ms=5_000):
    console.register(service_id, lease_ttl_ms=100 * HOUR_MS)
    console.register(service_id, status="down", lease_ttl_ms=100 * HOUR_MS)
    console.cluster.advance(duration_ms)
    console.register(service_id, lease_ttl_ms=100 * HOUR_MS)


def test_a_period_has_its_service_times_and_first_event_in_both_dialects(console):
    outage(console, "Orders")
    (row,) = read(console.api)["outages"]
    (event,) = [each for each in console.api.get("/api/history").json()["events"] if each["serving"] == 0]
    assert row == {"service_id": "orders", "since": NOW_MS, "until": NOW_MS + 5_000, "orderly": False, "event": event}
    camel = console.api.get("/artemis/api/outages").json()
    assert (camel["completeSince"], camel["outages"][0]["event"]["instanceId"]) == (0, "a")
    assert camel["outages"][0]["serviceId"] == "orders"


def drain(console):
    pull_out(console.api, "orders", "a", "lab")


def stop(console):
    unregister(console, "orders")


def crash(console):
    unregister(console, "orders", x_artemis_crash="SIGABRT")


def other(status="up", **fields):
    return lambda console: console.register("orders", "b", status=status, **fields)


def report(verdict):
    body = {"region_id": "lab", "service_id": "orders", "instance_id": "b", "verdict": verdict}
    return lambda console: console.api.post("/api/checks/report", body).raise_for_status()


def expire(console):
    console.cluster.advance(61_000)


CHECKED = other(checks=[{"type": "ttl", "ttl_ms": HOUR_MS}], lease_ttl_ms=HOUR_MS)


@pytest.mark.parametrize(
    ("steps", "event", "is_orderly"),
    [
        ([stop], "unregistered", True),
        ([drain], "pulled-out", True),
        ([drain, stop], "pulled-out", True),
        ([stop, CHECKED, report("passing")], "unregistered", True),
        ([stop, other("STARTING"), other()], "unregistered", True),
        ([other("starting"), drain], "pulled-out", True),
        ([stop, other("starting"), other("down")], "unregistered", False),
        ([stop, other("starting"), expire], "unregistered", False),
        ([crash], "unregistered", False),
        ([expire], "expired", False),
        ([drain, expire], "pulled-out", False),
        ([drain, crash], "pulled-out", False),
        ([other("down"), stop], "unregistered", False),
        ([stop, other("down"), other()], "unregistered", False),
        ([CHECKED, report("failing"), drain], "pulled-out", False),
        ([stop, CHECKED, report("failing")], "unregistered", False),
    ],
)
def test_an_orderly_period_is_shown_only_on_request(console, steps, event, is_orderly):
    console.register()
    for step in steps:
        step(console)
        read(console.api)  # so that each step changes a stored period
    (row,) = read(console.api, orderly="true")["outages"]
    assert (row["event"]["event"], row["orderly"]) == (event, is_orderly)
    shown = [] if is_orderly else ["orders"]
    assert services(console.api) == shown == [name for name, _ in console.get("outages").rows("Service", "To")]
    assert [name for name, _ in console.get().rows("Service", "To")] == shown
    assert console.get("outages", orderly="true").column("Service") == ["orders"]


def test_times_teams_and_read_limits_select_periods(console):
    for name in ("shop-web", "cart", "bank", "stray"):
        outage(console, name, HOUR_MS)
    for team in {"name": "shop", "services": ["shop-"], "exact_services": ["cart"]}, {"name": "b", "services": ["b"]}:
        assert console.api.post("/api/teams/set", team, **ADMIN).is_success
    api = console.api
    assert [row.get("team") for row in read(api)["outages"]] == [None, "b", "shop", "shop"]
    assert services(api, team="SHOP") == ["cart", "shop-web"] == console.get("outages", team="shop").column("Service")
    assert (services(api, team="-"), services(api, team="nobody")) == (["stray"], [])
    assert (services(api, team="b", service="BANK"), services(api, team="shop", service="bank")) == (["bank"], [])

    since_ms, until_ms = NOW_MS + HOUR_MS + 1_000, NOW_MS + 2 * HOUR_MS
    assert services(api, since=since_ms, until=until_ms) == ["bank", "cart"]
    page = console.get("outages", since=iso_time(since_ms), until=iso_time(until_ms), team="shop")
    assert page.rows("Service", "Team", "Duration") == [("cart", "shop", "1h")]
    assert assert_command_exists(page)["since"] == since_ms

    body = {"id": "limited", "right": "read", "read_services": ["shop-", "stray"]}
    secret = api.post("/api/tokens/create", body, **ADMIN).json()["token"]
    token, console.cookies = {"authorization": f"Bearer {secret}"}, {COOKIE: secret}
    api.app.state.deps.layer.authorizer.use(AccessSettings(mode="enforce"))
    assert services(api, token) == ["stray", "shop-web"] == console.get().column("Service")[:2]
    assert (services(api, token, team="shop"), services(api, token, team="b")) == (["shop-web"], [])
    assert "older" not in read(api, token, limit=2)
    assert api.get("/api/outages?service=bank", **token).status_code == 403
    assert api.get("/api/outages").status_code == 401


def test_an_imported_service_is_listed_by_its_id_and_a_failover_serves():
    linked = three_regions()
    linked.policy("orders", "eu")
    linked.add(at("lab", "orders", status="down"))
    linked.remove(at("eu", "stock", 2))
    assert all("until" in row for row in read(linked.api)["outages"])
    assert "stock@eu" not in services(linked.api)
    assert services(linked.api, service="stock@eu") == ["stock@eu"]


@pytest.mark.parametrize(
    ("query", "cause"),
    [
        ("outages?since=yesterday", "since: must be 0 to"),
        ("outages?since=2&until=1", "since: must not be after until"),
        ("outages?limit=0", "limit: must be 1 to 1000"),
        ("outages?orderly=yes", "orderly: must be true or false"),
        ("outages?before=7", "before: must be the value of older"),
        ("outages?actor=ann", "actor"),
        ("history?key_text=shop", "key_text: requires include=keys"),
    ],
)
def test_a_bad_parameter_is_named(console, query, cause):
    response = console.api.get(f"/api/{query}")
    assert (response.status_code, cause in response.json()["message"]) == (400, True), response.text


def test_the_overview_has_a_row_for_each_service_with_an_outage_in_24_hours(console, monkeypatch):
    for name in ("old", "long"):
        console.register(name, lease_ttl_ms=100 * HOUR_MS)
    assert "All members and services are healthy." in console.get().text
    outage(console, "old")
    outage(console, "long", 25 * HOUR_MS)
    for _ in range(3):
        outage(console, HOSTILE)
    monkeypatch.setattr("tests.support.http.NOW_MS", NOW_MS + 26 * HOUR_MS)
    page = console.get(uncached="1")
    assert "All members are healthy. 2 services had outages in the last 24 hours." in page.text
    assert page.rows("Service", "Duration", "Began with") == [
        (HOSTILE, "5s", "changed: a"),
        ("long", "1d", "changed: a"),
    ]
    assert console.get(page.link("key_text=%3Cscript")).column("Serving")[0] == "0"
    assert console.get(page.link("outages?since")).column("Service") == [HOSTILE] * 3 + ["long"]
    assert not [tag for tag, attributes in page.found if tag == "img" and "onerror" in attributes]


def test_the_overview_links_to_the_services_beyond_its_rows_and_the_list_has_pages(console, monkeypatch):
    monkeypatch.setattr(console_outages, "OVERVIEW_OUTAGES", 2)
    monkeypatch.setattr(console_outages, "PAGE_ROWS", 2)
    for name in "abcc":
        outage(console, name)
    page = console.get()
    assert "2+ services had outages" in page.text
    first = console.get(page.link("latest=true"))
    assert page.rows("Service", "Duration") == first.rows("Service", "Duration") == [("c", "5s"), ("b", "5s")]
    last = console.get(first.link("before="))
    assert (last.column("Service"), "Older outages" in last.text) == (["a"], False)
    assert assert_command_exists(last)["latest"]


def test_later_outages_that_have_ended_do_not_displace_an_ongoing_one(console, monkeypatch):
    monkeypatch.setattr(console_outages, "OVERVIEW_OUTAGES", 2)
    outage(console, "orders")
    crash(console)
    for name in "abc":
        outage(console, name)
    page = console.get()
    assert "1 service has an ongoing outage." in page.text
    assert [name for name, _ in page.rows("Service", "To")] == ["orders", "c", "b"]
    ongoing = console.get("outages", ongoing="true")
    assert ongoing.rows("Service", "To") == [("orders", "ongoing")]
    assert assert_command_exists(ongoing)["ongoing"]

    for name in "abc":
        unregister(console, name, x_artemis_crash="1")
    assert "2+ services have ongoing outages." in console.get(uncached="1").text
    assert services(console.api, ongoing="true", latest="true") == ["c", "b", "a", "orders"]


def test_the_pages_say_where_the_list_has_a_gap(console):
    console.register(status="down")
    console.get("outages")
    console.node.follows = False
    key = {"region_id": "lab", "service_id": "orders", "instance_id": "a"}
    assert (
        Api(console.cluster["n2"], HttpSettings(region_id="lab"))
        .post("/api/registry/unregister", {"instance_keys": [key]})
        .is_success
    )
    console.node.install_snapshot(console.cluster["n2"])
    assert len(read(console.api)["gaps"]) == 1
    for page in console.get(), console.get("outages", orderly="true"):
        assert "so outages of that time may be missing" in page.text
        assert page.column("To")[-1] == "unknown"
    assert page.column("From (UTC)")[0].endswith("or earlier")


def test_a_member_without_a_history_does_not_claim_that_there_was_no_outage(console):
    console.api.app.state.deps.layer.recorder._store = None
    assert read(console.api)["degraded"] == "history_bytes is 0"
    for page in console.get(), console.get("outages"):
        assert "cannot tell whether there were outages, because history_bytes is 0" in page.text
        assert "No outages" not in page.text


def write_keys(console, *keys):
    operations = [{"op": "put", "key": key, "value": "eA=="} for key in keys]
    console.api.post("/api/keys/transaction", {"operations": operations}, **ADMIN).raise_for_status()


def test_the_link_from_a_service_hides_the_keys_of_others(console, monkeypatch):
    monkeypatch.setattr(search, "READS_MAX", 1)  # so that the database has to skip them
    console.register("Shop")
    for keys in ["config/SHOP/db"], ["Ärger/shop"], ["Ärger/bank"], ["config/bank/a", "config/cart/b"]:
        write_keys(console, *keys)
    for number in range(4):
        write_keys(console, f"config/bank/{number}")
    found = console.api.get("/api/history?include=keys&key_text=sHop&limit=5", **ADMIN).json()
    assert [each.get("key") for each in found["events"]] == ["config/", "Ärger/shop", "config/SHOP/db", None]
    found = console.api.get("/api/history?include=keys&key_text=äRGER/B", **ADMIN).json()
    assert [each.get("key") for each in found["events"]] == ["config/", "Ärger/bank", None]

    links = [link for link in console.get("service", id="shop").links() if link.startswith("history?")]
    assert all("key_text=shop" in link.lower() for link in links)
    page = console.get(links[-1])
    assert [each for each in page.column("Subject") if "key" in each] == [
        "2 keys in config/",
        "key Ärger/shop",
        "key config/SHOP/db",
    ]
    assert [attributes["value"] for _, attributes in page.found if attributes.get("name") == "key_text"] == ["Shop"]
    assert "Writes of keys that do not contain Shop are hidden. Writes of several keys always show." in page.text
    assert assert_command_exists(page)["key_text"] == "Shop"

    whole = console.get(page.link("history?service=Shop"))
    assert (sum("key" in each for each in whole.column("Subject")), "are hidden" in whole.text) == (8, False)
    assert "are hidden" not in console.get("history", key_text="shop", only="services").text
    assert f"do not contain {HOSTILE} are hidden" in console.get("history", key_text=HOSTILE).text
