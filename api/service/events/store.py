"""The history's SQLite database. Every method blocks, so the recorder calls them in threads.

Each call into SQLite releases and retakes the GIL, so a batch of rows is written in one statement. Commits are not
fsynced: after a power cut the database is consistent but older, and the member replays its log or reports a gap.
"""

from __future__ import annotations

import os
import shutil
import threading
import time
import weakref
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from msgspec import DecodeError, Struct, json

from artemis.api.service.events import schema
from artemis.api.service.events.model import DeletedToken, Gap, InstanceEvent, LeaderEvent, Mark, Row
from artemis.api.service.events.retention import Retention

if TYPE_CHECKING:
    from sqlite3 import Connection

FILE_NAME = "history.sqlite"
PREVIOUS_FILE_NAME = "history-previous.sqlite"
"""The last file that was set aside."""
MEMORY_BYTES = 64 * 1024 * 1024
"""The size of a database in memory."""
SIZE_BYTES_MIN = 1024 * 1024
"""With less room on the disk, the database is deleted."""
RESERVE_BYTES_MAX = 1024 * 1024 * 1024
"""The history leaves this much free for the log and the snapshots, or a third of a smaller volume."""
WAL_BYTES_MAX = 12 * 1024 * 1024
READ_TIMEOUT_S = 3.0
BLOCK_BYTES = 4_096
"""SQLite's page size."""

_SUFFIXES = ("", "-wal", "-shm")
"""The files of one database."""
_encoder = json.Encoder()


class StoreUnusable(Exception):
    """The database cannot be used now. The message is for the operator."""


class Progress(Struct, array_like=True):
    """What the recorder needs to continue after a restart."""

    cluster_id: str = ""
    mark: Mark | None = None
    """None until the first import is complete."""
    started_ms: int = 0
    """When recording began."""
    uptime_s: int = 0
    """For how long the database has been open in all."""
    gaps: tuple[Gap, ...] = ()
    """The oldest first."""
    leader: LeaderEvent | None = None


class Registrant(NamedTuple):
    """Who registered an instance."""

    tokens: str
    """As in ``Actor.token``."""
    revision: int


class Level(NamedTuple):
    """A row of the table ``levels``."""

    service_id: str
    width_s: int
    start_s: int
    first: int
    minimum: int
    last: int


class EncodedRow(NamedTuple):
    """A row of the table ``events``, with the name of its subject."""

    subject: str
    at: int
    source: int
    number: int
    flags: int
    tag: int
    action: int | None
    body: str


def encode_row(row: Row) -> EncodedRow:
    event = row.event
    action = event.action[1] if isinstance(event, InstanceEvent) and event.action is not None else None
    body = _encoder.encode(event).decode()
    return EncodedRow(
        schema.subject_of(event), row.at, row.source, row.number, row.flags, schema.tag_of(event), action, body
    )


def is_damage(error: BaseException) -> bool:
    """Whether an error shows that the file is damaged, so that trying again cannot help."""
    name = getattr(error, "sqlite_errorname", "")
    return isinstance(error, DecodeError | UnicodeError) or name.startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB"))


