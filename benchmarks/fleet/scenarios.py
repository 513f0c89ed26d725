"""Two scenarios: the life of a fleet, and a storm of arrivals."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from benchmarks.fleet.load import TTL_S, Phase, running
from benchmarks.node_facts import memory_mb, processor_us
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import Cluster

SETTLE_S = 5
"""Time after the last arrival that still counts as arriving."""
COUNT_S = 2
STORM_S_MAX = 120


class Durations(msgspec.Struct, frozen=True, kw_only=True):
    """Seconds of each phase, and of a lease."""

    ttl: int = TTL_S
    idle: int = 10
    arrival: int = 20
    steady: int = 24
    failover: int = 35
    """0: the leader is not killed."""
    restart: int = 0
    """0: the killed leader is not restarted."""


class Life(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one fleet on one system. CPU is in percent of a core, for all nodes together."""

    idle_cpu: float
    steady_cpu: float
    main_process_cpu: float
    """The part of ``steady_cpu`` that is not used by child processes."""
    generator_cpu: float
    memory_mb: float
    """Memory of the largest node, including its child processes."""
    memory_after_kill_mb: float
    arrival: Phase
    steady: Phase
    failover: Phase
    restart: Phase
    connections: dict[str, list[int]]
    """The client connections of each node at the end of each phase from ``steady`` on."""
    refused_for_a_limit: int
    """How often a node reached a limit, such as ``connections_max`` or a rate limit. 0 for etcd."""
    shed: int
    """New connections that a node turned away because it was short of CPU. 0 for etcd."""

    @property
    def phases(self) -> dict[str, Phase]:
        return {"arrival": self.arrival, "steady": self.steady, "failover": self.failover, "restart": self.restart}


