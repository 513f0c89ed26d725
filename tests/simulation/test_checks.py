"""The promises of health checks that depend on who probes and reports, with their time bounds, in virtual time."""

from collections import Counter
from itertools import permutations
from typing import NamedTuple

import pytest

from artemis.api.service.checks.results import PASS
from tests.simulation.harness.checks import BUSY, OVERLOADED, REFUSED, SILENT, CheckScenario
from tests.simulation.harness.directed import followers_of, leader_of, settle

ALL = range(1, 25)
"""Enough instances for every ranking and for phases all over an interval, and too few for protection."""


class Timing(NamedTuple):
    interval_ms: int = 10_000
    timeout_ms: int = 2_000
    failures: int = 2
    passes: int = 1

    @property
    def period_s(self):
        return max(self.interval_ms, self.timeout_ms) / 1000

    @property
    def hidden_within_s(self):
        return self.failures * self.period_s + 2 * self.timeout_ms / 1000 + 1

    @property
    def listed_within_s(self):
        return self.passes * self.period_s + self.timeout_ms / 1000 + 1

    @property
    def takeover_s(self):
        return 7 + self.failures * self.period_s


QUICK = Timing(1_000, 300)
TIMINGS = {
    "default": Timing(),
    "first-result": Timing(1_000, 100, failures=1),
    "long-timeout": Timing(1_000, 3_000, failures=3, passes=3),
    "nearly-equal": Timing(5_000, 4_500, passes=2),
}


@pytest.fixture
def start(request):
    """Returns a scenario in which ``ALL`` instances pass."""
    scenarios = []

    def start(timing=QUICK, members=3, seed="", **fields):
        scenario = CheckScenario(f"{request.node.name}{seed}", members)
        scenarios.append(scenario)
        scenario.register(ALL, **timing._asdict(), **fields)
        scenario.expect("passing", ALL, within=timing.listed_within_s)
        scenario.world.run_for(0.5)
        return scenario

    yield start
    for scenario in scenarios:
        scenario.close()


# Promise 2: two members must see a failure


@pytest.mark.slow
@pytest.mark.parametrize("result", [REFUSED, SILENT], ids=["refused", "silent"])
def test_one_member_with_a_broken_route_hides_nothing_and_loses_its_checks(start, result):
    scenario = start()
    its_own = [number for number in ALL if scenario.ranking(number)[0] == "n2"]
    scenario.routes["n2"] = result
    scenario.expect_no_revision(5)
    assert sum((job.overruled for job in scenario.jobs.values()), Counter()) == {"n2": len(its_own)}
    since, scenario.reports = scenario.world.now, []
    scenario.expect_no_revision(5)
    assert not any("n2" in scenario.probers_of(number, since) for number in ALL)
    assert not any(report.results for report in scenario.reports)


def test_a_single_voter_needs_no_confirmation(start):
    scenario = start(members=1)
    scenario.set_results(ALL, REFUSED)
    scenario.expect("failing", ALL, within=QUICK.hidden_within_s)


@pytest.mark.slow
def test_it_takes_the_threshold_at_one_member_and_one_probe_at_another(start):
    timing = QUICK._replace(failures=3, passes=3)
    scenario = start(timing)
    for _ in range(4):
        scenario.set_results(ALL, REFUSED)
        scenario.expect_no_revision(1.9)
        scenario.set_results(ALL, PASS)
        scenario.expect_no_revision(1.1)
    scenario.probes.clear()
    scenario.set_results(ALL, REFUSED)
    scenario.expect("failing", ALL, within=timing.hidden_within_s)
    for number in ALL:
        first, second, _ = scenario.ranking(number)
        assert [probe.member for probe in scenario.probes[number] if probe.result == REFUSED][:3] == [first] * 3
        assert scenario.check(number).status.seen_by == (first, second)
    scenario.set_results(ALL, PASS)
    scenario.expect_no_revision(1.9)


