"""The history's SQLite database. Every method blocks, so the recorder calls them in threads.

Each call into SQLite releases and retakes the GIL, so a batch of rows is written in one statement. Commits are not
fsynced: after a power cut the database is consistent but older, and the member replays its log or reports a gap.
Every failure is raised as a ``StoreUnusable``.
"""

from __future__ import annotations

import logging
import os
import threading
import time
import weakref
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from msgspec import DecodeError, json
from msgspec.structs import astuple

from artemis.api.service.history import schema
from artemis.api.service.history.disk import FILE_NAME, MIB, PAGE_BYTES, DiskBudget, previous_of
from artemis.api.service.history.errors import StoreBlocked, StoreDamaged, StoreUnusable
from artemis.api.service.history.model import DeletedToken, Mark
from artemis.api.service.history.outages.model import PROGRESS_NAME, Transition
from artemis.api.service.history.outages.table import OutageTable
from artemis.api.service.history.progress import Progress
from artemis.api.service.history.retention import Retention
from artemis.api.service.history.schema import Bucket, EncodedRow, Registrant, placeholders, to_json
from artemis.teams.model import Owners

if TYPE_CHECKING:
    from sqlite3 import Connection

logger = logging.getLogger(__name__)

T = TypeVar("T")

MEMORY_BYTES = 64 * MIB
"""The size of a database in memory."""
READ_TIMEOUT_S = 3.0
BUSY_TIMEOUT_S = 0.1
"""How long the writer waits for another process. It must stay free to shrink the database when the disk fills up."""
NO_OWNERS = Owners((), "service")


