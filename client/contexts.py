"""Contexts: names for the servers of a cluster and the credentials for it, in one TOML file of the user."""

from __future__ import annotations

import os
import sys
import tomllib
from pathlib import Path

import msgspec

from artemis.client.connection.nodes import node_urls
from artemis.common.text_files import decode_text
from artemis.errors import InvalidInput

CLUSTER_HEADER = "x-artemis-cluster"
FILE_BYTES_MAX = 1 << 20
FILE_FIELDS = ("token_file", "cacert", "cert", "key")


class Context(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    servers: list[str]
    cluster: str
    """The ``cluster_name`` that the servers must have."""
    token_file: str | None = None
    cacert: str | None = None
    cert: str | None = None
    key: str | None = None

    @property
    def urls(self) -> list[str]:
        return node_urls(self.servers, tls=bool(self.cacert or self.cert))


class ContextFile(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    default: str | None = None
    contexts: dict[str, Context] = {}

    def get(self, name: str) -> Context:
        """Return a context with absolute paths. Raises ``InvalidInput``."""
        if name not in self.contexts:
            known = ", ".join(sorted(self.contexts)) or "none"
            raise InvalidInput("context", f"there is no context {name!r} in {file_path()}; it has: {known}")
        context = self.contexts[name]
        paths = {field: path for field in FILE_FIELDS if (path := getattr(context, field))}
        absolute = {field: str(file_path().parent / os.path.expanduser(path)) for field, path in paths.items()}
        return msgspec.structs.replace(context, **absolute)


def file_path() -> Path:
    """The file of contexts, in the user's configuration directory."""
    directory = os.environ.get("APPDATA" if sys.platform == "win32" else "XDG_CONFIG_HOME")
    return Path(directory or os.path.expanduser("~/.config"), "artemis", "contexts.toml")


def read_contexts() -> ContextFile:
    """Read the user's contexts. Raises ``InvalidInput``."""
    path = file_path()
    if not os.path.exists(path):  # also for a service whose HOME belongs to another user
        return ContextFile()
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
        if len(data) > FILE_BYTES_MAX:
            raise ValueError(f"is larger than {FILE_BYTES_MAX >> 20} MiB")
        return msgspec.convert(tomllib.loads(decode_text(data)), ContextFile)
    except (OSError, ValueError) as exc:
        raise InvalidInput("context", f"{path}: {getattr(exc, 'strerror', exc)}") from None


def context_in_environment() -> str | None:
    """Return the name in ``ARTEMIS_CONTEXT``, if any. Raises ``InvalidInput``."""
    name = os.environ.get("ARTEMIS_CONTEXT", "").strip()
    if name and os.environ.get("ARTEMIS_SERVERS", "").strip():
        raise InvalidInput("ARTEMIS_CONTEXT", "cannot be combined with ARTEMIS_SERVERS; unset one of them")
    return name or None
