"""``python -m benchmarks fleet``: runs each scenario on each system in turn, and prints Markdown tables.

Each application has its own loopback address, and sends what a default Python client sends; a test compares the two
byte for byte. It registers one instance with a TTL of 20 s, renews it after about a third of that on the beat that
its node announces, and follows five services of ten instances over a streamed watch. It changes its metadata every five
minutes on average. With etcd, it uses one gRPC connection with a lease, a keep-alive stream and five watches.

``--cap`` limits each member for 60 s, as a container's quota would, by stopping its processes whenever they have used
their share. ``--jwt`` gives each application a JWT of 1.1 kB, and measures after each has been verified once.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from statistics import median

import click
import msgspec

from benchmarks.cpu_cost import Ratio
from benchmarks.etcd import Etcd
from benchmarks.fleet import brownout, scenarios
from benchmarks.fleet.jwts import use_jwts
from benchmarks.fleet.load import TTL_S, Phase, build
from benchmarks.fleet.scenarios import Durations, Life, Storm
from benchmarks.report import machine, store
from benchmarks.scratch import scratch
from jepsen_lite.cluster import Cluster
from tools.releases import releases

NAME = "fleet"
CAP_S = 60
RESIDENTS = 1_000
ARRIVALS_PER_S = 150
"""What three nodes and the generator sustain on two cores, beside a large fleet that is already there."""

STEADY_CPU = "steady: CPU, % of a core"
ROWS: Mapping[str, Callable[[Life], float]] = {
    "no applications yet: CPU, % of a core": lambda life: life.idle_cpu,
    "arrival: failed requests": lambda life: life.arrival.counts["failed"],
    "arrival: registration p99, ms": lambda life: life.arrival.latencies["register"].p99,
    STEADY_CPU: lambda life: life.steady_cpu,
    "steady: part of it in the main processes, %": lambda life: 100 * life.main_process_cpu / life.steady_cpu,
    "steady: CPU of the generator, % of a core": lambda life: life.generator_cpu,
    "steady: memory of a node, MB": lambda life: life.memory_mb,
    "steady: renewal p50, ms": lambda life: life.steady.latencies["renew"].p50,
    "steady: change to watcher p50, ms": lambda life: life.steady.latencies["change"].p50,
    "steady: change to watcher p99, ms": lambda life: life.steady.latencies["change"].p99,
    "lookups: p99, ms": lambda life: life.steady.latencies["lookup"].p99,
    "leader killed: renewal p99, ms": lambda life: life.failover.latencies["renew"].p99,
    "leader killed: change to watcher p99, ms": lambda life: life.failover.latencies["change"].p99,
    "leader killed: failed requests": lambda life: life.failover.counts["failed"],
    "leader killed: memory of a node, MB": lambda life: life.memory_after_kill_mb,
    "restarted: failed requests": lambda life: life.restart.counts["failed"],
    "restarted: change to watcher p99, ms": lambda life: life.restart.latencies["change"].p99,
}

TOTALS: Mapping[str, Callable[[Life], int]] = {
    "refused for a limit": lambda life: life.refused_for_a_limit,
    "new connections shed": lambda life: life.shed,
    "leases lost": lambda life: sum(each.counts["lost"] for each in life.phases.values()),
}
"""Sums of all runs, because a median would hide a failure in one of them."""

STORM_COLUMNS: Mapping[str, Callable[[Storm], float]] = {
    "arrivals offered per s": lambda storm: storm.offered_per_s,
    "goodput per s": lambda storm: storm.goodput_per_s,
    "failed requests": lambda storm: storm.newcomers.counts["failed"],
    "never got in": lambda storm: storm.missing,
    "registration p99, ms": lambda storm: storm.newcomers.latencies["register"].p99,
    "residents: renewal p99, ms": lambda storm: storm.residents.latencies["renew"].p99,
    "leases lost": lambda storm: storm.residents.counts["lost"] + storm.newcomers.counts["lost"],
}


class FleetReport(msgspec.Struct, frozen=True, kw_only=True):
    """What ``--write`` stores."""

    about: str
    figures: dict[int, dict[str, dict[str, list[float | None]]]]
    """The value of each run, by number of applications, row and system. A latency without samples is stored as null."""


@click.command()
@click.option("--applications", "sizes", type=click.IntRange(10, 60_000), multiple=True, help="[default: 1000, 3000]")
@click.option("--system", "systems", type=click.Choice(["artemis", "etcd"]), multiple=True, help="[default: both]")
@click.option(
    "--against",
    type=click.Choice([each.version for each in releases()]),
    help="A release, instead of etcd unless --system names that.",
)
@click.option(
    "--client",
    type=click.Choice(["python", "websocket", "eureka", "consul"]),
    default="python",
    show_default=True,
    help="The traffic of the default Python client, of a minimal client that watches over a WebSocket, or only "
    "registrations and heartbeats of Eureka or Consul.",
)
@click.option("--lookups", type=click.IntRange(0, 1_000), default=0, help="Further lookups per second. Not with etcd.")
@click.option("--runs", type=click.IntRange(1, 20), default=1, help="Runs of each system, in turns. Prints medians.")
@click.option("--workers", type=click.IntRange(0, 16), default=0, help="Worker processes of each Artemis node.")
@click.option("--members", type=click.IntRange(3, 7), default=3, show_default=True, help="Members of Artemis.")
@click.option("--tls", is_flag=True, help="TLS and tokens for Artemis.")
@click.option("--without-history", is_flag=True, help="Compare with nodes that record no history, instead of etcd.")
@click.option("--without-beat", is_flag=True, help="Compare with nodes that have no beat, instead of etcd.")
@click.option("--jwt", is_flag=True, help="With --tls: compare a JWT for each application with one shared secret.")
@click.option(
    "--ttl",
    type=click.IntRange(3, 600),
    default=TTL_S,
    show_default=True,
    help="Seconds. Renewals and changes slow down in proportion, so that a small machine carries more connections.",
)
@click.option("--idle", type=click.IntRange(1, 600), default=10, show_default=True, help="Seconds.")
@click.option(
    "--arrival",
    type=click.IntRange(1, 600),
    help=f"Seconds. [default: 1 per {ARRIVALS_PER_S} applications, at least 20]",
)
@click.option("--steady", type=click.IntRange(1, 600), default=24, show_default=True, help="Seconds.")
@click.option("--failover", type=click.IntRange(0, 600), default=35, show_default=True, help="Seconds; 0: no kill.")
@click.option("--restart", type=click.IntRange(0, 600), default=0, help="Seconds after restarting the killed leader.")
@click.option(
    "--storm",
    "rates",
    type=click.IntRange(50),
    multiple=True,
    help=f"Instead, let the applications arrive at this rate per second, beside {RESIDENTS} that are already there.",
)
@click.option(
    "--cap",
    help=f"Instead, limit the CPU of each member for {CAP_S} s: to 15% of a core, or to 0.7x of what it needed. "
    "The leader is killed as the limit begins, unless --failover is 0.",
)
@click.option("--write", is_flag=True, help="Store the comparison with etcd in benchmarks/measured.")
def main(
    *,
    sizes: tuple[int, ...],
    systems: tuple[str, ...],
    against: str | None,
    client: str,
    lookups: int,
    runs: int,
    workers: int,
    members: int,
    tls: bool,
    without_history: bool,
    without_beat: bool,
    jwt: bool,
    cap: str | None,
    rates: tuple[int, ...],
    arrival: int | None,
    write: bool,
    **seconds: int,
) -> None:
    """Run a fleet of applications against three nodes of Artemis and of etcd. Needs Go."""
    if seconds["restart"] and not seconds["failover"]:
        raise click.UsageError("--restart needs a leader that was killed: --failover must not be 0")
    if rates and runs > 1:
        raise click.UsageError("--runs does not apply to --storm; repeat --storm instead")
    if rates and seconds["ttl"] != TTL_S:
        raise click.UsageError("--ttl does not apply to --storm")
    if cap and (rates or seconds["restart"]):
        raise click.UsageError("--cap cannot be combined with --storm or --restart")
    if jwt and (not tls or rates or cap):
        raise click.UsageError("--jwt needs --tls, and cannot be combined with --storm or --cap")
    limit = None if cap is None else _parse_cap(cap, kills_leader=seconds["failover"] > 0)
    systems = systems or (
        ("artemis", "etcd")
        if Etcd.version() and not (against or jwt or without_history or without_beat)
        else ("artemis",)
    )
    if lookups and (rates or cap or "etcd" in systems):
        raise click.UsageError("--lookups needs --against or --system artemis, and excludes --storm and --cap")
    names = {system: f"etcd {Etcd.version()}" if system == "etcd" else "Artemis" for system in systems}
    if jwt:
        names = {"jwt": "Artemis with JWTs", **names}
    if without_history:
        names["no-history"] = "Artemis without history"
    if without_beat:
        names["no-beat"] = "Artemis without the beat"
    if against is not None:
        names[against] = f"Artemis {against}"
    is_default = (client, workers, members, seconds["ttl"]) == ("python", 0, 3, TTL_S) and not (tls or rates or cap)
    if write and not (is_default and [each for each in names if each != against] == ["artemis", "etcd"]):
        raise click.UsageError("--write needs etcd, and allows only --against, --applications, --runs and durations")
    with scratch(NAME) as directory:
        program = build(directory)
        report = FleetReport(about=machine(directory, "an open-loop generator in Go"), figures={})
        click.echo(report.about)
        for size in sizes or ((6_000,) if rates else (1_000, 3_000)):
            if rates:
                for system, name in names.items():
                    storms = []
                    for number, rate in enumerate(rates):
                        with _cluster(
                            system, directory / f"{system}-{size}-{number}", workers, tls, members
                        ) as cluster:
                            storm = scenarios.storm(
                                program, system, cluster, residents=RESIDENTS, newcomers=size, per_s=rate, client=client
                            )
                        _report_errors(f"{name} at {rate}/s", newcomers=storm.newcomers, residents=storm.residents)
                        storms.append(storm)
                    click.echo(f"\n{name}, {size:,} newcomers\n\n{storm_table(storms)}")
                continue
            durations = Durations(arrival=arrival or max(20, size // ARRIVALS_PER_S), **seconds)
            if limit is not None:
                brownouts: dict[str, list[brownout.Brownout]] = {name: [] for name in names.values()}
                for run, (system, name) in product(range(runs), names.items()):
                    with _cluster(system, directory / f"{system}-{size}-{run}", workers, tls, members) as cluster:
                        result = brownout.brownout(
                            program,
                            system,
                            cluster,
                            size,
                            limit,
                            ramp_s=durations.arrival,
                            ttl_s=durations.ttl,
                            client=client,
                        )
                    _report_errors(name, limited=result.limited)
                    brownouts[name].append(result)
                click.echo(f"\n{_table(brownout.rows(size, brownouts))}")
                continue
            lives: dict[str, list[Life]] = {name: [] for name in names.values()}
            for run in range(runs):
                for system, name in names.items():
                    with _cluster(system, directory / f"{system}-{size}-{run}", workers, tls, members) as cluster:
                        if system == "jwt":
                            use_jwts(cluster, size)
                        life = scenarios.life(program, system, cluster, size, durations, client, lookups)
                    _report_errors(name, **life.phases)
                    lives[name].append(life)
            click.echo(f"\n{life_table(size, lives)}")
            report.figures[size] = {
                row: {name: [figure(life) for life in each] for name, each in lives.items()}
                for row, figure in {**ROWS, **TOTALS}.items()
            }
    if write:
        store(NAME, report)


def _parse_cap(text: str, *, kills_leader: bool) -> brownout.Limit:
    match = re.fullmatch(r"(\d+(?:\.\d+)?)([%x])", text)
    if match is None or not float(match[1]):
        raise click.BadParameter("must be a share of a core such as 15%, or a factor such as 0.7x", param_hint="--cap")
    return brownout.Limit(amount=float(match[1]), is_relative=match[2] == "x", seconds=CAP_S, kills_leader=kills_leader)


@contextmanager
def _cluster(system: str, directory: Path, workers: int, tls: bool, members: int = 3) -> Iterator[Cluster]:
    """``system``: etcd; artemis, jwt, no-history or no-beat for this version, or the number of a release."""
    if system == "etcd":
        cluster: Cluster = Etcd(directory, 0)
    else:
        arguments = ["--consul", f"--readers={workers}"]
        if system == "no-history":
            arguments.append("--history-bytes=0")
        command = [str(each.install() / "artemis-node") for each in releases() if each.version == system]
        if system == "no-beat":
            command = [sys.executable, "-m", "benchmarks.beatless_node"]
        cluster = Cluster(directory, size=members, command=command, arguments=arguments, secure=tls)
    with cluster:
        cluster.leader()
        yield cluster


def _report_errors(run: str, **phases: Phase) -> None:
    for name, phase in phases.items():
        for text, count in phase.counts.most_common():
            if text.startswith(("error", "watch refused", "compacted", "unwatched")):
                click.echo(f"{run}, {name}: {count} x {text}", err=True)


def life_table(applications: int, lives: Mapping[str, Sequence[Life]]) -> str:
    """One column for each system with the medians of its runs, and the median of the ratios of the first to each other.

    A ratio compares runs of the same turn, so that a change of the machine's speed cancels out.
    """
    first, *others = lives
    no_ratio = [""] * len(others)
    phases = lives[first][0].connections
    rows = [[f"{applications:,} applications", *lives, *(f"ratio to {name}" for name in others)]]
    for name, figure in ROWS.items():
        if name.startswith(("leader killed", "restarted")) and name.partition(":")[0] not in phases:
            continue
        if name.startswith("lookups") and not lives[first][0].steady.latencies["lookup"].count:
            continue
        values = [[figure(life) for life in runs] for runs in lives.values()]
        ratios = [_median_ratio(values[0], each) for each in values[1:]]
        rows.append([name, *(_number(median(each)) for each in values), *ratios])
    for phase in phases:
        spreads = [_spread([life.connections[phase] for life in runs]) for runs in lives.values()]
        rows.append([f"{phase}: connections of the nodes", *spreads, *no_ratio])
    for name, total in TOTALS.items():
        rows.append([name, *(_number(sum(map(total, runs))) for runs in lives.values()), *no_ratio])
    return _table(rows)


def _median_ratio(first: Sequence[float], other: Sequence[float]) -> str:
    return str(Ratio.of(first, other)) if all(other) else ""


def _spread(runs: Sequence[Sequence[int]]) -> str:
    """The median connections of the fullest node, of the next one, and so on."""
    ranked = [sorted(run, reverse=True) for run in runs]
    return " / ".join(_number(median(each)) for each in zip(*ranked, strict=True))


def storm_table(storms: list[Storm]) -> str:
    """One row for each arrival rate."""
    rows = [[_number(figure(storm)) for figure in STORM_COLUMNS.values()] for storm in storms]
    return _table([list(STORM_COLUMNS), *rows])


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 or value % 1 == 0 else f"{value:.1f}"


def _table(rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in [rows[0], ["---"] * len(rows[0]), *rows[1:]])
