"""What someone on call reads about an outage, from the command and the console of real nodes."""

import re
import shlex
import subprocess
import sys

import httpx
import orjson
import pytest
from playwright.sync_api import expect

from artemis.api.programs.cli import tools
from artemis.api.service.history.disk import FILE_NAME
from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.waiting import TRANSIENT, until
from tests.cluster.calls import checked
from tests.support import small_log_node
from tests.support.backends import backend
from tests.support.command_line import ARTEMIS, Done
from tests.support.console import HOSTILE, Elements
from tools.browser import NoBrowser, chromium, new_page

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

FLAGS = ["--consul", f"--consul-trusted-proxies={HOST}", "--check-networks=127.0.0.0/8", "--no-rate-limiting"]
SMALL_LOG = [sys.executable, "-P", small_log_node.__file__]


class Site:
    """One member, as its operator uses it."""

    def __init__(self, cluster, node="n1", capsys=None):
        self.url, self.capsys = cluster.addresses[node].url, capsys
        self.token_file = cluster.data_dir(node) / "admin-token"
        self.admin = self.token_file.read_text().strip()

    def send(self, method, path, token=None, **options):
        headers = {"authorization": f"Bearer {token or self.admin}", **options.pop("headers", {})}
        return httpx.request(method, self.url + path, headers=headers, timeout=60, trust_env=False, **options)

    def post(self, path, body, token=None):
        found = self.send("POST", f"/api/{path}", token, json=body, headers={"x-artemis-timeout-ms": "30000"}).json()
        assert found["response_status"]["status"] == "success", found
        return found

    def register(self, service_id, *names, token=None, ip="10.0.0.1", port=80, **fields):
        common = {"ip": ip, "port": port, "url": f"http://{ip}:{port}/", "status": "up", "lease_ttl_ms": 3_600_000}
        instances = [{**key(service_id, name), **common, **fields} for name in names]
        self.post("registry/register", {"instances": instances}, token)

    def unregister(self, service_id, *names):
        self.post("registry/unregister", {"instance_keys": [key(service_id, name) for name in names]})

    def new_token(self, name, right, **fields):
        return self.post("tokens/create", {"id": name, "right": right, **fields})["token"]

    def artemis(self, line):
        code = tools.main([*shlex.split(line), "--server", self.url, "--token-file", str(self.token_file)])
        done = Done(code, *self.capsys.readouterr())
        assert code == 0, done
        return done

    def lines(self, line):
        """The rows of a table, with single spaces and without the time."""
        return [" ".join(row.split()[1:]) for row in self.artemis(line).out.splitlines()[1:]]

    def console(self, page, token=None, **query):
        response = self.send("GET", f"/ui/{page}", token, params=query)
        assert response.status_code == 200, response.text
        return Elements(response.text)

    def history(self, token=None, **query):
        return self.send("GET", "/api/history", token, params={"limit": 1_000, **query}).json()


def key(service_id, name):
    return {"region_id": "local", "service_id": service_id, "instance_id": name}


def text_of(page):
    return " ".join(page.text.split())


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    arguments = [*FLAGS, "--access=enforce", "--region=local"]
    with checked(Cluster(tmp_path_factory.mktemp("history"), size=1, arguments=arguments)) as cluster:
        yield cluster


@pytest.fixture
def site(node, capsys):
    return Site(node, capsys=capsys)


def test_a_removal_and_a_return_outlast_the_changes_of_other_services(site):
    site.register("payments", "a")
    site.unregister("payments", "a")
    site.register("payments", "a")
    site.register("quiet", "a", "b")
    site.unregister("quiet", "a")
    site.unregister("quiet", "b")
    for batch in range(21):
        names = [f"{batch}-{number}" for number in range(1_000)]
        site.register("jobs", *names)
        site.unregister("jobs", *names)
    until(lambda: "degraded" not in site.history(service="payments"))

    done = site.artemis("history payments")
    assert ([line.split()[1] for line in done.out.splitlines()[1:]], done.err) == (
        ["registered", "unregistered", "registered"],
        "",
    )
    page = site.console("history", service="payments", only="services")
    assert (page.column("Event"), page.column("Serving")) == (
        ["registered", "unregistered", "registered"],
        ["1", "0", "1"],
    )

    # The replicated state no longer has the removals of this service.
    count, outage, *removals = site.artemis("why quiet").out.splitlines()
    assert count == "'quiet' has 0 registered instances, 0 available."
    assert "when the last one, 'b', was unregistered" in outage
    assert [line[:28] for line in removals] == ["quiet/b: It was unregistered", "quiet/a: It was unregistered"]
    assert site.artemis("why quiet a").out.startswith("It was unregistered at")
    assert "has registered" in site.artemis("why quiet never").out
    assert "when the last one, 'b'" in text_of(site.console("why", service="quiet"))
    assert "It was unregistered at" in text_of(site.console("instance", service="quiet", instance="a"))


