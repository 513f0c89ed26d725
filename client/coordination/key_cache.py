"""The copy on disk of the keys that an application follows with ``persist=True``."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from contextlib import suppress

import msgspec

from artemis.client.cache_files import DIRECTORY_BYTES_MAX, CacheFile
from artemis.client.coordination.key_watch import KeyEntry, KeyState

logger = logging.getLogger("artemis.client")

FILE_BYTES_MAX = DIRECTORY_BYTES_MAX // 4
"""A larger file would evict too many others."""


class _Content(msgspec.Struct):
    """The content of a cache file.

    It omits the registry's revision, so that all processes that see the same keys write the same bytes.
    """

    prefix: str
    entries: list[KeyEntry]


class KeyCache:
    """The file of one prefix."""

    def __init__(self, directory: str | os.PathLike[str], prefix: str) -> None:
        self._file = CacheFile(directory, prefix, holds_keys=True)
        self._prefix = prefix
        self._is_failing = False

    def load(self) -> tuple[KeyState, float] | None:
        """Return the stored keys and their age in seconds. A damaged file is logged and ignored."""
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
        return KeyState(revision, tuple(content.entries)), age_s

    def save(self, entries: Iterable[KeyEntry]) -> None:
        """Store keys that a node has just confirmed. A failure is logged once."""
        data = msgspec.json.encode(_Content(self._prefix, sorted(entries, key=lambda entry: entry.key)))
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
