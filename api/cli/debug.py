"""``artemis debug``: collects diagnostics from every member into an archive."""

from __future__ import annotations

import io
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from artemis.api.cli.api_client import http, servers
from artemis.api.cli.options import FILE, CliCommand
from artemis.api.cli.output import EXIT_UNAVAILABLE, EXIT_USAGE, CommandError, hint, show
from artemis.api.cli.status import fetch_reports

if TYPE_CHECKING:  # imported lazily, to keep --help fast
    import httpx

FILES = {
    "report.json": "/api/status/report",
    "readyz.txt": "/readyz?verbose",
    "metrics.txt": "/metrics",
    "settings.json": "/api/status/config",
    "log-and-tasks.json": "/api/status/debug",
}
"""The path to fetch from each member, by file name in the archive."""


@click.command(cls=CliCommand, short_help="Collect diagnostics from all members.")
@click.argument("file", type=FILE, required=False)
def debug(file: Path | None) -> None:
    """Write an archive with the state, metrics, settings, recent log and tasks of each member.

    It contains addresses and service names, but no secrets. The default FILE is artemis-debug-TIME.tar.gz.

    Example: artemis debug before-restart.tar.gz
    """
    reports, _ = fetch_reports(servers())
    member_urls = {member["node_id"]: member["url"] for report in reports.values() for member in report["members"]}
    urls = member_urls or {f"server-{number}": url for number, url in enumerate(servers(), 1)}
    target = file or Path(time.strftime("artemis-debug-%Y%m%d-%H%M%S.tar.gz", time.gmtime()))
    missing: list[str] = []
    with http() as client:
        found = {
            f"{node_id}/{name}": content
            for node_id, url in urls.items()
            for name, content in _fetch_files(client, url.rstrip("/"), missing)
        }
    if not found:
        raise CommandError(f"no node responds: {missing[0]}", EXIT_UNAVAILABLE)
    found["missing.txt"] = "\n".join(missing).encode()
    try:
        with tarfile.open(target, "x:gz") as archive:
            for name, content in found.items():
                entry = tarfile.TarInfo(f"artemis-debug/{name}")
                entry.size, entry.mtime = len(content), int(time.time())
                archive.addfile(entry, io.BytesIO(content))
    except OSError as exc:
        raise CommandError(f"{target}: {exc.strerror}", EXIT_USAGE) from exc
    show({"file": str(target), "missing": missing}, [f"wrote {target}"])
    for each in missing:
        hint(f"missing: {each}")


def _fetch_files(client: httpx.Client, url: str, missing: list[str]) -> Iterator[tuple[str, bytes]]:
    """Yield the files of one member, and append the ones that fail to ``missing``."""
    import httpx

    for name, path in FILES.items():
        try:
            response = client.get(url + path)
        except (httpx.HTTPError, httpx.InvalidURL) as exc:
            missing.append(f"{url}: {exc}")
            return
        if response.is_success or path.startswith("/readyz"):
            yield name, response.content
        else:
            missing.append(f"{url}{path}: HTTP {response.status_code}")
