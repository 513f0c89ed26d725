"""The subcommands other than ``run`` and ``check``. Exit codes: 0 valid, 1 invalid, 2 inconclusive."""

from __future__ import annotations

import secrets
import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn, TypeVar

import click

from jepsen_lite import locks, nemesis
from jepsen_lite.checker import EXIT_CODES, Result
from jepsen_lite.cluster import Cluster
from jepsen_lite.diskfaults import diskfaults
from jepsen_lite.fsync_audit import fsync_audit
from jepsen_lite.hopping import SOON_A_BOOKMARK, hopping
from jepsen_lite.hopping import Settings as WatchSettings
from jepsen_lite.images import ImageError, enter_namespace, obstacle
from jepsen_lite.lease_report import Least
from jepsen_lite.leases import Settings, leases
from jepsen_lite.namespaces import NamespaceCluster
from jepsen_lite.namespaces import obstacle as obstacle_to_namespaces
from jepsen_lite.owners import Habits
from jepsen_lite.powercut import ImageCluster, powercut
from jepsen_lite.process import ClusterError
from jepsen_lite.proxy import ProxiedCluster, SeverableCluster
from jepsen_lite.regions import REGIONS, regions
from jepsen_lite.strangers import SecretCluster, strangers

C = TypeVar("C", bound=Cluster)
STORE = Path(__file__).resolve().parent.parent / "store"
store_option = click.option(
    "--store", type=click.Path(path_type=Path), default=STORE, help="Where logs and images are kept meanwhile."
)
nodes_option = click.option("--nodes", type=click.IntRange(3, 7), default=3, show_default=True, help="Cluster size.")
secure_option = click.option("--secure", is_flag=True, help="TLS for clients and between members, and tokens.")
workers_option = click.option(
    "--workers", type=click.IntRange(0, 16), default=0, show_default=True, help="Worker processes of each node."
)
namespaces_option = click.option(
    "--namespaces", is_flag=True, help="Lose packets in network namespaces instead of holding bytes in proxies (root)."
)
CANNOT = "cannot mount images: "
"""Error prefix if images cannot be mounted. The weaker kill -9 tests (``run``, tests/cluster) need no mounts."""


@click.command("powercut")
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True, help="Power cuts.")
@click.option("--seed", type=int, default=None, help="Repeats how much is written before each cut.  [default: drawn]")
@nodes_option
@click.option("--program", default="", help="A Python file to run in place of artemis-node.")
@store_option
def powercut_command(rounds: int, seed: int | None, nodes: int, program: str, store: Path) -> None:
    """Cut the power of all nodes under load. Needs root, for loop mounts; changes no mount that others see."""
    seed = secrets.randbelow(1_000_000) if seed is None else seed
    directory = with_mounts(store, f"powercut-{seed}")
    print(f"seed {seed}", flush=True)
    judge(
        directory,
        lambda: ImageCluster(directory, size=nodes, command=_command(program)),
        lambda cluster: powercut(cluster, rounds, seed),
    )


@click.command("diskfaults")
@store_option
def diskfaults_command(store: Path) -> None:
    """A full and a stuck disk, at the leader and at a follower. Needs root, for loop mounts."""
    directory = with_mounts(store, "diskfaults")
    judge(directory, lambda: ImageCluster(directory), diskfaults)


