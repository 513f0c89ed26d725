"""One real ``artemis-node`` process: what it says, how it ends, what it finds again."""

from __future__ import annotations

import contextlib
import json
import os
import platform
import re
import resource
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Protocol

import httpx
import pytest

from jepsen_lite.cluster import free_ports
from jepsen_lite.waiting import until
from tests.support.paths import ROOT

pytestmark = pytest.mark.cluster

DEADLINE_S = 30.0
INSTANCE = {
    "region_id": "r",
    "zone_id": "z",
    "service_id": "orders",
    "instance_id": "orders-1",
    "ip": "127.0.0.1",
    "port": 9000,
    "url": "http://127.0.0.1:9000/",
    "status": "up",
}


class Start(Protocol):
    def __call__(self, before: Callable[[], None] | None = None, *flags: str) -> NodeProcess:
        """A node that is ready. ``before`` runs in its process first."""
        ...


class NodeProcess:
    """A one-node cluster in ``directory``; its log lines are JSON in the file ``log``."""

    def __init__(self, directory: Path, port: int, before: Callable[[], None] | None, *flags: str) -> None:
        self.url = f"http://127.0.0.1:{port}"
        self.port = port
        self.http = httpx.Client(base_url=self.url, verify=False, limits=httpx.Limits(max_keepalive_connections=0))
        """Its connections are not kept, and no certificates are read: that costs more than a request."""
        self.log = directory / "log"
        environ = dict(os.environ)
        environ["ARTEMIS_LOG_FORMAT"] = "json"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [str(Path(sys.executable).parent / "artemis-node"), f"--listen=127.0.0.1:{port}", *flags],
                cwd=directory,
                env=environ,
                stderr=log,
                preexec_fn=before,
            )

    def is_ready(self) -> bool:
        assert self.process.poll() is None, self.log.read_text(encoding="utf-8")
        try:
            return self.http.get("/readyz").status_code == 200
        except httpx.TransportError:
            return False

    def logged(self, text: str) -> bool:
        return text in self.log.read_text(encoding="utf-8")

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()
        self.http.close()


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    port = free_ports(1)[0]
    started: list[NodeProcess] = []

    def start_and_wait(before: Callable[[], None] | None = None, *flags: str) -> NodeProcess:
        node = NodeProcess(tmp_path, port, before, *flags)
        started.append(node)
        until(node.is_ready, "the node is ready")
        return node

    yield start_and_wait
    for node in started:
        node.stop()


def instances(node: NodeProcess) -> list[object]:
    answer = node.http.get("/api/discovery/service.json", params={"service_id": "orders"}).json()
    found = answer["service"]["instances"]
    assert isinstance(found, list)
    return found