@pytest.mark.slow
def test_a_check_warns_between_its_two_thresholds(start):
    timing = QUICK._replace(failures=5)
    scenario = start(timing, warning_failures=2)
    for result, verdict, within_s in ((PASS, "passing", timing.listed_within_s), (REFUSED, "failing", 5)):
        scenario.set_results(ALL, REFUSED)
        scenario.expect_no_revision(0.9)
        scenario.expect("warning", ALL, within=2)
        assert {scenario.check(number).status.reason for number in ALL} == {"refused"}
        scenario.set_results(ALL, result)
        scenario.expect(verdict, ALL, within=within_s)


@pytest.mark.slow
def test_an_overloaded_prober_reports_nothing(start):
    scenario = start()
    scenario.set_results(ALL, OVERLOADED)
    scenario.expect_no_revision(5)
    assert {scenario.check(number).suspect for number in ALL} == {None}


# Promises 3 and 4: time bounds


@pytest.mark.ci_sample(4)
@pytest.mark.slow
@pytest.mark.parametrize("result", [REFUSED, SILENT], ids=["refused", "silent"])
@pytest.mark.parametrize("name", TIMINGS)
def test_failures_and_recoveries_are_noticed_in_time(start, name, result):
    timing = TIMINGS[name]
    scenario = start(timing)
    scenario.set_results(ALL, result)
    scenario.expect("failing", ALL, within=timing.hidden_within_s)
    assert scenario.listed() == set()
    scenario.set_results(ALL, PASS)
    scenario.expect("passing", ALL, within=timing.listed_within_s)
    assert scenario.listed() == set(ALL)
    scenario.expect_no_revision(2)
    assert not any(job.overruled for job in scenario.jobs.values())


@pytest.mark.ci_sample(3)
@pytest.mark.slow
@pytest.mark.parametrize("after", [0.8, 0, 0.5, 0.9])
@pytest.mark.parametrize("name", ["default", "nearly-equal"])
def test_a_failure_is_noticed_in_time_when_a_prober_dies(start, name, after):
    timing = TIMINGS[name]
    scenario = start(timing)
    scenario.set_results(ALL, SILENT)
    scenario.world.after(after * (timing.hidden_within_s - timing.timeout_ms / 1000), lambda: kill_follower(scenario))
    scenario.expect("failing", ALL, within=timing.hidden_within_s + timing.takeover_s)


def kill_follower(scenario):
    scenario.cluster.kill(followers_of(scenario.cluster)[0])


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["restarts", "hangs", "is disabled"])
def test_checks_are_probed_again_after_a_fault_of_a_probing_process(start, fault):
    scenario = start()
    process = scenario.jobs["n1"].process
    if fault == "restarts":
        process.restart()
    elif fault == "hangs":
        process.is_responsive = False
    else:
        process.is_enabled = False
        scenario.world.run_for(0.2)
        scenario.probes.clear()
    scenario.set_results(ALL, REFUSED)
    scenario.expect("failing", ALL, within=QUICK.hidden_within_s + QUICK.takeover_s)
    assert fault != "is disabled" or not any("n1" in scenario.probers_of(number) for number in ALL)


@pytest.mark.slow
@pytest.mark.parametrize("broken", [None, "n1"])
def test_a_new_instance_is_listed_within_a_second(start, broken):
    scenario = start(Timing())
    if broken:
        scenario.routes[broken] = SILENT
    scenario.register(range(101, 121))
    scenario.expect("passing", range(101, 121), within=1)


@pytest.mark.slow
def test_one_member_with_a_broken_route_keeps_nothing_hidden(start):
    scenario = start()
    scenario.routes["n1"] = SILENT
    scenario.set_results(ALL, REFUSED)
    scenario.expect("failing", ALL, within=QUICK.hidden_within_s)
    scenario.set_results(ALL, PASS)
    scenario.expect("passing", ALL, within=QUICK.listed_within_s)
    scenario.expect_no_revision(5)


