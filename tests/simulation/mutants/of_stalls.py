"""Planted bugs in the guards that keep slow entries and short stalls from causing elections or lasting effects."""

from __future__ import annotations

import pytest

from artemis.catalog.commands import RenewGroups
from artemis.consensus.backpressure import LargeWriteQueue
from artemis.consensus.durability import Durability
from artemis.consensus.engine import Engine
from artemis.consensus.leadership import Leadership
from artemis.consensus.pace import Pace
from artemis.consensus.proposals import ProposalBatcher, Proposals
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.raft.elections import Elections
from artemis.consensus.raft.follower import Follower
from artemis.consensus.timer import StallDetector
from artemis.keys.model import WriteKeys
from artemis.registry import Registry
from tests.simulation.harness.failover import FailoverRun
from tests.simulation.mutants.mutant import Named, Seeds, mutant, rewrite

SLOW = "simulation/test_slow_entries.py::test_"
PAST = "simulation/test_past_faults.py::test_"
MISSED_STALL = Named(PAST + "a_member_that_missed_a_stall_of_its_leader_can_write_at_once")
NO_ELECTION = Named(SLOW + "slow_entries_cause_no_election")


@mutant("G5", "engine.Engine._before_large_entry", NO_ELECTION)
def apply_a_large_entry_before_announcing_its_commit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Engine, "_before_large_entry", lambda self: None)


@mutant("G5", "applier.Applier.apply", Named(SLOW + "a_small_entry_that_deletes_many_keys_causes_no_election"))
def delete_a_prefix_before_announcing_its_commit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(WriteKeys, "fans_out", lambda self: False)


@mutant("G5", "pace.Pace.on_slow_entry", NO_ELECTION)
def take_members_that_apply_more_slowly_for_dead(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Pace, "on_slow_entry", lambda self, seconds, is_large: None)


@mutant("G5", "pace.Pace.on_slow_entry", Named(SLOW + "requests_without_a_timeout_outlast_a_slow_entry"))
def keep_the_default_timeout_during_a_slow_entry(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, Pace.on_slow_entry, "if is_large:", "if False:")


@mutant("P7", "pace.Pace.on_slow_entry", Named(SLOW + "a_pause_during_a_small_entry_extends_no_timeout"))
def extend_timeouts_for_a_pause_during_any_entry(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, Pace.on_slow_entry, "if is_large:", "if True:")


@mutant("P7", "proposals.Proposals.propose", Named(SLOW + "a_write_has_no_effect_after_its_extended_timeout"))
def shorten_a_timeout_that_the_log_has_granted(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, Proposals.propose, "if self.pace.entry_allowance:", "if False:")


@mutant("G5", "proposals.Proposals.forward", Named(SLOW + "a_forward_that_waited_for_a_slow_entry_is_sent_again"))
def forget_the_forwards_that_a_busy_leader_dropped(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, Proposals.forward, "core.follower.leader_gaps", "0")


@mutant("P2", "proposals.ProposalBatcher.add", Named(SLOW + "a_forward_that_waited_for_a_slow_entry_is_sent_again"))
def apply_a_forward_and_its_repetition(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, ProposalBatcher.add, "if seq > highest:", "if True:")
    rewrite(patch, Registry._apply_proposal, "proposal.seq <= last.seq", "False")


@mutant("G5", "timer.StallDetector.ended", NO_ELECTION)
def take_a_slow_entry_for_a_paused_process(patch: pytest.MonkeyPatch) -> None:
    guarded = StallDetector.ended
    patch.setattr(StallDetector, "ended", lambda self, now, seconds, applying_seconds: guarded(self, now, seconds))


@mutant(
    "G5", "durability.Durability.reason", Named(SLOW + "a_journal_write_that_returned_during_a_slow_entry_is_not_stuck")
)
def take_a_slow_entry_for_a_stuck_disk(patch: pytest.MonkeyPatch) -> None:
    def hasty(self: Durability) -> str | None:
        started_at = self._sync_started_at
        return "stuck" if started_at is not None and self.clock() - started_at >= 0.5 else None

    patch.setattr(Durability, "reason", hasty)


