"""Whom a node believes when digests of one entry differ."""

from __future__ import annotations

import pytest

from artemis.commands import LOG_FORMAT
from artemis.consensus.applied_state import AppliedState
from artemis.consensus.digests import (
    CHECKPOINTS_KEPT,
    IDLE_REPORT_S,
    MISMATCH_GRACE_S,
    SERVING_S,
    MemoryScrub,
    StateDigests,
)
from artemis.consensus.messages import Message, StateDigest
from artemis.consensus.settings import Limits
from artemis.model import encode_instance
from tests.support.replica import Replica, instance, register, unregister


class Node:
    """``digests`` of n1, whose peers are n2 and n3, and all that it told them."""

    def __init__(self, *peers: str) -> None:
        self.replica = Replica()
        self.state = AppliedState(self.replica.registry, 100.0)
        self.time = 100.0
        self.sent: list[tuple[str, Message]] = []
        self.quarantined: list[str] = []
        self.digests = StateDigests(
            "n1",
            peers or ("n2", "n3"),
            self.state,
            lambda: self.time,
            lambda peer, message: self.sent.append((peer, message)),
            Limits(reread_records_per_second=10_000),
            self.quarantined.append,
        )

    def checkpoint(self, steps: int = 1) -> StateDigest:
        """Advance the lease clock by ``steps`` seconds, and return the last digest message sent."""
        for _ in range(steps):
            self.time += 1
            self.replica.step(self.replica.clock_ms + 1_000)
            self.digests.on_applied()
        _, message = self.sent[-1]
        assert isinstance(message, StateDigest)
        return message

    def hears(self, peer: str, message: StateDigest, *, same: bool = True, format: int = LOG_FORMAT) -> None:
        digest = message.digest if same else message.digest ^ 1
        self.digests.on_report(peer, StateDigest(message.index, digest, format))


def test_a_checkpoint_is_told_to_every_peer_and_other_entries_to_none() -> None:
    node = Node()
    told = node.checkpoint()
    assert [peer for peer, _ in node.sent] == ["n2", "n3"]
    assert told == StateDigest(
        node.state.registry.applied_index, node.state.registry.state_digest(), LOG_FORMAT, unheard=("n2", "n3")
    )
    node.replica.step(node.replica.clock_ms + 999)
    node.digests.on_applied()
    assert len(node.sent) == 2


def test_a_replay_of_the_log_is_not_told_entry_by_entry() -> None:
    node = Node()
    for _ in range(500):
        node.replica.step(node.replica.clock_ms + 1_000)
        node.digests.on_applied()
    assert len(node.sent) == 2


def test_a_member_serves_while_it_reports_a_state_that_is_current_and_right() -> None:
    node = Node()
    assert node.digests.serves("n2") is None
    old = node.checkpoint()
    node.hears("n2", old)
    assert node.digests.serves("n2") is True
    told = node.checkpoint(steps=int(SERVING_S) + 1)
    assert node.digests.serves("n2") is None, "it has said nothing"
    node.hears("n2", old)
    assert node.digests.serves("n2") is False, "it lags"
    node.hears("n2", told)
    assert node.digests.serves("n2") is True
    told = node.checkpoint()
    node.hears("n2", told, same=False)
    assert node.digests.serves("n2") is False, "its state differs, or this one's"
    node.hears("n2", told)
    node.hears("n3", told)
    assert node.digests.serves("n2") is True
    node.digests.on_disconnected("n2")
    assert node.digests.serves("n2") is None


def test_a_node_to_which_nothing_happens_reports_all_the_same() -> None:
    node = Node()
    for _ in range(10):
        node.digests.tick()
        node.time += IDLE_REPORT_S / 5
    assert [peer for peer, _ in node.sent] == ["n2", "n3"] * 2


def test_a_majority_verifies_and_names_who_differs() -> None:
    node = Node()
    told = node.checkpoint()
    node.hears("n3", told, same=False)
    node.hears("n2", told)
    assert node.digests.verified_index == told.index
    assert node.digests.differing == {"n3": told.index}
    assert node.digests.reason() is None
    again = node.checkpoint()
    node.hears("n2", again)
    node.hears("n3", again)
    assert node.digests.differing == {}


def test_a_node_that_a_majority_contradicts_is_quarantined_for_good() -> None:
    node = Node()
    told = node.checkpoint()
    node.hears("n2", told, same=False)
    assert not node.quarantined
    node.hears("n3", told, same=False)
    assert node.quarantined == [node.digests.quarantined]
    again = node.checkpoint()
    for peer in ("n2", "n3"):
        node.hears(peer, again)
    assert node.digests.reason() == node.digests.quarantined


