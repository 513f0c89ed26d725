"""``/api/outages``, its console page and its rows on the overview, and the filter of keys in a service's timeline."""

from urllib.parse import urlencode

import pytest

from artemis.api.common.text import outage_kind
from artemis.api.config.settings import AccessSettings, HttpSettings
from artemis.api.console import outages as console_outages
from artemis.api.console.events import iso_time
from artemis.api.console.viewer import COOKIE
from artemis.api.service.history import search
from artemis.api.service.outages import listing, lost_services
from tests.support.console import HOSTILE, Console, Elements, assert_command_exists
from tests.support.http import ADMIN, NOW_MS, Api, pull_out
from tests.support.linked_node import at, three_regions
from tests.support.loopback import LoopbackCluster
from tests.support.prometheus import service_series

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
SHORT_CHECK = other(checks=[{"type": "ttl", "ttl_ms": 30_000}], lease_ttl_ms=HOUR_MS), report("passing")


def drain_other(console):
    pull_out(console.api, "orders", "b", "lab")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "event", "kind"),
    [
        ([stop], "unregistered", "orderly"),
        ([drain], "pulled-out", "drain"),
        ([drain, stop], "pulled-out", "drain"),
        ([stop, CHECKED, report("passing")], "unregistered", "orderly"),
        ([stop, other("STARTING"), other()], "unregistered", "orderly"),
        ([other("starting"), drain], "pulled-out", "drain"),
        ([stop, other("starting"), other("down")], "unregistered", "failure"),
        ([stop, other("starting"), expire], "unregistered", "failure"),
        ([crash], "unregistered", "failure"),
        ([expire], "expired", "failure"),
        ([drain, expire], "pulled-out", "failure"),
        ([drain, crash], "pulled-out", "failure"),
        ([other("down"), stop], "unregistered", "failure"),
        ([stop, other("down"), other()], "unregistered", "failure"),
        ([CHECKED, report("failing"), drain], "pulled-out", "failure"),
        ([stop, CHECKED, report("failing")], "unregistered", "failure"),
        ([*SHORT_CHECK, stop, drain_other, expire], "pulled-out", "failure"),
        ([*SHORT_CHECK, stop, drain_other, report("failing")], "pulled-out", "drain"),
    ],
)
def test_an_orderly_period_is_shown_only_on_request(console, steps, event, kind):
    console.register()
    for step in steps:
        step(console)
        read(console.api)  # so that each step changes a stored period
    (row,) = read(console.api, orderly="true")["outages"]
    assert (row["event"]["event"], outage_kind(row)) == (event, kind)
    shown = [] if kind == "orderly" else ["orders"]
    assert services(console.api) == shown == [name for name, _ in console.get("outages").rows("Service", "To")]
    assert [name for name, _ in console.get().rows("Service", "To")] == shown
    assert console.get("outages", orderly="true").column("Service") == ["orders"]


def headline(console):
    """The overview's headline, and whether it is red."""
    source = console.source("", uncached=str(console.node.registry.applied_index))
    heading = source.partition("<h1>")[2].partition("</h1>")[0]
    return Elements(heading).text.strip(), "problem" in heading


HEALTHY = ("All members and services are healthy.", False)


@pytest.mark.slow
def test_a_drain_after_an_expiry_is_listed_with_its_author_and_is_not_red_once_it_has_ended(console):
    console.register(lease_ttl_ms=5_000)
    console.register("orders", "b", ip="10.0.0.2")
    console.cluster.advance(11_000)
    console.operate("pull-out", machine={"ip": "10.0.0.2"}, reason=HOSTILE)
    (row,) = read(console.api)["outages"]
    assert (row["drain"], row["by"], row["reason"], headline(console)[1]) == (True, "ann", HOSTILE, True)

    console.operate("bring-back", machine={"ip": "10.0.0.2"})
    assert headline(console) == HEALTHY
    ((by, details),) = console.get("outages").rows("By", "Details")
    assert ("ann" in by, details) == (True, f"{HOSTILE} drain")


@pytest.mark.slow
@pytest.mark.parametrize("steps", [[expire], [crash], [drain], [drain, stop], [drain, expire]])
@pytest.mark.parametrize("age_ms", [0, 20 * 24 * HOUR_MS])
def test_the_row_of_a_retired_service_dismisses_it(console, steps, age_ms):
    console.register(lease_ttl_ms=60_000 if expire in steps else 100 * HOUR_MS)
    for step in steps:
        step(console)
    console.cluster.advance(age_ms)
    assert headline(console)[1]
    form = console.get(console.get("outages").link("dismiss?"))
    result = console.confirm("dismiss", form)
    assert ("Dismissed." in result.text, result.column("To")) == (True, ["dismissed"])
    assert not [link for link in result.links() if link.startswith("dismiss")]
    assert headline(console) == HEALTHY
    assert (services(console.api, ongoing="true"), services(console.api, undismissed="true")) == (["orders"], [])
    assert "Nothing changed." in console.confirm("dismiss", form).text


