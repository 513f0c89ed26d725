"""A pytest plugin that divides tests between ``make test``, ``test-slow`` and ``test-repeats``, and schedules them."""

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

SHARE_A_RELEASE = [
    f"tests/releases/test_{name}.py" for name in ("corpus", "follow", "links", "programs", "stored_data", "surface")
]
"""In these files, the tests with a version in their id share that release's installation, nodes and data."""


@pytest.hookimpl(tryfirst=True)  # before the option -m reads the marks
def pytest_collection_modifyitems(items):
    # Of several tests with one id, the scheduler would silently run only the first.
    repeated = [nodeid for nodeid, count in Counter(item.nodeid for item in items).items() if count > 1]
    if repeated:
        raise pytest.UsageError(f"tests share an id: {', '.join(repeated)}")

    mark_repetitions(items)
    mark_unsampled_cases(items)
    for item in items:
        if item.get_closest_marker("slow") or item.get_closest_marker("tools"):
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))
    items.sort(key=start_order)


def cases_by_test(items, marker):
    """Yield the cases of each test that has the marker, and the marker's argument."""
    found = defaultdict(list)
    for item in items:
        if item.get_closest_marker(marker):
            found[item.parent, item.originalname].append(item)
    for cases in found.values():
        yield cases, *cases[0].get_closest_marker(marker).args


def mark_repetitions(items):
    """Of a test with ``@pytest.mark.ci_sample(n)``, mark all but ``n`` evenly spaced cases as repetitions.

    The last case stays, and from two on also the first: of releases, the newest and the oldest.
    """
    for cases, size in cases_by_test(items, "ci_sample"):
        last = len(cases) - 1
        sampled = {last, *(number * last // (size - 1) for number in range(size - 1))}
        for position, case in enumerate(cases):
            if position not in sampled:
                case.add_marker(pytest.mark.repetition)
    for item in items:
        if item.get_closest_marker("repetition"):
            item.add_marker(pytest.mark.slow)


def mark_unsampled_cases(items):
    """Of a test with ``@pytest.mark.sample(n)``, mark all but ``n`` evenly spaced cases as slow."""
    for cases, size in cases_by_test((item for item in items if not item.get_closest_marker("slow")), "sample"):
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
        if path in SHARE_A_RELEASE and (version := re.search(r"\d+\.\d+\.\d+|unreleased", name)):
            return version[0]
        return path


def pytest_xdist_make_scheduler(config, log):
    config.option.loadscopereorder = False  # keep ``start_order``
    return Scheduling(config, log)
