"""A pytest plugin that forks the tests' nodes from interpreters that have already imported them (``fork_server.py``).

Imports are nine tenths of the CPU time of a node's start, and the tests start hundreds of nodes. Only a ``NodeProcess``
that runs the working tree's ``artemis-node`` or one of ``SCRIPTS`` is forked, unless its surroundings could affect its
imports.
"""

import itertools
import json
import os
import resource
import signal
import socket
import subprocess
import sys
import threading
from multiprocessing import connection
from pathlib import Path

import pytest

from jepsen_lite.cluster import READY_S, node_command
from jepsen_lite.process import REAP_S, NodeProcess, inherited_environment
from jepsen_lite.waiting import WaitTimeout, until
from tests.support import fork_server
from tests.support.processes import is_running, signal_unless_gone

SERVERS = 3
"""A fork inherits the hash seed. Servers take turns, so that three members iterate over sets in different orders.

The quick tier has only one, because it starts too few nodes to repay more.
"""
SCRIPTS = [
    Path(__file__).with_name(f"{name}_node.py") for name in ("small_log", "small_queue", "small_sizes", "unsynced")
]
"""Programs that import a node, change it and run it. They are started with ``python -P``."""
NEW_INTERPRETER = {"NEW_INTERPRETER": "1"}
"""The environment for a test of what happens during a node's imports. Any further variable rules out a fork."""


class ForkedNode:
    """The methods of ``subprocess.Popen`` that ``NodeProcess`` uses, for a process that is not our child."""

    def __init__(self, reports):
        self._reports = reports
        self._lock = threading.Lock()  # several threads of a test may poll
        self.returncode = None
        self.pid = self._next_report()

    def _next_report(self):
        report = self._reports.recv(32)
        assert report, "the fork server has failed"
        return int(report)

    def poll(self):
        with self._lock:
            # The report comes just after the exit, and ``/proc`` alone would mistake a reused pid for the node.
            if self.returncode is None and (connection.wait([self._reports], 0) or not is_running(self.pid)):
                with self._reports:
                    self.returncode = self._next_report()
        return self.returncode

    def wait(self, timeout):
        try:
            until(lambda: self.poll() is not None, seconds=timeout)
        except WaitTimeout:
            raise subprocess.TimeoutExpired("artemis-node", timeout) from None
        return self.returncode

    def send_signal(self, number):
        if self.poll() is None:
            signal_unless_gone(self.pid, number)

    def kill(self):
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """The client of one ``fork_server.py``."""

    def __init__(self, environment):
        self._requests, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-P", fork_server.__file__]
            self._process = subprocess.Popen(
                command, stdin=theirs, stdout=subprocess.DEVNULL, env=environment, start_new_session=True
            )

    def fork(self, command, environment, log):
        request = json.dumps({"command": list(map(os.fspath, command)), "environment": environment}).encode()
        assert len(request) <= fork_server.REQUEST_BYTES_MAX
        reports, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        reports.settimeout(READY_S)
        with theirs:
            socket.send_fds(self._requests, [request], [log.fileno(), theirs.fileno()])
        return ForkedNode(reports)

    def close(self):
        self._requests.shutdown(socket.SHUT_RDWR)  # also for copies that a test's forks still have
        self._requests.close()
        self._process.wait(REAP_S)


def surroundings(environment):
    """What a new interpreter would inherit now, apart from the variables that a node reads only after its imports."""
    variables = {
        name: value
        for name, value in environment.items()
        if value and not name.startswith(("ARTEMIS_", "PYTEST_CURRENT_TEST"))
    }
    return variables, Path.cwd(), resource.getrlimit(resource.RLIMIT_NOFILE)


def node_script(command):
    """Return the script of a node and its arguments, or None if ``command`` runs anything else."""
    if [command[0]] == node_command():
        return command
    is_script = any(list(command[:3]) == [sys.executable, "-P", str(script)] for script in SCRIPTS)
    return command[2:] if is_script else None


@pytest.fixture(scope="session", autouse=True)
def _fork_nodes(pytestconfig):
    if sys.platform != "linux":  # elsewhere, system libraries do not survive a fork
        yield
        return

    usual = surroundings(inherited_environment())
    new_interpreter = NodeProcess.launch
    servers, lock = {}, threading.Lock()
    turns = itertools.cycle(range(1 if pytestconfig.option.tier == "quick" else SERVERS))

    def launch(node, command, environment, log):
        script = node_script(command)
        if script is None or surroundings(environment) != usual:
            return new_interpreter(node, command, environment, log)
        with lock:
            if (turn := next(turns)) not in servers:
                servers[turn] = ForkServer(environment)
            return servers[turn].fork(script, environment, log)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NodeProcess, "launch", launch)
        yield
    for server in servers.values():
        server.close()
