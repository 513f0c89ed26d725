"""``make run-regions``: two linked regions on loopback in the foreground. Ctrl-C stops them; the data stays."""

from __future__ import annotations

import itertools
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from artemis.api.programs.cli.output import EXIT_UNAVAILABLE
from jepsen_lite.cluster import READY_S
from jepsen_lite.process import ClusterError, inherited_environment
from tools.local_cluster import ARTEMIS_NODE, Interrupted, LocalCluster, checked_addresses, interruptible

PORTS = {"eu": ((8181, 8182, 8183), (9181, 9182, 9183)), "us": ((8281, 8282, 8283), (9281, 9282, 9283))}
"""The HTTP and Raft ports of each region."""
DIRECTORY = Path(".artemis") / "regions"
ARTEMIS = ARTEMIS_NODE.with_name("artemis")
WATCH_S = 0.2


def _as_admin(cluster: LocalCluster, *arguments: str, given: str = "") -> str:
    """Run ``artemis`` at the first node with its admin token, and return the output."""
    token_file = cluster.data_dir("n1") / "admin-token"
    access = ["--server", cluster.urls["n1"], "--token-file", str(token_file), "--timeout", "30s"]
    clean = inherited_environment()
    deadline = time.monotonic() + READY_S
    while True:
        done = subprocess.run(
            [ARTEMIS, *arguments, *access], input=given, capture_output=True, text=True, env=clean, check=False
        )
        if not done.returncode:
            return done.stdout
        # A new cluster refuses links until its members have told each other their versions.
        if done.returncode != EXIT_UNAVAILABLE or time.monotonic() > deadline:
            raise ClusterError(done.stderr.strip())


def lines_to_try(clusters: Mapping[str, LocalCluster]) -> list[str]:
    """Shell lines that work as pasted while the regions run."""
    eu, us = (f".venv/bin/artemis --server {clusters[name].urls['n1']}" for name in ("eu", "us"))
    return [
        f"{eu} register orders eu-1 --url http://127.0.0.1:9001/ --ttl 10m",
        f"{us} register orders us-1 --url http://127.0.0.1:9002/ --ttl 10m",
        f"{us} region list",
        f"{us} instances orders@eu",
        f"{us} failover set orders --to eu --reason trial",
        f"{us} pull-out orders us-1 --reason trial",
        f"{us} instances orders",
    ]


def _start(clusters: Mapping[str, LocalCluster]) -> None:
    for cluster in clusters.values():
        for node_id in cluster.ids:
            cluster.restart(node_id)
    for cluster in clusters.values():
        cluster.wait_ready()
    for source, target in itertools.permutations(clusters):
        invitation = _as_admin(clusters[source], "region", "export", target, "--all")
        _as_admin(clusters[target], "region", "import", "-", given=invitation)


def _watch(clusters: Mapping[str, LocalCluster]) -> int:
    """Report each node that ends. Returns when none is left."""
    running = {f"{name}/{node.node_id}": node for name, cluster in clusters.items() for node in cluster.nodes.values()}
    while running:
        for name in [name for name, node in running.items() if node.state == "dead"]:
            running[name].reap()
            print(f"{name} has ended; see {running.pop(name).log_path}", flush=True)
        time.sleep(WATCH_S)
    return 1


def main(directory: Path, ports: Mapping[str, tuple[Sequence[int], Sequence[int]]]) -> int:
    clusters: dict[str, LocalCluster] = {}
    try:
        with interruptible():
            for name, (http, raft) in ports.items():
                flags = ["--region", name, "--cluster-name", name, "--check-networks", "127.0.0.0/8,::1"]
                clusters[name] = LocalCluster(
                    directory / name, addresses=checked_addresses(http, raft), arguments=flags
                )
            _start(clusters)
            print(f"The regions eu and us import all services of each other. Their data is in {directory}/")
            for name, cluster in clusters.items():
                for node_id, node in cluster.nodes.items():
                    print(f"  {name}  {node_id}  {cluster.urls[node_id]}  pid {node.pid}  log {node.log_path}")
            print(f"\nSee them in a browser: {clusters['us'].urls['n1']}/ui/")
            print("\nTry in another terminal: register orders in both, then let it fail over from us to eu:\n")
            print("\n".join(lines_to_try(clusters)))
            print("\nCtrl-C stops both regions.\n", flush=True)
            return _watch(clusters)
    except Interrupted:
        print("\nstopping", flush=True)
        codes = [code for cluster in clusters.values() for code in cluster.stop().values()]
        return 1 if any(codes) else 0
    except ClusterError as exc:
        print(f"make run-regions: {exc}", file=sys.stderr)
        return 1
    finally:
        for cluster in clusters.values():
            cluster.close()


if __name__ == "__main__":
    sys.exit(main(DIRECTORY, PORTS))
