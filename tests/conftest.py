"""Settings of all tests: Hypothesis profiles, garbage collection, and caches that make applications cheap to build."""

from __future__ import annotations

import gc
import logging
import os
from functools import cache, partial

import jinja2
import pytest
from hypothesis import HealthCheck, Phase, settings
from starlette import routing

from artemis.api.server.interpreter import GC_THRESHOLDS
from tools import releases

pytest_plugins = ["tests.support.skips", "tests.support.tiers"]

# As in a node. With Python's own thresholds, collections take a tenth of the time of all tests.
gc.set_threshold(*GC_THRESHOLDS[:2], 700)  # tests have no GrowthCollector for the oldest generation

# Nodes that tests start would compile the whole project each time: 1.5 s of processor time apiece.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

# The same examples every time, and no verdict that depends on the speed of the machine.
settings.register_profile("ci", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("quick", settings.get_profile("ci"), max_examples=10)
settings.register_profile("written", settings.get_profile("ci"), phases=[Phase.explicit])
"""Only the examples that a test lists (``@example``). Those drawn change with each release of Hypothesis, and with each
number in the program, so planted bugs must be found without them (``tests/simulation/mutants/mutant.py``)."""
settings.load_profile("ci")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--golden-update", action="store_true", help="rewrite tests/contract/golden/cases from what is answered now"
    )


@pytest.fixture(scope="session")
def package_index() -> dict[str, str]:
    """Environment variables that point uv at pip's package index."""
    return releases.package_index()


@pytest.fixture(scope="session", autouse=True)
def compile_once(tmp_path_factory):
    """Cache the compiled route paths and console templates, which thousands of applications have in common."""
    templates = jinja2.FileSystemBytecodeCache(str(tmp_path_factory.mktemp("templates")))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jinja2, "Environment", partial(jinja2.Environment, bytecode_cache=templates))
        patch.setattr(routing, "compile_path", cache(routing.compile_path))
        yield


def pytest_collection_finish() -> None:
    gc.freeze()


@pytest.hookimpl(trylast=True)  # after the teardown of fixtures
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    # An unclosed socket warns when it is collected: in the test that left it, and not in any later one.
    gc.collect(1)
    if nextitem is None or nextitem.path != item.path:
        # Tests of reference cycles run full collections, which should not walk what other files have left.
        gc.collect()
        gc.freeze()


@pytest.fixture(autouse=True)
def _remove_stream_handlers():
    """A command that runs in this process logs to the test's captured stderr, which is closed after the test."""
    yield
    for logger in (logging.getLogger(), logging.getLogger("artemis.client")):
        for handler in [each for each in logger.handlers if type(each) is logging.StreamHandler]:
            logger.removeHandler(handler)