def with_mounts(store: Path, name: str) -> Path:
    """A directory in which images can be mounted. Ends the command when they cannot."""
    try:
        enter_namespace("jepsen_lite", sys.argv[1:])
    except ImageError as exc:
        finish("inconclusive", f"{CANNOT}{exc}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that the teardown runs
    directory = new_directory(store, name)
    if reason := obstacle(directory):
        finish("inconclusive", f"{CANNOT}{reason}")
    return directory


@click.command("fsync-audit")
@click.option("--time", "seconds", type=click.FloatRange(0.5), default=3.0, show_default=True, help="Seconds of load.")
@click.option("--program", default="", help="A Python file to run in place of artemis-node.")
@store_option
def fsync_audit_command(seconds: float, program: str, store: Path) -> None:
    """Trace every node with strace: nothing is promised before the fdatasync that covers it has returned."""
    directory = new_directory(store, "fsync-audit")
    judge(
        directory,
        lambda: Cluster(directory, command=_command(program)),
        lambda cluster: fsync_audit(cluster, seconds),
    )


@click.command("strangers")
@click.option("--time", "seconds", type=click.FloatRange(3), default=60.0, show_default=True, help="Seconds of attack.")
@click.option("--seed", type=int, default=None, help="Repeats what each stranger draws.  [default: drawn]")
@nodes_option
@secure_option
@store_option
def strangers_command(seconds: float, seed: int | None, nodes: int, secure: bool, store: Path) -> None:
    """Strangers on the Raft ports: garbage, recorded handshakes, slow bytes, floods; the cluster must not notice."""
    seed = secrets.randbelow(1_000_000) if seed is None else seed
    print(f"seed {seed}", flush=True)
    directory = new_directory(store, f"strangers-{seed}")
    judge(
        directory,
        lambda: SecretCluster(directory, size=nodes, secure=secure),
        lambda cluster: strangers(cluster, seconds, seed),
    )


@click.command("leases")
@click.option("--time", "seconds", type=click.FloatRange(5), default=180.0, show_default=True, help="How long.")
@click.option("--seed", type=int, default=None, help="Repeats the plan of faults and the owners.  [default: drawn]")
@click.option("--owners", type=click.IntRange(10), default=200, show_default=True, help="Owners of short leases.")
@click.option(
    "--kills", type=click.IntRange(1), default=None, help="Only kill the leader, so often; TTL 6 s, no owner stops."
)
@nodes_option
@secure_option
@workers_option
@namespaces_option
@store_option
def leases_command(
    *,
    seconds: float,
    seed: int | None,
    owners: int,
    kills: int | None,
    nodes: int,
    secure: bool,
    workers: int,
    namespaces: bool,
    store: Path,
) -> None:
    """Owners stop and resume while leaders are killed, stopped and cut off: how early and how late do leases end?"""
    seed = secrets.randbelow(1_000_000) if seed is None else seed
    print(f"seed {seed}", flush=True)
    directory = new_directory(store, f"leases-{seed}")
    if kills is None:
        plan = nemesis.plan(seed, seconds, nemesis.ALL_FAULTS)
        settings = Settings(seed=seed, plan=plan, seconds=seconds, owners=owners)
    else:
        settings = Settings(
            seed=seed,
            plan=nemesis.leader_kills(seed, kills),
            owners=owners,
            habits=Habits(ttls_ms=(6000,), beats_per_ttl=6, steadfast=True),
            least=Least(ended=owners, leaderships=kills),
        )
    judge(
        directory,
        lambda: _severable(directory, nodes, secure, namespaces, worker_flags(workers)),
        lambda cluster: leases(cluster, settings),
    )


@click.command("locks")
@click.option("--time", "seconds", type=click.FloatRange(5), default=600.0, show_default=True, help="How long.")
@click.option("--seed", type=int, default=None, help="Repeats the plans of faults.  [default: drawn]")
@nodes_option
@workers_option
@store_option
def locks_command(*, seconds: float, seed: int | None, nodes: int, workers: int, store: Path) -> None:
    """Contend for a lock and use keys while nodes and clients are killed, paused and cut off."""
    seed = secrets.randbelow(1_000_000) if seed is None else seed
    print(f"seed {seed}", flush=True)
    directory = new_directory(store, f"locks-{seed}")
    settings = locks.Settings(seed=seed, seconds=seconds, plan=nemesis.plan(seed, seconds, nemesis.ALL_FAULTS))
    judge(
        directory,
        lambda: ProxiedCluster(directory, size=nodes, arguments=worker_flags(workers)),
        lambda cluster: locks.locks(cluster, settings),
    )


@click.command("watch")
@click.option("--time", "seconds", type=click.FloatRange(5), default=120.0, show_default=True, help="How long.")
@click.option("--seed", type=int, default=None, help="Repeats the plan of faults.  [default: drawn]")
@nodes_option
@secure_option
@workers_option
@namespaces_option
@store_option
def watch_command(
    seconds: float, seed: int | None, nodes: int, secure: bool, workers: int, namespaces: bool, store: Path
) -> None:
    """Watchers go from node to node under faults: does what they are told add up to what linearizable reads give?"""
    seed = secrets.randbelow(1_000_000) if seed is None else seed
    print(f"seed {seed}", flush=True)
    directory = new_directory(store, f"watch-{seed}")
    settings = WatchSettings(seed=seed, plan=nemesis.plan(seed, seconds, nemesis.ALL_FAULTS), seconds=seconds)
    judge(
        directory,
        lambda: _severable(directory, nodes, secure, namespaces, [*SOON_A_BOOKMARK, *worker_flags(workers)]),
        lambda cluster: hopping(cluster, settings),
    )


def worker_flags(workers: int) -> list[str]:
    """Return the node flags for ``workers`` workers. Empty for 0, because version 0.1.0 lacks the setting."""
    return [f"--readers={workers}"] if workers else []


@click.command("regions")
@click.option("--time", "seconds", type=click.FloatRange(1), default=120.0, show_default=True, help="How long.")
@click.option("--seed", type=int, default=None, help="Repeats the faults and the writes.  [default: drawn]")
@store_option
def regions_command(seconds: float, seed: int | None, store: Path) -> None:
    """Two regions import each other over a slow network, with cuts and kills on both sides. Needs root."""
    if reason := obstacle_to_namespaces():
        finish("inconclusive", f"no network namespaces: {reason}")
    seed = secrets.randbelow(1_000_000) if seed is None else seed
    print(f"seed {seed}", flush=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that the namespaces are deleted
    directory = new_directory(store, f"regions-{seed}")
    first, second = REGIONS

    def region(name: str) -> NamespaceCluster:
        return NamespaceCluster(directory / name, secure=True, arguments=["--region", name])

    def check(cluster: NamespaceCluster) -> tuple[Result, str]:
        with region(second) as other:
            return regions({first: cluster, second: other}, seconds, seed)

    judge(directory, lambda: region(first), check)


def _severable(
    directory: Path, nodes: int, secure: bool, namespaces: bool, arguments: Sequence[str] = ()
) -> SeverableCluster:
    """Create a cluster whose links can be cut. Exits if ``namespaces`` is set but they are unavailable."""
    if not namespaces:
        return ProxiedCluster(directory, size=nodes, secure=secure, arguments=arguments)
    if reason := obstacle_to_namespaces():
        finish("inconclusive", f"no network namespaces: {reason}")
    return NamespaceCluster(directory, size=nodes, secure=secure, arguments=arguments)


def _command(program: str) -> list[str] | None:
    """What starts a node; None: ``artemis-node``."""
    return [sys.executable, "-P", program] if program else None


def new_directory(store: Path, name: str) -> Path:
    directory = store / f"{time.strftime('%Y%m%dT%H%M%S')}-{name}"
    directory.mkdir(parents=True)
    print(f"logs in {directory}", flush=True)
    return directory


def judge(directory: Path, make: Callable[[], C], check: Callable[[C], tuple[Result, str]]) -> NoReturn:
    """Run ``check`` on a new cluster and exit with the verdict. ``directory`` is deleted only after a valid run."""
    try:
        cluster = make()
        with cluster:
            result, text = check(cluster)
    except (ClusterError, ImageError) as exc:
        finish("inconclusive", f"the cluster did not come up or back: {exc}")
    if result == "valid":
        shutil.rmtree(directory)
    finish(result, text)


def finish(result: Result, text: str = "") -> NoReturn:
    """Print ``text`` and the verdict, and exit with the verdict's code."""
    print(f"{text}\nverdict: {result}" if text else f"verdict: {result}", flush=True)
    sys.exit(EXIT_CODES[result])
