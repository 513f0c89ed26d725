"""The built site in Chromium, from ``file://``. Only ``make test-docs`` collects this file."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from playwright.sync_api import Page

from tests.support.paths import ROOT
from tools.browser import chromium, new_page

SITE = ROOT / "site"
PHONE_WIDTH = 360
DIAGRAMS = {
    path.relative_to(ROOT / "docs").with_suffix(".html").as_posix(): count
    for path in sorted(ROOT.glob("docs/**/*.md"))
    if (count := path.read_text("utf-8").count("```mermaid"))
}


@pytest.fixture(scope="module")
def page() -> Iterator[Page]:
    """A phone without a network. Any console message, and any request outside the site, fails the tests."""
    with chromium() as browser, new_page(browser, width=PHONE_WIDTH, folder=SITE) as opened:
        yield opened


@pytest.mark.parametrize(
    ("query", "found"),
    [
        ("--discard-from", "reference/commands.html#"),
        ("--import-namespace", "reference/commands.html#"),
        ("watch_wait_ms_max", "reference/settings.html#"),
        ("request-id-reused", "reference/routes.html#"),
        ("backoff_base_s", "reference/python-api.html#"),
        ("504", "troubleshooting.html#"),
        ("artemis_connections_shed_total", "reference/metrics.html#"),
        ("disk-stalled", "troubleshooting.html#"),
    ],
)
def test_the_first_search_result_is_the_definition(page: Page, query: str, found: str) -> None:
    page.goto((SITE / "index.html").as_uri())
    page.click(".nav-overlay-icon")
    page.fill("input[name=q]", query)
    page.keyboard.press("Enter")
    assert page.locator("ul.search a").first.get_attribute("href").startswith(found)


def test_the_search_results_for_a_flag_name_their_commands(page: Page) -> None:
    page.goto((SITE / "search.html").as_uri() + "?q=--dry-run")
    for command in "artemis kv undo", "artemis pull-out":
        assert "commands.html#flag" in page.get_by_role("link", name=command, exact=True).get_attribute("href")


@pytest.mark.parametrize("name", DIAGRAMS)
def test_diagrams_are_drawn_legibly(page: Page, name: str) -> None:
    page.goto((SITE / name).as_uri())
    for number in range(DIAGRAMS[name]):
        drawing = page.locator(".mermaid > svg[style*=min-width]").nth(number)
        assert drawing.get_attribute("aria-roledescription") != "error"
        scale = drawing.evaluate("svg => svg.getScreenCTM().a")
        assert scale * drawing.evaluate("svg => parseFloat(getComputedStyle(svg).fontSize)") >= 11
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE_WIDTH


def test_every_page_fits_a_phone_and_has_no_dead_link(page: Page) -> None:
    too_wide = []
    targets = set()
    links = set()
    for path in SITE.rglob("*.html"):
        page.goto(path.as_uri())
        width, ids, urls = page.evaluate(
            """[document.documentElement.scrollWidth,
                Array.from(document.querySelectorAll("[id]"), each => each.id).join(" "),
                Array.from(document.links, each => each.href).join(" ")]"""
        )
        if width > PHONE_WIDTH:
            too_wide.append(path.name)
        targets |= {(path, anchor) for anchor in ("", *ids.split())}
        links.update(urls.split())
    local = {(Path(unquote(url.path)), unquote(url.fragment)) for url in map(urlsplit, links) if url.scheme == "file"}
    assert len(local) > 1000
    assert (too_wide, local - targets) == ([], set())
