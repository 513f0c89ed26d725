"""What a leader counts and what it sends: the guards of ``consensus/raft/replication.py``."""

from __future__ import annotations

import pytest

from artemis.consensus.messages import AppendEntries, Heartbeat
from artemis.consensus.raft.append_check import SafetyViolation
from artemis.consensus.settings import Limits
from tests.support.member import Member, reply


def test_a_leader_counts_an_acknowledgement_only_up_to_its_own_disk() -> None:
    member = Member()
    term = member.lead()
    index = member.core.append(b"x")
    member.core.replication.on_append_reply("n2", reply(term, index + 1, True, False))
    member.core.tick()
    assert member.core.commit_index == 1, "the leader's copy is not on disk yet, so only one copy is"
    member.sync()
    member.core.tick()
    assert member.core.commit_index == index
    assert member.applied[-1] == (index, b"x")


def test_an_acknowledgement_of_another_term_is_dropped() -> None:
    """Hazard B: one of an earlier leadership of the same node raised the match index."""
    member = Member()
    term = member.lead()
    index = member.core.append(b"x")
    member.sync()
    member.core.replication.on_append_reply("n2", reply(term - 1, index + 1, True, False))
    member.core.replication.on_append_reply("n3", reply(term + 1, index + 1, True, False))
    member.core.tick()
    assert member.core.commit_index == 1


def test_an_acknowledgement_beyond_the_own_log_stops_the_node() -> None:
    member = Member()
    term = member.lead()
    with pytest.raises(SafetyViolation, match="this log ends at 2"):
        member.core.replication.on_append_reply("n2", reply(term, 9, True, False))


def test_the_lowest_of_several_resets_wins_and_never_below_the_match() -> None:
    """Hazard N7: with batches in flight the answers are 5, 6, 6; the last alone would never find the fork."""
    member = Member()
    term = member.lead()
    for _ in range(6):
        member.core.append(b"x")
    member.sync()
    member.core.replication.on_append_reply("n2", reply(term, 4, True, False))
    member.core.replication.broadcast()
    member.take_sent()
    for reset in (5, 6, 6):
        member.core.replication.on_append_reply("n2", reply(term, reset, False, True))
    member.core.replication.broadcast()
    (append,) = [m for peer, m in member.take_sent() if peer == "n2" and isinstance(m, AppendEntries) and m.entries]
    assert append.prev_index == 4
    member.core.replication.on_append_reply("n2", reply(term, 1, False, True))
    member.core.replication.broadcast()
    (append,) = [m for peer, m in member.take_sent() if peer == "n2" and isinstance(m, AppendEntries) and m.entries]
    assert append.prev_index == 3, "entry 3 is known to match"


def test_an_acknowledgement_does_not_send_again_what_is_on_its_way() -> None:
    """Hazard C, part i: the library sets the next index back to the acknowledged one."""
    member = Member()
    term = member.lead()
    for _ in range(4):
        member.core.append(b"x")
    member.core.replication.broadcast()
    member.sync()
    member.take_sent()
    member.core.replication.on_append_reply("n2", reply(term, 4, True, False))
    member.core.replication.broadcast()
    assert not any(m.entries for peer, m in member.take_sent() if peer == "n2" and isinstance(m, AppendEntries))


def test_a_closed_window_asks_where_the_follower_is_and_goes_on_from_the_gap() -> None:
    member = Member(limits=Limits(append_window_bytes=10))
    term = member.lead()
    first = member.core.append(b"a" * 20)
    member.core.replication.broadcast()
    second = member.core.append(b"b" * 20)
    member.sync()
    member.take_sent()
    member.time += 1
    member.core.replication.broadcast()
    (question,) = [m for peer, m in member.take_sent() if peer == "n2" and isinstance(m, AppendEntries)]
    assert (question.prev_index, question.entries, question.quiet) == (first, (), False)
    member.core.replication.on_append_reply("n2", reply(term, first + 1, True, False))
    member.core.replication.broadcast()
    appends = [m for peer, m in member.take_sent() if peer == "n2" and isinstance(m, AppendEntries)]
    assert [entry[1] for append in appends for entry in append.entries] == [second]


def test_a_window_whose_answers_are_lost_opens_again() -> None:
    """Acknowledgements travel on the follower's connection, which can break without the leader noticing.

    The send window must not stay closed for ever then (simulator schedule: lost-answers-keep-a-window-closed.json).
    """
    member = Member(limits=Limits(append_window_bytes=10))
    term = member.lead()
    first = member.core.append(b"a" * 20)
    member.core.replication.broadcast()
    member.core.append(b"b" * 20)
    member.sync()
    member.take_sent()
    # The follower has rejected the batch, but its response was lost. It repeats the rejection when the leader probes.
    member.time += 1
    member.core.replication.broadcast()
    assert any(isinstance(m, AppendEntries) for peer, m in member.take_sent() if peer == "n2")
    member.core.replication.on_append_reply("n2", reply(term, first - 1, False, True))
    member.core.replication.broadcast()
    appends = [m for peer, m in member.take_sent() if peer == "n2" and isinstance(m, AppendEntries)]
    assert [entry[1] for append in appends for entry in append.entries][:2] == [first - 1, first]


def test_a_follower_far_behind_gets_heartbeats_while_it_is_fed_a_snapshot() -> None:
    member = Member()
    term = member.lead_with_n3_far_behind()
    member.take_sent()
    member.time += 0.2
    member.core.replication.broadcast()
    assert member.snapshots_for == ["n3"]
    member.core.replication.in_snapshot.add("n3")
    member.time += 0.2
    member.take_sent()
    member.core.replication.broadcast()
    assert [type(message) for peer, message in member.take_sent() if peer == "n3"] == [Heartbeat]
    member.core.replication.on_append_reply("n3", reply(term, 2, False, True))
    member.core.replication.on_snapshot_installed("n3", 9)
    assert member.core.match_index("n3") == 9
