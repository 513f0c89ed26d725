"""Reviewing only the locks that a change affects has the same results as reviewing all locks of its service."""

from random import Random

import pytest

from artemis import snapshot
from artemis.checks.commands import CheckedRegistration, RegisterChecked, ReportTtl, TtlResult
from artemis.checks.definitions import CheckDefinition
from artemis.consul.model import CheckReport, EditNode, NodeCheck, ReportChecks
from artemis.consul.registrations import Check
from artemis.coordination import locks
from artemis.coordination.commands import Acquire, CloseSession, Detach, MovePrimary, OpenSession, Release, Revoke
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.traffic.model import Target
from artemis.transactions import Transaction
from tests.support.checks import CheckedReplica
from tests.support.regions import bring_back, pull_out
from tests.support.replica import Replica, frozen_bytes, instance, register, renew_keys, unregister

HOUR_MS = 3_600_000
TTL = CheckDefinition(type="ttl", name="alive", initial="passing", ttl_ms=3_000)
FLEET = [instance("orders" if n < 6 else "jobs", f"i{n}", machine_name=f"m{n % 3}") for n in range(8)]
LIMITS = {"a": 1, "b": 1, "c": 1, "pool": 2, "primary/orders": 1}


def target_of(who):
    return Target("instance", who.region_id, who.service_id, name=who.instance_id)


def random_command(rng, registry):
    who, lock = rng.choice(FLEET), rng.choice(list(LIMITS))
    session = f"{who.instance_id}-{rng.randrange(2)}"
    node_checks = [check.id for check in registry.checks.table.by_id.values() if check.node_name]
    node_check = NodeCheck(Check("alive"), definition=TTL, initial="passing")
    weighted = [
        (8, Acquire(lock, session, limit=LIMITS[lock], instance=who.key, standby=rng.random() < 0.3)),
        (1, Acquire(lock, session, limit=LIMITS[lock])),
        (3, OpenSession(session, rng.choice([4_000, HOUR_MS]))),
        (0.3, CloseSession(session)),
        (3, Release(lock, session)),
        (1, Detach(lock, session)),
        (0.5, Revoke(lock, force=rng.random() < 0.5)),
        (0.5, MovePrimary("orders")),
        (4, register(who.replace(status=rng.choice(["up"] * 4 + ["starting"])), ttl_ms=rng.choice([3_000, HOUR_MS]))),
        (1, RegisterChecked((CheckedRegistration(who, HOUR_MS, (TTL,)),))),
        (1, ReportTtl((TtlResult(who.key, "alive", rng.choice(["passing", "failing"]), ""),))),
        (0.5, unregister(who)),
        (2, renew_keys(who.key)),
        (0.5, pull_out(target_of(who))),
        (2, bring_back(target_of(who))),
        (1, Transaction((), (EditNode(who.machine_name, checks=(node_check,)),))),
        (3, ReportChecks(tuple(CheckReport(each, "passing", "") for each in node_checks if rng.random() < 0.5))),
    ]
    return rng.choices([command for _, command in weighted], [weight for weight, _ in weighted])[0]


@pytest.mark.slow
@pytest.mark.ci_sample(6)
@pytest.mark.parametrize("seed", range(17, 57))
def test_the_state_is_that_of_reviewing_all_locks_of_a_changed_service(seed):
    rng, selective, plain = Random(seed), Replica(), Replica()
    plain.registry.locks._affected_locks = lambda *_: plain.registry.locks._of_service
    protection = ProtectionSettings(enabled=bool(seed % 4), leases_min=1, share_percent=1, hold_ms=10_000)
    commands = [SetProtection(protection), register(*FLEET, ttl_ms=HOUR_MS)]
    commands += [OpenSession(f"{who.instance_id}-0", HOUR_MS) for who in FLEET]
    for step in range(400):
        selective.clock_ms = plain.clock_ms = plain.clock_ms + rng.choice([0, 0, 100, 700])
        assert selective.together(*commands) == plain.together(*commands)
        assert selective.registry.state_digest() == plain.registry.state_digest(), step
        if step % 150 == 149:
            selective.registry = snapshot.decode(frozen_bytes(selective.registry))
        commands = [random_command(rng, plain.registry) for _ in range(rng.randrange(4))]
    assert frozen_bytes(selective.registry) == frozen_bytes(plain.registry)


def with_locks(**arguments):
    """A service whose instances hold a lock each. The first has a short lease and a check."""
    replica, fleet = CheckedReplica(**arguments), [instance(instance_id=f"i{number}") for number in range(20)]
    replica.register(*fleet, ttl_ms=HOUR_MS)
    replica.add(fleet[0], TTL, ttl_ms=1_000)
    replica.together(OpenSession("s", HOUR_MS), *(Acquire(who.instance_id, "s", instance=who.key) for who in fleet))
    return replica, fleet[0]


CHANGES = {
    "registration": lambda replica, who: replica.register(who.replace(status="down")),
    "unregistration": lambda replica, who: replica.propose(unregister(who)),
    "expiry": lambda replica, who: replica.step(2_500),
    "failed check": lambda replica, who: replica.report(who, "failing"),
    "drain": lambda replica, who: replica.propose(pull_out(target_of(who))),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_reviews_only_the_locks_of_its_instance(change):
    replica, who = with_locks()
    part, reviewed = replica.registry.locks, []
    review = part._review
    part._review = lambda lock, state: reviewed.append(lock) or review(lock, state)
    CHANGES[change](replica, who)
    assert reviewed == [part.by_name["i0"]]
    assert part.find("i0", "s").state == "revoked"


@pytest.mark.parametrize(("log_format", "queued"), [(12, 15), (13, 0)])
def test_format_12_queues_all_locks_of_the_service_because_its_digest_counts_them(log_format, queued, monkeypatch):
    replica, who = with_locks(log_format=log_format)
    monkeypatch.setattr(locks, "WORK_MAX", 5)
    replica.register(who)
    assert replica.registry.locks.digest(replica.registry)["locks"][1] == queued
