"""The copy on disk of the keys that an application follows with ``persist=True``."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple, Protocol

import msgspec

from artemis.client.cache_files import DIRECTORY_BYTES_MAX, CacheFile
from artemis.client.coordination.key_watch import KeyEntry, KeyState

logger = logging.getLogger("artemis.client")

FILE_BYTES_MAX = DIRECTORY_BYTES_MAX // 4
"""A larger file would evict too many others."""


class StoredKeys(NamedTuple):
    state: KeyState
    cluster_id: str | None
    age_s: float


class KeyStore(Protocol):
    """Where a view keeps its keys for the next process."""

    def load(self) -> StoredKeys | None:
        """Return the stored keys, if there are any that can be used."""

    def save(self, entries: Iterable[KeyEntry], revision: int, cluster_id: str | None) -> None:
        """Store keys that a node has just confirmed. They may be the same as in the last call."""


class _Content(msgspec.Struct):
    """The content of a cache file.

    It omits the registry's revision, so that all processes that see the same keys write the same bytes.
    """

    prefix: str
    entries: list[KeyEntry]
    cluster_id: str | None = None


class KeyCache:
    """The file of one prefix."""

    def __init__(self, directory: str | os.PathLike[str], prefix: str) -> None:
        self._file = CacheFile(directory, prefix, holds_keys=True)
        self._prefix = prefix
        self._is_failing = False

    def load(self) -> StoredKeys | None:
        """Return the stored keys. A damaged file is logged and ignored."""
        try:
            data, age_s = self._file.read()
            content = msgspec.json.decode(data, type=_Content)
            if content.prefix != self._prefix:
                raise ValueError(f"it is of the prefix {content.prefix!r}")
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as exc:
            logger.warning("ignored the cached keys %r in %s: %s", self._prefix, self._file.path, exc)
            return None
        revision = max((entry.revision for entry in content.entries), default=0)
        return StoredKeys(KeyState(revision, tuple(content.entries)), content.cluster_id, age_s)

    def save(self, entries: Iterable[KeyEntry], revision: int, cluster_id: str | None) -> None:
        """Store keys that a node has just confirmed. A failure is logged once."""
        data = msgspec.json.encode(_Content(self._prefix, sorted(entries, key=lambda entry: entry.key), cluster_id))
        try:
            if len(data) > FILE_BYTES_MAX:
                raise ValueError(f"they take more than {FILE_BYTES_MAX >> 20} MiB")
            # The file is compared each time, because a process that lags behind may have replaced it.
            if self._has_content(data):
                self._file.touch()
            else:
                self._file.write(data)
        except (OSError, ValueError) as exc:
            if not self._is_failing:
                logger.warning("cannot write the keys %r to disk: %s", self._prefix, exc)
            self._is_failing = True
        else:
            self._is_failing = False

    def _has_content(self, data: bytes) -> bool:
        with suppress(OSError, ValueError):
            return self._file.read()[0] == data
        return False
