"""Of three copies under ``artemis run --primary``, exactly one runs, and HAProxy finds it through DNS."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import pytest

from artemis.api.programs.cli import tools
from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper
from jepsen_lite.waiting import eventually
from tests.cluster.calls import checked
from tests.support import exclusive_server, programs
from tests.support.backends import fetch
from tests.support.processes import is_running

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ARTEMIS = str(Path(sys.executable).with_name("artemis"))
NAMES = ("a", "b", "c")
TTL_S = 6
REQUESTS = 10


class DnsCluster(Cluster):
    """Every node serves DNS."""

    def __init__(self, directory):
        self.dns_ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
        super().__init__(directory)

    def command_of(self, node):
        return [*super().command_of(node), "--dns-listen", f"{HOST}:{self.dns_ports[node]}"]


class Copies:
    """The three wrappers, and the HAProxy in front of their programs."""

    def __init__(self, stack, cluster, directory):
        self._starts = directory / "starts"
        self._starts.touch()
        self._reaper = stack.enter_context(contextlib.closing(Reaper()))
        self.wrappers = {}
        environment = {"ARTEMIS_SERVERS": os.environ["ARTEMIS_SERVERS"]}
        for name, port in zip(NAMES, free_ports(3), strict=True):
            options = ["--instance", name, "--url", f"http://{HOST}:{port}/", "--ttl", f"{TTL_S}s", "--primary"]
            program = [sys.executable, "-I", exclusive_server.__file__, str(directory), name, str(port)]
            command = [ARTEMIS, "run", "orders", *options, "--", *program]
            wrapper = self.wrappers[name] = NodeProcess(name, command, directory / f"{name}.log", environment)
            stack.callback(wrapper.reap)
            stack.callback(wrapper.strike)
            self.start(name)

        place = programs.Place(None, cluster.dns_ports["n1"], directory, *free_ports(1))
        command = programs.haproxy(place)
        config = Path(command[-1])
        others = "".join(f"    nameserver {node} {HOST}:{cluster.dns_ports[node]}\n" for node in ("n2", "n3"))
        text = config.read_text().replace("resolvers artemis\n", f"resolvers artemis\n{others}")
        config.write_text(text.replace("_orders._tcp.", "_orders._primary."))
        stack.enter_context(programs.running(directory, *command))
        self._url = f"http://{HOST}:{place.port}/"

    def start(self, name):
        self.wrappers[name].start(self._reaper)

    def starts(self):
        """Every start of a program so far. Fails the test at once if two have run together."""
        starts = [json.loads(line) for line in self._starts.read_text().splitlines()]
        if any(each.pop("overlaps") for each in starts):
            pytest.fail(f"two programs ran at once: {self._starts.read_text()}")
        return starts

    def serving(self):
        """Assert that exactly one program runs, and that it gets all requests. Return its name, pid and token."""
        running = [each for each in self.starts() if is_running(each["pid"])]
        assert len(running) == 1, f"running: {running}"
        assert [fetch(self._url) for _ in range(REQUESTS)] == running * REQUESTS
        return running[0]

    def successor(self, previous, step):
        """Wait until a program that started after ``previous`` is the one that serves."""

        def succeeded():
            current = self.serving()
            assert current["token"] > previous["token"]
            return current

        began = time.monotonic()
        current = eventually(succeeded, step)
        print(f"{step}: {current['name']} served after {time.monotonic() - began:.1f} s")  # noqa: T201
        return current


def test_exactly_one_copy_runs_and_gets_the_traffic(tmp_path, monkeypatch):
    programs.require_programs()
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(checked(DnsCluster(tmp_path / "cluster")))
        monkeypatch.setenv("ARTEMIS_SERVERS", ",".join(address.url for address in cluster.addresses.values()))
        copies = Copies(stack, cluster, tmp_path)
        first = copies.successor({"token": 0}, "start")

        os.kill(first["pid"], signal.SIGKILL)
        second = copies.successor(first, "kill -9 of the program")
        assert copies.wrappers[first["name"]].wait(programs.SETTLE_S) == 128 + signal.SIGKILL
        assert "does not respond" not in copies.wrappers[first["name"]].log_tail(), "closing the client is no outage"
        copies.start(first["name"])

        # A supervisor restarts the wrapper at once, while its old program and its old session still exist.
        copies.wrappers[second["name"]].strike()
        copies.wrappers[second["name"]].reap()
        copies.start(second["name"])
        third = copies.successor(second, "kill -9 of the wrapper")

        # Watch for a whole TTL, by which the leader change has had its full effect. The primary normally stays, but it
        # may move on a machine so slow that the election outlasts this short TTL.
        cluster.kill(cluster.leader())
        ends_at = time.monotonic() + TTL_S
        while time.monotonic() < ends_at:
            eventually(copies.serving, "kill -9 of the Raft leader")
            time.sleep(0.2)
        fourth = copies.successor({"token": third["token"] - 1}, "kill -9 of the Raft leader")

        # The old leader stays dead, so HAProxy has to learn of these changes from the other nodes.
        assert tools.main(["pull-out", "orders", fourth["name"], "--reason", "test"]) == 0
        fifth = copies.successor(fourth, "drain")
        assert fifth["name"] != fourth["name"]

        # Each copy is still a candidate: the drained one is elected again when it is the only one left.
        assert tools.main(["bring-back", "orders", fourth["name"], "--reason", "test"]) == 0
        (other,) = set(NAMES) - {fourth["name"], fifth["name"]}
        assert copies.wrappers[other].terminate(programs.SETTLE_S) == 128 + signal.SIGTERM
        assert copies.serving() == fifth
        assert copies.wrappers[fifth["name"]].terminate(programs.SETTLE_S) == 0
        assert copies.successor(fifth, "SIGTERM")["name"] == fourth["name"]

        tokens = [each["token"] for each in copies.starts()]
        assert tokens == sorted(set(tokens))
