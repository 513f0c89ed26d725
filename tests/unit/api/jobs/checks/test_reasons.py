"""A check shows the latest kind of its failure, and changing output costs few log entries or none."""

from itertools import cycle, islice
from random import Random

import pytest

from artemis import formats
from artemis.api.common.checks.targets import resolve_target
from artemis.api.jobs.checks.coordinator import REASON_PROBES_MAX, REASON_PROBES_MIN, ClusterFacts, Coordinator
from artemis.api.jobs.checks.messages import Observation
from artemis.api.service.checks.results import PASS, ProbeResult
from artemis.checks.commands import Report
from tests.support.checks import PASSING_TCP, CheckedReplica
from tests.support.replica import instance

ONE = instance(ip="10.0.0.1")
MEMBERS = ["n1", "n2"]
REFUSED, TIMEOUT = ProbeResult("fail", "refused"), ProbeResult("fail", "timeout")


def status(code, outcome="fail"):
    return ProbeResult(outcome, "status", code)


class Probers:
    """Two members that probe one check, which begins as failing with ``refused``."""

    def __init__(self, log_format=formats.LATEST_REASONS):
        self.replica = CheckedReplica(log_format=log_format)
        self.replica.add(ONE, PASSING_TCP)
        self.replica.fail(ONE)
        self.coordinators = {name: Coordinator(name, lambda _: resolve_target(PASSING_TCP, ONE)) for name in MEMBERS}

    def probe(self, results, second=None):
        """Let both members see each result, unless the second has its own. Returns the number of log entries."""
        entries = 0
        facts = ClusterFacts(0, False, False, self.replica.log_format >= formats.LATEST_REASONS)
        for result in results:
            for (name, coordinator), seen in zip(self.coordinators.items(), (result, second or result), strict=True):
                check = self.replica.check(ONE)
                coordinator.review(check.id, check, MEMBERS)
                if progress := coordinator.assigned.get(check.id):
                    coordinator.observe(Observation(check.id, progress.token, "tcp", seen))
                if reported := coordinator.take_results(facts):
                    self.replica.propose(Report(name, tuple(reported)))
                    entries += 1
        return entries

    @property
    def shown(self):
        found = self.replica.check(ONE).status
        return found.verdict, found.reason, found.code


def test_each_lasting_kind_of_failure_costs_one_entry():
    probers = Probers()
    assert probers.probe([REFUSED] * 20) == 0
    for result in status(404), status(503), TIMEOUT, REFUSED:
        assert probers.probe([result] * 30) == 1
        assert probers.shown == ("failing", result.reason, result.code)


def test_a_warning_follows_its_reason_too():
    probers = Probers()
    for result in status(429, "warn"), status(418, "warn"):
        assert probers.probe([result] * 10) == 1
        assert probers.shown == ("warning", "status", result.code)


@pytest.mark.parametrize("codes", [(500, 503), range(500, 600)], ids=["alternating", "all different"])
def test_a_code_that_differs_at_every_probe_costs_no_further_entry(codes):
    probers, results = Probers(), cycle(map(status, codes))
    assert probers.probe(islice(results, REASON_PROBES_MIN)) == 1
    assert (probers.probe(islice(results, 300)), probers.shown[1]) == (0, "status")


def test_reasons_that_alternate_or_differ_between_members_do_not_take_turns():
    assert Probers().probe([TIMEOUT, REFUSED] * 150) == 0
    assert Probers().probe([status(404)] * 300, second=TIMEOUT) == 1


def test_random_failures_cost_few_entries_and_a_recovery_forgets_them():
    probers, random = Probers(), Random(1)
    kinds = [REFUSED, TIMEOUT, status(500), status(503)]
    assert (
        probers.probe([each for _ in range(300) for each in [random.choice(kinds)] * 4])
        <= 5 + 1_200 // REASON_PROBES_MAX
    )
    probers.probe([PASS] * 5 + [REFUSED] * 5 + [status(404)] * REASON_PROBES_MIN)
    assert probers.shown == ("failing", "status", 404)


def test_nothing_is_reported_that_the_previous_format_would_ignore():
    probers = Probers(formats.LATEST_REASONS - 1)
    assert (probers.probe([status(404)] * 20), probers.shown) == (0, ("failing", "refused", 0))
