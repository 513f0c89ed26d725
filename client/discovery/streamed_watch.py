"""A watch of followed services that asks for its long poll to be streamed.

It reads that one response for as long as it lasts. When it ends, the next poll continues from the cached revision, with
the usual retries. A newly followed service cannot be added to a request that has been sent, so the stream is then
interrupted and opened again.
"""

from __future__ import annotations

from collections.abc import Sequence

import httpx
from msgspec.structs import replace

from artemis.client.connection.actions import AttemptResult, HttpResponse, SendRequest
from artemis.client.connection.connection import Connection, Exchange
from artemis.client.connection.cursor import WAIT_S, WatchRequest
from artemis.client.connection.streams import STREAM_HEADER, LineStream, StreamSuspension
from artemis.client.connection.watch import Watch
from artemis.client.discovery.service_cache import CachedService, CacheRequest, ServiceCache


class StreamedWatch(Watch[Sequence[CachedService]]):
    """A watch that applies one line per step while a stream is open, and otherwise makes a request."""

    def __init__(self, connection: Connection, services: ServiceCache, suspension: StreamSuspension) -> None:
        super().__init__(connection, services)
        self._cache = services
        self._suspension = suspension
        self._request: CacheRequest | None = None
        """The latest poll, which has opened the stream if there is one."""
        self._stream: LineStream | None = None

    async def step(self) -> Sequence[CachedService] | None:
        if self._stream is not None and self._request is not None:
            services = None
            try:
                services = await self._apply_line(self._stream, self._request)
                return services
            finally:
                if services is None:
                    await self.close()
        with self._runtime.lock:
            now = self._runtime.clock()
            if self._suspension.end_if_due(now):
                self._cache.reset_poll_wait(now)  # so that a proxy that still buffers is noticed soon
        return await super().step()

    async def send(self, request: WatchRequest, exchange: Exchange | None = None) -> Sequence[CachedService] | None:
        if not (isinstance(request, CacheRequest) and request.is_poll):
            return await super().send(request, exchange)
        self._request = request
        return await super().send(request, self._ask_for_stream)

    def interrupt(self) -> bool:
        stream = self._stream
        if stream is not None:
            stream.interrupt()
        return stream is not None

    async def close(self) -> None:
        stream = self._stream
        self._stream = None
        if stream is not None:
            await stream.close()

    async def _ask_for_stream(self, send: SendRequest) -> AttemptResult:
        """Make one attempt of a long poll, and keep the stream if a node grants one."""
        await self.close()  # a stream is still open if the previous attempt's first line was unreadable
        if self._suspension.is_active:
            return await self._connection.exchange(send)
        clock = self._runtime.clock
        headers = {**send.headers, STREAM_HEADER: str(int(WAIT_S * 1000))}
        began = clock()
        result = await self._connection.exchange(replace(send, headers=headers, may_stream=True))
        if isinstance(result, HttpResponse):
            if result.rest is not None:
                self._stream = result.rest
                self._suspension.reset()
        elif not result.definite and clock() - began >= 0.9 * send.timeouts.read_s:
            self._suspension.begin(clock())
        return result

    async def _apply_line(self, stream: LineStream, request: CacheRequest) -> Sequence[CachedService] | None:
        """Wait for the next line. Return None if the stream has ended, or the cache needs another request."""
        runtime = self._runtime
        factory = self._connection.factory
        await self._connection.discover_members()
        with runtime.lock:
            now = runtime.clock()
            if self.has_ended:
                return None
            self._cache.reset_poll_wait(now)
            if not self._cache.is_served_by(request, now):
                return None
        line = None
        failure = ""
        try:
            line = await stream.read_line(WAIT_S + factory.policy.read_timeout_s)
        except (httpx.HTTPError, OSError) as exc:
            failure = f"{type(exc).__name__}: {exc}"
        runtime.stop_if_inherited()
        with runtime.lock:
            now = runtime.clock()
            if self.has_ended or (line is None and stream.is_interrupted):
                return None
            if line is None:
                request.call.on_stream_end(failure, now)
            elif (services := self._cache.on_line(request, line, now)) is not None:
                return services
            self._cache.postpone(now, factory.reconnect_pause_s())
            return None
