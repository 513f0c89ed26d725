"""The change feed, from which watches and pushes read.

The feed has no queues. A subscription is a cursor: the revision up to which its subscriber has seen everything. Later
changes are read from the registry's change log on demand, so a slow subscriber costs the same few hundred bytes as a
fast one. One that falls behind the change log gets ``Behind`` instead of a stream with a gap, and so does every
subscriber when a snapshot replaces the state.

A node applies a log entry without yielding, so the state between two event-loop iterations always ends with a whole
entry, and so does every batch.

Idle subscriptions wait in a ``WaiterIndex``, and their cursors advance only when they wake. If a subscriber's ``Sink``
callback accepts a batch, the subscriber's task is not woken at all.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from math import inf
from operator import attrgetter
from sys import getsizeof
from typing import Literal, NamedTuple, get_args

from artemis.access.actor import Actor
from artemis.api.load.grid import on_grid
from artemis.api.load.limits import ResourceLimits
from artemis.api.load.queue import Account, Client
from artemis.api.service.discovery.zone_reloads import with_zone_reloads
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import chunks
from artemis.api.service.waiters import TIMER_S, SharedTimers, WaiterIndex
from artemis.changes import ALL_SOURCES, IMPORTED, LOCAL, Change, Compacted, Sources
from artemis.model import Source
from artemis.regions.ids import suffix_of
from artemis.registry import Registry

_by_revision = attrgetter("revision")

ChangeTopic = str | tuple[Source]
"""A change of the service with this id, or any change of this source."""
NodeTopic = Literal["any", "shared"]
"""Which changes of Consul nodes end a wait. ``any``: all. ``shared``: those that emit no change for the node's
services."""
Topic = ChangeTopic | tuple[Literal["hidden"], ChangeTopic] | tuple[Literal["nodes"], NodeTopic]
"""What wakes a subscription: a change that lookups see, one that may be hidden from them, or a change of nodes."""
NODE_TOPICS: tuple[NodeTopic, ...] = get_args(NodeTopic)


def node_revision(registry: Registry, topic: NodeTopic) -> int:
    """The revision of the last change of Consul's nodes that belongs to a topic."""
    return max(registry.consul_nodes.shared_revision, registry.consul_nodes.revision if topic == "any" else 0)


class ChangeIndex:
    """The changes of some sources in the registry's change log, by canonical service id."""

    def __init__(self, registry: Registry, sources: Sources = LOCAL) -> None:
        self._sources = sources
        self._of: dict[str, deque[Change]] = {}
        self._order: deque[tuple[int, str]] = deque()
        changes = registry.changes_since(registry.oldest_revision(sources), sources=sources)
        assert not isinstance(changes, Compacted)
        self.add(registry, changes)

    def add(self, registry: Registry, changes: Iterable[Change]) -> None:
        """Append the next ``changes``, and drop those that the registry no longer retains."""
        for change in changes:
            service = change.service_id
            retained = self._of.get(service)
            if retained is None:
                retained = self._of[service] = deque()
            retained.append(change)
            self._order.append((change.revision, service))
        oldest = registry.oldest_revision(self._sources)
        while self._order and self._order[0][0] <= oldest:
            service = self._order.popleft()[1]
            retained = self._of[service]
            retained.popleft()
            if not retained:
                del self._of[service]

    def since(self, revision: int, services: Iterable[str]) -> Sequence[Change]:
        """The changes of ``services`` after ``revision``, in order. The cost is proportional to the result."""
        found: list[Change] = []
        for service in services:
            for change in reversed(self._of.get(service, ())):
                if change.revision <= revision:
                    break
                found.append(change)
        found.sort(key=_by_revision)
        return found


GRID_S = 0.25
"""Periodic messages of all sockets are due at multiples of this, so that they share wake-ups of the process."""
RECENT_CHANGES_MAX = 32
"""Up to this many new changes, each subscriber scans them all instead of using the ``ChangeIndex``."""
SERVICE_BYTES = 400
"""Memory for one service in a subscription, in addition to two copies of its id."""
BATCH_CHANGES_MAX = 250
"""Soft limit of a batch, which never splits a log entry. Each of thousands of sockets may buffer one batch. Large
instances count several times (``slicing.weight``)."""


