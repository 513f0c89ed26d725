"""Clients cannot tell a node with workers from one without. Only n1 has workers, two of them."""

from __future__ import annotations

import os
import re
import select
import signal
import socket
import ssl
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import orjson
import pytest

from artemis.api.programs.cli.authority import CertificateAuthority
from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.regions import import_of, link
from jepsen_lite.registry import REGION, REGISTER, SERVICE, ZONE, instance, instances_body, service_body
from jepsen_lite.waiting import until
from tests.cluster.calls import HOUR_MS, SETTLE_S, checked
from tests.support.paths import ROOT
from tests.support.processes import is_running, signal_unless_gone, state_of

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SMALL_LOG_NODE = [sys.executable, "-P", str(ROOT / "tests" / "support" / "small_log_node.py")]
SETTINGS = """
readers = 2
access = "enforce"
anonymous_register = ["127.0.0.1"]
check_networks = ["127.0.0.1"]
sockets_max = 4
connections_max = 20
client_percent_max = 100
rate_limits = { get-config = 3 }
audit_file = "%s/audit"
"""
STALE = "x-artemis-consistency: stale"
SUCCESS = b'"errorCode":"success"'
NOT_APPLIED, UNKNOWN = b"x-artemis-outcome: not-applied", b"x-artemis-outcome: unknown"
FAILURES = "artemis_reader_failures_total"
UPGRADE = (
    "connection: upgrade",
    "upgrade: websocket",
    "sec-websocket-version: 13",
    "sec-websocket-key: MDEyMzQ1Njc4OWFiY2RlZg==",
)


class WithWorkers(Cluster):
    def command_of(self, node: str) -> list[str]:
        return super().command_of(node) + (["--config", str(self.directory / "n1.toml")] if node == "n1" else [])


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "n1.toml").write_text(SETTINGS % directory)
    with checked(WithWorkers(directory, command=SMALL_LOG_NODE)) as cluster:
        yield cluster


def get(path: str, *headers: str) -> bytes:
    return "\r\n".join((f"GET {path} HTTP/1.1", f"host: {HOST}", *headers, "", "")).encode()


def post(path: str, body: bytes, *headers: str) -> bytes:
    lines = (f"POST {path} HTTP/1.1", f"host: {HOST}", "content-type: application/json", f"content-length: {len(body)}")
    return "\r\n".join((*lines, *headers, "", "")).encode() + body


def lookup(service: str, *headers: str) -> bytes:
    return post(SERVICE, service_body(service), *headers)


def register(service: str, one: str, *headers: str) -> bytes:
    return post(REGISTER, instances_body([instance(service, one, ttl_ms=HOUR_MS)]), *headers)


def admin(cluster: Cluster) -> str:
    return "authorization: Bearer " + (cluster.data_dir("n1") / "admin-token").read_text().strip()


def json_of(response: bytes):
    return orjson.loads(response.partition(b"\r\n\r\n")[2])


def status_of(response: bytes) -> int:
    return int(response.split()[1])


def metric(cluster: Cluster, name: str) -> float:
    found = re.search(rf"^{re.escape(name)} (.*)", cluster.text("n1", "/metrics", SETTLE_S), re.MULTILINE)
    return float(found[1]) if found else 0


def worker_pids(cluster: Cluster) -> list[int]:
    started = re.findall(r"(reader-\d) started as process (\d+)", cluster.nodes["n1"].log_path.read_text())
    return [int(pid) for _, pid in sorted(dict(started).items())]


def freeze(pid: int) -> None:
    os.kill(pid, signal.SIGSTOP)
    until(lambda: state_of(pid) == "T")


@contextmanager
def frozen(*pids: int) -> Iterator[None]:
    for pid in pids:
        freeze(pid)
    try:
        yield
    finally:
        for pid in pids:
            signal_unless_gone(pid, signal.SIGCONT)