def test_a_dismissal_by_prefix_covers_every_page_and_its_retry_names_the_same_services(console, monkeypatch):
    monkeypatch.setattr(lost_services, "DISMISSALS_MAX", 2)
    monkeypatch.setattr(listing, "ONGOING_PER_PAGE", 2)
    jobs = [f"job-{number}" for number in range(5)]
    for service_id in ("job-old", *jobs, "my-job-1"):
        console.register(service_id)
        unregister(console, service_id)
    console.register("job-served")

    def dismiss(body, **headers):
        return console.api.post("/api/lost-services/dismiss", body, **ADMIN, **headers)

    assert dismiss({"service_ids": ["job-old"]}).json()["dismissed"] == ["job-old"]
    for _ in range(2):
        assert sorted(dismiss({"prefix": "Job-"}, x_artemis_request_id="once").json()["dismissed"]) == jobs
    assert dismiss({"prefix": "job-"}).json()["dismissed"] == []
    assert services(console.api, orderly="true", undismissed="true") == ["my-job-1"]
    for body in {}, {"prefix": ""}, {"prefix": "my-", "service_ids": ["a"]}:
        assert dismiss(body).status_code == 400


def test_a_dismissal_names_only_the_services_that_had_an_outage(console):
    console.register("served")
    console.register()
    stop(console)
    body = {"service_ids": ["served", "typo", "ORDERS", "orders"]}
    assert console.api.post("/api/lost-services/dismiss", body, **ADMIN).json()["dismissed"] == ["orders"]
    assert read(console.api, orderly="true")["outages"][0]["dismissed"]["address"] == "127.0.0.1"


@pytest.mark.parametrize("headers", [{}, {"x_artemis_crash": "1"}])
def test_unregistering_the_last_instance_with_an_expired_check_dismisses_its_outage(console, headers):
    for step in *SHORT_CHECK, expire:
        step(console)
    unregister(console, "orders", "b", **headers)
    (row,) = read(console.api)["outages"]
    assert ("dismissed" in row, headline(console) == HEALTHY) == (not headers, not headers)


def test_a_crash_report_after_an_expiry_dismisses_nothing_and_is_explained(console):
    console.register()
    expire(console)
    crash(console)
    series = service_series(console.api.get("/metrics/services"))
    assert (series["lost", "orders"], series["interrupted", "orders"]) == (1, 1)
    for query in "service=orders", "service=orders&instance=a":
        assert "then reported that it crashed with signal SIGABRT" in console.api.get(f"/api/why?{query}").text


def test_the_headline_has_an_interruption_without_a_history(console):
    console.api.app.state.deps.layer.recorder._store = None
    console.register()
    crash(console)
    assert headline(console) == ("All members are healthy. 1 service has an ongoing outage.", True)


def test_the_outage_of_an_imported_service_is_dismissed_each_time():
    linked = three_regions()
    for _ in range(2):
        linked.remove(at("eu", "stock", 2))
        response = linked.api.post("/api/lost-services/dismiss", {"service_ids": ["stock@eu"]})
        assert response.json()["dismissed"] == ["stock@eu"]
        linked.add(at("eu", "stock", 2))
    assert ["dismissed" in row for row in read(linked.api, service="stock@eu")["outages"]] == [True, True]


@pytest.mark.parametrize(
    ("members", "away", "advice"),
    [
        (3, ["n2"], "The other members may be electing a new leader."),
        (3, ["n2", "n3"], "The cluster needs a quorum. Start n2 or n3."),
        (5, ["n2", "n3"], "The other members may be electing a new leader."),
        (5, ["n2", "n3", "n4", "n5"], "The cluster needs a quorum. Start 2 of n2, n3, n4, n5."),
    ],
)
def test_the_overview_advises_starting_only_the_members_that_a_quorum_needs(members, away, advice):
    cluster = LoopbackCluster(*[f"n{number + 1}" for number in range(members)])
    cluster.leader_id, cluster["n1"].disconnected = None, set(away)
    assert advice in Elements(Api(cluster["n1"]).get("/ui/").text).text


@pytest.mark.parametrize("away", [[], ["n2"]])
def test_the_overview_does_not_call_a_long_time_without_a_leader_an_election(away):
    cluster = LoopbackCluster("n1", "n2", "n3")
    cluster.leader_id, cluster["n1"].disconnected, cluster["n1"].apply_lag_ms = None, set(away), 60_000
    assert "No election succeeds" in Api(cluster["n1"]).get("/ui/").text


def test_the_search_finds_an_instance_by_its_former_address(console):
    console.register(ip="10.0.0.7", port=81)
    expire(console)
    console.register(ip="10.0.0.8", port=81)
    assert "It was at 10.0.0.7:81" in console.get("find", text="10.0.0.7:81").text


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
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
    assert "4 services have ongoing outages." in console.get(uncached="1").text
    assert services(console.api, ongoing="true", latest="true") == ["c", "b", "a", "orders"]


@pytest.mark.slow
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


@pytest.mark.slow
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
