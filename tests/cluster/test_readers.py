"""Clients cannot tell a node with a reader process from one without. Only n1 has one."""

from __future__ import annotations

import os
import re
import select
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import orjson
import pytest

from artemis.api.readers.copy import SILENT_SECONDS
from artemis.api.readers.lending import LOOKUPS_IN_A_ROW
from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.registry import REGISTER, SERVICE, instance, instances_body, service_body
from tests.cluster.calls import HOUR_MS, SETTLE_S, checked
from tests.support.waiting import until

pytestmark = pytest.mark.cluster

SMALL_LOG_NODE = [sys.executable, "-P", str(Path(__file__).parents[1] / "support" / "small_log_node.py")]
SETTINGS = 'readers = 1\naccess = "enforce"\nanonymous_register = ["127.0.0.1"]\n'
STALE = "x-artemis-consistency: stale"
SUCCESS = b'"errorCode":"success"'
LENT, FAILURES = "artemis_reader_connections", "artemis_reader_failures_total"


class WithReader(Cluster):
    def command_of(self, node: str) -> list[str]:
        return super().command_of(node) + (["--config", str(self.directory / "n1.toml")] if node == "n1" else [])


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "n1.toml").write_text(SETTINGS)
    with checked(WithReader(directory, command=SMALL_LOG_NODE)) as cluster:
        yield cluster


def post(path: str, body: bytes, *headers: str) -> bytes:
    lines = (f"POST {path} HTTP/1.1", "host: test", "content-type: application/json", f"content-length: {len(body)}")
    return "\r\n".join((*lines, *headers, "", "")).encode() + body


def lookup(service: str, *headers: str) -> bytes:
    return post(SERVICE, service_body(service), *headers)


def register(service: str, one: str, *headers: str) -> bytes:
    return post(REGISTER, instances_body([instance(service, one, ttl_ms=HOUR_MS)]), *headers)


def metric(cluster: Cluster, name: str) -> float:
    found = re.search(rf"^{re.escape(name)} (.*)", cluster.text("n1", "/metrics", SETTLE_S), re.MULTILINE)
    return float(found[1]) if found else 0


def reader_pid(cluster: Cluster) -> int:
    return int(re.findall(r"reader-\d started as process (\d+)", cluster.nodes["n1"].log_path.read_text())[-1])


def state_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return "Z"


def freeze(pid: int) -> None:
    os.kill(pid, signal.SIGSTOP)
    until(lambda: state_of(pid) == "T")


class Connection:
    def __init__(self, cluster: Cluster, node: str = "n1") -> None:
        self._cluster = cluster
        self.socket = socket.socket()
        self.socket.settimeout(SETTLE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1000)  # keeps the buffers of the kernel small
        self.socket.connect((HOST, cluster.addresses[node].http_port))
        self._file = self.socket.makefile("rb")

    def ask(self, request: bytes = b"") -> bytes:
        """Head and body of the next answer. Raises ``ConnectionError`` at the end."""
        self.socket.sendall(request)
        head = b""
        while (line := self._file.readline()) != b"\r\n":
            if not line:
                raise ConnectionError
            head += line
        return head + line + self._file.read(int(re.findall(rb"content-length: (\d+)", head)[0]))

    def get_lent(self) -> None:
        until(lambda: [self.ask(lookup("any", STALE)) for _ in range(LOOKUPS_IN_A_ROW)] and metric(self._cluster, LENT))

    def close(self) -> None:
        self._file.close()
        self.socket.close()


def once(cluster: Cluster, request: bytes, node: str = "n1") -> bytes:
    with closing(Connection(cluster, node)) as connection:
        return connection.ask(request)


@pytest.fixture
def lent(cluster: Cluster) -> Iterator[Connection]:
    until(lambda: metric(cluster, "artemis_readers") and not metric(cluster, LENT))
    with closing(Connection(cluster)) as connection:
        connection.get_lent()
        yield connection


def test_lookups_show_acknowledged_writes_and_are_counted(cluster: Cluster, lent: Connection, service: str) -> None:
    everything = post("/artemis/api/discovery/services.json", b"{}")
    for number in range(20):
        assert SUCCESS in once(cluster, register(service, f"far-{number}"), "n2")
        assert b"far-%d" % number in lent.ask(everything)
        assert SUCCESS in once(cluster, register(service, f"near-{number}"))
        assert b"near-%d" % number in lent.ask(lookup(service, STALE))
    assert metric(cluster, LENT) == 1
    assert metric(cluster, 'artemis_limit_used{setting="connections_max"}') >= 2
    assert lent.ask(everything.replace(b"{}", b"{{")).startswith(b"HTTP/1.1 400")
    lent.get_lent()
    until(lambda: metric(cluster, 'artemis_http_request_duration_seconds_count{operation="services"}') == 21)


def test_answers_are_those_of_the_node(cluster: Cluster, lent: Connection, service: str) -> None:
    def timeless(answer: bytes) -> bytes:
        return re.sub(rb'(date|lag-ms|term|leader): [^\r]*|"timestamp":\d+', b"", answer)

    for count in (1, 400, 800):  # sent at once, in two parts, and by the node
        items = [instance(service, f"{count}-{n}", {"text": "x" * 900}, ttl_ms=HOUR_MS) for n in range(count)]
        assert SUCCESS in once(cluster, post(REGISTER, instances_body(items)))
        for headers in ((), ("accept-encoding: gzip",), ("accept: text/html",)):
            lent.get_lent()
            request = lookup(service, *headers)
            lent.socket.sendall(request[:-5])
            expected = once(cluster, request)
            assert timeless(lent.ask(request[-5:])) == timeless(expected)


