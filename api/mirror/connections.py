"""Creates the client of Artemis from the command line. Raises ``click.UsageError``."""

from __future__ import annotations

import os
import re
from collections.abc import Generator, Sequence
from contextlib import suppress
from pathlib import Path

import click
import httpx

from artemis.api.config.text_files import decode_text, parse_token
from artemis.api.service.endpoints import PORT_MAX, node_urls
from artemis.client import AsyncArtemisClient, InvalidInput, RetryPolicy

POLICY = RetryPolicy(budget_s=10.0, read_timeout_s=5.0)
"""Twice the default, because thousands of instances are read and written at a time."""


class TokenFile(httpx.Auth):
    """Reads the token for each request, because Kubernetes replaces the files of a Secret while the pod runs."""

    def __init__(self, path: Path) -> None:
        """Raises ``OSError`` or ``ValueError``."""
        self._path = path
        self._token = self._read()

    def _read(self) -> str:
        return parse_token(decode_text(self._path.read_bytes()))

    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response, None]:
        with suppress(OSError, ValueError):  # keep the last token while the file is being replaced
            self._token = self._read()
        request.headers["authorization"] = f"Bearer {self._token}"
        yield request


def artemis_client(
    servers: Sequence[str],
    region: str | None,
    *,
    token_file: Path | None,
    cacert: Path | None,
    cert: Path | None,
    key: Path | None,
) -> AsyncArtemisClient:
    """Return a client for the URLs in ``servers``, each of which may be a list with commas."""
    if key and not cert:
        raise click.UsageError("--key requires --cert")
    try:
        auth = None if token_file is None else TokenFile(token_file)
    except (OSError, ValueError) as exc:
        raise click.UsageError(f"--token-file {token_file}: {exc}") from exc
    text = "" if auth else os.environ.get("ARTEMIS_TOKEN", "").strip()
    try:
        token = parse_token(text) if text else None
    except ValueError as exc:
        raise click.UsageError(f"ARTEMIS_TOKEN: {exc}") from exc
    try:
        return AsyncArtemisClient(
            node_urls(servers, tls=bool(cacert or cert)),
            region_id=region,
            policy=POLICY,
            auth=auth,
            token=token,
            verify=str(cacert) if cacert else True,
            cert=tuple(str(path) for path in (cert, key) if path) or None,
        )
    except InvalidInput as exc:
        raise click.UsageError(f"cannot create a client of Artemis: {exc}") from exc


def listen_address(text: str) -> tuple[str, int]:
    """Parse the ``HOST:PORT`` of ``--probe-listen``."""
    match = re.fullmatch(r"(?:\[([0-9a-fA-F:.]+)\]|([^][:\s]+)):([0-9]{1,5})", text)
    if match is None or not 1 <= int(match[3]) <= PORT_MAX:
        raise click.BadParameter(f"must be HOST:PORT with a port from 1 to {PORT_MAX}, not {text!r}")
    return match[1] or match[2], int(match[3])