class ChangeBatch(NamedTuple):
    """All changes for a subscription, after the previous batch and up to ``revision``.

    Changes are in order, with all changes of one log entry in one batch. A batch without changes is a bookmark.
    """

    changes: tuple[Change, ...]
    revision: int


Sink = Callable[[ChangeBatch], bool]
"""Delivers a batch without waiting, or returns False to leave it to the subscriber's task."""


class Behind(NamedTuple):
    """The subscriber missed changes that are no longer retained, and has to read the state again.

    ``Subscription.next`` keeps returning this until ``seek`` moves the cursor to the revision of that state.
    """

    oldest: int
    """The smallest revision from which this node can still list every change."""


class ChangeFeed:
    """The change feed of one node. Not thread-safe."""

    def __init__(self, node: ReplicatedRegistry, resources: ResourceLimits | None = None) -> None:
        """The service ids of all subscriptions count towards the memory limit of ``resources``."""
        resources = resources or ResourceLimits()
        self._node = node
        self._memory = resources.memory
        self._indexes: dict[Sources, ChangeIndex] = {}
        """One index each for ``LOCAL`` and ``IMPORTED``, built on first use by a subscriber of specific services."""
        self._recent: tuple[int, Sequence[Change]] | None = None
        """The last few local changes, and the revision before them. Most woken subscribers are at that revision."""
        self._single: ChangeBatch | None = None
        """A batch that subscribers share if ``_recent`` is a single change of an instance, as it usually is. Else
        None."""
        self._waiters = WaiterIndex[Topic, Subscription](node, resources.queue, self._match)
        self._bookmarks = SharedTimers(Account(resources.queue, "bookmark"))
        self._idle = 0
        """Number of idle subscriptions."""
        self._with_hidden = 0
        """Number of open subscriptions that also get hidden changes."""
        self._node_revisions = {topic: node_revision(node.registry, topic) for topic in NODE_TOPICS}
        self.subscribers: dict[Subscription, None] = {}
        """All open subscriptions, the oldest first. Read only."""
        self.draining = False
        """Set when the node shuts down. Subscribers that wait with a timeout then get a bookmark at once."""
        node.on_applied(self._on_applied)

    @property
    def subscriptions(self) -> int:
        """Number of open subscriptions."""
        return len(self.subscribers)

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
        hidden: bool = False,
        sources: Sources = LOCAL,
        regions: Sequence[str] = (),
        actor: Actor | None = None,
    ) -> Subscription:
        """Subscribe to the changes of ``services`` (canonical ids; None: all) after revision ``since`` (None: now).

        ``since`` may be ahead of this node. ``reloads``: include changes of routes. ``hidden``: include changes that
        lookups do not see. If ``services`` is None, ``sources`` selects local or imported services, and ``regions``
        overrides it with the imports from those regions. Named services may be local or imported. Raises
        ``LimitReached`` if there is no memory for the service ids.
        """
        position = self.revision if since is None else since
        selected = None if services is None else frozenset(services)
        sources = IMPORTED if regions else sources
        subscription = Subscription(
            self, position, selected, client, reloads=reloads, hidden=hidden, sources=sources, regions=regions
        )
        subscription.actor = actor
        self.subscribers[subscription] = None
        if hidden:
            self._with_hidden += 1
        return subscription

    def drain(self) -> None:
        """Give every subscriber that waits with a timeout its bookmark now, because the node is shutting down."""
        self.draining = True
        for subscription in self.subscribers:
            subscription._notify()

    # Waking

    def _on_applied(self, _index: int) -> None:
        if self._idle:
            self._waiters.match_soon()

    def _match(self, before: int) -> None:
        """Process the changes after revision ``before``, and queue the idle subscribers that they concern."""
        registry = self._node.registry
        self._match_changes(registry, before, LOCAL)
        if ("nodes", "any") in self._waiters.by_topic or ("nodes", "shared") in self._waiters.by_topic:
            self._match_nodes(registry)
        if registry.newest_revision(IMPORTED) > before:
            self._match_changes(registry, before, IMPORTED)

    def _match_changes(self, registry: Registry, before: int, sources: Sources) -> None:
        changes = registry.changes_since(before, sources=sources)
        if sources == LOCAL:
            self._recent = self._single = None
            if not isinstance(changes, Compacted) and len(changes) <= RECENT_CHANGES_MAX:
                self._recent = (before, changes)
                if len(changes) == 1 and changes[0].type != "reload" and registry.revision == before + 1:
                    self._single = ChangeBatch(tuple(changes), registry.revision)
        if isinstance(changes, Compacted):
            self._indexes.pop(sources, None)
            # Anything may have changed, so all subscribers that watch anything have to look.
            self._wake([each for each in self.subscribers if each.services != frozenset()], before)
            return
        if (index := self._indexes.get(sources)) is not None:
            index.add(registry, changes)
        if not self._idle:
            return
        if self._with_hidden:
            with_hidden = registry.changes_since(before, hidden=True, sources=sources)
            assert not isinstance(with_hidden, Compacted)
            for topic in _topics_of(with_hidden):
                self._wake_topic(("hidden", topic), before)
        for topic in _topics_of(changes):
            if topic in self._waiters.by_topic:
                self._wake_topic(topic, before)

    def _match_nodes(self, registry: Registry) -> None:
        for topic in NODE_TOPICS:
            revision = node_revision(registry, topic)
            if revision != self._node_revisions[topic]:
                self._node_revisions[topic] = revision
                for subscription in self._waiters.take(("nodes", topic)):
                    subscription._is_interrupted = True
                    self._waiters.wake_soon(subscription._notify)

    def _wake_topic(self, topic: Topic, complete_to: int) -> None:
        """Wake the subscriptions of a topic.

        They are removed from the topic until they are idle again, so that further changes cost nothing.
        """
        subscriptions = self._waiters.take(topic)
        for subscription in subscriptions:
            subscription._left_topic = topic if subscription._idle else None
        self._wake(subscriptions, complete_to)

    def _wake(self, subscriptions: Iterable[Subscription], complete_to: int) -> None:
        """Queue the idle ones among ``subscriptions``, which have seen everything up to ``complete_to``."""
        for subscription in subscriptions:
            if subscription._mark_pending(complete_to):
                self._idle -= 1
                self._waiters.wake_soon(subscription._notify)

    # For subscriptions

    def _add_idle(self, subscription: Subscription, services: Iterable[str] | None) -> None:
        """Let ``subscription``, which has seen everything, wait for changes of ``services``."""
        topics: Iterable[ChangeTopic] | None = services
        if topics is None:
            topics = subscription.source_topics
        for topic in topics:
            self._waiters.add(topic, subscription)
            if subscription.hidden:
                self._waiters.add(("hidden", topic), subscription)

    def _remove_idle(self, subscription: Subscription, services: Iterable[str] | None) -> None:
        """End the wait of ``subscription`` for changes of ``services``."""
        topics: Iterable[ChangeTopic] | None = services
        if topics is None:
            topics = subscription.source_topics
        for topic in topics:
            self._waiters.remove(topic, subscription)
            if subscription.hidden:
                self._waiters.remove(("hidden", topic), subscription)

    def _release(self, subscription: Subscription) -> None:
        """Forget a closed subscription."""
        self._remove_idle(subscription, subscription.services)
        for topic in NODE_TOPICS:
            self._waiters.remove(("nodes", topic), subscription)
        self._memory.release(subscription.client, _size_of(subscription.services))
        del self.subscribers[subscription]
        if subscription.hidden:
            self._with_hidden -= 1

    def _read(
        self, position: int, services: frozenset[str] | None, sources: Sources, *, hidden: bool = False
    ) -> Sequence[Change] | Compacted:
        self._waiters.match_now()
        if position >= self._waiters.revision:
            return ()
        if self._recent is not None and self._recent[0] == position and sources == LOCAL and not hidden:
            return [change for change in self._recent[1] if services is None or change.service_id in services]
        registry = self._node.registry
        if services is None or position < registry.oldest_revision(sources):
            return registry.changes_since(position, hidden=hidden, sources=sources)
        if hidden or registry.revision - position <= len(services):
            changes = registry.changes_since(position, hidden=hidden, sources=sources)
            assert not isinstance(changes, Compacted)
            return [change for change in changes if change.service_id in services]
        local = self._index_of(LOCAL).since(position, services)
        if sources == LOCAL:
            return local
        return sorted([*local, *self._index_of(IMPORTED).since(position, services)], key=_by_revision)

    def _index_of(self, sources: Sources) -> ChangeIndex:
        if sources not in self._indexes:
            self._indexes[sources] = ChangeIndex(self._node.registry, sources)
        return self._indexes[sources]


