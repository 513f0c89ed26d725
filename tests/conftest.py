"""Settings of all tests: Hypothesis profiles, garbage collection, and caches that make applications cheap to build."""

from __future__ import annotations

import fcntl
import gc
import json
import logging
from contextlib import ExitStack
from functools import cache, partial

import jinja2
import pytest
from hypothesis import HealthCheck, Phase, settings
from starlette import routing

from artemis.api.server.interpreter import GC_THRESHOLDS
from jepsen_lite.environment import download_environment
from tests.support.examples import without_local_constants
from tools import releases

pytest_plugins = [f"tests.support.{name}" for name in ("environment", "forked_nodes", "scheduling", "skips", "tiers")]

# As in a node. With Python's own thresholds, collections take a tenth of the time of all tests.
gc.set_threshold(*GC_THRESHOLDS[:2], 700)  # tests have no GrowthCollector for the oldest generation

# The same examples every time, and no verdict that depends on the speed of the machine.
settings.register_profile("ci", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("quick", settings.get_profile("ci"), max_examples=10)
settings.register_profile("sample", settings.get_profile("ci"), max_examples=20)
settings.register_profile("written", settings.get_profile("ci"), phases=[Phase.explicit])
"""Only the examples that a test lists (``@example``). Those drawn change with each release of Hypothesis, and with each
number in the program, so planted bugs must be found without them (``tests/simulation/mutants/mutant.py``)."""
settings.load_profile("ci")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--golden-update", action="store_true", help="rewrite tests/contract/golden/cases from what is answered now"
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.option.hypothesis_profile in ("quick", "written"):
        # Finding the literals takes each process seconds, which a few examples do not repay.
        stack = ExitStack()
        stack.enter_context(without_local_constants())
        config.add_cleanup(stack.close)


@pytest.fixture(scope="session")
def package_index() -> dict[str, str]:
    """The environment in which uv reaches pip's package index."""
    return releases.package_index() | download_environment()


@pytest.fixture(scope="session")
def run_directory(tmp_path_factory, worker_id):
    """A temporary directory that all workers of this run share."""
    own_directory = tmp_path_factory.getbasetemp()
    return own_directory if worker_id == "master" else own_directory.parent


@pytest.fixture(scope="session")
def once_per_run(run_directory):
    """A function that returns the result of ``build()``, which only one worker calls. The result must fit in JSON."""

    def once_per_run(name, build):
        path = run_directory / f"{name}.json"
        with path.open("a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if not path.read_text():
                json.dump(build(), file)
        return json.loads(path.read_text())

    return once_per_run


class TemplateCache(jinja2.FileSystemBytecodeCache):
    """Compiled templates in a directory that workers share, each read only once by a process."""

    def __init__(self, directory):
        super().__init__(str(directory))
        self._loaded = {}

    def load_bytecode(self, bucket):
        key = bucket.key, bucket.checksum
        if self._loaded.get(key) is None:
            super().load_bytecode(bucket)
            self._loaded[key] = bucket.code
        bucket.code = self._loaded[key]


@pytest.fixture(scope="session", autouse=True)
def compile_once(run_directory):
    """Cache the compiled route paths and console templates, which thousands of applications have in common."""
    templates = TemplateCache(run_directory)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jinja2, "Environment", partial(jinja2.Environment, bytecode_cache=templates))
        patch.setattr(routing, "compile_path", cache(routing.compile_path))
        yield


def pytest_collection_finish() -> None:
    gc.freeze()


@pytest.hookimpl(trylast=True)  # after the teardown of fixtures
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    # pytest drops the fixtures' values only later. They would survive this collection, and be traversed twice.
    item.funcargs.clear()
    # An unclosed socket warns when it is collected: in the test that left it, and not in any later one.
    gc.collect(1)
    if nextitem is None or nextitem.path != item.path:
        # Tests of reference cycles run full collections, which should not walk what other files have left.
        gc.collect()
        gc.freeze()


@pytest.fixture(autouse=True)
def _remove_stream_handlers():
    """A command that runs in this process logs to the test's captured stderr, which is closed after the test."""
    level = logging.getLogger().level
    yield
    logging.getLogger().setLevel(level)  # a reload of the settings sets it, and later tests would capture more
    for logger in (logging.getLogger(), logging.getLogger("artemis.client")):
        for handler in [each for each in logger.handlers if type(each) is logging.StreamHandler]:
            logger.removeHandler(handler)
