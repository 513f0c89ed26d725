"""The blocking client: the shared operations with blocking IO, and one daemon thread for heartbeats."""

from __future__ import annotations

import asyncio
import inspect
import os
import threading
import time
import warnings
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

import httpx

from artemis.client.actions import Answer, Send
from artemis.client.aio import AsyncRegistration
from artemis.client.exits import close_at_exit
from artemis.client.flag import Flag
from artemis.client.following import FollowingClient
from artemis.client.keeping import CLOSE_STEP_S
from artemis.client.operations import Operations
from artemis.client.registrations import RegistrationView
from artemis.client.sockets import BlockingTransport, Polls

P = ParamSpec("P")
T = TypeVar("T")

_of_parents: list[object] = []
"""Connections that a forked child inherited. They stay open: closing a TLS connection may write to the parent's
socket."""


def finish(work: Awaitable[T]) -> T:
    """Run a coroutine that never suspends, and return its result. Blocking IO never suspends one."""
    try:
        next(work.__await__())
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a coroutine of the blocking client was suspended")


def blocking(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    """Turn a coroutine method into a blocking one with the same parameters and docstring."""

    @wraps(method)
    def call(self: Any, /, *arguments: P.args, **options: P.kwargs) -> T:
        return finish(method(self, *arguments, **options))

    return call


def iterating(method: Callable[Concatenate[Any, P], AsyncIterator[T]]) -> Callable[Concatenate[Any, P], Iterator[T]]:
    """Turn a method that returns an asynchronous iterator into one that returns a blocking iterator."""

    def each(events: AsyncIterator[T]) -> Iterator[T]:
        while True:
            try:
                event = finish(anext(events))
            except StopAsyncIteration:
                return
            yield event

    @wraps(method)
    def call(self: Any, /, *arguments: P.args, **options: P.kwargs) -> Iterator[T]:
        return each(method(self, *arguments, **options))

    returned = str(inspect.signature(method).return_annotation).removeprefix("Async")
    vars(call)["__signature__"] = inspect.signature(method).replace(return_annotation=returned)
    return call


def _in_background(name: str, work: Callable[[], Awaitable[None]]) -> threading.Thread:
    thread = threading.Thread(target=lambda: finish(work()), name=f"artemis-client-{name}", daemon=True)
    thread.start()
    return thread


class Registration(RegistrationView):
    """A registration of an ``ArtemisClient``."""

    unregister = blocking(AsyncRegistration.unregister)
    wait = blocking(AsyncRegistration.wait)


class _Lent(httpx.BaseTransport):
    """The transport of the client's owner. Closing an httpx client does not close it."""

    def __init__(self, transport: httpx.BaseTransport) -> None:
        self.handle_request = transport.handle_request  # type: ignore[method-assign]


class ArtemisClient(FollowingClient[httpx.Client, httpx.BaseTransport, Registration]):
    """A blocking client for one cluster. Threads may share it.

    It also works in a forked child, with its own connections; the registrations stay with the parent. A custom
    ``transport`` would be shared with the parent, so create a new client in that case.

    At the end of the program it is closed if that was forgotten, with a ``ResourceWarning``.
    """

    _event_type = Flag
    _registration_type = Registration
    _thread: threading.Thread | None
    _feeder: threading.Thread | None

    register = blocking(Operations[httpx.Client, httpx.BaseTransport, Registration].register)
    register_all = blocking(Operations[httpx.Client, httpx.BaseTransport, Registration].register_all)
    lookup = blocking(Operations.lookup)
    services = blocking(Operations.services)
    watch = iterating(Operations.watch)
    follow = blocking(Operations.follow)
    members = blocking(Operations.members)
    pull_out = blocking(Operations.pull_out)
    bring_back = blocking(Operations.bring_back)
    history = blocking(Operations.history)
    why = blocking(Operations.why)
    request = blocking(Operations.request)
    close = blocking(Operations.close)

    def __enter__(self) -> ArtemisClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __del__(self) -> None:
        if not self._closed and os.getpid() == self._pid:
            warnings.warn("an ArtemisClient was not closed", ResourceWarning, stacklevel=2, source=self)
            self.close()

    def _start_in_this_process(self) -> None:
        super()._start_in_this_process()
        self._thread = self._feeder = None
        self._polls = Polls()
        close_at_exit(self)

    def _check_home(self) -> None:
        """In a forked child begin anew, with a new lock and new connections. A thread that does not exist here may hold
        the old lock, and answers on the old sockets may reach either process."""
        if os.getpid() != self._pid:
            _of_parents.append(self._idle)
            self._core.forget_leases()
            self._start_in_this_process()

    def _new_http(self) -> httpx.Client:
        own = self._transport
        transport = _Lent(own) if own else BlockingTransport(self._tls, self._names, self._polls)
        return httpx.Client(transport=transport, **self._http_options)

    async def _send(self, http: httpx.Client, send: Send, timeout: httpx.Timeout) -> Answer:
        deadline = time.monotonic() + send.timeouts.total_s
        request = http.build_request(send.method, send.url, content=send.body, headers=send.headers, timeout=timeout)
        request.extensions["interruptible"] = send.interruptible
        body = bytearray()
        response = http.send(request, stream=True)  # noqa: ASYNC212 - this client blocks
        try:
            for chunk in response.iter_bytes():
                body += chunk
                # httpx limits the time between two reads, not the whole: a slow trickle would never end.
                if time.monotonic() > deadline:
                    raise TimeoutError
        finally:
            response.close()
        return Answer(status=response.status_code, headers=dict(response.headers), body=bytes(body))

    async def _close_http(self, http: httpx.Client) -> None:
        http.close()  # noqa: ASYNC212 - this client blocks

    def _end_polls(self) -> None:
        self._polls.end()

    async def _close_transport(self) -> None:
        if self._transport is not None:
            self._transport.close()
        elif self._feeder is not None and self._feeder is not threading.current_thread():
            self._feeder.join(CLOSE_STEP_S)

    async def _wait_for(self, event: Flag, timeout_s: float | None) -> None:
        event.wait(timeout_s)

    def _start_heartbeats(self) -> None:
        if self._thread is None or not self._thread.is_alive():
            self._thread = _in_background("heartbeats", self._keep_leases)

    async def _end_heartbeats(self, timeout_s: float) -> None:
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(timeout_s)

    def _feed_runs(self) -> bool:
        return self._feeder is not None and self._feeder.is_alive()

    def _start_feed(self, feed: object) -> None:
        self._feeder = _in_background("feed", lambda: self._keep_tables(feed))

    async def _use_files(self, work: Callable[[], None]) -> None:
        work()

    async def _finish_callback(self, result: Awaitable[object]) -> None:
        async def wait() -> None:
            await result

        asyncio.run(wait())

    def _must_end(self, exc: BaseException) -> bool:
        """Never: exceptions from outside reach the main thread only."""
        return False