@pytest.mark.slow
def test_members_that_disagree_about_a_warning_do_not_flap(start):
    scenario = start()
    scenario.routes["n1"] = BUSY
    scenario.world.run_for(2)
    assert scenario.verdicts(ALL) == {"passing", "warning"}
    scenario.expect_no_revision(5)
    del scenario.routes["n1"]
    scenario.expect("passing", ALL, within=QUICK.listed_within_s)


# Promise 5: only transitions reach the log


@pytest.mark.slow
def test_steady_results_cost_one_empty_report_per_member_in_two_seconds(start):
    scenario = start()
    scenario.set_results(ALL[:8], REFUSED)
    scenario.set_results(ALL[8:12], BUSY)
    scenario.expect("failing", ALL[:8], within=QUICK.hidden_within_s)
    scenario.world.run_for(1)
    since, scenario.reports = scenario.world.now, []
    scenario.expect_no_revision(20)
    assert not any(report.results for report in scenario.reports)
    counts = Counter(report.member for report in scenario.reports)
    assert len(counts) == 3
    assert set(counts.values()) <= {10, 11}
    assert [len(scenario.probers_of(number, since)) for number in ALL] == [2] * 8 + [1] * 16


@pytest.mark.slow
def test_only_the_checks_of_a_dead_member_move(start):
    scenario = start()
    dead = followers_of(scenario.cluster)[0]
    rankings = {number: scenario.ranking(number) for number in ALL}
    assert {ranking[0] for ranking in rankings.values()} == {"n1", "n2", "n3"}
    scenario.cluster.kill(dead)
    scenario.expect_no_revision(6.5)
    since = scenario.world.now
    scenario.expect_no_revision(2)
    for number, ranking in rankings.items():
        assert scenario.probers_of(number, since) == {ranking[ranking[0] == dead]}


# Promise 6: verdicts are kept


@pytest.mark.slow
def test_registrations_elections_and_restarts_keep_the_verdicts(start):
    scenario = start()
    cluster = scenario.cluster
    scenario.set_results(ALL[:8], REFUSED)
    scenario.expect("failing", ALL[:8], within=QUICK.hidden_within_s)
    before = [scenario.check(number).status for number in ALL]
    scenario.register(ALL, **QUICK._asdict())
    cluster.take_snapshot("n1")
    cluster.kill(leader_of(cluster))
    scenario.world.run_for(8)
    cluster.power_cut(*cluster.members)
    scenario.world.run_for(30)
    cluster.start_all()
    settle(cluster)
    scenario.world.run_for(5)
    assert [scenario.check(number).status for number in ALL] == before
    scenario.set_results(ALL, PASS)
    scenario.expect("passing", ALL, within=QUICK.listed_within_s)


def test_a_report_that_was_lost_is_repeated_without_another_probe(start):
    scenario = start()
    scenario.loses_reports = True
    scenario.register([99], interval_ms=3_600_000)
    scenario.expect_no_revision(1)
    scenario.loses_reports = False
    scenario.expect("passing", [99], within=0.5)
    assert len(scenario.probes[99]) == 2


# Promise 7: nothing fails without a quorum or without probers


@pytest.mark.slow
def test_an_outage_of_the_whole_network_hides_nothing_when_it_ends(start):
    timing = Timing(4_000, 1_000, failures=3)
    scenario = start(timing)
    for sender, receiver in permutations(scenario.cluster.members, 2):
        scenario.cluster.network.cut(sender, receiver)
    scenario.set_results(ALL, SILENT)
    scenario.expect_no_revision(40)
    scenario.cluster.network.heal_all()
    scenario.set_results(ALL, PASS)
    scenario.reports = []
    scenario.expect_no_revision(15)
    assert len({report.member for report in scenario.reports}) == 3
    assert not any(report.results for report in scenario.reports)


@pytest.mark.slow
def test_with_one_prober_of_three_voters_checks_pass_but_never_fail(start):
    scenario = start()
    for member in ("n1", "n2"):
        scenario.jobs[member].process.is_enabled = False
    scenario.set_results(ALL, REFUSED)
    scenario.expect_no_revision(15)
    assert (scenario.jobs["n1"].probers, scenario.jobs["n1"].probers_required) == (["n3"], 2)
    scenario.reports = []
    scenario.register([99])
    scenario.expect("passing", [99], within=1)
    scenario.world.run_for(3)
    assert sum(len(report.results) for report in scenario.reports) == 1
    scenario.jobs["n1"].process.is_enabled = True
    scenario.expect("failing", ALL, within=1)


