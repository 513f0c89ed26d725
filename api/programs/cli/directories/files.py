"""Reads and writes the files in a cluster's directory. Every function raises ``CommandError``."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import tomli_w

from artemis.api.config import sources
from artemis.api.config.file_reading import read_file
from artemis.api.config.settings import Config
from artemis.api.config.table import ConfigError
from artemis.api.jobs import backups
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError
from artemis.common.text_files import PEM_BYTES_MAX

SETTINGS = "member.toml"
WRITTEN_PATHS = ("data_dir", "backup_dir", "audit_file")
"""The settings that name what a node writes. All other paths name files that it reads."""


@contextmanager
def usage_errors() -> Iterator[None]:
    """Turn errors about files and settings into a ``CommandError``."""
    try:
        yield
    except OSError as exc:
        raise CommandError(f"{exc.filename}: {exc.strerror}" if exc.filename else str(exc), EXIT_USAGE) from exc
    except ConfigError as exc:
        raise CommandError(str(exc), EXIT_USAGE) from exc


def read(path: Path) -> bytes:
    with usage_errors():
        return read_file(path, PEM_BYTES_MAX)


def read_optional(path: Path) -> bytes:
    return read(path) if path.exists() else b""


def write(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Replace a file atomically, so that a command that was interrupted can be repeated."""
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        backups.write(path, [content], lambda _file: None)
        path.chmod(mode)
    except OSError as exc:
        raise CommandError(f"{path}: {exc.strerror}", EXIT_USAGE) from exc


class SettingsFile:
    """The text of a member's settings file, and its TOML values by key."""

    def __init__(self, path: Path, text: str | None = None) -> None:
        """Without ``text``, read the file."""
        self.path = path
        with usage_errors():
            self.text = sources.read_text(path) if text is None else text
            self.values = sources.parse_file(path, self.text)

    def config(self) -> Config:
        """Validate the settings as a node would, without this machine's environment."""
        with usage_errors():
            return sources.complete(dict(sources.from_values(self.path, self.values)))

    def with_values(self, changes: Mapping[str, Any]) -> SettingsFile:
        """Return a copy with other values, and with the same comments. None removes a setting."""
        text = self.text if self.text.endswith("\n") else f"{self.text}\n"
        for key, value in changes.items():
            if value != self.values.get(key):
                old_lines = re.compile(rf"(?m)^[ \t]*{re.escape(key)}[ \t]*[=.].*\n")
                start = found.start() if (found := old_lines.search(text)) else len(text)
                text = text[:start] + _lines(key, value) + old_lines.sub("", text[start:])
        wanted = {key: value for key, value in {**self.values, **changes}.items() if value is not None}
        with suppress(CommandError):
            if (edited := SettingsFile(self.path, text)).values == wanted:
                return edited
        # The file has [tables] or values of several lines. Its settings matter more than its comments.
        return SettingsFile(self.path, "".join(_lines(key, value) for key, value in wanted.items()))

    def named_files(self) -> dict[Path, bytes]:
        """Return the content of the files that the node reads from the directory of this file, by relative path."""
        found = {}
        with usage_errors():
            for key, given in sources.from_values(self.path, self.values):
                if key in WRITTEN_PATHS:
                    continue
                for relative, path in given.relative_paths:
                    if ".." in relative.parts:
                        raise ConfigError(f"{given.source} = {given.text}: must be in this directory, or absolute")
                    found[relative] = read(path)
        return found

    def copied_to(self, directory: Path) -> SettingsFile:
        """Return the file for ``directory``, in which the paths of ``named_files`` are absolute."""
        changes: dict[str, object] = {}
        with usage_errors():
            for key, given in sources.from_values(self.path, self.values):
                copies = {path: directory / relative for relative, path in given.relative_paths}
                if copies and isinstance(given.value, tuple):
                    changes[key] = [str(copies.get(path, path)) for path in given.value]
                elif copies:
                    changes[key] = str(copies[given.value])
        return SettingsFile(directory / SETTINGS, self.with_values(changes).text)

    def save(self) -> None:
        write(self.path, self.text.encode())


def _lines(key: str, value: object) -> str:
    """Format a setting without a ``[table]`` header, below which an appended setting would belong to that table."""
    if isinstance(value, dict) and value:
        return "".join(f"{key}.{tomli_w.dumps({name: item})}" for name, item in value.items())
    return "" if value in (None, {}) else tomli_w.dumps({key: value})
