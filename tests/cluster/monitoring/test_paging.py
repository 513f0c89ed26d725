"""The configuration of ``docs/monitoring.md`` under the real Prometheus and Alertmanager, up to a chat's webhook."""

import os
import re
import signal
import subprocess
import threading
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx
import orjson
import pytest

from jepsen_lite.cluster import HOST, READY_S, free_ports
from jepsen_lite.waiting import TRANSIENT, until
from tests.cluster.calls import checked
from tests.support.backends import checked_backend
from tests.support.ending_programs import Wrapped
from tests.support.paths import ROOT
from tests.support.programs import running, snippets
from tests.support.standard_cluster import StandardCluster
from tests.support.wrapped_programs import ARTEMIS

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.needs("prometheus", "prometheus-alertmanager")]

PAGE = ROOT / "docs" / "monitoring.md"
SPEEDUP = 10
DURATION = re.compile(r"(?m)^(\s*(?:for|scrape_interval|evaluation_interval|group_wait|group_interval): )(\d+)([sm])$")
LINE = re.compile(
    r"(?m)^(firing|resolved): (.*) \(docs/troubleshooting\.md#[a-z-]+\)(?: <(.*)\|open in the console>)?$"
)
ENDED = re.compile(r"the page for (.*) has ended")
NO_MEMBER, NO_LEADER = "no member of the cluster can be scraped", "there is no leader, and writes fail"
PAGES = ("ArtemisServiceDown", "ArtemisClusterDown", "ArtemisNoLeader", "ArtemisStateDiffers")
WAIT_S = 120


def faster(text):
    unit_ms = {"s": 1_000, "m": 60_000}
    return DURATION.sub(lambda found: f"{found[1]}{int(found[2]) * unit_ms[found[3]] // SPEEDUP}ms", text)


def down(service_id):
    return f"nothing serves {service_id}; 'artemis why SERVICE' says since when, and why"


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        (message,) = orjson.loads(self.rfile.read(int(self.headers["content-length"])))["attachments"]
        self.server.messages.append(message)
        self.send_response(200)
        self.send_header("content-length", "2")
        self.end_headers()
        self.wfile.write(b"ok")

    def log_message(self, *_):
        pass


class Monitoring:
    """Prometheus, Alertmanager and a chat. Only addresses, paths and durations differ from the manual."""

    def __init__(self, directory, stack, config, cluster):
        self.directory = directory
        self.port, alertmanager_port, chat_port = free_ports(3)
        self._prometheus = stack.enter_context(ExitStack())

        self.chat = stack.enter_context(ThreadingHTTPServer((HOST, chat_port), Webhook))
        self.chat.messages = []
        threading.Thread(target=self.chat.serve_forever, kwargs={"poll_interval": 0.05}).start()
        stack.callback(self.chat.shutdown)

        (routes,) = snippets("Alertmanager", PAGE)
        routes, replaced = re.subn(r"https://chat\.example", f"http://{HOST}:{chat_port}", routes)
        assert replaced == 1
        routes = cluster.adapt(routes)
        (directory / "alertmanager.yml").write_text(faster(routes))
        flags = [f"--config.file={directory}/alertmanager.yml", f"--storage.path={directory}/alertmanager"]
        flags += [f"--web.listen-address={HOST}:{alertmanager_port}", "--cluster.listen-address="]
        stack.enter_context(running(directory, "prometheus-alertmanager", *flags))

        config = cluster.adapt(config).replace("127.0.0.1:9093", f"{HOST}:{alertmanager_port}")
        (directory / "prometheus.yml").write_text(faster(config))
        for name in ("alerts.yml", "service-alerts.yml"):
            (directory / name).write_text(faster((ROOT / "configs" / name).read_text("utf-8")))
        self.start_prometheus("data")

    def start_prometheus(self, storage):
        self._prometheus.close()
        flags = [f"--config.file={self.directory}/prometheus.yml", f"--storage.tsdb.path={self.directory / storage}"]
        self._prometheus.enter_context(
            running(self.directory, "prometheus", *flags, f"--web.listen-address={HOST}:{self.port}")
        )

    def query(self, expression):
        response = httpx.get(
            f"http://{HOST}:{self.port}/api/v1/query", params={"query": expression}, trust_env=False, timeout=READY_S
        )
        assert response.status_code == 200
        return response.json()["data"]["result"]

    def wait_for(self, expression):
        until(lambda: self.query(expression), expression, WAIT_S, ignoring=TRANSIENT)

    def history(self, *, pages=True):
        """The changes of status that the chat was told, by the cluster or job in the title and the alert's summary."""
        found = {}
        for message in self.chat.messages[:]:
            is_page = message["title"].split()[1] in PAGES
            assert (message.get("pretext") == "<!channel>") == (is_page and message["title"].startswith("firing"))
            if is_page == pages:
                for status, text, _ in LINE.findall(message["text"]):
                    assert not (status == "resolved" and "nothing serves" in text)
                    summary = down(ended[1]) if (ended := ENDED.fullmatch(text)) else text
                    changes = found.setdefault((message["title"].rpartition(" in ")[2], summary), [])
                    if changes[-1:] != [status]:
                        changes.append(status)
        return found

    def links(self):
        """The link to the console, by the text of each line that the chat was sent."""
        return {text: link for each in self.chat.messages[:] for _, text, link in LINE.findall(each["text"])}

    def wait_for_pages(self, expected):
        until(self.history, "the pages", WAIT_S, equals=expected)


