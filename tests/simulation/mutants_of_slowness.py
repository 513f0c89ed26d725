"""Planted bugs in the guards that keep a slow quorum working, and in the one that notices deleted files."""

from __future__ import annotations

import pytest

from artemis.consensus import durability, leadership, timer
from artemis.consensus.durability import Durability
from artemis.consensus.leadership import Leadership
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.raft.elections import Elections
from artemis.consensus.storage import disk
from tests.simulation.mutant import Named, mutant

SLOW = "simulation/test_slow_quorum.py::test_"
TWO_SYNCS = Named(SLOW + "a_write_on_slow_disks_takes_two_syncs")
SHORT_OF_CPU = Named(SLOW + "members_that_are_short_of_cpu_keep_their_leader_and_stay_ready")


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
    patch.setattr(durability, "HUNG_SECONDS", 0.5)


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


@mutant(
    "G6",
    "leadership.Leadership.give_way_to_faster_disks",
    Named(SLOW + "a_slow_leader_gives_way_to_faster_members_once"),
)
def keep_leading_with_the_only_slow_disk(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Leadership, "give_way_to_faster_disks", lambda self, seconds: None)


@mutant("G6", "leadership.FASTER_DISK_FACTOR", Named(SLOW + "jitter_on_all_disks_does_not_move_the_leadership"))
def give_way_to_disks_that_are_as_slow(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(leadership, "FASTER_DISK_FACTOR", 0)


@mutant("G6", "core.RaftCore.set_slack", SHORT_OF_CPU)
def keep_the_timeouts_under_a_cpu_limit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "set_slack", lambda self, own, peers: None)


@mutant("G6", "core.RaftCore.set_slack", Named(SLOW + "a_fast_member_allows_for_the_slow_one_that_it_needs"))
def ignore_the_stalls_of_peers(patch: pytest.MonkeyPatch) -> None:
    guarded = RaftCore.set_slack
    patch.setattr(RaftCore, "set_slack", lambda self, own, peers: guarded(self, own, {}))


@mutant("G6", "core.RaftCore.set_slack", Named(SLOW + "fast_members_replace_a_leader_that_is_short_of_cpu"))
def wait_for_the_slowest_member(patch: pytest.MonkeyPatch) -> None:
    guarded = RaftCore.set_slack
    patch.setattr(RaftCore, "set_slack", lambda self, own, peers: guarded(self, max([own, *peers.values()]), {}))


@mutant("G6", "timer.StallDetector.slack", Named(SLOW + "failover_is_fast_again_soon_after_a_slow_period"))
def remember_stalls_for_a_minute(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(timer, "RECENT_STALLS_SECONDS", 60)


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
