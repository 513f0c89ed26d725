"""Interruptions under random entries, against what a watcher of all changes can conclude.

The model counts nothing. It replays the published changes into sets of serving instances, and reads the story of each
service backwards from its end. These are the rules of log format 12; ``test_outage_rules`` has the later ones.
"""

from collections import Counter, defaultdict
from random import Random
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from artemis import formats, snapshot
from artemis.api.service.discovery.routing import RoutingTable
from artemis.catalog.commands import Renew, UnregisterCrashed
from artemis.catalog.part import Catalog
from artemis.catalog.worker_ids import WORKER_OF, worker_prefix
from artemis.changes import InstanceChange
from artemis.checks.commands import CheckedRegistration, RegisterChecked, ReportTtl, TtlResult
from artemis.consul.model import Description, EditNode, NodeCheck
from artemis.consul.registrations import CatalogNode, Check
from artemis.coordination.commands import SetElection
from artemis.leases.overload import ReportOverload
from artemis.model import ForeignRegistration, InstanceKey
from artemis.outages.losses import DismissLosses
from artemis.outages.retention import RETENTION_MS_MIN
from artemis.part import StateLimits
from artemis.traffic import sweep
from artemis.traffic.model import Target
from artemis.transactions import Transaction
from tests.support.checks import TTL
from tests.support.http import NOW_MS
from tests.support.regions import ImportingReplica, bring_back, delete, pull_out, put
from tests.support.replica import frozen_bytes, instance, register, unregister

SERVICES = ("orders", "elected", "abroad")
STEPS = 250


class Happening(NamedTuple):
    """A change of an instance, or a dismissal, with the instances that served its service afterwards."""

    what: str
    key: InstanceKey | None
    serving: frozenset[InstanceKey]
    clock_ms: int
    is_recorded: bool
    """Whether the log format had interruptions."""
    was_only_failing: bool = False


def expected_interruption(story, clock_ms):
    """The instance and the cause of the interruption that a service has at the end of its story, or None."""
    served = [position for position, each in enumerate(story) if each.serving]
    if not served or served[-1] == len(story) - 1:
        return None
    last, *later = story[served[-1] + 1 :]
    if not last.is_recorded or any(each.what == "dismissed" for each in later):
        return None
    if last.what == "check-failed":
        removals = ("expired", "check-removed", "crashed", "unregistered")
        last = next((each for each in later if each.key == last.key and each.what in removals), None)
        if last is None or not last.was_only_failing:
            return None
    if last.what in ("expired", "check-removed", "crashed") and clock_ms - last.clock_ms < RETENTION_MS_MIN:
        return last.key, last.what
    return None


