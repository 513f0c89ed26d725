"""The table of recent readers: in the API, in ``artemis listeners``, in the console, and as advice of ``pull-out``."""

import asyncio
import json
import tracemalloc

import httpx
import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.http import readers
from artemis.api.http.requests import ApiRequest
from artemis.api.protocols.common.deployment import of_http_settings
from artemis.consensus.queries import MemberQueries
from tests.support.applying import Site
from tests.support.http import ADMIN, Api
from tests.support.loopback import LoopbackCluster
from tests.support.operating import member, succeeded

LOOKUP = "/api/discovery/service?service_id=orders"
HEALTH = "/v1/health/service/orders"
PULL_OUT = "pull-out orders a --reason patch"


class Clock:
    now = 1_000.0


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(readers, "monotonic", lambda: clock.now)
    return clock


@pytest.fixture
def site(monkeypatch, capsys, clock):
    site = Site(monkeypatch, capsys)
    site.post("registry/register", instances=[member("a"), member("b"), member("c", "billing")])
    clock.now += readers.WINDOW_S
    return site


def poll(site, clock, path, gaps_s=(0,), body=None, headers=ADMIN, agent="test"):
    """Read once after each gap."""
    for gap_s in gaps_s:
        clock.now += gap_s
        response = site.api.send("POST" if body else "GET", path, body=body, headers={**headers, "user-agent": agent})
        assert response.status_code == 200, response.text


def listed(site, query="", headers=ADMIN):
    return succeeded(site.api.send("GET", f"/api/status/readers?{query}", headers=headers))["readers"]


def warning_codes(site, query=""):
    return [each["code"] for each in site.get(f"status/readers?{query}")["warnings"]]


def request_from(address, agent=b""):
    return ApiRequest({"type": "http", "client": (address, 1), "headers": [(b"user-agent", agent)]}, None, None)


def limited_to(site, service):
    secret = site.post("tokens/create", id=f"{service}-team", right="read", read_services=[service])["token"]
    return {"authorization": f"Bearer {secret}"}


@pytest.mark.slow
def test_every_protocol_is_listed_with_its_services_and_interval(site, clock):
    for protocol, path, body, services, passing in [
        ("artemis", LOOKUP, None, ["orders"], None),
        ("artemis", "/api/discovery/lookup", {"discovery_config": {"service_id": "orders"}}, ["orders"], None),
        (
            "artemis",
            "/artemis/api/discovery/lookup.json",
            {"discoveryConfigs": [{"serviceId": "cart"}, {"serviceId": "Orders"}], "regionId": "lab"},
            ["orders", "cart"],
            None,
        ),
        ("artemis", "/api/discovery/services", None, None, None),
        ("artemis", "/api/discovery/services-delta", {"version": 1}, None, None),
        ("eureka", "/eureka/apps", None, None, None),
        ("eureka", "/eureka/apps/delta", None, None, None),
        ("eureka", "/eureka/vips/orders", None, None, None),
        ("eureka", "/eureka/apps/ORDERS", None, ["orders"], None),
        ("consul", f"{HEALTH}?passing", None, ["orders"], True),
        ("consul", f"{HEALTH}?passing=false", None, ["orders"], False),
        ("consul", HEALTH, None, ["orders"], False),
        ("consul", "/v1/catalog/service/orders?passing", None, ["orders"], False),
        ("consul", "/v1/health/checks/orders", None, ["orders"], None),
        ("consul", "/v1/health/state/any", None, None, None),
        ("envoy", "/v3/discovery:endpoints", {"resource_names": ["orders"]}, ["orders"], None),
        ("traefik", "/api/discovery/traefik", None, None, None),
        ("prometheus", "/api/discovery/prometheus?services=orders", None, ["orders"], None),
    ]:
        poll(site, clock, path, [readers.WINDOW_S, 30, 30], body)
        clock.now += 4
        (row,) = listed(site, "service=ORDERS")
        assert (row["protocol"], row.get("services"), row.get("passing")) == (protocol, services, passing), path
        assert (row["address"], row["token"], row["user_agent"]) == ("127.0.0.1", "tests", "test")
        assert (row["age_ms"], row["interval_ms"], row["polling"]) == (4_000, 30_000, True), path
        assert bool(listed(site, "service=billing")) == (services is None), path
    assert warning_codes(site) == []