def test_an_action_has_the_serving_instances_after_it(site):
    site.register("drained", "a", "b", ip="10.0.7.1")
    site.register("drained", "c", ip="10.0.7.2")
    site.register("beside", "a", ip="10.0.7.1")
    site.artemis("pull-out --ip 10.0.7.1 --reason test --by ann --yes")
    for action in ("pull-out", "bring-back", "pull-out"):
        site.post(action, {"instance": key("drained", "c"), "by": "bob", "reason": "test"})

    def counts(**query):
        return [each.get("serving") for each in site.history(collapse="true", **query)["events"][:4]]

    assert counts(service="drained") == [0, 1, 0, 1]
    assert counts() == [0, 1, 0, None], "a machine has several services"
    assert counts(service="beside") == [0, 1]
    page = site.console("history", service="drained", only="services")
    assert page.column("Serving")[:4] == ["0", "1", "0", "1"]


def test_a_wrong_port_of_a_checked_instance_shows_with_the_old_address(site):
    job = site.new_token("deploy-job", "register")
    with backend() as port:
        site.register("checked", "a", ip=HOST, port=port, checks=[{"type": "tcp"}])
        until(lambda: site.history(service="checked")["events"][0]["event"], equals="check-passed")
        site.register("checked", "a", ip=HOST, port=9, checks=[{"type": "tcp"}], token=job)

    (row,) = [line for line in site.lines("history checked") if line.startswith("replaced")]
    assert f"was {HOST}:{port}, is {HOST}:9" in row
    assert row.endswith("deploy-job")
    assert any(f" 0 port {port} -> 9," in line for line in site.lines("history checked --wide"))
    cause = "None has served since 20.* UTC, when the last one, 'a', was registered with another address"
    cause += rf" by {HOST} \(token deploy-job\): port {port} -> 9"
    assert re.search(cause, site.artemis("why checked").out)
    assert re.search(cause, text_of(site.console("why", service="checked")))
    assert f"port {port} → 9" in text_of(site.console("history", service="checked"))


def test_an_expiry_after_the_deletion_of_the_token_states_both_facts(site):
    reader, token = site.new_token("reader", "read"), site.new_token("cart", "register")
    site.register("cart", "a", token=token, lease_ttl_ms=5_000)
    site.register("cart", "without", lease_ttl_ms=5_000)
    site.post("tokens/delete", {"id": "cart"})
    until(lambda: site.history(service="cart")["events"][0]["serving"], equals=0)

    facts = r"Its lease expired at .* It had registered with the token 'cart', which was deleted at [-: \d]+ UTC"
    out = site.artemis("why cart").out
    assert re.search(rf"cart/a: {facts} by ", out)
    assert out.count("was deleted") == 1
    assert re.search(rf"{facts}\.", text_of(site.console("why", reader, service="cart", instance="a")))
    assert any("its token cart was deleted at" in line for line in site.lines("history cart --wide"))
    assert any(line.startswith("token-deleted - token=cart") for line in site.lines("history cart --include tokens"))
    assert "token deleted" in site.console("history", service="cart").column("Event")
    page = site.console("history", reader, service="cart")
    assert "token deleted" not in page.column("Event")
    assert "You may not read the events of keys and tokens" in text_of(page)


def test_a_wrong_key_is_on_the_timeline_without_its_value(site, node):
    shop = site.new_token("shop", "read", read_keys=["config/shop/"])
    site.artemis("kv put config/shop/db SECRET-VALUE")
    site.artemis("kv put config/bank/db SECRET-VALUE")
    assert not any("key" in line for line in site.lines("history --limit 5"))
    assert [line.split()[:3] for line in site.lines("history --include keys --limit 2")] == [
        ["keys-written", "-", "key=config/bank/db"],
        ["keys-written", "-", "key=config/shop/db"],
    ]
    assert site.console("history").column("Subject")[:2] == ["key config/bank/db", "key config/shop/db"]
    assert [each["key"] for each in site.history(shop, include="all")["events"] if "key" in each] == ["config/shop/db"]
    assert not any(b"SECRET-VALUE" in path.read_bytes() for path in node.data_dir("n1").glob("history*"))