class Run:
    """Two members that apply the same entries. The second one restarts from a snapshot before each."""

    def __init__(self, seed):
        self.random = Random(seed)
        first_format = self.random.choice([formats.INTERRUPTIONS - 1, formats.INTERRUPTIONS])
        self.members = [ImportingReplica(StateLimits(evictions_max=2), first_format) for _ in range(2)]
        self.stories = defaultdict(list)
        self.serving = defaultdict(frozenset)
        self.seen = Counter()
        for member in self.members:
            member.epoch_ms = NOW_MS
            member.link("eu")
            member.policy("abroad", "eu")
            member.propose(SetElection("elected", True))

    @property
    def registry(self):
        return self.members[0].registry

    def some_instance(self):
        choice = self.random.choice
        name = choice(["a", "b", f"{worker_prefix('a')}1"])
        metadata = None if len(name) == 1 else {WORKER_OF: "a"}
        status = choice(["up", "up", "up", "UP", None, "starting", "down"])
        place = {"ip": choice(["10.0.0.1", "10.0.0.1", "10.0.0.2"]), "machine_name": choice(["m1", "m2"])}
        return instance(choice(SERVICES), name, status=status, metadata=metadata, **place)

    def some_command(self):
        choice, one = self.random.choice, self.some_instance()
        check = replace(TTL, initial=choice(["passing", "passing", "starting"]), remove_after_ms=choice([None, 5_000]))
        native = choice([None, None, None, ForeignRegistration("other", b"", drained=True)])
        target = choice([Target("server", "lab", name=one.ip), Target("instance", "lab", one.service_id, name="a")])
        node_check = NodeCheck(Check("alive", status=choice(["passing", "passing", "critical"])))
        description = Description(CatalogNode(one.machine_name, "10.0.0.1"), None)
        remote = one.replace(service_id="abroad", region_id="eu", metadata=None)
        can_crash = self.members[0].log_format >= formats.CRASHES
        commands = [
            (4, register(one, ttl_ms=choice([5_000, 30_000]))),
            (4, RegisterChecked((CheckedRegistration(one, choice([0, 15_000]), (check,), native),))),
            (2, ReportTtl((TtlResult(one.key, None, choice(["passing", "warning", "failing"]), ""),))),
            (1, Renew(tuple(sorted(self.registry.lease_ids())))),
            (2, unregister(one)),
            (4, UnregisterCrashed((one.key,), crash="3") if can_crash else unregister(one)),
            (1, pull_out(target)),
            (3, bring_back(target)),
            (0.5, Transaction((), (EditNode(one.machine_name, description=description, checks=(node_check,)),))),
            (0.2, ReportOverload("n1")),
            (1, self.members[0].batch_for("eu", choice([put, delete, delete])(remote))),
        ]
        return self.random.choices([command for _, command in commands], [weight for weight, _ in commands])[0]

    def step(self):
        event = self.random.choices(["write", "wait", "dismiss", "upgrade", "restore"], [60, 30, 3, 2, 1])[0]
        if event == "write":
            self.apply(*[self.some_command() for _ in range(self.random.choice([1, 1, 2, 4]))])
        elif event == "dismiss":
            self.apply(DismissLosses((self.random.choice(SERVICES),)))
        elif event == "wait":
            (wait_ms,) = self.random.choices([1_000, 6_000, 12_000, RETENTION_MS_MIN // 2], [5, 10, 5, 2])
            for member in self.members:
                member.clock_ms += wait_ms
            self.apply()
        elif event == "upgrade":
            for member in self.members:
                member.log_format = formats.INTERRUPTIONS
        else:
            self.restore()

    def restore(self):
        """Start a new cluster from a backup. Its first entry has no proposals."""
        for member in self.members:
            member.registry.start_new_cluster(NOW_MS + member.clock_ms)
        self.apply()

    def apply(self, *commands):
        first, second = self.members
        second.registry = snapshot.decode(frozen_bytes(second.registry))
        noted = first.registry.observe()
        # Two commands dismiss without a change of an instance, so their place among the changes is noted here.
        with pytest.MonkeyPatch.context() as patch:
            losses = first.registry.losses
            missing = losses.on_unregister_missing

            def note_dismissal(key, state):
                if losses.is_last_removed(key):
                    noted.append(key.service_id)
                missing(key, state)

            patch.setattr(losses, "on_unregister_missing", note_dismissal)
            outcomes = first.together(*commands)
        assert second.together(*commands) == outcomes
        if commands and isinstance(commands[0], DismissLosses) and not outcomes[0].skipped:
            noted.insert(0, commands[0].service_ids[0])
        for each in noted:
            self.record(each)
        self.check()

    def record(self, observation):
        is_recorded = self.registry.log_format >= formats.INTERRUPTIONS
        clock_ms = self.registry.clock_ms
        if isinstance(observation, str):
            serving = self.serving[observation]
            self.stories[observation].append(Happening("dismissed", None, serving, clock_ms, is_recorded))
            return
        change = getattr(observation, "change", None)
        if not isinstance(change, InstanceChange) or change.source == "import":
            return
        service_id, key = change.service_id, change.key
        self.serving[service_id] -= {key}
        if change.listed and (change.instance.status or "up").lower() == "up":
            self.serving[service_id] |= {key}
        what = "crashed" if change.crash else change.because or change.type
        if what == "check-failed" and observation.stored is not None:
            what = "replaced"  # by another process, whose checks have yet to pass
        only_failing = change.health is not None and change.health.failing and not change.health.pulled_out
        self.stories[service_id].append(
            Happening(what, key, self.serving[service_id], clock_ms, is_recorded, only_failing)
        )

    def check(self):
        first, second = (member.registry for member in self.members)
        assert first.state_digest() == second.state_digest()
        expected = {}
        for service_id in SERVICES:
            view = first.whole_service(service_id)
            states = {each.key: RoutingTable(view).state(each, each.instance) for each in view or ()}
            serving = {key for key, state in states.items() if state.is_serving}
            assert serving == self.serving[service_id], "the model has misread the changes"
            assert [each.part(Catalog).serving.count(service_id) for each in (first, second)] == [len(serving)] * 2
            if found := expected_interruption(self.stories[service_id], first.clock_ms):
                expected[service_id] = found
                self.seen.update([found[1], *(f"beside {state}" for state in states.values())])
            self.seen.update(states.values())
        self.seen["sweep"] += bool(first.sweep)
        self.seen["failover"] += bool(first.failover.in_use)
        for registry in (first, second):
            current = registry.interruptions.current(NOW_MS + first.clock_ms, registry)
            assert {each.key.service_id: (each.key, each.because) for each in current} == expected


def run(seed, monkeypatch):
    monkeypatch.setattr(sweep, "SEARCHED_MAX", 1)
    running = Run(seed)
    for _ in range(STEPS):
        running.step()
    assert running.members[0].registry == running.members[1].registry
    return running.seen


@pytest.mark.ci_sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_only_a_failure_of_the_last_serving_instance_interrupts(seed, monkeypatch):
    run(seed, monkeypatch)


@pytest.mark.slow
def test_the_runs_reach_every_cause_and_state(monkeypatch):
    seen = sum((run(seed, monkeypatch) for seed in range(20, 30)), Counter())
    beside = {f"beside {state}" for state in ("pulled-out", "down", "failing", "starting")}
    assert set(seen) >= {"expired", "check-removed", "crashed", "held", "warning", "sweep", "failover", *beside}