@pytest.mark.slow
def test_a_running_node_without_a_link_has_not_imported_httpx(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    node = start()
    assert node.http.post("/api/registry/register.json", json={"instances": [INSTANCE]}).status_code == 200
    assert len(instances(node)) == 1
    assert node.http.get("/metrics").status_code == node.http.get("/api/regions").status_code == 200

    lines = node.log.read_text(encoding="utf-8").splitlines()
    imported = {line.rpartition("|")[2].strip() for line in lines if line.startswith("import time:")}
    assert "pysyncobj" in imported
    assert not {"cryptography", "httpx", "jinja2"} & imported


@pytest.mark.parametrize("end", [signal.SIGTERM, signal.SIGINT, signal.SIGKILL])
@pytest.mark.slow
def test_a_node_finds_acknowledged_instances_after_its_end(start: Start, end: signal.Signals) -> None:
    node = start()
    answer = node.http.post("/api/registry/register.json", json={"instances": [INSTANCE]})
    assert answer.json()["response_status"]["error_code"] == "success"
    node.process.send_signal(end)
    assert node.process.wait(DEADLINE_S) == (-signal.SIGKILL if end == signal.SIGKILL else 0)
    assert instances(start()) == [INSTANCE]


@pytest.mark.slow
def test_only_the_owner_may_read_the_data(start: Start, tmp_path: Path) -> None:
    start()
    assert (tmp_path / ".artemis" / "n1").stat().st_mode & 0o777 == 0o700


def test_log_lines_are_json_and_say_where_the_node_serves(start: Start) -> None:
    node = start()
    lines = [json.loads(line) for line in node.log.read_text(encoding="utf-8").splitlines()]
    assert any(node.url in line["message"] for line in lines)


@pytest.mark.slow
def test_a_second_signal_ends_the_node_at_once(start: Start) -> None:
    """A request whose body never comes holds up the first signal for ``shutdown_timeout_s``."""
    node = start()
    with socket.create_connection(("127.0.0.1", node.port)) as client:
        client.sendall(
            b"POST /api/registry/register.json HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\n"
            b"content-type: application/json\r\ncontent-length: 100\r\n\r\n"
        )
        assert client.recv(100).startswith(b"HTTP/1.1 100"), "the node waits for the body"
        node.process.send_signal(signal.SIGTERM)
        until(lambda: node.logged("stopping on SIGTERM"), "the first signal is seen")
        node.process.send_signal(signal.SIGTERM)
        assert node.process.wait(DEADLINE_S) == -signal.SIGTERM


@pytest.mark.slow
def test_systemd_is_told_that_a_member_has_started_although_it_waits_for_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # the path of a socket has at most 107 bytes
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    http, raft, other = free_ports(3)
    peers = f"--peers=n1=127.0.0.1:{raft},n2=127.0.0.1:{other}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.settimeout(DEADLINE_S)
        systemd.bind("notify")
        node = NodeProcess(tmp_path, http, None, "--node-id=n1", f"--raft-listen=127.0.0.1:{raft}", peers)
        try:
            ready, status, watchdog = systemd.recv(4096).decode().splitlines()
            assert (ready, watchdog) == ("READY=1", "WATCHDOG=1")
            assert re.fullmatch("STATUS=not ready: .*no leader.*", status)
            assert node.http.get("/livez").status_code == 200
            assert systemd.recv(4096).endswith(b"WATCHDOG=1")
            until(lambda: b"STATUS=not ready, waiting for other members: " in systemd.recv(4096))
            node.process.send_signal(signal.SIGTERM)
            while systemd.recv(4096) != b"STOPPING=1":
                pass
            assert node.process.wait(DEADLINE_S) == 0
        finally:
            node.stop()


@pytest.mark.slow
def test_a_node_that_the_watchdog_aborts_logs_where_it_was(start: Start) -> None:
    node = start()
    node.process.send_signal(signal.SIGABRT)
    assert node.process.wait(DEADLINE_S) == -signal.SIGABRT
    assert node.logged("Fatal Python error: Aborted")


def start_that_fails(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [str(Path(sys.executable).parent / "artemis-node"), f"--listen=127.0.0.1:{free_ports(1)[0]}", *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=DEADLINE_S, check=False)


@pytest.mark.slow
def test_settings_do_not_change_the_members_that_the_data_names(start: Start) -> None:
    start().stop()
    node = start(
        None, "--node-id=n1", "--peers=n1=localhost:1,n2=localhost:2", f"--raft-listen=127.0.0.1:{free_ports(1)[0]}"
    )
    assert node.logged("peers tells the others to connect to localhost:1: this needs a port mapping")
    assert node.logged("peers names n1, n2, but the members are n1: only artemis member can change them")


@pytest.mark.slow
def test_a_second_process_on_the_same_data_is_refused_with_the_owner_named(start: Start, tmp_path: Path) -> None:
    node = start()
    second = start_that_fails(tmp_path)
    assert second.returncode == 1
    assert second.stderr.startswith("artemis-node: error: data_dir = .artemis/n1: in use")
    assert str(node.process.pid) in second.stderr
    assert second.stderr.count("\n") == 1
    assert node.is_ready()


@pytest.mark.slow
def test_where_few_files_may_be_open_fewer_clients_connect_and_the_log_says_so(start: Start) -> None:
    """Refused with 503, not reset, and the journal can still open its files."""

    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (210, 210))

    node = start(limit)
    assert node.logged("connections_max is 10 and not 10000, because the limit of open files is 210")
    with contextlib.ExitStack() as stack:
        for _ in range(10):
            assert stack.enter_context(httpx.Client()).get(node.url + "/livez").status_code == 200
        refused = node.http.get("/api/discovery/services")
        assert (refused.status_code, "connections_max = 10" in refused.text) == (503, True)


@pytest.mark.slow
def test_connections_that_ask_for_nothing_leave_files_for_the_rest(start: Start) -> None:
    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (210, 210))

    node = start(limit)
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(httpx.Client())
        assert first.get(node.url + "/livez").status_code == 200
        idle = [stack.enter_context(socket.create_connection(("127.0.0.1", node.port))) for _ in range(250)]
        # Any of them may keep a place: when several wait, the acceptor admits the newest first.
        until(lambda: len(idle) - len(select.select(idle, [], [], 0)[0]) < 10, "fewer than ten stay open")
        found = re.search(r"^process_open_fds (\d+)", first.get(node.url + "/metrics").text, re.MULTILINE)
        assert found is not None
        assert int(found[1]) < 180


