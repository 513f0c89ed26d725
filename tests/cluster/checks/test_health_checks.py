"""Three real nodes probe real servers that know nothing about the registry."""

import contextlib
import http.server
import os
import re
import signal
import socket
import sys
import threading
from pathlib import Path

import dns.message
import dns.query
import httpx
import pytest
import trustme

from jepsen_lite.cluster import HOST, READY_S, Cluster, free_ports
from jepsen_lite.namespaces import NETWORK, NamespaceCluster, obstacle
from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper
from jepsen_lite.registry import REGISTER, SERVICE, instance, service_body
from jepsen_lite.waiting import eventually, until
from tests.cluster.calls import checked
from tests.support.check_servers import grpc_health_server
from tests.support.postgres import database_directory, find_program, postgres
from tests.support.processes import is_running
from tests.support.programs import running

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

OFTEN = {"intervalMs": 1_000}


class Api:
    """Calls to the nodes of a cluster."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.client = httpx.Client(timeout=READY_S, headers={"accept": "application/json"}, trust_env=False)

    def request(self, node, method, path, **options):
        return self.client.request(method, self.cluster.addresses[node].url + path, **options)

    def register(self, service, ids, host, port, /, **check):
        where = {"ip": host, "port": port, "url": f"http://{host}:{port}/", "healthCheckUrl": None}
        items = [{**instance(service, one), **where, "permanent": True, "checks": [check | OFTEN]} for one in ids]
        body = self.request(self.cluster.leader(), "POST", REGISTER, json={"instances": items}).json()
        assert body["responseStatus"]["errorCode"] == "success", body

    def lookup(self, node, service):
        """The listed instance ids and the revision."""
        headers = {"content-type": "application/json"}
        response = self.request(node, "POST", SERVICE, content=service_body(service), headers=headers)
        body = response.json()
        assert body["responseStatus"]["errorCode"] == "success", body
        listed = {each["instanceId"] for each in body["service"].get("instances") or ()}
        return listed, int(response.headers["x-artemis-revision"])

    def metric(self, name, nodes=None):
        """The sum of the samples that begin with ``name``, over ``nodes`` or all running ones."""
        pages = [self.request(node, "GET", "/metrics").text for node in nodes or self.cluster.running()]
        return sum(float(line.split()[-1]) for page in pages for line in page.splitlines() if line.startswith(name))


@contextlib.contextmanager
def api_of(cluster):
    with checked(cluster):
        api = Api(cluster)
        with api.client:
            yield api


class ClusterWithDns(Cluster):
    def __init__(self, directory, **options):
        self.dns_ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
        super().__init__(directory, **options)

    def command_of(self, node):
        return [*super().command_of(node), f"--dns-listen={HOST}:{self.dns_ports[node]}"]


@pytest.fixture(scope="class")
def api(tmp_path_factory):
    with api_of(ClusterWithDns(tmp_path_factory.mktemp("cluster"), arguments=[f"--check-networks={HOST}"])) as api:
        yield api


def expect(api, service, *, eureka_status):
    """Wait until lookups, DNS and Eureka agree on all nodes. Only ``UP`` means that the instance is listed."""
    count = int(eureka_status == "UP")

    def check():
        for node, port in api.cluster.dns_ports.items():
            assert len(api.lookup(node, service)[0]) == count
            query = dns.message.make_query(f"{service}.service.artemis.", "SRV")
            assert len(dns.query.udp(query, HOST, READY_S, port).answer) == count
            application = api.request(node, "GET", f"/eureka/apps/{service}").json()["application"]
            assert [each["status"] for each in application["instance"]] == [eureka_status]

    eventually(check, f"{service} is {eureka_status} everywhere")


@contextlib.contextmanager
def web_service(port):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(server.status if self.path == "/health" else 404)
            self.end_headers()

    with http.server.ThreadingHTTPServer((HOST, port), Handler) as server:
        server.status = 200
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


class TestRealServers:
    @pytest.mark.skipif(find_program("initdb") is None, reason="needs PostgreSQL: .ci/install")
    def test_postgresql_by_tcp(self, api):
        (port,) = free_ports(1)
        with database_directory() as directory:
            api.register("database", ["db-1"], HOST, port, type="tcp")
            for _ in range(2):
                expect(api, "database", eureka_status="DOWN")
                with postgres(directory, port):
                    expect(api, "database", eureka_status="UP")

    def test_an_http_service(self, api):
        (port,) = free_ports(1)
        with web_service(port) as server:
            api.register("web", ["web-1"], HOST, port, type="http", url="/health")
            for status, eureka_status in ((200, "UP"), (503, "DOWN"), (200, "UP")):
                server.status = status
                expect(api, "web", eureka_status=eureka_status)
        expect(api, "web", eureka_status="DOWN")
        with web_service(port):
            expect(api, "web", eureka_status="UP")

    def test_a_grpc_server(self, api):
        with grpc_health_server() as (port, set_status):
            api.register("orders", ["orders-1"], HOST, port, type="grpc", service="shop.Orders")
            for status, eureka_status in (("SERVING", "UP"), ("NOT_SERVING", "DOWN"), ("SERVING", "UP")):
                set_status("shop.Orders", status)
                expect(api, "orders", eureka_status=eureka_status)
        expect(api, "orders", eureka_status="DOWN")


def test_the_process_starts_with_the_first_check_follows_reloads_and_ends_with_its_node(tmp_path):
    ca, ca_file, config = trustme.CA(), tmp_path / "ca.pem", tmp_path / "node.toml"
    trustme.CA().cert_pem.write_to_path(ca_file)
    config.write_text(f'check_networks = "{HOST}"\ncheck_ca_file = "{ca_file}"\n')
    cluster = Cluster(tmp_path, size=1, arguments=[f"--config={config}"])
    node = cluster.nodes["n1"]

    def reload_and_expect(verdict):
        os.kill(node.pid, signal.SIGHUP)
        until(lambda: api.metric(f'artemis_checks{{verdict="{verdict}"}}') == 1, verdict)

    with grpc_health_server(ca.issue_cert(HOST)) as (port, _), api_of(cluster) as api:
        assert "checks starts" not in node.log_path.read_text()
        api.register("orders", ["orders-1"], HOST, port, type="grpc", tls=True)
        reload_and_expect("failing")
        ca_file.write_bytes("\ufeff# Zürich\n".encode() + ca.cert_pem.bytes().replace(b"\n", b"\r\n"))
        reload_and_expect("passing")
        ca_file.write_text("no certificate")
        reload_and_expect("passing")
        until(lambda: "must contain certificates" in node.log_path.read_text())
        ca.cert_pem.write_to_path(ca_file)
        config.write_text(f'check_networks = "127.0.0.2"\ncheck_ca_file = "{ca_file}"\n')
        reload_and_expect("failing")
        (pid,) = re.findall(r"checks started as process (\d+)", node.log_path.read_text())
    until(lambda: not is_running(pid), "the probing process ends")


ACCEPT_FOREVER = """
import socket, sys
server = socket.create_server((sys.argv[1], 5432))
while True:
    server.accept()[0].close()
