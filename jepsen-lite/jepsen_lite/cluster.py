"""A cluster of real ``artemis-node`` processes on loopback, with a teardown that always runs.

::

    with Cluster(directory, size=3) as cluster:
        leader = cluster.leader()
        cluster.kill(leader)
        cluster.restart(leader)
        cluster.wait_ready()

Each node has its own ports, data directory and log under ``directory``. Nothing here sleeps for an effect: every wait
is for a condition and has a deadline.
"""

from __future__ import annotations

import functools
import http.client
import os
import random
import socket
import ssl
import sys
import time
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self, TypeVar

import orjson

from artemis.api.programs.cli.authority import CertificateAuthority
from jepsen_lite.http1 import Connection
from jepsen_lite.process import ClusterError, NodeProcess
from jepsen_lite.reaper import Reaper
from jepsen_lite.registry import REGION, SERVICE, ZONE, service_body
from jepsen_lite.waiting import WaitTimeout, until

HOST = "127.0.0.1"
READY_S = 60.0
"""Deadline for a node to become ready: interpreter start, replay and an election on a busy machine."""
POLL_S = 0.02
HARNESSES = 50
"""Number of disjoint port sets, one per concurrent harness process. Ports that are 1000 apart are in the same set."""
T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class Address:
    """Where one node listens, both on 127.0.0.1."""

    http_port: int
    raft_port: int

    @property
    def url(self) -> str:
        return f"http://{HOST}:{self.http_port}"


def node_command() -> list[str]:
    """The installed ``artemis-node`` beside this interpreter."""
    return [str(Path(sys.executable).with_name("artemis-node"))]


_given_at: dict[int, float] = {}


@functools.cache
def _claim_share(lowest_port: int, pid: int) -> int:
    """Claim every ``HARNESSES``-th port for the process ``pid``, and return the first of them.

    The claim is a socket that is bound to that port, so the kernel releases it however the process ends.
    """
    for offset in range(HARNESSES):
        # Successive runs start at different shares, and so avoid the connections that linger from the previous one.
        port = lowest_port + (pid + offset) % HARNESSES
        with socket.socket() as claim:
            try:
                claim.bind((HOST, port))
            except OSError:
                continue
            claim.detach()  # keeps the descriptor open
            return port
    raise ClusterError(f"all {HARNESSES} shares of the ports are claimed by other processes")


