"""On a small real file system, a member accepts writes whenever it would without the files of its history."""

import functools
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from random import Random

import httpx
import pytest

from benchmarks.history import fill
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import TRANSIENT, until
from tests.cluster.calls import checked
from tests.support.namespaces import own_directory, run_in_namespaces

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

MIB = 1024 * 1024
PROMISED_S = 10
READER = """
import sqlite3, sys
connection = sqlite3.connect(f"file:{sys.argv[1]}?mode=ro", uri=True, isolation_level=None)
connection.execute("BEGIN")
print(connection.execute("SELECT count(*) FROM subjects").fetchall(), flush=True)
sys.stdin.read()
"""


def on_volume(size_mib):
    """Run a test with a tmpfs of this size, in the folder ``volume`` of its ``own_directory``."""

    def decorate(test):
        @functools.wraps(test)
        def run(**parameters):
            setup = f'mkdir -p "$0/volume" && mount -t tmpfs -o size={size_mib}m none "$0/volume" || exit'
            with tempfile.TemporaryDirectory() as directory:
                run_in_namespaces(test, parameters, directory, setup)

        return run

    return decorate


class Machine(ExitStack):
    """One member, whose data directory shares a volume with another file."""

    def __init__(self, history_bytes):
        super().__init__()
        self.history_bytes = history_bytes
        self.volume = own_directory() / "volume"
        self.data_dir, self.other_file = self.volume / "data", self.volume / "other"
        arguments = [f"--history-bytes={history_bytes}", "--no-rate-limiting"]
        self.cluster = Cluster(own_directory(), size=1, arguments=arguments)
        self.data_dir.mkdir(mode=0o700)
        self.cluster.data_dir("n1").symlink_to(self.data_dir)
        url = self.cluster.addresses["n1"].url
        self.http = self.enter_context(httpx.Client(base_url=url, timeout=30, trust_env=False))
        self.readers = self.enter_context(ExitStack())
        self.writes = 0

    def start(self):
        self.enter_context(checked(self.cluster))

    def used_bytes(self, pattern):
        total = 0
        for path in self.data_dir.glob(pattern):
            with suppress(FileNotFoundError):
                total += path.stat().st_size
        return total

    def leave_free(self, free_bytes):
        """Resize the other file, as far as that can leave ``free_bytes`` free."""
        with self.other_file.open("ab", buffering=0) as file:
            for _ in range(100):  # the member may take a page in between
                with suppress(OSError):
                    size_bytes = self.other_bytes() + shutil.disk_usage(self.volume).free - free_bytes
                    file.truncate(max(0, size_bytes))
                    if size_bytes > 0:
                        os.posix_fallocate(file.fileno(), 0, size_bytes)
                    return
        raise AssertionError(f"could not leave {free_bytes} bytes free")

    def other_bytes(self):
        """The allocated size of the other file, which is sparse after a failed allocation."""
        return self.other_file.stat().st_blocks * 512 if self.other_file.exists() else 0

    def has_room_without_history(self):
        """Whether the log could copy its segment, as it does to start or to recover, and then take some writes."""
        needed_bytes = self.used_bytes("journal-*") + MIB
        return self.cluster_bytes() - self.used_bytes("journal-*") >= needed_bytes

    def cluster_bytes(self):
        return shutil.disk_usage(self.volume).total - self.other_bytes()

    def open_reader(self):
        """Like ``sqlite3 -readonly`` in a pager. Returns whether it could read."""
        command = [sys.executable, "-c", READER, self.data_dir / "history.sqlite"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        return bool(self.readers.enter_context(subprocess.Popen(command, **pipes)).stdout.readline())

    def register(self, count=1, metadata_bytes=0):
        """Whether the member accepts a write."""
        self.writes += 1
        common = {"instance_id": "a", "ip": "10.0.0.1", "port": self.writes, "url": "http://a/", "status": "up"}
        common["metadata"] = {"filler": "x" * metadata_bytes}
        instances = [
            {"service_id": f"service-{number}", "lease_ttl_ms": 3_600_000, **common} for number in range(count)
        ]
        headers = {"x-artemis-timeout-ms": "1000"}
        response = self.http.post("/api/registry/register", json={"instances": instances}, headers=headers)
        return response.is_success and response.json()["response_status"]["status"] == "success"

    def expect_writes(self, count=1):
        until(lambda: self.register(count), seconds=PROMISED_S, ignoring=TRANSIENT)

    def history(self):
        return self.http.get("/api/history", params={"service": "service-0", "limit": 1}).json()

    def expect_recording(self):
        until(lambda: self.register() and "serving" in self.history()["events"][0], ignoring=TRANSIENT)

    @contextmanager
    def stopped(self):
        """Kill the member. It is started again if it could run without its history."""
        if self.is_running():
            self.cluster.kill("n1")
        yield
        if self.has_room_without_history():
            self.cluster.heal()

    def is_running(self):
        return self.cluster.nodes["n1"].state == "running"


@pytest.mark.repetition(
    of="cluster/monitoring/test_history_small_disk.py::test_writes_succeed_whenever_they_would_without_the_history"
)
@pytest.mark.parametrize("state", ["read", "long log", "idle", "stopped"])
@on_volume(240)
def test_the_history_gives_way_when_another_file_takes_the_rest_at_once(state):
    with Machine(256 * MIB) as machine:
        fill(machine.data_dir, 256 * MIB, 550_000)
        machine.start()
        machine.expect_writes(1_000)
        machine.expect_recording()
        assert machine.used_bytes("history*") > 120 * MIB
        assert state != "read" or machine.open_reader()
        if state == "long log":  # after a failed write, it needs room for a copy of its segment
            until(lambda: machine.register(100, 10_000) and machine.used_bytes("journal-*") > 50 * MIB)
        if state == "stopped":
            with machine.stopped():
                machine.leave_free(0)
        else:
            machine.leave_free(0)
        if state != "long log":
            until(lambda: shutil.disk_usage(machine.volume).free >= 40 * MIB, seconds=PROMISED_S)
        machine.expect_writes(1_000)
        machine.expect_recording()


@on_volume(64)
def test_a_reader_in_a_pager_pauses_the_history_within_its_size():
    with Machine(8 * MIB) as machine:
        machine.start()
        machine.expect_recording()
        assert machine.open_reader()
        for _ in range(60):
            machine.expect_writes(1_000)
            machine.history()
            assert machine.used_bytes("history*") <= 8 * MIB
        finding = "paused its history, because another process keeps a transaction open in history.sqlite"
        until(lambda: finding in machine.http.get("/api/status/report").text)
        machine.readers.close()
        machine.expect_recording()


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("seed", range(6))
@on_volume(48)
def test_writes_succeed_whenever_they_would_without_the_history(seed):
    random, seen = Random(seed), Counter()

    def write():
        for _ in range(random.choice((1, 4)) * machine.is_running()):
            machine.register(500)

    def resize_other_file():
        machine.leave_free(random.choice((0, 0, 100_000, 5 * MIB, 20 * MIB, 48 * MIB)))

    def restart():
        with machine.stopped():
            if random.random() < 0.5:
                resize_other_file()

    def restart_with_full_history():
        machine.readers.close()
        with machine.stopped():
            machine.leave_free(48 * MIB)
            for path in machine.data_dir.glob("history*"):
                path.unlink()
            shutil.copy(own_directory() / "history.sqlite", machine.data_dir)

    with Machine(16 * MIB) as machine:
        fill(own_directory(), 16 * MIB, 60_000)
        machine.start()
        steps = [write, resize_other_file, resize_other_file, restart, machine.open_reader, machine.readers.close]
        for _ in range(8):
            for step in restart_with_full_history, *random.choices(steps, k=4):
                step()
                sys.stdout.write(f"{step.__name__}: {shutil.disk_usage(machine.volume).free} bytes are free\n")
                assert machine.used_bytes("history.sqlite*") <= 16 * MIB
                if machine.has_room_without_history():
                    if not machine.is_running():
                        restart_again(machine)
                    seen["tight"] += shutil.disk_usage(machine.volume).free < MIB
                    machine.expect_writes(500)
        machine.readers.close()
        machine.leave_free(48 * MIB)
        restart_again(machine)
        machine.expect_recording()
    assert seen["tight"]


def restart_again(machine):
    with machine.stopped():
        pass
