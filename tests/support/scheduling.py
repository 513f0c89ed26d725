"""A pytest plugin that chooses the number of workers, and distributes the tests among them."""

import math
import random
import re
from collections import Counter
from functools import cached_property

import pytest
from xdist.scheduler import LoadScopeScheduling

from artemis.api.config.machine import MIB, cpu_cores, this_machine

WORKERS_MAX = 8
"""Each worker collects all tests, and the longest file bounds the run, so more workers would gain little."""
WORKER_BYTES = 640 * MIB
"""The memory of a worker and of three nodes."""

LONGEST_FIRST = (
    "tests/kubernetes/",
    "tests/cluster/shared/",
    "tests/cluster/bridge/test_migration.py",
    "tests/cluster/deploying/",
    "tests/cluster/xds/",
    "tests/simulation/test_mutants.py",
    "tests/simulation/test_overload.py",
    "tests/differential/",
    "tests/releases/",
    "tests/cluster/",
)
"""Long units of work start first, and short ones fill the gaps at the end."""

SHARE_SERVERS = ("tests/kubernetes/", "tests/cluster/shared/", "tests/cluster/containers/")
"""All files of such a folder use one control plane or cluster."""

SHARE_A_RELEASE = [
    f"tests/releases/test_{name}.py" for name in ("corpus", "links", "programs", "stored_data", "surface")
]
"""In these files, the tests with a version in their id share that release's installation, nodes and data."""

WAITING_WORKERS = 2
"""Further workers outside the quick tier. They run only ``MOSTLY_WAITING``, and so add little to the peak load."""
MOSTLY_WAITING = (
    "tests/cluster/shared",
    "tests/cluster/deploying/test_guide.py",
    "tests/cluster/regions/test_failover.py",
    "tests/cluster/monitoring/test_paging.py",
    "tests/cluster/client/test_client_servers.py",
    "tests/cluster/security/test_changing_credentials.py",
    "tests/cluster/overload/test_capacity.py",
    "tests/cluster/consensus/test_partitions.py",
    "tests/cluster/java/test_java_sdk.py",
    "tests/cluster/proxies/test_programs.py",
    "tests/cluster/leases/test_overloaded_member.py",
    "tests/cluster/consensus/test_slow_links.py",
    "tests/cluster/checks/test_health_checks.py",
    "tests/cluster/coordination/test_primary_scenario.py",
    "tests/cluster/consensus/test_slow_disks.py",
    "tests/cluster/security/test_workload_recipes.py",
    "tests/cluster/leases/test_lease_ends.py",
    "tests/cluster/leases/test_protection.py",
    "tests/cluster/console/test_live_pages.py",
    "tests/cluster/security/test_company_login.py",
    "tests/cluster/monitoring/test_status_findings.py",
    "tests/cluster/consul/test_consul_patroni.py",
    "tests/cluster/bridge/test_bridge_eureka.py",
    "tests/cluster/consul/test_consul_programs.py",
)
"""Units of work that use a CPU for at most about a quarter of their time. The longest in CI come first."""
_GENERAL_WORKERS = pytest.StashKey[int]()


def worker_count(cores, memory_bytes, extra=0):
    """Return a worker for each core and ``extra`` more, within the cap and the memory."""
    return max(1, min(math.ceil(cores) + extra, WORKERS_MAX, memory_bytes // WORKER_BYTES))


def workers_here(extra=0):
    """Return ``worker_count`` for the CPU affinity and the cgroup limits of this process."""
    return worker_count(cpu_cores(), this_machine().memory_bytes, extra)


def pytest_xdist_auto_num_workers(config):
    if config.option.tier == "quick":
        return workers_here()
    # More workers than cores, because the slow tests wait for about half of their time.
    config.stash[_GENERAL_WORKERS] = workers_here(extra=2)
    return workers_here(extra=2 + WAITING_WORKERS)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let each worker import the files in its own order. In a new checkout, each file is then compiled only once."""
    report = yield
    if isinstance(collector, pytest.Directory) and hasattr(collector.config, "workerinput"):
        random.Random(collector.config.workerinput["workerid"]).shuffle(report.result)
    return report


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    # Of several tests with one id, the scheduler would silently run only the first.
    repeated = [nodeid for nodeid, count in Counter(item.nodeid for item in items).items() if count > 1]
    if repeated:
        raise pytest.UsageError(f"tests share an id: {', '.join(repeated)}")
    items.sort(key=lambda item: start_order(item.nodeid.partition("::")[0]))


def start_order(path):
    for position, prefix in enumerate(LONGEST_FIRST):
        if path.startswith(prefix):
            return position, path
    return len(LONGEST_FIRST), path


class Scheduling(LoadScopeScheduling):
    """Keeps the tests that share an expensive fixture on one worker. By default, those are the tests of a file."""

    def _split_scope(self, nodeid):
        path, _, name = nodeid.partition("::")
        if path.startswith(SHARE_SERVERS):
            return path.rpartition("/")[0]
        if path in SHARE_A_RELEASE and (version := re.search(r"\d+\.\d+\.\d+|unreleased", name)):
            return version[0]
        return path

    @cached_property
    def _waiting_workers(self):
        """The workers beyond the general ones. There are none if ``-n`` has given their number."""
        return self.nodes[self.config.stash.get(_GENERAL_WORKERS, len(self.nodes)) :]

    def _assign_work_unit(self, node):
        if node in self._waiting_workers:
            preferred = [scope for scope in MOSTLY_WAITING if scope in self.workqueue]
            if not preferred:
                node.shutdown()
                return
        elif self._waiting_workers:
            preferred = [scope for scope in self.workqueue if scope not in MOSTLY_WAITING]
        else:
            preferred = []
        if preferred:
            self.workqueue.move_to_end(preferred[0], last=False)
        super()._assign_work_unit(node)  # takes the first unit of the queue


def pytest_xdist_make_scheduler(config, log):
    config.option.loadscopereorder = False  # keep ``start_order``
    return Scheduling(config, log)
