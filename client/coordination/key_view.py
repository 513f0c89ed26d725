"""``KeyView``: the application's read-only view of followed keys."""

from __future__ import annotations

import logging
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from functools import partial
from types import MappingProxyType
from typing import Self

from artemis.client.connection.follower import Follower
from artemis.client.connection.watch import Watch
from artemis.client.coordination import calls
from artemis.client.coordination.coordinator import Coordinator
from artemis.client.coordination.key_cache import KeyCache, KeyStore
from artemis.client.coordination.key_watch import (
    KeyChanges,
    KeyCursor,
    KeyEntry,
    KeyState,
    RebuildFilter,
    apply_changes,
)
from artemis.errors import InvalidInput, Unavailable

logger = logging.getLogger("artemis.client")

OnChange = Callable[[Mapping[str, KeyEntry]], object]


async def read_keys(client: Coordinator, cursor: KeyCursor) -> KeyState:
    """Return the state with which a new ``cursor`` begins."""
    state = await Watch(client.connection, cursor).next_event()
    assert isinstance(state, KeyState)
    return state


async def follow_keys(client: Coordinator, prefix: str, *, persist: bool, on_change: OnChange | None) -> KeyView:
    """Return the client's view of ``prefix`` with this callback, once it is current or has been loaded from disk."""
    calls.require_text("prefix", prefix)
    client.runtime.check_usable()
    if on_change is not None and not callable(on_change):
        raise InvalidInput("on_change", f"must be a function, not {type(on_change).__name__}")
    store = None
    if persist:
        if client.cache_dir is None:
            raise InvalidInput("persist", "requires a client with cache_dir")
        store = KeyCache(client.cache_dir, prefix)

    view = _share_view(client, prefix, on_change)
    if view is None:
        new_view = await _load_view(client, prefix, store, on_change)
        with client.runtime.lock:
            view = _share_view(client, prefix, on_change)  # another thread or task may have been faster
            if view is None:
                view = new_view
                client.key_views.setdefault(prefix, []).append(view)
            else:
                new_view._follower.stop()
    is_newly_persisted = store is not None and view._store is None
    if is_newly_persisted:
        view._store = store
    await view._follower.catch_up()
    if is_newly_persisted and not view.stale:
        await view._save()
    return view


async def follow_into(client: Coordinator, prefix: str, store: KeyStore) -> KeyView:
    """Keep ``store`` up to date until the client closes. An exception of its first ``save`` is passed on."""
    view = await _load_view(client, prefix, store, None)
    view._store = store
    if view._cursor.last_error is None and not view._rebuild.is_withholding:
        await view._save()
    await view._follower.catch_up()
    return view


async def reload_key_views(client: Coordinator, reader: Coordinator) -> None:
    """Read the keys of all views of ``client`` now, through another client."""
    for prefix, views in list(client.key_views.items()):
        state = await read_keys(reader, KeyCursor(reader.factory, prefix, None))
        with client.runtime.lock:
            for view in views:
                if state.revision >= view._revision:
                    view._reloaded_revision = state.revision
                    view._apply(state)


def _share_view(client: Coordinator, prefix: str, on_change: OnChange | None) -> KeyView | None:
    """Return the open view of a prefix and a callback, if there is one, and count its new user."""
    with client.runtime.lock:
        views: list[KeyView] = client.key_views.get(prefix, [])
        for view in views:
            if view._on_change == on_change:
                view._users += 1
                return view
    return None


async def _load_view(client: Coordinator, prefix: str, store: KeyStore | None, on_change: OnChange | None) -> KeyView:
    """Create a view with the keys from a node, or from ``store`` during an outage. Its watch has not started."""
    cursor = KeyCursor(client.factory, prefix, None)
    stored = None if store is None else await client.runtime.run_file_io(store.load)
    if stored is None:
        return KeyView(client, prefix, await read_keys(client, cursor), cursor, on_change=on_change)
    # With the position of the stored keys, the cursor notices a rebuild that no running process has seen.
    cursor.revision = stored.state.revision
    cursor.cluster_id = stored.cluster_id
    current = None
    if client.connection.is_in_outage:
        # An earlier call has already waited for the nodes. The background watch reads the keys when they are back.
        cursor.last_error = Unavailable("no node responds", definite=True)
    else:
        try:
            current = await read_keys(client, cursor)
        except Unavailable as exc:
            cursor.last_error = exc
    view = KeyView(client, prefix, stored.state, cursor, stored.age_s, on_change)
    if current is not None:
        view._receive(current)
        view._reported = view._entries
    return view