def _port_range() -> range:
    """Return the ports to allocate from: those below the ephemeral range, unless that leaves too few."""
    setting = Path("/proc/sys/net/ipv4/ip_local_port_range")
    lowest_ephemeral = int(setting.read_text().split()[0]) if setting.exists() else 0
    if lowest_ephemeral < 10_000:
        return range(10_000, 32_768)
    return range(min(10_000, lowest_ephemeral // 2), lowest_ephemeral)


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
        return True


def free_ports(count: int, *, offset: int = 0) -> list[int]:
    """Ports that nobody listens on, below the range from which the kernel takes ports for outgoing connections.

    Binding to port 0 gives one from that range, and then a dead node's port is not safe: while it is down an outgoing
    connection of a neighbour may be given it (the restart fails with "address in use"), and a neighbour that dials it
    may be given it as its own source port, in which case TCP connects the socket to itself.

    A dead node's port also looks free to other harness processes, so each process claims its own share of the ports. A
    port is reused only after all others have been returned, because an earlier caller may not be listening yet.

    For each returned port, ``port + offset`` is reserved too. ``offset`` must be a multiple of ``HARNESSES``.
    """
    usable = _port_range()
    first = _claim_share(usable.start, os.getpid()) + HARNESSES
    candidates = list(range(first, usable.stop - offset, HARNESSES))
    random.shuffle(candidates)
    candidates.sort(key=lambda port: max(_given_at.get(port, 0.0), _given_at.get(port + offset, 0.0)))
    ports: list[int] = []
    reserved: set[int] = set()
    for port in candidates:
        if len(ports) == count:
            _given_at.update(dict.fromkeys(reserved, time.monotonic()))
            return ports
        needed = {port, port + offset}
        if needed.isdisjoint(reserved) and all(map(_is_free, needed)):
            ports.append(port)
            reserved |= needed
    raise ClusterError(f"no {count} free ports below {usable.stop}")


def free_address() -> Address:
    http_port, raft_port = free_ports(2)
    return Address(http_port=http_port, raft_port=raft_port)


class Cluster:
    """``size`` nodes n1, n2, … A context manager: entering starts and waits until ready, leaving tears down.

    ``command`` replaces the node program, ``arguments`` are added to every node's command line, ``environment`` to its
    environment. ``secure``: TLS for clients and between members, and clients need ``credentials``. ``older``: the
    ``artemis-node`` of another version, for ``change_version``. ``addresses`` replaces ``size`` nodes on free ports.
    """

    def __init__(
        self,
        directory: Path,
        *,
        size: int = 3,
        command: Sequence[str] | None = None,
        arguments: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        secure: bool = False,
        older: Path | None = None,
        addresses: Sequence[Address] = (),
    ) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        addresses = addresses or [free_address() for _ in range(size)]
        self.addresses = {f"n{number}": address for number, address in enumerate(addresses, start=1)}
        ids = list(self.addresses)
        self._program = [*(command or node_command())]
        self._arguments = [*arguments]
        self._environment = environment or {}
        self._older = older
        self._authority = CertificateAuthority.create("jepsen") if secure else None
        self.ca_pem = None if self._authority is None else self._authority.issued.certificate.decode()
        self.tls = None if self.ca_pem is None else ssl.create_default_context(cadata=self.ca_pem)
        self.credentials: dict[str, str] = {}
        """Headers with which a client may register and read."""
        self.nodes = {node: self._process(node) for node in ids}
        self.founders = ids
        self._reaper = Reaper()

    def _process(self, node: str) -> NodeProcess:
        command = [*self.command_of(node), *self._secure(node)]
        return NodeProcess(node, command, self.directory / f"{node}.log", self._environment)

    def _secure(self, node: str) -> list[str]:
        """Give the node its certificate. Returns its flags for TLS and tokens."""
        if self._authority is None:
            return []
        issued, port = self._authority.issue(node, [HOST]), self.addresses[node].http_port
        flags = ["--tls-members=require", "--access=enforce", f"--advertise=https://{HOST}:{port}"]
        for name, pem in {
            "cert": issued.certificate,
            "key": issued.key,
            "ca": self._authority.issued.certificate,
        }.items():
            path = self.directory / f"{node}-{name}.pem"
            path.touch(0o600)
            path.write_bytes(pem)
            flags.append(f"--tls-{name}-file={path}")
        return flags

    def is_older(self, node: str) -> bool:
        """True if the node is started as the older version."""
        return self.nodes[node].command[0] == str(self._older)

    def change_version(self, node: str) -> None:
        """From its next start on, the node runs the other one of the two versions."""
        process, older = self.nodes[node], [str(self._older)]
        before, after = (older, self._program) if self.is_older(node) else (self._program, older)
        process.command = (*after, *process.command[len(before) :])

    def add(self, node: str) -> Address:
        """A node whose ``peers`` name all others and itself. It is not started. Returns where it will listen."""
        self.addresses[node] = free_address()
        self.nodes[node] = self._process(node)
        return self.addresses[node]

    def forget(self, node: str) -> int | None:
        """Wait for the end of a node that was removed. Returns its exit code. It is not part of ``nodes`` any more."""
        self._wait_for(lambda: self.nodes[node].state == "dead", f"{node} has ended", READY_S)
        code = self.nodes[node].exit_code
        self.nodes.pop(node).reap()
        del self.addresses[node]
        return code

    @property
    def ids(self) -> list[str]:
        return list(self.nodes)

    def running(self) -> list[str]:
        """Nodes whose process runs and is not stopped."""
        # Another thread may add or forget a node meanwhile.
        return [node for node, process in list(self.nodes.items()) if process.state == "running"]

    def data_dir(self, node: str) -> Path:
        return self.directory / node

    def raft_ports(self, node: str) -> dict[str, int]:
        """Where ``node`` is told to find each member, itself included."""
        return {name: address.raft_port for name, address in self.addresses.items()}

    def command_of(self, node: str) -> list[str]:
        """The full command line of a node."""
        address = self.addresses[node]
        peers = ",".join(f"{name}={HOST}:{port}" for name, port in self.raft_ports(node).items())
        flags = {
            "--node-id": node,
            "--listen": f"{HOST}:{address.http_port}",
            "--raft-listen": f"{HOST}:{address.raft_port}",
            "--peers": peers,
            "--data-dir": str(self.data_dir(node)),
            **self.location_flags(node),
        }
        alone = ["--bootstrap"] if len(self.addresses) == 1 else []
        return [*self._program, *(part for flag in flags.items() for part in flag), *alone, *self._arguments]

    def location_flags(self, node: str) -> dict[str, str]:
        """The URL, region and zone that the workloads expect of a node."""
        return {"--advertise": self.addresses[node].url, "--region": REGION, "--zone": ZONE}

    def start(self) -> None:
        """Start all nodes and wait until each is ready. Tears down what it started when one is not."""
        try:
            for node in self.ids:
                self.restart(node)
            self.wait_ready()
            if self.tls is not None:
                created = self.manage("/api/tokens/create", {"id": "jepsen", "right": "register"})
                self.credentials["authorization"] = f"Bearer {orjson.loads(created)['token']}"
                for node in self.ids:
                    self.nodes[node].wait_until(
                        functools.partial(self._ok, node, "/api/services"), "knows the token", READY_S
                    )
        except BaseException:
            self.close()
            raise

    def restart(self, node: str, *once: str) -> None:
        """Start a dead node, this time with the flags ``once``. Does not wait; see ``wait_ready``."""
        self.nodes[node].start(self._reaper, *once)

    def kill(self, *nodes: str) -> None:
        """Send SIGKILL to all ``nodes`` before waiting for any, so that they die at nearly the same time."""
        for node in nodes:
            self.nodes[node].strike()
        for node in nodes:
            self.nodes[node].reap()

    def pause(self, node: str) -> None:
        self.nodes[node].pause()

    def resume(self, node: str) -> None:
        self.nodes[node].resume()

    def heal(self) -> None:
        """Resume what is stopped, start what is dead, and wait until all are ready."""
        for node, process in self.nodes.items():
            if process.state == "paused":
                self.resume(node)
            elif process.state == "dead":
                self.restart(node)
        self.wait_ready()

    def wait_ready(self, nodes: Iterable[str] | None = None, timeout_s: float = READY_S) -> None:
        """Wait until ``nodes`` (default: all) are ready. Raises ``ClusterError`` on timeout or if a node exits."""
        if nodes is None:
            nodes = self.ids
        for node in nodes:
            self.nodes[node].wait_until(functools.partial(self.is_ready, node), "is ready", timeout_s)

    def is_ready(self, node: str) -> bool:
        return self._ok(node, "/readyz")

    def _ok(self, node: str, path: str) -> bool:
        answer = self.probe(node, "GET", path)
        return answer is not None and answer[0] == 200

    def leader(self, timeout_s: float = READY_S) -> str:
        """The leader that the running nodes agree on, itself running. Waits for one."""
        return self._wait_for(self.agreed_leader, "the running nodes agree on a leader", timeout_s)

    def agreed_leader(self) -> str | None:
        """The leader that the running nodes name now. None when they differ or know none."""
        claims: set[str | None] = set()
        for node in self.running():
            answer = self.probe(node, "POST", SERVICE, service_body("leader-probe"))
            headers = answer[1] if answer else {}
            known = headers.get("x-artemis-known-leader") == "true"
            claims.add(headers.get("x-artemis-leader") if known else None)
        leader = claims.pop() if len(claims) == 1 else None
        return leader if leader in self.running() else None

    def followers(self) -> list[str]:
        leader = self.leader()
        return [node for node in self.running() if node != leader]

    def connection(self, node: str) -> Connection:
        """A client's connection to a node, with TLS and a token if the cluster is secure."""
        connection = Connection(HOST, self.addresses[node].http_port, tls=self.tls)
        connection.credentials = self.credentials
        return connection

    def probe(
        self, node: str, method: str, path: str, body: bytes | None = None, timeout_s: float = 1.0
    ) -> tuple[int, Mapping[str, str]] | None:
        """Status and headers of one request on a connection of its own. None when no answer came."""
        found = self._fetch(node, method, path, body, timeout_s)
        return None if found is None else found[:2]

    def text(self, node: str, path: str, timeout_s: float = 1.0) -> str:
        """The body of a GET, whatever its status. Empty when no answer came."""
        found = self._fetch(node, "GET", path, None, timeout_s)
        return "" if found is None else found[2].decode(errors="replace")

    def manage(self, path: str, request: Mapping[str, object]) -> bytes:
        """POST as admin to each of the initial members in turn, until one returns 200. Raises ``ClusterError``."""
        deadline, found = time.monotonic() + READY_S, None
        headers = {}
        if path in ("/api/tokens/create", "/api/regions/export"):
            # Without a request id, a retry after a lost response would be refused, because the name is then in use.
            headers["x-artemis-request-id"] = uuid.uuid4().hex
        while time.monotonic() < deadline:
            for node in [node for node in self.running() if node in self.founders]:
                token = (self.data_dir(node) / "admin-token").read_text().strip()
                headers["authorization"] = f"Bearer {token}"
                found = self._fetch(node, "POST", path, orjson.dumps(request), 3.0, **headers)
                if found is not None and found[0] == 200:
                    return found[2]
            time.sleep(POLL_S)
        raise ClusterError(f"not within {READY_S:g} s: {path} {request}: {found}")

    def _fetch(
        self, node: str, method: str, path: str, body: bytes | None, timeout_s: float, **more: str
    ) -> tuple[int, Mapping[str, str], bytes] | None:
        port = self.addresses[node].http_port
        if self.tls is None:
            connection = http.client.HTTPConnection(HOST, port, timeout=timeout_s)
        else:
            connection = http.client.HTTPSConnection(HOST, port, timeout=timeout_s, context=self.tls)
        try:
            headers = {"content-type": "application/json", "x-artemis-consistency": "stale"} if body else {}
            connection.request(method, path, body, headers | self.credentials | more)
            answer = connection.getresponse()
            content = answer.read()
            return answer.status, {name.lower(): value for name, value in answer.getheaders()}, content
        except (OSError, http.client.HTTPException):
            return None
        finally:
            connection.close()

    def close(self) -> None:
        """End every process, stopped ones too. Safe to call again."""
        self.kill(*self.ids)
        self._reaper.close()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _wait_for(self, condition: Callable[[], T | None], what: str, timeout_s: float) -> T:
        try:
            found = until(condition, what, timeout_s)
        except WaitTimeout as exc:
            logs = "\n".join(f"--- {node}\n{process.log_tail()}" for node, process in list(self.nodes.items()))
            raise ClusterError(f"{exc}\n{logs}") from None
        assert found is not None
        return found
