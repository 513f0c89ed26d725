"""Short runs of jepsen-lite's lock workload and of the benchmark of locks."""

import inspect
import sys

import pytest

from artemis.api.programs.cli.wrapper import watchdog
from benchmarks.etcd import Etcd
from benchmarks.fleet import load
from benchmarks.locks import command
from jepsen_lite import lock_contender, locks, nemesis
from jepsen_lite.cluster import Cluster
from jepsen_lite.proxy import ProxiedCluster
from tests.support.wrapped_programs import patched_watchdog

pytestmark = pytest.mark.cluster


@pytest.mark.repetition(of="simulation/test_locks.py::test_the_promises_hold_through_kills_partitions_and_pauses")
@pytest.mark.slow
def test_locks_and_keys_hold_while_nodes_and_holders_fail(tmp_path):
    settings = locks.Settings(seed=1, seconds=25, plan=nemesis.plan(1, 25, nemesis.ALL_FAULTS))
    with ProxiedCluster(tmp_path) as cluster:
        result, report = locks.locks(cluster, settings)
    assert result == "valid", report


@pytest.mark.tools
def test_a_client_without_a_deadline_is_caught(tmp_path):
    planted = (
        "import runpy; from artemis.client import Lock; Lock.held = True;"
        "import random; random.randint = lambda *_: 10**6;"
        f"runpy.run_path({lock_contender.__file__!r}, run_name='__main__')"
    )

    def contender(nodes, settings):
        return [sys.executable, "-c", planted, *locks.python_contender(nodes, settings)[3:]]

    assert_caught(tmp_path, contender, "overlap of")


@pytest.mark.tools
def test_the_bug_that_is_planted_in_the_watchdog_still_applies():
    assert list(inspect.signature(watchdog.ProcessTree.scan).parameters) == ["self"]


@pytest.mark.repetition(of="cluster/jepsen/test_jepsen_locks_run.py::test_a_client_without_a_deadline_is_caught")
@pytest.mark.tools
def test_a_wrapper_that_lets_its_work_escape_is_caught(tmp_path):
    # A watchdog that finds no process, and takes the program with it but not its descendants.
    blind = patched_watchdog("ProcessTree.scan = lambda _: []")
    planted = f"{blind}from artemis.api.programs.cli import tools; exit(tools.main())"

    def contender(nodes, settings):
        return [sys.executable, "-c", planted, *locks.lock_wrapper(nodes, settings)[1:]]

    assert_caught(tmp_path, contender, "overlap of")


@pytest.mark.tools
def test_a_campaign_whose_old_handles_get_the_new_token_is_caught(tmp_path):
    planted = (
        "import runpy; from artemis.client import Campaign;"
        "first = Campaign._next_lock; Campaign._next_lock = lambda self: vars(self).get('_lock') or first(self);"
        f"runpy.run_path({lock_contender.__file__!r}, run_name='__main__')"
    )

    def contender(nodes, settings):
        return [sys.executable, "-c", planted, *locks.campaign_contender(nodes, settings)[3:]]

    assert_caught(tmp_path, contender, "lost update: the key")


def assert_caught(tmp_path, contender, violation):
    """Whether a successor is ready at the right moment is a matter of chance, so a few runs may be needed."""
    plan = [nemesis.Fault(kind="pause", target="follower", lasts_s=0.1, then_quiet_s=15)]
    with Cluster(tmp_path / "cluster") as cluster:
        for seed in range(1, 6):
            settings = locks.Settings(seed=seed, seconds=15, plan=plan, contenders=2, key_clients=0, worst_case=True)
            result, report = locks.locks(cluster, settings, {"lock": [contender]})
            if result == "invalid":
                break
    assert (result, violation in report) == ("invalid", True), report


@pytest.mark.repetition
@pytest.mark.tools
@pytest.mark.needs("go", "etcd")
def test_the_benchmark_drives_both_systems(tmp_path):
    driver, columns = load.build(tmp_path, command.SOURCE), {}
    for system, cluster in {"artemis": Cluster(tmp_path / "a"), "etcd": Etcd(tmp_path / "e", 0)}.items():
        with cluster:
            columns[system] = command.rates(driver, system, cluster, [2], 1)
            assert command.drive(driver, system, cluster, "death", ttl="3s") > 2.5
            assert command.drive(driver, system, cluster, "fill", n=300) == 300
        assert all(columns[system].values())
    assert "| handovers per s, 2 waiters |" in command.table(columns)