class KeyView(Mapping[str, KeyEntry]):
    """A mapping of the keys under one prefix, kept up to date in the background. Its names omit the prefix.

    Reading it makes no request, and threads may share it. It keeps the last known keys during an outage, and after a
    rebuild of the cluster until that has a key under the prefix. To read several keys as of one revision, take a
    ``snapshot()``. In a forked child, the first read waits for the current keys, for about ``policy.budget_s`` at most.

    Leaving a ``with`` or ``async with`` statement calls ``close``.
    """

    def __init__(
        self,
        client: Coordinator,
        prefix: str,
        state: KeyState,
        cursor: KeyCursor | None = None,
        age_s: float = 0.0,
        on_change: OnChange | None = None,
    ) -> None:
        """``cursor`` continues the watch. ``state`` is the cursor's first read, or comes from disk."""
        self.prefix = prefix
        """The prefix of the followed keys."""
        self._client = client
        self._runtime = client.runtime
        self._cursor = cursor or KeyCursor(client.factory, prefix, state.revision)
        self._on_change = on_change
        self._users = 1
        """The calls of ``follow`` that have returned this view, less those of ``close``."""
        self._store: KeyStore | None = None
        self._rebuild = RebuildFilter()
        self._reloaded_revision = 0
        """The revision last applied by ``reload_key_views``. Older events from the watch are ignored."""
        self._apply(state)
        self._confirmed_at -= age_s
        self._reported: dict[str, KeyEntry] = self._entries
        """The keys that ``on_change`` knows."""
        self._follower = Follower(
            client.connection,
            self._cursor,
            self._on_event,
            name="keys",
            what=f"the watch of the keys {prefix!r}",
            after_event=self._report_change,
        )

    def close(self) -> None:
        """End one call of ``follow``. After the last, the view frees its thread and connection, and is ``stale``."""
        with self._runtime.lock:
            self._users -= 1
            if self._users == 0:
                others = [each for each in self._client.key_views.pop(self.prefix, ()) if each is not self]
                if others:
                    self._client.key_views[self.prefix] = others
                self._follower.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    @property
    def revision(self) -> int:
        """Revision of the registry that the keys belong to."""
        self._follower.before_status_read()
        return self._revision

    @property
    def age_s(self) -> float:
        """Seconds since a node last confirmed the keys."""
        self._follower.before_status_read()
        return self._age_s

    @property
    def _age_s(self) -> float:
        return max(0.0, self._runtime.clock() - self._confirmed_at)

    @property
    def stale(self) -> bool:
        """True while the keys cannot be updated, as in an outage or after a rebuild, and are the last known ones."""
        return self._follower.is_stale(self.age_s) or self._rebuild.is_withholding

    def snapshot(self) -> Mapping[str, KeyEntry]:
        """Return the current keys as a mapping that later changes do not affect."""
        if not self._runtime.is_closed:  # a closed client leaves the keys frozen
            self._follower.before_read()
        return MappingProxyType(self._entries)

    def __getitem__(self, name: str) -> KeyEntry:
        return self.snapshot()[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return len(self.snapshot())

    def items(self) -> ItemsView[str, KeyEntry]:
        """Return the names and entries of one ``snapshot``."""
        return self.snapshot().items()  # the inherited method would fail on a key that is deleted meanwhile

    def values(self) -> ValuesView[KeyEntry]:
        """Return the entries of one ``snapshot``."""
        return self.snapshot().values()

    def __repr__(self) -> str:
        return f"<KeyView {self.prefix!r} {len(self._entries)} keys, {self._age_s:.0f} s old>"

    async def _on_event(self, event: KeyState | KeyChanges) -> None:
        with self._runtime.lock:
            if event.revision >= self._reloaded_revision:
                self._receive(event)
        if not self._rebuild.is_withholding:
            await self._save()

    def _receive(self, event: KeyState | KeyChanges) -> None:
        was_withholding = self._rebuild.is_withholding
        if (passed := self._rebuild.filter(event, had_keys=bool(self._entries))) is not None:
            self._apply(passed)
        elif not was_withholding:
            logger.warning("the cluster was rebuilt, and has no keys %r yet; keeping the last known ones", self.prefix)

    async def _save(self) -> None:
        if self._store is not None:
            save = partial(self._store.save, self._entries.values(), self._revision, self._cursor.cluster_id)
            await self._runtime.run_file_io(save)

    async def _report_change(self) -> None:
        """Call ``on_change``. The watch waits for it, so that calls never overlap, and the last has the newest keys."""
        entries, reported = self._entries, self._reported
        self._reported = entries
        if self._on_change is not None and self._users > 0 and entries is not reported and entries != reported:
            call = partial(self._on_change, MappingProxyType(entries))
            outcome = await self._runtime.attempt(self._runtime.run_callback(call))
            if isinstance(outcome, BaseException):
                logger.error("on_change of the keys %r raised an exception", self.prefix, exc_info=outcome)

    def _apply(self, event: KeyState | KeyChanges) -> None:
        if isinstance(event, KeyState):
            self._entries = {entry.key[len(self.prefix) :]: entry for entry in event.entries}
        elif event.changes:
            # A copy, so that readers see a whole transaction or none of it.
            entries = dict(self._entries)
            apply_changes(entries, event.changes, len(self.prefix))
            self._entries = entries
        self._revision = event.revision
        self._confirmed_at: float = self._runtime.clock()
