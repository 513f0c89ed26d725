"""What the old registry has, as well as the bridge can know it.

Its listing may lag by a minute, and may be incomplete. So the results of the bridge's own writes and direct reads
override the listing until it agrees with them, and a listing that looks like a loss of data is not believed at once.

An *original* is an application's own registration, and a *copy* is one that a bridge has written. A *direct read*
fetches single instances, bypassing the registry's cache. An instance is *moving* while its application switches from
one registry to the other.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Sequence
from itertools import islice
from typing import NamedTuple

from artemis.api.programs.bridge.adapter import Adapter, Copy, Entry, Key, Listing, SourceError
from artemis.api.programs.bridge.settings import Settings

READS_MAX = 50
"""The maximum number of keys that are read directly after each poll."""
MOVE_S = 300.0
"""How long an instance that may be moving is read directly. Eureka evicts a killed instance within four minutes."""
_OVERDUE = float("-inf")


class _Slot(NamedTuple):
    """Everything that the old registry has under one key."""

    original: Entry | None = None
    copy: Copy | None = None
    skipped: str | None = None
    is_foreign: bool = False

    @classmethod
    def of(cls, listing: Listing, key: Key) -> _Slot:
        return cls(
            listing.originals.get(key), listing.copies.get(key), listing.skipped.get(key), key in listing.foreign
        )

    def agrees_with(self, listed: _Slot) -> bool:
        if self.copy is not None and listed.copy is not None and listed.copy.digest in ("", self.copy.digest):
            return self._replace(copy=None) == listed._replace(copy=None)
        return self == listed


class OldView:
    """Maintains ``state``: the last listing with the overrides applied, limited to the selected services."""

    def __init__(self, settings: Settings, adapter: Adapter, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._settings = settings
        self._adapter = adapter
        self._settle_s = adapter.settle_s if settings.settle_s is None else settings.settle_s
        self.state = Listing()
        self.is_current = False
        """False before the first listing, and while the old registry fails."""
        self._settled_at = float("-inf")
        self._was_settling = False
        self._listing = Listing()
        self._overrides: dict[Key, tuple[_Slot, float]] = {}
        """Results of own writes and direct reads, each with its time. They take precedence over the listing."""
        self._moving: dict[Key, float] = {}
        """Keys to read directly, in round-robin order, each with the time at which to stop."""

    @property
    def is_settling(self) -> bool:
        return time.monotonic() < self._settled_at

    @property
    def unselected_services(self) -> set[str]:
        """The services with originals that ``--service`` leaves out."""
        services = {key.service_id for key in (*self._listing.originals, *self._listing.skipped)}
        return {each for each in services if not self._settings.selects(each)}

    def has_left(self, key: Key) -> bool:
        """Whether an original that is not in ``state`` is known to be gone."""
        state = self.state
        if not self.is_current or key in state.skipped:
            return False
        if state.absent is not None and key not in state.absent:
            return False
        return not self.is_settling or key in state.departed

    def is_taken(self, key: Key) -> bool:
        """Whether the key belongs to an application or to another bridge."""
        return key in self.state.originals or key in self.state.skipped or key in self.state.foreign

    def note_write(self, key: Key, copy: Copy | None) -> None:
        """Record that a copy was written, or that it no longer exists."""
        self._override(key, _Slot.of(self.state, key)._replace(copy=copy))

    def expect_move(self, key: Key) -> None:
        """Read a key directly for a while, because an application may be arriving or leaving under it."""
        if self._adapter.cache_s:
            self._moving[key] = time.monotonic() + MOVE_S

    async def poll(self) -> None:
        """Fetch the listing. Raises ``SourceError``."""
        started = time.monotonic()
        try:
            listing = await self._adapter.fetch()
        except SourceError:
            self.is_current = False
            raise
        self._expire_overrides(listing, started)
        before, self._listing = self.state, listing
        self.state = self._selected(listing)
        for key, (slot, _) in self._overrides.items():
            self._store(key, slot)
        was_current, self.is_current = self.is_current, True
        # The registry may have restarted and lost data while the bridge could not read it.
        if not was_current or not listing.is_complete or _looks_like_loss(before, self.state):
            self._settled_at = time.monotonic() + self._settle_s
        if not was_current or self._was_settling or self.state != before:
            self._on_change()
        self._was_settling = self.is_settling

    async def read_doubtful(self) -> None:
        """Directly read some of the keys whose listing may be outdated. If a read fails, its keys use the listing."""
        now = time.monotonic()
        self._moving = {key: until for key, until in self._moving.items() if until > now}
        overdue = (key for key, (_, since) in self._overrides.items() if since == _OVERDUE)
        keys = list(islice(overdue, READS_MAX // 2 if self._moving else READS_MAX))
        for key in list(islice(self._moving, READS_MAX - len(keys))):
            self._moving[key] = self._moving.pop(key)  # to the end of the queue
            keys.append(key)
        size, slots = self._adapter.batch_size, asyncio.Semaphore(self._adapter.concurrency)
        has_failed = False

        async def read(batch: Sequence[Key]) -> None:
            nonlocal has_failed
            async with slots:
                try:
                    if not has_failed:  # or each read would wait for its own timeout
                        await self.read(batch)
                except SourceError:
                    has_failed = True
                    for key in batch:  # fall back to the listing
                        self._overrides.pop(key, None)
                        self._moving.pop(key, None)

        await asyncio.gather(*(read(keys[first : first + size]) for first in range(0, len(keys), size)))

    async def read(self, keys: Sequence[Key]) -> None:
        """Bring some keys up to date, if the listing can lag. Raises ``SourceError``."""
        if not self._adapter.cache_s:
            return
        started = time.monotonic()
        found = await self._adapter.read(keys)
        for key in keys:
            # Ignore the result if a write has set a newer override during the read.
            if key not in self._overrides or self._overrides[key][1] < started:
                before = _Slot.of(self.state, key)
                self._override(key, self._with_digest(key, _Slot.of(found, key)))
                if _Slot.of(self.state, key) != before:
                    self._on_change()

    def _override(self, key: Key, slot: _Slot) -> None:
        self._overrides[key] = slot, time.monotonic()
        self._store(key, slot)

    def _store(self, key: Key, slot: _Slot) -> None:
        state = self.state
        state.originals.pop(key, None)
        state.copies.pop(key, None)
        state.skipped.pop(key, None)
        state.foreign.discard(key)
        if slot.original is not None:
            state.originals[key] = slot.original
        if slot.copy is not None:
            state.copies[key] = slot.copy
        if slot.skipped is not None:
            state.skipped[key] = slot.skipped
        if slot.is_foreign:
            state.foreign.add(key)

    def _expire_overrides(self, listing: Listing, fetched_at: float) -> None:
        cache_s = self._adapter.cache_s
        for key, (slot, since) in list(self._overrides.items()):
            if since >= fetched_at:
                continue
            listed = _Slot.of(listing, key)
            if not cache_s or slot.agrees_with(listed):
                del self._overrides[key]
            elif fetched_at - since > cache_s or listed != _Slot.of(self._listing, key):
                # Only a direct read can tell whether the override or the listing is newer.
                self._overrides[key] = slot, _OVERDUE

    def _with_digest(self, key: Key, slot: _Slot) -> _Slot:
        return slot if slot.copy is None else slot._replace(copy=self._remembered(key, slot.copy))

    def _remembered(self, key: Key, copy: Copy) -> Copy:
        """Fill in the digest that we wrote if the registry has dropped it, or each pass would rewrite the copy."""
        known = None if copy.digest else self.state.copies.get(key)
        return copy if known is None else copy._replace(digest=known.digest)

    def _selected(self, listing: Listing) -> Listing:
        services = {key.service_id for key in (*listing.originals, *listing.copies, *listing.skipped)}
        selected = set(filter(self._settings.selects, services))
        return Listing(
            originals={key: each for key, each in listing.originals.items() if key.service_id in selected},
            copies={
                key: self._remembered(key, each) for key, each in listing.copies.items() if key.service_id in selected
            },
            foreign=set(listing.foreign),
            skipped={key: why for key, why in listing.skipped.items() if key.service_id in selected},
            departed=set(listing.departed),
            is_complete=listing.is_complete,
            hidden=listing.hidden,
            absent=listing.absent,
        )


def _looks_like_loss(before: Listing, after: Listing) -> bool:
    """Whether most originals or most copies have vanished at once, without a trace of their leaving."""

    def is_mostly_gone(keys: Collection[Key]) -> bool:
        gone = sum(key not in after.originals and key not in after.copies and key not in after.departed for key in keys)
        is_empty = not after.originals and not after.copies
        return 2 * gone > len(keys) and (gone > 1 or is_empty)

    return is_mostly_gone(before.originals) or is_mostly_gone(before.copies)
