"""Repeats the tests of the routes that have a fast path with that path off, mostly as repetitions."""

from __future__ import annotations

from fnmatch import fnmatch

import pytest
from msgspec.structs import replace

from artemis.api.http.application import Application

REPEATED = (
    "test_golden.py::test_the_answer_is_the_one_in_the_file",
    # Routes with ``fast=True``, and WebSockets
    "test_consul_agent.py::*",
    "test_consul_catalog.py::*",
    "test_http_discovery.py::*",
    "test_http_keys.py::*",
    "test_http_locks.py::*",
    "test_http_reads.py::*",
    "test_http_registry_*",
    "test_http_rust_camel.py::*",
    "test_http_views.py::*",
    "test_watch_*",
    "test_ws_*",
    # What the middleware and the dispatcher do for those routes
    "test_declared_writes.py::*",
    "test_http_*access.py::*",
    "test_http_audit.py::*",
    "test_http_browsers.py::*",
    "test_http_compression.py::*",
    "test_http_conditions.py::*",
    "test_http_connections.py::*",
    "test_http_options.py::*",
    "test_http_rate_limits.py::*",
    "test_http_routing.py::*",
    "test_http_transport.py::*",
    "test_revocation.py::*",
)
REPEATED_IN_MAKE_TEST = ("test_http_registry_snake.py", "test_http_routing.py")


def pytest_generate_tests(metafunc):
    file = metafunc.definition.path.name
    if any(fnmatch(f"{file}::{metafunc.definition.name}", pattern) for pattern in REPEATED):
        off = pytest.param(False, id="router", marks=() if file in REPEATED_IN_MAKE_TEST else pytest.mark.repetition)
        metafunc.parametrize("fast_path", [pytest.param(True, id=pytest.HIDDEN_PARAM), off], indirect=True)


@pytest.fixture(autouse=True)
def fast_path(request):
    """Whether the fast path is on. If not, every application of the test gets ``fast_path = false``."""
    is_on = getattr(request, "param", True)
    original = Application.__init__

    def without_fast_path(self, routes, probes, settings, **others):
        original(self, routes, probes, replace(settings, fast_path=False), **others)

    if not is_on:
        request.getfixturevalue("monkeypatch").setattr(Application, "__init__", without_fast_path)
    return is_on
