"""``python -m tests.simulation.mutants``: plant every bug, one at a time, and report which checker detects it.

Prints one line per mutant, and exits with 1 if any of them survives its checker's budget.
"""

from __future__ import annotations

import argparse
import gc
import json
import logging
import multiprocessing
import os
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from importlib import import_module
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess

from tests.simulation.mutants import (
    of_checks,
    of_commits,
    of_consul,
    of_disk,
    of_holds,
    of_identities,
    of_keys,
    of_leases,
    of_links,
    of_load,
    of_locks,
    of_members,
    of_probes,
    of_protection,
    of_raft,
    of_regions,
    of_registry,
    of_requests,
    of_slowness,
    of_stalls,
    of_teams,
    of_traffic,
    of_upgrades,
)
from tests.simulation.mutants.mutant import MUTANTS, Named, Seeds, Verdict, judge
from tests.support.scheduling import workers_here

__all__ = [
    "FAST",
    "MUTANTS",
    "of_checks",
    "of_commits",
    "of_consul",
    "of_disk",
    "of_holds",
    "of_identities",
    "of_keys",
    "of_leases",
    "of_links",
    "of_load",
    "of_locks",
    "of_members",
    "of_probes",
    "of_protection",
    "of_raft",
    "of_regions",
    "of_registry",
    "of_requests",
    "of_slowness",
    "of_stalls",
    "of_teams",
    "of_traffic",
    "of_upgrades",
    "run",
]

SECONDS_MAX = 300.0
"""Wall-clock timeout after which a mutant counts as undetected. A mutant may cause an infinite loop."""

PRELOADED = ("anyio.pytest_plugin", "httpx", "hypothesis.strategies", "jinja2", "starlette.applications", "xdist")
"""Libraries that are imported once, instead of in the process of each mutant."""

SLOW = frozenset(
    (
        "acknowledge-a-snapshot-before-it-is-installed",
        "change-the-instances-of-a-machine-in-the-order-of-their-arrival",
        "confirm-a-page-that-is-not-the-last",
        "confirm-as-of-the-arrival-of-a-page",
        "cut-a-damaged-middle",
        "decide-only-when-something-changes",
        "delete-nothing-in-a-resync",
        "empty-the-copy-before-a-resync",
        "export-what-is-left-after-a-compaction",
        "miss-the-changes-of-an-entry-that-overflows-the-ring",
        "never-step-the-clock",
        "probe-without-a-quorum",
        "remove-an-instance-that-passes-again",
        "tag-a-frame-without-its-place",
        "wait-an-interval-after-a-takeover",
    )
)
"""Mutants that take more than about a second to detect. ``--fast`` skips them."""

FAST = tuple(sorted(MUTANTS.keys() - SLOW))
"""Sorted, because the order of ``MUTANTS`` follows that of the imports, which differs between pytest's workers."""


def run(names: Iterable[str], *, jobs: int, known_first: bool = False) -> Iterator[Verdict]:
    """Run the named mutants, and yield their verdicts in completion order.

    Each runs in its own process, because modules imported while a patch is active can keep references to it.
    """
    for library in PRELOADED:
        import_module(library)
    gc.freeze()  # otherwise garbage collection triggers copy-on-write of the memory shared with the children
    context = multiprocessing.get_context("fork")
    waiting = list(reversed(list(names)))
    running: dict[Connection, tuple[str, BaseProcess, float]] = {}
    while waiting or running:
        while waiting and len(running) < jobs:
            name = waiting.pop()
            receiver, sender = context.Pipe(duplex=False)
            process: BaseProcess = context.Process(target=_judge, args=(name, known_first, sender), daemon=True)
            process.start()
            sender.close()
            running[receiver] = (name, process, time.monotonic())
        ready = wait(list(running), timeout=1.0)
        for receiver, (name, process, started) in list(running.items()):
            spent = time.monotonic() - started
            if receiver in ready:
                yield _received(receiver, name, spent)
            elif spent > SECONDS_MAX:
                process.terminate()
                yield Verdict(name, "", 0, spent)
            else:
                continue
            process.join()
            del running[receiver]


def _received(receiver: Connection, name: str, spent: float) -> Verdict:
    try:
        verdict = receiver.recv()
    except EOFError:
        return Verdict(name, "", 0, spent)  # the child exited without a verdict, which is not a detection
    assert isinstance(verdict, Verdict)
    return verdict


def _judge(name: str, known_first: bool, verdicts: Connection) -> None:
    if not os.environ.get("ARTEMIS_MUTANTS_VERBOSE"):
        logging.disable()
        null = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, 1)
    verdicts.send(judge(MUTANTS[name], known_first=known_first))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.mutants", description=__doc__)
    parser.add_argument(
        "--only", action="append", choices=list(MUTANTS), metavar="NAME", help="run only this mutant; repeatable"
    )
    parser.add_argument("--fast", action="store_true", help="skip slow mutants, and try each known seed first")
    parser.add_argument("--jobs", type=int, default=workers_here(), help="processes [default: one per core, up to 8]")
    parser.add_argument("--json", action="store_true", help="one JSON object per line instead of a table")
    options = parser.parse_args()
    names = options.only or (FAST if options.fast else MUTANTS)
    survivors = []
    started = time.monotonic()
    if not options.json:
        _print(f"{'mutant':52} {'breaks':6} {'caught by':12} {'after':>18} {'budget':>9}  verdict")
    for verdict in run(names, jobs=options.jobs, known_first=options.fast):
        if not verdict.found:
            survivors.append(verdict.name)
        _print(json.dumps(asdict(verdict)) if options.json else line(verdict))
    if not options.json:
        _print(f"{len(names)} mutants, {len(survivors)} survived, {time.monotonic() - started:.0f} s")
    return 1 if survivors else 0


def line(verdict: Verdict) -> str:
    planted = MUTANTS[verdict.name]
    by = planted.by
    checker, budget = ("simulator", f"{by.budget} seeds") if isinstance(by, Seeds) else ("test", "1 run")
    tries = f"{verdict.tries} seeds, " if isinstance(by, Seeds) else ""
    after = f"{tries}{verdict.seconds:.1f} s"
    said = verdict.found.splitlines()[0][:110] if verdict.found else "SURVIVED"
    if isinstance(by, Named):
        said = f"{by.test.rpartition('::')[2] if verdict.found else said}"
    return f"{verdict.name:52} {planted.breaks:6} {checker:12} {after:>18} {budget:>9}  {said}"


def _print(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()
