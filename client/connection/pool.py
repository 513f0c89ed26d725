"""Makes single attempts with pooled httpx clients.

Each pooled client serves one request at a time, so an interrupted request corrupts only that client.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from contextlib import suppress
from typing import Any, Generic, TypeVar, cast

import httpx

from artemis.client.connection.actions import AttemptResult, HttpResponse, SendRequest, TransportFailure
from artemis.client.connection.options import HttpOptions
from artemis.client.connection.resolver import Resolver
from artemis.client.connection.streams import AsyncLineStream, BlockingLineStream, LineStream, is_stream
from artemis.client.connection.sync_http import KEEP_ALIVE_S, InterruptibleSockets, SyncTransport
from artemis.client.connection.transport_errors import classify_failure
from artemis.client.runtime.base import Runtime
from artemis.client.runtime.event_loop import EventLoopRuntime
from artemis.client.runtime.greenlets import socket_patcher
from artemis.client.runtime.signals import raised_by_signal_handler

logger = logging.getLogger("artemis.client")

HttpT = TypeVar("HttpT", httpx.Client, httpx.AsyncClient)

IDLE_MAX = 20
"""Maximum number of idle httpx clients in the pool."""
THREADS_MAX = 64
"""Under gevent, the number of OS threads for which idle clients are kept."""


class _BorrowedTransport(httpx.BaseTransport, httpx.AsyncBaseTransport):
    """Wraps the application's transport, so that closing one of our pooled httpx clients does not close it."""

    def __init__(self, transport: Any) -> None:
        self._transport = transport

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        return cast(httpx.Response, self._transport.handle_request(request))

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        return cast(httpx.Response, await self._transport.handle_async_request(request))


class HttpPool(ABC, Generic[HttpT]):
    """The connections of one client in one process or event loop."""

    def __init__(self, runtime: Runtime, options: HttpOptions) -> None:
        self._runtime = runtime
        self._options = options
        self.can_stream = options.can_stream
        self.can_interrupt = True
        """Whether ``interrupt`` works."""
        self._resolver = Resolver()
        self._idle_by_thread: dict[int, deque[tuple[float, HttpT]]] = {}
        self._has_had_response = False

    @property
    def _idle(self) -> deque[tuple[float, HttpT]]:
        """Idle httpx clients with the time of their last request. The last one is used next.

        Threads share them, except under gevent: its sockets work only in the OS thread that has created them.
        """
        thread = threading.get_native_id() if socket_patcher() else 0
        if thread not in self._idle_by_thread:
            if len(self._idle_by_thread) >= THREADS_MAX:
                del self._idle_by_thread[next(iter(self._idle_by_thread))]  # that thread has most likely ended
            self._idle_by_thread[thread] = deque()
        return self._idle_by_thread[thread]

    @abstractmethod
    def interrupt(self) -> None:
        """Abort pending long polls and other interruptible requests."""

    @abstractmethod
    def interrupt_task(self, task: Any) -> None:
        """Abort the interruptible request of one thread or task. Any thread may call this."""

    async def close(self) -> None:
        """Close the idle connections, and the application's transport if it passed one."""
        for idle in list(self._idle_by_thread.values()):
            while idle:
                await self._close_http(idle.popleft()[1])
        if self._options.transport is not None:
            await self._close_transport()

    async def close_of_thread(self) -> None:
        """Close the idle connections that only the current OS thread can use."""
        idle = self._idle_by_thread.pop(threading.get_native_id(), None)
        while idle:
            await self._close_http(idle.popleft()[1])

    async def exchange(self, send: SendRequest) -> AttemptResult:
        """Send one request to one node."""
        limits = send.timeouts
        timeout = httpx.Timeout(
            connect=limits.connect_s, read=limits.read_s, write=limits.read_s, pool=limits.connect_s
        )
        with self._runtime.lock:
            http = self._idle.pop()[1] if self._idle else self._new_http()
        is_reusable = False  # an exception from a signal handler, or a cancelled task, can interrupt a request anywhere
        is_streaming = is_connected = False
        try:
            response = await self._send(http, send, timeout)
            self._has_had_response = True
            is_reusable = True
            is_streaming = response.rest is not None
            is_connected = response.headers.get("connection") != "close"
        except (httpx.HTTPError, httpx.InvalidURL, OSError) as exc:
            if (cause := raised_by_signal_handler(exc)) is not None:
                raise cause from None
            if isinstance(exc, TimeoutError):
                return TransportFailure("no complete response in time", definite=False)
            is_reusable = not send.may_stream  # a stream that has failed has closed the client
            return classify_failure(
                exc,
                send.node,
                is_first_contact=not self._has_had_response,
                has_custom_transport=self._options.transport is not None,
            )
        finally:
            if not is_reusable:
                await self._close_http(http)
            elif not is_streaming:
                await self._return_to_pool(http, is_connected=is_connected)
        return response

    async def _return_to_pool(self, http: HttpT, *, is_connected: bool) -> None:
        """Keep ``http`` for the next request, or as the last choice if it has lost its connection.

        Connected clients are preferred because a node at its connection limit still serves the open connections.
        """
        now = time.monotonic()
        surplus: list[HttpT] = []
        with self._runtime.lock:
            (self._idle.append if is_connected else self._idle.appendleft)((now, http))
            idle_max = 0 if self._runtime.is_closed else IDLE_MAX
            while self._idle and (len(self._idle) > idle_max or self._idle[0][0] < now - KEEP_ALIVE_S):
                surplus.append(self._idle.popleft()[1])
        for each in surplus:
            await self._close_http(each)

    @abstractmethod
    def _new_http(self) -> HttpT:
        """Create an httpx client. It has no connections yet."""

    @abstractmethod
    async def _send(self, http: HttpT, send: SendRequest, timeout: httpx.Timeout) -> HttpResponse:
        """Send a request and read the whole response, or the first line of a stream that the request asks for.

        Raises ``TimeoutError`` or an httpx exception.
        """

    @abstractmethod
    async def _close_http(self, http: HttpT) -> None:
        """Close the connections of ``http``, also after an interrupted request."""

    @abstractmethod
    async def _close_transport(self) -> None:
        """Close the application's transport."""


