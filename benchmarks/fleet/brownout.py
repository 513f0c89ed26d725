"""Measures a fleet of applications while the members' CPU is throttled. All applications keep running throughout."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from benchmarks.fleet.cpu_limit import limit_cpu
from benchmarks.fleet.load import Phase, Second, running
from benchmarks.fleet.scenarios import STORM_S_MAX, cpu_percent, with_children
from jepsen_lite.cluster import Cluster


class Limit(msgspec.Struct, frozen=True, kw_only=True):
    """The CPU that each member gets, with its child processes."""

    amount: float
    is_relative: bool
    """Whether ``amount`` is a multiple of what the busiest member needed before. Otherwise it is in % of a core."""
    seconds: int
    kills_leader: bool


class Brownout(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of one run. CPU is in percent of a core."""

    needed_cpu: float
    allowed_cpu: float
    goodput: float
    """The renewal rate in the last two thirds of the throttled period, as a fraction of the rate before it."""
    last_failure_s: int
    """The time from the start of the limit to the last request or watch that failed under it."""
    limited: Phase
    lost: int
    """Leases lost in the whole run. An application does not notice that its Consul check has expired."""


def brownout(
    program: Path,
    system: str,
    cluster: Cluster,
    applications: int,
    limit: Limit,
    *,
    ramp_s: int,
    ttl_s: int,
    client: str,
) -> Brownout:
    """Let the fleet arrive and settle for a TTL, apply ``limit``, and wait a TTL for lost leases to be noticed."""
    start = ramp_s + ttl_s
    end = start + limit.seconds
    numbers = range(applications)
    with running(
        program,
        system,
        cluster,
        numbers,
        total=applications,
        ramp_s=ramp_s,
        seconds=end + ttl_s,
        client=client,
        ttl_s=ttl_s,
    ) as load:
        time.sleep(start - ttl_s / 2)
        members = {node: with_children([cluster.nodes[node].pid]) for node in cluster.running()}
        cpu = cpu_percent([pid for pids in members.values() for pid in pids], ttl_s / 2)
        needed_cpu = max(sum(cpu[pid] for pid in pids) for pids in members.values())
        allowed_cpu = limit.amount * needed_cpu if limit.is_relative else limit.amount
        if limit.kills_leader:
            cluster.kill(cluster.leader())
        limit_cpu([members[node] for node in cluster.running()], allowed_cpu / 100, limit.seconds)
        load.wait(ttl_s + STORM_S_MAX)
        seconds = load.seconds()

    usual = _renewals_per_s(seconds, start - 2 * ttl_s // 3, start)  # two renewal intervals
    limited = [each for each in seconds if start < each.second <= end]
    failures = [each.second for each in limited if each.counts.get("failed") or each.counts.get("watch refused")]
    return Brownout(
        needed_cpu=needed_cpu,
        allowed_cpu=allowed_cpu,
        goodput=_renewals_per_s(seconds, start + limit.seconds // 3, end) / usual,
        last_failure_s=max(failures, default=start) - start,
        limited=Phase.of(limited),
        lost=Phase.of(seconds).counts["lost"],
    )


def _renewals_per_s(seconds: Sequence[Second], after: int, until: int) -> float:
    return sum(len(each.times.get("renew", ())) for each in seconds if after < each.second <= until) / (until - after)


def rows(applications: int, runs: Mapping[str, Sequence[Brownout]]) -> list[list[str]]:
    """A table with one row for each run, because a median would hide a collapse."""
    table = [
        [
            f"{applications:,} applications",
            "CPU needed, %",
            "CPU allowed, %",
            "renewals, % of usual",
            "last failure after, s",
            "failed requests",
            "change to watcher p50, ms",
            "leases lost",
        ]
    ]
    for name, of_system in runs.items():
        table += [
            [
                name,
                f"{run.needed_cpu:.1f}",
                f"{run.allowed_cpu:.1f}",
                f"{100 * run.goodput:.0f}",
                str(run.last_failure_s),
                f"{run.limited.counts['failed']:,}",
                f"{run.limited.latencies['change'].p50:,.0f}",
                f"{run.lost:,}",
            ]
            for run in of_system
        ]
    return table
