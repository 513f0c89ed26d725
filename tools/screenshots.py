"""``make screenshots``: pictures of the console for the manual, taken from a temporary cluster. Needs Linux.

With ``--all DIRECTORY`` it saves every page instead, in both themes and at phone width, for a visual review.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import get_args

import httpx
from playwright.sync_api import Browser

from artemis.api.console.pages import PAGES
from artemis.api.console.viewer import COOKIE
from jepsen_lite.environment import isolate
from jepsen_lite.process import ClusterError
from jepsen_lite.waiting import WaitTimeout, until
from tools import sample_data
from tools.browser import NoBrowser, Theme, chromium, new_page
from tools.local_cluster import LocalCluster
from tools.wall_clocks import WallClocks

DIRECTORY = Path("docs") / "images"
TIMEOUT_MS = 120_000
SHARED_CLOCK = "all"
CLOCK_CACHE_S = 2.0
"""libfaketime notices a new time within this long."""
IN_MANUAL = {
    "service": "service?id=checkout",
    "overview": "",
    "instance": "instance?service=checkout&instance=checkout-3",
    "traffic": "traffic",
}
"""The path below ``/ui/`` of each picture in the manual."""
HEIGHTS = {"service": 755, "overview": 790, "instance": 880, "traffic": 640}
FOR_REVIEW = {
    **{name: name for name in PAGES if name},
    **IN_MANUAL,
    "why": "why?service=checkout",
    "machine": "find?machine=10.30.1.9",
    "pull-out": "pull-out?ip=10.30.2.5",
    "pull-out-last": "pull-out?service=ledger&zone=eu-a",
    "bring-back": "bring-back?service=cart&instance=cart-7&region=eu",
    "unregister": "unregister?service=vault&instance=vault-1&region=eu",
    "release": "release?service=checkout&rule=canary",
    "instance-warning": "instance?service=payments&instance=payments-5",
    "instance-imported": f"instance?service=sms&instance=sms-1@{sample_data.OTHER_REGION}",
    "new-canary": "canary?service=orders",
    "canary": "canary?service=checkout&group=canary&percent=25",
    "promote": "promote?service=checkout&group=canary",
    "roll-back": "roll-back?service=checkout&group=canary",
    "delete-rule": "delete-rule?service=checkout",
    "probe": "probe?service=checkout&instance=checkout-3",
    "new-token": "new-token",
    "revoke-token": "revoke-token?name=shop",
    "enable-primary": "enable-primary?service=vault",
    "disable-primary": "disable-primary?service=cart",
    "with-primary": "service?id=cart",
    "lead": "lead?member=n2",
    "lock": "locks?name=reports/nightly",
    "move-primary": "move-primary?service=orders",
    "keys": "keys?prefix=config/",
    "key": "keys?key=config/orders/limits",
    "key-history": "keys?prefix=config/&history=1",
    "key-binary": "keys?key=config/logo",
    "edit-key": "edit-key?key=config/orders/limits",
    "new-key": "edit-key?prefix=config/",
    "delete-key": "delete-key?key=config/banner",
    "error": "no/such/page",
    "failover": "service?id=sms",
    "imported": f"service?id=orders@{sample_data.OTHER_REGION}",
    "imports": f"services?from={sample_data.OTHER_REGION}",
}
WITH_STALE_LINK = {f"stale-{name}": FOR_REVIEW[name] for name in ("overview", "regions", "failover", "imports")}


@contextlib.contextmanager
def running_cluster(directory: Path, region: str, size: int, environment: dict[str, str]) -> Iterator[httpx.Client]:
    """Start a cluster, and yield a client for its first node with the admin token."""
    arguments = ["--region", region]
    with LocalCluster(directory / region, size=size, arguments=arguments, environment=environment) as cluster:
        token = (cluster.data_dir("n1") / "admin-token").read_text("utf-8").strip()
        headers = {"authorization": f"Bearer {token}"}
        with httpx.Client(base_url=cluster.urls["n1"], headers=headers, timeout=30, trust_env=False) as client:
            yield client


@contextlib.contextmanager
def cluster_with_a_past(directory: Path) -> Iterator[httpx.Client]:
    """Start three nodes with their wall clocks set back, and play an hour of events, so that charts are not empty."""
    clocks = WallClocks(directory)
    environment = clocks.environment(SHARED_CLOCK)

    def set_minutes_ago(minutes: int) -> None:
        clocks.set(SHARED_CLOCK, -60 * minutes)
        time.sleep(CLOCK_CACHE_S)

    set_minutes_ago(sample_data.PAST_MINUTES)
    with running_cluster(directory, sample_data.REGION, 3, environment) as client:
        sample_data.play_past(client, set_minutes_ago)
        sample_data.fill(client)
        set_minutes_ago(0)
        yield client


def save_for_manual(browser: Browser, client: httpx.Client) -> None:
    for theme in get_args(Theme):
        with new_page(browser, theme) as page:
            page.set_default_timeout(TIMEOUT_MS)
            for name, path in IN_MANUAL.items():
                page.set_viewport_size({"width": 1280, "height": HEIGHTS[name]})
                page.goto(f"{client.base_url.join('/ui/')}{path}")
                # On a busy machine, a node that has stalled shows a banner until the page updates itself.
                page.locator(".banner:visible").wait_for(state="hidden")
                page.screenshot(path=DIRECTORY / f"console-{name}-{theme}.png")


def save_for_review(browser: Browser, client: httpx.Client, directory: Path, paths: dict[str, str]) -> None:
    root, token = str(client.base_url.join("/ui/")), client.headers["authorization"].removeprefix("Bearer ")
    variants: dict[str, tuple[Theme, int]] = {"light": ("light", 1280), "dark": ("dark", 1280), "phone": ("light", 390)}
    for variant, (theme, width) in variants.items():
        with new_page(browser, theme, width, height=860, refusals=True) as page:
            page.set_default_timeout(TIMEOUT_MS)
            page.goto(f"{root}tokens")
            page.screenshot(path=directory / f"log-in-{variant}.png")
            page.context.add_cookies([{"name": COOKIE, "value": token, "url": root}])
            for name, path in paths.items():
                page.goto(root + path)
                page.screenshot(path=directory / f"{name}-{variant}.png")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--all", type=Path, metavar="DIRECTORY", help="save every page there")
    review: Path | None = parser.parse_args().all
    try:
        with (
            chromium() as browser,
            tempfile.TemporaryDirectory() as directory,
            cluster_with_a_past(Path(directory)) as client,
        ):
            with running_cluster(Path(directory), sample_data.OTHER_REGION, 1, {}) as exporter:
                sample_data.link(client, exporter)
                if review is None:
                    save_for_manual(browser, client)
                    return 0
                save_for_review(browser, client, review, FOR_REVIEW)
            until(lambda: client.get("/api/regions").json()["imports"][0]["state"] == "stale", "a stale link")
            save_for_review(browser, client, review, WITH_STALE_LINK)
    except (ClusterError, NoBrowser, WaitTimeout) as exc:
        print(f"make screenshots: {exc}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    isolate()
    sys.exit(main())
