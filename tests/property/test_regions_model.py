"""Seeded sequences of local writes, imports and policies, with the promises that must hold after each entry.

Three registries apply each sequence: the one under test, a peer that often restarts from a snapshot, and a twin that
gets only the local commands. Whatever the twin and the first disagree on, an import has caused.
"""

from __future__ import annotations

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from artemis import snapshot
from artemis.catalog.commands import Quota, Register, Renew, SetQuota, Unregister
from artemis.changes import ALL_SOURCES, IMPORTED, OWN, Compacted
from artemis.checks.commands import CheckedRegistration, RegisterChecked, ReportTtl, TtlResult
from artemis.commands import Proposal
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.model import ForeignRegistration, is_serving
from artemis.outcomes import Imported, Refused
from artemis.part import StateLimits
from artemis.regions import failover, imports
from artemis.regions.commands import (
    Confirmation,
    DeleteImport,
    ImportBatch,
    LinkSettings,
    PutImport,
    RemoteDelete,
    RemotePut,
    SetFailover,
)
from artemis.registry import Registry
from artemis.traffic import sweep
from artemis.traffic.edits import Manage, PutGroup
from artemis.traffic.model import Author, GroupKey, Target
from tests.support.checks import TTL
from tests.support.regions import bring_back, pull_out
from tests.support.replica import NO_LIMIT_MS, frozen_bytes, instance, register, through_bytes, unregister

REGIONS = ("eu", "ap")
SERVICES = ("orders", "users", "remote")
"""``remote`` has no local instances."""
INSTANCES_MAX = 7
STALE_MS, FAILBACK_MS, REVIEW_MS = 15_000, 30_000, 1_000