class Store:
    """One database. One thread may write while another one reads."""

    def __init__(
        self, directory: Path | None, size_bytes: int = MEMORY_BYTES, has_log_failed: Callable[[], bool] = lambda: False
    ) -> None:
        """The arguments are those of ``DiskBudget``."""
        self.budget = DiskBudget(directory, size_bytes, has_log_failed)
        self.owners = NO_OWNERS
        """The teams of the services, among which the room for outages is divided."""
        self._files = self.budget.files
        self._connection: Connection | None = None
        self._descriptor: int | None = None
        """For reading the header. It stays open, because closing a descriptor releases SQLite's locks on the file."""
        self._inodes: list[int | None] | None = None
        """The inodes of the open files. None until ``open`` has succeeded."""
        self._reading = threading.RLock()
        """Held while a reader's connection is open, because closing it may delete the log file by its name."""
        self._damage: StoreDamaged | None = None
        """What either thread has found. The next ``open`` sets the file aside."""
        self._created_at = 0.0
        """When the database would have been created had it always been open, in monotonic seconds."""
        self._expired_at_clock = -1

    @property
    def is_on_disk(self) -> bool:
        return self._files is not None

    # Opening and closing

    def open(self, cluster_id: str) -> tuple[Progress, list[DeletedToken]]:
        """Open or create the database. One that is damaged, of another cluster or of a later version is set aside."""
        with self._classifying():
            if self._damage is not None:
                self._set_aside()
            progress = self._load()
            if progress is None or progress.cluster_id not in ("", cluster_id):
                logger.warning("%s is of another cluster or version, or damaged, and is set aside", FILE_NAME)
                self._set_aside()
                progress = self._load() or Progress()
            progress.cluster_id = cluster_id
            self._created_at = time.monotonic() - progress.uptime_s
            self._add_missing_definitions()
            self._inodes = [] if self._files is None else self._files.inodes()
            return progress, json.decode(_meta(self._writer, "deleted_tokens"), type=list[DeletedToken])

    def _load(self) -> Progress | None:
        """Connect, and create the tables of an empty file. None if the file is not of this version."""
        connection = self._connection or self._connect()
        ((version, definitions),) = connection.execute(
            "SELECT user_version, (SELECT count(*) FROM sqlite_master) FROM pragma_user_version"
        )
        if not version and not definitions:
            connection.executescript(f"BEGIN; {schema.TABLES} PRAGMA user_version = {schema.VERSION}; COMMIT")
        elif version != schema.VERSION:
            return None
        return json.decode(_meta(connection, "progress"), type=Progress)

    def _connect(self) -> Connection:
        import sqlite3

        if self._files is not None:
            self._files.create()
            self._descriptor = os.open(self._files.path, os.O_RDONLY | getattr(os, "O_BINARY", 0))
        path = ":memory:" if self._files is None else self._files.path
        connection = sqlite3.connect(path, timeout=BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False)
        connection.text_factory = bytes.decode  # so that invalid text raises UnicodeError, and not a generic error
        self._connection = connection
        if self._files is None:
            weakref.finalize(self, connection.close)  # nothing else closes it, and Python 3.13 warns of that
        limit_bytes = self.budget.allowance.wal_bytes // 4
        connection.executescript(f"""
            PRAGMA page_size = {PAGE_BYTES};
            PRAGMA auto_vacuum = INCREMENTAL;
            PRAGMA journal_mode = WAL;
            PRAGMA synchronous = NORMAL;
            PRAGMA temp_store = MEMORY;
            PRAGMA wal_autocheckpoint = {max(1, limit_bytes // PAGE_BYTES)};
            PRAGMA journal_size_limit = {limit_bytes};
        """)
        return connection

    def _add_missing_definitions(self) -> None:
        present = {name for (name,) in self._writer.execute("SELECT name FROM sqlite_master")}
        for name, statement in schema.ADDITIONS.items():
            if name not in present:
                self._write(statement, ())

    def close(self) -> None:
        with self._reading:
            connection, descriptor = self._connection, self._descriptor
            self._connection = self._descriptor = self._inodes = None
            if connection is not None:
                connection.close()
            if descriptor is not None:
                with suppress(OSError):  # nothing was written through it
                    os.close(descriptor)

    def _set_aside(self) -> None:
        with self._reading:
            self.close()
            if self._files is not None:
                self._files.move_to(previous_of(self._files))
            self._damage = None

    @contextmanager
    def _classifying(self, reader: Connection | None = None) -> Iterator[None]:
        """Raise every failure of the disk or the database as the ``StoreUnusable`` that says what it means."""
        try:
            import sqlite3

            from artemis.api.service.history.damage import classify
        except ImportError as exc:  # Python can be built without it
            raise StoreUnusable(f"its database fails ({exc})") from exc
        try:
            yield
        except StoreDamaged as damage:
            self._damage = damage
            raise
        except (sqlite3.Error, DecodeError, UnicodeError, OSError) as exc:
            if isinstance(exc, sqlite3.Error):
                with self._reading:
                    error = classify(exc, reader or self._connection, self._descriptor)
            elif isinstance(exc, OSError):
                error = StoreUnusable(f"its database fails ({exc})")
            else:
                error = StoreDamaged(f"its file was damaged ({exc})")
            if isinstance(error, StoreDamaged):
                self._damage = error
            raise error from exc

    # Staying within the budget

    def free_disk_space(self) -> None:
        """Shrink or delete the database if the disk is short of space. Call this often, even while it is closed."""
        with self._classifying():
            self._measure()
            if self._inodes is None:
                return
            if self._damage is not None:
                raise self._damage
            # SQLite goes on writing to a file that was deleted, where nobody can read it.
            if self._files is not None and self._files.inodes() != self._inodes:
                raise StoreUnusable("its files were deleted or replaced")
            if self.budget.is_exceeded():
                self._empty_wal()  # on a full disk, this makes the room that evictions need
                self._retention().fit()
                self._empty_wal()

    def _measure(self) -> None:
        if not self.budget.measure():
            assert self._files is not None
            with self._reading:
                self.close()
                self._files.delete()
                self._damage = None
            self.budget.used_bytes()
            raise StoreUnusable("the disk of data_dir is nearly full, and the log needs the rest")

    def _before_transaction(self) -> None:
        if self.budget.is_measurement_due():
            self._measure()
        if self.budget.is_wal_full():
            self._empty_wal()

    def _empty_wal(self) -> None:
        with self._reading:
            ((is_blocked, _, _),) = self._writer.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        if is_blocked:
            raise StoreBlocked(f"another process keeps a transaction open in {FILE_NAME}")

    def _retention(self) -> Retention:
        return Retention(self._writer, self.budget, self._outages(), self._before_transaction)

    def _outages(self) -> OutageTable:
        return OutageTable(self._writer, self.budget, self.owners, self._before_transaction)

    # Writing. Each call takes at most ``budget.allowance.rows_max`` rows, and can be repeated after ``StoreBlocked``.

    def add_events(self, rows: Sequence[EncodedRow]) -> None:
        """Insert events. One that exists already stays, so that a replay of the log changes nothing."""
        names = [(name,) for name in dict.fromkeys([row.subject for row in rows])]
        with self._classifying():
            self._retention().fit()
            statement = f"INSERT OR IGNORE INTO subjects (name) VALUES {placeholders(names)}"
            self._write(statement, [*chain.from_iterable(names)])
            self._write(
                "INSERT OR IGNORE INTO events (subject, at, source, number, flags, tag, action, body, clock)"
                " SELECT subjects.id, column2, column3, column4, column5, column6, column7, column8, ?"
                f" FROM (VALUES {placeholders(rows)}) CROSS JOIN subjects ON name = column1",
                [self._clock(), *chain.from_iterable(rows)],
            )

    def add_buckets(self, buckets: Sequence[Bucket]) -> None:
        """Merge buckets into those that are stored. Add the events first, which creates their subjects."""
        rows = [(schema.subject(schema.INSTANCES_OF, each.service_id), *astuple(each)[1:]) for each in buckets]
        with self._classifying():
            self._retention().fit()
            self._write(
                "INSERT INTO levels SELECT subjects.id, column2, column3, column4, column5, column6, ?"
                f" FROM (VALUES {placeholders(rows)}) CROSS JOIN subjects ON name = column1 WHERE true"
                " ON CONFLICT (subject, width, start)"
                " DO UPDATE SET minimum = min(minimum, excluded.minimum), last = excluded.last",
                [self._clock(), *chain.from_iterable(rows)],
            )

    def add_registrants(self, registrants: Sequence[tuple[int, Registrant]]) -> None:
        """Store who has registered the instances with these lease ids."""
        rows = [(lease_id, *registrant) for lease_id, registrant in registrants]
        with self._classifying():
            self._retention().fit()
            self._write(f"INSERT OR REPLACE INTO registrants VALUES {placeholders(rows)}", [*chain.from_iterable(rows)])

    def delete_registrants(self, lease_ids: Sequence[int]) -> None:
        with self._classifying():
            statement = "DELETE FROM registrants WHERE lease_id IN (SELECT value FROM json_each(?))"
            self._write(statement, (to_json(lease_ids),))

    def registrants(self, lease_ids: Collection[int]) -> dict[int, Registrant]:
        """Who has registered the instances with these leases, as far as it is known."""
        with self._classifying():
            ((found,),) = self._writer.execute(
                "SELECT json_group_array(json_array(lease_id, json_array(tokens, revision))) FROM registrants"
                " WHERE lease_id IN (SELECT value FROM json_each(?))",
                (to_json(list(lease_ids)),),
            )
            return dict(json.decode(found, type=list[tuple[int, Registrant]]))

    def other_leases(self, lease_ids: Sequence[int]) -> list[int]:
        """The leases that have a registrant, and are not among ``lease_ids``."""
        with self._classifying():
            ((found,),) = self._writer.execute(
                "SELECT json_group_array(lease_id) FROM registrants"
                " WHERE lease_id NOT IN (SELECT value FROM json_each(?))",
                (to_json(lease_ids),),
            )
            return json.decode(found, type=list[int])

    def add_transitions(self, transitions: Sequence[Transition]) -> None:
        with self._classifying():
            self._retention().fit()
            self._outages().apply(transitions, self._clock())

    def end_outages_in_gap(self, unchanged: Sequence[str], end: Mark) -> None:
        with self._classifying():
            self._outages().end_in_gap(unchanged, end, self._clock())

    def outage_progress(self) -> Progress:
        with self._classifying():
            return json.decode(_meta(self._writer, PROGRESS_NAME), type=Progress)

    def save_outage_progress(self, progress: Progress) -> None:
        with self._classifying():
            self._write("INSERT OR REPLACE INTO meta VALUES (?, ?)", (PROGRESS_NAME, to_json(progress)))

    def save(self, progress: Progress, deleted_tokens: Sequence[DeletedToken] | None, now_ms: int) -> None:
        """Complete a batch, and delete old rows. ``deleted_tokens``: None if they have not changed."""
        progress.uptime_s = self._uptime_s()
        meta = [("progress", to_json(progress))]
        if deleted_tokens is not None:
            meta.append(("deleted_tokens", to_json(deleted_tokens)))
        with self._classifying():
            self._write(f"INSERT OR REPLACE INTO meta VALUES {placeholders(meta)}", [*chain.from_iterable(meta)])
            if (clock := self._clock()) != self._expired_at_clock:
                self._retention().expire(now_ms, clock)
                self._expired_at_clock = clock
            self._retention().fit()
            self.budget.used_bytes()

    def _write(self, statement: str, arguments: Sequence[object]) -> None:
        self._before_transaction()
        self._writer.execute(statement, arguments)

    def _uptime_s(self) -> int:
        return int(time.monotonic() - self._created_at)

    def _clock(self) -> int:
        return self._uptime_s() // schema.HOUR_S

    @property
    def _writer(self) -> Connection:
        if self._connection is None:
            raise StoreUnusable("its database is not open")
        return self._connection

    # Reading

    def read(self, query: Callable[[Connection], T]) -> T:
        """The result of a query on one state of the database. It fails after ``READ_TIMEOUT_S``."""
        with self._classifying():
            if self._files is None:
                return query(self._writer)
            with self._reading, closing(_connect_reader(self._files.path)) as connection, self._classifying(connection):
                connection.executescript("PRAGMA query_only = ON; PRAGMA temp_store = MEMORY; BEGIN")
                return query(connection)

    def saved_progress(self) -> Progress:
        """The progress in a file that is not open yet. It is empty if there is no usable file."""

        def query(connection: Connection) -> Progress:
            ((version,),) = connection.execute("PRAGMA user_version")
            return json.decode(_meta(connection, "progress") if version == schema.VERSION else "[]", type=Progress)

        with suppress(StoreUnusable):
            return self.read(query)
        self._damage = None  # ``open`` finds it again, and then it is reported
        return Progress()


def _connect_reader(path: Path) -> Connection:
    import sqlite3

    deadline = time.monotonic() + READ_TIMEOUT_S
    connection = sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", uri=True, isolation_level=None, timeout=1)
    connection.text_factory = bytes.decode
    connection.set_progress_handler(lambda: time.monotonic() > deadline, 200_000)
    return connection


def _meta(connection: Connection, name: str) -> str:
    """A JSON array from the table ``meta``. It is empty if the row is missing."""
    rows = connection.execute("SELECT value FROM meta WHERE name = ?", (name,)).fetchall()
    return str(rows[0][0]) if rows else "[]"
