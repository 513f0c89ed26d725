"""Members report wall clocks that differ by more than a minute, and mistake nothing else for that."""

import pytest

from artemis.api.service.findings import clock_findings
from tests.simulation.harness.directed import engine_of, settled_cluster

MONTH_S = 30 * 86_400


def set_clocks(cluster, errors_s):
    for machine, error_s in zip(cluster.machines.values(), errors_s, strict=True):
        machine.wall_error_ms = error_s * 1000
    cluster.world.run_for(2)


def messages_of(engine):
    return {each.member: each.message for each in clock_findings(engine.readiness.status())}


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("errors_s", "named"),
    [
        ((0, 0, 62), {"n3": "62 s ahead of that of n1"}),
        ((-MONTH_S, 0, 0), {"n1": "2,592,000 s behind that of n2"}),
        ((0, 0, 59), {}),
        ((MONTH_S,) * 3, {}),
        ((0, -40, 40), {"n2": "80 s behind that of n3", "n3": "80 s ahead of that of n2"}),
        ((300, 300, 0, 0, 0), {"n1": "300 s ahead of that of n3", "n2": "300 s ahead of that of n3"}),
    ],
)
def test_every_member_names_the_same_outliers_until_they_are_corrected(errors_s, named):
    cluster = settled_cluster("skew", len(errors_s))
    set_clocks(cluster, errors_s)
    for engine in cluster.engines():
        messages = messages_of(engine)
        assert messages.keys() == named.keys()
        assert all(text in messages[name] for name, text in named.items()), messages
    set_clocks(cluster, [0] * len(errors_s))
    assert not any(map(messages_of, cluster.engines()))


@pytest.mark.slow
def test_pongs_that_have_waited_during_a_pause_show_no_skew():
    cluster = settled_cluster("paused")
    set_clocks(cluster, (0, 0, 0))
    engine_of(cluster, "n1").response_times.ping()
    cluster.pause("n1")
    cluster.world.run_for(70)
    cluster.resume("n1")
    assert not cluster.world.run_until_true(lambda: any(map(messages_of, cluster.engines())), within=3)
