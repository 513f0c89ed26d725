"""Planted bugs in who probes a health check, when, and what is reported."""

from types import SimpleNamespace

from msgspec.structs import replace

from artemis.api.jobs.checks import coordinator, job, schedule
from artemis.api.jobs.checks.coordinator import Coordinator
from artemis.api.jobs.checks.job import CheckJob
from artemis.api.service.checks import ranking as check_ranking
from artemis.api.service.checks.results import ProbeResult
from tests.simulation.mutants.mutant import Named, mutant


def by(test):
    return Named(f"simulation/test_checks.py::test_{test}")


BROKEN_ROUTE = by("one_member_with_a_broken_route_hides_nothing_and_loses_its_checks[refused]")
THRESHOLDS = by("it_takes_the_threshold_at_one_member_and_one_probe_at_another")
STEADY = by("steady_results_cost_one_empty_report_per_member_in_two_seconds")


def wrap(patch, owner, name, wrapper):
    """Replace a function by ``wrapper``, which gets the original as its first argument."""
    original = getattr(owner, name)
    patch.setattr(owner, name, lambda *arguments, **options: wrapper(original, *arguments, **options))


@mutant("P9", "job.CheckJob._tick", by("with_one_prober_of_three_voters_checks_pass_but_never_fail"))
def take_the_only_prober_for_the_only_voter(patch):
    wrap(patch, CheckJob, "_report_if_due", lambda report, self, alone: report(self, alone=len(self.probers) == 1))


@mutant("P9", "coordinator.Coordinator._kind_to_report", THRESHOLDS)
def report_the_first_failed_probe(patch):
    def impatient(observe, self, observation):
        for _ in range(3):
            observe(self, observation)

    wrap(patch, Coordinator, "observe", impatient)


@mutant("P9", "coordinator.Coordinator.observe", by("an_overloaded_prober_reports_nothing"))
def blame_the_instance_for_overload(patch):
    timeout = ProbeResult("fail", "timeout")
    wrap(patch, Coordinator, "observe", lambda observe, self, o: observe(self, replace(o, result=o.result or timeout)))


@mutant("P9", "coordinator.Coordinator.review", by("failures_and_recoveries_are_noticed_in_time[default-silent]"))
def confirm_a_suspicion_at_the_next_interval(patch):
    def assign(original, progress, immediately):
        return original(progress, immediately=progress.check.verdict == "starting")

    wrap(patch, coordinator, "_assign", assign)


@mutant("P9", "schedule._first_delay_ms", by("a_failure_is_noticed_in_time_when_a_prober_dies[nearly-equal-0.8]"))
def wait_an_interval_after_a_takeover(patch):
    patch.setattr(schedule, "_first_delay_ms", lambda assignment, now_ms: assignment.interval_ms)


@mutant("P9", "job.CheckJob._review", by("only_the_checks_of_a_dead_member_move"))
def keep_the_ranking_when_a_prober_leaves(patch):
    def review(original, self):
        self._probers = self.probers if len(self.probers) < len(self._probers) else self._probers
        return original(self)

    wrap(patch, CheckJob, "_review", review)


@mutant("P9", "job.CheckJob._tick", by("checks_are_probed_again_after_a_fault_of_a_probing_process[restarts]"))
def assign_nothing_to_a_new_process(patch):
    def tick(original, self):
        self._generation = self.process.generation
        return original(self)

    wrap(patch, CheckJob, "_tick", tick)


@mutant("P9", "job.CheckJob._propose", by("a_report_that_was_lost_is_repeated_without_another_probe"))
def forget_a_lost_report(patch):
    patch.setattr(Coordinator, "retry", lambda self, results: None)


@mutant("P9", "check_ranking.active_probers", by("one_member_with_a_broken_route_keeps_nothing_hidden"))
def probe_a_failing_check_from_one_member(patch):
    patch.setattr(check_ranking, "is_healthy", lambda check: True)


@mutant("P9", "check_ranking.ranked_probers", BROKEN_ROUTE)
def rank_an_overruled_member_as_before(patch):
    wrap(patch, check_ranking, "ranked_probers", lambda rank, check, probers: rank(replace(check, doubted=()), probers))


@mutant("P9", "coordinator._reports_pass", STEADY)
def report_every_pass(patch):
    patch.setattr(coordinator, "_reports_pass", lambda progress, latest: True)


@mutant("P9", "coordinator.Coordinator.review", by("failures_and_recoveries_are_noticed_in_time[default-refused]"))
def keep_old_failures_after_a_recovery(patch):
    patch.setattr(coordinator, "is_healthy", lambda check: True)


@mutant("P9", "job.CheckJob._tick", by("an_outage_of_the_whole_network_hides_nothing_when_it_ends"))
def probe_without_a_quorum(patch):
    patch.setattr(job, "is_current", lambda status: True)


@mutant("P9", "coordinator.Coordinator._kind_to_report", by("only_a_failed_probe_removes_an_instance"))
def remove_an_instance_that_passes_again(patch):
    def kind(original, self, progress, latest, facts):
        failed = original(self, progress, SimpleNamespace(outcome="fail", reason="refused"), facts)
        return failed if failed == "remove" else original(self, progress, latest, facts)

    wrap(patch, Coordinator, "_kind_to_report", kind)