"""


@pytest.mark.repetition(
    of="simulation/test_checks.py::test_one_member_with_a_broken_route_hides_nothing_and_loses_its_checks"
)
def test_neither_a_member_without_a_route_nor_a_dead_leader_changes_a_verdict(tmp_path):
    if reason := obstacle():
        pytest.skip(f"no network namespaces: {reason}")
    cluster, ids = NamespaceCluster(tmp_path, arguments=[f"--check-networks={NETWORK}.0/24"]), set(map(str, range(40)))

    def wait_for_probes():
        passes = 'artemis_check_probes_total{result="pass"'
        enough = api.metric(passes) + 5 * len(ids)
        until(lambda: api.metric(passes) >= enough, "five rounds of probes")

    with api_of(cluster) as api:
        namespace, address = cluster.add_host("servers")
        with running(tmp_path, "ip", "netns", "exec", namespace, sys.executable, "-c", ACCEPT_FOREVER, address):
            api.register("database", ids, address, 5432, type="tcp")
            api.register("database", ["dead"], address, 5433, type="tcp")
            leader, (cut_off, other) = cluster.leader(), cluster.followers()
            until(lambda: api.metric('artemis_checks{verdict="passing"}') == 3 * len(ids), "all pass")
            until(lambda: api.metric('artemis_checks{verdict="failing"}') == 3, "one fails")
            until(lambda: api.metric("artemis_check_probers ") == 3 * 3, "all members probe")
            before = api.lookup(other, "database")
            assert before[0] == ids

            cluster.links.cut(cut_off, "servers")
            until(lambda: api.metric(f'artemis_check_overruled_total{{member="{cut_off}"}}'), "it is overruled")
            wait_for_probes()
            assert api.lookup(cut_off, "database") == before

            cluster.kill(leader)
            until(lambda: api.metric("artemis_check_probers ") == 2 * 2, "the others take over")
            wait_for_probes()
            assert eventually(lambda: api.lookup(other, "database"), "a lookup") == before
        until(lambda: api.metric('artemis_checks{verdict="passing"}') == 0, "a real failure is still noticed")


def test_a_consul_lock_is_released_although_protection_holds_the_check_of_its_holder(tmp_path):
    # The socket accepts no connection, so probes time out as they do for a dead machine.
    with (
        api_of(Cluster(tmp_path, arguments=[f"--check-networks={HOST}", "--consul"])) as api,
        socket.create_server((HOST, 0)) as dead,
    ):

        def put(path, body=None):
            response = api.request("n1", "PUT", f"/v1/{path}", json=body)
            assert response.status_code == 200, response.text
            return response

        def holder():
            return api.request("n2", "GET", "/v1/kv/leader?consistent").json()[0].get("Session")

        port = free_ports(1)[0]
        with web_service(port) as server:
            check = {"HTTP": f"http://{HOST}:{port}/health", "Interval": "1s", "Timeout": "1s", "Status": "passing"}
            put("agent/service/register", {"Name": "db", "ID": "holder", "Port": port, "Check": check})
            session = put("session/create", {"Checks": ["service:holder"]}).json()["ID"]
            assert put(f"kv/leader?acquire={session}").json()
            others = [f"db-{number}" for number in range(110)]
            api.register(
                "db", others, HOST, dead.getsockname()[1], type="http", url="/", initial="passing", timeoutMs=300
            )
            until(lambda: api.metric('artemis_checks{verdict="held"}', ["n1"]))
            assert holder() == session

            server.shutdown()  # its socket stays open
            until(lambda: not holder())
            assert "holder" in api.lookup("n3", "db")[0]


@pytest.mark.repetition(
    of="unit/artemis/coordination/test_successors_of_held_holders.py::test_a_primary_stays_until_its_standby_passes"
)
def test_a_primary_stays_while_all_probes_are_blocked_and_is_replaced_when_it_dies(tmp_path):
    with contextlib.ExitStack() as stack:
        api = stack.enter_context(api_of(Cluster(tmp_path / "cluster", arguments=[f"--check-networks={HOST}"])))
        dead = stack.enter_context(socket.create_server((HOST, 0)))
        reaper = stack.enter_context(contextlib.closing(Reaper()))
        health = tmp_path / "health"
        health.touch()

        def start(name, port):
            command = [str(Path(sys.executable).with_name("artemis")), "run", "db", "--primary", f"--instance={name}"]
            command += [f"--url=http://{HOST}:{port}/", "--ttl=10s", "--check=http=/health", "--check-interval=1s"]
            command += ["--", sys.executable, "-m", "http.server", "-b", HOST, "-d", str(tmp_path), str(port)]
            environment = {"ARTEMIS_SERVERS": api.cluster.addresses["n1"].url}
            wrapper = NodeProcess(name, command, tmp_path / f"{name}.log", environment)
            stack.callback(wrapper.reap)
            stack.callback(wrapper.strike)
            wrapper.start(reaper)
            return wrapper

        def election():
            return api.request("n1", "GET", "/api/primaries").json()["primaries"][0]

        def checks(verdict):
            return api.metric(f'artemis_checks{{verdict="{verdict}"}}', ["n1"])

        first_port, second_port = free_ports(2)
        primary = start("a", first_port)
        until(lambda: api.lookup("n1", "db")[0], equals={"a"})
        start("b", second_port)
        until(lambda: election()["candidates"] == ["b"] and election().get("instance_id") == "a")
        before = election()

        # The others use up the allowance of protection. They are several services, so that it covers the registry.
        for number in range(61):
            check = {"type": "http", "url": "/", "initial": "passing", "timeoutMs": 300}
            api.register(f"other-{number}", ["i"], HOST, dead.getsockname()[1], **check)
        until(lambda: checks("passing") == 1 and checks("held"))
        os.mkfifo(tmp_path / "pipe")  # opening it blocks, so the probes of both programs time out
        (tmp_path / "pipe").replace(health)
        until(lambda: checks("passing") == 0)
        assert election() == before
        assert api.lookup("n1", "db")[0] == {"a"}

        primary.strike()
        until(lambda: "elected with the token" in (tmp_path / "b.log").read_text(), seconds=60)
        health.unlink()
        health.touch()
        until(lambda: api.lookup("n1", "db")[0], equals={"b"})
