"""A pytest plugin that divides long tests between ``make test`` and ``make test-slow``, and schedules all tests."""

import re
from collections import Counter, defaultdict

import pytest
from xdist.scheduler import LoadScopeScheduling

SLOW_TIMEOUT_S = 900
"""The timeout of ``slow`` and ``tools`` tests. That of the others is in ``pyproject.toml``."""

LONGEST_FIRST = (
    "tests/kubernetes/",
    "tests/cluster/test_migration.py",
    "tests/simulation/test_mutants.py",
    "tests/differential/",
    "tests/releases/",
    "tests/cluster/",
)
"""Long units of work start first, and short ones fill the gaps at the end."""

SHARE_RELEASE_DATA = [f"tests/releases/test_{name}.py" for name in ("programs", "stored_data", "surface")]
"""In these files, the tests with a version in their id share the data that this release wrote."""


@pytest.hookimpl(tryfirst=True)  # before the option -m reads the marks
def pytest_collection_modifyitems(items):
    # Of several tests with one id, the scheduler would silently run only the first.
    repeated = [nodeid for nodeid, count in Counter(item.nodeid for item in items).items() if count > 1]
    if repeated:
        raise pytest.UsageError(f"tests share an id: {', '.join(repeated)}")

    mark_unsampled_cases(items)
    for item in items:
        if item.get_closest_marker("slow") or item.get_closest_marker("tools"):
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))
    items.sort(key=start_order)


def mark_unsampled_cases(items):
    """Of a test with ``@pytest.mark.sample(n)``, mark all but ``n`` evenly spaced cases as slow."""
    cases_by_test = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sample") and not item.get_closest_marker("slow"):
            cases_by_test[item.parent, item.originalname].append(item)
    for cases in cases_by_test.values():
        (size,) = cases[0].get_closest_marker("sample").args
        sampled = {number * len(cases) // size for number in range(size)}
        for position, case in enumerate(cases):
            if position not in sampled:
                case.add_marker(pytest.mark.slow)


def start_order(item):
    for position, prefix in enumerate(LONGEST_FIRST):
        if item.nodeid.startswith(prefix):
            return position
    return len(LONGEST_FIRST)


class Scheduling(LoadScopeScheduling):
    """Keeps the tests that share an expensive fixture on one worker. By default, those are the tests of a file."""

    def _split_scope(self, nodeid):
        path, _, name = nodeid.partition("::")
        if path.startswith("tests/kubernetes/"):
            return "control plane"
        if path in SHARE_RELEASE_DATA and (version := re.search(r"\d+\.\d+\.\d+|unreleased", name)):
            return version[0]
        return path


def pytest_xdist_make_scheduler(config, log):
    config.option.loadscopereorder = False  # keep ``start_order``
    return Scheduling(config, log)
