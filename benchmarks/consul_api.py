"""``python -m benchmarks consul-api``: the CPU time of reads through Consul's API, in Artemis and in Consul.

Three nodes of each run side by side, and are filled with the same writes. Their leaders then get the same reads in
turns, at the default consistency. The requests differ only in the port and in the token's secret, which each system
generates. The CPU time is that of all three nodes, including the kernel's. Each ratio is the median over the turns,
with its range.

``--against`` adds three nodes of an earlier release.

With tokens, both systems deny by default, and the reader's token may read all services and one prefix of keys.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import click
import orjson

from benchmarks import consul_load, consul_servers, wrk
from benchmarks.blocking_queries import BlockingQueries
from benchmarks.consul import Consul
from benchmarks.consul_load import Read
from benchmarks.consul_servers import Server
from benchmarks.cpu_cost import Cost, CostReport, CostRow, alternate, sample
from benchmarks.registry_load import INSTANCES_PER_SERVICE
from benchmarks.report import as_text, machine, store
from benchmarks.request_cost import find_release
from benchmarks.scratch import RESULTS, scratch
from benchmarks.systems import content_of, send_all, send_first
from benchmarks.wrk import BenchmarkError, Workload
from jepsen_lite.http1 import Lost, NotSent
from jepsen_lite.process import ClusterError
from jepsen_lite.waiting import WaitTimeout
from tools.releases import ReleaseUnavailable

NAME = "consul-api"
WITH_TOKENS = ", with tokens"
"""Ends the name of a row that was measured with access control."""
CHANGES_PER_SECOND = 4
"""A sample of blocking queries has this many changes for each of ``--seconds``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    size: int
    waiters: int
    connections: int
    seconds: int
    runs: int


@click.command()
@click.option("--only", default="", help="Measure only the reads that have this text in their name.")
@click.option("--runs", type=click.IntRange(1, 50), default=3, show_default=True, help="Samples of each system.")
@click.option("--seconds", type=click.IntRange(1, 600), default=2, show_default=True, help="Of each sample.")
@click.option("--connections", type=click.IntRange(1), default=32, show_default=True)
@click.option("--tokens/--no-tokens", default=None, help="Measure only with or without tokens. [default: both]")
@click.option("--size", type=click.IntRange(10), default=1_000, show_default=True, help="Instances, in services of 10.")
@click.option("--waiters", type=click.IntRange(1, 5_000), default=300, show_default=True, help="Blocking queries.")
@click.option("--against", metavar="VERSION", help="Also measure an earlier release, or a commit.")
@click.option("--write", is_flag=True, help="Store the result in benchmarks/measured.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def main(*, only: str, tokens: bool | None, against: str | None, write: bool, as_json: bool, **numbers: int) -> None:
    """Compare the CPU time of reads through Consul's API with that of the real Consul."""
    options = Options(**numbers)
    if options.size % INSTANCES_PER_SERVICE:
        raise click.BadParameter(f"must be a multiple of {INSTANCES_PER_SERVICE}", param_hint="--size")
    if write and (only or tokens is not None):
        raise click.UsageError("--write stores all rows, so it cannot be combined with --only, --tokens or --no-tokens")
    known = consul_load.reads(options.size, options.waiters)
    reads = [read for read in known if only in read.name]
    if not reads:
        names = "; ".join(read.name for read in known)
        raise click.BadParameter(f"one of: {names}; or a part of one", param_hint="--only")
    if (version := Consul.version()) is None:
        raise click.ClickException("consul is not installed")
    about = machine(RESULTS, "wrk with one thread, at the leader")
    try:
        wrk.require()
        released_node = None if against is None else [str(find_release(against).install() / "artemis-node")]
        modes = (False, True) if tokens is None else (tokens,)
        rows = [row for mode in modes for row in measure(reads, options, released_node, tokens=mode)]
    except (BenchmarkError, ClusterError, WaitTimeout, NotSent, Lost, ReleaseUnavailable) as exc:
        raise click.ClickException(str(exc)) from exc
    report = CostReport(
        about=about,
        baseline=f"Consul {version}",
        size=options.size,
        connections=options.connections,
        rows=rows,
        release=against,
    )
    if write:
        store(NAME, report)
    print(as_text(report) if as_json else report.table())


def measure(
    reads: Sequence[Read], options: Options, released_node: Sequence[str] | None, *, tokens: bool
) -> Iterator[CostRow]:
    """Start and fill the clusters, and compare them on each read. ``released_node``: the program of a release."""
    with scratch(NAME) as directory, contextlib.ExitStack() as stack:
        clusters = [
            consul_servers.artemis(directory / "artemis", options.size, tokens=tokens),
            consul_servers.consul(directory / "consul", options.size, tokens=tokens),
        ]
        if released_node is not None:
            clusters.append(consul_servers.artemis(directory / "released", options.size, released_node, tokens=tokens))
        servers = [stack.enter_context(cluster) for cluster in clusters]
        for server in servers:
            for workload in consul_load.fill(options.size, server.writer):
                asyncio.run(send_all(server.cluster, server.cluster.leader(), workload))
            if tokens:
                _require_denial(server)
        for read in reads:
            for server in servers:
                _verify(server, read)
            ours, theirs, *released = alternate([_sampler(server, read, options) for server in servers], options.runs)
            yield CostRow.of(read.name + (WITH_TOKENS if tokens else ""), ours, theirs, read.target, *released)


def _sampler(server: Server, read: Read, options: Options) -> Callable[[], Cost]:
    if read.blocks:
        changes = CHANGES_PER_SECOND * options.seconds
        return BlockingQueries(server, read, waiters=options.waiters, changes=changes).sample
    return partial(sample, server.cluster, read.workload(server.reader), options.connections, options.seconds)


def _verify(server: Server, read: Read) -> None:
    """Request each path once, which also warms the caches, and check the size and the encoding of its response."""
    cluster, leader = server.cluster, server.cluster.leader()
    for path in read.paths:
        workload = read._replace(paths=[path]).workload(server.reader)
        response = asyncio.run(send_first(cluster, leader, workload))
        if (found := len(orjson.loads(content_of(response)))) != read.elements:
            raise BenchmarkError(f"{cluster.name}: {path} has {found} elements instead of {read.elements}")
        if (response.headers.get("content-encoding") == "gzip") != read.gzip:
            raise BenchmarkError(f"{cluster.name}: {path} does not have the requested encoding")


def _require_denial(server: Server) -> None:
    """Check that access control is in effect: a read without a token must not return the keys."""
    workload = Workload(name="keys", method="GET", path=f"/v1/kv/{consul_load.KEY_PREFIX}?recurse", bodies=[b""])
    try:
        asyncio.run(send_first(server.cluster, server.cluster.leader(), workload))
    except BenchmarkError:
        return
    raise BenchmarkError(f"{server.cluster.name} serves keys without a token")
