"""Two simulated regions that import each other: drawn runs, and situations that draws seldom reach."""

from __future__ import annotations

from collections import Counter

import pytest

from artemis.regions.commands import ImportBatch
from tests.simulation.harness.region_checks import copy_of
from tests.simulation.harness.regions import FOREVER_MS, LINK_FAULTS, RegionSettings, RegionsRun, drawn
from tests.support.forks import printed_with
from tests.support.replica import instance, register

REPLAY = """
from tests.simulation.harness.regions import drawn
print(drawn(3).run(8.0))
"""


@pytest.mark.slow
def test_the_copies_follow_their_exporters_through_cuts_kills_restores_and_compaction() -> None:
    settings = RegionSettings(node_faults=("kill", "isolate"), link_faults=LINK_FAULTS, fault_pause=2.0, changes_max=12)
    runs = [RegionsRun(seed, settings).run(15.0) for seed in (1, 2)]
    happened = sum((run.faults + run.met for run in runs), Counter())
    assert {"kill", "restore", "changes checked against the exporter's order"} <= happened.keys()


@pytest.mark.repetition(
    of="simulation/test_regions.py::test_the_copies_follow_their_exporters_through_cuts_kills_restores_and_compaction"
)
@pytest.mark.slow
def test_drawn_runs_keep_the_promises_and_do_what_they_claim() -> None:
    met = sum((drawn(seed).run(30.0).met for seed in range(1, 11)), Counter())
    assert met["changes checked against the exporter's order"] > 500
    situations = {"copy followed a restored exporter", "another member took over a link", "resync of several batches"}
    assert situations <= met.keys()


@pytest.mark.repetition(of="simulation/test_seeds.py::test_the_same_seed_is_the_same_run_under_any_hash_seed")
@pytest.mark.tools
def test_the_same_seed_is_the_same_run_under_any_hash_seed() -> None:
    assert printed_with("12345", "-c", REPLAY).strip() == str(drawn(3).run(8.0))


def test_a_region_restarts_serves_its_copy_and_writes_while_its_link_is_cut() -> None:
    run = RegionsRun("cut", RegionSettings())
    with run.linked():
        copy = copy_of(run.us.registry, "eu")
        run.cut(run.us, 22.0)
        run.eu.commit(register(instance("orders", "late", region_id="eu"), ttl_ms=FOREVER_MS))
        run.us.cluster.power_cut(*run.us.cluster.members)
        run.us.cluster.start_all()
        run.us.commit(register(instance("orders", "local", region_id="us"), ttl_ms=FOREVER_MS))
        run.world.run_for(16.0)
        for engine in run.us.cluster.engines():
            assert copy_of(engine.state.registry, "eu") == copy
            assert len(engine.state.registry.service("orders-anchors@eu").held) == len(copy)
        run.converge()
        assert len(copy_of(run.us.registry, "eu")) == len(copy) + 1


@pytest.mark.slow
def test_a_stalled_member_cannot_commit_its_old_page() -> None:
    run = RegionsRun("paused", RegionSettings())
    with run.linked():
        poller = run.us.registry.imports.by_name["eu"].member
        node = run.us.frontends.servers[poller].node
        propose, held = node.propose, []

        def hold(command, **options):
            if not isinstance(command, ImportBatch) or not command.changes:
                return propose(command, **options)
            held.append(command)
            return run.us.frontends.servers[poller].loop.create_future()

        node.propose = hold  # the member stalls between receiving a page and proposing it
        run.eu.commit(register(instance("orders", "a", region_id="eu", port=1), ttl_ms=FOREVER_MS))
        assert run.world.run_until_true(held.__len__, within=5.0)
        node.propose = propose
        run.eu.commit(register(instance("orders", "a", region_id="eu", port=2), ttl_ms=FOREVER_MS))
        run.converge()
        assert run.us.registry.imports.by_name["eu"].member != poller
        outcomes = run.us.propose(held[0])
        assert run.world.run_until_true(outcomes.__len__, within=5.0)
        assert outcomes[0].reason == "conflict"
