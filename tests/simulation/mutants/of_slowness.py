"""Planted bugs in the guards that keep a slow quorum working, and in the one that notices deleted files."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from artemis.consensus import durability, leadership, messages, pace, response_times, succession, timer
from artemis.consensus.durability import Durability
from artemis.consensus.leadership import Leadership
from artemis.consensus.pace import Pace
from artemis.consensus.raft.elections import Elections
from artemis.consensus.response_times import Estimate, ResponseTimes
from artemis.consensus.storage import disk
from artemis.consensus.succession import Succession
from artemis.part import State
from tests.simulation.harness.slowness import SlowRun
from tests.simulation.mutants.mutant import Named, Seeds, mutant, rewrite

SLOW = "simulation/test_slow_quorum.py::test_"
TWO_SYNCS = Named(SLOW + "a_write_on_slow_disks_takes_two_syncs")
SHORT_OF_CPU = Named(SLOW + "members_that_are_short_of_cpu_keep_their_leader_and_stay_ready")
UNEVEN = "simulation/test_uneven_members.py::test_"
CHOSEN = Named(UNEVEN + "a_distant_leader_stays_if_an_operator_chose_it")


def generated(sees: str, known: int = 1) -> Seeds:
    return Seeds(3, sees, known, run=SlowRun)


@mutant("G6", "follower.Follower.send_reply", TWO_SYNCS)
def stay_silent_during_a_slow_sync(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Durability, "is_sync_late", lambda self: False)


@mutant(
    "P8", "durability.Durability.is_sync_late", Named(SLOW + "a_leader_steps_down_if_the_disks_of_its_followers_hang")
)
def keep_replying_with_a_hung_disk(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Durability, "is_sync_late", lambda self: self.journal.syncing)


@mutant("G6", "durability.Durability._is_hung", Named(SLOW + "a_slow_leader_stays_while_every_quorum_needs_it"))
def take_a_slow_disk_for_a_hung_one(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(durability, "HUNG_S", 0.5)


@mutant("G6", "leadership.Leadership._is_batch_overdue", TWO_SYNCS)
def wait_for_room_in_a_slow_pipeline(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leadership, "_is_batch_overdue", lambda self, now: False)


@mutant(
    "G6", "elections.Elections._is_election_under_way", Named(SLOW + "a_transfer_waits_for_the_votes_of_slow_members")
)
def overtake_a_slow_election(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Elections, "_is_election_under_way", lambda self: False)


@mutant(
    "G6", "elections.Elections.on_synced", Named(SLOW + "rival_candidates_wait_for_the_vote_that_decides_between_them")
)
def leave_voters_no_time_to_sync(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Elections, "on_synced", lambda self: None)


@mutant("G6", "succession.Succession.faster_leader", generated("pace: (a write takes|another leader)", known=3))
def keep_leading_although_another_member_would_be_faster(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Succession, "faster_leader", lambda self, estimate: None)


@mutant("G6", "succession.GIVE_WAY_FACTOR", generated("pace: "))
def give_way_to_members_that_are_as_slow(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(succession, "GIVE_WAY_FACTOR", 0.5)


@mutant("G6", "succession.Succession.faster_leader", TWO_SYNCS)
def give_way_on_old_measurements(patch: pytest.MonkeyPatch) -> None:
    guarded = ResponseTimes.estimate
    patch.setattr(ResponseTimes, "estimate", lambda self, since=None: guarded(self))


@mutant(
    "G6", "succession.Succession.best_successors", Named(UNEVEN + "a_stopping_leader_hands_over_to_the_best_successor")
)
def hand_over_to_any_member(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Succession, "best_successors", lambda self: [])


@mutant("G6", "succession.Succession.reset", CHOSEN)
def undo_the_choice_of_an_operator(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(leadership, "Chosen", lambda term: messages.Chosen(0))


@mutant("G6", "succession.Succession.transfer_seconds", CHOSEN)
def give_a_distant_successor_no_time(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Succession, "transfer_seconds", lambda self, successors: 0.0)


@mutant("G6", "elections.Elections._has_prevotes", generated("there is no leader", known=2))
def ignore_late_prevotes(patch: pytest.MonkeyPatch) -> None:
    guarded = Elections._has_prevotes

    def hasty(self: Elections) -> bool:
        if self.clock() - self._prevote_sent_at >= self._prevote_seconds:
            self._end_prevote()
        return guarded(self)

    patch.setattr(Elections, "_has_prevotes", hasty)


@mutant("G6", "elections.Elections._yield_to", Named(UNEVEN + "elections_between_uneven_members_rarely_fail"))
def campaign_together(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Elections, "_yield_to", lambda self, peer, request: None)


@mutant(
    "G6", "elections.Elections._yield_to", Named(UNEVEN + "a_member_that_hears_nobody_does_not_hold_up_an_election")
)
def yield_to_every_request(patch: pytest.MonkeyPatch) -> None:
    guarded = Elections._yield_to

    def meek(self: Elections, peer, request) -> None:
        self._yielded_to.clear()
        guarded(self, peer, request)

    patch.setattr(Elections, "_yield_to", meek)


def _extension_from(patch: pytest.MonkeyPatch, edit) -> None:
    """Make ``Pace`` compute its timeout extension from measurements altered by ``edit(is_own, measurements)``."""
    guarded = Pace._timeout_extension

    def extension(self: Pace, estimate: Estimate) -> float:
        own = self.core.node_id
        return guarded(self, Estimate({name: edit(name == own, each) for name, each in estimate.members.items()}))

    patch.setattr(Pace, "_timeout_extension", extension)


@mutant("G6", "pace.Pace._timeout_extension", SHORT_OF_CPU)
def keep_the_timeouts_under_a_cpu_limit(patch: pytest.MonkeyPatch) -> None:
    _extension_from(patch, lambda _is_own, each: replace(each, timeout_extension_ms=0))


@mutant("G6", "pace.Pace._timeout_extension", generated("pace: ", known=2))
def keep_the_timeouts_on_slow_links(patch: pytest.MonkeyPatch) -> None:
    _extension_from(patch, lambda _is_own, each: replace(each, round_trips_ms={}))


@mutant("G6", "pace.Pace._timeout_extension", Named(SLOW + "a_fast_member_allows_for_the_slow_one_that_it_needs"))
def ignore_the_stalls_of_peers(patch: pytest.MonkeyPatch) -> None:
    _extension_from(patch, lambda is_own, each: each if is_own else replace(each, timeout_extension_ms=0))


@mutant("G6", "pace.Pace._timeout_extension", Named(SLOW + "fast_members_replace_a_leader_that_is_short_of_cpu"))
def wait_for_the_slowest_member(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        Pace,
        "_timeout_extension",
        lambda self, found: max(each.timeout_extension_ms for each in found.members.values()) / 1000,
    )


@mutant("G6", "pace.ALLOWANCE_COMMITS", generated("pace: .*in time", known=9))
def keep_the_default_timeout_on_a_slow_quorum(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(pace, "ALLOWANCE_COMMITS", 0)


@mutant("P7", "response_times.SILENT_S", Named(UNEVEN + "a_minority_with_slow_disks_refuses_writes_on_time"))
def extend_timeouts_without_a_quorum(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(response_times, "SILENT_S", 60)


@mutant("P5", "pace.GRACE_COMMITS", generated("an abandoned lease is overdue"))
def pause_the_lease_clock_for_every_slow_commit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(pace, "GRACE_COMMITS", 0)


@mutant("P4", "part.State.expiry_clock_ms", generated("a renewed lease has expired", known=2))
def evict_clients_that_wait_for_slow_responses(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(State, "expiry_clock_ms", property(lambda self: self.clock_ms))


@mutant("P5", "pace.DECAY", generated("recovery: |is overdue"))
def remember_a_slow_period_for_ever(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(pace, "DECAY", 1e-9)


@mutant("P4", "pace.DECAY", Named(UNEVEN + "a_short_lease_survives_the_start_and_the_end_of_a_slow_period"))
def forget_a_slow_period_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(pace, "DECAY", 1e9)


@mutant("P8", "response_times.Estimate._unless_busy", generated("cause: the link", known=4))
def take_a_busy_member_for_a_slow_link(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(response_times, "LOOP_ITERATIONS", 0)


@mutant("P5", "response_times.ResponseTimes.on_pong", Named(UNEVEN + "an_outage_is_not_taken_for_a_slow_link"))
def take_an_outage_for_a_slow_link(patch: pytest.MonkeyPatch) -> None:
    guarded = ResponseTimes.on_pong

    def credulous(self: ResponseTimes, name, pong) -> None:
        if name in self._peers:
            self._peers[name].pong_at = float("-inf")
        guarded(self, name, pong)

    patch.setattr(ResponseTimes, "on_pong", credulous)


@mutant("G6", "timer.StallDetector.timeout_extension", Named(SLOW + "failover_is_fast_again_soon_after_a_slow_period"))
def remember_stalls_for_a_minute(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(timer, "RECENT_STALLS_S", 60)


@mutant("G6", "timer.Timer.after_stall", SHORT_OF_CPU)
def begin_a_grace_period_after_every_stall(patch: pytest.MonkeyPatch) -> None:
    guarded = timer.Timer.after_stall
    patch.setattr(timer.Timer, "after_stall", lambda self, applying_seconds=1e-9: guarded(self, applying_seconds))


@mutant(
    "P1",
    "disk._is_in_place",
    Named(
        "unit/consensus/storage/test_lost_files.py::test_no_sync_and_no_repair_succeeds_once_the_open_segment_is_gone"
    ),
)
def sync_a_deleted_segment(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(disk, "_is_in_place", lambda path, known, size: True)


@mutant(
    "G6",
    "leadership.Leadership._overdue_at",
    Named(SLOW + "a_slow_disk_deepens_the_pipeline_and_a_shortage_of_cpu_does_not"),
)
def deepen_the_pipeline_of_a_starved_leader(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, Leadership._overdue_at.fget, "self.timer.stalls.timeout_extension(self.clock())", "0")
