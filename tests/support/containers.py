"""Containers without an engine: each is PID 1 of its own network, PID, mount and host name namespaces.

They share this machine's files and user. Their bridge is in one more namespace, the *machine*, and no route leads out.
"""

import itertools
import os
import signal
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from jepsen_lite.namespaces import enter, obstacle
from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper
from jepsen_lite.waiting import until
from tests.support.environment import require

MACHINE = "10.0.0.7"
MACHINE_IPV6 = "fd00::7"
SETUP = 'mount --bind "$1" /etc/hosts && hostname "$2" && : >"$HOME/started" && shift 2 && exec "$@"'
_numbers = itertools.count(1)


def ip(arguments):
    subprocess.run(["ip", *arguments.split()], check=True, timeout=60)


class Container(NodeProcess):
    """The process ``unshare``, whose only child is the container's PID 1."""

    ip = MACHINE

    @property
    def log(self):
        return self.log_path.read_text()

    @property
    def init_pid(self):
        return int(subprocess.check_output(["ps", "-o", "pid=", "--ppid", str(self.pid)]))

    def send(self, number=signal.SIGTERM):
        os.kill(self.init_pid, number)

    def execute(self, *command):
        """Like ``docker exec``."""
        inside = ["nsenter", f"--target={self.init_pid}", "--net", "--pid", "--mount", "--uts", *command]
        return subprocess.check_output(inside, env=self.environment, text=True, timeout=120)

    def remove(self):
        # unshare exits after PID 1 and all other processes, so their ports are free when this returns.
        if self.state != "dead":
            with suppress(subprocess.CalledProcessError, ProcessLookupError):  # it has just exited
                self.send(signal.SIGKILL)
        self.reap()


class Network:
    """A bridge and its containers, which resolve each other's names through a shared ``/etc/hosts``."""

    def __init__(self, directory, stack):
        self.directory = directory
        self.containers = []
        self._stack = stack
        self._reaper = Reaper()
        stack.callback(self._reaper.close)
        self._hosts = directory / "hosts"
        self._hosts.write_text("127.0.0.1 localhost\n")
        self._machine = self._new_namespace()
        self._namespaces = {MACHINE: self._machine}
        # Pin the bridge's MAC address, which would otherwise change as containers are attached.
        ip(f"-n {self._machine} link add eth0 address 02:00:00:00:00:07 type bridge")
        self._configure(self._machine, 7)
        self._http = stack.enter_context(httpx.Client(timeout=30, headers={"accept": "application/json"}))

    def trust(self, ca_file):
        """Let ``request`` accept the certificates of this CA."""
        verify = ssl.create_default_context(cafile=ca_file)
        self._http = self._stack.enter_context(httpx.Client(timeout=30, headers=self._http.headers, verify=verify))

    def _new_namespace(self):
        name = f"artemis-{os.getpid()}-container-{next(_numbers)}"
        ip(f"netns add {name}")
        self._stack.callback(ip, f"netns del {name}")
        return name

    def _configure(self, namespace, number):
        ip(f"-n {namespace} address add 10.0.0.{number}/24 dev eth0")
        ip(f"-n {namespace} address add fd00::{number}/64 dev eth0 nodad")
        ip(f"-n {namespace} link set eth0 up")
        ip(f"-n {namespace} link set lo up")

    def new_address(self):
        number = 10 + len(self._namespaces)
        namespace = self._namespaces[f"10.0.0.{number}"] = self._new_namespace()
        ip(f"-n {self._machine} link add veth{number} type veth peer name eth0 netns {namespace}")
        ip(f"-n {self._machine} link set veth{number} master eth0 up")
        self._configure(namespace, number)
        return f"10.0.0.{number}"

    def run(self, command, environment=None, *, name=None, at=None, directory=None):
        """Start a container. With ``at``, it shares the network of that address, as a sidecar does."""
        name = name or f"container-{next(_numbers)}"
        address = at or self.new_address()
        with self._hosts.open("a") as hosts:
            hosts.write(f"{address} {name}\n")
        home = self.directory / name
        home.mkdir()
        isolated = [
            *("ip", "netns", "exec", self._namespaces[address]),
            *("unshare", "--pid", "--kill-child", "--mount-proc", "--uts", f"--wd={directory or home}"),
            *("sh", "-c", SETUP, "sh", self._hosts, name, *command),
        ]
        local = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "HOME": str(home)}
        container = Container(name, isolated, home / "log", (environment or {}) | local)
        container.ip = address
        container.start(self._reaper)
        self._stack.callback(container.remove)
        self.containers.append(container)
        until((home / "started").exists, f"{name} has its namespaces")
        return container

    def call(self, function, at=MACHINE):
        """Call a function in a thread that has the network of an address."""
        with ThreadPoolExecutor(1, initializer=enter, initargs=(self._namespaces[at],)) as inside:
            return inside.submit(function).result()

    def request(self, url, method="GET", *, at=MACHINE, token="", **options):
        # A pooled connection would stay in the namespace of its first request.
        headers = {"connection": "close"} | ({"authorization": f"Bearer {token}"} if token else {})
        return self.call(lambda: self._http.request(method, url, headers=headers, **options), at).raise_for_status()


@contextmanager
def container_network(directory):
    """Skips the test if this machine cannot make namespaces."""
    require("unshare", "nsenter", "hostname", "ps", address="::1")
    if reason := obstacle():
        pytest.skip(reason)
    with ExitStack() as stack:
        yield Network(directory, stack)
