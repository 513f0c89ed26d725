"""How often a client must renew so that its lease survives an outage of the cluster.

The lease clock stops during the outage, but a client that misses a renewal and does not retry uses up to two of its
intervals: one before the outage and one after it.
"""

from __future__ import annotations

from functools import partial

import pytest

from artemis.catalog.commands import Renew
from artemis.outcomes import Renewed
from tests.simulation.harness.clients import Door, elements_of, key, register
from tests.simulation.harness.directed import engine_of, leader_of, quick_cluster, settle

SERVICE = "leased"
TTL_S = 12.0
CLIENTS = [f"i{number}" for number in range(40)]
"""Fewer than protection needs. Their renewals are spread evenly over the interval."""


def expired_after(outage: str, outage_s: float, interval_s: float, retry_s: float | None = None) -> set[str]:
    """The clients that lose their lease. Without ``retry_s``, a failed renewal waits for the next interval."""
    cluster = quick_cluster(f"{outage} {outage_s} {interval_s} {retry_s}")
    world, door = cluster.world, Door(cluster)

    def renew(name: str, node: str) -> None:
        def answered(outcome) -> None:
            if retry_s is not None and not isinstance(outcome, Renewed):
                world.after(retry_s, partial(renew, name, node))

        command = Renew(keys=(key(SERVICE, name),))
        door.ask(node, lambda engine, answer: engine.proposals.propose(command, None, 100, answer), 0.2, answered)

    def on_schedule(name: str, node: str) -> None:
        renew(name, node)
        world.after(interval_s, partial(on_schedule, name, node))

    engine_of(cluster, "n1").proposals.propose(
        register(SERVICE, CLIENTS, int(TTL_S * 1000)), None, 1000, lambda _: None
    )
    for number, name in enumerate(CLIENTS):
        world.after(interval_s * (number + 1) / len(CLIENTS), partial(on_schedule, name, cluster.members[number % 3]))
    world.run_for(interval_s + 1)
    assert elements_of(engine_of(cluster, "n1").state.registry, SERVICE) == set(CLIENTS)

    for node in cluster.members if outage == "all killed" else [leader_of(cluster)]:
        (cluster.pause if outage == "leader paused" else cluster.kill)(node)
    world.run_for(outage_s)
    cluster.calm()
    world.run_for(TTL_S + 2)
    settle(cluster)
    return set(CLIENTS) - elements_of(engine_of(cluster, "n1").state.registry, SERVICE)


OUTAGES = [("leader paused", 0.8), ("all killed", 0.3), ("all killed", 17.0)]


@pytest.mark.sample(1)
@pytest.mark.parametrize(("outage", "outage_s"), OUTAGES)
def test_a_client_that_renews_twice_per_ttl_survives_an_outage(outage: str, outage_s: float) -> None:
    assert expired_after(outage, outage_s, interval_s=(TTL_S - 1) / 2) == set()


@pytest.mark.slow
@pytest.mark.parametrize(("outage", "outage_s"), OUTAGES)
def test_a_client_that_retries_promptly_survives_an_outage(outage: str, outage_s: float) -> None:
    assert expired_after(outage, outage_s, interval_s=8, retry_s=1) == set()


@pytest.mark.slow
@pytest.mark.parametrize(("outage", "outage_s"), OUTAGES)
def test_a_client_that_does_neither_can_lose_its_lease(outage: str, outage_s: float) -> None:
    assert expired_after(outage, outage_s, interval_s=8)
