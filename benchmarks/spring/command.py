"""``python -m benchmarks spring``: the CPU time that estates of Spring Cloud applications cost their registry.

Each estate runs against three servers of this checkout, of a release, and of the real Consul or Eureka, one after the
other. The applications are simulated. They send Spring's requests, each from its own loopback address to one of the
servers, and ten of them form a service. The CPU time is that of all three servers, including what they use when idle.
It is measured at rest, and then during a deploy that replaces one instance after the other.

The Consul estates:
- watch: only the blocking query for the list of services.
- defaults: also an HTTP check every 10 s, for which Actuator sends three requests, and lookups of two services every
  35 s. The servers run the checks. That includes Consul's, which would otherwise be the agents' work.
- lean: the defaults without the watch and without Actuator's requests.
- recipe: the manual's settings. A TTL check replaces the HTTP check, and each lookup is repeated every second.

The Eureka estates fetch the delta every 30 s (defaults) or every second (recipe), and send a heartbeat every 30 s.
Their instances are registered first, with long leases, and the run waits until they have left the delta. Before the
deploy is measured, the delta is filled with the changes of three minutes. The real Eureka is warmed up under load.
"""

from __future__ import annotations

import asyncio
import contextlib
import resource
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

import click
import uvloop

from benchmarks.consul import Consul
from benchmarks.node_facts import memory_mb, processor_us
from benchmarks.report import as_text, machine, store
from benchmarks.scratch import RESULTS, scratch
from benchmarks.spring import registries
from benchmarks.spring.consul_estate import PROFILES, ConsulEstate
from benchmarks.spring.estate import Estate, Registry
from benchmarks.spring.eureka_estate import POLL_S, EurekaEstate
from benchmarks.spring.figures import PAGE, Options, Period, Row, SpringReport
from benchmarks.wrk import BenchmarkError
from jepsen_lite.cluster import free_ports
from jepsen_lite.process import ClusterError
from tools.releases import Release, releases

NAME = "spring"
APPLICATIONS = {
    "consul-watch": 700,
    "consul-defaults": 500,
    "consul-lean": 1_000,
    "consul-recipe": 200,
    "eureka-defaults": 4_000,
    "eureka-recipe": 700,
}
"""About what two slow cores carry beside the slowest of the three registries."""
HTTP_CHECKED = [f"consul-{name}" for name, profile in PROFILES.items() if profile.check == "http"]
SYSTEMS = ("checkout", "release", "real")
ARRIVALS_PER_S = {"consul": 100, "eureka": 300}
DELTA_S = 180
SETTLE_S_MAX = 480


@click.command()
@click.option("--only", default="", help="Measure only the estates that have this text in their name.")
@click.option("--system", "systems", type=click.Choice(SYSTEMS), multiple=True, help="Repeatable. [default: all]")
@click.option("--against", type=click.Choice([each.version for each in releases()]), default="0.8.0", show_default=True)
@click.option("--applications", type=click.IntRange(10, 60_000), help="[default: 200 to 4,000, by estate]")
@click.option("--seconds", type=click.IntRange(1, 150), default=20, show_default=True, help="Of each period.")
@click.option("--warm-up", type=click.IntRange(0, 600), default=12, show_default=True, help="Seconds at full load.")
@click.option("--changes", type=click.IntRange(1, 100), default=1, show_default=True, help="Per second of the deploy.")
@click.option("--settle/--no-settle", default=True, show_default=True, help="Wait until Eureka's delta is empty.")
@click.option("--write", is_flag=True, help="Store the result in benchmarks/measured and docs/sizing.md.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of the table.")
def main(
    *,
    only: str,
    systems: Sequence[str],
    against: str,
    applications: int | None,
    settle: bool,
    write: bool,
    as_json: bool,
    **numbers: int,
) -> None:
    """Compare the CPU time that Spring Cloud applications cost with that of a release, and of Consul or Eureka."""
    options = Options(settle=settle, **numbers)
    estates = {name: applications or size for name, size in APPLICATIONS.items() if only in name}
    if not estates:
        raise click.BadParameter(f"one of: {', '.join(APPLICATIONS)}; or a part of one", param_hint="--only")
    systems = [system for system in SYSTEMS if system in systems or not systems]
    if write and (only or not settle or not {"checkout", "real"} <= set(systems)):
        raise click.UsageError("--write needs the systems checkout and real, and neither --only nor --no-settle")
    if "real" in systems:
        _require_real_servers(list(estates))
    (release,) = [each for each in releases() if each.version == against]
    _raise_open_files(estates)
    about = machine(RESULTS, "applications in one Python process")
    rows: list[Row] = []
    try:
        for estate, size in estates.items():
            with scratch(NAME) as directory:
                starters = [_starter(estate, system, directory / system, release) for system in systems]
                measure_estate = _measure_consul if estate.startswith("consul") else _measure_eureka
                rows += measure_estate(estate, size, starters, options)
    except (BenchmarkError, ClusterError, OSError) as exc:
        raise click.ClickException(str(exc)) from exc
    report = SpringReport(about=about, options=options, rows=rows)
    print(as_text(report) if as_json else report.table())
    if write:
        if any(row.is_overloaded and row.registry == "Artemis" for row in rows):
            raise click.ClickException("not stored, because Artemis did not serve the whole load")
        store(NAME, report)
        PAGE.write_text(report.in_page(PAGE.read_text("utf-8")), "utf-8")


