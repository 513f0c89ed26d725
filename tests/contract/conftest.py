"""Repeats the tests of the routes that have a fast path with that path off, mostly as repetitions.

The tests of reads also run with plans: each is sent twice on one connection, and the test gets the second response.
That connection is plain in one variant, and has TLS in another.
"""

from __future__ import annotations

from fnmatch import fnmatch

import httpx
import pytest
from msgspec.structs import replace

from artemis.api.http.application import Application
from tests.support.plan_comparison import Connection, SecureConnection, send_twice

REPEATED = (
    "test_golden.py::test_the_answer_is_the_one_in_the_file",
    # Routes with ``fast=True``, and WebSockets
    "test_consul_agent.py::*",
    "test_consul_catalog.py::*",
    "test_discovery.py::*",
    "test_keys.py::*",
    "test_locks.py::*",
    "test_read_levels.py::*",
    "test_registry_*",
    "test_rust_camel.py::*",
    "test_views.py::*",
    "test_watch_*",
    "test_ws_*",
    # What the middleware and the dispatcher do for those routes
    "test_declared_writes.py::*",
    "test_*access.py::*",
    "test_audit.py::*",
    "test_browsers.py::*",
    "test_http_compression.py::*",
    "test_conditions.py::*",
    "test_http_connections.py::*",
    "test_http_options.py::*",
    "test_rate_limits.py::*",
    "test_http_routing.py::*",
    "test_http_transport.py::*",
    "test_revocation.py::*",
)
REPEATED_IN_MAKE_TEST = ("test_registry_snake.py", "test_http_routing.py")
WITH_PLANS = (
    "test_golden.py::test_the_answer_is_the_one_in_the_file",
    "test_canary_views.py::*",
    "test_consul_catalog.py::*",
    "test_consul_keys.py::*",
    "test_consul_tokens.py::*",
    "test_drains.py::*",
    "test_*access.py::*",
    "test_http_compression.py::*",
    "test_discovery.py::*",
    "test_eureka.py::*",
    "test_keys.py::*",
    "test_protection.py::*",
    "test_read_levels.py::*",
    "test_views.py::*",
    "test_imports_lookups.py::*",
    "test_imports_views.py::*",
    "test_jwts.py::*",
    "test_key_grants.py::*",
    "test_read_limits.py::*",
    "test_token_changes.py::*",
)
WITH_PLANS_IN_MAKE_TEST = ("test_discovery.py",)


def pytest_generate_tests(metafunc):
    file = metafunc.definition.path.name
    variants = []
    for variant, patterns, in_make_test in (
        ("router", REPEATED, REPEATED_IN_MAKE_TEST),
        ("plans", WITH_PLANS, WITH_PLANS_IN_MAKE_TEST),
        ("plans-tls", WITH_PLANS, ()),
    ):
        if any(fnmatch(f"{file}::{metafunc.definition.name}", pattern) for pattern in patterns):
            variants.append(pytest.param(variant, marks=() if file in in_make_test else pytest.mark.repetition))
    if variants:
        metafunc.parametrize("fast_path", [pytest.param(None, id=pytest.HIDDEN_PARAM), *variants], indirect=True)


@pytest.fixture(autouse=True)
def fast_path(request):
    """Whether the fast path is on. If not, every application of the test gets ``fast_path = false``."""
    variant = getattr(request, "param", None)
    is_on = variant != "router"
    original = Application.__init__
    send_once = httpx.ASGITransport.handle_async_request

    def without_fast_path(self, routes, probes, settings, **others):
        original(self, routes, probes, replace(settings, fast_path=False), **others)

    async def with_plans(self, sent):
        return await send_twice(self, sent, Connection if variant == "plans" else SecureConnection) or await send_once(
            self, sent
        )

    if variant in ("plans", "plans-tls"):
        request.getfixturevalue("monkeypatch").setattr(httpx.ASGITransport, "handle_async_request", with_plans)
    if not is_on:
        request.getfixturevalue("monkeypatch").setattr(Application, "__init__", without_fast_path)
    return is_on
