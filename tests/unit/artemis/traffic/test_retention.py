"""Which groups and rules the state forgets, and when."""

from random import Random

import pytest

from artemis import formats, snapshot
from artemis.outcomes import Managed, Refused
from artemis.traffic import part, retention
from artemis.traffic.edits import (
    Begin,
    DeleteGroup,
    DeleteLink,
    DeleteRule,
    End,
    PutGroup,
    PutLink,
    PutMembers,
    PutRule,
    PutTags,
)
from artemis.traffic.model import GroupKey, Target
from artemis.traffic.routes import ACTIVE, WEIGHTED
from tests.support.life_cycles import ARTEMIS, JAVA, manage, weigh
from tests.support.replica import Replica, frozen_bytes, instance

EARLIER = formats.FORGETTING - 1


def key(service_id="orders", name="next"):
    return GroupKey(service_id, "lab", "z1", name)


def write(replica, *edits, by=ARTEMIS):
    assert isinstance(replica.propose(manage(*edits, by=by)), Managed)


def stored(replica):
    """The services that have groups, and those that have rules."""
    routing = replica.registry.traffic.routing
    return [each.service_id for each in routing.groups], [each.service_id for each in routing.rules]


def delete_own_rule(replica, service_id):
    write(replica, *weigh(key(service_id), 1))
    write(replica, DeleteRule(service_id, "canary"))


def delete_rows_of_java(replica, service_id):
    group = key(service_id)
    rows = (
        PutGroup(group, "1", "x" * 200, ACTIVE),
        PutRule(service_id, "r", None, ACTIVE, WEIGHTED),
        PutLink("r", group, 1),
    )
    write(replica, *rows, by=JAVA)
    write(replica, DeleteGroup(group), DeleteRule(service_id, "r"), by=JAVA)


def upgrade(replica):
    replica.log_format = formats.FORGETTING
    replica.step(replica.clock_ms)
    while replica.registry.unfinished:
        assert snapshot.decode(frozen_bytes(replica.registry)) == replica.registry
        replica.step(replica.clock_ms)


@pytest.mark.parametrize("ending", [End(key().target), None])
def test_a_group_is_forgotten_with_its_last_pull_out_and_its_id_is_not_used_again(ending):
    replica = Replica()
    replica.register(instance(group_id="next", zone_id="z1"))
    groups, ids = replica.registry.traffic.routing.groups, []
    for _ in range(2):
        write(replica, PutGroup(key(), "", None, ACTIVE, create_only=True), Begin(key().target, "pull-out", 1_000))
        ids.append(groups[key()].id)
        assert not replica.registry.service("orders").records
        write(replica, ending) if ending else replica.step(replica.clock_ms + 1_000)
        assert (len(groups), len(replica.registry.service("orders").records)) == (0, 1)
        assert not replica.registry.service("orders").routed
    assert ids == [1, 2]


@pytest.mark.parametrize(
    "reference",
    [
        (Begin(key().target, "pull-out"),),
        (PutTags(key(), {"a": "b"}),),
        (PutMembers(key(), ("i1",)),),
        (PutGroup(key(), "app", None, ACTIVE),),
        weigh(key(), 0, "other"),
        (*weigh(key(), 0, "other"), DeleteRule("orders", "other")),
    ],
)
def test_a_group_stays_while_anything_refers_to_it(reference):
    replica = Replica()
    write(replica, *weigh(key(), 1), *weigh(key(name="unused"), 1))
    write(replica, *reference)
    write(replica, DeleteLink("canary", key()), DeleteLink("canary", key(name="unused")))
    assert list(replica.registry.traffic.routing.groups) == [key()]


def test_only_the_latest_deleted_rules_stay_with_their_empty_services(monkeypatch):
    monkeypatch.setattr(retention, "EXPENDABLE_BYTES_MAX", 3 * retention.SERVICE_BYTES + 500)
    replica = Replica()
    replica.register(instance("s0"))
    for number in range(10):
        delete_own_rule(replica, f"s{number}")
    write(replica, *weigh(key("s7"), 1))
    for number in range(10, 12):
        delete_own_rule(replica, f"s{number}")
    kept = ["s7", "s9", "s10", "s11"]
    assert stored(replica) == (kept, kept)
    assert {view.service_id for view in replica.registry.frozen_services()} == {"s0", *kept}