@pytest.mark.slow
def test_only_a_failed_probe_removes_an_instance(start):
    scenario = start(Timing(), remove_after_ms=60_000)
    scenario.set_results(ALL, REFUSED)
    scenario.expect("failing", ALL, within=25)
    scenario.expect_no_revision(40)
    for job in scenario.jobs.values():
        job.process.is_enabled = False
    scenario.expect_no_revision(30)
    scenario.set_results(ALL[:8], PASS)
    for job in scenario.jobs.values():
        job.process.is_enabled = True
    scenario.expect("removed", ALL[8:], within=11)
    scenario.expect("passing", ALL[:8], within=11)


# Promise 8: mass silence


@pytest.mark.slow
def test_mass_silence_is_held_without_further_reports_until_an_answer(start):
    scenario, many = start(), range(1, 301)
    scenario.register(many, **QUICK._asdict())
    scenario.expect("passing", many, within=2)
    scenario.set_results(many, SILENT)
    scenario.world.run_for(QUICK.hidden_within_s)
    held = scenario.listed()
    assert (len(held), scenario.verdicts(held)) == (300 - 49, {"held"})
    scenario.reports = []
    scenario.expect_no_revision(3)
    assert not any(report.results for report in scenario.reports)
    scenario.set_results(many, PASS)
    scenario.results[min(held)] = REFUSED
    scenario.expect("failing", [min(held)], within=QUICK.hidden_within_s)
    scenario.expect("passing", set(many) - {min(held)}, within=QUICK.listed_within_s)


# Random faults


@pytest.mark.ci_sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_under_random_faults_healthy_instances_stay_listed_and_all_converge(start, seed):
    scenario = start(members=3 + 2 * (seed % 2))
    cluster, rng = scenario.cluster, scenario.world.stream("faults")
    healthy, flapping = ALL[:12], ALL[12:]
    before = [scenario.check(number).status for number in healthy]
    broken = rng.choice(cluster.members)
    for _ in range(40):
        member, other = rng.sample(cluster.members, 2)
        action, *arguments = rng.choice(
            [
                (cluster.kill, member),
                (cluster.pause, member),
                (cluster.take_snapshot, member),
                (cluster.network.cut, member, other),
                (scenario.jobs[member].process.restart,),
                (scenario.routes.__setitem__, broken, rng.choice([SILENT, REFUSED, OVERLOADED])),
                (scenario.routes.clear,),
                *[(cluster.calm,)] * 3,
            ]
        )
        if action != cluster.kill or len(cluster.running) > 1:
            action(*arguments)
        scenario.set_results(rng.sample(flapping, 4), rng.choice([PASS, BUSY, SILENT, REFUSED]))
        scenario.world.run_for(rng.expovariate(1))
    cluster.calm()
    scenario.routes.clear()
    settle(cluster)
    scenario.world.run_for(QUICK.hidden_within_s + 3)
    assert [scenario.check(number).status for number in healthy] == before
    expected = {PASS: "passing", BUSY: "warning", SILENT: "failing", REFUSED: "failing"}
    assert [scenario.check(each).verdict for each in flapping] == [
        expected[scenario.results[each]] for each in flapping
    ]
    for number in flapping:
        if scenario.check(number).verdict == "failing":
            witnesses = {probe.member for probe in scenario.probes[number] if probe.result in (SILENT, REFUSED)}
            check = scenario.check(number)
            # A later reason needs only one witness, so the change that hid the instance has the two.
            changes = [each for each in scenario.registry.history() if each.key == check.key]
            (status,) = [each for each in changes if each.because == "check-failed"][-1].health.checks
            assert len(witnesses & set(status.seen_by)) == 2
            assert witnesses >= set(check.status.seen_by)
