"""A pytest plugin that divides the tests into tiers, one for each make target. Bare ``pytest`` runs the quick tier."""

import re
from collections import defaultdict

import pytest

TIERS = {
    "quick": "not (slow or tools or repetition)",
    "slow": "(slow or hypothesis) and not tools and not repetition",
    "tools": "tools and not repetition",
    "rest": "(slow or hypothesis or tools) and not repetition",
    "repeats": "repetition or hypothesis",
}
"""The marker expression of each tier."""
HYPOTHESIS_PROFILES = {"quick": "quick", "slow": "sample", "rest": "sample"}
"""The tiers that draw only a part of a property test's examples. ``tests/conftest.py`` defines the profiles."""
SLOW_TIMEOUT_S = 900
"""Timeout of tests outside the quick tier. The quick tier's timeout is set in ``pyproject.toml``."""
NO_QUICK_TESTS = re.compile(
    rb"\npytestmark = \[?\s*(pytest\.mark\.\w+,\s+)*pytest\.mark\.(slow|tools|repetition)[,\]\n]"
)
SAMPLED = ("tests/contract/", *(f"tests/unit/api/{name}/" for name in ("programs", "protocols", "service")))
"""Nearly every case in these folders builds an application, so ``sample(1)`` is their default."""
UNSAMPLED = tuple(
    f"tests/contract/{name}"
    for name in ("golden/", "common/test_http_", "instances/test_registry_snake.py", "instances/test_discovery.py")
)
"""The exceptions: files of ``make test-interpreter``, and those that ``make test`` repeats without the fast path."""
ONLY_REPETITIONS = pytest.StashKey[set[str]]()
"""The collected tests of which CI runs no case, as ``path::function``."""
COUNTERPARTS = pytest.StashKey[set[str]]()
"""The tests that collected ones name in ``@pytest.mark.repetition(of=…)``, as ``path::function``."""


def pytest_addoption(parser):
    parser.addoption("--tier", choices=TIERS, help="run this tier in parallel; without paths or -m, the quick one")


@pytest.hookimpl(wrapper=True)  # before xdist and Hypothesis read their options
def pytest_cmdline_main(config):
    options = config.option
    if options.tier is None and not options.markexpr and names_whole_suite(config):
        options.tier = "quick"
    if options.tier is not None:
        tier = TIERS[options.tier]
        options.markexpr = f"({tier}) and ({options.markexpr})" if options.markexpr else tier
        # Run in parallel, unless this is already an xdist worker or -s is given: workers cannot show live output.
        if options.numprocesses is None and options.capture != "no" and not hasattr(config, "workerinput"):
            options.numprocesses = "auto"
    options.hypothesis_profile = options.hypothesis_profile or HYPOTHESIS_PROFILES.get(options.tier)
    return (yield)


def names_whole_suite(config):
    paths = {(config.invocation_params.dir / argument).resolve() for argument in getattr(config, "args", ())}
    return paths <= {config.rootpath, config.rootpath / "tests"}


def pytest_ignore_collect(collection_path, config):
    """Do not even import a file whose ``pytestmark`` excludes it from the quick tier."""
    is_candidate = config.option.tier == "quick" and collection_path.match("test_*.py")
    if is_candidate and NO_QUICK_TESTS.search(collection_path.read_bytes()):
        return True
    return None  # False would overrule --ignore


@pytest.hookimpl(tryfirst=True)  # before the option -m reads the marks
def pytest_collection_modifyitems(config, items):
    by_test = defaultdict(list)
    for item in items:
        by_test[item.parent, item.originalname].append(item)
    for cases in by_test.values():
        mark_repetitions(cases)
        mark_unsampled_cases(cases)
    config.stash[ONLY_REPETITIONS] = {
        f"{parent.nodeid.partition('::')[0]}::{name}"
        for (parent, name), cases in by_test.items()
        if all(case.get_closest_marker("repetition") for case in cases)
    }
    marks = [mark for item in items for mark in item.iter_markers("repetition")]
    config.stash[COUNTERPARTS] = {f"tests/{mark.kwargs['of']}" for mark in marks if "of" in mark.kwargs}
    for item in items:
        if not is_quick(item):
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_S))


def is_quick(item):
    return not any(mark.name in ("slow", "tools", "repetition") for mark in item.iter_markers())


def mark_unsampled_cases(cases):
    """Of a test with ``@pytest.mark.sample(n)``, mark all but ``n`` evenly spaced cases as slow."""
    if mark := cases[0].get_closest_marker("sample"):
        (size,) = mark.args
    elif cases[0].nodeid.startswith(SAMPLED) and not cases[0].nodeid.startswith(UNSAMPLED):
        size = 1
    else:
        return
    quick = [case for case in cases if is_quick(case)]
    sampled = {number * len(quick) // size for number in range(size)}
    for position, case in enumerate(quick):
        if position not in sampled:
            case.add_marker(pytest.mark.slow)


def mark_repetitions(cases):
    """For a test with ``@pytest.mark.ci_sample(n)``, mark all but ``n`` evenly spaced cases as repetitions.

    The sample always includes the last case, and for ``n >= 2`` the first. For a test parametrized by release, these
    are the newest and the oldest release.
    """
    if mark := cases[0].get_closest_marker("ci_sample"):
        (size,) = mark.args
        last = len(cases) - 1
        sampled = {last, *(number * last // (size - 1) for number in range(size - 1))}
        for position, case in enumerate(cases):
            if position not in sampled:
                case.add_marker(pytest.mark.repetition)