@contextmanager
def monitoring(directory, config, cluster):
    with ExitStack() as stack:
        yield Monitoring(directory, stack, config, cluster)


def artemis(cluster, *arguments):
    variables = os.environ | cluster.variables
    done = subprocess.run([ARTEMIS, *arguments], env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def post(cluster, path, body):
    def attempt():
        url = cluster.addresses[cluster.running()[0]].url + path
        response = httpx.post(
            url, json=body, headers=cluster.credentials, verify=cluster.tls, trust_env=False, timeout=READY_S
        )
        assert response.json().get("response_status", {}).get("status") == "success", response.text
        return True

    until(attempt, path, ignoring=TRANSIENT)


def key(service_id, name):
    return {"region_id": "local", "service_id": service_id, "instance_id": name}


def register(cluster, service_id, name="a", ip="127.0.0.1", port=9, **fields):
    instance = {**key(service_id, name), "ip": ip, "port": port, "url": f"http://{ip}:{port}/", "status": "up"}
    post(cluster, "/api/registry/register", {"instances": [{**instance, "lease_ttl_ms": 3_600_000, **fields}]})


def unregister(cluster, service_id, name="a"):
    post(cluster, "/api/registry/unregister", {"instance_keys": [key(service_id, name)]})


def operate_without_an_outage(cluster, watch):
    """Drain a machine, deploy, restart each member and kill the leader. Then wait until the drain warns."""
    register(cluster, "orders", "a", "127.0.0.2")
    register(cluster, "orders", "b", "127.0.0.3")
    register(cluster, "drained", "a", "127.0.0.2")
    register(cluster, "job")
    watch.wait_for('artemis:service_serving:max{service_id="job"}')
    unregister(cluster, "job")
    artemis(cluster, "pull-out", "--ip", "127.0.0.2", "--reason", "maintenance", "--yes")

    for old, new in ("a", "c"), ("b", "d"):
        register(cluster, "orders", new, "127.0.0.4", status="starting")
        watch.wait_for('artemis:service_instances:max{service_id="orders",state="down"}')
        register(cluster, "orders", new, "127.0.0.4")
        unregister(cluster, "orders", old)
    for node in cluster.ids:
        assert cluster.nodes[node].terminate(READY_S) == 0
        cluster.restart(node)
        cluster.wait_ready()
    cluster.kill(cluster.leader())
    watch.wait_for('up{job="artemis"} == 0')
    cluster.heal()

    warning = "artemis-services", "all instances of drained are pulled out; see 'artemis traffic'"
    until(lambda: watch.history(pages=False).get(warning), "the warning", WAIT_S, equals=["firing"])


def test_outages_page_once_and_ordinary_operations_page_nobody(tmp_path):
    (config,) = snippets("Prometheus", PAGE)
    cluster = StandardCluster(tmp_path / "cluster", arguments=["--check-networks=127.0.0.0/8", "--region=local"])
    with checked(cluster), checked_backend() as backend:
        register(cluster, "payments")
        check = {"type": "http", "url": f"http://{HOST}:{backend.server_port}/health", "interval_ms": 1_000}
        register(cluster, "checked", port=backend.server_port, checks=[check])
        with monitoring(tmp_path, config, cluster) as watch:
            operate_without_an_outage(cluster, watch)
            assert watch.history() == {}

            backend.healthy = False
            register(cluster, "<!everyone>", status="DOWN")
            register(cluster, "expiring", lease_ttl_ms=5_000)
            unregister(cluster, "payments")
            outages = [
                ("artemis-services", down(name)) for name in ("checked", "&lt;!everyone>", "expiring", "payments")
            ]
            watch.wait_for_pages({each: ["firing"] for each in outages})
            status = artemis(cluster, "status")
            assert status.startswith("healthy")
            assert "warning: service 'checked' has no serving instance: 1 failing" in status

            backend.healthy = True
            for name in ("<!everyone>", "expiring", "payments"):
                register(cluster, name)
            pages = {each: ["firing", "resolved"] for each in outages}
            watch.wait_for_pages(pages)
            link = watch.links()[down("&lt;!everyone>")]
            assert link == watch.links()["the page for &lt;!everyone> has ended"]
            with cluster.http() as http:
                assert "<h1>&lt;!everyone&gt;</h1>" in http.get(link).text

            # The new Prometheus has no data, so it has never seen a member.
            cluster.kill(*cluster.ids)
            watch.start_prometheus("new-data")
            watch.wait_for_pages(pages | {("artemis", NO_MEMBER): ["firing"]})
            cluster.heal()
            watch.wait_for_pages(pages | {("artemis", NO_MEMBER): ["firing", "resolved"]})


def stop_in_orderly_ways(cluster, watch, run):
    """Stop programs under ``artemis run`` that exit with 130 or 143. Only ``standby`` is served afterwards."""
    stops = {
        "interrupt": (signal.SIGINT, "wrapper", ()),
        "terminate": (signal.SIGTERM, "wrapper", ()),
        "group": (signal.SIGTERM, "group", ()),
        "primary": (signal.SIGTERM, "wrapper", ("--primary",)),
        "standby": (signal.SIGINT, "group", ("--primary",)),
    }
    programs = {name: run(name, *options) for name, (_, _, options) in stops.items()}
    for name in stops:
        watch.wait_for(f'artemis:service_serving:max{{service_id="{name}"}} == 1')
    run("standby", "--primary", name="b")
    watch.wait_for('artemis:service_instances:max{service_id="standby",state="down"}')
    for name, (number, to, _) in stops.items():
        programs[name].send(number, to)
        assert programs[name].wait() == 128 + number
    artemis(cluster, "wait", "standby")


@pytest.mark.repetition(of="property/test_outage_rules.py::test_pager_status_overview_and_list_follow_the_table")
def test_a_crash_and_an_expiry_beside_a_drained_machine_page_and_orderly_stops_do_not(tmp_path, monkeypatch):
    (config,) = snippets("Prometheus", PAGE)
    cluster = StandardCluster(tmp_path / "cluster", arguments=["--region=local"])
    with (
        checked(cluster),
        monitoring(tmp_path, config.replace("[payments]", "[]"), cluster) as watch,
        ExitStack() as stack,
    ):
        cluster.log_in(monkeypatch)
        run = partial(Wrapped, stack, tmp_path, ",".join(cluster.urls))
        aborting = run("aborting")
        stop_in_orderly_ways(cluster, watch, run)

        register(cluster, "orders", "a", "127.0.0.2")
        register(cluster, "orders", "b", "127.0.0.3")
        artemis(cluster, "pull-out", "--ip", "127.0.0.2", "--reason", "update", "--yes")
        register(cluster, "orders", "b", "127.0.0.3", lease_ttl_ms=1_000)
        watch.wait_for('artemis:service_serving:max{service_id="aborting"} == 1')
        aborting.send(signal.SIGABRT, to="program")
        watch.wait_for('artemis:service_serving:max{service_id="orders"} == 0')
        # A service that is only drained. Once it warns, a wrong page or warning about the others has had its time.
        register(cluster, "drained", "a", "127.0.0.2")
        warning = "artemis-services", "all instances of drained are pulled out; see 'artemis traffic'"
        until(lambda: warning in watch.history(pages=False), "the warning", WAIT_S)
        outages = [("artemis-services", down(name)) for name in ("orders", "aborting")]
        assert watch.history() == {each: ["firing"] for each in outages}
        assert [each for each in watch.history(pages=False) if each[0] == "artemis-services"] == [warning]
        assert "crashed with signal SIGABRT" in artemis(cluster, "why", "aborting")

        artemis(cluster, "dismiss", "aborting")
        register(cluster, "orders", "b", "127.0.0.3")
        watch.wait_for_pages({each: ["firing", "resolved"] for each in outages})


@pytest.mark.repetition(of="unit/configs/test_alerts.py::test_one_cluster_does_not_hide_another")
def test_one_of_two_clusters_loses_its_quorum(tmp_path):
    (config,), (jobs,) = snippets("Prometheus", PAGE), snippets("Several clusters", PAGE)
    config = "".join(config.partition("scrape_configs:\n")[:2])
    with checked(StandardCluster(tmp_path / "eu")) as eu, checked(StandardCluster(tmp_path / "us")) as us:
        for name, cluster in ("eu", eu), ("us", us):
            register(cluster, "payments")
            config += cluster.adapt(re.sub(r"\beu\b", name, jobs.replace("eu/", "")))
        with monitoring(tmp_path, config, eu) as watch:
            watch.wait_for("count(artemis:services_current) == 6")
            us.kill("n2", "n3")
            watch.wait_for_pages({("us", NO_LEADER): ["firing"]})
            assert 'service_id="payments",state="up"} 1' in us.text("n1", "/metrics/services", 30)

            # Without a quorum, a restarted member cannot catch up.
            us.kill("n1")
            us.restart("n1")
            assert until(lambda: us.probe("n1", "GET", "/metrics/services", timeout_s=READY_S))[0] == 503
            us.heal()
            until(lambda: watch.history()["us", NO_LEADER][-1], seconds=WAIT_S, equals="resolved")
            assert {cluster for cluster, _ in watch.history()} == {"us"}


def test_the_scrapes_work_with_workers(tmp_path):
    (config,) = snippets("Prometheus", PAGE)
    (probe_port,) = free_ports(1)
    cluster = StandardCluster(tmp_path / "cluster")
    cluster.nodes["n1"].command += ("--readers=1", f"--probe-listen={HOST}:{probe_port}")
    with checked(cluster):
        register(cluster, "payments")
        with monitoring(tmp_path, config, cluster) as watch:
            watch.wait_for('sum(artemis_service_instances{service_id="payments"}) + sum(artemis:member_up) == 6')
        assert (
            httpx.get(f"http://{HOST}:{probe_port}/metrics/services", trust_env=False, timeout=READY_S).status_code
            == 404
        )