def test_an_override_is_not_credited_to_an_operator(site):
    spring = site.new_token("spring", "operate")
    instance = {"instanceId": "a", "app": "SHOP", "hostName": "10.0.0.5", "ipAddr": "10.0.0.5", "status": "UP"}
    instance |= {
        "port": {"$": 80, "@enabled": "true"},
        "dataCenterInfo": {"@class": "com.netflix.appinfo.InstanceInfo$DefaultDataCenterInfo", "name": "MyOwn"},
    }
    assert site.send("POST", "/eureka/apps/SHOP", json={"instance": instance}).text == ""
    site.artemis("pull-out shop a --reason test --by ann --yes")
    site.artemis("bring-back shop a --reason test --by ann")
    assert site.send("PUT", "/eureka/apps/SHOP/a/status?value=OUT_OF_SERVICE", spring).is_success

    override, back, out = site.lines("history shop")[:3]
    assert re.fullmatch(rf"pulled-out shop a {HOST} - spring", override)
    assert [line.split()[0] for line in (back, out) if "ann test (1 instance)" in line] == ["bring-back", "pull-out"]
    rows = site.console("history", service="shop", only="services").rows("Event", "By")
    assert rows[0] == ("out of traffic", f"spring {HOST}")
    assert "was taken out of traffic by 127.0.0.1 (token spring)" in site.artemis("why shop").out


def test_a_deregistration_through_a_trusted_proxy_names_the_client(site):
    forwarded = {"x-forwarded-for": "10.0.0.7"}
    service = {"Name": "web", "ID": "web-1", "Port": 80}
    assert site.send("PUT", "/v1/agent/service/register", json=service, headers=forwarded).is_success
    assert site.send("PUT", "/v1/agent/service/deregister/web-1", headers=forwarded).is_success
    assert [line.split()[3] for line in site.lines("history web")] == ["10.0.0.7", HOST]
    assert site.console("history", service="web", only="services").column("By")[0].endswith("10.0.0.7")


def test_a_pruned_permanent_instance_has_its_address(site, tmp_path):
    instances = [
        {"service_id": "db", "instance_id": name, "url": f"postgres://ann:SECRET@{name}.example:5432/shop"}
        for name in ("db-1", "db-2")
    ]
    for count in (2, 1):
        (tmp_path / "db.json").write_bytes(orjson.dumps({"instances": instances[:count]}))
        site.artemis(f"apply -f {tmp_path}/db.json --set db --prune --yes")
    row = site.lines("history db --wide")[0]
    assert row.startswith("unregistered db db-2")
    assert " postgres://db-2.example:5432/shop " in row
    assert "postgres://db-2.example:5432/shop" in site.console("history", service="db", only="services").column(
        "Details"
    )[0].replace(" ", "")


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize(("theme", "width"), [("light", 1280), ("dark", 390)])
def test_a_click_on_the_chart_leads_to_the_events_of_that_time(site, theme, width):
    name = f"charted-{theme}"
    site.register(name, "a", "b")
    for action in ("pull-out", "bring-back") * 3:
        site.post(action, {"instance": key(name, "a"), "by": "ann", "reason": "-"})
    for instance in "ab":
        site.post("pull-out", {"instance": key(name, instance), "by": HOSTILE, "reason": "-"})
    try:
        with chromium() as browser, new_page(browser, theme, width) as page:
            page.set_extra_http_headers({"authorization": f"Bearer {site.admin}"})
            page.goto(f"{site.url}/ui/service?id={name}")
            for period, columns in ("30 days", 60), ("7 days", 56), ("1 hour", 60):
                page.get_by_role("link", name=period, exact=True).click()
                expect(page.locator(".chart .tabs [aria-current]")).to_have_text(period)
                expect(page.locator(".chart svg a")).to_have_count(columns)
            assert page.evaluate("document.documentElement.scrollWidth") <= width
            assert page.locator("header .node").bounding_box()["height"] < 30, "the token's name does not squeeze it"
            fills = {
                page.evaluate(f"getComputedStyle(document.querySelector('.chart svg .{each}')).fill")
                for each in ("none", "unknown", "action")
            }
            assert len(fills) == 3

            # A screen reader gets the same as a list, which stays open while the page updates.
            page.get_by_text("The chart as a list").click()
            site.register(name, "c")
            expect(page.get_by_text("1 of 3 instances is up")).to_be_visible()
            expect(page.get_by_role("listitem").filter(has_text=f"pulled out by {HOSTILE}").last).to_be_visible()
            titles = " ".join(page.locator(".chart svg title").all_text_contents())
            assert "earlier action" in titles
            assert titles.count(f"pulled out by {HOSTILE}") == 2

            page.locator(".chart svg a:has(.action)").last.click()
            expect(page.get_by_role("heading", level=1)).to_have_text(f"History of {name}")
            expect(page.get_by_role("cell", name="pulled out").first).to_be_visible()
            page.go_back()
            page.locator(".chart svg a").first.click()
            expect(page.get_by_text("No events.")).to_be_visible()
    except NoBrowser as exc:
        pytest.skip(str(exc))


