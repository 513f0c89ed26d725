"""Creates the bridge from the command line, and runs it as a process. Raises ``click.UsageError``."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import click
import httpx

from artemis.api.config.file_reading import read_file
from artemis.api.programs.bridge.adapter import Adapter
from artemis.api.programs.bridge.bridge import Bridge
from artemis.api.programs.bridge.consul.adapter import ConsulAdapter
from artemis.api.programs.bridge.consul.keys import KeyCopier
from artemis.api.programs.bridge.eureka import EurekaAdapter
from artemis.api.programs.bridge.http import Http, TokenFile
from artemis.api.programs.bridge.java import JavaAdapter
from artemis.api.programs.bridge.settings import Settings, Status
from artemis.api.programs.mirror.probes import serve_probes
from artemis.api.programs.mirror.signals import stop_event
from artemis.client import AsyncArtemisClient, InvalidInput
from artemis.client.connection.certificates import tls_context
from artemis.common.text_files import decode_text


class OldCredentials(NamedTuple):
    """The options that begin with ``--old-``."""

    token_file: Path | None = None
    user: str | None = None
    password_file: Path | None = None
    cacert: Path | None = None
    cert: Path | None = None
    key: Path | None = None


def old_registry(urls: Sequence[str], credentials: OldCredentials) -> Http:
    """Return a client of the old registry. Credentials in the URLs are moved into a header, so no message has them."""
    parsed = [_url(each.strip()) for given in urls for each in given.split(",") if each.strip()]
    if not parsed:
        raise click.UsageError("URL must name a node of the old registry, such as http://10.0.0.9:8761/eureka")
    if credentials.key and not credentials.cert:
        raise click.UsageError("--old-key requires --old-cert")
    certificate = tuple(str(path) for path in (credentials.cert, credentials.key) if path) or None
    try:
        verify = tls_context(str(credentials.cacert) if credentials.cacert else True, certificate)
    except InvalidInput as exc:
        raise click.UsageError(f"TLS of the old registry: {exc}") from exc
    if (credentials.cacert or certificate) and any(url.scheme != "https" for url in parsed):
        raise click.UsageError("--old-cacert and --old-cert require URLs that begin with https://")
    bare = dict.fromkeys(str(url.copy_with(userinfo=b"")).rstrip("/") for url in parsed)
    return Http(list(bare), auth=_auth(parsed, credentials), verify=verify)


def _url(text: str) -> httpx.URL:
    try:
        url = httpx.URL(text)
    except (httpx.InvalidURL, UnicodeError):
        url = httpx.URL()
    if url.scheme not in ("http", "https") or not url.host or url.query or url.fragment or (url.port or 0) > 0xFFFF:
        # The message omits the URL, because it may contain a password.
        raise click.UsageError("each URL must be http://HOST:PORT/PATH or https://HOST:PORT/PATH, without a query")
    return url


def _auth(urls: Sequence[httpx.URL], credentials: OldCredentials) -> httpx.Auth | None:
    logins = {(url.username, url.password) for url in urls if url.userinfo}
    if credentials.password_file and credentials.user is None:
        raise click.UsageError("--old-password-file requires --old-user")
    try:
        if credentials.user is not None:
            path, password = credentials.password_file, os.environ.get("ARTEMIS_OLD_PASSWORD")
            if path is None and password is None:
                raise click.UsageError("--old-user requires --old-password-file, or ARTEMIS_OLD_PASSWORD")
            logins.add((credentials.user, _read_password(path) if path else password or ""))
        token = None if credentials.token_file is None else TokenFile(credentials.token_file)
    except InvalidInput as exc:
        raise click.UsageError(f"cannot read the credentials of the old registry: {exc.rule}") from exc
    except (OSError, ValueError) as exc:
        raise click.UsageError(f"cannot read the credentials of the old registry: {exc}") from exc
    if len(logins) + (token is not None) > 1:
        raise click.UsageError("give the old registry either one token, or one user and password for all its nodes")
    return httpx.BasicAuth(*logins.pop()) if logins else token


def _read_password(path: Path) -> str:
    """Return the password in a file. Raises ``OSError`` or ``ValueError``, which both name the file."""
    try:
        return decode_text(read_file(path)).rstrip("\n")
    except ValueError as exc:
        raise ValueError(f"{path}: {exc}") from exc


def adapter_for(kind: str, http: Http, settings: Settings) -> Adapter:
    if kind == "eureka":
        return EurekaAdapter(http, settings.name, settings.ttl_s)
    if kind == "consul":
        return ConsulAdapter(http, settings)
    return JavaAdapter(http, settings.name)


@asynccontextmanager
async def open_bridge(
    kind: str, settings: Settings, client: AsyncArtemisClient, http: Http, status: Status
) -> AsyncIterator[Bridge]:
    """Create a bridge, and close the connections to both sides afterwards."""
    status.count("requests", "Requests to the old registry.", lambda: http.request_count)
    bridge = Bridge(settings, client, adapter_for(kind, http, settings), status)
    if prefixes := settings.key_prefixes:
        bridge.jobs.append(KeyCopier(http, bridge.registry, status, settings.name, prefixes, settings.interval_s))
    try:
        yield bridge
    finally:
        await http.close()
        await client.close()


async def serve(bridge: Bridge, status: Status, probe_address: tuple[str, int] | None) -> None:
    """Run the bridge until SIGTERM or SIGINT."""
    stop = stop_event()
    with ExitStack() as stack:
        if probe_address is not None:
            try:
                stack.enter_context(serve_probes(probe_address, status))
            except OSError as exc:
                raise click.UsageError(f"--probe-listen: cannot listen: {exc}") from exc
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(bridge.run())
            await stop.wait()
            status.logger.info("stopping; the copies stay until their leases expire")
            running.cancel()
