"""Planted bugs in the state machine: exactly once, conditions, changes, digests."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from artemis.catalog import part as catalog
from artemis.catalog.commands import Condition, Register
from artemis.catalog.part import Catalog
from artemis.changes import ChangeRing
from artemis.commands import Proposal
from artemis.consensus.digests import StateDigests
from artemis.consensus.engine import Engine
from artemis.deduplication import Deduplication
from artemis.model import Record, key_of
from artemis.outcomes import Refused, Registered
from artemis.part import State
from artemis.registry import Registry
from tests.simulation.mutants.mutant import Named, Seeds, faults, mutant

TWICE = "applied more than once|after #|did not find"

# exactly once


@mutant(
    "P2",
    "registry.Registry._apply_proposal",
    Seeds(faults("kill", "isolate", every=1.0, latency_max=0.05, think=0.02, ids=0.0), TWICE, known=2),
)
def apply_every_copy(patch: pytest.MonkeyPatch) -> None:
    guarded = Registry._apply_proposal

    def unguarded(self: Registry, proposal: Proposal) -> Any:
        self._deduplication.by_origin.pop(proposal.origin, None)
        return guarded(self, proposal)

    patch.setattr(Registry, "_apply_proposal", unguarded)


@mutant(
    "P2",
    "deduplication.Deduplication.outcome_of",
    Seeds(faults("kill", every=1.5, latency_max=0.05, think=0.02, ids=1.0), TWICE, known=22),
)
def forget_request_ids(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Deduplication, "outcome_of", lambda self, request, revision: None)


@mutant(
    "P2",
    "deduplication.Deduplication.outcome_of",
    Named("unit/artemis/test_deduplication.py::test_a_request_id_of_another_request_is_refused_and_changes_nothing"),
)
def answer_a_reused_request_id(patch: pytest.MonkeyPatch) -> None:
    def careless(self: Deduplication, request: Any, revision: int) -> Any:
        remembered = self._by_id.get(request.id)
        return None if remembered is None else remembered.outcome

    patch.setattr(Deduplication, "outcome_of", careless)


@mutant(
    "P2",
    "registry.Registry._apply_proposal",
    Named("unit/artemis/test_deduplication.py::test_an_earlier_start_is_superseded_and_changes_nothing"),
)
def apply_what_an_earlier_start_left(patch: pytest.MonkeyPatch) -> None:
    guarded = Registry._apply_proposal

    def unguarded(self: Registry, proposal: Proposal) -> Any:
        session = self._deduplication.by_origin.get(proposal.origin)
        if session is not None and proposal.incarnation < session.incarnation:
            del self._deduplication.by_origin[proposal.origin]
        return guarded(self, proposal)

    patch.setattr(Registry, "_apply_proposal", unguarded)


# conditions


@mutant(
    "P2",
    "catalog.part._holds",
    Named("unit/artemis/catalog/test_conditions.py::test_an_unmet_condition_changes_nothing_and_names_what_is_there"),
)
def ignore_conditions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(catalog, "_holds", lambda condition, record: True)


@mutant(
    "P2",
    "catalog.part._holds",
    Named("unit/artemis/catalog/test_conditions.py::test_an_unmet_condition_changes_nothing_and_names_what_is_there"),
)
def compare_the_epoch_with_the_expected_revision(patch: pytest.MonkeyPatch) -> None:
    guarded = catalog._holds

    def confused(condition: Condition | None, record: Record | None) -> bool:
        if record is not None:
            record = replace(record, lease_id=record.revision, revision=record.lease_id)
        return guarded(condition, record)

    patch.setattr(catalog, "_holds", confused)


@mutant(
    "P2",
    "catalog.part.Catalog._register",
    Named(
        "unit/artemis/catalog/test_conditions.py::test_conditions_are_decided_one_by_one_in_the_order_of_the_request"
    ),
)
def decide_conditions_before_the_request_begins(patch: pytest.MonkeyPatch) -> None:
    guarded = Catalog._register

    def eager(self: Catalog, command: Register, state: State) -> Registered | Refused:
        kept = [
            condition
            for condition in command.conditions
            if not catalog._holds(condition, self.index.find(key_of(command.items[condition.position].instance)))
        ]
        return guarded(self, Register(command.items, tuple(kept)), state)

    patch.setattr(Catalog, "_register", eager)


# the quota


@mutant(
    "P2",
    "catalog.part.Catalog.surviving",
    Named(
        "property/test_registry_invariants.py"
        "::test_a_write_is_refused_exactly_if_it_would_grow_the_registry_past_its_quota",
        "AssertionError|assert |distinct failures",
    ),
)
def count_duplicates_and_failed_conditions_towards_the_quota(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Catalog, "surviving", lambda self, command, sizes, revision: sizes)


# changes


@mutant(
    "P6", "changes.ChangeRing.since", Named("unit/artemis/test_changes.py::test_every_later_change_once_and_in_order")
)
def leave_out_the_first_change(patch: pytest.MonkeyPatch) -> None:
    guarded = ChangeRing.since
    patch.setattr(ChangeRing, "since", lambda self, revision: guarded(self, revision + 1))


@mutant(
    "P6",
    "changes.ChangeRing.since",
    Named("unit/artemis/test_changes.py::test_a_full_ring_drops_the_oldest_and_says_from_where_it_is_complete"),
)
def hide_that_changes_were_dropped(patch: pytest.MonkeyPatch) -> None:
    guarded = ChangeRing.since
    patch.setattr(ChangeRing, "since", lambda self, revision: guarded(self, max(revision, self.oldest)))


# the state's digest


@mutant(
    "P8",
    "digests.StateDigests._compare",
    Named("simulation/test_digests.py::test_a_node_with_a_damaged_state_is_quarantined_and_the_others_go_on"),
)
def compare_no_digests(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StateDigests, "_compare", lambda self, index, own, of_entry: None)


@mutant(
    "P8",
    "digests.StateDigests.advance_scrub",
    Named("simulation/test_digests.py::test_a_node_with_a_damaged_state_is_quarantined_and_the_others_go_on"),
)
def never_read_the_records_again(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StateDigests, "advance_scrub", lambda self, now: None)


@mutant("P8", "digests.StateDigests._compare", Named("unit/consensus/test_digests.py::test_of_five_three_must_agree"))
def believe_the_first_two(patch: pytest.MonkeyPatch) -> None:
    guarded = StateDigests.__init__

    def credulous(self: StateDigests, *args: Any) -> None:
        guarded(self, *args)
        self._quorum = 2

    patch.setattr(StateDigests, "__init__", credulous)


@mutant(
    "P8",
    "engine.Engine._refuse_if_stopped",
    Named("simulation/test_digests.py::test_a_node_with_a_damaged_state_is_quarantined_and_the_others_go_on"),
)
def serve_while_quarantined(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Engine, "_refuse_if_stopped", lambda self: None)
