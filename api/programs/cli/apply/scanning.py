"""Finds the files of a set, and reads them as they were at one moment.

Files are read one after another, so an object that moves between two of them meanwhile may be missed in both, and would
be pruned. A scan therefore counts only if the next one finds exactly the same.

Files are UTF-8, or UTF-16 or UTF-32 with a byte order mark. A broken symbolic link is an error.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from artemis.api.programs.cli.apply.formats import SUFFIXES

FILE_BYTES_MAX = 16 * 1024 * 1024
SET_BYTES_MAX = 32 * 1024 * 1024
ENTRIES_MAX = 100_000
"""Limit on the files and directories in a scan, so that a mistyped path such as ``/`` fails quickly."""
ATTEMPTS_MAX = 20
RETRY_DELAY_S = 0.1

_EDITOR_FILE = re.compile(r"\..*|#.*#|.*~|.*\.schema\.json", re.S)
"""Names to skip: hidden files, editor backups and schemas.

This includes ``..data`` and the timestamped directory of a mounted ConfigMap. Its files are read through the symlinks
in the mount's top directory.
"""


class Content(NamedTuple):
    """The bytes of a file. The other fields reveal a file that was changed and then changed back."""

    data: bytes
    inode: int
    modified_ns: int


class Scan:
    """One pass over the files at or below some paths. Each file is read once, however many links lead to it."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self.contents: dict[Path, Content] = {}
        self.errors: dict[Path, str] = {}
        self.ignored: list[Path] = []
        """Files without a supported suffix. They may be mistakes, such as ``orders.yaml.txt``."""
        self.empty_directories: list[Path] = []
        """Named directories without a file to apply, and subdirectories without any entry."""
        self._visited = set[Path]()
        self._size_bytes = 0
        for path in paths:
            self._visit(path, is_named=True)

    def differences(self, other: Scan) -> list[Path]:
        """The paths for which two scans have different results."""
        mine = {**self.contents, **self.errors}
        theirs = {**other.contents, **other.errors}
        return [path for path in mine | theirs if mine.get(path) != theirs.get(path)]

    def _visit(self, path: Path, *, is_named: bool = False) -> None:
        if len(self._visited) > ENTRIES_MAX or self._size_bytes > SET_BYTES_MAX:
            return
        try:
            real_path = path.resolve(strict=True)
            children = _children(path) if path.is_dir() else None
        except (OSError, RuntimeError) as exc:  # a loop of links is a RuntimeError before Python 3.13
            # Report even a broken link without a suffix: it may stand for a directory, whose objects would be pruned.
            self.errors[path] = f"cannot be read: {getattr(exc, 'strerror', None) or exc}"
            return
        if children is None and path.suffix.lower() not in SUFFIXES:
            if is_named:
                self.errors[path] = f"must be a directory, or end in {', '.join(SUFFIXES)}"
            else:
                self.ignored.append(path)
        elif real_path in self._visited:
            return
        else:
            self._visited.add(real_path)
            if children is None:
                self._read(path)
        if len(self._visited) + len(self.ignored) > ENTRIES_MAX:
            self.errors[path] = f"the directories have more than {ENTRIES_MAX} entries"
            self._visited.update(self.ignored)
        if children is None:
            return
        for child in children:
            self._visit(child)
        if not children or (is_named and not any(file.is_relative_to(path) for file in self.contents)):
            self.empty_directories.append(path)

    def _read(self, file: Path) -> None:
        if not file.is_file():
            self.errors[file] = "is not a regular file"
            return
        try:
            with file.open("rb") as stream:
                data = stream.read(FILE_BYTES_MAX + 1)
                status = os.fstat(stream.fileno())
        except OSError as exc:
            self.errors[file] = f"cannot be read: {exc.strerror}"
            return
        self._size_bytes += len(data)
        if len(data) > FILE_BYTES_MAX:
            self.errors[file] = f"must have at most {FILE_BYTES_MAX} bytes"
        elif self._size_bytes > SET_BYTES_MAX:
            self.errors[file] = f"all files together must have at most {SET_BYTES_MAX} bytes"
        else:
            self.contents[file] = Content(data, status.st_ino, status.st_mtime_ns)


def stable_scan(paths: Sequence[Path]) -> Scan:
    """Scan until two passes in a row agree. If they never do, the result has nothing but that error."""
    for _ in range(ATTEMPTS_MAX):
        scan = Scan(paths)
        changed = scan.differences(Scan(paths))
        if not changed:
            return scan
        time.sleep(RETRY_DELAY_S)
    failed = Scan(())
    failed.errors[changed[0]] = "keeps changing while it is read"
    return failed


def _children(directory: Path) -> list[Path]:
    """The entries of a directory, without hidden files and those of editors."""
    children = {child.name: child for child in directory.iterdir()}
    config_map = directory / "..data"
    if config_map.is_dir():
        # The kubelet switches ``..data`` before it creates the top-level symlinks of new files. So also take the files
        # that have no symlink yet.
        for child in config_map.iterdir():
            children.setdefault(child.name, child)
    return [children[name] for name in sorted(children) if not _EDITOR_FILE.fullmatch(name)]
