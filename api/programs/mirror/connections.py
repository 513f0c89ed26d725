"""Creates the client of Artemis from the command line. Raises ``click.UsageError``."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import click

from artemis.api.common.endpoints import PORT_MAX
from artemis.client import AsyncArtemisClient, InvalidInput, RetryPolicy
from artemis.client.base import access_token_of
from artemis.client.connection.nodes import split_nodes
from artemis.client.environment import environment_token

POLICY = RetryPolicy(budget_s=10.0, read_timeout_s=5.0)
"""Timeouts of twice the client's defaults, because thousands of instances are read and written at a time."""


def artemis_client(
    servers: Sequence[str],
    region: str | None,
    *,
    token_file: Path | None,
    cacert: Path | None,
    cert: Path | None,
    key: Path | None,
    headers: Mapping[str, str] | None = None,
    reads_token_variable: bool = True,
) -> AsyncArtemisClient:
    """Return a client for the URLs in ``servers``, each of which may be a list with commas."""
    if key and not cert:
        raise click.UsageError("--key requires --cert")
    try:
        token = None if token_file or not reads_token_variable else environment_token(blank_is_unset=True)
    except InvalidInput as exc:
        raise click.UsageError(str(exc)) from exc
    try:
        client = AsyncArtemisClient(
            split_nodes(servers),
            region_id=region,
            policy=POLICY,
            headers=headers,
            token=token,
            token_file=token_file,
            verify=str(cacert) if cacert else True,
            cert=tuple(str(path) for path in (cert, key) if path) or None,
        )
    except InvalidInput as exc:
        if exc.field == "token_file":
            raise click.UsageError(f"--token-file {exc.rule}") from exc
        raise click.UsageError(f"cannot create a client of Artemis: {exc}") from exc
    access_token_of(client).is_kept_for_all_calls = True
    return client


def listen_address(text: str) -> tuple[str, int]:
    """Parse the ``HOST:PORT`` of ``--probe-listen``."""
    match = re.fullmatch(r"(?:\[([0-9a-fA-F:.]+)\]|([^][:\s]+)):([0-9]{1,5})", text)
    if match is None or not 1 <= int(match[3]) <= PORT_MAX:
        raise click.BadParameter(f"must be HOST:PORT with a port from 1 to {PORT_MAX}, not {text!r}")
    return match[1] or match[2], int(match[3])
