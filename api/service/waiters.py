"""The index of the requests that wait for a change: watches, blocking queries, and acquisitions of locks.

Waiters are indexed by topic, so a change costs nothing for those that it does not concern. They are woken in batches:
five thousand at once would block the event loop for longer than a heartbeat interval.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection, Hashable
from functools import partial
from itertools import islice
from typing import Generic, TypeVar

from artemis.api.load.queue import ITEMS_PER_STEP, Account, WorkQueue
from artemis.api.service.replicated_registry import ReplicatedRegistry

TIMER_S = 0.001
"""Precision of the event loop's timers."""

Topic = TypeVar("Topic", bound=Hashable)
Waiter = TypeVar("Waiter", bound=Hashable)


class WaiterIndex(Generic[Topic, Waiter]):
    """Waiters by topic. Its owner defines what a topic is."""

    def __init__(self, node: ReplicatedRegistry, queue: WorkQueue, match: Callable[[int], None]) -> None:
        """``match(revision)`` finds the topics that have changed after a revision. It calls ``take`` for each, and
        ``wake_soon`` for their waiters."""
        self._node = node
        self._account = Account(queue, "change")
        self._match = match
        self.by_topic: dict[Topic, dict[Waiter, None]] = {}
        """The waiters of each topic that has any, the oldest first. Read only."""
        self.revision = node.registry.revision
        """All changes up to this revision have been matched."""
        self.loop: asyncio.AbstractEventLoop
        """The event loop of the waiters, set by the owner. Stored because log entries may be applied while no loop is
        running."""
        self._to_wake = OrderedDict[Callable[[], None], None]()
        self._is_scheduled = False

    def add(self, topic: Topic, waiter: Waiter) -> None:
        """Add a waiter that has seen every change up to ``revision``."""
        self.by_topic.setdefault(topic, {})[waiter] = None

    def remove(self, topic: Topic, waiter: Waiter) -> None:
        """Remove a waiter from a topic, if it is still there."""
        waiters = self.by_topic.get(topic)
        if waiters is not None:
            waiters.pop(waiter, None)
            if not waiters:
                del self.by_topic[topic]

    def take(self, topic: Topic) -> Collection[Waiter]:
        """Remove and return the waiters of a topic."""
        return self.by_topic.pop(topic, ())

    def match_now(self) -> None:
        """Call ``match`` for the changes applied since ``revision``, which queues their waiters for waking."""
        before = self.revision
        self.revision = self._node.registry.revision
        if before != self.revision:
            self._match(before)

    def match_soon(self) -> None:
        """Match new changes later, outside the code that applies the log."""
        if self._node.registry.revision != self.revision:
            self._schedule()

    def wake_soon(self, wake: Callable[[], None]) -> None:
        """Queue the method that wakes a waiter."""
        self._to_wake[wake] = None
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self.loop.call_soon(self._account.run_or_queue, self._wake_batch)

    def _wake_batch(self) -> None:
        # Use smaller batches when CPU is scarce. Delivering a change costs several times as much as a watch keep-alive,
        # so a full batch would delay Raft.
        size = ITEMS_PER_STEP // 4 if self._account.queue.cpu_share.is_scarce else ITEMS_PER_STEP
        try:
            self.match_now()
            for _ in range(min(len(self._to_wake), size)):
                wake, _ = self._to_wake.popitem(last=False)
                wake()
        finally:
            # The next batch runs after the tasks that this one has woken.
            self._is_scheduled = False
            if self._to_wake:
                self._schedule()


class SharedTimers:
    """Callbacks for the same time share one timer, and run in few steps of the work queue."""

    def __init__(self, account: Account) -> None:
        self._account = account
        self._timers: dict[float, tuple[asyncio.TimerHandle, dict[Callable[[], None], None]]] = {}

    def call_at(self, when: float, callback: Callable[[], None], loop: asyncio.AbstractEventLoop) -> None:
        if when not in self._timers:
            self._timers[when] = loop.call_at(when, self._account.run_or_queue, partial(self._run_some, when)), {}
        _, callbacks = self._timers[when]
        callbacks[callback] = None

    def cancel(self, when: float, callback: Callable[[], None]) -> None:
        if when in self._timers:
            timer, callbacks = self._timers[when]
            callbacks.pop(callback, None)
            if not callbacks:
                timer.cancel()
                del self._timers[when]

    def _run_some(self, when: float) -> None:
        if when not in self._timers:
            return
        _, callbacks = self._timers[when]
        try:
            # Run many callbacks per step of the work queue. A CPU-starved process gets through few steps, so one step
            # should send all watch keep-alives that share this timer.
            for callback in list(islice(callbacks, 4 * ITEMS_PER_STEP)):
                self.cancel(when, callback)
                callback()
        finally:
            if callbacks:
                self._account.run_later(partial(self._run_some, when))