class Run:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.registry = Registry(StateLimits(changes_max=self.random.choice((3, 10_000, 10_000))))
        self.peer, self.twin = Registry(self.registry.limits), Registry(self.registry.limits)
        self.clock_ms = self.seq = self.first_revision = 0
        self.copies = {}
        """By region, the puts that the accepted batches have left, by the exporter's key."""
        self.confirmed_ms = {}
        self.policies = {}
        self.watched = {}
        """The instances that a watcher of all sources believes to be listed."""
        self.seen = Counter()
        protection = SetProtection(ProtectionSettings(leases_min=2, share_percent=10, hold_ms=40_000))
        self.apply([protection, SetQuota(Quota(instances=5))])

    # Commands

    def some_instance(self, services=SERVICES):
        pick = self.random.choice
        fields = {"status": pick((None, "UP", "up", "down")), "ip": pick(("10.0.0.1", "10.0.0.2"))}
        return instance(pick(services), pick(("a", "B", "c")), zone_id=pick(("z1", "z1", "z2")), **fields)

    def local_command(self):
        pick, who = self.random.choice, self.some_instance(SERVICES[:2])
        return pick(
            (
                register(who, ttl_ms=pick((4_000, 4_000, 600_000))),
                register(who, ttl_ms=pick((4_000, 4_000, 600_000))),
                RegisterChecked((CheckedRegistration(who, 0, (TTL,)),)),
                ReportTtl((TtlResult(who.key, None, pick(("passing", "passing", "failing"))),)),
                Renew(keys=tuple(self.some_instance().key for _ in range(12))),
                Renew(keys=tuple(self.some_instance().key for _ in range(12))),
                unregister(who),
            )
        )

    def management_command(self):
        pick, who = self.random.choice, self.some_instance()
        suffix = pick(("", "@eu", "@eu"))
        service_id = who.service_id + suffix
        target = pick(
            (
                Target("instance", "lab", service_id, name=who.instance_id + pick((suffix, "@eu"))),
                Target("zone", "lab", service_id, "z2"),
                Target("group", "lab", service_id, "z2", "default"),
                Target("server", "lab", name="10.0.0.2"),
                Target("zone", "lab", "", "z2"),
            )
        )
        group = Manage((PutGroup(GroupKey(service_id, "lab", "z2", "default"), "app", None, "active"),), Author())
        return pick((pull_out(target), bring_back(target), bring_back(target), group))

    def batch(self):
        pick, region = self.random.choice, self.random.choice(("eu", "eu", "ap"))
        changes = []
        for _ in range(pick((0, 0, 1, 2, 6))):
            who, native = self.some_instance(), pick((None, None, ForeignRegistration("eureka", b"x")))
            repeated = pick([*self.copies.get(region, {}).values(), RemoteDelete(who.key)])
            changes.append(pick((RemotePut(who, native), RemotePut(who, native), RemoteDelete(who.key), repeated)))
        link = self.registry.imports.by_name.get(region)
        step = 0 if link is None else link.step - (self.random.random() < 0.1)
        confirmed = Confirmation(self.clock_ms - pick((0, 0, 0, 3_000, 20_000)), 0)
        return ImportBatch(region, step, "n1", tuple(changes), pick(("c", "c", "c", None)), 1, confirmed)

    def forbidden_write(self):
        """A client's write to an imported or failover record, if there is one."""
        pick = self.random.choice
        copies = [record for view in all_views(self.registry) for record in view if record.source != "own"]
        if not copies:
            return self.batch()
        record = pick(copies)
        checked = RegisterChecked((CheckedRegistration(record.instance, 0),))
        renew = Renew((record.lease_id,), (record.key,))
        return pick((register(record.instance), checked, unregister(record.instance), renew))

    def command(self):
        pick, chance = self.random.choice, self.random.random()
        if chance < 0.35:
            return self.batch()
        if chance < 0.70:
            return self.local_command()
        if chance < 0.82:
            return self.management_command()
        if chance < 0.86:
            return self.forbidden_write()
        if chance < 0.92:
            regions = pick(((), (), ("eu",), ("eu", "ap"), ("ap", "eu")))
            return SetFailover(pick(("orders", "*")), regions, pick((1, 1, 2, 3, None)), Author())
        if chance < 0.98:
            return PutImport(pick(REGIONS), LinkSettings(("https://x",), "secret", instances_max=INSTANCES_MAX))
        return DeleteImport(pick(REGIONS))

    # Applying

    def step(self):
        self.clock_ms += self.random.choice((0, 0, 0, 300, 1_000, 1_000, 2_000, 7_000))
        self.apply([self.command() for _ in range(self.random.choice((0, 1, 1, 2, 3)))])
        if self.random.random() < 0.5:
            self.settle()
        if self.random.random() < 0.15:
            self.peer = snapshot.decode(frozen_bytes(self.peer))
        if self.random.random() < 0.005:
            self.restore_backup()

    def restore_backup(self):
        self.registry, self.peer, self.twin = (snapshot.decode(frozen_bytes(each)) for each in self.registries())
        for each in self.registries():
            each.start_new_cluster(0)
        self.peer = snapshot.decode(frozen_bytes(self.peer))
        self.confirmed_ms.clear()
        self.seen["restore"] += bool(self.copies)
        self.apply([])

    def registries(self):
        return self.registry, self.peer, self.twin

    def entry(self, commands):
        self.seq += len(commands)
        numbered = enumerate(commands, self.seq - len(commands))
        proposals = [Proposal("n1", 1, seq, None, NO_LIMIT_MS, command) for seq, command in numbered]
        return through_bytes(self.clock_ms, *proposals)

    def apply(self, commands):
        registry, index = self.registry, self.registry.applied_index + 1
        before, entry, restored = registry.revision, self.entry(commands), registry.restored
        steps = {name: link.step for name, link in registry.imports.by_name.items()}
        outcomes = registry.apply(index, entry)
        if restored:
            self.first_revision = registry.oldest_revision(OWN)
        assert self.peer.apply(index, entry) == outcomes
        assert self.peer.state_digest() == registry.state_digest()
        local = []
        for command, outcome in zip(commands, outcomes, strict=True):
            self.seen[getattr(outcome, "reason", "accepted")] += 1
            if self.is_local(command, outcome):
                local.append((command, outcome))
            else:
                self.record(command, outcome, steps)
        twin_outcomes = self.twin.apply(index, self.entry([command for command, _ in local]))
        assert [type(each) for each in twin_outcomes] == [type(outcome) for _, outcome in local]
        self.check_copies()
        self.check_local_state()
        self.check_watcher(before)
        self.check_failover_records()

    def is_local(self, command, outcome):
        """Whether the twin gets the command. A client's write to a copy must have had no effect."""
        if isinstance(command, Register | RegisterChecked | Unregister):
            key = command.keys[0] if isinstance(command, Unregister) else command.items[0].instance.key
            if "@" in key.instance_id:
                assert outcome == Refused(outcome.revision, "reserved")
                return False
        if isinstance(command, Renew) and command.lease_ids:
            assert (outcome.missing_leases, outcome.missing_keys) == ((0,), (0,))
            return False
        return not isinstance(command, ImportBatch | PutImport | DeleteImport | SetFailover)

    def record(self, command, outcome, steps):
        """Update the model with an accepted command."""
        if isinstance(outcome, Refused):
            return
        match command:
            case PutImport():
                self.copies.setdefault(command.name, {})
            case DeleteImport():
                assert not any(command.name in policy.regions for policy in self.policies.values())
                self.copies.pop(command.name, None)
                self.confirmed_ms.pop(command.name, None)
            case SetFailover(regions=()):
                self.policies.pop(command.service_id, None)
            case SetFailover():
                self.policies[command.service_id] = command
            case ImportBatch():
                assert command.step == steps[command.name], "a batch is applied out of turn"
                copy = self.copies[command.name]
                for change in command.changes:
                    if isinstance(change, RemotePut):
                        copy[change.instance.key] = change
                    else:
                        copy.pop(change.key, None)
                assert len(copy) <= INSTANCES_MAX
                if command.cursor is not None:
                    self.confirmed_ms[command.name] = command.confirmed.clock_ms
        if isinstance(outcome, Imported):
            steps[command.name] = outcome.step

    def is_stale(self, region):
        return region not in self.confirmed_ms or self.clock_ms >= self.confirmed_ms[region] + STALE_MS

    # Properties

    def check_copies(self):
        """The copy is what the accepted batches made it, however old it is. While it is stale, it is held."""
        registry = self.registry
        for region, copy in self.copies.items():
            records = [record for view in registry.imports.frozen_services(region) for record in view]
            found = {(record.instance, record.foreign) for record in records}
            assert found == {(qualified(put.instance, region), put.foreign) for put in copy.values()}
        assert all(link.removing for name, link in registry.imports.by_name.items() if name not in self.copies)
        listed = [*registry.services(), *(view for region in REGIONS for view in registry.services(region))]
        for view in (*listed, *(registry.whole_service(each.service_id) for each in listed)):
            for record in view:
                if record.source != "own":
                    assert (record.lease_id in view.held) == self.is_stale(record.imported_from)
                    self.seen[f"held {record.source}"] += record.lease_id in view.held

    def check_local_state(self):
        """Imports count for nothing local, and are in no list and no change that does not ask for them."""
        registry, twin = self.registry, self.twin
        assert (registry.instance_count, registry.size_bytes) == (twin.instance_count, twin.size_bytes)
        assert (registry.lease_count, registry.protection) == (twin.lease_count, twin.protection)
        # Imports draw revisions too.
        mine, theirs = (
            [replace(row, revision=0) for row in each.tombstones.by_key.values()] for each in (registry, twin)
        )
        assert mine == theirs
        assert all(record.source != "import" for view in registry.frozen_services() for record in view)
        assert all(change.source != "import" for change in registry.history())
        if not registry.sweep and not twin.sweep:
            assert own_instances(registry) == own_instances(twin)
        if registry.oldest_revision(OWN) > self.first_revision:
            assert len(registry.history(OWN)) == registry.limits.changes_max, "remote changes push out local ones"

    def check_watcher(self, before):
        """The changes lead from one listing to the next, and none of them repeats what a watcher knows."""
        registry = self.registry
        listed = {record.key: record.instance for view in all_views(registry) for record in view.records}
        changes = registry.changes_since(before, sources=ALL_SOURCES)
        if isinstance(changes, Compacted) or not self.watched:
            self.watched = listed
            return
        assert [each.revision for each in changes] == sorted({each.revision for each in changes})
        for change in changes:
            self.seen[change.because] += 1
            if change.type != "reload":
                assert (change.key in self.watched) == (change.type != "new")
                self.watched[change.key] = change.instance
            if change.type == "delete":
                del self.watched[change.key]
        assert self.watched == listed

    def check_failover_records(self):
        """Each failover record mirrors an import that is up, even while work is unfinished."""
        for service_id in SERVICES:
            offered = [each for region in REGIONS for each in self.offered(service_id, region)]
            assert all(each in offered for each in self.mirrored(service_id))

    def offered(self, service_id, region):
        view = self.registry.service(f"{service_id}@{region}")
        up = [record for record in view.records if is_serving(record.instance)] if view else []
        return [(record.instance.replace(service_id=service_id), record.foreign) for record in up]

    def mirrored(self, service_id):
        view = self.registry.service(service_id)
        return [(each.instance, each.foreign) for each in (view.records if view else ()) if each.source != "own"]

    def settle(self):
        """Let the state finish its work, and notice held leases. Then the policies must be fulfilled."""
        self.clock_ms += REVIEW_MS
        self.apply([])
        for _ in range(200):
            if not (self.registry.unfinished or self.twin.unfinished):
                break
            self.seen["unfinished"] += 1
            self.apply([])
        assert not self.registry.unfinished
        assert list(self.registry.imports.by_name) == list(self.copies)
        self.check_pull_outs()
        for service_id in SERVICES:
            self.check_policy(service_id)
        self.check_repeated_batch()

    def check_pull_outs(self):
        """An import is hidden by the pull-outs that name its service, and by no others."""
        active = {row.target.canonical for row in self.registry.traffic.out_of_traffic()}
        for view in (view for region in self.copies for view in self.registry.imports.frozen_services(region)):
            for record in view:
                service_id, zone_id = record.service_id, record.instance.zone_id
                targets = {
                    Target("instance", "lab", service_id, name=record.instance_id),
                    Target("zone", "lab", service_id, zone_id),
                    Target("group", "lab", service_id, zone_id, "default"),
                }
                assert (record.lease_id in view.hidden) == bool(targets & active)
                self.seen["hidden import"] += record.lease_id in view.hidden

    def check_policy(self, service_id):
        policy = self.policies.get(service_id) or self.policies.get("*")
        in_use = self.registry.failover.regions_of(service_id)
        expected = [each for region in in_use for each in self.offered(service_id, region)]
        assert Counter(self.mirrored(service_id)) == Counter(expected)
        if policy is None:
            assert not in_use
            return
        view = self.registry.service(service_id)
        own = [each for each in (view.records if view else ()) if each.source == "own"]
        own_up = sum(is_serving(each.instance) and each.lease_id not in view.held for each in own)
        self.seen["held own"] += any(each.lease_id in view.held for each in own)
        up = {region: len(self.offered(service_id, region)) for region in policy.regions}
        current = [region for region in policy.regions if up[region] and not self.is_stale(region)]
        # A current region is needed if the instances that are preferred to it are too few.
        needed = [
            region
            for position, region in enumerate(current)
            if policy.min_up is None or own_up + sum(up[each] for each in current[:position]) < policy.min_up
        ]
        if not own_up and not current:
            needed = [region for region in policy.regions if up[region]][:1]
            self.seen["last resort"] += bool(needed)
        assert set(needed) <= set(in_use) <= set(policy.regions)
        for use in self.registry.failover.in_use.get(service_id, ()):
            assert (use.unneeded_since_ms is None) == (use.region in needed)
            if use.region not in needed:
                assert not self.is_stale(use.region)
                assert self.clock_ms < use.unneeded_since_ms + FAILBACK_MS
                self.seen["waiting"] += 1

    def check_repeated_batch(self):
        """A resync of an equal copy changes nothing."""
        for region, copy in self.copies.items():
            if self.random.random() < 0.1:
                link, before = self.registry.imports.by_name[region], self.registry.newest_revision(IMPORTED)
                assert not any(self.registry.imports.would_change(region, put) for put in copy.values())
                self.apply([ImportBatch(region, link.step, "n2", tuple(copy.values()), None, 0)])
                assert self.registry.newest_revision(IMPORTED) == before