def test_reports_may_come_before_the_node_has_applied_the_entry() -> None:
    node, ahead = Node(), Node()
    told = ahead.checkpoint()
    node.hears("n2", told, same=False)
    node.hears("n3", told, same=False)
    assert node.digests.quarantined is None
    node.checkpoint()
    assert node.digests.quarantined is not None


def test_without_a_majority_a_difference_counts_after_a_while_and_until_it_is_decided() -> None:
    node = Node()
    told = node.checkpoint()
    node.hears("n2", told, same=False)
    assert node.digests.reason() is None
    node.time += MISMATCH_GRACE_S
    assert "no quorum agrees" in str(node.digests.reason())
    node.hears("n3", told)
    assert node.digests.reason() is None
    assert node.digests.differing == {"n2": told.index}
    # A member that is known to be wrong raises no doubt any more, also while the third one is away.
    again = node.checkpoint()
    node.hears("n2", again, same=False)
    node.time += MISMATCH_GRACE_S
    assert node.digests.reason() is None


def test_silence_raises_no_doubt() -> None:
    node = Node()
    node.checkpoint(steps=10)
    node.time += 60
    assert node.digests.reason() is None


def test_a_digest_of_another_format_is_not_compared() -> None:
    node = Node()
    told = node.checkpoint()
    for peer in ("n2", "n3"):
        node.hears(peer, told, same=False, format=LOG_FORMAT + 1)
    node.time += MISMATCH_GRACE_S
    assert node.digests.reason() is None


def test_of_five_three_must_agree() -> None:
    node = Node("n2", "n3", "n4", "n5")
    told = node.checkpoint()
    node.hears("n2", told, same=False)
    node.hears("n3", told, same=False)
    node.hears("n4", told)
    assert node.digests.quarantined is None
    node.hears("n5", told)
    assert node.digests.verified_index == told.index
    assert set(node.digests.differing) == {"n2", "n3"}


def test_what_is_kept_is_bounded_whatever_peers_send() -> None:
    node = Node()
    for index in range(10_000):
        node.digests.on_report("n2", StateDigest(index, index, LOG_FORMAT))
    assert len(node.digests._digests) <= CHECKPOINTS_KEPT


def test_two_replicas_with_one_log_have_one_digest_and_any_difference_shows() -> None:
    one, other = Replica(), Replica()
    for replica in (one, other):
        replica.register(instance(), instance(instance_id="i2"))
    assert one.registry.state_digest() == other.registry.state_digest()
    seen = {one.registry.state_digest()}
    other.propose(register(instance(port=1)))
    seen.add(other.registry.state_digest())
    other.step(7)
    seen.add(other.registry.state_digest())
    other.propose(unregister(instance()), origin="n2", seq=1)
    seen.add(other.registry.state_digest())
    assert len(seen) == 4


@pytest.mark.parametrize("at_once", [1, 7, 1000])
def test_a_pass_over_the_records_finds_the_one_that_changed_where_it_lies(at_once: int) -> None:
    replica = Replica()
    for number in range(20):
        replica.register(instance(f"s{number % 3}", f"i{number}"))
    well = MemoryScrub(replica.registry)
    # A record that is written during a scrub pass is left to the next pass.
    replica.register(instance("s0", "new"))
    while not well.finished:
        assert well.advance(at_once) is None
    next(iter(replica.registry.services())).records[0].encoded = encode_instance(instance("s0", "other"))
    damaged = MemoryScrub(replica.registry)
    found = [damaged.advance(at_once) for _ in range(21) if not damaged.finished]
    assert found[-1] is not None
    assert not any(found[:-1])


def test_members_without_a_vote_do_not_decide_which_state_is_right() -> None:
    node = Node("n2", "n3", "n4", "n5")
    node.digests.set_members(("n2", "n3", "n4", "n5"), frozenset(("n1", "n2", "n3")))
    told = node.checkpoint()
    for peer in ("n3", "n4", "n5"):
        node.hears(peer, told, same=False)
    assert node.digests.quarantined is None
    node.hears("n2", told)
    assert node.digests.verified_index == told.index


@pytest.mark.parametrize(("hold", "is_compared"), [(9, True), (None, False)])
def test_only_a_held_member_is_compared_with_the_previous_release(hold, is_compared):
    node = Node()
    node.replica = Replica(log_format=9)
    node.state.registry = node.replica.registry
    node.digests.set_hold(hold)
    report = node.checkpoint()
    assert (report.format == 9) == is_compared, "the release compares only digests that announce its own format"
    for peer in ("n2", "n3"):
        node.hears(peer, report, same=False, format=9)
    assert bool(node.quarantined) == is_compared
