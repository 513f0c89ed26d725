"""Records the events of one member, and reads them back.

Applying an entry only queues its observations. Once a second, a *round* checks the disk, converts the queue, and has a
thread write it. A write costs about as much for one event as for a hundred, so rounds skip it for a while if changes
keep coming. A crash loses nothing by that, because the member replays its log from the last snapshot. If a snapshot
from the leader then replaces the state, what is queued by then is still written.

A full queue, a failing disk, a damaged file or a bug in the conversion ends the ``Session``. The next one imports what
the state has, and records a gap. None of them reaches the registry.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Iterator
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from artemis.api.load.grid import periodic_delay
from artemis.api.service.clock import WallClock
from artemis.api.service.history.errors import StoreBlocked, StoreDamaged, StoreUnusable
from artemis.api.service.history.leaders import LeaderWatch
from artemis.api.service.history.session import Batch, Session
from artemis.api.service.history.store import READ_TIMEOUT_S, Store
from artemis.api.service.history.threads import CallThread, InlineCalls, Threads
from artemis.api.service.history.writer import Writer
from artemis.api.service.replicated_registry import ReplicatedRegistry

if TYPE_CHECKING:
    from sqlite3 import Connection

logger = logging.getLogger(__name__)

T = TypeVar("T")

ROUND_INTERVAL_S = 1.0
WRITE_DELAY_S_MAX = 10.0
"""How long rounds may skip the write."""
EARLY_WRITE_OBSERVATIONS = 5_000
"""With this many queued, a round begins at once."""
QUEUE_BYTES_MAX = 64 * 1024 * 1024
RETRY_S = 10.0
FLUSH_TIMEOUT_S = 0.5
"""How long a read waits for the queue to be written. It then adds the newer events from the replicated state."""
READS_WAITING_MAX = 32
REPORTED_S = 3_600.0
"""How long a gap stays a finding after recording has resumed."""


class Recording(NamedTuple):
    """The last round wrote all that was queued, or there has been none yet."""


class Paused(NamedTuple):
    """Another process is in the way. The queue keeps filling, and the database can be read."""

    cause: str


class Failed(NamedTuple):
    """The database is closed, and nothing is queued."""

    cause: str
    retry_at: float
    """In monotonic seconds."""
    is_damage: bool = False


State = Recording | Paused | Failed


class _LastGap(NamedTuple):
    cause: str
    at: float
    """In monotonic seconds."""


class Recorder:
    """The history of one member. Create it before the first entry is applied, or the entries until then are a gap."""

    def __init__(self, node: ReplicatedRegistry, now_ms: Callable[[], int], store: Store | None) -> None:
        """``store``: None if this process records nothing."""
        self._node = node
        self._clock = WallClock(node, now_ms)
        self._store = store
        if store is not None and store.is_on_disk:
            self._threads = Threads(CallThread("history writer"), CallThread("history reader"), FLUSH_TIMEOUT_S)
        else:
            self._threads = Threads(InlineCalls(), InlineCalls(), None)
        self._leaders = LeaderWatch(node)
        self._state: State = Recording()
        self._last_gap: _LastGap | None = None
        self._session: Session | None = None
        self._unwritten: tuple[Session, Batch] | None = None
        """What a session had queued when a snapshot ended it."""
        self._writer: Writer | None = None
        """None while the database is not open."""
        self._skipped_index: int | None = None
        """While the member replays entries that the database has: the last of them. No session begins before it."""
        self._round: asyncio.Task[None] | None = None
        self._is_running = False
        self._write_by = 0.0
        """From this monotonic time on, no round skips the write."""
        self._queued_before = 0
        """The length of the queue after the last round."""
        self._status_before: tuple[int, bool, int] | None = None
        """The term, whether a leader was known, and the index of the snapshot, in the last round."""
        if store is not None:
            self._start(store)

    @property
    def disk_bytes(self) -> int:
        """The size of the database's files in the last round."""
        return 0 if self._store is None else self._store.budget.measured_bytes

    def problems(self) -> Iterator[str]:
        """Yield the current problem, or a recent one."""
        state, gap = self._state, self._last_gap
        if isinstance(state, Failed):
            yield f"it records no history, because {state.cause}"
        elif isinstance(state, Paused):
            yield f"it has paused its history, because {state.cause}"
        elif gap is not None and time.monotonic() - gap.at < REPORTED_S:
            yield f"its history has a gap, because {gap.cause}; other members may have those events"

    # Observing

    def _start(self, store: Store) -> None:
        # This read blocks, like that of the log just before it. The node does not serve yet.
        saved = store.saved_progress()
        is_own = saved.mark is not None and saved.cluster_id == self._node.serving_status().cluster_id
        if is_own and saved.skipped_index > self._node.registry.applied_index:
            self._skipped_index = saved.skipped_index
        else:
            self._begin_session()
        self._node.on_applied(self._on_applied)

    def _begin_session(self) -> None:
        self._end_session()
        self._session = Session(self._node.registry, self._clock.offset_ms())

    def _end_session(self) -> None:
        if self._session is not None:
            self._session.end()
        self._session = self._skipped_index = None

    def _note_gap(self, cause: str) -> None:
        if self._last_gap is None or self._last_gap.cause != cause:
            logger.warning("the history gets a gap, because %s", cause)
        self._last_gap = _LastGap(cause, time.monotonic())

    def _on_applied(self, index: int) -> None:
        try:
            if self._session is not None:
                self._collect(self._session)
            elif self._skipped_index is not None and index >= self._skipped_index:
                self._begin_session()
        except Exception as exc:  # noqa: BLE001
            self._fail(exc)

    def _collect(self, session: Session) -> None:
        if session.registry is not self._node.registry:  # a snapshot has replaced it
            batch = session.take_batch()
            self._begin_session()
            if self._unwritten is None and isinstance(self._state, Recording):
                session.registry = self._node.registry  # the former one is being freed
                self._unwritten = session, batch
            return
        session.collect()
        state = self._state
        if session.queued_bytes > QUEUE_BYTES_MAX:
            self._end_session()
            self._note_gap(state.cause if isinstance(state, Paused) else "changes came faster than its disk took them")
        elif len(session) >= EARLY_WRITE_OBSERVATIONS and self._is_running and isinstance(state, Recording):
            self._start_round()

    # Writing

    async def run(self) -> None:
        """Write periodically until cancelled. Without this, only reads cause writes."""
        self._is_running = self._store is not None
        try:
            while self._is_running:
                await asyncio.sleep(periodic_delay(ROUND_INTERVAL_S))
                self._start_round()
        finally:
            self._is_running = False

    async def flush(self) -> bool:
        """Wait briefly until the database has all applied entries. Returns whether it has."""
        if self._store is None:
            return False
        # A round that is under way may have taken its batch before the latest entries.
        for _ in range(1 if self._round is None or self._round.done() else 2):
            self._write_by = 0.0
            done, _ = await asyncio.wait([self._start_round()], timeout=self._threads.timeout_s)
            if not done:
                return False
        is_imported = self._session is not None and self._session.retained is None
        return isinstance(self._state, Recording) and (is_imported or self._skipped_index is not None)

    def _start_round(self) -> asyncio.Task[None]:
        if self._round is None or self._round.done():
            # In an empty context, so that the work is not charged to the request that happens to be running.
            self._round = asyncio.create_task(self._guarded_round(), name="write history", context=Context())
        return self._round

    async def _guarded_round(self) -> None:
        store = self._store
        assert store is not None
        try:
            await self._write(store)
        except StoreBlocked as exc:
            if not isinstance(self._state, Paused):
                logger.warning("the history pauses, because %s", exc)
            self._state = Paused(str(exc))
        except asyncio.CancelledError:
            self._writer = self._unwritten = None  # a part of its batch is lost
            self._end_session()
            raise
        except Exception as exc:  # noqa: BLE001
            self._fail(exc)
            await self._threads.writer.call(store.close)

    async def _write(self, store: Store) -> None:
        state, thread = self._state, self._threads.writer
        is_waiting = isinstance(state, Failed) and time.monotonic() < state.retry_at
        is_stale = self._session is None or self._session.registry is not self._node.registry
        if is_stale and not is_waiting and self._skipped_index is None:
            self._begin_session()
        await thread.call(store.free_disk_space)
        # A new member learns its cluster id before its first entry.
        if not is_waiting and (self._node.registry.applied_index or self._skipped_index) and self._is_write_due():
            self._write_by = time.monotonic() + WRITE_DELAY_S_MAX
            self._queued_before = 0
            writer = await self._open(store)
            if (unwritten := self._unwritten) is not None:
                self._unwritten = None
                await writer.write_last(*unwritten)
            await writer.write(self._session, self._leaders)
            if self._writer is writer:  # nothing has failed meanwhile
                self._state = Recording()

    def _is_write_due(self) -> bool:
        """Whether this round writes the queue. Call it once in each round."""
        session, status = self._session, self._node.status()
        queued = 0 if session is None else len(session)
        has_grown = queued > self._queued_before
        self._queued_before = queued
        before = self._status_before
        self._status_before = status.term, status.known_leader, status.snapshot_index

        # A change of leader is recorded with the time of its write. Entries in a snapshot are not replayed.
        if self._status_before != before or status.is_writing_snapshot:
            return True
        if self._writer is None or session is None or session.retained is not None:
            return True
        if not isinstance(self._state, Recording) or queued >= EARLY_WRITE_OBSERVATIONS:
            return True
        return not has_grown or time.monotonic() >= self._write_by

    async def _open(self, store: Store) -> Writer:
        cluster_id, thread = self._node.serving_status().cluster_id, self._threads.writer
        if self._writer is not None and not self._writer.progress.cluster_id:
            # A restored member has data before it has an id. A new session would begin with a gap.
            self._writer.progress.cluster_id = cluster_id
        if self._writer is not None and self._writer.progress.cluster_id != cluster_id:
            self._writer = self._unwritten = None
            self._begin_session()
        if self._writer is None:
            progress, deleted_tokens = await thread.call(partial(store.open, cluster_id))
            self._writer = Writer(store, thread, self._clock, progress, deleted_tokens)
            if self._skipped_index not in (None, progress.skipped_index):  # it is no longer the file that was there
                self._begin_session()
        return self._writer

    def _fail(self, error: Exception) -> None:
        if isinstance(error, StoreUnusable):
            cause = str(error)
        else:
            logger.error("internal error in the history", exc_info=error)
            cause = f"of an internal error ({type(error).__name__})"
        state, is_damage = self._state, isinstance(error, StoreDamaged)
        # A new file replaces a damaged one at once, unless that has just been tried.
        is_replaced = is_damage and not (isinstance(state, Failed) and state.is_damage)
        self._state = Failed(cause, 0.0 if is_replaced else time.monotonic() + RETRY_S, is_damage)
        self._writer = self._unwritten = None
        self._end_session()
        self._note_gap(cause)

    # Reading

    async def read(self, query: Callable[[Connection], T]) -> tuple[T | None, str | None]:
        """Write the queue, and run a query in a thread. Returns its result or None, and why it may be incomplete."""
        is_current = await self.flush()
        store, state, thread = self._store, self._state, self._threads.reader
        if store is None:
            return None, "history_bytes is 0"
        cause = None if isinstance(state, Recording) else state.cause
        if self._writer is None:
            return None, cause or "its database is not open yet"
        if thread.waiting >= READS_WAITING_MAX:
            return None, "too many reads are waiting for its database"
        try:
            async with asyncio.timeout(None if self._threads.timeout_s is None else READ_TIMEOUT_S):
                result = await thread.call(partial(store.read, query))
        except TimeoutError:
            return None, f"its database did not respond within {READ_TIMEOUT_S:g} s"
        except Exception as exc:  # noqa: BLE001
            return None, f"its database cannot be read ({exc.__cause__ or exc})"
        return result, None if is_current else cause or "its database is behind"
