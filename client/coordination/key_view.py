"""``KeyView``: the application's read-only view of followed keys."""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from functools import partial
from types import MappingProxyType

from artemis.client.connection.follower import Follower
from artemis.client.connection.watch import Watch
from artemis.client.coordination.coordinator import Coordinator
from artemis.client.coordination.key_cache import KeyCache
from artemis.client.coordination.key_watch import KeyChanges, KeyCursor, KeyEntry, KeyState, apply_changes
from artemis.errors import InvalidInput, Unavailable


async def read_keys(client: Coordinator, cursor: KeyCursor) -> KeyState:
    """Return the state with which a new ``cursor`` begins."""
    state = await Watch(client.connection, cursor).next_event()
    assert isinstance(state, KeyState)
    return state


async def follow_keys(client: Coordinator, prefix: str, *, persist: bool) -> KeyView:
    """Return the client's view of ``prefix``, once it is current or has been loaded from disk."""
    cursor = KeyCursor(client.factory, prefix, None)
    client.runtime.check_usable()
    disk_cache = None
    if persist:
        if client.cache_dir is None:
            raise InvalidInput("persist", "requires a client with cache_dir")
        disk_cache = KeyCache(client.cache_dir, prefix)

    if prefix not in client.key_views:
        state, age_s = await _first_state(client, cursor, disk_cache)
        with client.runtime.lock:
            if prefix not in client.key_views:  # another thread or task may have been faster
                client.key_views[prefix] = KeyView(client, prefix, state, cursor, age_s)
    view: KeyView = client.key_views[prefix]
    is_newly_persisted = disk_cache is not None and view._disk_cache is None
    if is_newly_persisted:
        view._disk_cache = disk_cache
    await view._follower.catch_up()
    if is_newly_persisted and not view.stale:
        await view._save()
    return view


async def reload_key_views(client: Coordinator, reader: Coordinator) -> None:
    """Read the keys of all views of ``client`` now, through another client."""
    for prefix, view in list(client.key_views.items()):
        state = await read_keys(reader, KeyCursor(reader.factory, prefix, None))
        with client.runtime.lock:
            if state.revision >= view._revision:
                view._reloaded_revision = state.revision
                view._apply(state)


async def _first_state(client: Coordinator, cursor: KeyCursor, disk_cache: KeyCache | None) -> tuple[KeyState, float]:
    """Read the keys from a node, or from ``disk_cache`` during an outage. Return them with their age in seconds."""
    stored = None if disk_cache is None else await client.runtime.run_file_io(disk_cache.load)
    if stored is None:
        return await read_keys(client, cursor), 0.0
    if client.connection.is_in_outage:
        # An earlier call has already waited for the nodes. The background watch reads the keys when they are back.
        cursor.last_error = Unavailable("no node responds", definite=True)
        return stored
    try:
        return await read_keys(client, cursor), 0.0
    except Unavailable as exc:
        cursor.last_error = exc
        return stored


class KeyView(Mapping[str, KeyEntry]):
    """A mapping of the keys under one prefix, kept up to date in the background. Its names omit the prefix.

    Reading it makes no request, and threads may share it. During an outage it keeps the last known keys. To read
    several keys as of one revision, take a ``snapshot()``. In a forked child, the first read waits for the current
    keys, for about ``policy.budget_s`` at most.
    """

    def __init__(
        self, client: Coordinator, prefix: str, state: KeyState, cursor: KeyCursor | None = None, age_s: float = 0.0
    ) -> None:
        """``cursor`` continues the watch. ``state`` is the cursor's first read, or comes from disk in an outage."""
        self.prefix = prefix
        """The prefix of the followed keys."""
        self._runtime = client.runtime
        self._disk_cache: KeyCache | None = None
        self._reloaded_revision = 0
        """The revision last applied by ``reload_key_views``. Older events from the watch are ignored."""
        self._apply(state)
        self._confirmed_at -= age_s
        self._follower = Follower(
            client.connection,
            cursor or KeyCursor(client.factory, prefix, state.revision),
            self._on_event,
            name="keys",
            what=f"the watch of the keys {prefix!r}",
        )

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
        """True while the keys cannot be updated, as in an outage, and are the last known ones."""
        return self._follower.is_stale(self.age_s)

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
                self._apply(event)
        await self._save()

    async def _save(self) -> None:
        if self._disk_cache is not None:
            await self._runtime.run_file_io(partial(self._disk_cache.save, self._entries.values()))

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
