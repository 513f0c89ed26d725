"""The resumable watch of both services and keys. It makes the requests that a ``Cursor`` asks for.

Closing the client ends a watch, which with a custom ``transport`` may take ``wait_s``. In a forked child, a watch that
no thread was iterating continues from its revision.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any, Generic

from artemis.client.connection.actions import AttemptResult, SendRequest
from artemis.client.connection.connection import Connection, Exchange
from artemis.client.connection.cursor import Cursor, EventT, RevisionCursor, WatchRequest
from artemis.client.errors import ClientClosed
from artemis.client.results import WatchInterrupted
from artemis.client.runtime.signals import raised_by_signal_handler
from artemis.errors import Unavailable


class Watch(Generic[EventT]):
    """Runs a cursor with long polls."""

    def __init__(self, connection: Connection, cursor: Cursor[Any, EventT]) -> None:
        self._connection = connection
        self._runtime = connection.runtime
        self._cursor = cursor
        self.is_superseded = False
        """This watch was aborted or replaced by another, so the response that it waits for is discarded."""
        self._task: object = None
        """The thread or task that is making a request."""

    @property
    def has_ended(self) -> bool:
        return self.is_superseded or self._runtime.is_closed

    async def next_event(self) -> EventT:
        """Make requests until the cursor has an event. Raises the error of a failed request, or ``ClientClosed``."""
        while True:
            self._runtime.check_usable()
            if (event := await self.step()) is not None:
                return event

    async def step(self) -> EventT | None:
        """Wait until the cursor's next request is due, or make it. Raises the error of a failed request."""
        with self._runtime.lock:
            now = self._runtime.clock()
            delay_s = self._cursor.delay_s(now)
            request = None if delay_s or self.has_ended else self._cursor.next_request(now)
        if request is None:
            await self._runtime.wait(self._runtime.stopping, delay_s)
            return None
        return await self.send(request)

    async def send(self, request: WatchRequest, exchange: Exchange | None = None) -> EventT | None:
        """Make one request, and give its outcome to the cursor. Raises the error of a failed request."""
        runtime = self._runtime
        self._task = runtime.current_task()
        try:
            result = await self._connection.read(request.call, runtime.stopping, exchange or self._exchange)
            with runtime.lock:
                if self.has_ended:
                    return None
                return self._cursor.on_response(request, result, runtime.clock())
        except Exception as exc:
            if raised_by_signal_handler(exc):
                raise
            with runtime.lock:
                if self.has_ended or not self._cursor.on_error(request, exc, runtime.clock()):
                    return None
            raise
        finally:
            self._task = None

    async def _exchange(self, send: SendRequest) -> AttemptResult:
        if not self.is_superseded:
            result = await self._connection.exchange(send)
            if not self.is_superseded:
                return result
        # The call must not see the failure of an aborted request, which would count against the node.
        raise ClientClosed("the watch has ended")

    def abort(self) -> None:
        """End the watch, and the long poll that it waits for."""
        self.is_superseded = True
        if (task := self._task) is not None:
            self._connection.interrupt_task(task)

    def interrupt(self) -> bool:
        """Make the watch ask its cursor for a new request. Return False if it has to wait for a long poll first."""
        return False

    async def close(self) -> None:
        """Close the connection that the watch keeps between two steps, if it has one."""


async def watch_events(
    connection: Connection, cursor: RevisionCursor[EventT]
) -> AsyncIterator[EventT | WatchInterrupted]:
    """Yield the events of ``cursor`` until the client is closed, and ``WatchInterrupted`` while no node responds."""
    watch = Watch(connection, cursor)
    while True:
        event: EventT | WatchInterrupted
        try:
            event = await watch.next_event()
        except Unavailable as exc:
            event = WatchInterrupted(error=exc, revision=cursor.revision)
        except ClientClosed:
            if connection.runtime.is_closed:
                return
            raise
        yield event
