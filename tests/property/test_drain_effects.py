"""A drain examines only the instances that it may cover, and reports the same as a scan of the whole service."""

from random import Random

import pytest

from artemis import snapshot
from artemis.api.service.traffic import effects
from artemis.api.service.traffic.coverage import Coverage, covers_any
from artemis.catalog.part import Catalog
from artemis.catalog.worker_ids import worker_instance, worker_prefix
from artemis.checks.commands import CheckedRegistration, RegisterChecked
from artemis.leases.overload import ReportOverload
from artemis.model import ForeignRegistration
from artemis.traffic import sweep
from artemis.traffic.edits import Manage, ManageWithMinimum, PutLogical
from artemis.traffic.model import Author, Target
from tests.support.checks import TCP
from tests.support.operating import ANN, Lab, member, succeeded, transition
from tests.support.regions import bring_back, pull_out
from tests.support.replica import Replica, frozen_bytes, instance, register, unregister
from tests.support.work import bytecodes

HOUR_MS = 3_600_000
NAMES = ["a", "a-1", "a-10", "ab", "b", "b@x", "c", "d"]
REGIONS = ["lab"] * 4 + ["", "far"]
ADDRESSES = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]


def finish(work):
    """Run a coroutine that only ever yields to the event loop."""
    try:
        while True:
            work.send(None)
    except StopIteration as stop:
        return stop.value


def with_rule(lab, **weights):
    """A replica with the state of ``lab``, after it has got a canary rule with these weights."""
    groups = [{"group_id": name, "weight": weight} for name, weight in weights.items()]
    if groups:
        succeeded(lab.api.post("/api/rules/set", {"service_id": "orders", "rule": "canary", "groups": groups, **ANN}))
    replica = Replica()
    replica.registry = snapshot.decode(frozen_bytes(lab.cluster["n1"].registry))
    replica.clock_ms, replica._seq = replica.registry.clock_ms, 1_000_000
    return replica


def random_instance(rng):
    who = instance(
        instance_id=rng.choice(NAMES),
        region_id=rng.choice(REGIONS),
        zone_id=rng.choice("ab"),
        group_id=rng.choice(["old", "old", "new", "idle", "other"]),
        ip=rng.choice(ADDRESSES),
        status=rng.choice(["up"] * 5 + ["down"]),
        metadata={"weight": rng.choice("1110")},
    )
    return worker_instance(who, rng.randrange(2)) if rng.random() < 0.3 else who


def random_target(rng):
    if rng.random() < 0.3:
        return Target("server", rng.choice(REGIONS), name=rng.choice(ADDRESSES))
    return Target("instance", rng.choice(REGIONS), "orders", name=rng.choice(NAMES))


def random_command(rng, registry):
    who, view = random_instance(rng), registry.whole_service("orders")
    registered = [record.instance for record in view or ()]
    weighted = [
        (6, register(who, ttl_ms=rng.choice([2_000, HOUR_MS, HOUR_MS]))),
        (1, RegisterChecked((CheckedRegistration(who, HOUR_MS, (TCP,)),))),
        (1, RegisterChecked((CheckedRegistration(who, HOUR_MS, (), ForeignRegistration("eureka", b"", True)),))),
        (4, unregister(rng.choice(registered or [who]))),
        (0.2, unregister(*registered or [who])),
        (1, pull_out(random_target(rng))),
        (1, bring_back(rng.choice([random_target(rng), *registry.traffic.operations]))),
        (0.1, Manage((PutLogical(who, None),), Author())),
    ]
    return rng.choices([command for _, command in weighted], [weight for weight, _ in weighted])[0]


def scanned(target, registry):
    """``sweep.candidates`` of an instance target, as the log format defines them."""
    return [
        record
        for record in registry.whole_service(target.service_id) or ()
        if (record.instance_id == target.name or record.instance_id.startswith(worker_prefix(target.name)))
        and record.service_key.region_id == target.region_id
    ]


@pytest.mark.slow
@pytest.mark.ci_sample(6)
@pytest.mark.parametrize("seed", range(7, 47))
def test_effects_and_candidates_are_those_of_a_scan(seed, monkeypatch):
    rng = Random(seed)
    lab = Lab(member("a", group_id="old"), member("b", group_id="new"), member("c", group_id="idle"))
    replica = with_rule(lab, **({"old": 9, "new": 1, "idle": 0} if seed % 4 != 2 else {}))
    registry = replica.registry
    monkeypatch.setattr(sweep, "SEARCHED_MAX", 4 if seed % 3 == 1 else 2_000)
    for _ in range(100):
        replica.clock_ms += rng.choice([0, 500])
        if rng.random() < 0.3:
            replica.propose(ReportOverload("n2"))  # holds the overdue leases
        replica.propose(random_command(rng, registry))
        target, was_out, is_out = random_target(rng), rng.random() < 0.3, rng.random() < 0.7

        def report(target=target, was_out=was_out, is_out=is_out):
            effect = finish(effects.measure(registry, None, transition(target, was_out, is_out), None))
            return effect, finish(covers_any(registry, target))

        reported = report()
        with monkeypatch.context() as patch:
            patch.setattr(Coverage, "records", lambda *_: None)
            assert reported == report()
        if target.kind == "instance":
            assert sweep.candidates(target, registry.part(Catalog)) == scanned(target, registry)


def test_the_index_of_ids_is_freed_with_its_service():
    replica, who = Replica(), instance()
    replica.together(register(who), pull_out(Target("instance", "lab", "orders", name="i1")), unregister(who))
    assert replica.registry.part(Catalog).index._id_indexes == {}


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    "target",
    [
        Target("instance", "lab", "orders", name="old-7"),
        Target("instance", "lab", "orders", name="new-1"),
        Target("instance", "lab", "orders", name="workers"),
        Target("server", "lab", name="10.0.0.1"),
    ],
    ids=lambda target: target.name,
)
def test_the_work_of_a_drain_does_not_grow_with_the_service(target):
    def work_with(count):
        replica = with_rule(Lab(member("old-0", group_id="old"), member("new-0", group_id="new")), old=9, new=1)
        replica.register(
            *(instance(instance_id=f"old-{number}", zone_id="a", group_id="old") for number in range(count)),
            *(worker_instance(instance(instance_id="workers", ip="10.0.0.1", group_id="old"), pid) for pid in (1, 2)),
            instance(instance_id="new-1", zone_id="a", group_id="new"),
        )

        def drain():
            assert finish(covers_any(replica.registry, target))
            for command, is_out in (ManageWithMinimum(pull_out(target), target, 1), True), (bring_back(target), False):
                replica.propose(command)
                effect = finish(effects.measure(replica.registry, None, transition(target, not is_out, is_out), None))
                assert effect.services[0].changed

        drain()  # builds the index
        return bytecodes(drain)

    assert work_with(400) < 1.1 * work_with(20)
