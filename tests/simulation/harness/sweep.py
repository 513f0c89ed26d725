"""The crash sweep: repeat one scripted run, crashing a node at a different point each time.

The script covers everything that touches a disk: bootstrap, an election, writes, a snapshot on every node, compaction,
a snapshot transfer to a lagging follower, and a second election. Every disk operation (write, fsync, rename, remove,
truncate …) and every message send of every node is a crash point, tried with both a kill and a power cut. Each run must
keep all invariants, converge, and retain all acknowledged writes. A partial sweep is deterministic too: it takes every
``stride``-th crash, starting at ``offset``.

A second script changes the membership: from three members to four, five, four and three.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import ClassVar, Literal, NamedTuple

from artemis.consensus.settings import Limits
from tests.simulation.harness.clients import SERVICES, Client
from tests.simulation.harness.cluster import Machine
from tests.simulation.harness.disk import Crashed
from tests.simulation.harness.scenario import Run
from tests.simulation.harness.settings import RARE_STEPS, Settings
from tests.simulation.harness.world import Violation

Kind = Literal["disk", "send"]
Script = Literal["usual", "members"]

RESTART_SECONDS = 0.3
TORN_BYTES = 7
"""Number of bytes that a torn write leaves in the page cache."""


class Crash(NamedTuple):
    """Crash ``node`` at its ``step``-th operation of ``kind`` (from 1), by a power cut if ``power``, else by a kill."""

    node: str
    kind: Kind
    step: int
    power: bool
    script: Script = "usual"


@dataclass(frozen=True, slots=True)
class Range:
    stride: int
    offset: int


@dataclass(slots=True)
class Steps:
    """Number of disk operations and message sends per node when the script runs without an injected crash."""

    disk: dict[str, int]
    sends: dict[str, int]
    script: Script

    def crashes(self) -> Iterator[Crash]:
        kinds: tuple[tuple[Kind, dict[str, int]], ...] = (("disk", self.disk), ("send", self.sends))
        for kind, counts in kinds:
            for node, count in counts.items():
                for step in range(1, count + 1):
                    for power in (False, True):
                        yield Crash(node, kind, step, power, self.script)


def settings() -> Settings:
    limits = Limits(snapshot_log_entries=6, snapshot_trailing_entries=1, snapshot_chunk_bytes=600)
    return Settings(
        limits=limits, timing=replace(RARE_STEPS, promotion_ms=100), clients=0, lease_owners=0, request_ids=1.0
    )


class ScriptedRun(Run):
    """The default script: at fixed times, write through every node, and kill and restart a follower and the leader."""

    seconds: ClassVar = 3.2
    writes: ClassVar = 36

    def __init__(self, crash: Crash | None) -> None:
        super().__init__("sweep", settings())
        self.crash = crash
        self.crashed = False
        self.sends = Counter[str]()
        cluster = self.cluster
        cluster.restart_after = lambda: RESTART_SECONDS
        cluster.network.on_send = self._sending
        for name in cluster.members:
            self._arm(name)
        for number in range(self.writes):
            self.world.after(1.0 + number * 0.05, partial(self._write, number))
        self._plan()
        cluster.on_ending.append(self._ending)

    def _arm(self, name: str) -> None:
        crash, machine = self.crash, self.cluster.machines[name]
        if crash is not None and crash.kind == "disk" and crash.node == name:
            machine.crash_cuts_power = crash.power
            machine.disk.crash_at(crash.step, TORN_BYTES if crash.step % 2 else None)

    def _plan(self) -> None:
        after, act, members = self.world.after, self.actions.do, self.cluster.members
        after(1.6, self._kill_follower)
        for name in members:
            after(2.1, partial(act, "start", node=name))
        after(2.2, partial(act, "snapshot", node="n1"))
        after(2.3, partial(act, "kill", node="leader"))
        for name in members:
            after(2.6, partial(act, "start", node=name))

    def does_what_it_is_for(self) -> bool:
        watch = self.cluster.watch
        return bool(watch.snapshots_installed and len(watch.leaders) > 1 and watch.highest_committed > 20)

    def _kill_follower(self) -> None:
        leader = self.cluster.leader()
        self.actions.do("kill", node=next(name for name in reversed(self.cluster.members) if name != leader))

    def _write(self, number: int) -> None:
        home = self.cluster.members[number % 3]
        client = Client(f"w{number}", self.door, self.history, 1.0, home=home, budgets_ms=(2000,))
        client.stop()
        self.clients.append(client)
        client.add(SERVICES[number % 2], 1)

    def _sending(self, name: str) -> None:
        self.sends[name] += 1
        crash = self.crash
        if self.crashed or self.world.now > self.seconds:
            return
        if crash is not None and crash.kind == "send" and crash.node == name and self.sends[name] == crash.step:
            self.cluster.machines[name].crash_cuts_power = crash.power
            raise Crashed

    def _ending(self, machine: Machine, _power: bool) -> None:
        """Record whether the injected crash fired, ignoring scripted kills and removed members that stop themselves."""
        killed = self.actions.log and self.actions.log[-1].do == "kill" and self.actions.log[-1].at == self.world.now
        stopped = machine.engine is not None and machine.engine.readiness.stopped is not None
        if self.crash is not None and machine.name == self.crash.node and not killed and not stopped:
            self.crashed = True


class ChangingRun(ScriptedRun):
    """The membership script: two members join, then the leader and a follower are removed."""

    seconds: ClassVar = 4.8
    writes: ClassVar = 72

    def _plan(self) -> None:
        after = self.world.after
        after(1.1, partial(self._add, "n4"))
        after(1.9, partial(self._add, "n5"))
        after(2.8, partial(self.actions.do, "remove-member", node="leader"))
        after(3.8, partial(self.actions.do, "remove-member", node="follower0"))

    def _add(self, name: str) -> None:
        self.cluster.change_members("add", name)
        self.cluster.add_machine(name)
        self._arm(name)
        self.cluster.start(name)

    def does_what_it_is_for(self) -> bool:
        members = self.cluster.members
        return len(members) == 3 and all(engine.core.voters == set(members) for engine in self.cluster.engines())


SCRIPTS: dict[Script, type[ScriptedRun]] = {"usual": ScriptedRun, "members": ChangingRun}


def steps(script: Script = "usual") -> Steps:
    """Count a script's crash points in a dry run. Raises ``AssertionError`` if it misses its intended coverage."""
    run = SCRIPTS[script](None)
    run.start()
    run.world.run_for(run.seconds)
    disks = {name: machine.disk.steps for name, machine in run.cluster.machines.items()}
    sends = dict(run.sends)
    run.finish()
    if not run.does_what_it_is_for():
        raise AssertionError(f"the script does not do what it is for: {run.report()}")
    return Steps(disks, sends, script)


