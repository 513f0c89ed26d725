"""CPU time per request, sampled in turns so that both sides of a comparison meet the same load on the machine."""

from __future__ import annotations

import statistics
import sys
import textwrap
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeVar

import msgspec

from benchmarks.node_facts import cluster_cpu_us
from benchmarks.systems import System
from benchmarks.wrk import Workload

T = TypeVar("T")


class Cost(NamedTuple):
    """One sample of one cluster."""

    cpu_us: float
    """CPU time per request, summed over all nodes."""
    per_second: float
    response_bytes: float
    """Mean size of a response on the wire."""


class Ratio(NamedTuple):
    """The ratios within pairs of samples, in which a change of the machine's speed cancels out."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, ours: Sequence[float], theirs: Sequence[float]) -> Ratio:
        ratios = [one / other for one, other in zip(ours, theirs, strict=True)]
        return cls(statistics.median(ratios), min(ratios), max(ratios))

    @property
    def is_noise(self) -> bool:
        """Whether the range is wider than the figure itself, and than a tenth, so that it should not be published."""
        return self.high - self.low > max(self.median, 0.1)

    def __str__(self) -> str:
        spread = "" if self.low == self.high else f" ({self.low:.2f} to {self.high:.2f})"
        return f"{self.median:.2f}{spread}"


class CostRow(msgspec.Struct, frozen=True, kw_only=True):
    """The CPU time of one kind of request in each run, and that of the baseline that it is compared with."""

    name: str
    cpu_us: list[float]
    baseline_cpu_us: list[float]
    response_bytes: int
    baseline_response_bytes: int
    target: float | None
    """The highest acceptable ratio, if there is one."""
    release_cpu_us: list[float] = []
    """The CPU time of ``CostReport.release`` in each run."""

    @classmethod
    def of(
        cls,
        name: str,
        ours: Sequence[Cost],
        baseline: Sequence[Cost],
        target: float | None,
        release: Sequence[Cost] = (),
    ) -> CostRow:
        ratios = (f"{one.cpu_us / other.cpu_us:.2f}" for one, other in zip(ours, baseline, strict=True))
        print(f"{name}:", *ratios, file=sys.stderr, flush=True)
        return cls(
            name=name,
            cpu_us=[round(cost.cpu_us, 1) for cost in ours],
            baseline_cpu_us=[round(cost.cpu_us, 1) for cost in baseline],
            response_bytes=round(ours[-1].response_bytes),
            baseline_response_bytes=round(baseline[-1].response_bytes),
            target=target,
            release_cpu_us=[round(cost.cpu_us, 1) for cost in release],
        )

    @property
    def medians(self) -> tuple[float, float]:
        """The median CPU times of the request and of its baseline."""
        return statistics.median(self.cpu_us), statistics.median(self.baseline_cpu_us)

    @property
    def ratio(self) -> Ratio:
        return Ratio.of(self.cpu_us, self.baseline_cpu_us)

    @property
    def ratio_to_release(self) -> Ratio | None:
        return Ratio.of(self.cpu_us, self.release_cpu_us) if self.release_cpu_us else None


class CostReport(msgspec.Struct, frozen=True, kw_only=True):
    about: str
    baseline: str
    """The name of the baseline, such as ``Consul 1.7.3``."""
    size: int
    """Registered instances."""
    connections: int
    rows: list[CostRow]
    release: str | None = None
    """The version of an earlier release of Artemis that was measured too."""

    def table(self) -> str:
        columns = ["CPU µs per request", "Artemis", self.baseline, "ratio", "target", "response bytes"]
        if self.release is not None:
            columns += [f"Artemis {self.release}", "its ratio", f"ratio to {self.release}"]
        lines = [
            textwrap.fill(f"{self.about}; {self.size:,} instances, {self.connections} connections", 120),
            "",
            f"| {' | '.join(columns)} |",
            "|---" * len(columns) + "|",
        ]
        for row in self.rows:
            ours, baseline = row.medians
            target = ""
            if row.target is not None:
                target = f"{row.target:g}{'' if row.ratio.median <= row.target else ', missed'}"
            sizes = f"{row.response_bytes:,} / {row.baseline_response_bytes:,}"
            line = f"| {row.name} | {ours:,.0f} | {baseline:,.0f} | {row.ratio} | {target} | {sizes} |"
            if self.release is not None:
                released = statistics.median(row.release_cpu_us)
                line += (
                    f" {released:,.0f} | {Ratio.of(row.release_cpu_us, row.baseline_cpu_us)} | {row.ratio_to_release} |"
                )
            lines.append(line)
        return "\n".join(lines)


def sample(cluster: System, workload: Workload, connections: int, seconds: float, settle_s: float = 0) -> Cost:
    """Drive the leader with wrk. The CPU time includes ``settle_s`` more, for work that the nodes defer."""
    leader = cluster.leader()
    before_us = cluster_cpu_us(cluster)
    found = cluster.drive(leader, workload, connections, seconds)
    time.sleep(settle_s)
    return Cost((cluster_cpu_us(cluster) - before_us) / found.requests, found.per_second, found.bytes_per_answer)


def alternate(samplers: Sequence[Callable[[], T]], runs: int) -> list[list[T]]:
    """Call each sampler ``runs`` times, in the opposite order in every second run. Returns the samples of each."""
    samples: list[list[T]] = [[] for _ in samplers]
    turns = list(zip(samplers, samples, strict=True))
    for _ in range(runs):
        for sampler, taken in turns:
            taken.append(sampler())
        turns.reverse()
    return samples
