"""The harness's cluster as ``make run`` and the other tools use it: default settings, pid files and a graceful stop."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from types import FrameType

from jepsen_lite.cluster import HOST, READY_S, Address, Cluster
from jepsen_lite.process import ClusterError

ARTEMIS_NODE = Path(sys.executable).parent / "artemis-node"
STOP_S = 15.0


class PortUnavailable(ClusterError):
    """A node cannot listen on a port that was chosen for it."""


def checked_addresses(http_ports: Sequence[int], raft_ports: Sequence[int]) -> list[Address]:
    """Pair the ports of the nodes n1, n2, … Raises ``PortUnavailable`` for the first port that is taken."""
    addresses = [Address(http_port=http, raft_port=raft) for http, raft in zip(http_ports, raft_ports, strict=True)]
    for number, address in enumerate(addresses, start=1):
        for port in (address.http_port, address.raft_port):
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind((HOST, port))
                except OSError as exc:
                    raise PortUnavailable(f"port {port}, meant for n{number}, cannot be used: {exc.strerror}") from exc
    return addresses


class LocalCluster(Cluster):
    """Nodes that have no region, zone or advertised URL unless their arguments or settings give them one."""

    def location_flags(self, node: str) -> dict[str, str]:
        return {}

    @property
    def urls(self) -> dict[str, str]:
        return {node: address.url for node, address in self.addresses.items()}

    def wait_ready(self, nodes: Iterable[str] | None = None, timeout_s: float = READY_S) -> None:
        super().wait_ready(nodes, timeout_s)
        # Write pid files only once ready, so that a failed start does not overwrite those of a running cluster.
        for node in self.running():
            (self.directory / f"{node}.pid").write_text(f"{self.nodes[node].pid}\n", encoding="utf-8")

    def stop(self, *nodes: str) -> dict[str, int | None]:
        """Send SIGTERM to these nodes or all, and kill any that hang. Return the exit codes of those that ran."""
        stopping = [node for node in self.running() if node in nodes or not nodes]
        for node in stopping:
            with contextlib.suppress(ProcessLookupError):  # it has just exited
                os.kill(self.nodes[node].pid, signal.SIGTERM)
        deadline = time.monotonic() + STOP_S
        for node in stopping:
            try:
                self.nodes[node].wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                self.kill(node)
        return {node: self.nodes[node].exit_code for node in stopping}

    def close(self) -> None:
        self.stop()
        super().close()


class Interrupted(Exception):
    """SIGINT, SIGTERM or SIGHUP arrived."""


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Turn the signals that end a program into ``Interrupted``, once: while it stops, further ones are ignored."""

    def on_signal(number: int, frame: FrameType | None) -> None:
        for caught in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(caught, signal.SIG_IGN)
        raise Interrupted(signal.Signals(number).name)

    for caught in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(caught, on_signal)
    yield
