"""Planted bugs in the upgrade hold, in the gate that refuses older log formats, and in clock skew detection."""

from __future__ import annotations

import pytest

from artemis.cluster import backup
from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT
from artemis.commands import LOG_FORMAT
from artemis.consensus.digests import StateDigests
from artemis.consensus.format_gate import FormatGate
from artemis.consensus.messages import StateDigest
from artemis.consensus.response_times import ResponseTimes
from artemis.consensus.status import ClockOffset
from artemis.consensus.storage.journal import Journal
from tests.simulation.mutants.mutant import Named, mutant

HOLD = "simulation/test_upgrade_hold.py::test_"
GATE = "simulation/test_format_gate.py::test_"


@mutant("P1", "digests.StateDigests.common_format", Named(HOLD + "a_single_node_obeys_its_own_hold"))
def leader_ignores_its_own_hold(patch: pytest.MonkeyPatch) -> None:
    common_format = StateDigests.common_format.fget
    patch.setattr(StateDigests, "common_format", property(lambda it: common_format(it) if it.peers else LOG_FORMAT))


@mutant(
    "P8", "messages.StateDigest.readable_format", Named(HOLD + "a_held_cluster_finds_a_member_whose_state_has_diverged")
)
def held_members_are_not_compared(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(StateDigest, "readable_format", property(lambda report: report.format))


@mutant(
    "P8", "journal.Journal.segment_version", Named(HOLD + "an_uncommitted_entry_in_the_new_format_makes_a_hold_late")
)
def promise_a_rollback_despite_newer_entries(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Journal, "segment_version", 0)


@mutant(
    "P1", "backup.initial_state", Named("unit/artemis/cluster/test_backup.py::test_a_hold_caps_the_format_of_a_restore")
)
def restore_ignores_the_hold(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(backup, "capped_format", lambda hold, current: LOG_FORMAT)


@mutant("P8", "format_gate.FormatGate.is_open", Named(GATE + "a_follower_serves_nothing_in_an_old_format"))
def serve_an_old_format(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FormatGate, "is_open", True)


@mutant(
    "P1",
    "format_gate.FormatGate.entry_format",
    Named(GATE + "a_leader_raises_the_format_only_with_a_quorum_that_reads_it"),
)
def raise_the_format_alone(patch: pytest.MonkeyPatch) -> None:
    entry_format = FormatGate.entry_format
    patch.setattr(FormatGate, "entry_format", lambda gate: entry_format(gate) or PREVIOUS_FORMAT)


@mutant(
    "P1",
    "format_gate.FormatGate.entry_format",
    Named(GATE + "a_quorum_of_stopped_members_serves_all_acknowledged_writes"),
)
def wait_for_all_members_to_open_the_gate(patch: pytest.MonkeyPatch) -> None:
    entry_format = FormatGate.entry_format
    patch.setattr(FormatGate, "entry_format", lambda gate: entry_format(gate) if gate.digests.common_format else None)


@mutant(
    "P1",
    "format_gate.FormatGate.on_report",
    Named(GATE + "an_old_member_gets_no_entry_that_it_cannot_read_until_it_is_upgraded"),
)
def replicate_to_an_old_member(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FormatGate, "on_report", lambda gate, peer, report: None)


@mutant("P8", "format_gate.FormatGate.accepts", Named(GATE + "one_upgraded_member_serves_nothing_and_names_the_others"))
def follow_an_old_leader(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FormatGate, "accepts", lambda gate, peer, message: True)


@mutant("P1", "format_gate.FormatGate.may_lead", Named(GATE + "an_older_hold_keeps_the_format_until_it_is_removed"))
def finalize_against_an_older_hold(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FormatGate, "may_lead", True)


@mutant(
    "P8",
    "response_times.ResponseTimes.clock_offset",
    Named("simulation/test_clock_skew.py::test_pongs_that_have_waited_during_a_pause_show_no_skew"),
)
def take_a_late_pong_for_a_wrong_clock(patch: pytest.MonkeyPatch) -> None:
    bounded = ResponseTimes.clock_offset

    def exact(self: ResponseTimes, name: str) -> ClockOffset | None:
        offset = bounded(self, name)
        return offset and ClockOffset(offset.least_ms, offset.least_ms)

    patch.setattr(ResponseTimes, "clock_offset", exact)
