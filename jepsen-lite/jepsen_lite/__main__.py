"""``python -m jepsen_lite COMMAND``. Exit code: 0 valid, 1 invalid, 2 inconclusive."""

from __future__ import annotations

import functools
import secrets
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import click

from jepsen_lite.checker import EXIT_CODES, check
from jepsen_lite.cluster import Cluster
from jepsen_lite.commands import (
    diskfaults_command,
    finish,
    fsync_audit_command,
    leases_command,
    locks_command,
    new_directory,
    nodes_option,
    powercut_command,
    regions_command,
    secure_option,
    store_option,
    strangers_command,
    watch_command,
    with_mounts,
    worker_flags,
    workers_option,
)
from jepsen_lite.environment import isolate
from jepsen_lite.history import load
from jepsen_lite.images import ImageError
from jepsen_lite.nemesis import NEMESES, Target
from jepsen_lite.powercut import ImageCluster
from jepsen_lite.process import ClusterError
from jepsen_lite.proxy import ProxiedCluster
from jepsen_lite.report import summary
from jepsen_lite.run import Settings, run
from tools.releases import Release, git

HISTORY = "history.jsonl"
TARGETS: tuple[Target, ...] = ("leader", "follower")
IMAGE_BYTES = 512 * 1024 * 1024
"""Room for the snapshots and the log of the longest run. The files are sparse."""


def _install(commit: str) -> Path:
    """Install the version of this commit, and return its ``artemis-node``."""
    full = git("rev-parse", "--verify", f"{commit}^{{commit}}").decode().strip()
    return Release(full, commit).install() / "artemis-node"


class _FragileCluster(ImageCluster, ProxiedCluster):
    """A cluster that supports both disk faults and network faults."""


@click.group()
def main() -> None:
    """Break a cluster of real artemis-node processes and check what it promised."""


@main.command("run")
@click.option("--seed", type=int, default=None, help="Repeats the plan of faults and loads.  [default: drawn]")
@click.option("--time", "seconds", type=float, default=60.0, show_default=True, help="Seconds of faults under load.")
@nodes_option
@click.option("--faults", default="kill,pause", show_default=True, help=f"all, or some of {','.join(NEMESES)}.")
@click.option("--upgrade-from", metavar="COMMIT", help="The older version. It must read today's log format.")
@secure_option
@workers_option
@click.option("--keep", is_flag=True, help="Keep the data directories too, unless they are images for disk faults.")
@store_option
def run_command(
    *,
    seed: int | None,
    seconds: float,
    nodes: int,
    faults: str,
    upgrade_from: str | None,
    secure: bool,
    workers: int,
    keep: bool,
    store: Path,
) -> None:
    """Run the set workload with faults of the leader and of followers. Those of the disk need root."""
    names = list(NEMESES) if faults == "all" else faults.split(",")
    if not set(names) <= NEMESES.keys():
        raise click.UsageError(f"--faults {faults}: must be all, or some of {','.join(NEMESES)}")
    if ("upgrade" in names) != bool(upgrade_from):
        raise click.UsageError("the fault upgrade needs --upgrade-from, and the reverse")
    seed = secrets.randbelow(1_000_000) if seed is None else seed
    directory = (with_mounts if "disk" in names else new_directory)(store, str(seed))
    print(f"seed {seed}", flush=True)
    kinds = [(kind, target) for target in TARGETS for name in names for kind in NEMESES[name]]
    settings = Settings(seed=seed, seconds=seconds, adders=nodes + 3, readers=nodes + 1, faults=kinds)
    make: Callable[..., Cluster] = ProxiedCluster if "cut" in names or "slow" in names else Cluster
    if "disk" in names:
        make = functools.partial(_FragileCluster, image_bytes=IMAGE_BYTES)
    older = _install(upgrade_from) if upgrade_from else None
    cluster = make(directory, size=nodes, secure=secure, arguments=worker_flags(workers), older=older)
    try:
        with cluster:
            verdict = run(cluster, settings, directory / HISTORY)
    except (ClusterError, ImageError) as exc:
        finish("inconclusive", f"the cluster did not come up or back:\n{exc}")
    finally:
        if not keep:
            for node in cluster.ids:
                shutil.rmtree(cluster.data_dir(node), ignore_errors=True)
    print(summary(load(directory / HISTORY), verdict))
    sys.exit(EXIT_CODES[verdict.result])


@main.command("check")
@click.argument("directory", type=click.Path(exists=True, path_type=Path))
def check_command(directory: Path) -> None:
    """Judge a saved run again from its history."""
    path = directory / HISTORY if directory.is_dir() else directory
    try:
        events = load(path)
    except (OSError, ValueError) as exc:
        raise click.ClickException(str(exc)) from exc
    verdict = check(events)
    print(summary(events, verdict))
    sys.exit(EXIT_CODES[verdict.result])


for command in (
    powercut_command,
    diskfaults_command,
    fsync_audit_command,
    strangers_command,
    leases_command,
    locks_command,
    watch_command,
    regions_command,
):
    main.add_command(command)

if __name__ == "__main__":
    isolate()
    main()
