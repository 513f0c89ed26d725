"""Planted bugs in the replicated state of health checks."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from artemis.catalog.serving import Serving
from artemis.checks import part, verdicts
from artemis.checks.part import HealthChecks
from artemis.checks.table import Timers
from artemis.checks.verdicts import Verdicts
from artemis.model import InstanceHealth, Record
from artemis.outages.interruptions import Interruptions
from artemis.outages.losses import Losses, ServiceLoss
from tests.simulation.mutants.mutant import Named, mutant, rewrite

MODEL = Named("property/test_checks_model.py::test_the_properties_hold_after_every_entry")
INTERRUPTIONS_MODEL = Named(
    "property/test_interruptions_model.py::test_only_a_failure_of_the_last_serving_instance_interrupts"
)
TESTS = "unit/artemis/checks/test_check_state.py::"


@mutant("P9", "verdicts.Verdicts.apply_probe", MODEL)
def believe_one_member(patch: pytest.MonkeyPatch) -> None:
    guarded = Verdicts.apply_probe
    patch.setattr(Verdicts, "apply_probe", lambda self, *arguments, alone: guarded(self, *arguments, alone=True))


@mutant("P9", "health.part.Health._report", MODEL)
def apply_stale_results(patch: pytest.MonkeyPatch) -> None:
    guarded = HealthChecks._report

    def careless(self, command, state):
        results = tuple(replace(each, step=self.table.by_id[each.id].step) for each in command.results)
        return guarded(self, replace(command, results=results), state)

    patch.setattr(HealthChecks, "_report", careless)


@mutant("P9", "model.InstanceHealth.hidden", MODEL)
def let_a_pass_undo_a_pull_out(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(InstanceHealth, "hidden", property(lambda self: self.failing))


@mutant("P9", "verdicts.is_silence", MODEL)
def hold_checks_that_got_an_answer(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(verdicts, "is_silence", lambda reason: True)


@mutant("P9", "verdicts.Verdicts._verdict_of_silence", Named(TESTS + "test_silence_beyond_the_allowance_is_held"))
def never_hold_a_check(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Verdicts, "_verdict_of_silence", lambda self, check, state: "failing")


@mutant("P9", "verdicts.Verdicts.removal_suspended", Named(TESTS + "test_mass_silence_removes_nothing"))
def remove_during_an_outage(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Verdicts, "removal_suspended", False)


@mutant("P9", "health.part.Health._put", Named(TESTS + "test_the_same_address_and_checks_keep_their_verdicts"))
def reset_verdicts_at_each_registration(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(part, "address_fields", lambda instance: object())


@mutant("P9", "health.part.Health.restore", MODEL)
def lose_timers_in_a_snapshot(patch: pytest.MonkeyPatch) -> None:
    guarded = HealthChecks.restore

    def forgetful(self, reader, state):
        guarded(self, reader, state)
        self._verdicts.timers = Timers()

    patch.setattr(HealthChecks, "restore", forgetful)


@mutant("P9", "model.Record.permanent", Named(TESTS + "test_a_permanent_instance_has_no_lease"))
def give_permanent_instances_a_lease(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Record, "permanent", False)


@mutant(
    "P9",
    "losses.ServiceLoss.rank",
    Named("unit/api/service/test_lost_services.py::test_jobs_before_and_after_do_not_displace_an_established_service"),
)
def rank_lost_services_by_time_alone(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ServiceLoss, "rank", lambda self: (0, 0, self.at_ms))


@mutant(
    "P9",
    "losses.Losses._forget_old",
    Named("property/test_wall_clocks.py::test_the_same_log_retains_the_same_data_under_any_wall_clocks"),
)
def forget_losses_by_the_wall_clock(patch: pytest.MonkeyPatch) -> None:
    by_wall_clock = "[name for name, loss in self._by_service.items() if state.at_ms - loss.at_ms >= RETENTION_MS_MIN]"
    rewrite(patch, Losses._forget_old, "self._deadlines.due(state.clock_ms)", by_wall_clock)


@mutant("P9", "interruptions.Interruptions.on_failing", INTERRUPTIONS_MODEL)
def forget_which_failing_instance_served_last(patch: pytest.MonkeyPatch) -> None:
    rewrite(patch, Interruptions.on_failing, "self._add_failing(record.key)", "pass")


@mutant("P9", "catalog.serving.Serving.restore", INTERRUPTIONS_MODEL)
def count_standbys_as_serving_after_a_snapshot(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Serving, "restore", lambda self, down: None)
