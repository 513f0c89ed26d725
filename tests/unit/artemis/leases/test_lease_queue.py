"""The queue of lease times against a sorted list, also while it is being cleared."""

from __future__ import annotations

import random

import pytest

from artemis.leases.queues import LeaseLists, LeaseQueue


def queue_of(*times: tuple[int, int]) -> LeaseQueue:
    """A queue with these pairs of milliseconds and lease id."""
    queue = LeaseQueue()
    for time_ms, lease_id in times:
        queue.push(time_ms, lease_id)
    return queue


def drained(queue: LeaseQueue, clock_ms: int = 2**80) -> list[tuple[int, int]]:
    found: list[tuple[int, int]] = []
    while (first := queue.first(clock_ms)) is not None:
        found.append(first)
        queue.pop()
    return found


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(20))
def test_clearing_keeps_every_lease_there_is_and_its_order(seed: int) -> None:
    rng = random.Random(seed)
    queue, leases = LeaseQueue(), dict[int, int]()
    longest, cleared = 0, False
    for number in range(8_000):
        leases[number] = time_ms = rng.randrange(1_000_000)
        queue.push(time_ms, number)
        if len(leases) > 300:
            del leases[number if rng.random() < 0.5 else next(iter(leases))]
            before = len(queue)
            queue.compact(lambda _time_ms, lease_id: lease_id in leases, len(leases))
            cleared = cleared or len(queue) < before
        if rng.random() < 0.3:
            # As the lease table does it: a time that comes up is dropped, or put off to the deadline of its lease.
            first = queue.first(rng.randrange(1_000_000))
            if first is not None and first[1] in leases:
                assert first[0] <= leases[first[1]]
                leases[first[1]] += rng.randrange(1_000)
                queue.pop()
                queue.push(leases[first[1]], first[1])
            elif first is not None:
                queue.pop()
        longest = max(longest, len(queue))
    assert cleared
    assert longest < 3 * 301 + 2_000
    found = [(time_ms, lease_id) for time_ms, lease_id in drained(queue) if lease_id in leases]
    assert found == sorted((time_ms, lease_id) for lease_id, time_ms in leases.items())


def test_a_lease_that_goes_pays_for_a_few_others_and_not_for_all() -> None:
    queue = queue_of(*((lease_id, lease_id) for lease_id in range(10_000)))
    looked = [0]

    def gone(_time_ms: int, _lease_id: int) -> bool:
        looked[-1] += 1
        return False

    for _ in range(3_000):
        looked.append(0)
        queue.compact(gone, 0)
    assert max(looked) == 4
    assert sum(looked) == 10_000
    assert len(queue) == 0


def test_a_long_list_is_cleared_a_little_at_a_time() -> None:
    lists, living = LeaseLists(), set(range(0, 20_000, 7))
    for lease_id in range(20_000):
        lists.add(1, lease_id)
    for _ in range(2_000):
        before = len(lists)
        lists.compact(living)
        assert before - len(lists) <= 16
    assert sorted(lists.get(1)) == sorted(living)
