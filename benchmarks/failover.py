"""The time from ``kill -9`` of the leader to the next acknowledged write, for this version and for a release.

    python -m benchmarks failover --against 0.5.0

Both clusters run side by side and lose their leaders alternately, so that the noise of the machine affects them alike.
"""

from __future__ import annotations

import time
from math import sqrt
from statistics import mean, stdev

import click

from benchmarks import moments
from benchmarks.registry_load import Artemis
from benchmarks.scratch import scratch
from tools.releases import releases

INSTANCES = 100


@click.command(help=__doc__)
@click.option("--against", type=click.Choice([each.version for each in releases()]), required=True, help="A release.")
@click.option("--kills", type=click.IntRange(2), default=30, show_default=True, help="For each version.")
@click.option("--rest", "rest_s", default=1.0, show_default=True, help="Seconds before each kill.")
def main(against: str, kills: int, rest_s: float) -> None:
    (release,) = [each for each in releases() if each.version == against]
    released_node = [str(release.install() / "artemis-node")]
    with (
        scratch("failover") as directory,
        Artemis(directory / "current", INSTANCES) as current,
        Artemis(directory / "released", INSTANCES, released_node) as released,
    ):
        clusters = {"this version": current, against: released}
        samples_ms: dict[str, list[float]] = {name: [] for name in clusters}
        for _ in range(kills):
            for name, cluster in clusters.items():
                time.sleep(rest_s)
                samples_ms[name] += moments.failover(cluster, 1).ms
    for name, samples in samples_ms.items():
        times = moments.Times.of(samples)
        print(
            f"{name:<12} mean {mean(samples):.0f} ms (standard error {stdev(samples) / sqrt(kills):.0f}), "
            f"median {times.percentile(50):.0f} ms, p90 {times.percentile(90):.0f} ms, worst {times.ms[-1]:.0f} ms"
        )