class Store:
    """One database. One thread may write while another one reads."""

    def __init__(self, directory: Path | None, size_bytes: int = MEMORY_BYTES) -> None:
        """``directory``: None for a database in memory. ``size_bytes`` includes the write-ahead log."""
        self.path = None if directory is None else directory / FILE_NAME
        self._size_bytes = size_bytes
        self._wal_bytes = _wal_share(size_bytes)
        # A row may change a page in each of three trees, and a transaction must fit into half of the log.
        self.rows_max = max(4, min(500, self._wal_bytes // (6 * BLOCK_BYTES)))
        """The most rows that one call may write."""
        self.bytes_max = self._wal_bytes // 16
        """The size of events from which a call should end."""
        self._connection: Connection | None = None
        self._reading = threading.Lock()
        """Held while a reader's connection is open, because closing it may delete the log file by its name."""
        self._uptime_s = 0.0
        self._opened_at = 0.0
        self._expired_at_clock = -1
        self._opened_inodes: list[int | None] = []

    # Opening and closing

    def open(self, cluster_id: str) -> tuple[Progress, list[DeletedToken]]:
        """Open or create the database. One of another cluster or of a later version is set aside."""
        self._room_bytes()
        connection = self._connect()
        version = connection.execute("PRAGMA user_version").fetchone()[0]
        progress = Progress(cluster_id)
        if version == schema.VERSION:
            progress = json.decode(self._meta("progress") or "[]", type=Progress)
        if version not in (0, schema.VERSION) or progress.cluster_id not in ("", cluster_id):
            self.set_aside()
            return self.open(cluster_id)
        if version == 0:
            connection.executescript(f"BEGIN; {schema.TABLES} PRAGMA user_version = {schema.VERSION}; COMMIT")
        progress.cluster_id = cluster_id
        self._opened_inodes = self._inodes()
        self._uptime_s, self._opened_at = progress.uptime_s, time.monotonic()
        return progress, json.decode(self._meta("deleted_tokens") or "[]", type=list[DeletedToken])

    def _connect(self) -> Connection:
        import sqlite3  # Python can be built without it

        if self._connection is not None:
            return self._connection
        if self.path is not None and not self.path.exists():
            self._remove(self.path)  # the log of a deleted database would damage the new one
            os.close(os.open(self.path, os.O_CREAT | os.O_WRONLY, 0o600))  # SQLite gives its other files this mode
        connection = sqlite3.connect(self.path or ":memory:", isolation_level=None, check_same_thread=False)
        self._connection = connection
        if self.path is None:
            weakref.finalize(self, connection.close)  # nothing else closes it, and Python 3.13 warns of that
        connection.executescript(f"""
            PRAGMA page_size = {BLOCK_BYTES};
            PRAGMA auto_vacuum = INCREMENTAL;
            PRAGMA journal_mode = WAL;
            PRAGMA synchronous = NORMAL;
            PRAGMA temp_store = MEMORY;
            PRAGMA wal_autocheckpoint = {max(1, min(1_000, self._wal_bytes // 4 // BLOCK_BYTES))};
            PRAGMA journal_size_limit = {self._wal_bytes // 4};
        """)
        return connection

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def set_aside(self) -> None:
        """Close the database, and rename its file, so that ``open`` creates a new one."""
        with self._reading:
            self.close()
            if self.path is not None:
                previous = self.path.with_name(PREVIOUS_FILE_NAME)
                self._remove(previous)
                for suffix in ("-wal", ""):
                    with suppress(FileNotFoundError):
                        os.rename(f"{self.path}{suffix}", f"{previous}{suffix}")
                self._remove(self.path)

    def _remove(self, path: Path) -> None:
        for suffix in _SUFFIXES:
            Path(f"{path}{suffix}").unlink(missing_ok=True)

    # Writing

    def add_events(self, rows: Sequence[EncodedRow]) -> None:
        """Insert events. One that exists already stays, so that a replay of the log changes nothing."""
        self._add_subjects({row.subject for row in rows})
        self._write(
            "INSERT OR IGNORE INTO events (subject, at, source, number, flags, tag, action, body, clock)"
            " SELECT subjects.id, column2, column3, column4, column5, column6, column7, column8, ?"
            f" FROM ({_values(rows)}) CROSS JOIN subjects ON name = column1",
            [self._clock(), *chain.from_iterable(rows)],
        )
        self._fit()

    def add_levels(self, levels: Sequence[Level]) -> None:
        """Merge levels into those that are stored. Add the events first, which creates their subjects."""
        rows = [(schema.subject(schema.INSTANCES_OF, service_id), *values) for service_id, *values in levels]
        self._write(
            "INSERT INTO levels SELECT subjects.id, column2, column3, column4, column5, column6, ?"
            f" FROM ({_values(rows)}) CROSS JOIN subjects ON name = column1 WHERE true"
            " ON CONFLICT (subject, width, start)"
            " DO UPDATE SET minimum = min(minimum, excluded.minimum), last = excluded.last",
            [self._clock(), *chain.from_iterable(rows)],
        )

    def registrants(self, lease_ids: Collection[int]) -> dict[int, Registrant]:
        """Who has registered the instances with these leases, as far as it is known."""
        ((found,),) = self._writer.execute(
            "SELECT json_group_array(json_array(lease_id, json_array(tokens, revision))) FROM registrants"
            " WHERE lease_id IN (SELECT value FROM json_each(?))",
            (_json(list(lease_ids)),),
        )
        return dict(json.decode(found, type=list[tuple[int, Registrant]]))

    def keep_registrants(self, lease_ids: Sequence[int]) -> None:
        """Delete the registrants of all other leases, which may have ended during a gap."""
        self._write(
            "DELETE FROM registrants WHERE lease_id NOT IN (SELECT value FROM json_each(?))", [_json(lease_ids)]
        )

    def save(
        self,
        progress: Progress,
        registrants: Mapping[int, Registrant | None],
        deleted_tokens: Sequence[DeletedToken] | None,
        now_ms: int,
    ) -> int:
        """Complete a batch in one transaction, and delete old rows. Returns ``disk_bytes``.

        ``registrants``: None for a lease that has ended. ``deleted_tokens``: None if they have not changed.
        """
        progress.uptime_s = self._uptime()
        meta = {"progress": _json(progress)}
        if deleted_tokens is not None:
            meta["deleted_tokens"] = _json(deleted_tokens)
        ended = [lease_id for lease_id, registrant in registrants.items() if registrant is None]
        begun = [(lease_id, *registrant) for lease_id, registrant in registrants.items() if registrant is not None]
        with self._writer as connection:
            connection.execute("BEGIN")
            connection.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", meta.items())
            if ended:
                statement = "DELETE FROM registrants WHERE lease_id IN (SELECT value FROM json_each(?))"
                connection.execute(statement, (_json(ended),))
            for start in range(0, len(begun), self.rows_max):
                rows = begun[start : start + self.rows_max]
                connection.execute(f"INSERT OR REPLACE INTO registrants {_values(rows)}", [*chain.from_iterable(rows)])
        if (clock := self._clock()) != self._expired_at_clock:
            self._retention().expire(now_ms, clock)
            self._expired_at_clock = clock
        self._fit()
        return self.disk_bytes()

    def _add_subjects(self, names: Collection[str]) -> None:
        self._write(f"INSERT OR IGNORE INTO subjects (name) {_values([(name,) for name in names])}", list(names))

    def _write(self, statement: str, arguments: Sequence[object]) -> None:
        self._writer.execute(statement, arguments)
        self._limit_log()

    def _limit_log(self) -> None:
        """Restart a write-ahead log that has grown, which happens if reads leave no pause for that."""
        if self._file_bytes("-wal") > self._wal_bytes // 2:
            with self._reading:
                self._writer.executescript("PRAGMA wal_checkpoint(TRUNCATE)")

    def _fit(self) -> None:
        # SQLite goes on writing to a file that was deleted, where nobody can read it.
        if self._inodes() != self._opened_inodes:
            raise StoreUnusable("its files were deleted or replaced")
        # A transaction adds its pages before the next eviction. They get half as much as the write-ahead log.
        room_bytes = self._room_bytes()
        self._retention().fit(room_bytes - _wal_share(room_bytes) * 3 // 2)

    def _room_bytes(self) -> int:
        """The size that the setting and the free space allow. Raises ``StoreUnusable`` if there is too little."""
        if self.path is None:
            return self._size_bytes
        room_bytes = self._available_bytes(self.path)
        if room_bytes < self._size_bytes:
            self._remove(self.path.with_name(PREVIOUS_FILE_NAME))
            room_bytes = self._available_bytes(self.path)
        if room_bytes < min(SIZE_BYTES_MIN, self._size_bytes):
            with self._reading:
                self.close()
                self._remove(self.path)
            raise StoreUnusable("the disk of data_dir is nearly full, and the log needs the rest")
        return min(self._size_bytes, room_bytes)

    def _available_bytes(self, path: Path) -> int:
        usage = shutil.disk_usage(path.parent)
        return self.disk_bytes() + usage.free - min(RESERVE_BYTES_MAX, usage.total // 3)

    def disk_bytes(self) -> int:
        """The size of the database's files."""
        return sum(map(self._file_bytes, _SUFFIXES))

    def _file_bytes(self, suffix: str) -> int:
        status = self._stat(suffix)
        return 0 if status is None else status.st_size

    def _inodes(self) -> list[int | None]:
        return [None if status is None else status.st_ino for status in map(self._stat, _SUFFIXES)]

    def _stat(self, suffix: str) -> os.stat_result | None:
        try:
            return None if self.path is None else os.stat(f"{self.path}{suffix}")
        except FileNotFoundError:
            return None

    def _retention(self) -> Retention:
        return Retention(self._writer, self.rows_max, self._limit_log)

    def _uptime(self) -> int:
        return int(self._uptime_s + time.monotonic() - self._opened_at)

    def _clock(self) -> int:
        return self._uptime() // schema.HOUR_S

    def _meta(self, name: str) -> str | None:
        rows = self._writer.execute("SELECT value FROM meta WHERE name = ?", (name,)).fetchall()
        return str(rows[0][0]) if rows else None

    @property
    def _writer(self) -> Connection:
        if self._connection is None:
            raise StoreUnusable("its database is not open")
        return self._connection

    # Reading

    @contextmanager
    def reading(self) -> Iterator[Connection]:
        """A connection that sees one state of the database. Its queries fail after ``READ_TIMEOUT_S``."""
        import sqlite3

        if self.path is None:
            yield self._writer
            return
        deadline = time.monotonic() + READ_TIMEOUT_S
        uri = f"{self.path.absolute().as_uri()}?mode=rw"
        with self._reading, closing(sqlite3.connect(uri, uri=True, isolation_level=None, timeout=1)) as connection:
            connection.set_progress_handler(lambda: time.monotonic() > deadline, 200_000)
            connection.executescript("PRAGMA query_only = ON; PRAGMA temp_store = MEMORY; BEGIN")
            yield connection


def _wal_share(size_bytes: int) -> int:
    return min(size_bytes // 8, WAL_BYTES_MAX)


def _values(rows: Sequence[Sequence[object]]) -> str:
    """A ``VALUES`` clause with placeholders for ``rows``."""
    return "VALUES " + ",".join([f"({','.join('?' * len(rows[0]))})"] * len(rows))


def _json(value: object) -> str:
    return _encoder.encode(value).decode()