@pytest.mark.slow
def test_the_log_says_what_was_found_and_what_was_cut_off(start: Start, tmp_path: Path) -> None:
    node = start()
    assert node.logged(".artemis/n1 holds no data yet")
    node.process.kill()
    node.process.wait()
    with max((tmp_path / ".artemis" / "n1").glob("journal-*.log")).open("ab") as journal:
        journal.write(b"torn")
    node = start()
    assert node.logged(".artemis/n1 holds entries 1 to ")
    assert node.logged("bytes off the end of the journal")


@pytest.mark.slow
def test_an_instance_larger_than_the_log_takes_is_refused_with_the_bound(start: Start) -> None:
    node = start()
    body = {"instances": [{**INSTANCE, "metadata": {"x": "y" * 1_900_000}}]}
    answer = node.http.post("/api/registry/register.json", json=body)
    assert answer.headers["x-artemis-outcome"] == "not-applied"
    status = answer.json()["response_status"]
    assert status["error_code"] == "bad-request"
    assert "at most 1048576 are allowed: send fewer instances per request, or less metadata" in status["error_message"]


@pytest.mark.slow
def test_a_number_that_is_slow_to_convert_is_refused(start: Start) -> None:
    node = start()
    for digits, status in ((640, 200), (641, 400)):
        content = b'{"version":0,"unknown":%b}' % (b"1" * digits)
        headers = {"content-type": "application/json"}
        answer = node.http.post("/api/discovery/services.json", content=content, headers=headers)
        assert answer.status_code == status


@pytest.mark.slow
def test_every_metric_that_documents_alerts_and_dashboard_name_is_exported(start: Start, tmp_path: Path) -> None:
    root = ROOT
    pages = [
        root / "README.md",
        *(root / "docs").glob("*.md"),
        *(root / "docs" / "reference").glob("*.md"),
        *(root / "configs").glob("*.*"),
    ]
    named = {name for page in pages for name in re.findall(r"(?<!_)artemis_[a-z_]+", page.read_text(encoding="utf-8"))}
    named = {name for name in named if not name.startswith(("artemis_kubernetes_", "artemis_bridge"))}  # other programs
    assert "artemis_node_ready" in named
    node = start(None, *(f"--{name}-listen=127.0.0.1:{free_ports(1)[0]}" for name in ("dns", "xds")))
    assert node.http.post("/api/registry/register.json", json={"instances": [INSTANCE]}).status_code == 200
    team = {"name": "shop", "exact_services": ["orders"], "share": "10%"}
    admin = {"authorization": f"Bearer {(tmp_path / '.artemis' / 'n1' / 'admin-token').read_text().strip()}"}
    assert node.http.post("/api/teams/set", json=team, headers=admin).status_code == 200
    exported = node.http.get("/metrics").text
    of_services = node.http.get("/metrics/services?required=orders").text
    assert {name for name in named if name.rstrip("_") not in exported + of_services} == set()

    samples = dict(re.findall(r"^([^#\s]\S*) (\S+)$", exported, re.MULTILINE))
    versions = f'python="{platform.python_version()}",version="{version("artemis-registry")}"'
    assert samples[f"artemis_build_info{{{versions}}}"] == "1.0"
    assert samples['artemis_registry_service_instances{service="orders"}'] == "1.0"
    assert float(samples["artemis_raft_commit_duration_seconds_count"]) > 0
    assert float(samples["artemis_journal_sync_duration_seconds_sum"]) > 0
    journal = sum(file.stat().st_size for file in (tmp_path / ".artemis" / "n1").glob("journal-*.log"))
    assert 0 < float(samples['artemis_disk_bytes{kind="journal"}']) <= journal
