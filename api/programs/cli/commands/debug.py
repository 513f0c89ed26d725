"""``artemis debug``: collects diagnostics from every member into an archive."""

from __future__ import annotations

import io
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import IO, TYPE_CHECKING, BinaryIO

import click

from artemis.api.programs.cli.api_client import http, servers
from artemis.api.programs.cli.commands.status import FETCHED_FROM, fetch_reports, is_tls_failure, no_report_error
from artemis.api.programs.cli.options import CliCommand
from artemis.api.programs.cli.output import EXIT_UNAVAILABLE, EXIT_USAGE, CommandError, hint, show
from artemis.api.programs.cli.streams import FILE_OR_DASH, STANDARD, binary_stdout, output_name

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

BUFFERED_BYTES_MAX = 16 * 1024 * 1024
"""A longer file is buffered in an unnamed temporary file."""


@click.command(cls=CliCommand, short_help="Collect diagnostics from all members.")
@click.argument("file", type=FILE_OR_DASH, required=False)
def debug(file: str | None) -> None:
    """Write an archive with the state, metrics, settings, recent log and tasks of each member.

    It contains addresses and service names, but no secrets. The default FILE is artemis-debug-TIME.tar.gz; - is
    standard output.

    Example: artemis debug before-restart.tar.gz
    """
    target = file or time.strftime("artemis-debug-%Y%m%d-%H%M%S.tar.gz", time.gmtime())
    missing: list[str] = []
    try:
        with _create(target) as output, http() as client:
            files = (each for node_id, url in _urls().items() for each in _fetch_files(client, node_id, url, missing))
            first = next(files, None)
            if first is None:
                raise CommandError(f"no node responds: {missing[0]}", EXIT_UNAVAILABLE)
            with tarfile.open(fileobj=output, mode="w|gz") as archive:
                for name, content in chain([first], files):
                    _add(archive, name, content)
                _add(archive, "missing.txt", io.BytesIO("\n".join(missing).encode()))
            output.flush()
    except OSError as exc:
        raise CommandError(f"{output_name(target)}: {exc.strerror}", EXIT_USAGE) from exc
    name = "to standard output" if target == STANDARD else target
    show({"file": target, "missing": missing}, [f"wrote {name}"], stderr=target == STANDARD)
    for each in missing:
        hint(f"missing: {each}")


def _urls() -> dict[str, str]:
    """Return the URL of each member. Prefer a URL that responded: the advertised URL may be for another network."""
    reports, errors = fetch_reports(servers())
    if not reports and all(map(is_tls_failure, errors.values())):
        raise no_report_error(errors)
    advertised = {member["node_id"]: member["url"] for report in reports.values() for member in report["members"]}
    urls = advertised | {node_id: report[FETCHED_FROM] for node_id, report in reports.items()}
    return urls or {f"server-{number}": url for number, url in enumerate(servers(), 1)}


@contextmanager
def _create(target: str) -> Iterator[BinaryIO]:
    """Open the output. A file must be new, and is removed again if the archive is not completed."""
    if target == STANDARD:
        yield binary_stdout()
        return
    with Path(target).open("xb") as file:
        try:
            yield file
        except BaseException:
            Path(target).unlink()
            raise


def _add(archive: tarfile.TarFile, name: str, content: IO[bytes]) -> None:
    entry = tarfile.TarInfo(f"artemis-debug/{name}")
    entry.size, entry.mtime = content.seek(0, io.SEEK_END), int(time.time())
    content.seek(0)
    archive.addfile(entry, content)


def _fetch_files(client: httpx.Client, node_id: str, url: str, missing: list[str]) -> Iterator[tuple[str, IO[bytes]]]:
    """Yield the files of one member, and append failures to ``missing``. A file is closed when the next is fetched."""
    import httpx

    url = url.rstrip("/")
    for name, path in FILES.items():
        # A tar header states the size, so each file is buffered.
        with SpooledTemporaryFile(BUFFERED_BYTES_MAX) as content:
            try:
                with client.stream("GET", url + path) as response:
                    for piece in response.iter_bytes():
                        content.write(piece)
            except (httpx.HTTPError, httpx.InvalidURL) as exc:
                missing.append(f"{url}: {exc}")
                return
            if response.is_success or path.startswith("/readyz"):
                yield f"{node_id}/{name}", content
            else:
                missing.append(f"{url}{path}: HTTP {response.status_code}")
