"""A member that is too slow to renew a lease still gets it held: its report reaches the log."""

from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest

from artemis.api.load.verdict import OverloadReporter, Pressure
from artemis.catalog.commands import Renew
from artemis.errors import Unavailable
from artemis.leases.evidence import Evidence, Renewal
from artemis.outcomes import Renewed
from tests.simulation.harness.clients import elements_of, key, register
from tests.simulation.harness.directed import followers_of, leader_of, quick_cluster

TTL_S = 10
TIMEOUT_S = 0.1


class Application:
    """Sends a heartbeat to one member every second. That member samples its pressure as often."""

    def __init__(self, cluster, member):
        self.cluster, self.member, self.engine = cluster, member, cluster.engine(member)
        self.pressure = Pressure()
        report = partial(self.engine.proposals.report_overload, member)
        node = SimpleNamespace(
            serving_status=self.engine.readiness.serving_status,
            report_overload=report,
            registry=self.engine.state.registry,
        )
        self.reporter = OverloadReporter(node)
        self.engine.proposals.propose(register("s", ("a",), TTL_S * 1000), None, 5_000, lambda _: None)
        assert cluster.world.run_until_true(self.is_listed, within=5)

    def is_listed(self):
        newest = max(self.cluster.engines(), key=lambda engine: engine.core.applied_index)
        return "a" in elements_of(newest.state.registry, "s")

    def run(self, seconds):
        for _ in range(seconds):
            self.cluster.machines[self.member].process.run(partial(self.serve, self.cluster.world.now))
            self.cluster.world.run_for(1)

    def serve(self, sent_at):
        late_s = self.cluster.world.now - sent_at
        self.pressure.on_lag(late_s, 0.0)
        if late_s >= TIMEOUT_S:
            self.on_outcome(None)
        else:
            with suppress(Unavailable):
                self.engine.proposals.propose(Renew(keys=(key("s", "a"),)), None, 100, self.on_outcome)
        self.reporter.on_sample([self.pressure])
        self.pressure = Pressure()

    def on_outcome(self, outcome):
        if not isinstance(outcome, Renewed):
            self.pressure.failed.add(Renewal(key("s", "a")), 1)


@pytest.mark.slow
@pytest.mark.parametrize("members", [3, 5])
@pytest.mark.parametrize("fault", ["disk", "cpu", "cpu of all"])
def test_a_slow_member_evicts_nobody_and_the_hold_ends_with_the_overload(members, fault):
    cluster = quick_cluster(f"overloaded {fault}", members)
    member = followers_of(cluster)[0]
    application = Application(cluster, member)
    if fault == "disk":
        cluster.machines[member].speed.stalled = 8.0
    else:
        for name in cluster.members if fault == "cpu of all" else [member]:
            cluster.throttle(name, 0.9)
    application.run(4 * TTL_S)
    assert application.is_listed()
    cluster.calm()
    assert cluster.world.run_until_true(lambda: not application.is_listed(), within=2 * TTL_S)


@pytest.mark.parametrize(("instance_id", "causes"), [("a", ["lag"]), ("unknown", [])])
def test_a_report_is_stored_only_if_it_concerns_a_lease(instance_id, causes):
    cluster = quick_cluster("reporting")
    engine = Application(cluster, followers_of(cluster)[0]).engine
    engine.proposals.report_overload(engine.node_id, Evidence("lag", (Renewal(key("s", instance_id)),)))
    cluster.world.run_for(1)
    assert [each.cause for each in cluster.engine(leader_of(cluster)).state.registry.overloaded] == causes
