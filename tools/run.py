"""``make run``: a three-node cluster on loopback in the foreground. Ctrl-C stops it; the data stays for next time."""

from __future__ import annotations

import sys
import textwrap
import time
from collections.abc import Sequence
from pathlib import Path

import click

from jepsen_lite.cluster import free_ports
from jepsen_lite.process import ClusterError
from tools.local_cluster import Interrupted, LocalCluster, PortUnavailable, checked_addresses, interruptible

FIRST_PORT = 8081
RAFT_OFFSET = 1000
SUGGESTIONS_TRIED = 10
LOG_LINES_SHOWN = 8
DIRECTORY = Path(".artemis") / "cluster"
WATCH_S = 0.2


def node_ports(first_port: int) -> tuple[list[int], list[int]]:
    """Return the HTTP ports and the Raft ports of the three nodes."""
    http_ports = [first_port, first_port + 1, first_port + 2]
    return http_ports, [port + RAFT_OFFSET for port in http_ports]


def free_first_port(candidates: Sequence[int]) -> int | None:
    """Return the first candidate for ``make run PORT=…`` with which all six ports are free."""
    for port in candidates:
        try:
            checked_addresses(*node_ports(port))
        except PortUnavailable:
            continue
        return port
    return None


def lines_to_try(cluster: LocalCluster) -> list[str]:
    """Shell lines that work as pasted while the cluster runs. They register the instance of the README."""
    n1 = f".venv/bin/artemis --server {cluster.urls['n1']}"
    n3 = f".venv/bin/artemis --server {cluster.urls['n3']}"
    return [
        f"{n1} status",
        f"{n1} register orders orders-1 --url http://127.0.0.1:9000/ --zone a",
        f"{n3} instances orders",
    ]


def _describe(cluster: LocalCluster, has_data: bool) -> None:
    print(f"Three nodes are ready, with {'the data found in' if has_data else 'new data in'} {cluster.directory}/")
    for node_id, process in cluster.nodes.items():
        print(f"  {node_id}  {cluster.urls[node_id]}  pid {process.pid}  log {process.log_path}")
    print(f"\nSee them in a browser: {cluster.urls['n1']}/ui/")
    print("\nTry in another terminal: register on n1, and look up on n3:\n")
    print("\n".join(lines_to_try(cluster)))
    print("\nCtrl-C stops the cluster.\n", flush=True)


def _watch(cluster: LocalCluster) -> int:
    """Report each node that ends; return when none is left."""
    running = dict(cluster.nodes)
    quorum = len(running) // 2 + 1
    while running:
        for node_id in [node_id for node_id, node in running.items() if node.state == "dead"]:
            node = running.pop(node_id)
            node.reap()
            left = len(running)
            state = "the cluster goes on" if left >= quorum else "without a quorum the cluster refuses writes"
            print(f"{node_id} ended with exit code {node.exit_code}; {left} left, {state}. {node.log_path} ends:")
            print(textwrap.indent(node.log_tail(LOG_LINES_SHOWN), f"  {node_id}: "), flush=True)
        time.sleep(WATCH_S)
    return 1


def main(directory: Path, http_ports: Sequence[int], raft_ports: Sequence[int]) -> int:
    try:
        addresses = checked_addresses(http_ports, raft_ports)
    except PortUnavailable as exc:
        print(f"make run: {exc}", file=sys.stderr)
        other = free_first_port(free_ports(SUGGESTIONS_TRIED, offset=RAFT_OFFSET)) or "<another port>"
        print(f"Stop an earlier `make run`. If it is another program, try: make run PORT={other}", file=sys.stderr)
        return 1
    has_data = directory.exists()
    # Health checks may probe this machine only.
    cluster = LocalCluster(directory, addresses=addresses, arguments=["--check-networks", "127.0.0.0/8,::1"])
    try:
        with interruptible():
            cluster.heal()  # unlike start(), it leaves the nodes to the handler below after Ctrl-C
            _describe(cluster, has_data)
            return _watch(cluster)
    except Interrupted:
        print("\nstopping", flush=True)
        codes = cluster.stop()
        print("stopped: " + ", ".join(f"{node_id} exit {code}" for node_id, code in codes.items()), flush=True)
        return 1 if any(codes.values()) else 0
    except ClusterError as exc:
        print(f"make run: {exc}", file=sys.stderr)
        return 1
    finally:
        cluster.close()


@click.command()
@click.argument("port", type=click.IntRange(1, 65_533 - RAFT_OFFSET), default=FIRST_PORT)
def command(port: int) -> None:
    """Run three nodes, with HTTP on PORT and the next two ports, and Raft 1000 above these."""
    sys.exit(main(DIRECTORY, *node_ports(port)))


if __name__ == "__main__":
    command()
