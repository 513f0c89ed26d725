"""The change feed: registry changes for watches and pushes.

The feed has no queues. A subscription is a position: the revision up to which its reader has seen everything. Later
changes are read from the registry's ring when the reader asks. So a slow reader costs the same few hundred bytes as a
fast one. A reader that is too slow gets ``Behind`` instead of a stream with a gap; so does every reader when a snapshot
replaces the state and the changes in between are unknown.

A node applies an entry of the log as a whole. The state between two turns of the event loop therefore ends with a whole
entry, and so does everything read from it.

An index from service to idle subscriptions tells whom to wake, so a change of one service costs nothing to readers of
other services. The position of an idle subscription is moved forward only when it wakes. Readers wake in slices: five
thousand at once would block the event loop for longer than a heartbeat interval.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Sequence
from operator import attrgetter
from sys import getsizeof
from typing import NamedTuple

from artemis.api.config.settings import HELD_BYTES_MAX
from artemis.api.service.limits import Client, ResourceLimit
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import chunks
from artemis.changes import Change, Compacted
from artemis.registry import Registry

_by_revision = attrgetter("revision")


class ServiceChanges:
    """The changes in the registry's ring by canonical service id."""

    def __init__(self, registry: Registry) -> None:
        self._of: dict[str, deque[Change]] = {}
        self._order: deque[tuple[int, str]] = deque()
        changes = registry.changes_since(registry.changes_oldest)
        assert not isinstance(changes, Compacted)
        self.add(registry, changes)

    def add(self, registry: Registry, changes: Iterable[Change]) -> None:
        """``changes`` follow those that are here."""
        for change in changes:
            service = change.service_id
            kept = self._of.get(service)
            if kept is None:
                kept = self._of[service] = deque()
            kept.append(change)
            self._order.append((change.revision, service))
        oldest = registry.changes_oldest
        while self._order and self._order[0][0] <= oldest:
            service = self._order.popleft()[1]
            kept = self._of[service]
            kept.popleft()
            if not kept:
                del self._of[service]

    def since(self, revision: int, services: Iterable[str]) -> Sequence[Change]:
        """Changes of ``services`` after ``revision``, in order. The cost grows with the result."""
        found: list[Change] = []
        for service in services:
            for change in reversed(self._of.get(service, ())):
                if change.revision <= revision:
                    break
                found.append(change)
        found.sort(key=_by_revision)
        return found


CALLED_AT_ONCE = 128
"""Readers woken in one turn of the event loop: some milliseconds of work."""
TIMER_SECONDS = 0.001
"""Precision of the event loop's timers."""
SERVICE_BYTES = 400
"""Cost of a service in a subscription, in addition to its id and another spelling of it."""
BATCH_CHANGES_MAX = 250
"""Soft limit of a batch. An entry is never chunks, so a batch ends with the last change of one. Each of thousands of
sockets may have one such message in its buffer. Large instances count several times (``slicing.weight``)."""


class Batch(NamedTuple):
    """All changes for a subscription, after the previous batch and up to ``revision``.

    Changes are in order, with all changes of one log entry in one batch. A batch without changes is a bookmark.
    """

    changes: tuple[Change, ...]
    revision: int


class Behind(NamedTuple):
    """Changes were missed: they are no longer kept. The reader has to read the state again.

    Every further ``next`` returns this, until ``seek`` sets the revision of that state.
    """

    oldest: int
    """The smallest revision from which this node can still list every change."""


