"""Defines planted bugs (mutants), and runs each against the checker that must detect it.

A mutant monkeypatches methods to remove one guard or break one rule of the state machine. Its checker is either a
series of simulation runs with relevant faults (``Seeds``) or an existing test (``Named``). That test passes on the
unmodified code, so a failure is caused by the mutant.
"""

from __future__ import annotations

import inspect
import textwrap
import time
from collections.abc import Callable
from dataclasses import dataclass
from re import search
from typing import TypeAlias

import pytest

from artemis.consensus.settings import Limits
from tests.simulation.harness.network import NetworkSettings
from tests.simulation.harness.regions import RegionSettings, RegionsRun
from tests.simulation.harness.scenario import Run
from tests.simulation.harness.settings import FaultKind, Settings
from tests.simulation.harness.slowness import SlowRun
from tests.simulation.harness.world import Violation

Plant: TypeAlias = Callable[[pytest.MonkeyPatch], None]


@dataclass(frozen=True, slots=True)
class Seeds:
    """A checker that simulates one seed after another until it finds the expected violation."""

    settings: Settings | RegionSettings | int
    """Settings passed to ``run``. For a ``SlowRun`` or a ``FailoverRun``, this is just the number of members."""
    sees: str
    """Regex that the violation must match. An unrelated violation does not count as a detection."""
    known: int = 1
    """A seed that has detected the bug, tried first with ``--fast``. Code changes can invalidate it."""
    budget: int = 40
    """Maximum number of seeds. If one seed in seven exposes a bug, 40 seeds find it with 99.8% probability."""
    seconds: float = 12.0
    """Virtual seconds per seed."""
    run: type[Run | RegionsRun | SlowRun] = Run
    """The kind of run that takes these settings."""


@dataclass(frozen=True, slots=True)
class Named:
    """A checker that runs an existing test, given as ``folder/file.py::test`` relative to ``tests``.

    A Hypothesis test runs only its explicit ``@example`` cases.
    """

    test: str
    sees: str = "AssertionError|assert |Violation|DID NOT RAISE"
    """Regex that the failure message must match, so that an error in an outdated patch does not count as a
    detection.
    """


@dataclass(frozen=True, slots=True)
class Mutant:
    name: str
    breaks: str
    """Label of the hazard (``consensus/DESIGN.md``) or promise (``tests/simulation/DESIGN.md``) that the bug
    affects.
    """
    where: str
    plant: Plant
    by: Seeds | Named


@dataclass(frozen=True, slots=True)
class Verdict:
    name: str
    found: str
    """The checker's failure message, or empty if the mutant survived."""
    tries: int
    seconds: float


MUTANTS: dict[str, Mutant] = {}
"""All mutants by name, in definition order. The ``of_*`` modules register them; import ``runner`` to load all."""


def mutant(breaks: str, where: str, by: Seeds | Named) -> Callable[[Plant], Plant]:
    """Register the decorated patch function as a mutant, named after the function."""

    def register(plant: Plant) -> Plant:
        name = plant.__name__.replace("_", "-")
        assert name not in MUTANTS, name
        MUTANTS[name] = Mutant(name, breaks, where, plant, by)
        return plant

    return register


def faults(
    *kinds: FaultKind,
    members: int = 3,
    latency_max: float = 0.003,
    every: float = 0.5,
    length: float = 1.0,
    think: float = 0.1,
    ids: float = 0.6,
    limits: Limits | None = None,
) -> Settings:
    """Return settings for a small, busy cluster with only the given fault kinds. Times are in seconds."""
    return Settings(
        members=members,
        limits=limits or Limits(snapshot_log_entries=60, snapshot_trailing_entries=20),
        network=NetworkSettings(latency_max=latency_max),
        clients=8,
        think=think,
        request_ids=ids,
        faults=kinds,
        fault_pause=every,
        fault_length=length,
    )


def try_seeds(by: Seeds, *, known_first: bool) -> tuple[str, int]:
    """Return the first matching violation (or ``""``) and the number of seeds tried."""
    seeds = list(range(1, by.budget + 1))
    if known_first:
        seeds = [by.known, *(seed for seed in seeds if seed != by.known)]
    for tries, seed in enumerate(seeds, 1):
        try:
            by.run(seed, by.settings).run(by.seconds)
        except Violation as violation:
            if search(by.sees, str(violation)):
                return str(violation), tries
    return "", len(seeds)


class _Failures:
    """Pytest plugin that collects failure messages."""

    def __init__(self) -> None:
        self.messages: list[str] = []
        self.ran = 0

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.ran += 1
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            self.messages.append(str(report.longrepr) if crash is None else str(crash.message))


def try_test(by: Named) -> tuple[str, int]:
    """Run the named test, and return its failure message (or ``""``) and the number of tries, which is always 1.

    Raises ``RuntimeError`` if the test did not run, or failed with an unexpected message.
    """
    plugin = _Failures()
    pytest.main(
        [
            f"tests/{by.test}",
            "-q",
            "-x",
            "--tb=line",
            "-p",
            "no:cacheprovider",
            "-W",
            "ignore",
            "--hypothesis-profile=written",
        ],
        plugins=[plugin],
    )
    if not plugin.ran:
        raise RuntimeError(f"there is no test {by.test}")
    found = [message for message in plugin.messages if search(by.sees, message)]
    if plugin.messages and not found:
        raise RuntimeError(f"{by.test} fails, but not as it must: {plugin.messages[0]}")
    return (found[0] if found else ""), 1


def judge(planted: Mutant, *, known_first: bool = False) -> Verdict:
    """Apply a mutant in this process, run its checker, and undo the patch."""
    started = time.monotonic()
    with pytest.MonkeyPatch.context() as patch:
        planted.plant(patch)
        by = planted.by
        found, tries = try_seeds(by, known_first=known_first) if isinstance(by, Seeds) else try_test(by)
    return Verdict(planted.name, found, tries, time.monotonic() - started)


def rewrite(patch, function, old, new):
    """Patch a method by replacing ``old`` with ``new`` in its source, to break only a part of its logic."""
    source = textwrap.dedent(inspect.getsource(function))
    if old not in source:
        raise RuntimeError(f"{function.__qualname__} no longer contains {old!r}")
    defined = {}
    exec(source.replace(old, new), function.__globals__, defined)
    rewritten = defined[function.__name__]
    patch.setattr(function, "__code__", getattr(rewritten, "fget", rewritten).__code__)