class Storm(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one storm."""

    offered_per_s: float
    goodput_per_s: float
    """Registered applications per second, until nine tenths are in."""
    missing: int
    """Applications that never got in."""
    newcomers: Phase
    residents: Phase
    """What the already registered applications saw during the storm, and for half a TTL after it."""


def life(
    program: Path,
    system: str,
    cluster: Cluster,
    applications: int,
    durations: Durations,
    client: str = "python",
    lookups_per_s: int = 0,
) -> Life:
    """Measure an idle cluster, the arrival of a fleet, its steady state, and the loss and return of the leader."""
    nodes = _pids(cluster)
    time.sleep(min(durations.idle, SETTLE_S))
    idle_cpu = sum(cpu_percent(with_children(nodes), durations.idle).values())
    arrived = durations.arrival + SETTLE_S
    killed = arrived + durations.steady
    restarted = killed + 1 + durations.failover
    end = restarted + durations.restart
    # The generator runs a little longer than it is measured, so that its connections can still be counted.
    with running(
        program,
        system,
        cluster,
        range(applications),
        total=applications,
        ramp_s=durations.arrival,
        seconds=end + COUNT_S,
        client=client,
        ttl_s=durations.ttl,
        lookups_per_s=lookups_per_s,
    ) as load:
        began = time.monotonic()
        time.sleep(arrived)
        generators, processes = [process.pid for process in load.processes.values()], with_children(nodes)
        cpu = cpu_percent([*processes, *generators], durations.steady)
        memory = memory_after_kill = _largest_node_mb(cluster)
        connections = {"steady": _connections(cluster)}
        refusals = Counter[str]()
        if durations.failover:
            leader = cluster.leader()
            refusals += _refusals(system, cluster, leader)  # read its counters before the kill resets them
            _sleep_until(began + killed + 1)
            cluster.kill(leader)
            _sleep_until(began + restarted)
            connections["leader killed"] = _connections(cluster)
            memory_after_kill = _largest_node_mb(cluster)
            if durations.restart:
                cluster.restart(leader)
                _sleep_until(began + end)
                connections["restarted"] = _connections(cluster)
        load.wait(end + STORM_S_MAX)
        seconds = load.seconds()
    for node in cluster.running():
        refusals += _refusals(system, cluster, node)
    failover_end = restarted if durations.restart else end + COUNT_S
    return Life(
        idle_cpu=idle_cpu,
        steady_cpu=sum(cpu[pid] for pid in processes),
        main_process_cpu=sum(cpu[pid] for pid in nodes),
        generator_cpu=sum(cpu[pid] for pid in generators),
        memory_mb=memory,
        memory_after_kill_mb=memory_after_kill,
        arrival=Phase.of([each for each in seconds if each.second <= arrived]),
        steady=Phase.of([each for each in seconds if arrived < each.second <= killed]),
        failover=Phase.of([each for each in seconds if killed < each.second <= failover_end]),
        restart=Phase.of([each for each in seconds if each.second > failover_end]),
        connections=connections,
        refused_for_a_limit=refusals["limit"],
        shed=refusals["shed"],
    )


def storm(
    program: Path,
    system: str,
    cluster: Cluster,
    *,
    residents: int,
    newcomers: int,
    per_s: float,
    client: str = "python",
) -> Storm:
    """Let ``newcomers`` arrive at ``per_s`` while ``residents`` keep their leases."""
    total, ramp_s = residents + newcomers, TTL_S // 3
    limit = ramp_s + SETTLE_S + STORM_S_MAX + TTL_S
    run = partial(running, program, system, cluster, total=total, seconds=limit, client=client)
    with run(range(residents), ramp_s=ramp_s) as before:
        time.sleep(ramp_s + 1)
        arriving = range(residents, total)
        with run(arriving, ramp_s=newcomers / per_s) as load:
            deadline = time.monotonic() + STORM_S_MAX
            while time.monotonic() < deadline and sum(s.counts.get("arrived", 0) for s in load.seconds()) < newcomers:
                time.sleep(1)
            time.sleep(TTL_S / 2)  # every application renews once more, and learns whether its lease was lost
            seconds, of_residents = sorted(load.seconds(), key=lambda each: each.second), before.seconds()
    arrived, took_s = 0, 1.0
    for each in seconds:
        count = each.counts.get("arrived", 0)
        if count and arrived < 0.9 * newcomers:
            part = min(1.0, (0.9 * newcomers - arrived) / count)
            took_s = each.second - 1 + part
        arrived += count
    return Storm(
        offered_per_s=per_s,
        goodput_per_s=min(arrived, 0.9 * newcomers) / took_s,
        missing=newcomers - arrived,
        newcomers=Phase.of(seconds),
        residents=Phase.of([each for each in of_residents if each.second > ramp_s + 1]),
    )


def _sleep_until(monotonic_s: float) -> None:
    time.sleep(max(0.0, monotonic_s - time.monotonic()))


def _pids(cluster: Cluster) -> list[int]:
    return [cluster.nodes[node].pid for node in cluster.running()]


def _largest_node_mb(cluster: Cluster) -> float:
    return max(sum(map(memory_mb, with_children([node]))) for node in _pids(cluster))


def _connections(cluster: Cluster) -> list[int]:
    """The established connections at the client port of each node, according to the kernel."""
    by_port = Counter[int]()
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        _, local, _, state, _ = line.split(maxsplit=4)
        if state == "01":
            by_port[int(local.partition(":")[2], 16)] += 1
    return [by_port[address.http_port] for address in cluster.addresses.values()]


def _refusals(system: str, cluster: Cluster, node: str) -> Counter[str]:
    """What a node has refused since its start, as ``limit`` and ``shed``."""
    refusals = Counter[str]()
    if system == "etcd":
        return refusals
    text = cluster.text(node, "/metrics", timeout_s=30)
    if "artemis_limit_reached_total" not in text:
        raise BenchmarkError(f"{node} did not report its metrics: {text[:200]}")
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            is_rate_limited = family.type == "counter" and "rate-limited" in sample.labels.values()
            if sample.name == "artemis_limit_reached_total" or is_rate_limited:
                refusals["limit"] += int(sample.value)
            elif sample.name == "artemis_connections_shed_total":
                refusals["shed"] += int(sample.value)
    return refusals


def with_children(pids: Iterable[int]) -> list[int]:
    """These processes and their descendants."""
    found = list(pids)
    for status in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # the process has ended
            if int(status.read_text().rpartition(")")[2].split()[1]) in found:
                found.append(int(status.parent.name))
    return found


def cpu_percent(pids: list[int], seconds: float) -> dict[int, float]:
    """The CPU use of each process during the next ``seconds``."""
    before, began = {pid: processor_us(pid) for pid in pids}, time.monotonic()
    time.sleep(seconds)
    return {pid: (processor_us(pid) - before[pid]) / (time.monotonic() - began) / 10_000 for pid in pids}
