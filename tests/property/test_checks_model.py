"""Seeded sequences of commands on checked instances, with the properties that must hold after each entry."""

from __future__ import annotations

import random
from collections import Counter, defaultdict

import pytest
from msgspec.structs import replace

from artemis import snapshot
from artemis.catalog.commands import Renew
from artemis.checks.commands import (
    CheckedRegistration,
    CheckResult,
    RegisterChecked,
    Report,
    ReportTtl,
    SetChecks,
    TtlResult,
)
from artemis.checks.definitions import SILENCE_REASONS
from artemis.commands import Proposal
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.model import ForeignRegistration
from artemis.part import StateLimits
from artemis.registry import Registry
from artemis.traffic.edits import Begin, End, Manage
from artemis.traffic.model import Author, Target
from tests.support.checks import PASSING_TCP, TCP, TTL
from tests.support.replica import NO_LIMIT_MS, frozen_bytes, instance, register, through_bytes, unregister

INSTANCES = [instance(service, f"i{number}") for service in ("orders", "users") for number in range(4)]
DEFINITIONS = [
    TCP,
    PASSING_TCP,
    replace(PASSING_TCP, remove_after_ms=60_000),
    TTL,
    replace(TTL, name="other", initial="passing", remove_after_ms=60_000),
]
HOLD_MS = 90_000


