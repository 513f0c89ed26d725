"""DNS over TCP: length-prefixed, pipelined queries with responses in any order (RFC 7766)."""

from __future__ import annotations

import asyncio
from collections import Counter
from time import monotonic

from artemis.api.load.limits import LimitReached, ResourceLimit
from artemis.api.protocols.dns.access import ClientPolicy
from artemis.api.protocols.dns.responder import Responder
from artemis.api.protocols.dns.wire import QUESTION_BYTES_MAX, is_query

CONNECTIONS_MAX = 200
IDLE_S = 10.0
"""A connection is closed after this long without a complete query, or with unread responses."""
PENDING_MAX = 8
"""Queries per connection that may wait for the node before reading pauses."""


class TcpServer:
    """Serves all TCP connections."""

    def __init__(self, responder: Responder, policy: ClientPolicy, limit: ResourceLimit, ignored: Counter[str]) -> None:
        """``limit`` bounds the number of connections. ``ignored`` counts the rejected ones by reason."""
        self._responder = responder
        self._policy = policy
        self._limit = limit
        self._ignored = ignored

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = writer.get_extra_info("peername")
        if not self._policy.is_allowed(peer[0]):
            self._ignored["not-allowed"] += 1
            writer.transport.abort()
            return
        client = self._policy.client_at(peer)
        try:
            self._limit.acquire(client)
        except LimitReached:
            self._ignored["overloaded"] += 1
            writer.transport.abort()
            return
        pending: set[asyncio.Task[None]] = set()
        try:
            await self._read_queries(reader, writer, pending)
        except asyncio.IncompleteReadError:
            # The client has closed its sending side, but may still be reading.
            await asyncio.gather(*pending)
            writer.close()
        except (ConnectionError, TimeoutError):
            writer.transport.abort()
        finally:
            self._limit.release(client)
            for task in pending:
                task.cancel()

    async def _read_queries(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, pending: set[asyncio.Task[None]]
    ) -> None:
        """Serve queries until ``IncompleteReadError`` (end of input), ``ConnectionError`` or ``TimeoutError``."""
        while True:
            async with asyncio.timeout(IDLE_S):
                await writer.drain()
                size = int.from_bytes(await reader.readexactly(2), "big")
                message = await reader.readexactly(min(size, QUESTION_BYTES_MAX))
            if size > QUESTION_BYTES_MAX or not is_query(message):
                raise ConnectionError("not a DNS query")
            response = self._responder.cached(message, monotonic(), over_tcp=True)
            if response is not None:
                _write(writer, response)
                continue
            task = asyncio.ensure_future(self._respond(message, writer))
            pending.add(task)
            task.add_done_callback(pending.discard)
            if len(pending) >= PENDING_MAX:
                await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)

    async def _respond(self, message: bytes, writer: asyncio.StreamWriter) -> None:
        _write(writer, await self._responder.resolve(message, over_tcp=True))


def _write(writer: asyncio.StreamWriter, response: bytes) -> None:
    if not writer.is_closing():  # uvloop would raise RuntimeError
        writer.write(len(response).to_bytes(2, "big") + response)