@mutant("G5", "core.RaftCore.on_stalled", Named(SLOW + "a_leader_survives_its_own_short_stalls"))
def send_no_heartbeat_after_a_stall(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "on_stalled", lambda self: None)


@mutant("P7", "leadership.Leadership.on_forward", Named(SLOW + "a_forward_that_waited_for_a_slow_entry_has_no_effect"))
def accept_forwards_that_waited_for_a_slow_entry(patch: pytest.MonkeyPatch) -> None:
    guarded = Leadership.on_forward

    def careless(self, peer, message):
        self.timer.stalls.busy_until = float("-inf")
        guarded(self, peer, message)

    patch.setattr(Leadership, "on_forward", careless)


@mutant(
    "G5",
    "backpressure.LargeWriteQueue.must_wait",
    Named(SLOW + "small_writes_pass_large_ones_which_fail_as_not_applied"),
)
def propose_large_writes_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LargeWriteQueue, "must_wait", lambda self, size, now: False)


@mutant("G5", "proposals.Proposals.propose", Named(SLOW + "large_renewals_pass_large_writes"))
def queue_heartbeats_behind_large_writes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RenewGroups, "is_renewal", False)


@mutant("G5", "backpressure.LargeWriteQueue.on_slow_entry", Named(SLOW + "a_pause_follows_each_slow_entry"))
def apply_slow_entries_back_to_back(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LargeWriteQueue, "on_slow_entry", lambda self, seconds, now: None)


@mutant("G5", "proposals.Proposals._large_bytes", Named(SLOW + "a_large_write_waits_for_that_of_another_member"))
def ignore_the_large_writes_of_other_members(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Proposals, "_large_bytes", lambda self: self.pending.large_bytes)


@mutant(
    "G5", "leadership.Leadership._next_entry", Named(SLOW + "no_entry_is_appended_until_an_oversized_one_is_applied")
)
def append_behind_an_oversized_entry(patch: pytest.MonkeyPatch) -> None:
    guarded = Leadership._next_entry

    def careless(self):
        self._last_entry_bytes = 0
        return guarded(self)

    patch.setattr(Leadership, "_next_entry", careless)


@mutant("G5", "backpressure.LargeWriteQueue.add", Named(SLOW + "the_queue_of_large_writes_is_bounded"))
def queue_any_number_of_large_writes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LargeWriteQueue, "add", lambda self, write: self._queue.append(write))


@mutant(
    "G5",
    "backpressure.LargeWriteQueue.fail_all",
    Named(SLOW + "waiting_large_writes_fail_as_not_applied_when_their_node_stops"),
)
def forget_waiting_writes_at_a_stop(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LargeWriteQueue, "fail_all", lambda self, reason: None)


@mutant("G5", "leadership.Leadership.was_busy", Seeds(3, "failover .* the write at .* failed", run=FailoverRun))
def drop_forwards_for_a_stall_of_an_earlier_term(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leadership, "was_busy", True)
    forward_without_an_echo(patch)  # like followers up to 0.6.0; ``echo_before_forward`` would mask this bug


@mutant(
    "P7",
    "leadership.Leadership.was_busy",
    Named(PAST + "a_write_that_expired_during_a_stall_of_the_next_leader_has_no_effect"),
)
def forget_a_stall_of_the_current_term(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leadership, "was_busy", False)


@mutant(
    "G5",
    "leadership.Leadership.advance",
    Named(PAST + "a_single_node_that_was_paused_keeps_leading_when_a_member_is_added"),
)
def step_down_for_a_stall_before_the_first_peer(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, Leadership.advance, "if not core.peers():", "if False:")


@mutant(
    "G2",
    "elections.Elections.on_leader_contact",
    Named(PAST + "a_transfer_that_a_member_could_not_accept_does_not_let_it_depose_the_leader_later"),
)
def remember_a_failed_transfer(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, Elections.on_leader_contact, "self.transfer = False", "pass")


@mutant("G5", "follower.Follower.echo_before_forward", MISSED_STALL)
def forward_without_an_echo(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Follower, "echo_before_forward", lambda self, leader: None)


@mutant("G5", "follower.STALL_GAP_US", MISSED_STALL)
def echo_only_on_a_new_connection(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("artemis.consensus.raft.follower.STALL_GAP_US", float("inf"))