def test_a_write_between_lookups_keeps_its_place(lent: Connection, service: str) -> None:
    lent.socket.sendall(lookup(service))
    assert b"written" not in lent.ask(register(service, "written") + lookup(service))
    assert SUCCESS in lent.ask()
    assert b"written" in lent.ask()


def test_a_deleted_token_is_refused_at_once_by_the_node(cluster: Cluster, lent: Connection) -> None:
    admin = "authorization: Bearer " + (cluster.data_dir("n1") / "admin-token").read_text().strip()
    created = once(cluster, post("/api/tokens/create", b'{"id":"t","right":"read"}', admin))
    request = lookup("any", STALE, "authorization: Bearer " + orjson.loads(created.partition(b"\r\n\r\n")[2])["token"])
    assert SUCCESS in lent.ask(request)
    once(cluster, post("/api/tokens/delete", b'{"id":"t"}', admin))
    assert metric(cluster, LENT) == 1
    assert lent.ask(request).startswith(b"HTTP/1.1 401")
    assert metric(cluster, 'artemis_access_refused_total{reason="token"}') == 1


def test_reloaded_settings_hold(cluster: Cluster, lent: Connection) -> None:
    request = lookup("any", STALE, "origin: http://page.test")

    def reload(settings: str, status: bytes) -> None:
        (cluster.directory / "n1.toml").write_text(settings)
        os.kill(cluster.nodes["n1"].pid, signal.SIGHUP)
        until(lambda: once(cluster, request).split()[1] == status)
        assert lent.ask(request).split()[1] == status

    allowed = SETTINGS + 'allowed_origins = ["http://page.test"]\n'
    reload(allowed, b"200")
    assert metric(cluster, LENT) == 1
    reload(allowed.replace("127.0.0.1", "127.0.0.9"), b"401")
    reload(SETTINGS, b"403")


@pytest.mark.parametrize("ahead", [0, 60])  # so many look-ups push the write beyond what the reader reads
def test_a_write_ages_at_a_frozen_reader(cluster: Cluster, lent: Connection, service: str, ahead: int) -> None:
    pid = reader_pid(cluster)
    freeze(pid)
    lent.socket.sendall(lookup(service, STALE) * ahead + register(service, "late", "x-artemis-timeout-ms: 300"))
    time.sleep(0.4)  # the age of the request is what is tested
    os.kill(pid, signal.SIGCONT)
    answers = [lent.ask() for _ in range(ahead + 1)]
    assert b"x-artemis-outcome: not-applied" in answers[-1]
    until(lambda: SUCCESS in lent.ask(register(service, "new", "x-artemis-timeout-ms: 300")))


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL])
def test_a_reader_that_fails_is_replaced(cluster: Cluster, lent: Connection, number: signal.Signals) -> None:
    pid, failures = reader_pid(cluster), metric(cluster, FAILURES)
    os.kill(pid, number)
    with pytest.raises(ConnectionError):
        lent.ask()
    assert SUCCESS in once(cluster, lookup("any"))
    until(lambda: metric(cluster, "artemis_readers"))
    assert (state_of(pid), metric(cluster, FAILURES)) == ("Z", failures + 1)


def test_the_reader_of_a_frozen_node_is_silent(cluster: Cluster, lent: Connection) -> None:
    cluster.pause("n1")
    time.sleep(SILENT_SECONDS)
    lent.socket.sendall(lookup("any", STALE))
    assert not select.select([lent.socket], [], [], 0.2)[0]
    cluster.resume("n1")
    assert SUCCESS in lent.ask()


def test_the_minority_refuses(cluster: Cluster, lent: Connection) -> None:
    cluster.pause("n2")
    cluster.pause("n3")
    assert b"service-unavailable" in lent.ask(lookup("any", "x-artemis-timeout-ms: 200"))
    assert b"service-unavailable" in lent.ask(lookup("any", STALE, "x-artemis-max-stale-ms: 150"))
    assert SUCCESS in lent.ask(lookup("any", STALE))
    assert metric(cluster, LENT) == 1


@pytest.mark.slow
def test_connections_outlast_a_snapshot_from_the_leader(cluster: Cluster, lent: Connection, service: str) -> None:
    pid, failures = reader_pid(cluster), metric(cluster, FAILURES)
    cluster.pause("n1")
    # A new process has no link to n1, in whose buffers the entries could wait.
    cluster.kill("n2", "n3")
    cluster.restart("n2")
    cluster.restart("n3")
    cluster.wait_ready(["n2", "n3"])
    for number in range(250):
        assert SUCCESS in once(cluster, register(service, f"missed-{number}"), "n2")
    lent.socket.sendall(lookup(service, "x-artemis-timeout-ms: 15000"))
    cluster.resume("n1")
    assert b"missed-249" in lent.ask()
    lent.get_lent()
    assert b"missed-249" in lent.ask(lookup(service, STALE))
    assert reader_pid(cluster) != pid
    assert metric(cluster, FAILURES) == failures


def test_a_node_that_stops_answers_what_its_reader_has_begun(cluster: Cluster, lent: Connection) -> None:
    pid = reader_pid(cluster)
    lent.socket.sendall(lookup("any", STALE, "x-artemis-min-revision: 999999", "x-artemis-timeout-ms: 500"))
    assert metric(cluster, LENT) == 1
    assert cluster.nodes["n1"].terminate(SETTLE_S) == 0
    assert b"has not reached the requested revision" in lent.ask()
    assert "graceful shutdown exceeded" not in cluster.nodes["n1"].log_tail()
    assert state_of(pid) == "Z"


def test_a_reader_ends_with_a_killed_node(cluster: Cluster, lent: Connection) -> None:
    cluster.kill("n1")
    with pytest.raises(ConnectionError):
        lent.ask()
    until(lambda: state_of(reader_pid(cluster)) == "Z")
