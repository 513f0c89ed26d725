"""``python -m benchmarks program-start``: how long ``artemis run`` takes to start a program that gets keys.

Each variant runs ``true`` on a cluster of three, in alternating order, and is timed as a whole process. Values have 40
bytes.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

import click

from artemis.client import ArtemisClient, Put
from benchmarks.report import machine
from benchmarks.scratch import scratch
from jepsen_lite.cluster import Cluster

BATCH_KEYS = 125


@click.command()
@click.option("--keys", "sizes", type=click.IntRange(1), multiple=True, default=(10, 5_000), show_default=True)
@click.option("--rounds", type=click.IntRange(1), default=9, show_default=True)
def main(sizes: tuple[int, ...], rounds: int) -> None:
    """Time artemis run without keys, with --keys-env and with --keys-dir."""
    with scratch("program-start") as directory, Cluster(directory / "cluster") as cluster:
        click.echo(machine(directory, "one command at a time"))
        urls = [address.url for address in cluster.addresses.values()]
        variants: dict[str, list[str]] = {"no keys": []}
        with ArtemisClient(urls) as client:
            for size in sizes:
                steps = [Put(f"config/{size}/group-{number % 50}/key-{number}", "x" * 40) for number in range(size)]
                for first in range(0, size, BATCH_KEYS):
                    client.keys.transaction(steps[first : first + BATCH_KEYS])
                variants[f"--keys-env, {size:,} keys"] = [f"--keys-env=config/{size}/"]
                variants[f"--keys-dir, {size:,} keys"] = [f"--keys-dir=config/{size}/={directory}/files-{size}"]

        command = [
            str(Path(sys.executable).with_name("artemis")),
            "run",
            "job",
            f"--server={','.join(urls)}",
            "--port=1",
        ]
        times_s = defaultdict(list)
        for _ in range(rounds):
            for name, options in variants.items():
                started = time.perf_counter()
                subprocess.run([*command, *options, "--", "true"], check=True)
                times_s[name].append(time.perf_counter() - started)
        for name, samples in times_s.items():
            click.echo(f"{name}: {statistics.median(samples):.2f} s ({min(samples):.2f} to {max(samples):.2f})")