class ChangeFeed:
    """The change feed of one application. All calls are on the thread of the event loop."""

    def __init__(self, node: ReplicatedRegistry, memory: ResourceLimit | None = None) -> None:
        """``memory``: for the service ids of all subscriptions."""
        self._node = node
        self._memory = memory or ResourceLimit("held_bytes_max", HELD_BYTES_MAX)
        self._revision = node.registry.revision
        self._index: ServiceChanges | None = None
        """Created for the first reader of single services."""
        self._idle_of: dict[str | None, dict[Subscription, None]] = {}
        """By service. None: those of all services."""
        self._idle = 0
        self._called: deque[Subscription] = deque()
        self._scheduled: asyncio.Handle | None = None
        self._loop: asyncio.AbstractEventLoop
        """The event loop of the readers. Entries may be applied outside of it."""
        self.readers: dict[Subscription, None] = {}
        """All open subscriptions, the oldest first. Read only."""
        self.draining = False
        """The node is about to stop, so readers with a time limit get a bookmark now."""
        node.on_applied(self._on_applied)

    @property
    def subscriptions(self) -> int:
        """Number of open subscriptions."""
        return len(self.readers)

    @property
    def revision(self) -> int:
        """Revision of the applied state."""
        return self._node.registry.revision

    def subscribe(
        self,
        since: int | None = None,
        services: Iterable[str] | None = None,
        client: Client = None,
        *,
        reloads: bool = True,
    ) -> Subscription:
        """Subscribe to changes of ``services`` (canonical ids; None: all) after revision ``since`` (None: the current
        one).

        ``since`` may be a revision that this node has not reached. ``reloads`` False: leave out changes of routes.
        Raises ``LimitReached`` if there is no memory for the services.
        """
        position = self.revision if since is None else since
        chosen = None if services is None else frozenset(services)
        subscription = Subscription(self, position, chosen, client, reloads=reloads)
        self.readers[subscription] = None
        return subscription

    def drain(self) -> None:
        """Send every reader with a time limit its bookmark now, because the node is about to stop."""
        self.draining = True
        for subscription in self.readers:
            subscription._call()

    # Waking

    def _on_applied(self, _index: int) -> None:
        if self._idle and self._scheduled is None and self._node.registry.revision != self._revision:
            self._scheduled = self._loop.call_soon(self._turn)

    def _turn(self) -> None:
        self._advance()
        for _ in range(min(len(self._called), CALLED_AT_ONCE)):
            self._called.popleft()._call()
        # Scheduled after the work of the readers woken in this turn.
        self._scheduled = self._loop.call_soon(self._turn) if self._called else None

    def _advance(self) -> None:
        """Process newly applied changes, and mark the idle readers that they are for."""
        registry = self._node.registry
        before, self._revision = self._revision, registry.revision
        if before == registry.revision:
            return
        changes = registry.changes_since(before)
        if isinstance(changes, Compacted):
            if self._index is not None:
                self._index = ServiceChanges(registry)
            for idle in self._idle_of.values():
                self._mark(idle, before)
            return
        if self._index is not None:
            self._index.add(registry, changes)
        if not self._idle:
            return
        if changes and (waiting := self._idle_of.get(None)):
            self._mark(waiting, before)
        for change in changes:
            if waiting := self._idle_of.get(change.service_id):
                self._mark(waiting, before)

    def _mark(self, waiting: dict[Subscription, None], complete_to: int) -> None:
        """Schedule all of ``waiting``, which have seen everything up to ``complete_to``."""
        for subscription in waiting:
            if subscription._mark(complete_to):
                self._idle -= 1
                self._called.append(subscription)
        waiting.clear()
        if self._called and self._scheduled is None:
            self._scheduled = self._loop.call_soon(self._turn)

    # For subscriptions

    def _enlist(self, subscription: Subscription, services: Iterable[str] | None) -> None:
        """Add ``subscription``, which has seen everything, to the idle readers of ``services``."""
        for service in (None,) if services is None else services:
            self._idle_of.setdefault(service, {})[subscription] = None

    def _leave(self, subscription: Subscription, services: Iterable[str] | None) -> None:
        """Remove ``subscription`` from the idle readers of ``services``."""
        for service in (None,) if services is None else services:
            waiting = self._idle_of.get(service)
            if waiting is not None:
                waiting.pop(subscription, None)
                if not waiting:
                    del self._idle_of[service]

    def _read(self, position: int, services: frozenset[str] | None) -> Sequence[Change] | Compacted:
        self._advance()
        if position >= self._revision:
            return ()
        registry = self._node.registry
        if services is None or position < registry.changes_oldest:
            return registry.changes_since(position)
        if registry.revision - position <= len(services):
            changes = registry.changes_since(position)
            assert not isinstance(changes, Compacted)
            return [change for change in changes if change.service_id in services]
        if self._index is None:
            self._index = ServiceChanges(registry)
        return self._index.since(position, services)


def _size_of(services: frozenset[str] | None) -> int:
    """Bytes that a subscription to ``services`` takes."""
    return sum([SERVICE_BYTES + 2 * getsizeof(service) for service in services or ()])


