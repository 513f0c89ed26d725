"""Format checks that keep a program from starting on data that a newer version wrote.

They run before anything in the data directory is changed, so the newer version can still open it afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from artemis.commands import LOG_FORMAT, decode_entry
from artemis.consensus import members
from artemis.consensus.messages import LogEntry
from artemis.errors import DataDamaged

REGULAR: Final = b"\x00"
"""First byte of the entries that change the registry (``raft.core``)."""
NO_OP: Final = b"\x01"

FIRST_SEGMENT_VERSION: Final = 1
"""Version of segments whose entries have log formats up to 5. Releases 0.1.0 and 0.2.0 read no other."""
FIRST_FENCED_FORMAT: Final = 6
"""From this log format on, a segment's version is the newest log format in the journal so far.

Releases 0.1.0 and 0.2.0 check the format of an entry only when they apply it, but refuse an unknown segment version at
start. The version is raised with the first such entry and not before, so a rolling upgrade can still be rolled back.
"""


class UnsupportedFormat(DataDamaged):
    """Data is intact, but this version cannot decode it. Unlike damage, the remedy is to run a newer version."""

    def __init__(self, where: str, reason: str) -> None:
        super().__init__(
            f"{where}: {reason}. A newer version of Artemis wrote this data, and it was left unchanged: run that"
            " version or a later one"
        )


def is_known_segment_version(version: int) -> bool:
    """Return whether this program reads journal segments of the given version."""
    return version == FIRST_SEGMENT_VERSION or FIRST_FENCED_FORMAT <= version <= LOG_FORMAT


def segment_version(command: bytes) -> int:
    """Return the lowest version of a segment that may hold the given entry."""
    if len(command) > 1 and command[0] == REGULAR[0] and FIRST_FENCED_FORMAT <= command[1] <= LOG_FORMAT:
        return command[1]
    return FIRST_SEGMENT_VERSION


def check_entries(entries: Iterable[LogEntry]) -> None:
    """Decode every entry, committed or not. Raises ``UnsupportedFormat`` for the first one that fails.

    The entries have passed their checksums, so a failure is not damage.
    """
    for command, index, _term in entries:
        kind = command[:1]
        try:
            if kind == members.MEMBERS:
                members.decode(command)
            elif kind == REGULAR and len(command) > 1:
                decode_entry(command[1:])
            elif kind not in (REGULAR, NO_OP, b""):  # a restored log begins with empty entries
                raise DataDamaged(f"unknown kind of entry {command[0]}")
        except DataDamaged as exc:
            raise UnsupportedFormat(f"log index {index}", exc.message) from exc
