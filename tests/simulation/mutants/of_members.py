"""Planted bugs in membership changes."""

from __future__ import annotations

import pytest

from artemis.consensus.digests import StateDigests
from artemis.consensus.joins import Joins
from artemis.consensus.member_changes import MemberChanges
from artemis.consensus.members import Configuration, Configurations
from artemis.consensus.membership import Membership
from artemis.consensus.messages import VoteGranted
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.raft.elections import Elections
from artemis.consensus.raft.syncobj import TypedSyncObj
from artemis.consensus.reads import ReadIndexQueue
from artemis.consensus.storage.journal import Journal
from artemis.consensus.transport.handshake import RefusalReason
from artemis.consensus.transport.local_identity import LocalIdentity
from tests.simulation.mutants.mutant import Named, mutant

DIGESTS = "unit/consensus/test_digests.py::test_"
MEMBERS = "simulation/test_members.py::test_"


@mutant(
    "I",
    "membership.Membership.change_blocker",
    Named(MEMBERS + "a_leader_commits_an_entry_of_its_own_term_before_a_change"),
)
def change_members_before_the_terms_first_commit(patch: pytest.MonkeyPatch) -> None:
    """Reintroduce Raft's known single-server change bug: a leader reconfigures before committing in its own term."""
    guarded = Membership.change_blocker

    def unguarded(self: Membership) -> str | None:
        reason = guarded(self)
        return None if reason is not None and "of its term" in reason else reason

    patch.setattr(Membership, "change_blocker", unguarded)


@mutant(
    "I", "membership.Membership.change_blocker", Named(MEMBERS + "the_next_change_waits_until_the_last_is_committed")
)
def change_members_twice_at_once(patch: pytest.MonkeyPatch) -> None:
    guarded = Membership.change_blocker

    def unguarded(self: Membership) -> str | None:
        reason = guarded(self)
        return None if reason is not None and "previous membership change is not committed" in reason else reason

    patch.setattr(Membership, "change_blocker", unguarded)


@mutant(
    "I",
    "members.Configurations.truncate",
    Named(MEMBERS + "a_configuration_counts_from_the_log_and_not_from_its_commit"),
)
def keep_a_truncated_configuration(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Configurations, "truncate", lambda self, index: None)


@mutant(
    "I",
    "storage.journal.Journal.__init__",
    Named(MEMBERS + "a_configuration_counts_from_the_log_and_not_from_its_commit"),
)
def forget_an_uncommitted_configuration_at_a_restart(patch: pytest.MonkeyPatch) -> None:
    """Ignore the configurations in the log at startup, as unmodified PySyncObj does for uncommitted ones."""
    opened = Journal.__init__

    def forgetful(self: Journal, *args: object) -> None:
        opened(self, *args)  # type: ignore[arg-type]
        self.configurations = Configurations()

    patch.setattr(Journal, "__init__", forgetful)


@mutant(
    "I",
    "snapshotting.SnapshotManager.take",
    Named(MEMBERS + "the_configuration_survives_a_restart_from_the_log_and_from_a_snapshot"),
)
def leave_the_members_out_of_snapshots(patch: pytest.MonkeyPatch) -> None:
    known = Configurations.since
    patch.setattr(Configurations, "since", lambda self, index: [None, *known(self, index)[1:]])


@mutant("I", "syncobj.TypedSyncObj.set_members", Named(MEMBERS + "a_member_without_a_vote_counts_for_nothing"))
def give_a_vote_at_once(patch: pytest.MonkeyPatch) -> None:
    follow = TypedSyncObj.set_members

    def voting(self: TypedSyncObj, config: Configuration) -> None:
        voters = [type(member)(member.node_id, True, member.address, member.journal_id) for member in config.members]
        follow(self, Configuration(tuple(voters), config.removed))

    patch.setattr(TypedSyncObj, "set_members", voting)


@mutant("I", "elections.Elections.on_vote_granted", Named(MEMBERS + "a_vote_of_a_member_without_one_elects_nobody"))
def count_votes_of_members_without_one(patch: pytest.MonkeyPatch) -> None:
    def unguarded(self: Elections, peer: str, message: VoteGranted) -> None:
        if message.term == self.raft.term:
            self.raft.step_vote(peer, message.term)

    patch.setattr(Elections, "on_vote_granted", unguarded)


@mutant("I", "reads.ReadIndexQueue.set_members", Named(MEMBERS + "a_read_needs_a_majority_of_the_present_members"))
def confirm_reads_by_the_majority_of_the_founders(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ReadIndexQueue, "set_members", lambda self, voters, needed: None)


@mutant("I", "core.RaftCore.due_at", Named(MEMBERS + "a_member_without_a_vote_counts_for_nothing"))
def let_members_without_a_vote_campaign(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftCore, "has_vote", True)


@mutant("J4", "joins.Joins._status", Named(MEMBERS + "an_added_member_whose_data_is_gone_does_not_start"))
def admit_an_added_member_with_any_journal(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Joins, "_status", lambda self, members, member, journal_id: "added")


@mutant("I", "member_changes.MemberChanges._begin", Named(MEMBERS + "a_change_that_would_leave_no_majority_is_refused"))
def remove_whoever_is_named(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(MemberChanges, "_is_responsive", lambda self, peer, now: True)


@mutant(
    "I",
    "membership.Membership.update_connections",
    Named(MEMBERS + "a_member_that_the_followers_log_does_not_name_can_lead_it"),
)
def keep_the_own_address_secret(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Membership, "on_connected", lambda self, peer: None)


@mutant(
    "I",
    "transport.local_identity.LocalIdentity.check",
    Named(MEMBERS + "a_removed_member_is_told_when_it_returns"),
)
def tell_removed_members_nothing(patch: pytest.MonkeyPatch) -> None:
    check = LocalIdentity.check
    patch.setattr(LocalIdentity, "check", lambda self, *dialer: check(self, *dialer) and RefusalReason.MEMBERS)


@mutant(
    "I",
    "membership.Membership.update_connections",
    Named(MEMBERS + "a_member_that_leaves_before_it_has_the_log_is_told"),
)
def look_only_for_members_that_the_log_names(patch: pytest.MonkeyPatch) -> None:
    connect = Membership.update_connections

    def unguarded(self: Membership) -> None:
        addresses = self.addresses
        if self.core.configuration.find(self.core.node_id) is None:
            self.addresses = {}
        connect(self)
        self.addresses = addresses

    patch.setattr(Membership, "update_connections", unguarded)


@mutant(
    "P8",
    "digests.StateDigests.set_members",
    Named(DIGESTS + "members_without_a_vote_do_not_decide_which_state_is_right"),
)
def let_all_members_judge_states(patch: pytest.MonkeyPatch) -> None:
    follow = StateDigests.set_members
    patch.setattr(
        StateDigests, "set_members", lambda self, peers, _voters: follow(self, peers, frozenset((self.node_id, *peers)))
    )