def test_members_and_workers_give_the_same_events_or_report_their_gap(tmp_path, capsys):
    with checked(Cluster(tmp_path, command=SMALL_LOG, arguments=["--readers=1", "--no-rate-limiting"])) as cluster:
        n1, n2, n3 = (Site(cluster, name, capsys) for name in cluster.ids)

        def events(site):
            def read():
                found = site.history(service="orders")
                return found if "events" in found and "degraded" not in found else None

            return until(read, ignoring=TRANSIENT)

        for number in range(10):
            n1.register("orders", f"a{number}")
            # An acknowledged write is in the history of every member.
            assert n2.history(service="orders")["events"][0]["instance_id"] == f"a{number}"
        events(n3)
        cluster.kill("n2", "n3")
        cluster.restart("n2")
        cluster.wait_ready(["n1", "n2"])
        assert events(n2) == events(n1)
        assert "gaps" not in events(n2)

        # The log is compacted, so n3 gets a snapshot.
        for number in range(250):
            n1.register("orders", f"b{number}")
        cluster.heal()
        whole, found = events(n1)["events"], events(n3)
        (gap,) = found["gaps"]
        assert [each["instance_id"] for each in found["events"]] == [each["instance_id"] for each in whole]
        assert all(
            one == other or gap["since"] <= one["at"] <= gap["until"]
            for one, other in zip(whole, found["events"], strict=True)
        )
        assert "Another member may have them" in n3.artemis("history orders --limit 1000").err
        assert "This member did not record from" in text_of(n3.console("history", service="orders"))

        cluster.kill("n2")
        for path in cluster.data_dir("n2").glob(f"{FILE_NAME}*"):
            path.write_bytes(b"damaged" * 1_000)
        cluster.heal()
        n2.register("orders", "c")
        assert len(events(n2)["events"]) == 261
        until(
            lambda: "n2: its history has a gap, because its file was damaged" in n1.artemis("status").out,
            ignoring=TRANSIENT,
        )


ABORTS_ON_INPUT = """
import os, resource, socket, sys
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
sys.stdin.readline()
os.abort()
"""
CAUSES = {
    "payments": "key config/payments/db",
    "cart": "its token cart was deleted",
    "search": "kernel update",
    "mailer": "SIGABRT",
}
"""What the timeline of each service must show."""


def outages(site, **query):
    def read():
        found = site.send("GET", "/api/outages", params=query).json()
        return found if "outages" in found and "degraded" not in found else None

    return until(read, ignoring=TRANSIENT)


def crash(site, service_id):
    (port,) = free_ports(1)
    wrapper = [ARTEMIS, "run", service_id, "--ip", HOST, "--port", str(port), "--server", site.url]
    program = [sys.executable, "-c", ABORTS_ON_INPUT, str(port)]
    with subprocess.Popen(
        [*wrapper, "--token-file", site.token_file, "--", *program], stdin=subprocess.PIPE
    ) as process:
        try:
            until(lambda: site.history(service=service_id)["events"])
        finally:
            process.communicate(b"\n", timeout=60)