def _topics_of(changes: Sequence[Change]) -> list[ChangeTopic]:
    sources = dict.fromkeys([change.source for change in changes])
    return [*zip(sources), *[change.service_id for change in changes]]


def _sources_of(services: Iterable[str]) -> Sources:
    """The sources that can change these services.

    An id such as ``orders@eu`` becomes an imported service as soon as that region is imported.
    """
    return ALL_SOURCES if any("@" in service for service in services) else LOCAL


def _size_of(services: frozenset[str] | None) -> int:
    """The memory that a subscription to ``services`` takes."""
    return sum([SERVICE_BYTES + 2 * getsizeof(service) for service in services or ()])


class Subscription:
    """A cursor in the feed, for one subscriber. Use it as a context manager to close it."""

    __slots__ = (
        "_deadline",
        "_feed",
        "_idle",
        "_is_interrupted",
        "_left_topic",
        "_position",
        "_reloads",
        "_sink",
        "_sources",
        "_timer_at",
        "_wait_s",
        "_waiter",
        "actor",
        "client",
        "gets_zone_reloads",
        "grid_s",
        "hidden",
        "is_internal",
        "is_passive",
        "regions",
        "services",
    )

    def __init__(
        self,
        feed: ChangeFeed,
        position: int,
        services: frozenset[str] | None,
        client: Client,
        *,
        reloads: bool,
        hidden: bool,
        sources: Sources,
        regions: Sequence[str],
    ) -> None:
        feed._memory.acquire(client, _size_of(services))
        self.client = client
        self.actor: Actor | None = None
        """Who has subscribed, for the list of watchers."""
        self._feed = feed
        self._position = position
        self._reloads = reloads
        self.hidden = hidden
        self.is_internal = False
        """True if the node itself has subscribed. Such a subscription is not listed as a watcher."""
        self.is_passive = False
        """True if something else follows the changes for this subscriber, and interrupts it. It gets only bookmarks."""
        self.gets_zone_reloads = False
        """Whether batches include the reloads of ``with_zone_reloads``."""
        self.grid_s = 0.0
        """If not 0, waits end at a multiple of this, so that many subscribers share one wake-up of the process."""
        self.regions = regions
        """If not empty, only changes of services imported from these regions are delivered."""
        self.services = services
        """Canonical service ids; None for all services. Change them with ``add`` and ``remove``."""
        self._sources = sources if services is None else _sources_of(services)
        self._is_interrupted = False
        self._idle = False
        """Whether the subscription is waiting for changes, having seen everything up to the feed's revision."""
        self._left_topic: Topic | None = None
        """The topic from which waking has removed this subscription, and which it rejoins when it is idle again. None:
        it rejoins all its topics."""
        self._waiter: asyncio.Future[None] | None = None
        self._timer_at = inf
        self._sink: Sink | None = None
        self._wait_s = self._deadline = inf
        """The timeout of the pending ``next``, and the event-loop time at which its bookmark is due."""

    @property
    def revision(self) -> int:
        """The revision up to which every matching change has been delivered."""
        if self.is_passive:
            return self._feed.revision
        if self._idle:
            return max(self._position, self._feed._waiters.revision)
        return self._position

    @property
    def source_topics(self) -> list[ChangeTopic]:
        """The topics of a subscription to all services."""
        return [(source,) for source in self._sources]

    async def next(self, wait_s: float | None = None, sink: Sink | None = None) -> ChangeBatch | Behind:
        """Wait for changes, or return a bookmark after ``wait_s`` seconds without any (None: wait forever).

        While it waits, batches are offered to ``sink`` first. The wait starts again after each one that it takes.
        Safe to cancel: the next call returns what this one would have.
        """
        loop = self._feed._waiters.loop = asyncio.get_running_loop()
        self._wait_s = inf if wait_s is None else wait_s
        self._sink = sink
        self._restart_wait(loop.time())
        try:
            while (found := self._poll()) is None:
                is_due = self._feed.draining or self._is_interrupted or self._deadline - loop.time() < TIMER_S
                if wait_s is not None and is_due:
                    return ChangeBatch((), self.revision)
                self._set_timer()
                self._waiter = loop.create_future()
                await self._waiter
        finally:
            self._sink = None  # breaks the reference cycle through the subscriber
        return found

    def _restart_wait(self, now: float) -> None:
        self._deadline = now + self._wait_s
        if self._sink is not None and 10 * GRID_S <= self._wait_s < inf:
            self._deadline = on_grid(self._deadline, GRID_S)
        elif self.grid_s and 0 < self._wait_s < inf:
            self._deadline = on_grid(self._deadline, self.grid_s)

    def _set_timer(self) -> None:
        # Keep a timer that fires too early: setting a new one would make each delivery about 10% more expensive.
        if self._timer_at > self._deadline + TIMER_S:
            feed = self._feed
            feed._bookmarks.cancel(self._timer_at, self._on_timer)
            self._timer_at = self._deadline
            feed._bookmarks.call_at(self._deadline, self._on_timer, feed._waiters.loop)

    def interrupt(self, _task: object = None) -> None:
        """End every timed wait with a bookmark from now on."""
        self._is_interrupted = True
        self._notify()

    def activate(self) -> None:
        """Let a passive subscription get the changes from now on."""
        self.seek(self.revision)
        self.is_passive = False
        self._notify()

    def interrupt_soon(self) -> None:
        """Like ``interrupt``, for one of many subscriptions, whose tasks are then woken in batches."""
        self._is_interrupted = True
        self._feed._waiters.wake_soon(self._notify)

    def interrupt_on_nodes(self, topic: NodeTopic) -> None:
        """End every timed wait with a bookmark once one of Consul's nodes has changed."""
        feed = self._feed
        feed._waiters.loop = asyncio.get_running_loop()
        feed._match_nodes(feed._node.registry)  # earlier changes must not interrupt it
        feed._waiters.add(("nodes", topic), self)

    def seek(self, revision: int) -> None:
        """Continue after ``revision``. Call this after ``Behind``, with the revision of the state that was read."""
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
        if self._sources == LOCAL:
            self._sources = _sources_of(new)
        if self._idle:
            self._feed._waiters.match_now()
        if self._idle:
            self._feed._add_idle(self, new)
        else:
            self._left_topic = None

    def remove(self, services: Iterable[str]) -> None:
        """Stop watching these services."""
        if self.services is None:
            return
        gone = self.services.intersection(services)
        self._feed._memory.release(self.client, _size_of(gone))
        self._feed._remove_idle(self, gone)
        self.services -= gone
        self._left_topic = None

    def close(self) -> None:
        """Release the subscription. A pending ``next`` never returns, so the caller has to cancel it."""
        if self in self._feed.subscribers:
            self._waiter = None
            self._feed._bookmarks.cancel(self._timer_at, self._on_timer)
            self._stop_waiting()
            self._feed._release(self)

    def __enter__(self) -> Subscription:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def _poll(self) -> ChangeBatch | Behind | None:
        feed = self._feed
        if self not in feed.subscribers:
            raise RuntimeError("the subscription is closed")
        if self.is_passive:
            return None
        feed._waiters.match_now()
        if self._idle:
            return None
        single = feed._single
        if single and single.revision == self._position + 1 and single.changes[0].service_id in (self.services or ()):
            self._position = single.revision
            return self._with_zone_reloads(single)
        changes = feed._read(self._position, self.services, self._sources, hidden=self.hidden)
        if isinstance(changes, Compacted):
            return Behind(changes.oldest)
        if self.regions:
            changes = [change for change in changes if suffix_of(change.service_id) in self.regions]
        if not self._reloads:
            changes = [change for change in changes if change.type != "reload"]
        if changes:
            return self._with_zone_reloads(self._take_batch(changes, feed._waiters.revision))
        self._become_idle()
        return None

    def _with_zone_reloads(self, batch: ChangeBatch) -> ChangeBatch:
        if not self.gets_zone_reloads:
            return batch
        changes = with_zone_reloads(self._feed._node.registry, batch.changes)
        return batch if changes is batch.changes else ChangeBatch(tuple(changes), batch.revision)

    def _become_idle(self) -> None:
        feed = self._feed
        self._position = max(self._position, feed._waiters.revision)
        self._idle = True
        feed._idle += 1
        if self._left_topic is None:
            feed._add_idle(self, self.services)
        else:
            feed._waiters.add(self._left_topic, self)
            self._left_topic = None

    def _take_batch(self, changes: Sequence[Change], revision: int) -> ChangeBatch:
        """Take one batch from the start of ``changes``, which are complete up to ``revision``.

        A batch must not split a log entry. Changes do not record their entry, so the batch ends where ``clock_ms``
        changes, which is always an entry boundary.
        """
        end = len(next(chunks(changes, BATCH_CHANGES_MAX))) if len(changes) > 1 else 1
        while end < len(changes) and changes[end].clock_ms == changes[end - 1].clock_ms:
            end += 1
        if end < len(changes):
            changes, revision = changes[:end], changes[end - 1].revision
        self._position = revision
        return ChangeBatch(tuple(changes), revision)

    def _mark_pending(self, complete_to: int) -> bool:
        """Leave the idle state with the cursor at ``complete_to``. Returns False if the subscription was not idle."""
        if not self._idle:
            return False
        self._idle = False
        self._position = max(self._position, complete_to)
        return True

    def _notify(self) -> None:
        """Wake a pending ``next``, unless its sink accepts all outstanding changes."""
        waiter = self._waiter
        if waiter is None or waiter.done():
            return
        is_delivered = False
        try:
            is_delivered = self._sink is not None and not self._feed.draining and self._deliver(self._sink)
        finally:
            if not is_delivered:
                waiter.set_result(None)

    def _deliver(self, sink: Sink) -> bool:
        """Offer the next batch to ``sink``. Returns True if nothing is left for the task."""
        found = self._poll()
        now = self._feed._waiters.loop.time()
        if isinstance(found, Behind):
            return False
        if found is not None:
            # Rewind the cursor, so that the subscriber's task reads the batch again if the sink declines it.
            self._position = found.changes[0].revision - 1
            if not sink(found):
                return False
            self._position = found.revision
            self._restart_wait(now)
            if found.revision < self._feed._waiters.revision:
                return False
            self._become_idle()
        elif self._deadline - now < TIMER_S:
            return False
        self._set_timer()
        return True

    def _on_timer(self) -> None:
        self._timer_at = inf
        now = self._feed._waiters.loop.time()
        if self._deadline - now < TIMER_S:
            # Send only a bookmark, even if changes are queued for delivery. It is cheaper, and keeps the subscriber
            # connected.
            if self._sink is None or not self._sink(ChangeBatch((), self.revision)):
                self._notify()
                return
            self._restart_wait(now)
        self._set_timer()

    def _stop_waiting(self) -> None:
        self._feed._waiters.match_now()
        if self._mark_pending(self._feed._waiters.revision):
            self._feed._idle -= 1