class Connection:
    def __init__(self, cluster: Cluster, node: str = "n1") -> None:
        self.socket = socket.create_connection((HOST, cluster.addresses[node].http_port), SETTLE_S)
        if cluster.tls is not None:
            self.socket = cluster.tls.wrap_socket(self.socket, server_hostname=HOST)
        self.file = self.socket.makefile("rb")

    def ask(self, request: bytes = b"") -> bytes:
        """Head and body of the next response. Raises ``ConnectionError`` if the connection is closed."""
        if request:
            self.socket.sendall(request)
        head = b""
        while (line := self.file.readline()) != b"\r\n":
            if not line:
                raise ConnectionError
            head += line
        return head + line + self.file.read(sum(map(int, re.findall(rb"content-length: (\d+)", head))))

    def read_until(self, text: bytes) -> None:
        received = b""
        while text not in received:
            received += (part := self.file.read1())
            assert part, received

    def close(self) -> None:
        self.file.close()
        self.socket.close()


def once(cluster: Cluster, request: bytes, node: str = "n1") -> bytes:
    with closing(Connection(cluster, node)) as connection:
        return connection.ask(request)


def connect_to(cluster: Cluster, worker: int) -> Connection:
    """Only a worker that runs can accept the connection."""
    with frozen(worker_pids(cluster)[1 - worker]):
        connection = Connection(cluster)
        connection.ask(get("/livez"))
    return connection


def wait_for_workers(cluster: Cluster) -> None:
    until(lambda: metric(cluster, "artemis_readers") == 2, seconds=SETTLE_S)


@pytest.fixture
def both(cluster: Cluster) -> Iterator[list[Connection]]:
    """A connection to each worker."""
    wait_for_workers(cluster)
    with closing(connect_to(cluster, 0)) as first, closing(connect_to(cluster, 1)) as second:
        for each in (first, second):  # for a moment after a pause, requests count as old
            until(lambda each=each: SUCCESS in each.ask(register("warm-up", "one", "x-artemis-timeout-ms: 200")))
        yield [first, second]


def test_every_worker_shows_acknowledged_writes(cluster: Cluster, both: list[Connection], service: str) -> None:
    for number in range(30):
        writer, other = both[number % 2], both[1 - number % 2]
        assert SUCCESS in once(cluster, register(service, f"far-{number}"), "n2")
        assert b"far-%d" % number in other.ask(lookup(service))
        assert SUCCESS in writer.ask(register(service, f"near-{number}"))
        assert b"near-%d" % number in other.ask(lookup(service, STALE))


def test_a_worker_that_lags_waits_for_what_another_has_shown(
    cluster: Cluster, both: list[Connection], service: str
) -> None:
    items = [instance(service, f"large-{n}", {"text": "x" * 900}, ttl_ms=HOUR_MS) for n in range(800)]
    with frozen(worker_pids(cluster)[1]):
        assert SUCCESS in both[0].ask(post(REGISTER, instances_body(items)))  # more than the channel's socket holds
        assert SUCCESS in both[0].ask(register(service, "last"))
        both[1].socket.sendall(lookup(service, STALE))
    assert b'"last"' in both[1].ask()


def test_the_consensus_process_has_no_client_connection(cluster: Cluster, both: list[Connection]) -> None:
    port = f":{cluster.addresses['n1'].http_port:04X}"
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()]
    accepted = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(port) and row[3] == "01"}
    for pid, has_some in zip((cluster.nodes["n1"].pid, *worker_pids(cluster)), (False, True, True), strict=True):
        files = {os.path.basename(os.path.realpath(each)) for each in Path(f"/proc/{pid}/fd").iterdir()}
        assert bool(accepted & files) == has_some


def test_watchers_of_all_workers_get_changes_and_share_one_limit(
    cluster: Cluster, both: list[Connection], service: str
) -> None:
    watch = get(f"/api/watch?services={service}&since=now", *UPGRADE)
    with ExitStack() as stack:
        watchers = [stack.enter_context(closing(connect_to(cluster, number % 2))) for number in range(5)]
        assert [status_of(each.ask(watch)) for each in watchers] == [101, 101, 101, 101, 503]
        for each in both:
            until(lambda each=each: json_of(each.ask(get(f"/api/status/listeners?service={service}")))["count"] == 4)
            assert b"\nartemis_watch_subscriptions 4.0" in each.ask(get("/metrics"))
        assert SUCCESS in both[0].ask(register(service, "watched"))
        for each in watchers[:4]:
            each.read_until(b"watched")