def qualified(remote, region):
    return remote.replace(service_id=f"{remote.service_id}@{region}", instance_id=f"{remote.instance_id}@{region}")


def all_views(registry):
    imported = (view for region in registry.imports.by_name for view in registry.imports.frozen_services(region))
    return [*registry.frozen_services(), *imported]


def own_instances(registry):
    views = map(registry.whole_service, registry.service_ids())
    return {
        record.key: (record.instance, record.health, record.lease_id in view.hidden, record.lease_id in view.held)
        for view in views
        for record in view
        if record.source == "own"
    }


def run_seeds(seeds, monkeypatch):
    seen = Counter()
    for seed in seeds:
        with monkeypatch.context() as patch:
            if seed % 2:  # so that a few instances need several entries
                patch.setattr(failover, "MIRRORED_MAX", 1)
                patch.setattr(failover, "READS_MAX", 1)
                patch.setattr(imports, "REMOVALS_MAX", 1)
                patch.setattr(sweep, "SEARCHED_MAX", 2)
            run = Run(seed)
            for _ in range(250):
                run.step()
            assert frozen_bytes(run.peer) == frozen_bytes(run.registry)
            assert run.peer == run.registry
            seen += run.seen
    return seen


@pytest.mark.slow
def test_the_promises_hold_after_every_entry(monkeypatch) -> None:
    seen = run_seeds(range(6), monkeypatch)
    situations = {"failover", "failback", "unlinked", "conflict", "quota", "reserved", "in-use", "unfinished"}
    situations |= {"held import", "held failover", "held own", "hidden import", "last resort", "waiting", "restore"}
    assert situations <= seen.keys()


@pytest.mark.repetition
def test_the_promises_hold_for_more_seeds(monkeypatch) -> None:
    assert run_seeds(range(6, 30), monkeypatch)["failover"] > 100