@pytest.mark.parametrize(
    ("gaps_s", "silent_s", "interval_ms", "polling"),
    [
        pytest.param([0], 0, None, False, id="one read"),
        pytest.param([0, 90], 0, 90_000, False, id="two lookups by hand"),
        pytest.param([0, 88, 7], 0, 88_000, False, id="irregular lookups"),
        pytest.param([0, 2, 4, 3], 0, 4_000, True, id="jitter"),
        pytest.param([0, 35, 35, *[0.001] * 8], 0, 35_000, True, id="burst"),
        pytest.param([0, 200, *[1] * 5], 0, 1_000, True, id="past outage"),
        pytest.param([0, 30, 30], 120, 30_000, False, id="stopped"),
    ],
)
def test_the_interval_is_the_longest_recent_gap(site, clock, gaps_s, silent_s, interval_ms, polling):
    poll(site, clock, LOOKUP, gaps_s)
    clock.now += silent_s
    assert [(row.get("interval_ms"), row["polling"]) for row in listed(site)] == [(interval_ms, polling)]


@pytest.mark.parametrize("watches", [False, True])
def test_a_python_client_that_starts_watches_is_no_poller(site, clock, watches):
    for _ in range(3):
        clock.now += 30
        with site._connect() as client:
            if watches:
                next(iter(client.watch("orders")))
            else:
                client.lookup("orders")
    assert [(row["watching"], row["polling"]) for row in listed(site)] == [(watches, not watches)]


@pytest.mark.parametrize(
    ("gaps_s", "agent", "watching"),
    [([0], "test", [True]), ([0], "another program", [False, True]), ([0, 5, 5], "test", [False, True])],
)
def test_a_blocking_consul_client_has_one_row_and_hides_no_other_reader(site, clock, gaps_s, agent, watching):
    poll(site, clock, HEALTH, gaps_s, agent=agent)
    poll(site, clock, f"{HEALTH}?index=1")
    assert sorted(row["watching"] for row in listed(site)) == watching


def test_a_poller_that_rotates_through_the_members_is_one_reader(clock):
    cluster = LoopbackCluster("n1", "n2", "n3")
    queries, apis = {}, {}
    for name in cluster.nodes:

        def send(peer, message, sender=name):
            asyncio.get_running_loop().call_soon(queries[peer].on_message, sender, message)

        deployment = of_http_settings(name, HttpSettings())
        deployment.member_queries = queries[name] = MemberQueries(send, lambda peer: True)
        apis[name] = Api(cluster[name], deployment=deployment)
    for api in 4 * list(apis.values()):
        clock.now += 2
        api.get("/eureka/apps")
    found = succeeded(apis["n2"].get("/api/status/readers"))
    assert [(row["interval_ms"], row["age_ms"]) for row in found["readers"]] == [(2_000, 0)]
    assert [each["code"] for each in found["warnings"]] == ["restarted"]

    queries["n3"].on_message = lambda peer, message: None
    found = succeeded(apis["n2"].get("/api/status/readers?wait=200"))
    assert found["warnings"][0]["code"] == "no-response"
    assert "n3 are missing" in found["warnings"][0]["text"]


@pytest.mark.slow
def test_read_limits_apply_to_the_viewer_and_to_the_reader(site, clock):
    orders, billing = limited_to(site, "orders"), limited_to(site, "billing")
    both = {"discovery_configs": [{"service_id": "orders"}, {"service_id": "billing"}]}
    poll(site, clock, "/api/discovery/lookup", body=both)
    poll(site, clock, "/eureka/apps", headers=billing)
    poll(site, clock, "/v1/health/service/billing", headers=billing)
    for path in (LOOKUP, HEALTH, "/eureka/apps/orders", "/api/discovery/traefik?services=orders"):
        assert site.api.send("GET", path, headers=billing).status_code == 403

    assert [row["token"] for row in listed(site, "service=orders")] == ["tests"]
    assert [(row["services"], row["service_count"]) for row in listed(site, headers=orders)] == [(["orders"], 1)]
    assert len(listed(site, headers=billing)) == 3
    assert site.api.send("GET", "/api/status/readers?service=billing", headers=orders).status_code == 403

    site.credentials = orders
    page = site.api.send("GET", "/ui/listeners", headers=orders).text
    for text in (site.run("listeners --readers"), page):
        assert "requires a token that may read all services" in text
        assert "127.0.0.1" in text
        assert "billing" not in text