def test_each_member_lists_the_watchers_of_all_and_names_a_silent_one(cluster: Cluster, service: str) -> None:
    path = f"/api/watch?services={service}&since=now"
    listing = f"/api/status/listeners?service={service}"

    def listed(node: str) -> tuple[list[tuple[str, str | None]], list[str]]:
        found = orjson.loads(cluster.text(node, f"{listing}&members=all", SETTLE_S))
        return sorted((row["node_id"], row.get("token")) for row in found["listeners"]), found["missing_members"]

    with closing(Connection(cluster)) as first, closing(Connection(cluster, "n2")) as second:
        assert status_of(first.ask(get(path, admin(cluster), *UPGRADE))) == 101
        assert status_of(second.ask(get(path, *UPGRADE))) == 101
        watchers = [("n1", "n1:admin-token"), ("n2", None)]
        for node in cluster.ids:
            until(lambda node=node: listed(node) == (watchers, []))
        assert orjson.loads(cluster.text("n1", listing, SETTLE_S))["count"] == 1
        with frozen(cluster.nodes["n3"].pid):
            page = cluster.text("n1", f"/ui/listeners?service={service}", SETTLE_S)
        for text in ("n1:admin-token", "The watchers of n3 are missing", "The readers of n3 are missing"):
            assert text in page
    cluster.wait_ready()


def test_each_member_lists_the_readers_of_all_workers(cluster: Cluster, both: list[Connection], service: str) -> None:
    for number, each in enumerate(both):
        each.ask(get(f"/eureka/apps/{service}", f"user-agent: reader-{number}"))

    def agents(node: str) -> list[str]:
        found = orjson.loads(cluster.text(node, f"/api/status/readers?service={service}", SETTLE_S))
        return sorted(row["user_agent"] for row in found["readers"] if "services" in row)

    for node in cluster.ids:
        until(lambda node=node: agents(node) == ["reader-0", "reader-1"])


def test_concurrent_pull_outs_through_workers_keep_the_minimum(
    cluster: Cluster, both: list[Connection], service: str
) -> None:
    instances = [instance(service, name, ttl_ms=HOUR_MS) for name in "ab"]
    assert SUCCESS in both[0].ask(post(REGISTER, instances_body(instances)))

    def pull_out(connection: Connection, name: str) -> int:
        target = {"region_id": REGION, "service_id": service, "instance_id": name}
        body = orjson.dumps({"instance": target, "by": "ann", "reason": "patch", "min_available": 1})
        return status_of(connection.ask(post("/api/pull-out", body, admin(cluster))))

    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(pull_out, both, "ab")) == [200, 409]


def test_connections_share_one_limit(cluster: Cluster, both: list[Connection]) -> None:
    until(lambda: b"\nartemis_reader_connections 2.0" in both[0].ask(get("/metrics")))
    with ExitStack() as stack:
        for number in range(18):
            assert SUCCESS in stack.enter_context(closing(connect_to(cluster, number % 2))).ask(lookup("any", STALE))
        assert b"connections_max = 20" in once(cluster, lookup("any", STALE))


def test_requests_share_one_rate_limit(both: list[Connection]) -> None:
    config = get("/artemis/api/status/config.json")
    assert [SUCCESS in both[0].ask(config) for _ in range(3)] == [True] * 3
    assert b"rate-limited" in both[1].ask(config)
    until(lambda: SUCCESS in both[1].ask(config), seconds=SETTLE_S)  # although the first worker gets no request


def test_round_robin_continues_across_workers(both: list[Connection], service: str) -> None:
    for name in "abcd":
        assert SUCCESS in both[0].ask(register(service, name))
    config = {"service_id": service, "region_id": REGION, "zone_id": ZONE}
    request = post("/api/discovery/lookup", orjson.dumps({"discovery_config": config, "strategy": "round-robin"}))
    picked = [json_of(both[number % 2].ask(request))["instance"]["instance_id"] for number in range(4)]
    assert sorted(picked) == list("abcd")