def stage_outages(site):
    def report(status):
        site.post("checks/report", {**key("payments", "a"), "verdict": status})

    site.register("payments", "a", checks=[{"type": "ttl", "ttl_ms": 3_600_000}])
    report("passing")
    site.artemis("kv put config/payments/db wrong")
    for number in range(250):  # more than a page of the timeline
        site.send("POST", "/api/keys/put", json={"key": f"config/other/{number}", "value": "eA=="}).raise_for_status()
    report("failing")

    site.register("cart", "a", token=site.new_token("cart", "register"), lease_ttl_ms=5_000)
    site.post("tokens/delete", {"id": "cart"})

    site.register("search", "a", ip="10.0.8.1")
    site.register("search", "b", ip="10.0.8.2", lease_ttl_ms=5_000)
    site.artemis("pull-out --ip 10.0.8.1 --reason 'kernel update' --by ann --yes")

    crash(site, "mailer")
    until(lambda: {row["service_id"] for row in outages(site)["outages"]}, equals=set(CAUSES))

    report("passing")
    site.artemis("bring-back --ip 10.0.8.1 --reason done --by ann")
    for service_id in ("cart", "mailer"):
        site.register(service_id, "a")


def bury(site):
    """Make 100,000 changes: half in one busy service, and half in short-lived ones."""
    fields = {"ip": "10.0.0.9", "port": 80, "url": "http://10.0.0.9/", "status": "up"}
    for batch in range(50):
        keys = [key(f"job-{batch}-{number}", "a") for number in range(500)]
        keys += [key("busy", f"{batch}-{number}") for number in range(500)]
        site.post("registry/register", {"instances": [{**each, **fields} for each in keys]})
        site.post("registry/unregister", {"instance_keys": keys})
        outages(site)


@pytest.mark.repetition(
    of="cluster/monitoring/test_history.py::test_a_removal_and_a_return_outlast_the_changes_of_other_services"
)
def test_each_of_four_outages_is_one_click_from_the_overview_after_100_000_other_changes(tmp_path, capsys):
    arguments = ["--no-rate-limiting", "--access=enforce", "--region=local"]
    try:
        with chromium() as browser, checked(Cluster(tmp_path, size=1, arguments=arguments)) as cluster:
            site = Site(cluster, capsys=capsys)
            stage_outages(site)
            bury(site)
            for theme, width in ("light", 1280), ("dark", 360):
                with new_page(browser, theme, width) as page:
                    page.set_extra_http_headers({"authorization": f"Bearer {site.admin}"})
                    for service_id, cause in CAUSES.items():
                        page.goto(f"{site.url}/ui/")
                        expect(page.locator("h1")).to_contain_text("4 services had outages in the last 24 hours.")
                        assert page.evaluate("document.documentElement.scrollWidth") <= width
                        page.get_by_role("link", name=f"Timeline of {service_id}").click()
                        expect(page.locator("h1")).to_have_text(f"History of {service_id}")
                        expect(page.locator("tbody")).to_contain_text(cause)
    except NoBrowser as exc:
        pytest.skip(str(exc))


def test_members_and_workers_list_the_same_outages_or_report_their_gap(tmp_path, capsys):
    with checked(Cluster(tmp_path, command=SMALL_LOG, arguments=["--readers=1", "--no-rate-limiting"])) as cluster:
        n1, n2, n3 = (Site(cluster, name, capsys) for name in cluster.ids)
        n1.post("teams/set", {"name": "shop", "services": ["orders"]})
        for status in ("up", "down", "up", "down"):
            n1.register("orders", "a", status=status)
        first = outages(n1, team="shop", limit=1)
        assert first == outages(n2, team="shop", limit=1) == outages(n3, team="shop", limit=1)
        assert outages(n3, before=first["older"])["outages"] == outages(n2)["outages"][1:] != []

        # The log is compacted, so n3 gets a snapshot.
        cluster.kill("n3")
        cluster.wait_ready(["n1", "n2"])
        for number in range(250):
            n1.register("orders", f"b{number}")
        cluster.heal()
        assert len(outages(n3)["gaps"]) == 1
        assert [row.get("end_unknown") for row in outages(n3)["outages"]] == [True, None]
        done = n3.artemis("outages")
        assert ("<=" in done.out, "Another member may have them" in done.err) == (True, True)
        assert "<=" not in n1.artemis("outages").out
