"""Records the events of one member, and reads them back.

Applying an entry only queues its observations. A background task converts them, and a thread writes them in batches.
A full queue, a failing disk, a damaged file or a bug in the conversion ends the ``Session``. The next one imports what
the state has, and records a gap. None of them reaches the registry.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextvars import Context
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from artemis.api.service.clock import WallClock
from artemis.api.service.events import queries
from artemis.api.service.events.model import LEADERS, TERM, DeletedToken, Gap, LeaderEvent, Mark, Row
from artemis.api.service.events.queries import Candidates, Levels, Selection
from artemis.api.service.events.retained import Retained
from artemis.api.service.events.session import Batch, Session, expired_leases
from artemis.api.service.events.store import (
    READ_TIMEOUT_S,
    EncodedRow,
    Progress,
    Registrant,
    Store,
    StoreUnusable,
    encode_row,
    is_damage,
)
from artemis.api.service.events.threads import CallThread, InlineCalls
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import slices
from artemis.auth.tokens import Tokens
from artemis.changes import InstanceChange
from artemis.observations import EntryEnd

if TYPE_CHECKING:
    from sqlite3 import Connection

logger = logging.getLogger(__name__)

T = TypeVar("T")

WRITE_INTERVAL_S = 1.0
EARLY_WRITE_OBSERVATIONS = 2_000
"""With this many queued, a write begins at once."""
QUEUE_BYTES_MAX = 64 * 1024 * 1024
IDLE_WRITE_INTERVAL_S = 60.0
"""How often the size and the age are enforced without new events."""
RETRY_S = 10.0
FLUSH_TIMEOUT_S = 0.5
"""How long a read waits for the queue to be written. It then adds the newer events from the replicated state."""
READS_WAITING_MAX = 32
GAPS_MAX = 50
"""Older gaps are merged into one."""
REPORTED_S = 3_600.0
"""How long a problem stays a finding after recording has resumed."""


class StoredEvents(Struct, frozen=True):
    """The result of ``Recorder.select``."""

    candidates: Candidates | None
    """None if the database cannot be read."""
    problem: str | None
    """Why the result may lack events that this member has applied."""


class StoredLevels(Struct, frozen=True):
    """The result of ``Recorder.levels``."""

    levels: Levels | None
    problem: str | None


class Recorder:
    """The history of one member. Create it before the first entry is applied, or the entries until then are a gap."""

    def __init__(self, node: ReplicatedRegistry, now_ms: Callable[[], int], store: Store | None) -> None:
        """``store``: None if this process records nothing."""
        self._node = node
        self._clock = WallClock(node, now_ms)
        self._store = store
        is_on_disk = store is not None and store.path is not None
        self._writer = CallThread("history writer") if is_on_disk else InlineCalls()
        self._reader = CallThread("history reader") if is_on_disk else InlineCalls()
        self._flush_timeout_s = FLUSH_TIMEOUT_S if is_on_disk else None
        self._session: Session | None = None
        self._progress: Progress | None = None
        """As it was last saved. None while the database is not open."""
        self._deleted_tokens: list[DeletedToken] = []
        self._writing: asyncio.Task[None] | None = None
        self._is_running = False
        self._saved_at = 0.0
        self._is_gap_open = False
        """Whether the last gap ends at the time of its import, because no later entry has been recorded yet."""
        self._has_seen_leader = False
        self._is_damaged = False
        """Whether the file has to be set aside."""
        self._damage: Exception | None = None
        """What a read has found. The next write acts on it, because the writer owns the file."""
        self._failure: str | None = None if store is not None else "history_bytes is 0"
        """Why nothing is recorded now."""
        self._retry_at = 0.0
        self._last_problem: tuple[float, str] | None = None
        self.disk_bytes = 0
        """The size of the database's files after the last write."""
        if store is not None:
            self._begin_session()
            node.on_applied(self._on_applied)

    @classmethod
    def in_directory(
        cls, node: ReplicatedRegistry, now_ms: Callable[[], int], directory: Path, size_bytes: int
    ) -> Recorder:
        """A recorder with a file of at most ``size_bytes``, or none if that is 0."""
        return cls(node, now_ms, Store(directory, size_bytes) if size_bytes else None)

    def problems(self) -> Iterator[str]:
        """Yield the current problem, or a recent one."""
        if self._store is None:
            return
        if self._failure is not None:
            yield f"it records no history, because {self._failure}"
        elif self._last_problem is not None and time.monotonic() - self._last_problem[0] < REPORTED_S:
            yield f"its history has a gap, because {self._last_problem[1]}; other members may have those events"

    # Observing

    def _begin_session(self) -> None:
        self._session = Session(self._node.registry, self._clock.offset_ms())

    def _end_session(self, problem: str) -> None:
        self._session = None
        self._node.registry.stop_observing()
        if self._last_problem is None or self._last_problem[1] != problem:
            logger.warning("the history gets a gap, because %s", problem)
        self._last_problem = time.monotonic(), problem

    def _on_applied(self, _index: int) -> None:
        try:
            self._collect()
        except Exception as exc:  # noqa: BLE001
            self._fail(exc)

    def _collect(self) -> None:
        session = self._session
        if session is None:
            return
        if session.registry is not self._node.registry:  # a snapshot has replaced it
            self._begin_session()
            return
        session.collect()
        if session.queued_bytes > QUEUE_BYTES_MAX:
            self._end_session("changes came faster than its disk took them")
        elif self._is_running and len(session) >= EARLY_WRITE_OBSERVATIONS:
            self._start_writing()

    # Writing

    async def run(self) -> None:
        """Write periodically until cancelled. Without this, only reads cause writes."""
        self._is_running = self._store is not None
        try:
            while self._is_running:
                await asyncio.sleep(WRITE_INTERVAL_S)
                self._start_writing()
        finally:
            self._is_running = False

    async def flush(self) -> bool:
        """Wait briefly until the database has all applied entries. Returns whether it has."""
        if self._store is None:
            return False
        # A write that is under way may have taken its batch before the latest entries.
        for _ in range(1 if self._writing is None or self._writing.done() else 2):
            writing = self._start_writing()
            await asyncio.wait([writing], timeout=self._flush_timeout_s)
            if not writing.done():
                return False
        return self._failure is None and self._session is not None and self._session.retained is None

    def _start_writing(self) -> asyncio.Task[None]:
        if self._writing is None or self._writing.done():
            # In an empty context, so that the work is not charged to the request that happens to be running.
            self._writing = asyncio.create_task(self._write_guarded(), name="write history", context=Context())
        return self._writing

    async def _write_guarded(self) -> None:
        store = self._store
        if store is None or time.monotonic() < self._retry_at:
            return
        try:
            await self._write(store)
        except asyncio.CancelledError:
            self._session = self._progress = None  # a part of its batch is lost
            self._node.registry.stop_observing()
            raise
        except Exception as exc:  # noqa: BLE001
            self._fail(exc)
            await self._close_store(store)

    def _fail(self, error: Exception) -> None:
        is_expected = isinstance(error, StoreUnusable | OSError | ImportError) or type(error).__module__ == "sqlite3"
        was_damaged, self._is_damaged = self._is_damaged, is_damage(error)
        if self._is_damaged:
            self._failure = f"its file was damaged ({error})"
        elif is_expected:
            self._failure = str(error) if isinstance(error, StoreUnusable) else f"its database fails ({error})"
        else:
            logger.error("internal error in the history", exc_info=error)
            self._failure = f"of an internal error ({type(error).__name__})"
        # A new file replaces a damaged one at once.
        self._retry_at = 0.0 if self._is_damaged and not was_damaged else time.monotonic() + RETRY_S
        self._progress = None
        self._end_session(self._failure)

    async def _close_store(self, store: Store) -> None:
        try:
            await self._writer.call(store.close)
        except Exception as exc:  # noqa: BLE001
            logger.debug("the history's database cannot be closed: %s", exc)

    async def _write(self, store: Store) -> None:
        if not self._node.registry.applied_index:
            return  # a new member learns its cluster id before its first entry
        if (damage := self._damage) is not None:
            self._damage = None
            raise damage
        cluster_id = self._node.serving_status().cluster_id
        if self._progress is not None and self._progress.cluster_id != cluster_id:
            self._session = self._progress = None
        if self._session is None or self._session.registry is not self._node.registry:
            self._begin_session()
        if self._progress is None:
            if self._is_damaged:
                await self._writer.call(store.set_aside)
                self._is_damaged = False
            self._progress, self._deleted_tokens = await self._writer.call(partial(store.open, cluster_id))
        session, progress = self._session, replace(self._progress)
        if session is None:
            return

        if session.retained is not None:
            session.deleted_tokens = {each.name: each for each in self._deleted_tokens}
            await self._import(store, session, session.retained, progress)
            if self._session is not session:
                return
        assert progress.mark is not None
        batch = session.take_batch()
        if batch.observations:
            await self._record(store, session, batch, progress)
        if batch.mark.index > progress.mark.index and (
            batch.observations or not batch.mark.has_same_events(progress.mark)
        ):
            progress.mark = batch.mark
        await self._record_leader(store, progress)
        await self._save(store, session, progress)
        session.retained = self._failure = None

    async def _import(self, store: Store, session: Session, retained: Retained, progress: Progress) -> None:
        """Import what the state had at the start of a session, and the database lacks."""
        mark, start, now_ms = progress.mark, session.start, self._clock.now_ms()
        if mark is None:
            mark, progress.started_ms = Mark(tokens_digest=Tokens().digest), now_ms
            progress.mark, self._is_gap_open = mark, True
        if start.index <= mark.index or start.has_same_events(mark):
            return
        registry = self._node.registry
        await self._writer.call(partial(store.keep_registrants, registry.lease_ids()))
        await self._add_rows(store, retained.rows_after(mark, registry))
        async for changes in slices(retained.changes):
            for change in changes:
                if (
                    isinstance(change, InstanceChange)
                    and change.actor is not None
                    and change.because in (None, "replaced")
                ):
                    record = registry.find(change.key)
                    if record is not None and record.revision == change.revision and not record.permanent:
                        session.registrants[record.lease_id] = Registrant(change.actor.token, change.revision)

        imported_since_ms = retained.complete_since_ms if retained.oldest_revision > mark.revision else 0
        gaps = [*progress.gaps, Gap(mark.at_ms, imported_since_ms, max(now_ms, mark.at_ms))]
        if len(gaps) > GAPS_MAX:
            first, second = gaps[:2]
            gaps[:2] = [Gap(first.since_ms, max(first.imported_since_ms, second.imported_since_ms), second.until_ms)]
        progress.gaps, self._is_gap_open = tuple(gaps), True
        progress.mark = replace(start, at_ms=start.at_ms or now_ms)

    async def _record(self, store: Store, session: Session, batch: Batch, progress: Progress) -> None:
        assert progress.mark is not None
        expired = expired_leases(batch)
        registrants = await self._writer.call(partial(store.registrants, expired)) if expired else {}
        await self._add_rows(store, session.rows(batch, registrants, progress.mark.index))
        levels, session.levels = list(session.levels.values()), {}
        for start in range(0, len(levels), store.rows_max):
            await self._writer.call(partial(store.add_levels, levels[start : start + store.rows_max]))

        # Entries that are replayed after a snapshot are older than its import.
        first_ms = next(each.at_ms for each in batch.observations if isinstance(each, EntryEnd))
        if self._is_gap_open and first_ms:
            progress.started_ms = min(progress.started_ms, first_ms)
            if progress.gaps and (last := progress.gaps[-1]).since_ms <= first_ms < last.until_ms:
                progress.gaps = (*progress.gaps[:-1], replace(last, until_ms=first_ms))
        self._is_gap_open = False

    async def _add_rows(self, store: Store, rows: AsyncIterator[Row]) -> None:
        chunk: list[EncodedRow] = []
        size = 0
        async for row in rows:
            chunk.append(encode_row(row))
            size += len(chunk[-1].body)
            if len(chunk) == store.rows_max or size >= store.bytes_max:
                await self._writer.call(partial(store.add_events, chunk))
                chunk, size = [], 0
        if chunk:
            await self._writer.call(partial(store.add_events, chunk))

    async def _record_leader(self, store: Store, progress: Progress) -> None:
        status, last = self._node.serving_status(), progress.leader
        if status.known_leader and status.leader_id is not None:
            # The time of the event is that of an election only if this process has seen the term before it.
            is_new = self._has_seen_leader and last is not None and last.term != status.term
            event = LeaderEvent("leader-elected" if is_new else "leader-found", status.leader_id, status.term)
            self._has_seen_leader = True
            if last is not None and last.event != "leader-lost" and last.term == status.term:
                return
        elif last is not None and self._has_seen_leader:  # a member that starts knows no leader either
            event = LeaderEvent("leader-lost", last.member, last.term)
        else:
            return
        if event != last:
            now_ms = self._clock.now_ms()
            number = 2 * event.term + 1 if event.event == "leader-lost" else 2 * event.term
            await self._writer.call(partial(store.add_events, [encode_row(Row(now_ms, TERM, number, LEADERS, event))]))
            progress.leader = event

    async def _save(self, store: Store, session: Session, progress: Progress) -> None:
        if progress == self._progress and time.monotonic() - self._saved_at < IDLE_WRITE_INTERVAL_S:
            return
        deleted_tokens = list(session.deleted_tokens.values())
        changed_tokens = None if deleted_tokens == self._deleted_tokens else deleted_tokens
        registrants, session.registrants = session.registrants, {}
        self.disk_bytes = await self._writer.call(
            partial(store.save, progress, registrants, changed_tokens, self._clock.now_ms())
        )
        self._progress, self._deleted_tokens, self._saved_at = progress, deleted_tokens, time.monotonic()

    # Reading

    async def select(self, selection: Selection) -> StoredEvents:
        """Read one batch of candidates, after writing the queue."""
        return StoredEvents(*await self._read(lambda connection: queries.select(connection, selection)))

    async def levels(self, service_id: str, width_s: int, since_s: int) -> StoredLevels:
        """``queries.select_levels``, after writing the queue."""
        return StoredLevels(*await self._read(lambda each: queries.select_levels(each, service_id, width_s, since_s)))

    async def _read(self, query: Callable[[Connection], T]) -> tuple[T | None, str | None]:
        """The result of a query or None, and why it may be incomplete."""
        is_current = await self.flush()
        store = self._store
        if store is None or self._progress is None:
            return None, self._failure or "its database is not open yet"
        if self._reader.waiting >= READS_WAITING_MAX:
            return None, "too many reads are waiting for its database"

        def read() -> T:
            with store.reading() as connection:
                return query(connection)

        try:
            async with asyncio.timeout(None if self._flush_timeout_s is None else READ_TIMEOUT_S):
                result = await self._reader.call(read)
        except TimeoutError:
            return None, f"its database did not respond within {READ_TIMEOUT_S:g} s"
        except Exception as exc:  # noqa: BLE001
            if is_damage(exc):
                self._damage = exc
            self._saved_at = -IDLE_WRITE_INTERVAL_S  # so that the next write checks the files, even without events
            return None, f"its database cannot be read ({exc})"
        return result, None if is_current else "its database is behind"
