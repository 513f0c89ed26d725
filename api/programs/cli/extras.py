"""Checks that a command can run. pip installs all commands on any system, whatever extras were chosen."""

from __future__ import annotations

from importlib.util import find_spec

_CLI = ("click", "orjson", "prometheus_client", "tomli_w", "yaml")
_NODE = (
    *("cryptography", "dns", "google_crc32c", "h2", "httptools", "isal", "javaproperties", "jinja2", "lark"),
    *("OpenSSL", "jwt", "pysyncobj", "re2", "starlette", "uvicorn", "uvloop", "websockets"),
)

MODULES = {"cli": _CLI, "server": _CLI + _NODE}
"""The top-level modules that each extra installs. All are checked, since some may be installed without the extra."""


class CannotRun(Exception):
    """A command cannot run on this system or in this installation. The message says what to do."""


def is_unix() -> bool:
    """Whether this system has Unix's process groups, signals and file locks."""
    try:
        import fcntl  # noqa: F401
    except ImportError:
        return False
    return True


def require_unix(command: str, alternative: str) -> None:
    """Raise ``CannotRun`` unless this is a Unix system. Call it before importing the modules that need one."""
    if not is_unix():
        raise CannotRun(f"{command} requires Unix (Linux or macOS); on Windows, {alternative}")


def require_extra(extra: str, command: str) -> None:
    """Raise ``CannotRun`` unless ``extra``, which ``command`` needs, is installed."""
    if extra == "server":  # its commands work on a node's files, with Unix's permissions and locks
        require_unix(command, "use WSL or a container")
    if not all(map(find_spec, MODULES[extra])):
        raise CannotRun(f"{command} requires the extra '{extra}': pip install 'artemis-registry[{extra}]'")
