"""A pytest plugin that chooses the number of workers, and distributes the tests among them."""

import math
import random
import re
from collections import Counter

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
    "tests/cluster/test_migration.py",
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
    f"tests/releases/test_{name}.py" for name in ("corpus", "follow", "links", "programs", "stored_data", "surface")
]
"""In these files, the tests with a version in their id share that release's installation, nodes and data."""


def worker_count(cores, memory_bytes, extra=0):
    """Return a worker for each core and ``extra`` more, within the cap and the memory."""
    return max(1, min(math.ceil(cores) + extra, WORKERS_MAX, memory_bytes // WORKER_BYTES))


def workers_here(extra=0):
    """Return ``worker_count`` for the CPU affinity and the cgroup limits of this process."""
    return worker_count(cpu_cores(), this_machine().memory_bytes, extra)


def pytest_xdist_auto_num_workers(config):
    # More workers than cores, because tests wait: the slow ones for about half of their time.
    return workers_here(extra=1 if config.option.tier == "quick" else 2)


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


def pytest_xdist_make_scheduler(config, log):
    config.option.loadscopereorder = False  # keep ``start_order``
    return Scheduling(config, log)
