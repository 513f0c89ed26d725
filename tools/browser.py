"""A real browser for the console: for ``make screenshots`` and a few tests. It uses a Chromium that is installed."""

from __future__ import annotations

import contextlib
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Literal
from urllib.parse import urlsplit

from playwright.sync_api import Browser, ConsoleMessage, Page, Request, sync_playwright

from jepsen_lite.cluster import HOST

PROGRAMS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome", "google-chrome-stable")
"""The headless shell comes first, because it needs a third of the CPU time of a whole browser."""
QUIET = ("--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync")
"""Flags that keep Chromium from contacting Google's servers."""

REFUSED = re.compile(r"the server responded with a status of 4\d\d")

Theme = Literal["light", "dark"]


class NoBrowser(Exception):
    """No Chromium or Chrome is on PATH."""


@contextlib.contextmanager
def chromium() -> Iterator[Browser]:
    """A running browser. Raises ``NoBrowser``."""
    program = next(filter(None, map(shutil.which, PROGRAMS)), None)
    if program is None:
        raise NoBrowser(f"none of {', '.join(PROGRAMS)} is on PATH; Debian has the package chromium-headless-shell")
    with sync_playwright() as playwright:
        running = playwright.chromium.launch(executable_path=program, args=list(QUIET))
        try:
            yield running
        finally:
            running.close()


@contextlib.contextmanager
def new_page(
    running: Browser,
    theme: Theme = "light",
    width: int = 1280,
    height: int = 800,
    refusals: bool = False,
    folder: Path | None = None,
) -> Iterator[Page]:
    """Open a page with its own cookies. On exit, assert that it logged nothing and contacted no other host.

    ``refusals`` allows console messages about 4xx responses. With ``folder``, the page is offline and may load files
    only from that folder.
    """
    wrong: list[str] = []

    def hear(message: ConsoleMessage) -> None:
        if not (refusals and REFUSED.search(message.text)):
            wrong.append(f"{message.type}: {message.text}")

    def see(request: Request) -> None:
        allowed = request.url.startswith(f"{folder.as_uri()}/") if folder else urlsplit(request.url).hostname == HOST
        if not allowed:
            wrong.append(f"asks {request.url}")

    context = running.new_context(
        color_scheme=theme, viewport={"width": width, "height": height}, offline=folder is not None
    )
    page = context.new_page()
    page.on("console", hear)
    page.on("pageerror", lambda error: wrong.append(str(error)))
    page.on("request", see)
    try:
        yield page
    finally:
        context.close()
    assert not wrong, "\n".join(wrong)
