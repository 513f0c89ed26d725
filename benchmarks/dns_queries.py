"""``python -m benchmarks dns-queries``: the CPU time of a DNS query in Artemis and in Consul.

Three nodes of each run side by side, and are filled with the same writes. Their leaders then get the same queries over
UDP in turns. The CPU time is that of all nodes and their child processes, including the kernel's. Each ratio compares
the medians of the runs. Queries use EDNS, and so get up to 1,232 bytes.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
import time
from collections.abc import Iterator, Sequence
from functools import partial

import click
import dns.message

from benchmarks import consul_load
from benchmarks.consul import Consul
from benchmarks.cpu_cost import Cost, CostReport, CostRow, alternate
from benchmarks.fleet.scenarios import with_children
from benchmarks.node_facts import processor_us
from benchmarks.registry_load import INSTANCES_PER_SERVICE, Artemis, service_id
from benchmarks.report import as_text, machine
from benchmarks.scratch import RESULTS, scratch
from benchmarks.systems import System, send_all
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.process import ClusterError
from jepsen_lite.waiting import WaitTimeout, until

TARGET = 0.25
IN_FLIGHT = 32
TIMEOUT_S = 5.0
NODES = ("n1", "n2", "n3")


@click.command()
@click.option("--runs", type=click.IntRange(1, 50), default=5, show_default=True, help="Samples of each system.")
@click.option("--seconds", type=click.IntRange(1, 600), default=2, show_default=True, help="Of each sample.")
@click.option("--size", type=click.IntRange(10), default=1_000, show_default=True, help="Instances, in services of 10.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def main(*, runs: int, seconds: int, size: int, as_json: bool) -> None:
    """Compare the CPU time of DNS queries with that of the real Consul."""
    if size % INSTANCES_PER_SERVICE:
        raise click.BadParameter(f"must be a multiple of {INSTANCES_PER_SERVICE}", param_hint="--size")
    if (version := Consul.version()) is None:
        raise click.ClickException("consul is not installed")
    about = machine(RESULTS, "UDP from one Python thread, at the leader")
    try:
        rows = list(measure(size, runs, seconds))
    except (BenchmarkError, ClusterError, WaitTimeout, TimeoutError) as exc:
        raise click.ClickException(str(exc)) from exc
    report = CostReport(about=about, baseline=f"Consul {version}", size=size, connections=IN_FLIGHT, rows=rows)
    print(as_text(report) if as_json else report.table())


def measure(size: int, runs: int, seconds: int) -> Iterator[CostRow]:
    """Start and fill both clusters, and compare them on each kind of query."""
    with scratch("dns-queries") as directory:
        our_ports, their_ports = (dict(zip(NODES, free_ports(3), strict=True)) for _ in range(2))
        flags = ["--consul", "--dns-domain=consul"]
        artemis = Artemis(directory / "artemis", size, flags=flags)
        for node, port in our_ports.items():
            artemis.nodes[node].command += (f"--dns-listen={HOST}:{port}",)
        with artemis, Consul(directory / "consul", size, dns_ports=their_ports) as consul:
            servers = [(artemis, our_ports[artemis.leader()]), (consul, their_ports[consul.leader()])]
            for cluster, _ in servers:
                for workload in consul_load.fill(size, {}):
                    asyncio.run(send_all(cluster, cluster.leader(), workload))
            names = [f"{service_id(number)}.service.consul" for number in range(size // INSTANCES_PER_SERVICE)]
            for rdtype in ("A", "SRV"):
                for label, some in (("one service", names[:1]), ("all services in turn", names)):
                    queries = [dns.message.make_query(name, rdtype, payload=1232).to_wire() for name in some]
                    for _, port in servers:
                        until(partial(_is_complete, port, queries[-1]), "DNS has all instances of a service")
                    ours, theirs = alternate([partial(_sample, *each, queries, seconds) for each in servers], runs)
                    yield CostRow.of(f"{rdtype}, {label}", ours, theirs, TARGET)


def _connect(port: int) -> socket.socket:
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.settimeout(TIMEOUT_S)
    udp.connect((HOST, port))
    return udp


def _answer_count(response: bytes) -> int:
    return int.from_bytes(response[6:8])


def _is_complete(port: int, query: bytes) -> bool:
    with _connect(port) as udp:
        udp.send(query)
        return _answer_count(udp.recv(2048)) == INSTANCES_PER_SERVICE


def _sample(cluster: System, port: int, queries: Sequence[bytes], seconds: float) -> Cost:
    """Keep ``IN_FLIGHT`` queries outstanding for ``seconds``."""
    pids = with_children(process.pid for process in cluster.nodes.values())
    pending, received, size = itertools.cycle(queries), 0, 0
    with _connect(port) as udp:
        before_us, began = sum(map(processor_us, pids)), time.monotonic()
        for sent in range(1, 2**31):
            udp.send(next(pending))
            is_last = time.monotonic() >= began + seconds
            while sent - received >= (1 if is_last else IN_FLIGHT):
                response = udp.recv(2048)
                if not _answer_count(response):
                    raise BenchmarkError(f"{cluster.name} sent a response without records")
                received, size = received + 1, size + len(response)
            if is_last:
                break
    cpu_us = sum(map(processor_us, pids)) - before_us
    return Cost(cpu_us / received, received / (time.monotonic() - began), size / received)
