"""Who votes for whom, who leads and until when: the guards of ``consensus/raft/elections.py``."""

from __future__ import annotations

import pytest

from artemis.consensus.messages import PreVoteGranted, PreVoteRequest, TermHint, VoteGranted, VoteRequest
from artemis.consensus.settings import Timing
from tests.support.member import Member


def test_a_vote_leaves_only_when_it_is_on_disk_and_only_once_per_term() -> None:
    member = Member()
    member.time += 5
    member.core.elections.on_vote_request("n2", VoteRequest(3, 1, 0, False))
    assert member.take_sent() == []
    member.sync()
    assert member.take_sent() == [("n2", VoteGranted(3))]
    member.core.elections.on_vote_request("n3", VoteRequest(3, 9, 2, False))
    member.sync()
    assert member.take_sent() == []


def test_who_hears_a_leader_neither_votes_nor_takes_over_the_term() -> None:
    """Hazard G2: else every node that comes back with a high term deposes a healthy leader."""
    member = Member()
    member.follow(1, (1, 0), [])
    member.take_sent()
    member.core.elections.on_vote_request("n3", VoteRequest(7, 9, 7, False))
    member.core.elections.on_prevote_request("n3", PreVoteRequest(7, 9, 7, 1))
    assert member.core.term == 1
    assert member.take_sent() == []


def test_a_prevote_is_granted_to_an_up_to_date_log_once_the_leader_is_silent() -> None:
    member = Member()
    member.follow(2, (1, 0), [(2, 2)])
    member.sync()
    member.time += 1
    member.core.elections.on_prevote_request("n3", PreVoteRequest(2, 1, 0, 1))
    assert not any(isinstance(message, PreVoteGranted) for _, message in member.take_sent())
    member.core.elections.on_prevote_request("n3", PreVoteRequest(2, 2, 2, 5))
    assert ("n3", PreVoteGranted(2, 5)) in member.take_sent()
    member.core.elections.on_prevote_request("n3", PreVoteRequest(1, 9, 9, 6))
    assert ("n3", TermHint(2)) in member.take_sent()


def test_no_campaign_without_a_majority_of_prevotes() -> None:
    member = Member()
    for _ in range(50):
        member.time += 0.5
        member.core.tick()
    assert member.core.term == 0
    assert all(isinstance(message, PreVoteRequest) for _, message in member.take_sent())


@pytest.mark.parametrize(("hears_a_leader", "role"), [(False, "candidate"), (True, "follower")])
def test_a_late_grant_counts_unless_a_leader_was_heard_meanwhile(hears_a_leader: bool, role: str) -> None:
    member = Member()
    member.time += 5
    member.core.tick()
    if hears_a_leader:
        member.core.elections.on_leader_contact()
    member.time += 5
    member.core.tick()
    requests = [message for _, message in member.take_sent() if isinstance(message, PreVoteRequest)]
    member.core.elections.on_prevote_granted("n2", PreVoteGranted(0, requests[0].round))
    member.core.tick()
    assert member.role() == role


def test_a_grant_that_its_voter_has_stopped_repeating_counts_for_nothing() -> None:
    member = Member(("n1", "n2", "n3", "n4", "n5"))
    for voter in ("n2", "n3"):
        member.time += 5
        member.core.tick()
        member.core.elections.on_prevote_granted(voter, PreVoteGranted(0, 1))
    member.core.tick()
    assert member.role() == "follower"
    member.core.elections.on_prevote_granted("n2", PreVoteGranted(0, 1))
    member.core.tick()
    assert member.role() == "candidate"


def test_one_voter_heard_twice_does_not_elect() -> None:
    """Hazard J2: the library counts answers, not voters."""
    member = Member(("n1", "n2", "n3", "n4", "n5"))
    member.time += 5
    member.core.tick()
    request = next(m for _, m in member.take_sent() if isinstance(m, PreVoteRequest))
    for peer in ("n2", "n3"):
        member.core.elections.on_prevote_granted(peer, PreVoteGranted(request.term, request.round))
    member.core.tick()
    for _ in range(3):
        member.core.elections.on_vote_granted("n2", VoteGranted(1))
    assert member.role() == "candidate"
    member.core.elections.on_vote_granted("n3", VoteGranted(1))
    assert member.role() == "leader"


def test_a_candidacy_leaves_only_when_the_own_vote_is_on_disk() -> None:
    member = Member()
    member.time += 5
    member.core.tick()
    request = next(m for _, m in member.take_sent() if isinstance(m, PreVoteRequest))
    member.core.elections.on_prevote_granted("n2", PreVoteGranted(request.term, request.round))
    member.core.tick()
    assert member.role() == "candidate"
    assert member.take_sent() == []
    member.sync()
    assert [message for _, message in member.take_sent()] == [VoteRequest(1, 1, 0, False)] * 2


def test_a_leader_that_hands_over_is_succeeded_although_it_is_heard() -> None:
    member = Member()
    member.follow(1, (1, 0), [])
    member.core.elections.on_timeout_now("n3", 1)
    member.core.tick()
    assert member.role() == "follower", "only the leader can hand over"
    member.core.elections.on_timeout_now("n2", 1)
    member.core.tick()
    member.sync()
    assert ("n3", VoteRequest(2, 1, 0, True)) in member.take_sent()
    voter = Member()
    voter.follow(1, (1, 0), [])
    voter.take_sent()
    voter.core.elections.on_vote_request("n3", VoteRequest(2, 1, 0, True))
    voter.sync()
    assert ("n3", VoteGranted(2)) in voter.take_sent()


def test_a_leader_without_a_majority_steps_down_within_an_election_timeout() -> None:
    """Hazard G1: the library's default is 30 s."""
    member = Member()
    member.lead()
    member.time += Timing().election_timeout_ms_min / 1000 + 0.01
    member.core.tick()
    assert member.role() == "follower"
    assert member.core.leader_id is None


def test_a_higher_term_ends_a_leadership() -> None:
    member = Member()
    term = member.lead()
    member.core.elections.on_term_hint(term)
    assert member.role() == "leader"
    member.core.elections.on_term_hint(term + 3)
    assert member.role() == "follower"
    assert member.core.term == term + 3


def test_a_lone_member_elects_itself() -> None:
    member = Member(("n1",))
    member.core.elections.campaign_now()
    member.core.tick()
    assert member.role() == "leader"
