"""When a lease ends, and what that costs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest

from artemis.catalog.commands import Renew
from artemis.leases.table import DEADLINE_MS_MAX, LEASE_STAMP_ERROR_MS, HeldLeases, LeaseTable, LeaseTerm
from artemis.model import Record, key_of
from artemis.outcomes import Renewed
from tests.support.replica import Replica, instance, record, renew_keys

TTL_MS = 1_000


def start(table: LeaseTable, lease_id: int, ttl_ms: int, clock_ms: int = 0) -> Record:
    added = record(instance(instance_id=str(lease_id)), lease_id, ttl_ms, clock_ms)
    table.add(added)
    return added


def ids(records: Iterable[Record]) -> list[int]:
    return [each.lease_id for each in records]


def queue_length(table: LeaseTable) -> int:
    """Number of queued lease ids, including those of dropped leases."""
    return len(table._heap) + len(table._slots)


def test_a_renewal_under_an_old_stamp_is_not_cut_short() -> None:
    # The renewal began at true lease time 10150 while the step to 10000 was in flight, so its entry says 10000.
    replica = Replica()
    replica.step(9_500)
    (lease,) = replica.register(instance(), ttl_ms=TTL_MS)
    replica.step(10_000)
    replica.propose(Renew(lease_ids=(lease,)))
    replica.step(10_150 + TTL_MS - 1)
    assert replica.registry.find(key_of(instance())) is not None


def test_a_renewal_in_the_entry_that_reaches_the_deadline_wins() -> None:
    replica = Replica()
    (lease,) = replica.register(instance(), ttl_ms=TTL_MS)
    replica.clock_ms = TTL_MS + LEASE_STAMP_ERROR_MS
    assert replica.propose(Renew(lease_ids=(lease,))) == Renewed(revision=1)
    assert replica.registry.find(key_of(instance())) is not None
    assert replica.registry.revision == 1


def test_an_ended_lease_cannot_be_renewed() -> None:
    replica = Replica()
    (lease,) = replica.register(instance(), ttl_ms=TTL_MS)
    replica.step(TTL_MS + LEASE_STAMP_ERROR_MS)
    outcomes = replica.together(Renew(lease_ids=(lease,)), renew_keys(key_of(instance())))
    assert outcomes == [Renewed(revision=2, missing_leases=(0,)), Renewed(revision=2, missing_keys=(0,))]


def test_deadlines_stop_where_msgpack_does() -> None:
    table = LeaseTable()
    assert start(table, 1, 2**64 - 1, 2**64 - 1).deadline_ms == DEADLINE_MS_MAX


def test_a_step_pays_for_the_leases_whose_time_has_come_and_not_for_all() -> None:
    table = LeaseTable()
    for lease_id in range(1_000):
        start(table, lease_id, 1_000 * lease_id)
    table.by_id = counted = Counted(table.by_id)
    assert len(table.take_due(4_000 + LEASE_STAMP_ERROR_MS, 1_000)) == 5
    assert counted.reads <= 2 * 6
    counted.reads = 0
    assert table.take_due(4_000 + LEASE_STAMP_ERROR_MS, 1_000) == []
    assert counted.reads == 0


def test_a_renewal_does_not_touch_the_queue() -> None:
    table = LeaseTable()
    start(table, 1, 1_000)
    for clock_ms in range(500):
        assert table.renew(1, clock_ms)
    assert queue_length(table) == 1
    assert table.take_due(1_200, 10) == []
    assert queue_length(table) == 1
    assert ids(table.take_due(1_699, 10)) == [1]
    assert queue_length(table) == 0


@pytest.mark.slow
def test_registrations_without_end_do_not_grow_the_queue_without_end() -> None:
    table = LeaseTable()
    for lease_id in range(20_000):
        start(table, lease_id, 3_600_000)
        if lease_id:
            table.drop(lease_id - 1)
    assert len(table) == 1
    assert queue_length(table) < 2_000
    assert ids(table.take_due(2**62, 10)) == [19_999]


class Counted(dict[int, Any]):
    """Counts how often a lease is looked at."""

    reads = 0

    def get(self, key: int, default: Any = None) -> Any:
        self.reads += 1
        return super().get(key, default)


def test_the_term_of_a_lease_says_when_it_was_renewed_last() -> None:
    replica = Replica()
    replica.step(10_000)
    (lease,) = replica.register(instance(), ttl_ms=TTL_MS)
    assert replica.registry.lease(lease) == LeaseTerm(ttl_ms=TTL_MS, granted_ms=10_000, renewed_ms=10_000)
    replica.step(10_600)
    replica.propose(Renew(lease_ids=(lease,)))
    assert replica.registry.lease(lease) == LeaseTerm(ttl_ms=TTL_MS, granted_ms=10_000, renewed_ms=10_600)
    replica.step(10_600 + TTL_MS + LEASE_STAMP_ERROR_MS)
    assert replica.registry.lease(lease) is None


def test_leases_that_live_and_those_that_are_held_outlast_a_sweep_of_the_queue() -> None:
    table = LeaseTable()
    live = range(100_000, 100_050)
    for lease_id in live:
        start(table, lease_id, lease_id)
    table.renew(live[0], 70_000)
    start(table, 1, 1)
    (held,) = table.take_due(1 + LEASE_STAMP_ERROR_MS, 10)
    table.hold(held, 10**9)
    for lease_id in range(2, 5_000):
        start(table, lease_id, 3_600_000)
        table.drop(lease_id)
    assert queue_length(table) < 3_000
    due = ids(table.take_due(2**62, 10_000))
    assert due == [*live[1:], live[0]]
    assert list(table.held.due(2**62, 10)) == [1]


def test_a_held_lease_that_is_renewed_pays_for_a_few_others_and_not_for_all() -> None:
    held = HeldLeases()
    held.until_ms_by_id = until_ms = Counted()
    for lease_id in range(10_000):
        held.add(lease_id, "a", lease_id)
    reads = []
    for lease_id in range(10_000):
        until_ms.reads = 0
        held.discard(lease_id, "a")
        reads.append(until_ms.reads)
    assert max(reads) == 4
    assert held.due(2**62, 10) == []
