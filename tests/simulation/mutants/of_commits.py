"""Planted bugs in the optimizations of commit latency, and in the bounds on the work that they defer."""

from __future__ import annotations

from artemis.consensus.engine import Engine
from artemis.consensus.leadership import Leadership
from artemis.consensus.proposals import PendingProposals, Proposals
from artemis.consensus.timer import Timer
from tests.simulation.mutants.mutant import Named, mutant, rewrite

PATH = "simulation/test_commit_path.py::test_"
AT_ONCE = Named(PATH + "a_read_from_a_peer_gets_its_step_at_once_unless_requests_can_be_batched")
STORES_FIRST = Named(PATH + "a_follower_stores_before_it_applies_but_does_not_wait_for_a_hung_disk")


@mutant("G6", "engine.Engine._is_urgent", AT_ONCE)
def never_step_before_the_next_iteration(patch):
    patch.setattr(Engine, "_is_urgent", False)


@mutant("M", "engine.Engine._settled", Named(PATH + "events_that_leave_no_work_get_no_step"))
def step_after_every_event(patch):
    patch.setattr(Engine, "_settled", False)


@mutant(
    "M",
    "proposals.Proposals.is_blocked",
    Named(PATH + "a_write_that_could_not_be_forwarded_leaves_with_the_next_message_of_the_leader"),
)
def leave_blocked_proposals_to_the_timer(patch):
    patch.setattr(Proposals, "is_blocked", False)


@mutant(
    "M", "leadership.Leadership.on_committed", Named(PATH + "a_single_change_is_announced_before_the_leader_applies_it")
)
def announce_a_commit_after_applying_it(patch):
    rewrite(patch, Leadership.on_committed, "self.announce()", "pass")


@mutant(
    "M",
    "proposals.PendingProposals.has_only_renewals",
    Named(PATH + "only_commits_of_back_to_back_writes_wait_for_the_next_entry"),
)
def delay_changes_as_long_as_renewals(patch):
    patch.setattr(PendingProposals, "has_only_renewals", True)


@mutant("M", "engine.Engine.on_read_finished", STORES_FIRST)
def apply_before_storing(patch):
    rewrite(patch, Engine.on_read_finished, "not has_requests", "False")


@mutant("M", "timer.Timer.wake_within", STORES_FIRST)
def wait_for_a_hung_disk_before_applying(patch):
    patch.setattr(Timer, "wake_within", lambda self, seconds: None)
