"""What a write costs does not grow with the registry. Counted, not timed: bytecodes executed and memory taken.

Bytecodes show loops in Python; memory shows copies and sorts that run in C, where no bytecode is seen.
"""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from itertools import pairwise

import pytest

from artemis.catalog.commands import Renew
from artemis.model import key_of
from artemis.traffic.edits import Begin, Edit, End, Manage, PutGroup, PutLink, PutLogical, PutRule, PutTags, ReleaseLink
from artemis.traffic.model import Author, GroupKey, Target
from artemis.traffic.operations import ENDS_MAX
from artemis.traffic.sweep import SEARCHED_MAX
from tests.support.replica import Replica, instance, register, renew_keys, unregister
from tests.support.work import bytecodes

SMALL, LARGE = 70, 7_100
"""Instances before the measured write. Neither is near a size at which a dict grows."""

Fill = Callable[[int], Replica]


def many_services(count: int) -> Replica:
    replica = Replica()
    replica.register(*(instance(f"s{number}") for number in range(count)))
    return replica


def one_service(count: int) -> Replica:
    replica = Replica()
    replica.register(*(instance("s0", f"i{number}") for number in range(count)))
    return replica


def write_new(replica: Replica) -> None:
    replica.propose(register(instance("s0", "new")))


def write_again(replica: Replica) -> None:
    replica.propose(register(instance("s0", "i1", port=9)))


def write_renewal(replica: Replica) -> None:
    replica.propose(Renew(lease_ids=(7,)))


def write_renewal_by_key(replica: Replica) -> None:
    replica.propose(renew_keys(key_of(instance("s0", "i1"))))


def write_removal(replica: Replica) -> None:
    replica.propose(unregister(instance("s0", "i1")))


def write_step(replica: Replica) -> None:
    replica.step(1)


WRITES = [write_new, write_again, write_renewal, write_renewal_by_key, write_removal, write_step]


def many_routed_services(count: int) -> Replica:
    """Each with a group, a rule, a logical instance and an operation."""
    replica = many_services(count)
    edits: list[Edit] = []
    for number in range(count):
        group = GroupKey(f"s{number}", "lab", "z1", "g")
        edits += [
            PutGroup(group, "1", None, "active"),
            PutRule(group.service_id, "r", None, "active", "weighted-round-robin"),
            PutLink("r", group, 5),
            PutLogical(instance(group.service_id, "logical"), None),
            Begin(Target("zone", "lab", group.service_id, "z2"), "pull-out"),
        ]
    changes_by_entry(replica, lambda: replica.propose(Manage(tuple(edits), Author())))
    return replica


GROUP = GroupKey("s7", "lab", "z1", "g")
EDITS: list[Edit] = [
    PutTags(GROUP, {"a": "b"}),
    ReleaseLink("r", GROUP),
    Begin(GROUP.target, "pull-out"),
    End(Target("zone", "lab", "s7", "z2"), "pull-out"),
]


def memory_bytes(action: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.sample(1)
@pytest.mark.parametrize("fill", [many_services, one_service])
@pytest.mark.parametrize("write", WRITES)
def test_a_write_costs_the_same_in_a_small_and_in_a_large_registry(
    write: Callable[[Replica], None], fill: Fill
) -> None:
    small, large = fill(SMALL), fill(LARGE)
    assert small.registry.instance_count * 100 < large.registry.instance_count
    executed = [bytecodes(lambda: write(replica)) for replica in (small, large)]  # noqa: B023
    assert 0 < 0.99 * executed[0] <= executed[1] <= executed[0], "a small registry may have to create an index bucket"


@pytest.mark.slow
@pytest.mark.parametrize("edit", EDITS, ids=lambda edit: type(edit).__name__)
def test_a_management_command_costs_the_same_beside_many_other_services(edit: Edit) -> None:
    command = Manage((edit,), Author())
    small, large = (many_routed_services(count) for count in (SMALL, 50 * SMALL))
    executed = [bytecodes(lambda: replica.propose(command)) for replica in (small, large)]  # noqa: B023
    assert executed[0] > 0
    assert executed[1] == executed[0]


@pytest.mark.sample(1)
@pytest.mark.parametrize("fill", [many_services, one_service])
@pytest.mark.parametrize("write", WRITES)
def test_a_write_copies_nothing_that_grows(write: Callable[[Replica], None], fill: Fill) -> None:
    replica = fill(LARGE)
    taken = memory_bytes(lambda: write(replica))
    # A list of 6000 references is 48 kB; a write needs its entry, its record and a change.
    assert 0 < taken < 20_000


def test_a_freeze_of_the_services_copies_no_instance() -> None:
    registry = one_service(LARGE).registry
    assert memory_bytes(registry.frozen_services) < 1_000
    assert bytecodes(registry.frozen_services) < 100


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES)
def test_a_write_after_a_freeze_copies_its_own_service_only(write: Callable[[Replica], None]) -> None:
    replica = many_services(LARGE)
    frozen = replica.registry.frozen_services()
    assert 0 < memory_bytes(lambda: write(replica)) < 20_000
    assert len(frozen) == LARGE


@pytest.mark.slow
def test_the_counters_see_a_loop_and_a_copy() -> None:
    replica = many_services(LARGE)
    loop = bytecodes(lambda: [view.revision for view in replica.registry.services()])
    copy = memory_bytes(lambda: list(replica.registry.services()))
    assert loop > LARGE
    assert copy > 20_000


def changes_by_entry(replica: Replica, begin: Callable[[], object]) -> list[int]:
    revisions = [replica.registry.revision]
    begin()
    while replica.registry.unfinished:
        revisions.append(replica.registry.revision)
        replica.entry()
    return [after - before for before, after in pairwise([*revisions, replica.registry.revision])]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["server", "zone", "group"])
@pytest.mark.parametrize(("services", "each", "weight"), [(1, 4_000, 1), (40, 100, 1), (1, 40, 100)])
def test_no_entry_takes_out_or_returns_more_than_its_share(kind: str, services: int, each: int, weight: int) -> None:
    replica, groups = Replica(), [GroupKey(f"s{number}", "lab", "z", "default") for number in range(services)]
    orders = []
    for group in groups:
        one = instance(group.service_id, ip="a", zone_id="z", metadata={"a": "x" * 512 * (weight - 1)})
        replica.register(*(one.replace(instance_id=str(number)) for number in range(each)))
        targets = Target("server", "lab", name="a"), Target("zone", "lab", group.service_id, "z"), group.target
        (target,) = [target for target in targets if target.kind == kind]
        orders.append(Manage((PutGroup(group, "1", None, "active"), Begin(target, "out", 100)), Author()))
    for begin in (lambda: replica.together(*orders), lambda: replica.step(100)):
        changes = changes_by_entry(replica, begin)
        assert sum(changes) >= services * each
        assert (max(changes) - services) * weight <= 1.5 * SEARCHED_MAX
    assert sum(len(view.records) for view in replica.registry.services()) == services * each


def test_operations_that_end_together_take_several_entries() -> None:
    replica = many_services(3 * ENDS_MAX)
    keys = [view.records[0].key for view in replica.registry.services()]
    edits = [Begin(Target("instance", "lab", key.service_id, name=key.instance_id), "out", 100) for key in keys]
    replica.propose(Manage(tuple(edits), Author()))
    assert changes_by_entry(replica, lambda: replica.step(100)) == [ENDS_MAX] * 3