class Run:
    """A registry, a peer that often restarts from a snapshot, and what an observer of the log knows."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.registry = Registry(StateLimits(evictions_max=self.random.choice((2, 5_000))))
        self.peer = Registry(self.registry.limits)
        self.clock_ms = 0
        self.watched = set()
        self.accusers = defaultdict(set)
        """By check id, the members that have reported a failure since the last pass."""
        self.seen = Counter()

    def command(self):
        pick, who = self.random.choice, self.random.choice(INSTANCES)
        checks = tuple(self.random.sample(DEFINITIONS, pick((0, 1, 1, 1, 2))))
        native = pick((None, ForeignRegistration("consul", b"x" * pick((1, 2)))))
        record = self.registry.find(who.key)
        match pick(["register"] * 3 + ["probe"] * 12 + ["ttl"] * 3 + ["edit", "pull", "other"]):
            case "register":
                who = who.replace(port=pick((1, 1, 1, 2)))
                return RegisterChecked((CheckedRegistration(who, pick((0, 0, 80_000)), checks, native),))
            case "probe":
                return Report(pick(("n1", "n2", "n3")), tuple(self.results()))
            case "ttl":
                verdict = pick(("passing", "passing", "warning", "failing"))
                return ReportTtl((TtlResult(who.key, pick((None, "beat")), verdict),))
            case "edit" if record is not None:
                return SetChecks(who.key, record.revision, checks, native)
            case "pull":
                target = Target(kind="instance", region_id="lab", service_id=who.service_id, name=who.instance_id)
                return Manage(edits=(pick((Begin, End, End))(target=target, operation="out"),), by=Author())
        protection = ProtectionSettings(enabled=self.random.random() < 0.8, leases_min=2, hold_ms=HOLD_MS)
        return pick((register(who), unregister(who), Renew(keys=(who.key,)), SetProtection(protection)))

    def results(self):
        pick = self.random.choice
        for check in self.registry.checks.table.by_id.values():
            if self.random.random() < 0.3:
                kind = pick(("pass", "pass", "warn", "fail", "fail", "fail", "fail", "remove"))
                reason = pick(("timeout", "timeout", "refused")) if kind in ("fail", "remove") else None
                yield CheckResult(check.id, check.step - (self.random.random() < 0.1), kind, reason)

    def step(self, command):
        registry = self.registry
        checks, revision = dict(registry.checks.table.by_id), registry.revision
        records = {each.key: registry.find(each.key) for each in INSTANCES}
        self.clock_ms += self.random.choice((0, 0, 100, 1_000, 4_000, 4_000, 30_000))
        index = registry.applied_index + 1
        entry = through_bytes(self.clock_ms, Proposal("n1", 1, index, None, NO_LIMIT_MS, command), at_ms=index)
        assert registry.apply(index, entry) == self.peer.apply(index, entry)
        assert registry.state_digest() == self.peer.state_digest()
        for result in command.results if isinstance(command, Report) else ():
            if result.step == checks[result.id].step and result.kind == "fail":
                self.accusers[result.id].add(command.member)
            elif result.step == checks[result.id].step and result.kind != "remove":
                self.accusers[result.id].clear()
        self.verify_listing(revision)
        self.verify_transitions(checks)
        self.verify_removals(revision, records, checks)
        if self.random.random() < 0.1:
            data = frozen_bytes(registry)
            assert data == frozen_bytes(self.peer)
            self.peer = snapshot.decode(data)
            assert self.peer == registry

    def verify_listing(self, revision):
        """Lookups list exactly the healthy instances that are not pulled out, and a watcher knows the same."""
        registry, listed, check_count = self.registry, set(), 0
        for each in INSTANCES:
            if (record := registry.find(each.key)) is None:
                continue
            checks, view = registry.checks.checks_of(record), registry.whole_service(each.service_id)
            check_count += len(checks)
            verdicts = {check.verdict for check in checks}
            pulled_out = registry.traffic.hides(each, each.key)
            if verdicts <= {"passing", "warning", "held"} and not pulled_out:
                listed.add(each.key)
            assert view.is_pulled_out(record) == pulled_out
            assert "held" not in verdicts or record.lease_id in view.held
            assert record.lease_id not in view.held or "held" in verdicts or not record.permanent
            assert [check.status for check in checks] == list(record.health.checks if record.health else ())
        assert check_count == len(registry.checks.table.by_id)
        assert {record.key for view in registry.services() for record in view.records} == listed
        for change in registry.changes_since(revision):
            assert (change.key in self.watched) == (change.type != "new")
            (self.watched.discard if change.type == "delete" else self.watched.add)(change.key)
        assert self.watched == listed
        for key, change in {change.key: change for change in registry.changes_since(revision, hidden=True)}.items():
            assert (change.listed, change.removed) == (key in listed, registry.find(key) is None)
        stored = [record for view in registry.frozen_services() for record in view.all_records]
        assert registry.size_bytes == sum(record.size for record in stored)
        assert registry.lease_count == sum(not record.permanent for record in stored)

    def verify_transitions(self, before):
        """A probed check fails only on the word of two members, and only silence is held, for a bounded time."""
        for check in self.registry.checks.table.by_id.values():
            former = before.get(check.id)
            if former is not None and former.verdict != check.verdict:
                self.seen[check.verdict] += 1
                if check.definition.is_probed and check.verdict in ("failing", "held"):
                    assert len(self.accusers[check.id]) >= 2
            if check.verdict == "held":
                assert check.status.reason in {*SILENCE_REASONS, "expired"}
                assert self.clock_ms < check.since_ms + HOLD_MS or self.registry.unfinished

    def verify_removals(self, revision, records, checks):
        """A permanent instance never expires, and a check removes only after failing for ``remove_after_ms``."""
        changes = self.registry.changes_since(revision, hidden=True)
        for change in changes:
            registered_now = any(each.key == change.key and each.because != "expired" for each in changes)
            if change.because == "expired" and not registered_now:
                assert not records[change.key].permanent
            if change.because == "check-removed":
                self.seen["removed"] += 1
                assert any(
                    check.key == change.key
                    and check.verdict == "failing"
                    and self.clock_ms - check.since_ms >= (check.definition.remove_after_ms or NO_LIMIT_MS)
                    for check in checks.values()
                )


@pytest.mark.slow
@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("seed", range(4))
def test_the_properties_hold_after_every_entry(seed):
    run = Run(seed)
    run.step(SetProtection(ProtectionSettings(leases_min=2, hold_ms=HOLD_MS)))
    for _ in range(1_000):
        run.step(run.command())
    assert set(run.seen) == {"passing", "warning", "held", "failing", "removed"}
