"""Streamed watches: reading a long-lived response, line by line.

The client asks for a stream with a header on its long poll. The node then responds at once, and sends a further line
for each change. A proxy may drop the header, so every attempt may turn out to be a stream or a plain long poll.
"""

from __future__ import annotations

import asyncio
import logging
import math
import socket
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress

import httpx

from artemis.client.connection.sync_http import InterruptibleSockets
from artemis.common.backoff import ExponentialBackoff

logger = logging.getLogger("artemis.client")

STREAM_HEADER = "x-artemis-stream"
"""Its value is the maximum interval between two lines, in milliseconds."""
SUSPENSION_S_MIN = 60.0
SUSPENSION_S_MAX = 3_600.0


def is_stream(response: httpx.Response) -> bool:
    """Whether the node has granted the request for a stream."""
    return response.status_code == 200 and response.headers.get("content-type", "").startswith("application/x-ndjson")


class StreamSuspension:
    """Keeps a client that is behind a buffering proxy on long polls. No IO: the caller passes the time.

    Such a proxy never delivers the first line. A hung node looks the same, so streaming is only suspended, and is tried
    again later.
    """

    def __init__(self) -> None:
        self.is_active = False
        self._ends_at = -math.inf
        self._backoff = ExponentialBackoff(SUSPENSION_S_MIN, SUSPENSION_S_MAX)

    def begin(self, now: float) -> None:
        """Record that a request for a stream has timed out. Each consecutive timeout doubles the suspension."""
        duration_s = self._backoff.next_delay_s()
        logger.debug("a streamed watch did not begin in time; using long polls for %.0f s", duration_s)
        self._ends_at = now + duration_s
        self.is_active = True

    def end_if_due(self, now: float) -> bool:
        """End a suspension whose time is over. Return whether one has ended."""
        is_due = self.is_active and now >= self._ends_at
        if is_due:
            self.is_active = False
        return is_due

    def reset(self) -> None:
        """Record that a stream has begun."""
        self._backoff.reset()


class LineStream(ABC):
    """The body of a streamed response. It owns the httpx client that has made the request."""

    def __init__(self) -> None:
        self.is_interrupted = False
        self._buffer = bytearray()

    async def read_line(self, timeout_s: float) -> bytes:
        """Return the next line. Raises ``TimeoutError``, or an httpx exception when the stream has ended."""
        deadline = time.monotonic() + timeout_s
        searched = 0
        while (end := self._buffer.find(b"\n", searched)) < 0:
            searched = len(self._buffer)
            remaining_s = deadline - time.monotonic()
            if remaining_s <= 0 or self.is_interrupted:
                raise TimeoutError
            chunk = await self._read_chunk(remaining_s)
            if chunk is None:
                raise httpx.ReadError("the stream has ended")
            self._buffer += chunk
        line = bytes(self._buffer[:end])
        del self._buffer[: end + 1]
        return line

    @abstractmethod
    async def _read_chunk(self, timeout_s: float) -> bytes | None:
        """Return the next bytes, or None at the end."""

    @abstractmethod
    def interrupt(self) -> None:
        """Make a pending ``read_line`` fail."""

    @abstractmethod
    async def close(self) -> None:
        """Close the connection and the httpx client."""


class BlockingLineStream(LineStream):
    """A stream of the blocking client. Any thread may interrupt it."""

    def __init__(self, http: httpx.Client, response: httpx.Response, interruptible: InterruptibleSockets) -> None:
        super().__init__()
        self._http = http
        self._response = response
        self._chunks = response.iter_bytes()
        self._socket: socket.socket = response.extensions["socket"]
        self._interruptible = interruptible

    async def _read_chunk(self, timeout_s: float) -> bytes | None:
        try:
            self._interruptible.add(self._socket)
            self._socket.settimeout(timeout_s)
            return next(self._chunks, None)
        finally:
            self._interruptible.discard(self._socket)

    def interrupt(self) -> None:
        self.is_interrupted = True
        with suppress(OSError):  # already closed
            self._socket.shutdown(socket.SHUT_RDWR)

    async def close(self) -> None:
        self.interrupt()  # closing alone would not end the connection while a forked child has its socket
        self._response.close()
        self._http.close()


class AsyncLineStream(LineStream):
    """A stream of the asyncio client."""

    def __init__(
        self,
        http: httpx.AsyncClient,
        response: httpx.Response,
        spawn: Callable[[Awaitable[object]], asyncio.Future[object]],
    ) -> None:
        """``spawn`` starts a task that outlives the cancellation of the current one."""
        super().__init__()
        self._http = http
        self._chunks = response.aiter_bytes()
        self._spawn = spawn
        self._timeout: asyncio.Timeout | None = None

    async def _read_chunk(self, timeout_s: float) -> bytes | None:
        try:
            async with asyncio.timeout(timeout_s) as self._timeout:
                return await anext(self._chunks, None)
        finally:
            self._timeout = None

    def interrupt(self) -> None:
        self.is_interrupted = True
        if self._timeout is not None and not self._timeout.expired():
            self._timeout.reschedule(0.0)

    async def close(self) -> None:
        await asyncio.shield(self._spawn(self._close()))

    async def _close(self) -> None:
        await self._http.aclose()
        # Keep reading until the closed connection ends the iteration. That ends the nested generators of httpx and
        # httpcore, which would otherwise be left to the garbage collector and to an event loop that may be gone by
        # then.
        with suppress(httpx.HTTPError, OSError):
            async for _ in self._chunks:
                pass