def test_tokens_audit_and_reports_are_those_of_the_node(cluster: Cluster, both: list[Connection]) -> None:
    created = both[0].ask(post("/api/tokens/create", b'{"id":"t","right":"read"}', admin(cluster)))
    request = lookup("any", STALE, "authorization: Bearer " + json_of(created)["token"])
    assert SUCCESS in both[1].ask(request)
    assert status_of(both[1].ask(post("/api/tokens/delete", b'{"id":"t"}', admin(cluster)))) == 200
    assert [status_of(each.ask(request)) for each in both] == [401, 401]
    assert metric(cluster, 'artemis_access_refused_total{reason="token"}') == 2

    def audited() -> set[str]:
        return {orjson.loads(line)["operation"] for line in (cluster.directory / "audit").read_text().splitlines()}

    until(lambda: {"create-token", "delete-token", "access"} <= audited())
    log = "\n".join(json_of(both[0].ask(get("/api/status/debug", admin(cluster))))["log"])
    assert "reader-2 started as process" in log
    assert log.count("the token is unknown") == 2
    assert len(json_of(both[1].ask(get("/api/status/report")))["members"]) == 3
    assert both[1].ask(get("/readyz?verbose")).count(b"process is running") == 2


@pytest.mark.parametrize("how", ["delete", "create"])
def test_a_token_that_another_node_deletes_or_replaces_ends_its_calls_at_every_worker(
    cluster: Cluster, both: list[Connection], service: str, how: str
) -> None:
    token = b'{"id":"watcher","right":"read","force":true}'
    secret = json_of(both[0].ask(post("/api/tokens/create", token, admin(cluster))))["token"]
    bearer, watch = f"authorization: Bearer {secret}", f"/api/watch?services={service}&since=now"
    with ExitStack() as stack:
        sockets, streams, polls = (
            [stack.enter_context(closing(connect_to(cluster, worker))) for worker in (0, 1)] for _ in range(3)
        )
        for socket_, stream, poll in zip(sockets, streams, polls, strict=True):
            assert status_of(socket_.ask(get(watch, bearer, *UPGRADE))) == 101
            assert status_of(stream.ask(get("/ui/live", f"cookie: artemis-token={secret}"))) == 200
            poll.socket.sendall(get(watch, bearer))
        until(lambda: json_of(both[0].ask(get(f"/api/status/listeners?service={service}")))["count"] == 4)
        other_admin = "authorization: Bearer " + (cluster.data_dir("n2") / "admin-token").read_text().strip()
        body = token if how == "create" else b'{"id":"watcher"}'
        assert status_of(once(cluster, post(f"/api/tokens/{how}", body, other_admin), "n2")) == 200
        assert SUCCESS in once(cluster, register(service, "written-later"), "n2")
        for socket_, stream, poll in zip(sockets, streams, polls, strict=True):
            frames = socket_.file.read()
            assert b"the token is unknown" in frames
            assert b"written-later" not in frames
            stream.read_until(b"event: denied")
            assert status_of(poll.ask()) == 401


def test_errors_of_the_consensus_process_keep_their_meaning(cluster: Cluster, both: list[Connection]) -> None:
    change = post("/api/members/change", b'{"change":"promote","id":"n9"}', admin(cluster))
    without_workers = change.replace(
        admin(cluster).split()[-1].encode(), (cluster.data_dir("n2") / "admin-token").read_bytes().strip()
    )
    responses = both[0].ask(change), once(cluster, without_workers, "n2")
    assert len({(status_of(each), json_of(each)["message"], NOT_APPLIED in each) for each in responses}) == 1


def test_a_console_session_works_at_every_worker(cluster: Cluster, both: list[Connection]) -> None:
    cookie = "cookie: artemis-token=" + admin(cluster).split()[-1]
    pages = [each.ask(get("/ui/", cookie)) for each in both]
    assert [status_of(page) for page in pages] == [200, 200]
    # With different fingerprints, a page would reload whenever its event stream comes from another worker.
    assert len({re.findall(rb'data-state="(.*?)"', page)[0] for page in pages}) == 1