def test_an_upgrade_forgets_only_what_artemis_has_left(monkeypatch):
    monkeypatch.setattr(retention, "EXPENDABLE_BYTES_MAX", 0)
    monkeypatch.setattr(retention, "REVIEWED_ROWS_MAX", 5)
    replica = Replica(log_format=EARLIER)
    of_java = [f"java-{number}" for number in range(10)]
    for number, service_id in enumerate(of_java):
        delete_own_rule(replica, f"deleted-{number}")
        write(replica, PutGroup(key(f"returned-{number}"), "", None, ACTIVE))
        delete_rows_of_java(replica, service_id)
    assert len(stored(replica)[0]) == 30
    monkeypatch.setattr(part, "SIZE_BYTES_MAX", 1_000)  # even a full management plane is no reason
    upgrade(replica)
    assert stored(replica) == (of_java, of_java)
    assert {view.service_id for view in replica.registry.frozen_services()} == set(of_java)


@pytest.mark.parametrize("log_format", [EARLIER, formats.FORGETTING])
def test_deleted_rows_of_java_make_room_for_a_drain_in_the_order_of_their_ids(monkeypatch, log_format):
    replica = Replica(log_format=log_format)
    names = [f"s{number}" for number in range(10)]
    for service_id in names:
        delete_rows_of_java(replica, service_id)
    monkeypatch.setattr(part, "SIZE_BYTES_MAX", replica.registry.traffic.size_bytes)
    write(replica, End(Target("server", "lab", name="absent")))
    assert stored(replica) == (names, names)

    outcome = replica.propose(manage(Begin(Target("server", "lab", name="x" * 400), "pull-out")))
    assert isinstance(outcome, Refused if log_format == EARLIER else Managed)
    if log_format != EARLIER:
        assert stored(replica) == (names[2:], names[2:])
        write(replica, PutGroup(key("s0"), "1", None, ACTIVE), by=JAVA)
        assert replica.registry.traffic.routing.groups[key("s0")].id == 11


def test_a_write_that_is_refused_anyway_drops_nothing(monkeypatch):
    replica = Replica()
    delete_rows_of_java(replica, "old")
    monkeypatch.setattr(part, "SIZE_BYTES_MAX", 1_000)
    assert isinstance(replica.propose(manage(Begin(Target("server", "lab", name="x" * 1_000), "out"))), Refused)
    assert stored(replica) == (["old"], ["old"])


@pytest.mark.ci_sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_forgetting_changes_nothing_that_is_in_use_and_survives_a_snapshot(seed, monkeypatch):
    monkeypatch.setattr(retention, "EXPENDABLE_BYTES_MAX", 2_500)
    monkeypatch.setattr(retention, "REVIEWED_ROWS_MAX", 2)
    monkeypatch.setattr(part, "SIZE_BYTES_MAX", 6_000)
    rng, replica, restarted = Random(seed), Replica(log_format=EARLIER), Replica(log_format=EARLIER)
    for step in range(300):
        group, rule = key(f"s{rng.randrange(8)}", rng.choice("abc")), rng.choice(("canary", "r"))
        edits, by = rng.choice(
            [
                (weigh(group, 1, rule), ARTEMIS),
                ((DeleteRule(group.service_id, rule),), rng.choice((ARTEMIS, JAVA))),
                ((DeleteLink(rule, group),), ARTEMIS),
                ((PutGroup(group, "", None, ACTIVE, create_only=True), Begin(group.target, "out")), ARTEMIS),
                ((End(group.target),), ARTEMIS),
                ((PutGroup(group, "1", "x" * 600, ACTIVE),), JAVA),
                ((DeleteGroup(group),), JAVA),
            ]
        )
        routing, size = replica.registry.traffic.routing, replica.registry.traffic.size_bytes
        live_rules = {name for name, row in routing.rules.items() if not row.deleted}
        live_groups = {name for name, row in routing.groups.items() if not row.deleted and row.app_id}
        for each in replica, restarted:
            each.log_format = EARLIER if step < 60 else formats.FORGETTING
            each.propose(manage(*edits, by=by))
        restarted.registry = snapshot.decode(frozen_bytes(restarted.registry))

        assert frozen_bytes(restarted.registry) == frozen_bytes(replica.registry)
        assert restarted.registry.state_digest() == replica.registry.state_digest()
        assert live_rules - routing.rules.keys() <= {(group.service_id, rule)}
        assert live_groups - routing.groups.keys() <= {group}
        assert all(link.group in routing.groups for row in routing.rules.values() for link in row.links)
        management = replica.registry.traffic
        if management.size_bytes > max(size, part.SIZE_BYTES_MAX):  # a row that is created again returns whole
            assert management.size_bytes == management.used_bytes