class Outcome(NamedTuple):
    happened: bool
    """Whether the crash fired. A node that exits early may never reach its last crash points."""
    violation: str | None


def run_crash(crash: Crash) -> Outcome:
    run = SCRIPTS[crash.script](crash)
    try:
        run.run(run.seconds)
    except Violation as violation:
        return Outcome(run.crashed, f"{crash}: {violation}")
    return Outcome(run.crashed, None)


def chosen(which: Range, script: Script = "usual") -> list[Crash]:
    return list(steps(script).crashes())[which.offset :: which.stride]


def sweep(
    which: Range, jobs: int | None = None, seconds_max: float = 1e9, script: Script = "usual"
) -> tuple[str, list[str]]:
    """Run the selected crashes in ``jobs`` processes (None: in this one). Return a summary and the violations."""
    crashes = chosen(which, script)
    deadline = time.monotonic() + seconds_max
    found: list[str] = []
    done = Counter[str]()
    if jobs is None:
        outcomes = map(run_crash, crashes)
        for crash, outcome in zip(crashes, outcomes, strict=True):
            _count(done, found, crash, outcome)
    else:
        from tests.simulation.harness.soak import quiet_worker

        with ProcessPoolExecutor(jobs, initializer=quiet_worker) as pool:
            for crash, outcome in zip(crashes, pool.map(run_crash, crashes, chunksize=8), strict=True):
                _count(done, found, crash, outcome)
                if time.monotonic() > deadline:
                    pool.shutdown(cancel_futures=True)
                    break
    counts = ", ".join(f"{count} {what}" for what, count in sorted(done.items()))
    return f"{sum(done.values())} of {len(crashes)} crashes ({counts}), {len(found)} violations", found


def _count(done: Counter[str], found: list[str], crash: Crash, outcome: Outcome) -> None:
    what = f"{'power cuts' if crash.power else 'kills'} at a {crash.kind} operation"
    done[what if outcome.happened else "that did not come about"] += 1
    if outcome.violation is not None:
        found.append(outcome.violation)


def stride_of_this_run(usual: int) -> Range:
    """``SWEEP_STRIDE`` and ``SWEEP_OFFSET`` choose which crashes a test tries."""
    stride = int(os.environ.get("SWEEP_STRIDE", usual))
    return Range(stride, int(os.environ.get("SWEEP_OFFSET", "0")) % stride)