def test_reloaded_settings_hold_at_once(cluster: Cluster, both: list[Connection]) -> None:
    request, settings = lookup("any", STALE, "origin: http://page.test"), cluster.directory / "n1.toml"
    reload, before = post("/api/status/reload", b"{}", admin(cluster)), settings.read_text()
    settings.write_text(before + 'allowed_origins = ["http://page.test"]\n')
    assert json_of(both[0].ask(reload))["changed"] == ["allowed_origins"]
    assert [status_of(each.ask(request)) for each in both] == [200, 200]
    settings.write_text("not TOML")
    assert b"the settings are unchanged" in both[1].ask(reload)
    settings.write_text(before)
    os.kill(cluster.nodes["n1"].pid, signal.SIGHUP)
    until(lambda: status_of(both[0].ask(request)) == 403)
    assert status_of(both[1].ask(request)) == 403


def test_a_write_ages_at_a_frozen_worker(cluster: Cluster, both: list[Connection], service: str) -> None:
    with frozen(worker_pids(cluster)[0]):
        both[0].socket.sendall(register(service, "late", "x-artemis-timeout-ms: 300"))
        time.sleep(0.4)  # the age of the request is what is tested
    assert NOT_APPLIED in both[0].ask()
    assert b"late" not in both[1].ask(lookup(service))


def test_a_write_ages_in_the_backlog_while_no_worker_runs(
    cluster: Cluster, both: list[Connection], service: str
) -> None:
    pids = worker_pids(cluster)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    until(lambda: not any(map(is_running, pids)))
    assert NOT_APPLIED in once(cluster, register(service, "late", "x-artemis-timeout-ms: 250"))


def freeze_between_entries(cluster: Cluster, connections: list[Connection]) -> float:
    """Freeze the consensus process while its workers have all entries, and return the time. If it stops with an entry
    that it has not sent, their requests wait for that entry."""
    pid = cluster.nodes["n1"].pid
    for _ in range(100):
        freeze(pid)
        frozen_at = time.monotonic()
        for each in connections:
            each.socket.sendall(lookup("any", STALE))
        is_prompt = all(select.select([each.socket], [], [], 0.5)[0] for each in connections)
        responses = [each.ask() for each in connections]
        if is_prompt and all(SUCCESS in each for each in responses):
            return frozen_at
        os.kill(pid, signal.SIGCONT)
        for each in connections:
            until(lambda each=each: SUCCESS in each.ask(lookup("any")), seconds=SETTLE_S)
    raise AssertionError("the workers never had all entries")


def test_a_frozen_consensus_process(cluster: Cluster, both: list[Connection], service: str) -> None:
    frozen_at = freeze_between_entries(cluster, both)
    with frozen(cluster.nodes["n1"].pid):
        assert UNKNOWN in both[0].ask(register(service, "late", "x-artemis-timeout-ms: 300"))
        assert b"service-unavailable" in both[1].ask(lookup(service, "x-artemis-timeout-ms: 100"))
        assert b"service-unavailable" in both[1].ask(lookup(service, STALE, "x-artemis-max-stale-ms: 500"))
        age_ms = (time.monotonic() - frozen_at) * 1000
        assert int(re.findall(rb"apply-lag-ms: (\d+)", both[1].ask(lookup(service, STALE)))[0]) >= age_ms
        until(lambda: status_of(both[0].ask(get("/readyz"))) == 503)
        assert status_of(both[0].ask(get("/livez"))) == 503
        assert b"not ready" in both[1].ask(lookup(service, STALE))
        assert NOT_APPLIED in both[1].ask(register(service, "later"))
    until(lambda: SUCCESS in both[0].ask(register(service, "new")), seconds=SETTLE_S)
    assert b"late" not in both[1].ask(lookup(service))


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL])
def test_a_worker_that_fails_is_replaced(cluster: Cluster, both: list[Connection], number: signal.Signals) -> None:
    pid, failures = worker_pids(cluster)[0], metric(cluster, FAILURES)
    registrations = metric(cluster, "artemis_register_requests_total")
    os.kill(pid, number)
    assert SUCCESS in both[1].ask(lookup("any"))
    with pytest.raises(ConnectionError):
        both[0].ask()
    until(lambda: metric(cluster, FAILURES) == failures + 1)
    assert status_of(both[1].ask(get("/readyz"))) == 200
    wait_for_workers(cluster)
    assert not is_running(pid)
    assert metric(cluster, "artemis_register_requests_total") == registrations > 0
    until(lambda: b"\nartemis_reader_connections 1.0" in both[1].ask(get("/metrics")))


