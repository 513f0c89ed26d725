"""``KeyView``: the application's read-only view of followed keys."""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from types import MappingProxyType

from artemis.client.connection.follower import Follower
from artemis.client.connection.watch import Watch
from artemis.client.coordination.coordinator import Coordinator
from artemis.client.coordination.key_watch import KeyChanges, KeyCursor, KeyEntry, KeyState, apply_changes


async def read_keys(client: Coordinator, cursor: KeyCursor) -> KeyState:
    """Return the state with which a new ``cursor`` begins."""
    state = await Watch(client.connection, cursor).next_event()
    assert isinstance(state, KeyState)
    return state


async def follow_keys(client: Coordinator, prefix: str) -> KeyView:
    """Return the client's view of ``prefix``, once it is current."""
    cursor = KeyCursor(client.factory, prefix, None)
    client.runtime.check_usable()
    if prefix not in client.key_views:
        state = await read_keys(client, cursor)
        with client.runtime.lock:
            if prefix not in client.key_views:  # another thread or task may have been faster
                client.key_views[prefix] = KeyView(client, prefix, state, cursor)
    view: KeyView = client.key_views[prefix]
    await view._follower.catch_up()
    return view


class KeyView(Mapping[str, KeyEntry]):
    """The keys with one prefix, by the rest of their name, kept up to date in the background.

    Reading it makes no request, and threads may share it. During an outage it keeps the last known keys. To read
    several keys as of one revision, take a ``snapshot()``. In a forked child, the first read waits for the current
    keys, for about ``policy.budget_s`` at most.
    """

    def __init__(self, client: Coordinator, prefix: str, state: KeyState, cursor: KeyCursor | None = None) -> None:
        """``cursor`` is the one that has read ``state``."""
        self.prefix = prefix
        self._runtime = client.runtime
        self._apply(state)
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
        return self.snapshot().items()  # the inherited method would fail on a key that is deleted meanwhile

    def values(self) -> ValuesView[KeyEntry]:
        return self.snapshot().values()

    def __repr__(self) -> str:
        return f"<KeyView {self.prefix!r} {len(self._entries)} keys, {self._age_s:.0f} s old>"

    async def _on_event(self, event: KeyState | KeyChanges) -> None:
        self._apply(event)

    def _apply(self, event: KeyState | KeyChanges) -> None:
        if isinstance(event, KeyState):
            self._entries = {entry.key[len(self.prefix) :]: entry for entry in event.entries}
        elif event.changes:
            # A copy, so that readers see a whole transaction or none of it.
            entries = dict(self._entries)
            apply_changes(entries, event.changes, len(self.prefix))
            self._entries = entries
        self._revision = event.revision
        self._confirmed_at = self._runtime.clock()
