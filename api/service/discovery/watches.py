"""Watches: subscriptions to the change feed that a client can resume at any node.

A client names the last revision it has seen, or ``now``. It then gets every later change once and in order, with all
changes of one log entry together. If this node has not reached that revision, it first catches up with the leader.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Literal

from artemis.access.actor import Actor
from artemis.api.load.queue import Client
from artemis.api.service.context import Deadline, read_barrier
from artemis.api.service.discovery.consistency import require_ready
from artemis.api.service.discovery.feed import ChangeBatch, ChangeFeed, Subscription
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import Unavailable

NOW: Literal["now"] = "now"
Since = int | Literal["now"]
Transport = Literal["poll", "socket", "stream"]


class WatchCounters:
    """Metrics of all watches since the node started."""

    def __init__(self) -> None:
        self.batches = Counter[Transport](poll=0, socket=0, stream=0)
        self.changes = Counter[Transport](poll=0, socket=0, stream=0)
        self.bookmarks = Counter[Transport](poll=0, socket=0, stream=0)
        self.compacted = 0
        """Watches that started at a compacted revision."""
        self.resyncs = 0
        """Watches that fell behind the oldest retained change after they had started."""

    def sent(self, transport: Transport, batch: ChangeBatch) -> None:
        """Count a response or message."""
        if batch.changes:
            self.batches[transport] += 1
            self.changes[transport] += len(batch.changes)
        else:
            self.bookmarks[transport] += 1


class WatchService:
    """The watches of one node."""

    def __init__(self, node: ReplicatedRegistry, feed: ChangeFeed) -> None:
        self._node = node
        self._feed = feed
        self._open = set[Subscription]()
        self._checked: ChangeBatch | None = None
        self.counters = WatchCounters()

    async def wait_for_revision(self, since: Since, deadline: Deadline) -> int:
        """Wait until this node has applied ``since``, and return where to subscribe. Raises ``Unavailable``."""
        if since == NOW:
            await read_barrier(self._node, deadline)
            return self._node.registry.revision
        self.check_health(idle=True)
        if since > self._node.registry.revision:
            await read_barrier(self._node, deadline)
            self.check_health(idle=True)
        # A revision that is missing after a barrier belongs to another cluster. Return -1, which precedes all retained
        # changes, so that the client is told to read the whole state again.
        return since if since <= self._node.registry.revision else -1

    @contextmanager
    def subscribe(
        self,
        since: int,
        services: frozenset[str] | None,
        client: Client,
        *,
        reloads: bool,
        regions: Sequence[str] = (),
        actor: Actor | None = None,
    ) -> Iterator[Subscription]:
        """Open a watch. The arguments and errors are those of ``ChangeFeed.subscribe``."""
        with self._feed.subscribe(
            since, services, client, reloads=reloads, regions=regions, actor=actor
        ) as subscription:
            subscription.gets_zone_reloads = reloads
            self._open.add(subscription)
            try:
                yield subscription
            finally:
                self._open.remove(subscription)

    def check_health(self, *, idle: bool) -> None:
        """Raise ``Unavailable`` if the watcher should move to another node. Call it before delivering a batch.

        ``idle``: the batch is empty. The node must then know a leader, because otherwise the lack of changes may only
        mean that it is partitioned.
        """
        status = self._node.serving_status()
        require_ready(status)
        if idle and not status.known_leader:
            raise Unavailable("this node knows no leader", definite=True)

    def may_deliver(self, batch: ChangeBatch) -> bool:
        """Whether ``check_health`` passes for a batch. A batch that many watchers share is checked only once."""
        if batch is not self._checked:
            try:
                self.check_health(idle=not batch.changes)
            except Unavailable:
                return False
            self._checked = batch
        return True

    @property
    def lag_revisions(self) -> int:
        """Number of revisions by which the slowest watch is behind."""
        revision = self._node.registry.revision
        return max((max(0, revision - subscription.revision) for subscription in self._open), default=0)