def test_the_minority_refuses(cluster: Cluster, both: list[Connection]) -> None:
    cluster.pause("n2")
    cluster.pause("n3")
    assert b"service-unavailable" in both[0].ask(lookup("any", "x-artemis-timeout-ms: 300"))
    assert b"service-unavailable" in both[0].ask(lookup("any", STALE, "x-artemis-max-stale-ms: 150"))
    assert SUCCESS in both[0].ask(lookup("any", STALE))


def test_connections_outlast_a_snapshot_from_the_leader(cluster: Cluster, both: list[Connection], service: str) -> None:
    pids = worker_pids(cluster)
    cluster.pause("n1")
    # A new process has no connection to n1, in whose buffers the entries could wait.
    cluster.kill("n2", "n3")
    cluster.restart("n2")
    cluster.restart("n3")
    cluster.wait_ready(["n2", "n3"])
    for number in range(250):
        assert SUCCESS in once(cluster, register(service, f"missed-{number}"), "n2")
    both[0].socket.sendall(lookup(service, "x-artemis-timeout-ms: 15000"))
    cluster.resume("n1")
    assert b"missed-249" in both[0].ask()
    assert b"missed-249" in both[1].ask(lookup(service, STALE))
    assert SUCCESS in both[1].ask(register(service, "after"))
    assert "snapshot" in cluster.nodes["n1"].log_tail()
    assert worker_pids(cluster) == pids


def test_a_node_that_stops_completes_open_requests(cluster: Cluster, both: list[Connection], service: str) -> None:
    pids = worker_pids(cluster)
    both[0].socket.sendall(lookup("any", STALE, "x-artemis-min-revision: 999999", "x-artemis-timeout-ms: 1000"))
    request = register(service, "at-shutdown")
    both[1].socket.sendall(request[:-5])
    metric(cluster, FAILURES)  # every worker has read its request
    os.kill(cluster.nodes["n1"].pid, signal.SIGTERM)
    until(lambda: cluster.probe("n1", "GET", "/livez") is None)
    assert SUCCESS in both[1].ask(request[-5:])
    assert b"has not reached the requested revision" in both[0].ask()
    until(lambda: cluster.nodes["n1"].exit_code == 0, seconds=SETTLE_S)
    cluster.nodes["n1"].reap()
    assert "at-shutdown" in (cluster.directory / "audit").read_text()
    assert [is_running(pid) for pid in pids] == [False, False]


def test_workers_end_with_a_killed_node(cluster: Cluster, both: list[Connection], service: str) -> None:
    pids = worker_pids(cluster)
    freeze(pids[1])
    freeze_between_entries(cluster, both[:1])
    both[0].socket.sendall(register(service, "open", "x-artemis-timeout-ms: 15000"))
    with closing(Connection(cluster)) as later:
        later.ask(lookup("any", STALE))  # the worker has read the write
    os.kill(cluster.nodes["n1"].pid, signal.SIGKILL)
    assert UNKNOWN in both[0].ask()
    until(lambda: [is_running(pid) for pid in pids] == [False, False])
    cluster.nodes["n1"].reap()