@pytest.mark.slow
@pytest.mark.parametrize("name_length", [10, 5_000])
def test_a_full_table_keeps_its_bound_and_its_readers_and_says_so(site, clock, monkeypatch, name_length):
    monkeypatch.setattr(readers, "BYTES_MAX", 200_000)
    poll(site, clock, "/eureka/apps")
    table = site.api.app.state.deps.readers
    tracemalloc.start()
    try:
        for number in range(6_000):
            clock.now += 0.001
            client = number % 1_000
            table.record(
                request_from(f"2001:db8::{client}", b"agent" * client), "consul", (f"{client:0{name_length}}",)
            )
        assert asyncio.run(table.samples(["orders"], None))
        assert tracemalloc.get_traced_memory()[0] <= readers.BYTES_MAX
    finally:
        tracemalloc.stop()
    poll(site, clock, "/eureka/apps", [24])
    assert listed(site, "limit=1")[0]["interval_ms"] == 30_000
    assert warning_codes(site, "limit=1") == ["truncated", "table-full"]

    poll(site, clock, LOOKUP, [readers.WINDOW_S + 1])
    assert (len(listed(site)), warning_codes(site)) == (1, [])


@pytest.mark.slow
def test_one_address_cannot_fill_the_table(site, clock):
    for number in range(20_000):
        site.api.app.state.deps.readers.record(request_from("192.0.2.1"), "consul", (str(number),))
    poll(site, clock, LOOKUP)
    assert len(listed(site, "service=orders")) == 1


@pytest.mark.slow
def test_the_command_lists_readers_only_on_request_and_their_text_stays_text(site, clock):
    without_readers = site.run("listeners")
    poll(site, clock, HEALTH, [0, 90, 90], agent="<script>\x1b[2J")
    assert site.run("listeners") == without_readers
    assert "DNS clients are not listed" in site.run("listeners orders --readers")
    row = ["127.0.0.1", "tests", "-", "consul", "orders", "0ms", "90s", "no", r"<script>\x1b[2J"]
    assert site.stdout.splitlines()[-1].split() == row
    site.run("listeners orders --readers --json")
    assert json.loads(site.stdout)["readers"] == listed(site)
    page = site.api.send("GET", "/ui/listeners?service=orders", headers=ADMIN).text
    for text in ("&lt;script&gt;", "90 s", "without <code>passing</code>"):
        assert text in page


@pytest.mark.slow
def test_pull_out_names_the_slowest_poller_and_consul_readers_without_passing(site, clock):
    without_readers = site.run(f"{PULL_OUT} --dry-run")
    assert without_readers == site.stdout
    pollers = [
        ("/api/discovery/prometheus", 60, "monitor"),
        ("/eureka/apps/billing", 60, "other-service"),
        (f"{HEALTH}?passing&index=1", 60, "blocking"),
        ("/eureka/apps/delta", 30, "spring"),
        (HEALTH, 10, "careless"),
    ]
    for elapsed_s in range(0, 121, 10):
        clock.now += 10
        for path, interval_s, agent in pollers:
            if elapsed_s % interval_s == 0:
                poll(site, clock, path, agent=agent)

    poller, consul, caveat = site.run(f"{PULL_OUT} --dry-run").removeprefix(without_readers).splitlines()
    assert site.stdout == without_readers
    assert "127.0.0.1 (eureka, token tests, spring), reads every 30s" in poller
    assert consul.endswith("as Traefik does: 127.0.0.1 (consul, token tests, careless).")
    assert "There may be other readers" in caveat
    assert site.run(f"{PULL_OUT} --dry-run --json") == site.stdout
    assert site.run(f"{PULL_OUT} --quiet") == ""
    assert "other-service), reads every 60s" in site.run("pull-out --zone a --reason patch")


def test_the_advice_says_when_readers_are_missing(site, clock, monkeypatch):
    poll(site, clock, "/eureka/apps/delta", [0, 1], agent="listed")
    assert "incomplete" not in site.run(f"{PULL_OUT} --dry-run")
    monkeypatch.setattr(readers, "BYTES_MAX", 0)
    poll(site, clock, "/eureka/apps/delta", [1], agent="dropped")
    assert "The list of readers is incomplete" in site.run(f"{PULL_OUT} --dry-run")


@pytest.mark.parametrize("fault", ["timeout", "error status"])
def test_pull_out_succeeds_without_advice(site, clock, fault):
    poll(site, clock, HEALTH)

    def before_request(request):
        if request.url.path.endswith("/readers"):
            if fault == "timeout":
                raise httpx.ReadTimeout("no response")
            request.url = request.url.copy_with(path="/api/status/unknown")

    site.before_request = before_request
    assert site.run(PULL_OUT) == site.stdout
    assert list(site.lookup("orders")) == ["b"]
