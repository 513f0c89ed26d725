"""Runs a watch in the background, to keep a cache up to date until it is stopped or the client closes."""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Generic

from artemis.client.connection.connection import Connection
from artemis.client.connection.cursor import WAIT_S, Cursor, EventT
from artemis.client.connection.failures import FailureLog
from artemis.client.connection.watch import Watch
from artemis.client.errors import ClientClosed
from artemis.client.runtime.base import Event, Task
from artemis.client.runtime.blocking import run_sync

logger = logging.getLogger("artemis.client")

STALE_S = 3 * WAIT_S
"""A cache is stale if no node has confirmed it for this long."""
CATCH_UP_MARGIN_S = 0.5
"""Readers wait this much longer than the first call may take, so that they see its outcome."""


class Follower(Generic[EventT]):
    """The background task of one cache. In a forked child or a new event loop, the first read restarts it."""

    def __init__(
        self,
        connection: Connection,
        cursor: Cursor[Any, EventT],
        on_event: Callable[[EventT], Awaitable[None]],
        *,
        name: str,
        what: str,
        new_watch: Callable[[], Watch[EventT]] | None = None,
        after_event: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """``name`` is that of the thread or task, and ``what`` describes it in the log.

        ``after_event`` may take long: readers of the cache no longer wait when it is called.
        """
        self._after_event = after_event
        self._is_stopped = False
        self._connection = connection
        self._runtime = connection.runtime
        self._cursor = cursor
        self._on_event = on_event
        self._name = name
        self._what = what
        self._new_watch = new_watch or partial(Watch, connection, cursor)
        self._watch: Watch[EventT] | None = None
        self._task: Task | None = None
        self._is_starting = False
        """True while the task is being started.

        Starting a greenlet yields to other greenlets, and the runtime's lock does not exclude them.
        """
        self._is_behind = False
        """The cache may have missed changes while no task was running."""
        self._first_outcome: Event | None = None
        """Set, and dropped, when the first request after a restart has succeeded or failed."""
        self._catch_up_deadline = -math.inf
        self._runtime.on_reset(self._reset)

    def _reset(self, *, is_fork: bool) -> None:
        self._task = None
        self._is_starting = False
        self._first_outcome = None

    @property
    def is_running(self) -> bool:
        task = self._task
        return task is not None and task.is_running

    def is_stale(self, age_s: float) -> bool:
        """Whether a cache that a node last confirmed ``age_s`` seconds ago is not being kept up to date."""
        if age_s > STALE_S or self._is_stopped or self._is_behind or self._cursor.last_error is not None:
            return True
        return not (self.is_running or self._is_starting)

    def before_read(self) -> None:
        """Make sure that the cache is being updated. With threads, also ``catch_up``. Raises ``ClientClosed``."""
        runtime = self._runtime
        if self._is_stopped:
            return
        # While the watch runs, any thread or event loop of its process may read the cache.
        if runtime.is_closed or runtime.pid != os.getpid() or not self.is_running:
            if not runtime.is_frozen_copy:
                self.ensure_running()
            elif not self._is_behind:
                self._is_behind = True
                logger.warning("%s does not run in a forked child, which reads its parent's last data", self._what)
        if self._first_outcome is not None and runtime.is_blocking:
            run_sync(self._wait_for_first_outcome())

    def before_status_read(self) -> None:
        """Like ``before_read``, for a read that also works with a closed client, such as that of ``stale``."""
        with suppress(ClientClosed):
            self.before_read()

    async def catch_up(self) -> None:
        """Make sure that the cache is being updated. After a restart, wait until it is current or known to be stale."""
        self.ensure_running()
        await self._wait_for_first_outcome()

    async def _wait_for_first_outcome(self) -> None:
        first_outcome = self._first_outcome
        remaining_s = self._catch_up_deadline - self._runtime.clock()
        # Do not wait during a known outage, or each cache of this client would wait for its own timeout.
        if first_outcome is not None and remaining_s > 0 and not self._connection.is_in_outage:
            await self._runtime.wait(first_outcome, remaining_s)

    def refresh_request(self, *, may_wait: bool) -> None:
        """Make the running watch send a new request, because the cursor now watches more than the pending one.

        A long poll cannot be aborted. With ``may_wait`` it runs to its end; otherwise a new watch replaces this one.
        """
        with self._runtime.lock:
            if self._watch is not None and self.is_running and not self._watch.interrupt() and not may_wait:
                self._start()

    def stop(self) -> None:
        """End the background task for good, without waiting for it."""
        with self._runtime.lock:
            self._is_stopped = True
            self._runtime.remove_reset_callback(self._reset)
            if self._watch is not None:
                self._watch.abort()

    def ensure_running(self) -> None:
        """Start the background task, unless it is running. Raises ``ClientClosed``."""
        self._runtime.check_usable()
        if not self.is_running:
            self._restart()

    def _restart(self) -> None:
        runtime = self._runtime
        with runtime.lock:
            if self.is_running or self._is_starting or self._is_stopped:  # another thread or greenlet was faster
                return
            if self._watch is not None:  # a fork or the end of an event loop has ended the previous task
                now = runtime.clock()
                self._cursor.restart(now)
                self._is_behind = True
                self._catch_up_deadline = now + self._connection.factory.policy.budget_s + CATCH_UP_MARGIN_S
                self._first_outcome = runtime.new_event()
            self._start()

    def _start(self) -> None:
        if self._watch is not None:
            self._watch.is_superseded = True
        self._watch = self._new_watch()
        work = partial(self._run, self._watch)
        self._is_starting = True
        try:
            self._task = self._runtime.start(self._name, work, is_joined=self._connection.can_interrupt)
        except RuntimeError as exc:
            self._task = None
            self._end_catch_up()
            # For an asyncio client this is normal: its caches may be read outside an event loop.
            level = logging.WARNING if self._runtime.is_blocking else logging.DEBUG
            logger.log(level, "%s cannot start, until the next read tries again: %s", self._what, exc)
        finally:
            self._is_starting = False

    async def _run(self, watch: Watch[EventT]) -> None:
        runtime = self._runtime
        failures = self._connection.failure_log(self._what)
        try:
            while not watch.has_ended:
                error = await runtime.attempt(self._step(watch, failures))
                if error is not None and not watch.has_ended:
                    failures.failed(error)
                    self._end_catch_up()
                    with runtime.lock:  # back off here too, in case the cursor has not seen the error
                        self._cursor.postpone(runtime.clock(), self._connection.factory.pause_s())
        finally:
            if not watch.is_superseded:
                self._end_catch_up()
            await watch.close()

    async def _step(self, watch: Watch[EventT], failures: FailureLog) -> None:
        event = await watch.step()
        if event is not None:
            await self._on_event(event)
            self._is_behind = False
            self._end_catch_up()
            failures.succeeded()
            if self._after_event is not None:
                await self._after_event()

    def _end_catch_up(self) -> None:
        first_outcome = self._first_outcome
        self._first_outcome = None
        if first_outcome is not None:
            first_outcome.set()
