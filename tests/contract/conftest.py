"""Runs every contract test with the fast path on and off.

``make test`` runs both modes for the tests of the routes that have a fast path. The other tests run with it off in
``make test-slow``.
"""

from __future__ import annotations

from functools import partial

import jinja2
import pytest
from msgspec.structs import replace

from artemis.api.http.application import Application

BOTH_MODES = {
    "test_the_answer_is_the_one_in_the_file",  # the golden cases
    "test_http_discovery.py",
    "test_http_options.py",
    "test_http_rate_limits.py",
    "test_http_registry_camel.py",
    "test_http_registry_snake.py",
}


def pytest_generate_tests(metafunc):
    is_quick = BOTH_MODES & {metafunc.definition.path.name, metafunc.function.__name__}
    off = pytest.param(False, id="router", marks=() if is_quick else pytest.mark.slow)
    metafunc.parametrize("fast_path", [pytest.param(True, id=pytest.HIDDEN_PARAM), off], indirect=True)


@pytest.fixture(autouse=True)
def fast_path(request, monkeypatch):
    """Whether the fast path is on. If not, every application of the test gets ``fast_path = false``."""
    original = Application.__init__

    def without_fast_path(self, routes, probes, settings, **others):
        original(self, routes, probes, replace(settings, fast_path=False), **others)

    if not request.param:
        monkeypatch.setattr(Application, "__init__", without_fast_path)
    return request.param


@pytest.fixture
def templates_compiled_once(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Each node would compile the console's templates, which takes longer than most tests."""
    kept = jinja2.FileSystemBytecodeCache(str(tmp_path_factory.getbasetemp()))
    monkeypatch.setattr(jinja2, "Environment", partial(jinja2.Environment, bytecode_cache=kept))
