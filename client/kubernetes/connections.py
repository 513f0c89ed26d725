"""Creates the clients of Artemis and Kubernetes from the command line. Raises ``click.UsageError``."""

from __future__ import annotations

import logging
import os
from collections.abc import Generator, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import click
import httpx
import msgspec
from lightkube import AsyncClient, ConfigError, KubeConfig
from yaml import YAMLError  # type: ignore[import-untyped]

from artemis.api.config.text_files import decode_text, parse_token
from artemis.api.service.endpoints import node_urls
from artemis.client import AsyncArtemisClient, InvalidInput, RetryPolicy
from artemis.client.kubernetes.labels import MANAGER

POLICY = RetryPolicy(budget_s=10.0, read_timeout_s=5.0)
"""Twice the default, because the sync reads and writes thousands of instances at a time."""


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
    try:
        return AsyncArtemisClient(
            node_urls(servers, tls=bool(cacert or cert)),
            region_id=region,
            policy=POLICY,
            auth=auth,
            token=None if auth else os.environ.get("ARTEMIS_TOKEN", "").strip() or None,
            verify=str(cacert) if cacert else True,
            cert=tuple(str(path) for path in (cert, key) if path) or None,
        )
    except InvalidInput as exc:
        raise click.UsageError(f"cannot create a client of Artemis: {exc}") from exc


def kubernetes_clients(
    kubeconfig: Path | None, context: str | None, namespaces: Iterable[str]
) -> dict[str, AsyncClient]:
    """Return a client for each namespace. Without ``kubeconfig``, they use the service account of this pod."""
    source = f"--kubeconfig {kubeconfig}" if kubeconfig else "--in-cluster"
    logging.getLogger("httpx2").setLevel(logging.WARNING)
    try:
        config = (KubeConfig.from_file(kubeconfig) if kubeconfig else KubeConfig.from_service_account()).get(context)
        if config is None or config.user is None:
            raise ConfigError("the context has no user")
        return {
            name: AsyncClient(config, namespace=name, field_manager=MANAGER, trust_env=False) for name in namespaces
        }
    except (ConfigError, OSError) as exc:
        raise click.UsageError(f"{source}: {exc}") from exc
    except KeyError as exc:
        raise click.UsageError(f"{source}: {exc} is missing") from exc
    except (YAMLError, msgspec.MsgspecError, AttributeError, TypeError, ValueError) as exc:
        # The library does not validate the file. Its errors may quote a line, which could be a credential.
        raise click.UsageError(f"{source}: is not a valid kubeconfig ({type(exc).__name__})") from exc
