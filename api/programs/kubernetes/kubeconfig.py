"""Reads kubeconfig files as kubectl does, and makes the HTTP client that they describe.

lightkube reads only one file, and drops the fields that credential plugins and proxies need.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import httpx2
import msgspec
import yaml
from lightkube import ConfigError, KubeConfig, SingleConfig
from lightkube.config.client_adapter import user_auth, verify_cluster

from artemis.api.config.file_reading import read_file
from artemis.api.programs.kubernetes.credential_plugin import CredentialPlugin, PluginConfig
from artemis.api.programs.yaml_loader import YamlLoader

TIMEOUT = httpx2.Timeout(10.0)

KUBECONFIG_BYTES_MAX = 16 * 1024 * 1024

_SECTIONS = {"clusters": "cluster", "users": "user", "contexts": "context"}
_FILE_FIELDS = ("certificate-authority", "client-certificate", "client-key", "tokenFile")

Json = dict[str, Any]


class Target(NamedTuple):
    """The chosen context. ``cluster`` and ``user`` are its entries as written, with the fields that lightkube drops."""

    config: SingleConfig
    cluster: Json
    user: Json


def in_cluster() -> Target:
    """Use the service account of this pod. Raises ``ConfigError`` or ``KeyError``."""
    config = KubeConfig.from_service_account().get()
    assert config is not None
    return Target(config, {}, {})


def from_files(paths: Sequence[Path], context: str | None) -> Target:
    """Merge kubeconfigs. For each named entry and for ``current-context``, the first file that defines it wins.

    Raises ``ConfigError``, ``OSError``, or for an invalid file whatever its parsers raise.
    """
    current = None
    merged: dict[str, dict[str, Json]] = {section: {} for section in _SECTIONS}
    loaded = {path: yaml.load(read_file(path, KUBECONFIG_BYTES_MAX), YamlLoader) for path in paths}
    documents = {path: document for path, document in loaded.items() if document is not None}
    if not documents:
        raise ValueError("no content")
    for path, document in documents.items():
        current = current or document.get("current-context") or None
        for section, key in _SECTIONS.items():
            for entry in document.get(section) or ():
                merged[section].setdefault(entry["name"], _with_absolute_paths(entry[key] or {}, path))
    lists = {
        section: [{"name": name, key: entry} for name, entry in merged[section].items()]
        for section, key in _SECTIONS.items()
    }
    config = KubeConfig.from_dict({**lists, "current-context": current}).get(context)
    if config is None or config.context.user is None or config.user is None:
        raise ConfigError("the context has no user")
    cluster = merged["clusters"][config.context.cluster]
    if not cluster.get("server"):
        raise ConfigError("the cluster has no server")
    return Target(config, cluster, merged["users"][config.context.user])


def _with_absolute_paths(entry: Json, kubeconfig: Path) -> Json:
    """Paths are relative to the file that names them."""
    directory = kubeconfig.absolute().parent
    entry = entry | {field: str(directory / entry[field]) for field in _FILE_FIELDS if entry.get(field)}
    plugin = entry.get("exec")
    if plugin and os.sep in plugin["command"]:  # a bare name is searched in PATH
        entry["exec"] = plugin | {"command": str(directory / plugin["command"])}
    return entry


def http_client(target: Target) -> httpx2.AsyncClient:
    """Return a client of the API server. It ignores proxy variables. Raises as ``from_files``."""
    config, cluster, user = target
    assert config.user is not None
    tls = verify_cluster(config.cluster, config.user, config.abs_file, trust_env=False)
    # From Python 3.13 on, the default would refuse the CAs of older clusters, which lack key identifiers.
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
    auth: httpx2.Auth | None
    if user.get("exec") and not (user.get("token") or user.get("tokenFile")):
        auth = CredentialPlugin(msgspec.convert(user["exec"], PluginConfig), cluster, tls)
    else:
        auth = user_auth(config.user)

    async def name_the_server(request: httpx2.Request) -> None:
        if name := cluster.get("tls-server-name"):
            request.extensions["sni_hostname"] = name

    return httpx2.AsyncClient(
        base_url=config.cluster.server,
        verify=tls,
        auth=auth,
        headers=_impersonation_headers(user),
        proxy=cluster.get("proxy-url") or None,
        timeout=TIMEOUT,
        # No limit is needed: the number of watches is fixed, and ``writer.py`` limits the concurrent writes.
        limits=httpx2.Limits(max_connections=None, max_keepalive_connections=20),
        event_hooks={"request": [name_the_server]},
        trust_env=False,
    )


def _impersonation_headers(user: Json) -> list[tuple[bytes, bytes]]:
    """Return the headers for the user's ``as`` fields. Without them, requests would have the user's own permissions."""
    values = {"user": [user.get("as")], "uid": [user.get("as-uid")], "group": user.get("as-groups") or ()}
    values |= {f"extra-{quote(key, safe='')}": extra for key, extra in (user.get("as-user-extra") or {}).items()}
    return [(f"impersonate-{name}".encode(), each.encode()) for name in values for each in values[name] if each]