def test_workers_use_the_certificate_that_the_node_has_accepted(tmp_path: Path) -> None:
    authority = CertificateAuthority.create("test")
    files = {name: tmp_path / f"{name}.pem" for name in ("cert", "key")}
    files["key"].touch(0o600)

    def install() -> bytes:
        issued = authority.issue("n1", [HOST])
        files["cert"].write_bytes(issued.certificate)
        files["key"].write_bytes(issued.key)
        return ssl.PEM_cert_to_DER_cert(issued.certificate.decode())

    def served() -> list[bytes]:
        wait_for_workers(cluster)
        with closing(connect_to(cluster, 0)) as first, closing(connect_to(cluster, 1)) as second:
            return [each.socket.getpeercert(binary_form=True) for each in (first, second)]

    old, flags = install(), [f"--tls-{name}-file={path}" for name, path in files.items()]
    cluster = Cluster(tmp_path, size=1, arguments=["--readers=2", *flags])
    cluster.tls = ssl.create_default_context(cadata=authority.issued.certificate.decode())
    with cluster:
        reload = post("/api/status/reload", b"{}", admin(cluster))
        assert served() == [old, old]
        new = install()
        assert json_of(once(cluster, reload))["certificates"]
        assert served() == [new, new]
        files["cert"].write_text("damaged")
        assert json_of(once(cluster, reload))["error"]
        os.kill(worker_pids(cluster)[0], signal.SIGKILL)
        until(lambda: metric(cluster, FAILURES) == 1)
        assert served() == [new, new]


def test_workers_reach_the_jobs_of_the_consensus_process(tmp_path: Path) -> None:
    def region(name: str) -> Cluster:
        return Cluster(tmp_path / name, size=1, arguments=["--readers=1", "--region", name])

    with region(REGION) as exporter, region("other") as importer:
        item = instance("orders", "exported", ttl_ms=HOUR_MS)
        until(lambda: SUCCESS in once(exporter, post(REGISTER, instances_body([item]))))
        link(exporter, importer, "other")
        until(
            lambda: (
                b"exported"
                in once(importer, get(f"/api/discovery/service?serviceId=orders@{REGION}&regionId=other", STALE))
            )
        )
        exporter.kill("n1")
        until(lambda: "connect" in str(import_of(importer, "n1")))
        assert "artemis_import_errors_total{" in importer.text("n1", "/metrics", SETTLE_S)


def test_a_check_is_probed_for_a_worker(cluster: Cluster, both: list[Connection], service: str) -> None:
    port = cluster.addresses["n2"].http_port
    item = instance(service, "checked", ttl_ms=HOUR_MS) | {"ip": HOST, "port": port, "url": f"http://{HOST}:{port}"}
    item["checks"] = [{"type": "tcp"}]
    assert SUCCESS in both[0].ask(post(REGISTER, instances_body([item]), admin(cluster)))
    run = post("/api/checks/run", orjson.dumps({"service_id": service, "instance_id": "checked"}), admin(cluster))
    assert [each["result"] for each in json_of(both[1].ask(run))["results"]] == ["pass"]


def test_workers_refuse_changes_while_the_audit_log_fails(tmp_path: Path) -> None:
    (directory := tmp_path / "audit").mkdir()
    arguments = ["--readers=2", f"--audit-file={directory / 'log'}", "--audit-full=refuse"]
    with Cluster(tmp_path, size=1, arguments=arguments) as cluster:
        node = cluster.nodes["n1"]
        wait_for_workers(cluster)
        with closing(connect_to(cluster, 0)) as first, closing(connect_to(cluster, 1)) as second:
            (directory / "log").unlink()
            directory.rmdir()
            first.ask(register("orders", "kept"))  # its line fails, whatever its outcome
            until(lambda: "the audit log cannot be written" in node.log_path.read_text(), seconds=SETTLE_S)
            with frozen(node.pid):  # no worker depends on a later message to learn of it
                refusals = [each.ask(register("orders", "refused")) for each in (first, second)]
            for response in refusals:
                assert (status_of(response), NOT_APPLIED in response) == (503, True)
                assert b"audit_full = refuse" in response
            until(lambda: SUCCESS in second.ask(lookup("orders")), seconds=SETTLE_S)
            assert b"refused" not in second.ask(lookup("orders"))
            directory.mkdir()
            for each in (first, second):
                until(lambda each=each: SUCCESS in each.ask(register("orders", "later")), seconds=SETTLE_S)
        until(lambda: (directory / "log").read_text().count("later") >= 2, seconds=SETTLE_S)
        assert metric(cluster, "artemis_audit_lost_total") == 0
    lines = (directory / "log").read_text()
    assert "kept" in lines
    assert "changes-refused" in lines


