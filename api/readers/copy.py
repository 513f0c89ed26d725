"""The reader's end of the stream: a ``ReplicatedRegistry`` that follows the node.

It has no timeouts. The node ends each wait, and a node that stands still answers nothing, with readers as without.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable
from typing import NoReturn

from msgspec.structs import replace

from artemis import snapshot
from artemis.api.jobs.frames import frame, read_frame
from artemis.api.readers import messages
from artemis.api.readers.messages import Applied, Batch, Loan, Question, Reply, Report, Wanted
from artemis.api.server.request_age import CLOCK
from artemis.auth.tokens import UseTokens
from artemis.commands import decode_entry
from artemis.consensus.members import ConfigChange
from artemis.consensus.readiness import STATUS_SECONDS
from artemis.consensus.status import UNKNOWN_MS, NodeStatus
from artemis.errors import Unavailable
from artemis.outcomes import Configured
from artemis.part import Command
from artemis.registry import Registry
from artemis.sessions import RequestId

SILENT_SECONDS = 0.25
"""With an older status, requests wait for the next one: the node may not be ready any more."""


class ForNode(Exception):
    """Only the node can do this."""


async def read_snapshot(reader: asyncio.StreamReader) -> Registry:
    """The state with which the stream begins."""
    chunks: list[bytes] = []
    while chunk := await read_frame(reader, messages.CHUNK):
        chunks.append(chunk)
    return snapshot.decode(b"".join(chunks))


class Copy:
    """The state of the node after the last batch."""

    def __init__(self, registry: Registry, first: Batch, writer: asyncio.StreamWriter, changes: memoryview) -> None:
        """``first`` must be passed to ``follow`` as well. ``changes``: see ``Feed.changes``."""
        self.registry = registry
        self._batch = first
        self._writer = writer
        self._changes = changes
        self._loop = asyncio.get_running_loop()
        self._status, self._status_until = first.status, 0.0
        self._followed = asyncio.Event()
        self._numbers = itertools.count()
        self._unasked: dict[tuple[Wanted, int], list[asyncio.Future[None]]] = {}
        self._asked: dict[int, list[asyncio.Future[None]]] = {}
        self._listeners: list[Callable[[int], None]] = []

    def follow(self, batch: Batch) -> bool:
        """Take entries and replies. False: this is no copy of the node's state any more, and must not be read."""
        for news in batch.news:
            if isinstance(news, Applied):
                self.registry.apply(news.index, decode_entry(news.payload))
                for listener in self._listeners:
                    listener(news.index)
        if batch.state != (self.registry.revision, self.registry.digest):
            return False
        for news in batch.news:
            if isinstance(news, Reply):
                for waiting in self._asked.pop(news.number):
                    if news.error is None:
                        waiting.set_result(None)
                    else:
                        waiting.set_exception(Unavailable(news.error, definite=True))
        self._batch, self._status_until = batch, 0.0
        self._followed.set()
        self._followed.clear()
        return True

    async def catch_up(self) -> None:
        """Return when state and settings are at least those that the node has now."""
        changes, oldest = self._changes[0], CLOCK() - SILENT_SECONDS
        while self._batch.changes < changes or self._batch.at < oldest:
            await self._followed.wait()

    def tell(self, message: Question | Loan | Report) -> None:
        """Send ``message`` to the node."""
        if self._writer.transport.get_write_buffer_size() > messages.UNREAD_BYTES_MAX:
            self._writer.transport.abort()
        if not self._writer.is_closing():
            self._writer.write(frame(message))

    def status(self) -> NodeStatus:
        """That of the node, with a state that has aged since."""
        now = CLOCK()
        if now >= self._status_until:
            self._status_until = now + STATUS_SECONDS
            told = self._batch.status
            lag_ms = told.apply_lag_ms + int((self._status_until - self._batch.at) * 1000) + 1
            self._status = replace(told, apply_lag_ms=min(lag_ms, UNKNOWN_MS))
        return self._status

    def barrier(self, *, timeout_ms: int) -> asyncio.Future[None]:
        """Wait for a barrier of the node. Those of one turn share it."""
        return self._ask(None, timeout_ms)

    async def applied(self, revision: int, *, timeout_ms: int) -> None:
        """Wait until ``revision`` is applied."""
        if self.registry.revision < revision:
            await self._ask(revision, timeout_ms)

    async def propose(
        self,
        command: Command,
        *,
        request: RequestId | None = None,
        timeout_ms: int,
        address: str | None = None,
        linger_ms: int = 0,
    ) -> Configured:
        """Store that tokens were used. Look-ups change nothing else."""
        if not isinstance(command, UseTokens):
            raise ForNode
        await self._ask(command, timeout_ms)
        return Configured(self.registry.revision)

    def members(self) -> NoReturn:
        """No look-up needs them."""
        raise ForNode

    def change_members(self, change: ConfigChange, *, timeout_ms: int) -> NoReturn:
        """No look-up changes them."""
        raise ForNode

    def on_applied(self, listener: Callable[[int], None]) -> None:
        """Call ``listener`` with the index of each applied entry."""
        self._listeners.append(listener)

    def _ask(self, wanted: Wanted, timeout_ms: int) -> asyncio.Future[None]:
        if not self._unasked:
            self._loop.call_soon(self._send_questions)
        waiting: asyncio.Future[None] = self._loop.create_future()
        self._unasked.setdefault((wanted, timeout_ms), []).append(waiting)
        return waiting

    def _send_questions(self) -> None:
        for asked, waiting in self._unasked.items():
            number = next(self._numbers)
            self._asked[number] = waiting
            self.tell(Question(number, *asked))
        self._unasked.clear()
