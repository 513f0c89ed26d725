"""Keeps the keys below a prefix as files, for ``--keys-dir``.

The directory is a link into a hidden one beside it. Each version is written in full before the link is replaced:

    settings -> .settings.artemis/VERSION/files     one file for each key
    .settings.artemis/VERSION/keys.json             the same keys, and where they came from

Only ``keys.json`` is fsynced, because a start writes the files again from it. Several commands may keep the same
directory, as during a restart. They take turns through a file lock.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import shutil
import stat
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

import msgspec

from artemis.api.config.addresses import DEFAULT_CLUSTER_NAME
from artemis.api.programs.cli.output import EXIT_USAGE, CommandError
from artemis.api.programs.cli.wrapper.key_variables import named_values
from artemis.client import KeyEntry, KeyState
from artemis.client.coordination.key_cache import StoredKeys

logger = logging.getLogger("artemis.client")  # the wrappers print this log without blocking

_NAME_ERRORS = (errno.EEXIST, errno.ENOTDIR, errno.EISDIR, errno.ENAMETOOLONG)


class Source(msgspec.Struct):
    """Tells a rebuilt cluster, whose last files a program may start from, from another cluster."""

    name: str | None
    """None if no node has told it."""
    servers: list[str]

    def is_same(self, other: Source) -> bool:
        if {self.name, other.name}.isdisjoint({None, DEFAULT_CLUSTER_NAME}):
            return self.name == other.name
        has_same_name = self.name == other.name or None in (self.name, other.name)
        return has_same_name and not set(self.servers).isdisjoint(other.servers)


class _Origin(msgspec.Struct):
    prefix: str
    source: Source
    cluster_id: str | None
    revision: int


class _Version(_Origin):
    entries: list[KeyEntry]


OriginT = TypeVar("OriginT", bound=_Origin)


class KeyDirectory:
    """The ``KeyStore`` of one ``--keys-dir``. Until ``start`` has returned, its methods raise ``CommandError``."""

    def __init__(self, prefix: str, path: Path, source: Source, on_change: Callable[[], None]) -> None:
        """``on_change`` is called after each later change."""
        self.prefix = prefix
        self._link = path
        self._versions = path.with_name(f".{path.name}.artemis")
        self._source = source
        self._on_change = on_change
        self._stored: _Version | None = None
        self._values: dict[str, bytes] | None = None
        """What this command has last found in the directory or written to it."""
        self._cluster_id: str | None = None
        self._has_started = False
        self._problems: set[str] = set()
        with self._start_errors():
            self._require_own()

    @property
    def is_empty(self) -> bool:
        return not self._values

    def load(self) -> StoredKeys | None:
        """Return the keys of the last files, unless they are of another prefix or cluster."""
        stored = self._read_current(_Version)
        if stored is None or not stored.source.is_same(self._source):
            return None
        self._stored = stored
        self._source = Source(self._source.name or stored.source.name, self._source.servers)
        return StoredKeys(KeyState(stored.revision, tuple(stored.entries)), stored.cluster_id, 0.0)

    def start(self) -> None:
        """End the start. Without keys from a node, write the last files again: a power loss may have damaged them."""
        with self._start_errors():
            if self._values is None and self._stored is not None:
                with self._locked():
                    if self._values is None:  # the watch may have been faster
                        # Another command may have written newer keys while this one waited for a node.
                        latest = self._read_current(_Version)
                        if latest is None or latest.cluster_id != self._stored.cluster_id:
                            latest = self._stored
                        self._values = named_values(self.prefix, latest.entries)
                        self._cluster_id = latest.cluster_id
                        self._write(latest, self._values)
        self._has_started = True

    def save(self, entries: Iterable[KeyEntry], revision: int, cluster_id: str | None) -> None:
        """Bring the files up to date. After a failure they stay as they were, and the next call tries again."""
        version = _Version(self.prefix, self._source, cluster_id, revision, list(entries))
        if not self._has_started:
            with self._start_errors():
                self._update(version)
            return
        try:
            self._update(version)
        except OSError as exc:
            self._warn_once(f"{self._link} is out of date, because it cannot be written: {exc.strerror}")

    def _update(self, version: _Version) -> None:
        values = named_values(self.prefix, version.entries)
        if not values and self._values is None and self._stored is None:
            return  # a mistyped prefix must not empty the files of another one
        with self._locked():
            self._remove_old_versions()
            if values == self._values and version.cluster_id == self._cluster_id and self._link.exists():
                return
            # Another command may have written these keys already, or newer ones.
            current = None if self._values is None else self._read_current(_Origin)
            if current is None or current.cluster_id != version.cluster_id or current.revision < version.revision:
                self._write(version, values)
            has_changed = self._values is not None and values != self._values
            self._values = values
            self._cluster_id = version.cluster_id
        if has_changed:
            self._on_change()

    def _write(self, version: _Version, values: dict[str, bytes]) -> None:
        self._require_own()
        directory = Path(tempfile.mkdtemp(prefix=f"{version.revision}-", dir=self._versions))
        try:
            (directory / "files").mkdir(mode=0o700)
            problems = [self._write_key(directory / "files", name, value) for name, value in values.items()]
            with open(directory / "keys.json", "xb", opener=_open_private) as file:
                file.write(msgspec.json.encode(version))
                file.flush()
                os.fsync(file.fileno())
            if (problem := next(filter(None, problems), None)) and not self._has_started:
                raise CommandError(problem, EXIT_USAGE, "unusable-key")
            (directory / "link").symlink_to(Path(self._versions.name, directory.name, "files"))
            (directory / "link").replace(self._link)
        except BaseException:
            shutil.rmtree(directory, ignore_errors=True)
            raise
        # A running program still needs the other keys.
        self._problems &= {f"{each}; it is left out" for each in problems if each}
        for problem in filter(None, problems):
            self._warn_once(f"{problem}; it is left out")

    def _write_key(self, directory: Path, name: str, value: bytes) -> str | None:
        """Write the file of a key, or return why its name cannot be that of a file."""
        problem = f"the key {self.prefix + name!r} cannot be a file"
        if {"", ".", ".."} & set(name.split("/")):
            return f"{problem}: its name has an empty part, . or .."
        old, new = f"{self._link}/{name}", f"{directory}/{name}"
        try:
            if "/" in name:
                os.makedirs(os.path.dirname(new), exist_ok=True)
            # An unchanged file is linked, because freeing thousands of files takes seconds on some disks.
            with suppress(OSError), open(old, "rb", buffering=0) as previous:
                if previous.read(len(value) + 1) == value:
                    os.link(old, new)
                    return None
            with open(new, "xb", opener=_open_private) as file:
                file.write(value)
        except OSError as exc:
            if exc.errno not in _NAME_ERRORS:
                raise
            is_too_long = exc.errno == errno.ENAMETOOLONG
            return f"{problem}: its name is too long" if is_too_long else f"{problem}: an older key has its path"
        return None

    def _read_current(self, kind: type[OriginT]) -> OriginT | None:
        try:
            found = msgspec.json.decode((self._link.resolve().parent / "keys.json").read_bytes(), type=kind)
        except (OSError, ValueError):
            return None
        return found if self._link.is_symlink() and found.prefix == self.prefix else None

    def _remove_old_versions(self) -> None:
        """This comes before the next write, and not after the last, because a program may still be reading one."""
        current = self._link.resolve().parent.name
        for each in self._versions.iterdir():
            if each.name != current:
                shutil.rmtree(each, ignore_errors=True)

    def _require_own(self) -> None:
        """Refuse to replace or to write into anything that this command has not made."""
        is_own = self._link.is_symlink() and self._link.readlink().parts[:1] == (self._versions.name,)
        if os.path.lexists(self._link) and not is_own:
            raise OSError(errno.EEXIST, "it exists, and artemis has not made it; name a path that does not exist")
        if os.path.lexists(self._versions):
            found = self._versions.lstat()
            if found.st_uid != os.geteuid() or not stat.S_ISDIR(found.st_mode):
                raise OSError(errno.EEXIST, f"{self._versions.name} beside it is not a directory of this user")

    @contextmanager
    def _locked(self) -> Iterator[None]:
        self._versions.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._require_own()
        descriptor = os.open(self._versions, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    @contextmanager
    def _start_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as exc:
            raise CommandError(f"--keys-dir {self._link}: {exc.strerror}", EXIT_USAGE) from exc

    def _warn_once(self, problem: str) -> None:
        if problem not in self._problems:
            self._problems.add(problem)
            logger.warning("%s", problem)


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)
