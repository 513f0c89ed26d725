"""The promises for overload, checked on the real server under a simulated CPU quota (``harness/overload``).

``python -m tests.simulation.harness.overload NAME --seed N`` prints the trace of a run.
"""

import pytest

from tests.simulation.harness.overload.cpu import REAL_APPLICATIONS, Costs, Cpu
from tests.simulation.harness.overload.run import simulate
from tests.simulation.harness.overload.scenarios import SCENARIOS, Scenario, capped, drawn
from tests.simulation.harness.world import World

SLOW = ("slow-follower",)
"""All other scenarios are repetitions."""


def case(name):
    return pytest.param(name, marks=pytest.mark.slow if name in SLOW else pytest.mark.repetition)


@pytest.mark.repetition(of="simulation/test_overload.py::test_a_scenario_keeps_all_promises")
@pytest.mark.slow
def test_a_small_fleet_keeps_all_promises_under_a_quota():
    assert simulate(Scenario(capped(0.6, 25), applications=100, sessions=5)).violations == {}


@pytest.mark.parametrize("name", [case(name) for name in SCENARIOS])
def test_a_scenario_keeps_all_promises(name):
    assert simulate(SCENARIOS[name]).violations == {}


@pytest.mark.repetition
@pytest.mark.parametrize("seed", range(1, 7))
def test_drawn_conditions_keep_all_promises(seed):
    assert simulate(drawn(seed), seed).violations == {}


@pytest.mark.repetition
@pytest.mark.tools
def test_a_seed_determines_its_run():
    scenario = Scenario(capped(0.3, 5), applications=200, clients=("python", "eureka", "consul"))
    assert simulate(scenario) == simulate(scenario)


@pytest.mark.tools
@pytest.mark.parametrize(("limit_s", "expected_s"), [(60, 20), (10, 10.5)])
def test_a_quota_stretches_work_until_it_ends(limit_s, expected_s):
    world = World(1)
    cpu = Cpu(world, Costs(), REAL_APPLICATIONS)
    cpu.limit(0.05, limit_s)
    for _ in range(10_000):
        cpu.spend(100)
    assert cpu.used_s == pytest.approx(1)
    assert world.now == pytest.approx(expected_s, abs=0.1)
