"""Copies the originals of Artemis to the old registry, and renews the copies.

Workers take keys from a queue, and decide what a key needs only then. So a slow or failing write delays no other key,
and no write is based on an outdated plan.

An *original* is an application's own registration. A *copy* is a registration that the bridge has written.

Instances that a failover adds are copied too, but imports such as ``orders@eu`` are not. The copy of a primary gets its
tag and fencing token. If the primary is itself a copy, its original gets neither.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Literal, NamedTuple

from artemis.api.programs.bridge.adapter import Adapter, Copy, Entry, Key, SourceError, digest_of
from artemis.api.programs.bridge.artemis_view import ArtemisView
from artemis.api.programs.bridge.old_view import OldView
from artemis.api.programs.bridge.settings import Settings, Status
from artemis.api.programs.mirror.backoff import Backoff
from artemis.api.programs.mirror.status import Problem
from artemis.api.programs.mirror.wakeup import Wakeup

RETRY_S_MAX = 30.0
FAILURE_PAUSE_S = 0.25
"""A worker's pause after a failure, which bounds the request rate while every write fails."""

Action = Literal["register", "unregister"]


class _Failure(NamedTuple):
    digest: str | None
    """Digest of the original whose write failed, or None for a removal. A changed original skips the backoff."""
    why: str
    backoff: Backoff
    retry_at: float