class BlockingPool(HttpPool[httpx.Client]):
    """The connection pool of the blocking client. The coroutines block, and never suspend."""

    def __init__(self, runtime: Runtime, options: HttpOptions) -> None:
        super().__init__(runtime, options)
        self._interruptible = InterruptibleSockets()
        self.can_interrupt = options.transport is None

    def interrupt(self) -> None:
        self._interruptible.interrupt_all()

    def interrupt_task(self, task: threading.Thread) -> None:
        self._interruptible.interrupt_thread(task)

    def _new_http(self) -> httpx.Client:
        transport: httpx.BaseTransport
        if self._options.transport is None:
            transport = SyncTransport(self._options.tls(), self._resolver, self._interruptible)
        else:
            transport = _BorrowedTransport(self._options.transport)
        return httpx.Client(transport=transport, **self._options.client_arguments)

    async def _send(self, http: httpx.Client, send: SendRequest, timeout: httpx.Timeout) -> HttpResponse:
        deadline = time.monotonic() + send.timeouts.total_s
        request = http.build_request(send.method, send.url, content=send.body, headers=send.headers, timeout=timeout)
        request.extensions["interruptible"] = send.interruptible
        body = bytearray()
        response = http.send(request, stream=True)  # noqa: ASYNC212 - this client blocks
        if send.may_stream and is_stream(response):
            stream = BlockingLineStream(http, response, self._interruptible)
            return await _begin_stream(response, stream, deadline - time.monotonic())
        try:
            for chunk in response.iter_bytes():
                body += chunk
                # httpx limits the time between two reads, not the whole: a slow trickle would never end.
                if time.monotonic() > deadline:
                    raise TimeoutError
        finally:
            response.close()
        return HttpResponse(status=response.status_code, headers=dict(response.headers), body=bytes(body))

    async def _close_http(self, http: httpx.Client) -> None:
        http.close()  # noqa: ASYNC212 - this client blocks

    async def _close_transport(self) -> None:
        self._options.transport.close()


class AsyncPool(HttpPool[httpx.AsyncClient]):
    """The connection pool of the asyncio client."""

    def __init__(self, runtime: EventLoopRuntime, options: HttpOptions) -> None:
        super().__init__(runtime, options)
        self._spawn = runtime.spawn
        self._interruptible: dict[object, asyncio.Timeout] = {}
        """By task, the timeouts of the pending requests that ``interrupt`` aborts."""

    def interrupt(self) -> None:
        for task in self._interruptible:
            self._expire(task)

    def interrupt_task(self, task: asyncio.Task[object]) -> None:
        with suppress(RuntimeError):  # the event loop is closed
            task.get_loop().call_soon_threadsafe(self._expire, task)

    def _expire(self, task: object) -> None:
        limit = self._interruptible.get(task)
        if limit is not None and not limit.expired():
            limit.reschedule(0.0)

    def _new_http(self) -> httpx.AsyncClient:
        transport: httpx.AsyncBaseTransport
        if self._options.transport is None:
            from artemis.client.connection.async_http import AsyncTransport

            transport = AsyncTransport(self._options.tls(), self._resolver)
        else:
            transport = _BorrowedTransport(self._options.transport)
        return httpx.AsyncClient(transport=transport, **self._options.client_arguments)

    async def _send(self, http: httpx.AsyncClient, send: SendRequest, timeout: httpx.Timeout) -> HttpResponse:
        if send.may_stream:  # httpcore would apply the read timeout to every line
            timeout = httpx.Timeout(connect=timeout.connect, read=None, write=timeout.write, pool=timeout.pool)
        request = http.build_request(send.method, send.url, content=send.body, headers=send.headers, timeout=timeout)
        limit = asyncio.timeout(send.timeouts.total_s)
        task = asyncio.current_task()
        if send.interruptible:
            self._interruptible[task] = limit
        try:
            async with limit:
                response = await http.send(request, stream=send.may_stream)
                if send.may_stream:
                    if is_stream(response):
                        stream = AsyncLineStream(http, response, self._spawn)
                        return await _begin_stream(response, stream, send.timeouts.total_s)
                    await response.aread()
        finally:
            self._interruptible.pop(task, None)
        return HttpResponse(status=response.status_code, headers=dict(response.headers), body=response.content)

    async def _close_http(self, http: httpx.AsyncClient) -> None:
        """Close ``http`` in a separate task, because the current task may have been cancelled."""
        await asyncio.shield(self._spawn(http.aclose()))

    async def _close_transport(self) -> None:
        await self._options.transport.aclose()


async def _begin_stream(response: httpx.Response, stream: LineStream, timeout_s: float) -> HttpResponse:
    try:
        line = await stream.read_line(timeout_s)
    except BaseException:
        await stream.close()
        raise
    return HttpResponse(status=response.status_code, headers=dict(response.headers), body=line, rest=stream)


def _keep_httpx_record(record: logging.LogRecord) -> bool:
    """Drop httpx's INFO lines about registry requests: heartbeats would flood the application's log."""
    is_registry_request = isinstance(record.args, tuple) and any("/artemis/api/" in str(each) for each in record.args)
    return not is_registry_request or logger.isEnabledFor(logging.DEBUG)


logging.getLogger("httpx").addFilter(_keep_httpx_record)
