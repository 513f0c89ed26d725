"""A browser for the tests of the console."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect

from jepsen_lite.cluster import Cluster
from tests.cluster.console.steps import PATIENCE_MS
from tools.browser import NoBrowser, chromium, new_page

expect.set_options(timeout=PATIENCE_MS)


@pytest.fixture(scope="module")
def running() -> Iterator[Browser]:
    try:
        with chromium() as running:
            yield running
    except NoBrowser as exc:
        pytest.skip(str(exc))


@pytest.fixture
def page(running: Browser) -> Iterator[Page]:
    with new_page(running) as page:
        page.set_default_timeout(PATIENCE_MS)
        yield page


@pytest.fixture
def refused(running: Browser) -> Iterator[Page]:
    """A page that may be refused something."""
    with new_page(running, refusals=True) as page:
        page.set_default_timeout(PATIENCE_MS)
        yield page


@pytest.fixture
def here(running: Browser, cluster: Cluster) -> str:
    """The URL of a follower. Without a browser, no cluster is started."""
    return cluster.addresses[cluster.followers()[0]].url
