"""Checks that an extra is installed. pip installs the commands with the Python client, whatever extras were chosen."""

from __future__ import annotations

from importlib.util import find_spec

_CLI = ("click", "orjson", "prometheus_client", "tomli_w", "yaml")
_NODE = (
    *("cryptography", "dns", "google_crc32c", "h2", "httptools", "javaproperties", "jinja2", "lark", "OpenSSL"),
    *("jwt", "pysyncobj", "re2", "starlette", "uvicorn", "uvloop", "websockets"),
)

MODULES = {"cli": _CLI, "server": _CLI + _NODE}
"""The top-level modules that each extra installs. An application may have brought some of them, so all are checked."""


class MissingExtra(Exception):
    """A command cannot run in this installation. The message says what to install."""


def require_extra(extra: str, command: str) -> None:
    """Raise ``MissingExtra`` unless ``extra``, which ``command`` needs, is installed."""
    if not all(map(find_spec, MODULES[extra])):
        raise MissingExtra(f"{command} requires the extra '{extra}': pip install 'artemis-registry[{extra}]'")
