"""The node's side: starts readers, replaces them, and lends them connections."""

from __future__ import annotations

import asyncio
import mmap
import os
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

from prometheus_client.core import Metric

from artemis.api.config.settings import Config
from artemis.api.http.application import Application
from artemis.api.jobs.supervisor import ChildProcess
from artemis.api.metrics import HttpMetrics, reader_metrics
from artemis.api.readers.feed import TICK_SECONDS, Feed
from artemis.api.readers.heads import LookupHeads
from artemis.api.readers.messages import Applied, Loan, Settings
from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.server.request_age import DelayedAgeTracker
from artemis.consensus.node import RegistryNode

LOOKUPS_IN_A_ROW = 8
"""A connection is lent with the last of so many. One that also writes would only go to and fro."""


class Reader(NamedTuple):
    """A process, as the node knows it."""

    feed: Feed
    descriptors: socket.socket
    lent: dict[int, LendingProtocol]
    """By their file descriptor in the node."""


class Readers:
    """All readers of a node."""

    def __init__(self, config: Config) -> None:
        self.children = [
            ChildProcess(f"reader-{number}", "artemis.api.readers.borrowed", required=False)  # the node can stand in
            for number in range(1, config.readers + 1)
        ]
        self._running: list[Reader] = []
        self._starting = asyncio.Lock()
        self.use(config)

    def begin(self, node: RegistryNode, app: Application, metrics: HttpMetrics) -> list[asyncio.Task[None]]:
        """Keep the readers running until the returned tasks are cancelled."""
        self.heads = LookupHeads(app.api_routes)
        node.on_entry(self._on_entry)
        session = partial(self._session, node, metrics)
        return [asyncio.create_task(child.supervise(partial(session, child))) for child in self.children]

    def use(self, config: Config) -> None:
        """Pass on reloaded settings."""
        self._settings = Settings(config.http, config.keep_alive_s, config.log_level, config.log_format)
        for reader in self._running:
            reader.feed.change(self._settings)

    def least_busy(self) -> Reader | None:
        """The reader for the next connection."""
        current = (reader for reader in self._running if reader.feed.is_current)
        return min(current, key=lambda reader: len(reader.lent), default=None)

    def metrics(self) -> Iterator[Metric]:
        """For a scrape."""
        current = sum(reader.feed.is_current for reader in self._running)
        failures = sum(child.failures for child in self.children)
        return reader_metrics(current, sum(len(reader.lent) for reader in self._running), failures)

    def _on_entry(self, index: int, payload: bytes | None) -> None:
        for reader in self._running:
            if payload is None:
                reader.feed.recall()
            else:
                reader.feed.change(Applied(index, payload))

    async def _session(self, node: RegistryNode, metrics: HttpMetrics, child: ChildProcess) -> str | None:
        """Run one reader once the node is ready. Returns what went wrong, or None for a planned restart."""
        while True:
            async with self._starting:  # each start copies the state, and must have a turn of its own
                await asyncio.sleep(TICK_SECONDS)
            if node.status().ready:
                break
        with ExitStack() as own:
            with ExitStack() as given:
                stream, far_stream = _pair(socket.SOCK_STREAM, own, given)
                descriptors, far_descriptors = _pair(socket.SOCK_SEQPACKET, own, given)
                memory = given.enter_context(tempfile.TemporaryFile(dir="/dev/shm")).fileno()
                os.ftruncate(memory, 8)
                changes = memoryview(mmap.mmap(memory, 8)).cast("Q")
                incoming, writer = await asyncio.open_unix_connection(sock=stream)
                own.callback(writer.transport.abort)
                files = (far_stream, far_descriptors, memory)
                process = child.spawn([str(file) for file in files], files)
            reader = Reader(Feed(node, writer, changes, self._settings, child.mark_up), descriptors, {})
            self._running.append(reader)
            try:
                await reader.feed.run(incoming, metrics, lambda loan: reader.lent.pop(loan.number).take_back(loan))
            finally:
                self._running.remove(reader)
                process.kill()  # before its connections are aborted, so that it writes nothing more to them
                # Nobody knows how much of a request was read, or of an answer written.
                for connection in reader.lent.values():
                    connection.transport.abort()
        return None if reader.feed.recalled and not reader.lent else reader.feed.failure


def _pair(kind: socket.SocketKind, own: ExitStack, given: ExitStack) -> tuple[socket.socket, int]:
    near, far = socket.socketpair(type=kind)
    near.setblocking(False)
    return own.enter_context(near), given.enter_context(far).fileno()


class LendingProtocol(HttpProtocol):
    """A connection without TLS. While it is lent, it counts as open and idle here, and is not read."""

    _reader: Reader | None = None
    _lookups = 0
    _stops = False

    def __init__(self, readers: Readers, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._readers = readers

    def data_received(self, data: bytes) -> None:
        if self.idle and self._between_requests:
            self._lookups = self._lookups + 1 if self._readers.heads.find(data) else 0
            if self._lookups >= LOOKUPS_IN_A_ROW and not self.transport.get_write_buffer_size() and self._lend(data):
                return
        super().data_received(data)

    def _lend(self, data: bytes) -> bool:
        self._lookups = 0
        reader = self._readers.least_busy()
        if reader is None:
            return False
        number = self.transport.get_extra_info("socket").fileno()
        try:
            socket.send_fds(reader.descriptors, [b"."], [number])
        except OSError:  # too many are on their way, or the reader is gone
            return False
        self.flow.full = True
        self.flow.pause_reading()
        self._reader, reader.lent[number] = reader, self
        reader.feed.tell(Loan(number, data, self.config.age_tracker.read_to))
        return True

    def take_back(self, loan: Loan) -> None:
        """Go on where the reader has stopped."""
        self._reader = None
        if loan.ended or self.transport.is_closing():
            self.transport.close()
            return
        self._age_tracker = DelayedAgeTracker(self.config.age_tracker, loan.since)
        self.flow.full = False
        self.transport.write(loan.unsent)
        self.on_response_complete()
        if loan.received:
            super().data_received(loan.received)
        if self._stops:
            self.shutdown()

    def timeout_keep_alive_handler(self) -> None:
        if self._reader is None:
            super().timeout_keep_alive_handler()
        else:
            self.timeout_keep_alive_task = None

    def shutdown(self) -> None:
        if self._reader is None:
            super().shutdown()
        else:
            self._stops = True
            self._reader.feed.recall()
