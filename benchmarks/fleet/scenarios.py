"""The two scenarios: the life of a fleet, and a storm of arrivals."""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from benchmarks.fleet.load import Phase, running
from benchmarks.node_facts import memory_mb, processor_us
from jepsen_lite.cluster import Cluster

SETTLE_S = 5
"""Time after the last arrival that still counts as arriving."""
STORM_S_MAX = 120
TTL_S = 20
"""The generator's default."""


class Durations(msgspec.Struct, frozen=True, kw_only=True):
    """Seconds of each phase."""

    idle: int = 10
    arrival: int = 20
    steady: int = 24
    failover: int = 35
    """0: the leader is not killed."""


class Life(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one fleet on one system. CPU is in percent of a core, for all nodes together."""

    idle_cpu: float
    steady_cpu: float
    main_process_cpu: float
    """The part of ``steady_cpu`` that is not used by child processes."""
    generator_cpu: float
    memory_mb: float
    """The largest node, with its child processes."""
    arrival: Phase
    steady: Phase
    failover: Phase
    leader_was_killed: bool


class Storm(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one storm."""

    offered_per_s: float
    goodput_per_s: float
    """Registered applications per second, until nine tenths are in."""
    missing: int
    """Applications that never got in."""
    newcomers: Phase
    residents: Phase
    """What the applications that were there before saw during the storm, and for one TTL after it."""


def life(program: Path, system: str, cluster: Cluster, applications: int, durations: Durations) -> Life:
    """Measure an idle cluster, the arrival of a fleet, its steady state, and the loss of the leader."""
    nodes = _pids(cluster)
    time.sleep(min(durations.idle, SETTLE_S))
    idle_cpu = sum(_cpu_percent(_with_children(nodes), durations.idle).values())
    arrived = durations.arrival + SETTLE_S
    killed = arrived + durations.steady
    end = killed + 1 + durations.failover
    fleet = range(applications)
    with running(program, system, cluster, fleet, total=applications, ramp_s=durations.arrival, seconds=end) as load:
        time.sleep(arrived)
        generators, processes = [process.pid for process in load.processes.values()], _with_children(nodes)
        cpu = _cpu_percent([*processes, *generators], durations.steady)
        memory = max(sum(map(memory_mb, _with_children([node]))) for node in nodes)
        if durations.failover:
            leader = cluster.leader()
            time.sleep(1)
            cluster.kill(leader)
        load.wait(end + STORM_S_MAX)
        seconds = load.seconds()
    return Life(
        idle_cpu=idle_cpu,
        steady_cpu=sum(cpu[pid] for pid in processes),
        main_process_cpu=sum(cpu[pid] for pid in nodes),
        generator_cpu=sum(cpu[pid] for pid in generators),
        memory_mb=memory,
        arrival=Phase.of([each for each in seconds if each.second <= arrived]),
        steady=Phase.of([each for each in seconds if arrived < each.second <= killed]),
        failover=Phase.of([each for each in seconds if each.second > killed]),
        leader_was_killed=bool(durations.failover),
    )


def storm(program: Path, system: str, cluster: Cluster, *, residents: int, newcomers: int, per_s: float) -> Storm:
    """Let ``newcomers`` arrive at ``per_s`` while ``residents`` keep their leases."""
    total, ramp_s = residents + newcomers, TTL_S // 3
    limit = ramp_s + SETTLE_S + STORM_S_MAX + TTL_S
    with running(program, system, cluster, range(residents), total=total, ramp_s=ramp_s, seconds=limit) as before:
        time.sleep(ramp_s + 1)
        arriving = range(residents, total)
        with running(program, system, cluster, arriving, total=total, ramp_s=newcomers / per_s, seconds=limit) as load:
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


def _pids(cluster: Cluster) -> list[int]:
    return [process.pid for process in cluster.nodes.values()]


def _with_children(pids: Iterable[int]) -> list[int]:
    found = list(pids)
    for status in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # the process has ended
            if int(status.read_text().rpartition(")")[2].split()[1]) in found:
                found.append(int(status.parent.name))
    return found


def _cpu_percent(pids: list[int], seconds: float) -> dict[int, float]:
    """The CPU use of each process during the next ``seconds``."""
    before, began = {pid: processor_us(pid) for pid in pids}, time.monotonic()
    time.sleep(seconds)
    return {pid: (processor_us(pid) - before[pid]) / (time.monotonic() - began) / 10_000 for pid in pids}
