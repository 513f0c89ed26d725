"""Writes what sessions observe to one open database: the import after a gap, the batches, and changes of leader."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import TypeVar

from msgspec.structs import replace

from artemis.access.tokens import Tokens
from artemis.api.service.clock import WallClock
from artemis.api.service.history.causes import Registrants
from artemis.api.service.history.disk import Allowance
from artemis.api.service.history.entries import BatchConversion, expired_leases
from artemis.api.service.history.errors import StoreBlocked, StoreUnusable
from artemis.api.service.history.leaders import LeaderWatch, leader_row
from artemis.api.service.history.model import DeletedToken, Gap, Mark, Row
from artemis.api.service.history.outages.model import Transition
from artemis.api.service.history.outages.transitions import GapSurvey, Services
from artemis.api.service.history.progress import Progress
from artemis.api.service.history.retained import Retained
from artemis.api.service.history.schema import EncodedRow, encode_row
from artemis.api.service.history.session import Batch, Session
from artemis.api.service.history.store import NO_OWNERS, Store
from artemis.api.service.history.threads import Calls
from artemis.history.observations import EntryEnd

T = TypeVar("T")
Sized = TypeVar("Sized", EncodedRow, Transition)

IDLE_SAVE_INTERVAL_S = 60.0
"""How often the age of events is enforced without new ones."""
SORTED_ROWS_MAX = 5_000
"""Up to this many events are sorted by subject, so that each transaction changes fewer pages."""


class Writer:
    """The recorder discards its writer after any error but ``StoreBlocked``."""

    def __init__(
        self, store: Store, thread: Calls, clock: WallClock, progress: Progress, deleted_tokens: list[DeletedToken]
    ) -> None:
        self._store = store
        self._thread = thread
        self._clock = clock
        self.progress = progress
        """As it will be once the backlog is written."""
        self._deleted_tokens = deleted_tokens
        self._saved: tuple[Progress, list[DeletedToken]] = replace(progress), deleted_tokens
        self._save_due_at = 0.0
        self._is_gap_open = False
        """Whether the last gap ends at the time of its import, because no later entry has been recorded yet."""
        self._outages = Progress()
        """How far the outages follow the log, and their gaps. After a rollback, that differs from ``progress``."""
        self._is_outage_gap_open = False
        self._backlog: deque[Callable[[], None]] = deque()
        """The transactions that wait for another process to get out of the way. They are of one batch or import."""

    async def write(self, session: Session | None, leaders: LeaderWatch) -> None:
        """Write all that a session has observed, and a change of leader. Raises ``StoreUnusable``."""
        if session is not None:
            accounts = session.registry.accounts
            self._store.owners = NO_OWNERS if accounts is None else accounts.service_owners
        await self._write_backlog()
        if session is not None and session.retained is not None and session.services is not None:
            self._outages = await self._thread.call(self._store.outage_progress)
            await self._import(session, session.retained)
            await self._resume_outages(session.start, session.services, session.retained)
            session.retained = session.services = None
            await self._save()
        if session is not None and not session.has_ended:
            await self._record(session, session.take_batch())
        if (event := leaders.change(self.progress.leader)) is not None:
            await self._submit_events([encode_row(leader_row(event, self._clock.now_ms()))])
            self.progress.leader = event
        await self._save()

    async def write_last(self, session: Session, batch: Batch) -> None:
        """Write the last batch of an ended session, if it continues the database. Otherwise it is part of a gap."""
        if session.retained is not None:  # nothing of this session has been written yet
            start, mark = session.start, self.progress.mark
            if mark is None or not _continues(start, mark):
                return
            self._outages = await self._thread.call(self._store.outage_progress)
            if start.revision > self._outages_revision:
                return
        await self._record(session, batch)

    async def _import(self, session: Session, retained: Retained) -> None:
        """Import what the state had at the start of a session, and the database lacks."""
        progress, start, now_ms = self.progress, session.start, self._clock.now_ms()
        if progress.mark is None:
            progress.mark, progress.started_ms = Mark(tokens_digest=Tokens().digest), now_ms
            self._is_gap_open = True
        mark = progress.mark
        if _continues(start, mark):
            return
        registry = session.registry
        ended = await self._thread.call(partial(self._store.other_leases, registry.lease_ids()))
        await self._submit_in_chunks(self._store.delete_registrants, ended)
        await self._add_events(retained.rows_after(mark, registry))
        await self._submit_in_chunks(self._store.add_registrants, await retained.registrants(registry))

        imported_since_ms = retained.complete_since_ms if retained.oldest_revision > mark.revision else 0
        since_ms = await retained.gap_start_ms(mark, now_ms)
        progress.add_gap(Gap(since_ms, imported_since_ms, max(now_ms, since_ms), start.revision))
        progress.mark, progress.sweep_index = replace(start, at_ms=start.at_ms or now_ms), 0
        self._is_gap_open = True

    async def _resume_outages(self, start: Mark, services: Services, retained: Retained) -> None:
        """If the outages have missed changes, record a gap, and make the open periods agree with the state."""
        mark = self._outages.mark or Mark()
        if start.revision <= mark.revision:
            return
        now_ms = self._clock.now_ms()
        since_ms = await retained.gap_start_ms(mark, now_ms)
        end = replace(start, at_ms=max(now_ms, since_ms))
        survey = GapSurvey(services, retained, mark, end)
        await survey.run()
        await self._submit(partial(self._store.end_outages_in_gap, survey.unchanged, end))
        await self._submit_transitions(survey.transitions)
        self._outages.add_gap(Gap(since_ms, 0, end.at_ms, end.revision))
        self._is_outage_gap_open = True
        await self._advance_outages(replace(start, at_ms=start.at_ms or end.at_ms))

    async def _advance_outages(self, mark: Mark) -> None:
        self._outages.mark = mark
        await self._submit(partial(self._store.save_outage_progress, replace(self._outages)))

    async def _record(self, session: Session, batch: Batch) -> None:
        progress = self.progress
        assert progress.mark is not None
        if batch.observations:
            await self._add_batch(session, batch, progress.mark.index)
            first_ms = next(each.at_ms for each in batch.observations if isinstance(each, EntryEnd))
            if self._is_gap_open and first_ms:
                progress.resume_at(first_ms)
            if self._is_outage_gap_open and first_ms:
                self._outages.resume_at(first_ms)
            self._is_gap_open = self._is_outage_gap_open = False
        if batch.mark.revision > self._outages_revision:
            await self._advance_outages(batch.mark)
        has_changes = batch.observations or not batch.mark.has_same_events(progress.mark)
        if has_changes and batch.mark.index > progress.mark.index:
            progress.mark, progress.sweep_index = batch.mark, session.actions.first_index

    @property
    def _outages_revision(self) -> int:
        return 0 if self._outages.mark is None else self._outages.mark.revision

    async def _add_batch(self, session: Session, batch: Batch, recorded_index: int) -> None:
        store, expired = self._store, expired_leases(batch)
        try:
            stored = await self._thread.call(partial(store.registrants, expired)) if expired else {}
        except StoreBlocked as exc:  # the batch has left the queue, so a pause would lose it without a gap
            raise StoreUnusable(str(exc)) from exc
        registrants = Registrants(stored, self._deleted_tokens)
        conversion = BatchConversion(session, batch, registrants, recorded_index)
        await self._add_events(conversion.slices())
        await self._submit_in_chunks(store.add_buckets, list(conversion.buckets.values()))
        followed = self._outages_revision
        await self._submit_transitions([each for each in conversion.transitions if each.revision > followed])
        await self._submit_in_chunks(store.delete_registrants, registrants.ended)
        await self._submit_in_chunks(store.add_registrants, list(registrants.begun.items()))
        self._deleted_tokens = list(registrants.deleted_tokens.values())

    async def _add_events(self, slices: AsyncIterator[list[Row]]) -> None:
        encoded: list[EncodedRow] = []
        async for rows in slices:
            encoded += map(encode_row, rows)
            if len(encoded) >= SORTED_ROWS_MAX:
                await self._submit_events(encoded)
                encoded = []
        await self._submit_events(encoded)

    async def _submit_events(self, rows: list[EncodedRow]) -> None:
        rows.sort(key=attrgetter("subject"))
        for chunk in _transactions(rows, self._store.budget.allowance):
            await self._submit(partial(self._store.add_events, chunk))

    async def _submit_transitions(self, transitions: list[Transition]) -> None:
        for chunk in _transactions(transitions, self._store.budget.allowance):
            await self._submit(partial(self._store.add_transitions, chunk))

    async def _save(self) -> None:
        """Complete what was submitted. Raises ``StoreBlocked`` if a backlog remains."""
        _, deleted_tokens = self._saved
        if (self.progress, self._deleted_tokens) != self._saved or time.monotonic() >= self._save_due_at:
            changed_tokens = None if self._deleted_tokens == deleted_tokens else self._deleted_tokens
            self._backlog.append(
                partial(self._store.save, replace(self.progress), changed_tokens, self._clock.now_ms())
            )
            self._saved = replace(self.progress), self._deleted_tokens
            self._save_due_at = time.monotonic() + IDLE_SAVE_INTERVAL_S
        await self._write_backlog()

    async def _submit_in_chunks(self, write: Callable[[Sequence[T]], None], rows: Sequence[T]) -> None:
        rows_max = self._store.budget.allowance.rows_max
        for start in range(0, len(rows), rows_max):
            await self._submit(partial(write, rows[start : start + rows_max]))

    async def _submit(self, transaction: Callable[[], None]) -> None:
        """Run a transaction, or keep it for later. The conversion of a batch cannot stop halfway."""
        self._backlog.append(transaction)
        if len(self._backlog) == 1:
            with suppress(StoreBlocked):
                await self._write_backlog()

    async def _write_backlog(self) -> None:
        while self._backlog:
            await self._thread.call(self._backlog[0])
            self._backlog.popleft()


def _continues(start: Mark, recorded: Mark) -> bool:
    """Whether no event is missing between the database and a session that begins at ``start``."""
    return start.index <= recorded.index or start.has_same_events(recorded)


def _transactions(rows: list[Sized], allowance: Allowance) -> Iterator[list[Sized]]:
    """Split rows into chunks that each fit into a transaction."""
    rows_max, bytes_max = allowance.rows_max, allowance.bodies_bytes_max
    start = size = 0
    for end, row in enumerate(rows, 1):
        size += len(row.body) + len(row[0])  # the name of its subject or service
        if end - start == rows_max or size >= bytes_max or end == len(rows):
            yield rows[start:end]
            start, size = end, 0
