"""Planted bugs in cluster ids, incarnations and the start of a node without data."""

from __future__ import annotations

from types import SimpleNamespace

from artemis.consensus import credentials, joins
from artemis.consensus.bootstrap import Bootstrap
from artemis.consensus.identities import Identities
from artemis.consensus.member_changes import MemberChanges
from artemis.consensus.members import Configuration
from artemis.consensus.messages import Admitted
from artemis.consensus.proposals import Proposals
from tests.simulation.mutants.mutant import Named, Seeds, faults, mutant

IDENTITIES = "simulation/test_identities.py::test_"


@mutant("J5", "credentials.rejection", Seeds(faults("foreign-node"), "stops itself|term of another cluster"))
def accept_nodes_of_another_cluster(patch):
    patch.setattr(credentials, "_is_foreign", lambda one, other: False)


@mutant("J5", "credentials._recognises", Named(IDENTITIES + "a_member_that_missed_the_id_is_recognised_by_its_journal"))
def reject_a_member_that_missed_the_id(patch):
    patch.setattr(credentials, "_recognises", lambda sender, receiver: False)


@mutant(
    "J5",
    "identities.Identities.refresh",
    Named(IDENTITIES + "an_open_link_is_closed_when_its_ends_enter_different_clusters"),
)
def judge_identities_in_the_handshake_only(patch):
    patch.setattr(Identities, "_check", lambda self, peer: None)


@mutant("J6", "members.Configuration.incarnation", Named(IDENTITIES + "an_earlier_incarnation_stays_locked_out"))
def take_a_predecessor_for_its_successor(patch):
    patch.setattr(Configuration, "incarnation", lambda self, node_id: int(node_id in self.removed))


@mutant(
    "J6",
    "joins.Joins.on_introduction",
    Named(IDENTITIES + "a_successor_does_not_form_a_quorum_with_a_member_that_missed_the_change"),
)
def admit_a_successor_without_the_state(patch):
    def admit(self, peer, journal_id):
        self.outbox.send_when_durable(peer, Admitted(journal_id, self.core.journal.founders))

    patch.setattr(joins.Joins, "_send_state", admit)
    patch.setattr(credentials, "_is_foreign", lambda one, other: False)


@mutant(
    "J6",
    "identities.Identities.is_successor",
    Named(IDENTITIES + "a_member_that_missed_the_change_follows_the_successor"),
)
def never_dial_a_removed_name(patch):
    patch.setattr(Identities, "is_successor", lambda self, peer: False)


@mutant("J6", "joins.Joins.on_introduction", Named(IDENTITIES + "an_empty_node_elsewhere_does_not_evict_a_member"))
def replace_a_member_on_the_word_of_any_dialer(patch):
    guarded = joins.Joins.on_introduction

    def unguarded(self, peer, message):
        links = self.membership.transport
        with patch.context() as inner:
            inner.setattr(links, "listener", lambda _peer: SimpleNamespace(journal_id=message.journal_id))
            guarded(self, peer, message)

    patch.setattr(joins.Joins, "on_introduction", unguarded)


@mutant(
    "P1",
    "bootstrap.Bootstrap._may_bootstrap",
    Named(IDENTITIES + "an_empty_node_that_may_not_bootstrap_waits_for_its_cluster"),
)
def bootstrap_whatever_the_settings_say(patch):
    patch.setattr(Bootstrap, "_may_bootstrap", True)


@mutant(
    "P8",
    "member_changes.MemberChanges.awaits_promotion",
    Named(IDENTITIES + "an_empty_member_rejoins_as_a_learner_and_is_ready_once_it_votes"),
)
def be_ready_before_the_vote_is_back(patch):
    patch.setattr(MemberChanges, "awaits_promotion", False)


@mutant(
    "P7",
    "proposals.Proposals._is_behind",
    Named("simulation/test_readiness.py::test_a_follower_that_is_far_behind_refuses_writes_at_once"),
)
def forward_writes_however_far_behind(patch):
    patch.setattr(Proposals, "_is_behind", lambda self: False)