class Subscription:
    """A position in the feed. One reader; a context manager that closes it. It is of no use afterwards."""

    __slots__ = ("_feed", "_idle", "_position", "_reloads", "_timer", "_waiter", "client", "services")

    def __init__(
        self, feed: ChangeFeed, position: int, services: frozenset[str] | None, client: Client, *, reloads: bool
    ) -> None:
        feed._memory.acquire(client, _size_of(services))
        self.client = client
        self._feed = feed
        self._position = position
        self._reloads = reloads
        self.services = services
        """Canonical service ids; None for all services. Change them with ``add`` and ``remove``."""
        self._idle = False
        """In the index of idle readers: it has seen everything up to the feed's revision."""
        self._waiter: asyncio.Future[None] | None = None
        self._timer: asyncio.TimerHandle | None = None

    @property
    def revision(self) -> int:
        """The reader has been given every change up to this one that is for it."""
        if self._idle:
            return max(self._position, self._feed._revision)
        return self._position

    async def next(self, wait_s: float | None = None) -> Batch | Behind:
        """Wait for changes. After ``wait_s`` seconds without any (None: never) return a bookmark.

        May be cancelled: the next call then returns what this one would have.
        """
        loop = self._feed._loop = asyncio.get_running_loop()
        deadline = None if wait_s is None else loop.time() + wait_s
        while (found := self._take()) is None:
            if deadline is not None:
                if self._feed.draining or deadline - loop.time() < TIMER_SECONDS:
                    return Batch((), self.revision)
                # An earlier timer stays: a new one for each change would be a tenth of its cost.
                if self._timer is None or self._timer.when() > deadline + TIMER_SECONDS:
                    self._wake()
                    self._timer = loop.call_at(deadline, self._wake)
            self._waiter = loop.create_future()
            await self._waiter
        return found

    def seek(self, revision: int) -> None:
        """Continue after ``revision``: that of the state read because of ``Behind``."""
        self._stop_waiting()
        self._position = revision

    def add(self, services: Iterable[str]) -> None:
        """Add services. Has no effect on a subscription to all. Raises ``LimitReached``.

        The cost grows with the new services only: clients subscribe to thousands, one after the other.
        """
        if self.services is None:
            return
        new = frozenset(services) - self.services
        self._feed._memory.acquire(self.client, _size_of(new))
        self.services |= new
        if self._idle:
            self._feed._advance()
            if self._idle:
                self._feed._enlist(self, new)

    def remove(self, services: Iterable[str]) -> None:
        """Stop watching these services."""
        if self.services is None:
            return
        gone = self.services.intersection(services)
        self._feed._memory.release(self.client, _size_of(gone))
        self._feed._leave(self, gone)
        self.services -= gone

    def close(self) -> None:
        """Forget it. A pending ``next`` does not return any more: cancel it."""
        if self in self._feed.readers:
            self._waiter = None
            self._wake()
            self._stop_waiting()
            self._feed._leave(self, self.services)
            self._feed._memory.release(self.client, _size_of(self.services))
            del self._feed.readers[self]

    def __enter__(self) -> Subscription:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def _take(self) -> Batch | Behind | None:
        feed = self._feed
        if self not in feed.readers:
            raise RuntimeError("the subscription is closed")
        if self._idle:
            feed._advance()
            if self._idle:
                return None
        changes = feed._read(self._position, self.services)
        if isinstance(changes, Compacted):
            return Behind(changes.oldest)
        if not self._reloads:
            changes = [change for change in changes if change.type != "reload"]
        if changes:
            return self._cut(changes, feed._revision)
        self._position = max(self._position, feed._revision)
        self._idle = True
        feed._idle += 1
        feed._enlist(self, self.services)
        return None

    def _cut(self, changes: Sequence[Change], revision: int) -> Batch:
        """A batch from the beginning of ``changes``, which reach up to ``revision``.

        The ring does not mark entries, but changes with different clocks belong to different entries.
        """
        end = len(next(chunks(changes, BATCH_CHANGES_MAX))) if len(changes) > 1 else 1
        while end < len(changes) and changes[end].clock_ms == changes[end - 1].clock_ms:
            end += 1
        if end < len(changes):
            changes, revision = changes[:end], changes[end - 1].revision
        self._position = revision
        return Batch(tuple(changes), revision)

    def _mark(self, complete_to: int) -> bool:
        """It is idle no longer, and has seen everything up to ``complete_to``. False if it was not idle."""
        if not self._idle:
            return False
        self._idle = False
        self._position = max(self._position, complete_to)
        return True

    def _call(self) -> None:
        """Let the reader look."""
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _wake(self) -> None:
        """End the timer, and let the reader look."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._call()

    def _stop_waiting(self) -> None:
        self._feed._advance()
        if self._mark(self._feed._revision):
            self._feed._idle -= 1
