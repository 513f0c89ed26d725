"""Gets credentials from the ``exec`` plugin of a kubeconfig, such as those of EKS, GKE and AKS."""

from __future__ import annotations

import asyncio
import base64
import math
import os
import ssl
import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from subprocess import DEVNULL
from tempfile import TemporaryDirectory
from typing import Any

import httpx2
import msgspec
from lightkube import ConfigError

from artemis.api.config.file_reading import read_file
from artemis.common.text_files import PEM_BYTES_MAX

API_VERSIONS = tuple(f"client.authentication.k8s.io/{version}" for version in ("v1", "v1beta1", "v1alpha1"))
TIMEOUT_S = 30.0
KILL_S = 5.0
OUTPUT_BYTES_MAX = 1024 * 1024
_CLUSTER_FIELDS = ("server", "tls-server-name", "insecure-skip-tls-verify", "certificate-authority-data", "proxy-url")
_CLUSTER_EXTENSION = "client.authentication.k8s.io/exec"


class _Variable(msgspec.Struct):
    name: str
    value: str


class PluginConfig(msgspec.Struct, rename="camel"):
    """The ``exec`` entry of a user."""

    api_version: str
    command: str
    args: list[str] | None = None
    env: list[_Variable] | None = None
    install_hint: str | None = None
    interactive_mode: str | None = None
    provide_cluster_info: bool = False


class _Credential(msgspec.Struct, rename="camel"):
    token: str | None = None
    client_certificate_data: str | None = None
    client_key_data: str | None = None
    expiration_timestamp: datetime | None = None


class _Output(msgspec.Struct):
    status: _Credential


class _PluginProtocol(asyncio.SubprocessProtocol):
    """Collects the output of a plugin, and stops one that prints too much."""

    def __init__(self) -> None:
        self.output = bytearray()
        self.ended = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self.output += data
        if len(self.output) > OUTPUT_BYTES_MAX:
            self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended.set()


class CredentialPlugin(httpx2.Auth):
    """Runs the plugin when there is no credential, or when it has expired or is refused. Raises ``ConfigError``."""

    def __init__(self, config: PluginConfig, cluster: Mapping[str, Any], tls: ssl.SSLContext) -> None:
        """A client certificate from the plugin is loaded into ``tls``."""
        if config.api_version not in API_VERSIONS:
            raise ConfigError(f"the apiVersion of the exec plugin must be {API_VERSIONS[0]} or {API_VERSIONS[1]}")
        if config.interactive_mode == "Always":
            raise ConfigError("the exec plugin has interactiveMode: Always, but the sync has no terminal")
        self._config = config
        self._tls = tls
        spec: dict[str, object] = {"interactive": False}
        if config.provide_cluster_info:
            spec["cluster"] = _cluster_info(cluster)
        info = msgspec.json.encode({"apiVersion": config.api_version, "kind": "ExecCredential", "spec": spec})
        self._variables = {each.name: each.value for each in config.env or ()} | {"KUBERNETES_EXEC_INFO": info.decode()}
        self._lock = asyncio.Lock()
        self._credential: _Credential | None = None
        self._expires_at = -math.inf

    async def async_auth_flow(self, request: httpx2.Request) -> AsyncGenerator[httpx2.Request, httpx2.Response]:
        credential = await self._authorize(request, refused=None)
        response = yield request
        if response.status_code == 401:
            await self._authorize(request, refused=credential)
            yield request

    async def _authorize(self, request: httpx2.Request, refused: _Credential | None) -> _Credential:
        async with self._lock:  # concurrent requests share one run of the plugin
            if self._credential is None or self._credential is refused or time.time() >= self._expires_at:
                self._credential = self._accept(await self._run())
            credential = self._credential
        if credential.token:
            request.headers["authorization"] = f"Bearer {credential.token}"
        return credential

    async def _run(self) -> bytes:
        config = self._config
        loop = asyncio.get_running_loop()
        try:
            # The plugin inherits our stderr, as with kubectl, because it may ask the user to log in.
            transport, plugin = await loop.subprocess_exec(
                _PluginProtocol,
                config.command,
                *config.args or (),
                env=os.environ | self._variables,
                stdin=DEVNULL,
                stderr=None,
            )
        except (OSError, ValueError) as exc:
            raise ConfigError(f"cannot run the exec plugin: {exc}. {config.install_hint or ''}".strip()) from exc
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await plugin.ended.wait()
        except TimeoutError:
            raise ConfigError(f"the exec plugin {config.command} did not finish in {TIMEOUT_S:g} s") from None
        finally:
            transport.close()  # kills it if it still runs
            with suppress(TimeoutError):
                await asyncio.wait_for(plugin.ended.wait(), KILL_S)
        if len(plugin.output) > OUTPUT_BYTES_MAX:
            raise ConfigError(f"the exec plugin {config.command} printed more than {OUTPUT_BYTES_MAX} bytes")
        if code := transport.get_returncode():
            raise ConfigError(f"the exec plugin {config.command} exited with {code}")
        return bytes(plugin.output)

    def _accept(self, output: bytes) -> _Credential:
        invalid = ConfigError(f"the exec plugin {self._config.command} printed no valid token or client certificate")
        try:
            credential = msgspec.json.decode(output, type=_Output).status
            if credential.client_certificate_data:
                # OpenSSL reads the certificate and key only from a path, and on Windows only after the file has been
                # closed.
                with TemporaryDirectory() as directory:
                    path = Path(directory, "client.pem")
                    path.write_text(f"{credential.client_certificate_data}\n{credential.client_key_data}", "utf-8")
                    self._tls.load_cert_chain(path, password="")
        except (msgspec.DecodeError, ValueError, RecursionError, ssl.SSLError):
            raise invalid from None  # the cause could quote the credential
        token = credential.token or ""
        if not (token or credential.client_certificate_data) or not (token.isascii() and token.isprintable()):
            raise invalid
        expiry = credential.expiration_timestamp
        self._expires_at = expiry.timestamp() if expiry else math.inf
        return credential


def _cluster_info(cluster: Mapping[str, Any]) -> dict[str, object]:
    info = {field: cluster[field] for field in _CLUSTER_FIELDS if field in cluster}
    if path := cluster.get("certificate-authority"):
        info["certificate-authority-data"] = base64.b64encode(read_file(Path(path), PEM_BYTES_MAX)).decode()
    for each in cluster.get("extensions") or ():
        if each["name"] == _CLUSTER_EXTENSION:
            info["config"] = each["extension"]
    return info
