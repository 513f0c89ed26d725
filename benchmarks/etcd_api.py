"""``python -m benchmarks etcd-api``: the CPU time of single requests in Artemis, and in etcd over gRPC.

Three nodes of each run side by side with the same instances. Their leaders get the same kind of request in turns of a
few seconds, from 32 connections of one address. The CPU time is that of all three nodes, including the kernel's, and
for a registration including what the history does afterwards. Each ratio is the median over the turns, with its range.

A *repeated* lookup is one of 1,000 that the address has sent before, as from a proxy or a pool of connections. A *new*
one is never sent twice. etcd treats both alike, and gets one message again and again, from h2load.

``--against`` adds three nodes of an earlier release.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

import click

from benchmarks import registry_load, wrk
from benchmarks.cpu_cost import CostReport, CostRow, alternate, sample
from benchmarks.etcd_grpc import EtcdGrpc
from benchmarks.peers import CPU_AT
from benchmarks.registry_load import Artemis
from benchmarks.report import as_text, machine, store
from benchmarks.request_cost import RECORDED_SAMPLE_S, find_release
from benchmarks.scratch import RESULTS, scratch
from benchmarks.systems import REGISTER, System
from benchmarks.wrk import BenchmarkError, Workload
from jepsen_lite.process import ClusterError
from tools.releases import ReleaseUnavailable

NAME = "etcd-api"


class Request(NamedTuple):
    name: str
    target: float | None
    """The highest acceptable ratio of Artemis's CPU time to etcd's."""
    workload_of: Callable[[System], Workload]


def _new_lookup(system: System) -> Workload:
    if isinstance(system, Artemis):
        return registry_load.new_lookup("linearizable", system.size)
    return system.lookup("linearizable")


REQUESTS = (
    Request("repeated lookup of 10 instances, linearizable", 0.5, lambda system: system.lookup("linearizable")),
    Request("repeated lookup of 10 instances, stale", 0.5, lambda system: system.lookup("stale")),
    Request("new lookup of 10 instances, linearizable", None, _new_lookup),
    Request("a single heartbeat, at saturation", 2.5, lambda system: system.heartbeat()),
    Request("register one instance", None, lambda system: system.register()),
)
"""Registrations come last, because they empty the caches and cause snapshots."""


@click.command()
@click.option("--only", default="", help="Measure only the requests that have this text in their name.")
@click.option("--runs", type=click.IntRange(1, 50), default=7, show_default=True, help="Samples of each system.")
@click.option("--seconds", type=click.IntRange(1, 600), default=2, show_default=True, help="Of each sample.")
@click.option("--size", type=click.IntRange(100), default=10_000, show_default=True, help="Instances.")
@click.option("--against", metavar="VERSION", help="Also measure an earlier release, or a commit.")
@click.option("--write", is_flag=True, help="Store the result in benchmarks/measured.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def main(*, only: str, runs: int, seconds: int, size: int, against: str | None, write: bool, as_json: bool) -> None:
    """Compare the CPU time of lookups, heartbeats and registrations with that of etcd. Needs wrk and h2load."""
    requests = [each for each in REQUESTS if only in each.name]
    if not requests:
        names = "; ".join(each.name for each in REQUESTS)
        raise click.BadParameter(f"one of: {names}; or a part of one", param_hint="--only")
    if write and only:
        raise click.UsageError("--write stores all rows, so it cannot be combined with --only")
    if (version := EtcdGrpc.version()) is None:
        raise click.ClickException("etcd or h2load is not installed")
    about = machine(RESULTS, "wrk or h2load with one thread, at the leader")
    try:
        wrk.require()
        with scratch(NAME) as directory, ExitStack() as stack:
            clusters: list[System] = [Artemis(directory / "artemis", size), EtcdGrpc(directory / "etcd", size)]
            if against is not None:
                released_node = str(find_release(against).install() / "artemis-node")
                clusters.append(Artemis(directory / "released", size, [released_node]))
            for cluster in clusters:
                stack.enter_context(cluster).grow(0, size)
                cluster.finish_deferred_work()
            rows = list(measure(clusters, requests, runs, seconds))
    except (BenchmarkError, ClusterError, ReleaseUnavailable) as exc:
        raise click.ClickException(str(exc)) from exc
    report = CostReport(
        about=about, baseline=f"etcd {version}", size=size, connections=CPU_AT, rows=rows, release=against
    )
    if write:
        store(NAME, report)
    print(as_text(report) if as_json else report.table())


def measure(clusters: Sequence[System], requests: Sequence[Request], runs: int, seconds: int) -> Iterator[CostRow]:
    for request in requests:
        samplers = []
        for cluster in clusters:
            workload = request.workload_of(cluster)
            is_recorded = workload.name == REGISTER and isinstance(cluster, Artemis)
            settle_s = RECORDED_SAMPLE_S[1] if is_recorded else 0
            samplers.append(partial(sample, cluster, workload, CPU_AT, seconds, settle_s))
        if runs > 1:
            alternate(samplers, 1)  # a warm-up, after which the repeated requests are known
        ours, theirs, *released = alternate(samplers, runs)
        yield CostRow.of(request.name, ours, theirs, request.target, *released)