Starter = Callable[[], AbstractContextManager[Registry]]


def _require_real_servers(estates: Sequence[str]) -> None:
    programs = [Consul.version_command[0]] if any(each.startswith("consul") for each in estates) else []
    programs += ["java", "javac", "mvn"] if any(each.startswith("eureka") for each in estates) else []
    if missing := [program for program in programs if shutil.which(program) is None]:
        raise click.ClickException(f"not installed: {', '.join(missing)}; or choose with --system")


def _raise_open_files(estates: Mapping[str, int]) -> None:
    """An application has two connections. An HTTP check adds a listening socket and the connection of a probe."""
    needed = 200 + max(size * (4 if name in HTTP_CHECKED else 2) for name, size in estates.items())
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < needed:
        raise click.ClickException(f"needs {needed:,} open files, but may have {hard:,}; lower --applications")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, needed), hard))


def _starter(estate: str, system: str, directory: Path, release: Release) -> Starter:
    if system != "real":
        return partial(registries.artemis, directory, release if system == "release" else None)
    return partial(registries.consul if estate.startswith("consul") else registries.eureka, directory)


def _measure_consul(name: str, size: int, starters: Sequence[Starter], options: Options) -> Iterator[Row]:
    for start in starters:
        with start() as registry:
            estate = ConsulEstate(registry, size, PROFILES[name.partition("-")[2]], *free_ports(1))
            yield uvloop.run(_measure(name, estate, options))


def _measure_eureka(name: str, size: int, starters: Sequence[Starter], options: Options) -> Iterator[Row]:
    """Start and fill all registries first, so that they settle at the same time. Each is stopped after its turn."""
    with contextlib.ExitStack() as everything:
        running: list[tuple[contextlib.ExitStack, EurekaEstate]] = []
        for start in starters:
            stack = everything.enter_context(contextlib.ExitStack())
            estate = EurekaEstate(stack.enter_context(start()), size, POLL_S[name.partition("-")[2]])
            _progress(name, estate, "registering")
            uvloop.run(estate.register_all())
            running.append((stack, estate))
        for stack, estate in running:
            with stack:
                if options.settle:
                    _progress(name, estate, "waiting for the registrations to leave the delta")
                    uvloop.run(_settle(estate))
                yield uvloop.run(_measure(name, estate, options))


async def _settle(estate: EurekaEstate) -> None:
    for _ in range(SETTLE_S_MAX):
        if await estate.is_settled():
            return
        await asyncio.sleep(1)
    raise BenchmarkError(f"{estate.registry.name}: the delta is not empty after {SETTLE_S_MAX} s")


async def _measure(name: str, estate: Estate, options: Options) -> Row:
    def replacements_in(seconds: int) -> int:
        return max(1, round(seconds * options.changes / estate.changes_per_replacement))

    try:
        _progress(name, estate, "applications arrive")
        await estate.arrive(ARRIVALS_PER_S[name.partition("-")[0]])
        # A JVM compiles the hot code during its first minute under load.
        await asyncio.sleep(options.warm_up * (5 if estate.registry.name.startswith("Eureka") else 1))
        _progress(name, estate, "measuring")
        rest = await _measure_period(estate, 0, options.seconds)
        if isinstance(estate, EurekaEstate) and options.settle:
            await estate.deploy(min(estate.size // 2, replacements_in(DELTA_S - options.seconds)), options.warm_up)
        deploy = await _measure_period(estate, replacements_in(options.seconds), options.seconds)
        memory = max(map(memory_mb, estate.registry.pids))
        if failures := estate.counts["failures"]:
            _progress(name, estate, f"{failures} requests failed; the last was {estate.last_failure}")
    finally:
        await estate.close()
    return Row(
        estate=name,
        registry=estate.registry.name,
        applications=estate.size,
        rest=rest,
        deploy=deploy,
        memory_mb=round(memory, 1),
        failures=failures,
    )


async def _measure_period(estate: Estate, replacements: int, seconds: int) -> Period:
    pids = estate.registry.pids
    before, before_us = estate.counts.copy(), sum(map(processor_us, pids))
    began, generator_s = time.monotonic(), time.process_time()
    await asyncio.gather(estate.deploy(replacements, seconds), asyncio.sleep(seconds))
    elapsed_s, spent_us = time.monotonic() - began, sum(map(processor_us, pids)) - before_us
    counts = estate.counts - before
    return Period(
        cpu_percent=round(spent_us / 1e4 / elapsed_s, 2),
        requests_per_s=round(counts["requests"] / elapsed_s, 1),
        probes_per_s=round(counts["probes"] / elapsed_s, 1),
        full_lists=counts["full lists"],
        missed_share=round(counts["missed ticks"] / max(1, counts["ticks"]), 3),
        generator_cpu_percent=round(100 * (time.process_time() - generator_s) / elapsed_s, 1),
    )


def _progress(name: str, estate: Estate, text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {name}, {estate.registry.name}: {text}", file=sys.stderr, flush=True)