class Outbound:
    """The direction ``out``."""

    def __init__(
        self,
        settings: Settings,
        artemis: ArtemisView,
        old: OldView,
        adapter: Adapter,
        status: Status,
        may_write: Callable[[], bool],
    ) -> None:
        """``may_write`` is asked before each request, because the old registry cannot verify a fencing token."""
        self._settings = settings
        self._artemis = artemis
        self._old = old
        self._adapter = adapter
        self._status = status
        self._may_write = may_write
        self.wakeup = Wakeup()
        self._digests: dict[Key, tuple[Entry, str]] = {}
        self._contested: set[Key] = set()
        self._queue: deque[Key] = deque()
        self._has_work = asyncio.Event()
        self._busy: set[Key] = set()
        self._failures: dict[Key, _Failure] = {}
        self._renewed_at: dict[Key, float] = {}
        self._paused_until = float("-inf")
        self._is_first_plan = True

    async def run(self) -> None:
        """Copy until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for _ in range(self._adapter.concurrency):
                tasks.create_task(self._work())
            if self._adapter.renew_s is not None:
                tasks.create_task(self._renew(self._adapter.renew_s))
            while True:
                self._enqueue()
                await self.wakeup.pause(self._settings.interval_s)

    def plan(self) -> dict[Key, Action]:
        """The writes that are needed now. Changes and removals come before new copies."""
        if not (self._artemis.is_current and self._old.is_current):
            return {}
        originals, copies = self._artemis.originals, self._old.state.copies
        if self._is_first_plan and 2 * sum(key not in originals for key in copies) > len(copies):
            # Most copies have no original, so Artemis may have lost its data while no bridge was watching. Start the
            # grace period in which such copies stay.
            self._artemis.settle()
        self._is_first_plan = False
        self._digests = {key: each for key, each in self._digests.items() if key in originals}
        return {key: action for key in dict.fromkeys((*copies, *originals)) if (action := self._action(key))}

    def differences(self) -> dict[Key, str]:
        """Describe what the old registry lacks or has in excess, including copies that a grace period keeps."""
        found = dict(self._artemis.duplicates)
        for key in dict.fromkeys((*self._old.state.copies, *self._artemis.originals)):
            wanted, copy = self._wanted(key), self._old.state.copies.get(key)
            if wanted is None and copy is not None:
                found[key] = "its copy at the old registry should be gone"
            elif wanted is not None and copy is None:
                why = self._adapter.why_unsupported(key, wanted[0])
                found[key] = "is missing at the old registry" + (f": {why}" if why else "")
            elif wanted is not None and copy is not None and copy.digest != wanted[1]:
                found[key] = "its copy at the old registry is outdated"
        return found

    def _wanted(self, key: Key) -> tuple[Entry, str] | None:
        """The original that needs a copy under this key, and its digest."""
        entry = self._artemis.originals.get(key)
        if (
            entry is None
            or self._old.is_taken(key)
            or not (self._adapter.honors_status or entry.instance.status == "up")
        ):
            return None
        known = self._digests.get(key)
        if known is None or known[0] is not entry:
            known = self._digests[key] = entry, digest_of(entry)
        return known

    def _action(self, key: Key) -> Action | None:
        artemis = self._artemis
        wanted, copy = self._wanted(key), self._old.state.copies.get(key)
        if wanted is not None:
            return "register" if copy is None or copy.digest != wanted[1] else None
        if copy is None:
            return None
        is_missing = key not in artemis.originals
        is_kept = is_missing and artemis.is_settling and key not in artemis.departed and not self._old.is_taken(key)
        return None if is_kept else "unregister"

    def _enqueue(self) -> None:
        plan, now = self.plan(), time.monotonic()
        is_current = self._artemis.is_current and self._old.is_current
        if is_current:
            self._failures = {key: each for key, each in self._failures.items() if key in plan}
            self._watch_moves()
        fresh, retries = [], []
        for key in plan:
            failure, wanted = self._failures.get(key), self._wanted(key)
            if failure is None or failure.digest != (wanted and wanted[1]):
                fresh.append(key)
            elif now >= failure.retry_at:
                retries.append(key)
        self._queue = deque(fresh + retries)
        if self._queue:
            self._has_work.set()
        if is_current and plan.keys() <= self._failures.keys():
            self._status.starting -= {"out"}
        self._report()

    def _watch_moves(self) -> None:
        """Schedule uncached reads of the old registry for the instances that have an original on both sides.

        Their applications are migrating, and need a copy as soon as they leave the old registry.
        """
        contested = self._artemis.originals.keys() & self._old.state.originals.keys()
        for key in contested - self._contested:
            self._old.expect_move(key)
        self._contested = contested

    async def _work(self) -> None:
        while True:
            await self._wait_for_permission()
            if not self._queue:
                self._has_work.clear()
                await self._has_work.wait()
                continue
            keys: list[Key] = []
            while self._queue and len(keys) < self._adapter.batch_size:
                if (key := self._queue.popleft()) not in self._busy:
                    keys.append(key)
            self._busy.update(keys)
            try:
                await self._write(keys)
            except SourceError as exc:
                for key in filter(self._action, keys):
                    self._fail(key, str(exc))
                self._pause(exc)
                await asyncio.sleep(FAILURE_PAUSE_S)
            finally:
                self._busy.difference_update(keys)
            if not self._queue and keys:
                self.wakeup.set()

    async def _wait_for_permission(self) -> None:
        while True:
            pause_s = self._paused_until - time.monotonic()
            if pause_s <= 0 and self._may_write():
                return
            await asyncio.sleep(max(pause_s, FAILURE_PAUSE_S))

    def _pause(self, error: SourceError) -> None:
        self._paused_until = max(self._paused_until, time.monotonic() + error.retry_after_s)

    def _needing(self, action: Action, keys: Sequence[Key]) -> list[Key]:
        if not (self._artemis.is_current and self._old.is_current and self._may_write()):
            return []
        return [key for key in keys if self._action(key) == action]

    async def _write(self, keys: Sequence[Key]) -> None:
        old = self._old
        if entries := {key: wanted for key in self._needing("register", keys) if (wanted := self._wanted(key))}:
            sent_at = time.monotonic()
            for key, result in (await self._adapter.put(entries)).items():
                if isinstance(result, Copy):
                    old.note_write(key, result)
                    self._renewed_at[key] = sent_at
                    self._succeed(key, "register")
                else:
                    self._fail(key, result)
        if unwanted := self._needing("unregister", keys):
            await old.read(unwanted)  # an original may have replaced the copy, and must not be removed
            for key in unwanted:
                old.expect_move(key)
        if copies := {key: old.state.copies[key] for key in self._needing("unregister", unwanted)}:
            await self._adapter.remove(copies)
            for key in copies:
                old.note_write(key, None)
                self._succeed(key, "unregister")

    def _succeed(self, key: Key, action: Action) -> None:
        self._failures.pop(key, None)
        self._status.writes.labels("out", action).inc()

    def _fail(self, key: Key, why: str) -> None:
        earlier, wanted = self._failures.get(key), self._wanted(key)
        backoff = earlier.backoff if earlier else Backoff(self._settings.interval_s, RETRY_S_MAX)
        digest = None if wanted is None else wanted[1]
        self._failures[key] = _Failure(digest, why, backoff, time.monotonic() + backoff.delay_s())

    async def _renew(self, renew_s: float) -> None:
        """Renew each copy every ``renew_s``, even while a registry cannot be read.

        A copy that an earlier leader has written is renewed at once.
        """
        backoff = Backoff(renew_s / 10, renew_s / 2)
        while True:
            await self._wait_for_permission()
            now, copies = time.monotonic(), self._old.state.copies
            self._renewed_at = {key: at for key, at in self._renewed_at.items() if key in copies}
            due = [key for key in copies if self._renewed_at.get(key, float("-inf")) + renew_s <= now]
            random.shuffle(due)  # or copies that always fail would be first each time, and use up the attempts
            errors = await renew_copies(self._adapter, due, self._renewable, self._note_renewal)
            self._status.report(
                "out", "renewals", [Problem("rejected", f"cannot renew: {each}") for each in errors[:1]]
            )
            if errors:
                self._pause(max(errors, key=lambda each: each.retry_after_s))
                await backoff.sleep()
            else:
                backoff.reset()
                await asyncio.sleep(min(1.0, renew_s / 10))

    def _renewable(self, key: Key) -> Copy | None:
        # Let a copy expire if its update or removal has failed, because it may wrongly show the instance as up.
        if key in self._failures or not self._may_write():
            return None
        return self._old.state.copies.get(key)

    def _note_renewal(self, key: Key, copy: Copy, exists: bool) -> None:
        self._renewed_at[key] = time.monotonic()
        if exists:
            self._status.writes.labels("out", "renew").inc()
        elif self._old.state.copies.get(key) == copy:
            self._old.note_write(key, None)
            self.wakeup.set()

    def _report(self) -> None:
        status, artemis, copies = self._status, self._artemis, self._old.state.copies
        status.synced.labels("out").set(len(copies))
        status.report_instances(
            "out", "registrations", "rejected", {key: each.why for key, each in self._failures.items()}
        )
        status.report_instances("out", "unusable instances", "skipped", artemis.duplicates)
        message = "Artemis may have lost data, so the copies of missing instances stay for now"
        keeps_missing = artemis.is_settling and any(key not in artemis.originals for key in copies)
        status.report("out", "missing instances", [Problem("settling", message)] if keeps_missing else [])


async def renew_copies(
    adapter: Adapter,
    keys: Sequence[Key],
    find: Callable[[Key], Copy | None],
    on_result: Callable[[Key, Copy, bool], None] = lambda *_: None,
) -> list[SourceError]:
    """Renew the copies that ``find`` still returns when it is their turn. Return the errors.

    It gives up when the registry asks for a pause, or when a worker fails several times in a row.
    """
    pending, errors = deque(keys), list[SourceError]()

    async def work() -> None:
        failures = 0
        while pending and failures < 3 and not (errors and errors[-1].retry_after_s):
            batch = [pending.popleft() for _ in range(min(len(pending), adapter.batch_size))]
            copies: Mapping[Key, Copy] = {key: copy for key in batch if (copy := find(key)) is not None}
            if not copies:
                continue
            try:
                lost = set(await adapter.renew(copies))
            except SourceError as exc:
                errors.append(exc)
                failures += 1
                continue
            failures = 0
            for key, copy in copies.items():
                on_result(key, copy, key not in lost)

    await asyncio.gather(*(work() for _ in range(adapter.concurrency)))
    return errors
