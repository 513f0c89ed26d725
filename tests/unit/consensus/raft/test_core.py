"""What a follower takes into its log, acknowledges and applies: the guards around PySyncObj, each against the schedule
that breaks the bare library."""

from __future__ import annotations

import pytest

from artemis.consensus.messages import AppendEntries, AppendReply, Heartbeat, TermHint
from artemis.consensus.raft.append_check import SafetyViolation
from artemis.consensus.raft.core import APPLY_ENTRY_BYTES, NO_OP
from artemis.consensus.settings import Limits
from tests.support.member import NO_PROOF, Member


def test_a_shorter_resend_does_not_remove_what_was_acknowledged() -> None:
    """Hazard C: 7 and 8 are acknowledged when 4..6 arrive again; the library would end the log at 6."""
    member = Member()
    member.follow(1, (1, 0), [(i, 1) for i in range(2, 9)])
    assert member.last_reply() == (1, 9, True, False)
    member.follow(1, (3, 1), [(4, 1), (5, 1), (6, 1)])
    assert member.journal.last_index == 8
    assert member.last_reply() == (1, 7, True, False), "only what this message verified"


@pytest.mark.parametrize(("work", "expected"), [(0, [3, 3, 3, 1]), (1_000, [1] * 10)])
def test_what_is_committed_is_applied_in_slices_and_in_order(work: int, expected: list[int]) -> None:
    """A node that applied a long log in one turn would hear nobody meanwhile."""
    member = Member(limits=Limits(apply_bytes=3 * APPLY_ENTRY_BYTES))
    member.follow(1, (1, 0), [(i, 1) for i in range(2, 12)], commit=11)
    member.work, slices = work, []
    while member.core.behind:
        before = len(member.applied)
        member.core.tick()
        slices.append(len(member.applied) - before)
    assert [index for index, _ in member.applied] == list(range(2, 12))
    assert slices == expected
    assert member.core.applied_index == member.core.commit_index == 11


def test_only_the_conflicting_suffix_is_replaced() -> None:
    member = Member()
    member.follow(1, (1, 0), [(2, 1), (3, 1), (4, 1)])
    member.follow(2, (1, 0), [(2, 1), (3, 2)])
    assert member.log() == [(1, 0), (2, 1), (3, 2)]
    assert member.last_reply() == (2, 4, True, False)


def test_a_heartbeat_in_front_of_a_divergent_tail_verifies_only_up_to_its_anchor() -> None:
    """If the follower acknowledged its whole log, the leader would count divergent entries as replicated."""
    member = Member()
    member.follow(1, (1, 0), [(2, 1), (3, 1), (4, 1)])
    member.follow(2, (2, 1), [], commit=9)
    assert member.last_reply() == (2, 3, True, False)
    assert member.core.commit_index == 2, "hazard A: the commit index stays within what was verified"
    member.core.tick()
    assert [index for index, _ in member.applied] == [2]


def test_a_message_that_verifies_nothing_moves_no_commit_index() -> None:
    """Hazard A: the library adopts the leader's commit index from snapshot messages."""
    member = Member()
    member.follow(1, (1, 0), [(2, 1), (3, 1)])
    member.core.follower.on_heartbeat("n2", Heartbeat(2, NO_PROOF))
    assert member.core.commit_index == 1
    assert member.core.term == 2


def test_a_committed_entry_is_never_replaced() -> None:
    member = Member()
    member.follow(1, (1, 0), [(2, 1), (3, 1)], commit=3)
    with pytest.raises(SafetyViolation, match="committed entry 3"):
        member.follow(2, (2, 1), [(3, 2)])
    with pytest.raises(SafetyViolation, match="committed entry 3"):
        member.follow(2, (3, 2), [])


def test_a_divergent_tail_is_left_behind_in_one_step() -> None:
    """Hazard N5: the library unwinds one entry per heartbeat."""
    member = Member()
    member.follow(1, (1, 0), [(2, 1)])
    member.follow(3, (2, 1), [(i, 3) for i in range(3, 300)])
    member.follow(4, (299, 4), [])
    assert member.last_reply() == (4, 3, False, True)


def test_a_gap_is_answered_with_the_own_end() -> None:
    member = Member()
    member.follow(1, (7, 1), [(8, 1)])
    assert member.last_reply() == (1, 2, False, True)


def test_entries_below_the_first_kept_one_are_known_to_match() -> None:
    member = Member()
    member.follow(1, (1, 0), [(i, 1) for i in range(2, 9)], commit=8)
    member.core.tick()
    member.core.drop_prefix(5)
    member.follow(2, (2, 1), [(3, 1), (4, 1)])
    assert member.last_reply() == (2, 6, True, False)
    member.follow(2, (3, 1), [(4, 1), (5, 1), (6, 1)])
    assert member.last_reply() == (2, 7, True, False)
    assert member.log() == [(i, 1) for i in range(5, 9)]


def test_nothing_is_acknowledged_before_it_is_on_disk() -> None:
    member = Member()
    member.follow(1, (1, 0), [(2, 1)])
    assert not any(isinstance(message, AppendReply) for _, message in member.take_sent())
    assert member.last_reply() == (1, 3, True, False)


def test_a_deposed_leader_is_told_the_term() -> None:
    """Hazard G3: the library drops its messages without a word."""
    member = Member()
    member.follow(5, (1, 0), [])
    member.core.follower.on_append_entries("n3", AppendEntries(4, 1, 1, 0, (), NO_PROOF))
    assert ("n3", TermHint(5)) in member.take_sent()
    assert member.core.leader_id == "n2"


def test_entries_out_of_order_stop_the_node() -> None:
    with pytest.raises(SafetyViolation, match="out of order"):
        Member().follow(1, (1, 0), [(2, 1), (4, 1)])


def test_foreign_command_types_stop_the_node() -> None:
    """Hazards I5, K: the library unpickles them, and changes the membership although that is switched off."""
    member = Member()
    member.core.follower.on_append_entries("n2", AppendEntries(1, 2, 1, 0, ((b"\x02x", 2, 1),), NO_PROOF))
    with pytest.raises(SafetyViolation, match="foreign command type 02"):
        member.core.tick()


def test_a_no_op_is_applied_as_nothing() -> None:
    member = Member()
    member.core.follower.on_append_entries("n2", AppendEntries(1, 2, 1, 0, ((NO_OP, 2, 1),), NO_PROOF))
    member.core.tick()
    assert member.applied == [(2, b"")]
