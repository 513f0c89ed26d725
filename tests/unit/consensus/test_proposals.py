"""Order and exactly-once on the origin's and the leader's side (``artemis.consensus.proposals``)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from artemis.catalog.commands import Unregister
from artemis.commands import decode_entry
from artemis.consensus.applied_state import AppliedState
from artemis.consensus.deadline import Deadline
from artemis.consensus.proposals import GATHER_STEPS, PendingProposals, ProposalBatcher
from artemis.consensus.settings import Limits
from artemis.deduplication import RequestId
from artemis.errors import ArtemisError, InvalidInput, Unavailable
from artemis.model import InstanceKey
from artemis.outcomes import Outcome, Unregistered
from artemis.part import Command
from artemis.registry import Registry

COMMAND: Command = Unregister((InstanceKey("r", "s", "i"),))
OUTCOME = Unregistered(7, (True,))
Results = list[Outcome | ArtemisError]


def session(limits: Limits | None = None) -> PendingProposals:
    return PendingProposals("n1", 5, AppliedState(Registry(), 0.0), limits or Limits())


def propose(
    target: PendingProposals, results: Results, deadline: float = 10.0, request: RequestId | None = None
) -> None:
    sink: Callable[[Outcome | ArtemisError], None] = results.append
    target.add(COMMAND, request, 1000, Deadline(deadline), sink)


def sequence(batch: list[tuple[int, bytes]]) -> list[int]:
    return [seq for seq, _ in batch]


def test_a_new_target_gets_everything_unfinished_oldest_first() -> None:
    mine, results = session(), list[Outcome | ArtemisError]()
    for _ in range(3):
        propose(mine, results)
    assert sequence(mine.take_unsent((1, "n2", 1, 0), 0.5)) == [1, 2, 3]
    assert mine.take_unsent((1, "n2", 1, 0), 0.5) == []
    propose(mine, results)
    assert sequence(mine.take_unsent((1, "n2", 1, 0), 0.5)) == [4]
    mine.resolve(1, OUTCOME)
    assert sequence(mine.take_unsent((1, "n2", 2, 0), 0.5)) == [2, 3, 4], "a new link"
    assert sequence(mine.take_unsent((2, "n2", 2, 0), 0.5)) == [2, 3, 4], "a new term of the same leader"
    assert sequence(mine.take_unsent((2, "n2", 2, 1), 0.5)) == [2, 3, 4], "a stall of the leader"


def test_an_outcome_resolves_once_and_lower_open_numbers_are_definitely_void() -> None:
    mine, results = session(), list[Outcome | ArtemisError]()
    for _ in range(3):
        propose(mine, results)
    mine.resolve(2, OUTCOME)
    mine.resolve(2, OUTCOME)
    assert isinstance(results[0], Unavailable)
    assert results[0].definite
    assert results[1:] == [OUTCOME]
    assert len(mine) == 1


def test_what_never_left_is_definite_and_what_left_is_not() -> None:
    mine, results = session(), list[Outcome | ArtemisError]()
    propose(mine, results, deadline=1.0)
    mine.take_unsent((1, "n2", 1, 0), 0.5)
    propose(mine, results, deadline=1.0)
    propose(mine, results, deadline=2.0)
    mine.expire(0.9)
    assert results == []
    mine.expire(1.0)
    assert [isinstance(r, Unavailable) and r.definite for r in results] == [False, True]
    assert sequence(mine.take_unsent((1, "n3", 2, 0), 1.0)) == [3], "an abandoned proposal is not sent again"
    mine.expire(2.0)
    assert isinstance(results[2], Unavailable)
    assert not results[2].definite


def test_what_is_overdue_after_a_stall_stays_here_and_has_certainly_no_effect() -> None:
    mine, results = session(), list[Outcome | ArtemisError]()
    propose(mine, results, deadline=1.0)
    propose(mine, results, deadline=30.0)
    assert sequence(mine.take_unsent((1, "n2", 1, 0), 20.0)) == [2]
    mine.expire(20.0)
    assert [isinstance(r, Unavailable) and r.definite for r in results] == [True]


def test_a_snapshot_past_open_proposals_leaves_their_outcome_unknown() -> None:
    mine, results = session(), list[Outcome | ArtemisError]()
    for _ in range(3):
        propose(mine, results)
    mine.take_unsent((1, "n2", 1, 0), 0.5)
    mine.resolve_skipped(2)
    assert [isinstance(r, Unavailable) and r.definite for r in results] == [False, False]
    assert len(mine) == 1


def test_a_full_session_refuses_without_taking() -> None:
    mine, results = session(Limits(pending_proposals=1)), list[Outcome | ArtemisError]()
    propose(mine, results)
    with pytest.raises(Unavailable, match="too many writes") as refused:
        propose(mine, results)
    assert refused.value.definite
    assert len(mine) == 1


def test_a_command_beyond_the_bound_is_refused_by_name() -> None:
    mine, results = session(Limits(command_bytes_max=10)), list[Outcome | ArtemisError]()
    with pytest.raises(InvalidInput, match="at most 10"):
        propose(mine, results)
    propose_next = session()
    propose(propose_next, results)
    assert propose_next.take_unsent((1, "n1", 0, 0), 0.5)[0][0] == 1


def test_the_orderer_drops_copies_and_keeps_order_per_origin() -> None:
    batcher = ProposalBatcher(Limits())
    mine, results = session(), list[Outcome | ArtemisError]()
    for _ in range(3):
        propose(mine, results)
    batch = mine.take_unsent((1, "n1", 0, 0), 0.5)
    batcher.add("n1", 5, batch[:2])
    batcher.add("n1", 5, batch)
    entry = decode_entry(batcher.next_entry(17))
    assert entry.clock_ms == 17
    assert [proposal.seq for proposal in entry.proposals] == [1, 2, 3]
    assert len(batcher) == 0


def test_entries_close_at_their_bounds_and_a_large_proposal_fits_alone() -> None:
    batcher = ProposalBatcher(Limits(entry_bytes=100, entry_proposals=3))
    batcher.add("n1", 1, [(1, b"\x90" * 60), (2, b"\x90" * 60), (3, b"\x90" * 500)])
    sizes = []
    while len(batcher):
        sizes.append(len(batcher.next_entry(0)))
    assert [60 < size < 100 for size in sizes] == [True, True, False]
    assert sizes[2] > 500


def test_entries_are_counted_and_timed_until_they_are_applied() -> None:
    batcher = ProposalBatcher(Limits())
    batcher.on_appended(5, now=1.0)
    batcher.on_appended(6, now=1.5)
    assert batcher.in_flight == 2
    batcher.on_applied(5, now=2.0)
    assert batcher.in_flight == 1
    batcher.on_applied(9, now=2.0)
    assert batcher.in_flight == 0
    assert (sum(batcher.commits.counts), batcher.commits.seconds) == (2, 1.5)


def test_a_smaller_entry_waits_for_the_commit_of_a_larger_one() -> None:
    batcher = ProposalBatcher(Limits())
    batcher.add("n1", 1, [(1, b"\x90"), (2, b"\x90")])
    batcher.on_appended(5, now=1.0)
    batcher.next_entry(0)
    batcher.add("n1", 1, [(3, b"\x90")])
    assert not batcher.is_due()
    batcher.on_applied(5, now=1.0)
    assert batcher.is_due()
    batcher.on_appended(6, now=1.0)
    batcher.next_entry(0)
    batcher.add("n2", 1, [(1, b"\x90")])
    assert batcher.is_due(), "single writes do not wait for each other"


@pytest.mark.parametrize(("applied", "queued", "steps"), [(8, 1, GATHER_STEPS), (7, 1, 0), (8, 64, 0)])
def test_after_a_large_entry_a_short_queue_waits_a_few_steps_for_its_clients(applied, queued, steps) -> None:
    batcher = ProposalBatcher(Limits())
    batcher.add("n1", 1, [(seq + 1, b"\x90") for seq in range(applied)])
    batcher.on_appended(5, now=1.0)
    batcher.next_entry(0)
    batcher.on_applied(5, now=1.0)
    assert not batcher.gather(), "without proposals the leader does not spin"
    batcher.add("n2", 1, [(seq + 1, b"\x90") for seq in range(queued)])
    for _ in range(steps):
        assert (batcher.gather(), batcher.is_due()) == (True, False)
    assert (batcher.gather(), batcher.is_due()) == (False, True)


def test_a_proposal_past_its_deadline_is_not_sent_to_the_next_leader() -> None:
    mine, results = session(), list[Outcome | ArtemisError]()
    propose(mine, results, deadline=1.0)
    mine.take_unsent((1, "n2", 1, 0), 0.5)
    assert mine.take_unsent((2, "n3", 2, 0), 20.0) == []
    assert isinstance(results[0], Unavailable)
    assert not results[0].definite
