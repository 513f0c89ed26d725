"""Wakes the requests that wait for a change of a session or of keys.

Each request waits for one topic, so releasing a lock wakes only the next holder, and a write only the watchers of its
key.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from typing import Literal, NamedTuple

from artemis.api.load.queue import WorkQueue
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.waiters import TIMER_S, WaiterIndex
from artemis.common.ring import Compacted
from artemis.registry import Registry

MATCHES_MAX = 20_000
"""If matching the written keys against the prefixes would take more steps, all watchers of keys are woken instead."""


class Topic(NamedTuple):
    """A session id, a key, or a prefix of keys."""

    kind: Literal["session", "key", "prefix"]
    name: str

    def covers(self, name: str) -> bool:
        return name.startswith(self.name) if self.kind == "prefix" else name == self.name


ANY_SESSION = Topic("session", "")
"""The beginning or end of any session."""


class Wait:
    """The remaining wait time of a long poll. It runs down only while the request is waiting."""

    def __init__(self, wait_ms: int, client_gone: Callable[[], Awaitable[None]] | None = None) -> None:
        """``client_gone`` returns when nobody needs the response any more."""
        self.remaining_s = wait_ms / 1000
        self.client_gone = client_gone

    @property
    def is_over(self) -> bool:
        return self.remaining_s < TIMER_S


class _Waiter:
    __slots__ = ("future", "unchanged_to")

    def __init__(self, future: asyncio.Future[None]) -> None:
        self.future = future
        self.unchanged_to: int | None = None
        """Set when a change wakes the waiter: the last revision at which its topic was certainly unchanged."""

    def wake(self, _task: object = None) -> None:
        if not self.future.done():
            self.future.set_result(None)


class Wakeups:
    """The waiting requests of one process."""

    def __init__(self, node: ReplicatedRegistry, queue: WorkQueue) -> None:
        self._node = node
        self._waiters = WaiterIndex[Topic, _Waiter](node, queue, self._match)
        self._prefix_lengths = Counter[int]()
        """Number of waiters for prefixes of each length."""
        self.is_draining = False
        self.waiting = Counter[str](session=0, key=0, prefix=0)
        """Number of waiting requests by kind of topic."""
        node.on_applied(self._on_applied)

    async def wait(self, topic: Topic, wait: Wait) -> int:
        """Wait until ``topic`` may have changed since this call, or ``wait`` is over.

        Returns the revision up to which the topic has not changed. A watcher resumes from there, so writes to other
        keys cannot make it fall behind the retained changes.
        """
        if self.is_draining:
            wait.remaining_s = 0
        if wait.is_over:
            return self._node.registry.revision
        loop = self._waiters.loop = asyncio.get_running_loop()
        started = loop.time()
        self._waiters.match_now()  # earlier changes must not wake the new waiter
        waiter = _Waiter(loop.create_future())
        self._add(topic, waiter)
        timer = loop.call_later(wait.remaining_s, waiter.wake)
        gone = None if wait.client_gone is None else asyncio.ensure_future(wait.client_gone())
        try:
            if gone is not None:
                gone.add_done_callback(waiter.wake)
            await waiter.future
            self._waiters.match_now()  # a change may have come just before the timer
        finally:
            timer.cancel()
            if gone is not None:
                gone.cancel()
            self._remove(topic, waiter)
        if waiter.unchanged_to is None:
            wait.remaining_s = 0
            return self._waiters.revision
        wait.remaining_s -= loop.time() - started
        return waiter.unchanged_to

    def drain(self) -> None:
        """End all waits, because the node is shutting down."""
        self.is_draining = True
        for waiters in self._waiters.by_topic.values():
            for waiter in waiters:
                waiter.wake()

    def _add(self, topic: Topic, waiter: _Waiter) -> None:
        self._waiters.add(topic, waiter)
        self.waiting[topic.kind] += 1
        if topic.kind == "prefix":
            self._prefix_lengths[len(topic.name)] += 1

    def _remove(self, topic: Topic, waiter: _Waiter) -> None:
        self._waiters.remove(topic, waiter)
        self.waiting[topic.kind] -= 1
        if topic.kind == "prefix":
            self._prefix_lengths[len(topic.name)] -= 1
            if not self._prefix_lengths[len(topic.name)]:
                del self._prefix_lengths[len(topic.name)]

    def _on_applied(self, _index: int) -> None:
        if self._waiters.by_topic:
            self._waiters.match_soon()

    def _match(self, before: int) -> None:
        """Queue the waiters that the changes after revision ``before`` concern."""
        if not self._waiters.by_topic:
            return
        registry = self._node.registry
        for topic in [*self._changed_sessions(registry, before), *self._changed_keys(registry, before)]:
            for waiter in self._waiters.take(topic):
                waiter.unchanged_to = before
                self._waiters.wake_soon(waiter.wake)

    def _changed_sessions(self, registry: Registry, before: int) -> Iterable[Topic]:
        events = registry.sessions.events.since(before) if self.waiting["session"] else ()
        if isinstance(events, Compacted):
            return [topic for topic in self._waiters.by_topic if topic.kind == "session"]
        topics = [Topic("session", event.session_id) for event in events]
        return [*topics, ANY_SESSION] if registry.sessions.revision > before else topics

    def _changed_keys(self, registry: Registry, before: int) -> Iterable[Topic]:
        changes = registry.keys.changes.since(before) if self.waiting["key"] or self.waiting["prefix"] else ()
        lengths = self._prefix_lengths
        if (
            isinstance(changes, Compacted)
            or sum(len(each.writes) for each in changes) * (1 + len(lengths)) > MATCHES_MAX
        ):
            return [topic for topic in self._waiters.by_topic if topic.kind != "session"]
        keys = [write if isinstance(write, str) else write.key for change in changes for write in change.writes]
        prefixes = dict.fromkeys([key[:length] for key in keys for length in lengths])
        return [*(Topic("key", key) for key in keys), *(Topic("prefix", prefix) for prefix in prefixes)]
