"""``python -m benchmarks fleet``: runs each scenario on each system in turn, and prints Markdown tables."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import click

from benchmarks.etcd import Etcd
from benchmarks.fleet import scenarios
from benchmarks.fleet.load import Phase, build
from benchmarks.fleet.scenarios import Durations, Life, Storm
from benchmarks.report import machine
from benchmarks.scratch import scratch
from jepsen_lite.cluster import Cluster

RESIDENTS = 1_000

ROWS: Mapping[str, Callable[[Life], float]] = {
    "no applications yet: CPU, % of a core": lambda life: life.idle_cpu,
    "arrival: failed requests": lambda life: life.arrival.counts["failed"],
    "arrival: registration p99, ms": lambda life: life.arrival.latencies["register"].p99,
    "steady: CPU, % of a core": lambda life: life.steady_cpu,
    "steady: part of it in the main processes, %": lambda life: 100 * life.main_process_cpu / life.steady_cpu,
    "steady: CPU of the generator, % of a core": lambda life: life.generator_cpu,
    "steady: memory of a node, MB": lambda life: life.memory_mb,
    "steady: renewal p50, ms": lambda life: life.steady.latencies["renew"].p50,
    "steady: change to watcher p50, ms": lambda life: life.steady.latencies["change"].p50,
    "steady: change to watcher p99, ms": lambda life: life.steady.latencies["change"].p99,
    "leader killed: renewal p99, ms": lambda life: life.failover.latencies["renew"].p99,
    "leader killed: change to watcher p99, ms": lambda life: life.failover.latencies["change"].p99,
    "leases lost": lambda life: sum(each.counts["lost"] for each in (life.arrival, life.steady, life.failover)),
}

STORM_COLUMNS: Mapping[str, Callable[[Storm], float]] = {
    "arrivals offered per s": lambda storm: storm.offered_per_s,
    "goodput per s": lambda storm: storm.goodput_per_s,
    "failed requests": lambda storm: storm.newcomers.counts["failed"],
    "never got in": lambda storm: storm.missing,
    "registration p99, ms": lambda storm: storm.newcomers.latencies["register"].p99,
    "residents: renewal p99, ms": lambda storm: storm.residents.latencies["renew"].p99,
    "leases lost": lambda storm: storm.residents.counts["lost"] + storm.newcomers.counts["lost"],
}


@click.command()
@click.option("--applications", "sizes", type=click.IntRange(10, 60_000), multiple=True, help="[default: 1000, 3000]")
@click.option("--system", "systems", type=click.Choice(["artemis", "etcd"]), multiple=True, help="[default: both]")
@click.option("--workers", type=click.IntRange(0, 16), default=0, help="Worker processes of each Artemis node.")
@click.option("--tls", is_flag=True, help="TLS and tokens for Artemis.")
@click.option("--idle", type=click.IntRange(1, 600), default=10, show_default=True, help="Seconds.")
@click.option("--arrival", type=click.IntRange(1, 600), default=20, show_default=True, help="Seconds.")
@click.option("--steady", type=click.IntRange(1, 600), default=24, show_default=True, help="Seconds.")
@click.option("--failover", type=click.IntRange(0, 600), default=35, show_default=True, help="Seconds; 0: no kill.")
@click.option(
    "--storm",
    "rates",
    type=click.IntRange(50),
    multiple=True,
    help=f"Instead, let the applications arrive at this rate per second, beside {RESIDENTS} that are already there.",
)
def main(
    sizes: tuple[int, ...], systems: tuple[str, ...], workers: int, tls: bool, rates: tuple[int, ...], **seconds: int
) -> None:
    """Run a fleet of applications against three nodes of Artemis and of etcd. Needs Go."""
    systems = systems or (("artemis", "etcd") if Etcd.version() else ("artemis",))
    names = {system: f"etcd {Etcd.version()}" if system == "etcd" else "Artemis" for system in systems}
    with scratch("fleet") as directory:
        program = build(directory)
        click.echo(machine(directory, "an open-loop generator in Go"))
        for size in sizes or ((6_000,) if rates else (1_000, 3_000)):
            lives: dict[str, Life] = {}
            for system, name in names.items():
                storms = []
                for rate in rates:
                    with _cluster(system, directory / f"{system}-{size}-{rate}", workers, tls) as cluster:
                        storm = scenarios.storm(
                            program, system, cluster, residents=RESIDENTS, newcomers=size, per_s=rate
                        )
                    _report_errors(f"{name} at {rate}/s", newcomers=storm.newcomers, residents=storm.residents)
                    storms.append(storm)
                if storms:
                    click.echo(f"\n{name}, {size:,} newcomers\n\n{storm_table(storms)}")
                    continue
                with _cluster(system, directory / f"{system}-{size}", workers, tls) as cluster:
                    life = lives[name] = scenarios.life(program, system, cluster, size, Durations(**seconds))
                _report_errors(name, arrival=life.arrival, steady=life.steady, failover=life.failover)
            if lives:
                click.echo(f"\n{life_table(size, lives)}")


@contextmanager
def _cluster(system: str, directory: Path, workers: int, tls: bool) -> Iterator[Cluster]:
    arguments = [f"--readers={workers}"] if workers else []
    with Etcd(directory, 0) if system == "etcd" else Cluster(directory, arguments=arguments, secure=tls) as cluster:
        cluster.leader()
        yield cluster


def _report_errors(run: str, **phases: Phase) -> None:
    for name, phase in phases.items():
        for text, count in phase.counts.most_common():
            if text.startswith(("error", "watch refused", "compacted", "unwatched")):
                click.echo(f"{run}, {name}: {count} x {text}", err=True)


def life_table(applications: int, lives: Mapping[str, Life]) -> str:
    """One column for each system, and the ratio of the first to the second."""
    rows = [[f"{applications:,} applications", *lives, *(["ratio"] if len(lives) == 2 else [])]]
    for name, figure in ROWS.items():
        if name.startswith("leader killed") and not all(life.leader_was_killed for life in lives.values()):
            continue
        values = [figure(life) for life in lives.values()]
        ratio = [f"{values[0] / values[1]:.2f}" if values[1] else ""] if len(values) == 2 else []
        rows.append([name, *map(_number, values), *ratio])
    return _table(rows)


def storm_table(storms: list[Storm]) -> str:
    """One row for each arrival rate."""
    rows = [[_number(figure(storm)) for figure in STORM_COLUMNS.values()] for storm in storms]
    return _table([list(STORM_COLUMNS), *rows])


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 or value % 1 == 0 else f"{value:.1f}"


def _table(rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in [rows[0], ["---"] * len(rows[0]), *rows[1:]])
