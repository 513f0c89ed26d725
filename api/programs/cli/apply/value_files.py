"""The values of keys that come from files, as in ``value: {file: nginx.conf}``.

Whoever opens a pull request chooses these paths, and a dry run prints the values. So a file must lie inside the
directories that are applied, wherever its links lead, and outside ``.git``, where CI systems keep credentials.
"""

from __future__ import annotations

import base64
import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from artemis.api.common.coordination.limits import KEY_VALUE_BYTES_MAX
from artemis.api.common.text import shown
from artemis.api.config.file_reading import read_file
from artemis.api.programs.cli.apply.formats import Document
from artemis.api.programs.cli.apply.scanning import SET_BYTES_MAX


def references(document: Document) -> Iterator[tuple[int, dict[str, Any]]]:
    """The position and the fields of each key whose value names a file. The document is not validated yet."""
    keys = document.value.get("keys") if isinstance(document.value, dict) else None
    for position, key in enumerate(keys if isinstance(keys, list) else ()):
        if isinstance(key, dict) and isinstance(key.get("value"), dict) and "file" in key["value"]:
            yield position, key


class ValueFiles:
    """Reads the values of one apply. The methods raise ``ValueError``."""

    def __init__(self, paths: Sequence[Path]) -> None:
        """``paths``: the files and directories that are applied. A file stands for its directory."""
        self._roots = [Path(os.path.realpath(path if path.is_dir() else path.parent)) for path in paths]
        self._size_bytes = 0

    def locate(self, key: dict[str, Any], directory: Path) -> Path:
        """The real path of the file that a key names. ``directory`` has the file that defines the key."""
        name = key["value"]["file"]
        if len(key["value"]) > 1 or not isinstance(name, str) or not name:
            raise ValueError("must have only the field file, with a path")
        path = Path(os.path.realpath(directory / name))
        inside = [path.relative_to(root) for root in self._roots if path.is_relative_to(root)]
        if not inside:
            raise ValueError(f"{shown(name)} must lie inside a directory that --file names, after links are resolved")
        if any(".git" in map(str.lower, each.parts) for each in inside):
            raise ValueError(f"{shown(name)} must not lie inside .git")
        return path

    def filled(self, key: dict[str, Any], directory: Path) -> dict[str, Any]:
        """The fields of a key, with the exact bytes of its file as the value."""
        if "value_base64" in key:
            raise ValueError("cannot be combined with value_base64")
        path, name = self.locate(key, directory), shown(key["value"]["file"])
        try:
            if path.exists() and not path.is_file():
                raise ValueError(f"{name} is not a regular file")
            data = read_file(path, KEY_VALUE_BYTES_MAX) if self._size_bytes <= SET_BYTES_MAX else b""
        except OSError as exc:
            raise ValueError(f"{name} cannot be read: {exc.strerror}") from None
        self._size_bytes += len(data)
        if self._size_bytes > SET_BYTES_MAX:
            raise ValueError(f"all values from files together must have at most {SET_BYTES_MAX} bytes")
        try:
            return key | {"value": data.decode()}
        except UnicodeDecodeError:
            return key | {"value": None, "value_base64": base64.b64encode(data).decode()}
