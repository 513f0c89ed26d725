"""The node's end of the stream to one reader."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from artemis import snapshot
from artemis.api.jobs.frames import frame, read_frame
from artemis.api.metrics import HttpMetrics
from artemis.api.readers import messages
from artemis.api.readers.messages import Applied, Batch, Loan, Question, Reply, Report, Settings
from artemis.api.server.request_age import CLOCK
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import Unavailable

TICK_SECONDS = 0.05
"""How often a reader hears of the node's status at least. Its delay is counted in ticks and not in seconds, so a node
that stood still does not blame its readers."""
CURRENT_TICKS = 4
BEHIND_TICKS_MAX = 40
START_TICKS_MAX = 2400


class Feed:
    """Sends the state as it is when this is made, and then what it is told."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        writer: asyncio.StreamWriter,
        changes: memoryview,
        settings: Settings,
        on_current: Callable[[], None] = lambda: None,
    ) -> None:
        self._node = node
        self._writer = writer
        self._on_current = on_current
        self.changes = changes
        """One number in memory that the reader shares: how often state or settings have changed. A request waits there
        until the copy has as many. So it sees whatever any process of this node has shown or acknowledged before."""
        self._chunks = snapshot.encode(node.registry.freeze())
        self._after_snapshot: bytearray | None = bytearray()
        self._news: list[Applied | Reply | Loan | Settings] = []
        self._tick, self._reached = 0, -CURRENT_TICKS - 1
        self._ticks_max = START_TICKS_MAX
        self.recalled = False
        self.failure = "it has ended"
        """Why ``run`` has returned, unless ``recalled``."""
        writer.write(frame(settings))

    @property
    def is_current(self) -> bool:
        """Whether the reader may get more connections."""
        return self._tick - self._reached <= CURRENT_TICKS and not self.recalled

    def change(self, change: Applied | Settings) -> None:
        """Pass on a change, before any client can know of it."""
        self.changes[0] += 1
        self.tell(change)

    def tell(self, news: Applied | Reply | Loan | Settings) -> None:
        """Send ``news`` with the others of this turn."""
        if not self._news:
            asyncio.get_running_loop().call_soon(self._flush)
        self._news.append(news)

    def recall(self) -> None:
        """Let the reader give everything back. It begins no further answer."""
        if not self.recalled:
            self.changes[0] += 1
            self.recalled = True
            self._flush()

    async def run(self, reader: asyncio.StreamReader, metrics: HttpMetrics, take_back: Callable[[Loan], None]) -> None:
        """Until the reader is of no more use."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._send_snapshot())
                tasks.create_task(self._keep_ticking())
                while True:
                    match await read_frame(reader, messages.OF_READER):
                        case Question() as question:
                            tasks.create_task(self._reply(question))
                        case Loan() as loan:
                            take_back(loan)
                        case Report(tick, requests):
                            metrics.add(requests)
                            self._on_reached(tick)
        except* (asyncio.IncompleteReadError, ConnectionError):
            self._writer.transport.abort()

    def _on_reached(self, tick: int | None) -> None:
        if tick is None:
            self._end("its state differs from that of the node")
            return
        self._reached = tick
        if self.is_current:
            self._ticks_max = BEHIND_TICKS_MAX
            self._on_current()

    def _end(self, failure: str) -> None:
        self.failure = failure
        self._writer.transport.abort()

    async def _send_snapshot(self) -> None:
        for chunk in self._chunks:
            self._write(frame(chunk))
            await self._writer.drain()
            await asyncio.sleep(0)
        self._write(frame(b""))
        self._write(self._after_snapshot or b"")
        self._after_snapshot = None

    async def _keep_ticking(self) -> None:
        while self._tick - self._reached <= self._ticks_max:
            self._tick += 1
            self._flush()
            await asyncio.sleep(TICK_SECONDS)
        self._end(f"it is {self._ticks_max * TICK_SECONDS:g} s behind")

    async def _reply(self, question: Question) -> None:
        wanted, timeout_ms, error = question.wanted, question.timeout_ms, None
        try:
            if wanted is None:
                await self._node.barrier(timeout_ms=timeout_ms)
            elif isinstance(wanted, int):
                await self._node.applied(wanted, timeout_ms=timeout_ms)
            else:
                await self._node.propose(wanted, timeout_ms=timeout_ms)
        except Unavailable as exc:
            error = exc.message
        self.tell(Reply(question.number, error))

    def _flush(self) -> None:
        news, self._news = self._news, []
        registry = self._node.registry
        state = None if self.recalled else (registry.revision, registry.digest)
        # The time is read before the status: a pause between them must make the state older, not younger.
        data = frame(Batch(news, self.changes[0], state, self._tick, CLOCK(), self._node.status()))
        if self._after_snapshot is None:
            self._write(data)
        else:
            self._after_snapshot += data
        if (
            len(self._after_snapshot or b"") + self._writer.transport.get_write_buffer_size()
            > messages.UNREAD_BYTES_MAX
        ):
            self._end(f"it is {messages.UNREAD_BYTES_MAX} bytes behind")

    def _write(self, data: bytes | bytearray) -> None:
        if not self._writer.is_closing():
            self._writer.write(data)
