"""Health checks on a simulated cluster: the real job, coordinator and schedule, with scripted results of probes."""

import math
from collections import defaultdict
from functools import partial
from typing import NamedTuple

from artemis.api.jobs.checks import worker
from artemis.api.jobs.checks.job import CheckJob
from artemis.api.jobs.checks.messages import Assign, Observation
from artemis.api.jobs.checks.schedule import ProbeSchedule
from artemis.api.service.checks.ranking import ranked_probers
from artemis.api.service.checks.results import PASS, ProbeResult
from artemis.checks.commands import CheckedRegistration, RegisterChecked, Report
from artemis.checks.definitions import CheckDefinition
from artemis.consensus.node import RegistryNode
from artemis.errors import Unavailable
from artemis.model import Instance
from artemis.outcomes import Registered
from tests.simulation.harness.directed import leader_of, quick_cluster
from tests.simulation.harness.virtual_loop import VirtualLoop

REFUSED = ProbeResult("fail", "refused")
SILENT = ProbeResult("fail", "timeout")
BUSY = ProbeResult("warn", "status", 429)
OVERLOADED = None
ANSWER_SECONDS = 0.002


class Probe(NamedTuple):
    member: str
    started: float
    result: ProbeResult | None


class ScriptedProcess:
    """Fake ``ProbingProcess``. Each probe returns the result that is scripted at the time it starts."""

    def __init__(self, scenario, member, process):
        self.is_enabled = self.is_responsive = True
        self.is_congested = False
        self.generation = 1
        self.on_observation = None
        self._scenario, self._member, self._process = scenario, member, process
        self._schedule = ProbeSchedule()
        self._running = {}
        self._finished = []
        self._tick()

    def start(self):
        pass

    def restart(self):
        for timer in self._running.values():
            timer.cancel()
        self._schedule, self._running, self._finished = ProbeSchedule(), {}, []
        self.generation += 1

    def send(self, instructions):
        for instruction in instructions:
            if isinstance(instruction, Assign):
                self._schedule.assign(instruction, self._now_ms())
                continue
            self._schedule.release(instruction.check_id)
            if instruction.check_id in self._running:
                self._running.pop(instruction.check_id).cancel()
                self._schedule.finish(instruction.check_id, self._now_ms())

    def _tick(self):
        self._process.call_later(worker.TICK_S, self._tick)
        if not self.is_responsive:
            return
        for assignment in self._schedule.start_due(self._now_ms(), worker.STARTS_PER_TICK_MAX):
            number = assignment.target.port
            probe = Probe(self._member, self._scenario.world.now, self._scenario.result_of(self._member, number))
            seconds = assignment.target.timeout_ms / 1000 if probe.result == SILENT else ANSWER_SECONDS
            finish = partial(self._finish, assignment, probe, self._schedule)
            self._running[assignment.check_id] = self._process.call_later(seconds, finish)
        finished, self._finished = self._finished, []
        for observation in finished:
            self.on_observation(observation)

    def _finish(self, assignment, probe, schedule):
        if schedule is self._schedule and self._running.pop(assignment.check_id, None):
            schedule.finish(assignment.check_id, self._now_ms())
            self._scenario.probes[assignment.target.port].append(probe)
            self._finished.append(Observation(assignment.check_id, assignment.token, "tcp", probe.result))

    def _now_ms(self):
        return int(self._process.clock() * 1000)


class CheckScenario:
    """A cluster that runs health checks. Instances are numbered from 1, and each has one TCP check."""

    def __init__(self, seed, members=3):
        self.cluster = quick_cluster(seed, members)
        self.world = self.cluster.world
        self.results = defaultdict(lambda: PASS)
        """Scripted probe result, by instance number."""
        self.routes = {}
        """Overrides ``results`` by member: the result that this member gets for every instance."""
        self.probes = defaultdict(list)
        self.reports = []
        self.loses_reports = False
        self.jobs = {}
        self._loops = {}
        self.cluster.on_booted.append(self._boot)
        self.cluster.on_ended.append(lambda member: self._loops.pop(member).close())
        for machine in self.cluster.machines.values():
            machine.process.run(partial(self._boot, machine))
        self.world.run_for(0.5)  # until the members have agreed on the log format

    def _boot(self, machine):
        loop = self._loops[machine.name] = VirtualLoop(machine.process, self.world.violate)
        node = RegistryNode(machine.engine, loop)
        propose = node.propose

        def record(command, **options):
            assert isinstance(command, Report)
            self.reports.append(command)
            if self.loses_reports:
                raise Unavailable("scripted", definite=False)
            return propose(command, **options)

        node.propose = record
        job = self.jobs[machine.name] = CheckJob(node, ScriptedProcess(self, machine.name, machine.process))
        loop.create_task(job.run())

    def close(self):
        for loop in self._loops.values():
            loop.close()

    def result_of(self, member, number):
        return self.routes.get(member, self.results[number])

    def set_results(self, numbers, result):
        self.results.update(dict.fromkeys(numbers, result))

    @property
    def registry(self):
        """The registry of the member with the highest applied index."""
        return max((engine.state.registry for engine in self.cluster.engines()), key=lambda each: each.applied_index)

    def register(self, numbers, **fields):
        checks = (CheckDefinition(type="tcp", **fields),)
        command = RegisterChecked(tuple(CheckedRegistration(_instance(number), 0, checks) for number in numbers))
        outcomes, machine = [], self.cluster.machines[leader_of(self.cluster)]
        machine.process.run(lambda: machine.engine.proposals.propose(command, None, 5_000, outcomes.append))
        assert self.world.run_until_true(lambda: outcomes, within=6)
        assert isinstance(outcomes[0], Registered), outcomes

    def check(self, number):
        registry = self.registry
        checks = registry.checks.checks_of(registry.find(_instance(number).key))
        return checks[0] if checks else None

    def verdicts(self, numbers):
        return {check.verdict if (check := self.check(number)) else "removed" for number in numbers}

    def listed(self):
        view = self.registry.service("s")
        return {int(record.instance_id) for record in view.records} if view else set()

    def ranking(self, number):
        return ranked_probers(self.check(number), self.cluster.members)

    def expect(self, verdict, numbers, within):
        reached = self.world.run_until_true(lambda: self.verdicts(numbers) == {verdict}, within=within, step=0.05)
        assert reached, f"not {verdict} within {within:g} s: {self.verdicts(numbers)}"

    def expect_no_revision(self, seconds):
        revision = self.registry.revision
        self.world.run_for(seconds)
        assert self.registry.revision == revision, self.registry.changes_since(revision, hidden=True)

    def probers_of(self, number, since=-math.inf):
        return {probe.member for probe in self.probes[number] if probe.started >= since}


def _instance(number):
    return Instance(service_id="s", instance_id=str(number), ip="127.0.0.1", port=number)