def test_every_worker_shows_a_changed_member_list(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1, arguments=["--readers=2"]) as cluster, socket.socket() as silent:
        silent.bind((HOST, 0))
        wait_for_workers(cluster)
        address = f"{HOST}:{silent.getsockname()[1]}"
        with closing(connect_to(cluster, 0)) as first, closing(connect_to(cluster, 1)) as second:
            for change, listed in (({"change": "add", "address": address}, True), ({"change": "remove"}, False)):
                request = post("/api/members/change", orjson.dumps({"id": "n8", **change}), admin(cluster))
                until(lambda request=request: status_of(first.ask(request)) == 200, seconds=SETTLE_S)
                members = json_of(second.ask(get("/api/status/report")))["members"]
                assert ("n8" in str(members)) == listed


def test_workers_apply_installed_filters(tmp_path: Path) -> None:
    (tmp_path / "hiding.py").write_text(
        "def hide(_, all): return [each for each in all if each.instance_id != 'hidden']"
    )
    (package := tmp_path / "hiding-1.0.dist-info").mkdir()
    (package / "METADATA").write_text("Name: hiding\nVersion: 1.0\n")
    (package / "entry_points.txt").write_text("[artemis.discovery_filters]\nhiding = hiding:hide\n")
    with Cluster(tmp_path, size=1, arguments=["--readers=1"], environment={"PYTHONPATH": str(tmp_path)}) as cluster:
        for name in ("hidden", "shown"):
            until(lambda name=name: SUCCESS in once(cluster, register("orders", name)))
        found = json_of(once(cluster, lookup("orders")))["service"]["instances"]
        assert [each["instanceId"] for each in found] == ["shown"]


def test_a_node_exits_if_its_address_is_taken_before_a_worker_listens(tmp_path: Path) -> None:
    with closing(Cluster(tmp_path, size=1, arguments=["--readers=2"])) as cluster, socket.socket() as other:
        node = cluster.nodes["n1"]
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other.bind((HOST, cluster.addresses["n1"].http_port))
        cluster.restart("n1")
        until(cluster.data_dir("n1").exists, seconds=SETTLE_S)  # created after the node has bound its address
        other.listen()
        until(lambda: node.exit_code is not None, seconds=SETTLE_S)
        assert node.exit_code == 1
        assert "cannot listen for clients: Address already in use" in node.log_path.read_text()
        assert "Traceback" not in node.log_path.read_text()


def test_whole_exports_and_backups_share_one_limit(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1, arguments=["--readers=2", "--region", REGION]) as cluster:
        for batch in range(20):  # more than the kernel buffers for a client that does not read
            large = [
                instance("large", f"{batch}-{number}", {"data": os.urandom(4_000).hex()}, ttl_ms=HOUR_MS)
                for number in range(100)
            ]
            request = post(REGISTER, instances_body(large))
            until(lambda request=request: SUCCESS in once(cluster, request))
        token = orjson.loads(cluster.manage("/api/regions/export", {"name": "other", "all": True}))["token"]
        wait_for_workers(cluster)
        for request in (get("/api/export", f"authorization: Bearer {token}"), get("/api/snapshot", admin(cluster))):
            with closing(connect_to(cluster, 0)) as first, closing(connect_to(cluster, 1)) as second:
                until(lambda first=first, request=request: status_of(first.ask(request)) == 200)
                refusal = second.ask(request)
                assert re.search(rb"another whole export|retry-after: 1.*another client", refusal, re.DOTALL)
                first.close()
                until(lambda second=second, request=request: status_of(second.ask(request)) == 200)
