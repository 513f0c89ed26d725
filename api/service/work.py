"""Bounds the long work of a request in time and memory.

All long work yields to the event loop through ``pause``, usually by way of ``slicing``. ``pause`` aborts a read whose
deadline has passed or whose client has left. Work that accumulates a response reports the bytes with ``hold``, so that
they count towards the setting ``held_bytes_max``.

Both functions find the current request in a context variable, so the service layer needs no extra argument. Without a
request, as in a background job, ``pause`` only yields and ``hold`` does nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol, TypeVar

T = TypeVar("T")

POLL_S = 0.5
"""How often a request that waits for another task or a thread checks whether it has to stop."""
WAIT_S_MIN = 1.0
"""A longer interval between two calls of ``pause`` counts as waiting, as in a long poll, and restarts the deadline."""
HALF_CLOSED_S = 1.0
"""How long work continues for a client that has closed its sending side. Such a client has nearly always disconnected,
but TCP cannot distinguish it from a client that still waits for its response."""
HOLD_STEP_BYTES = 64 * 1024
"""Memory is reserved in steps of this size, and the first step is free. So ordinary requests cost no accounting."""


class Connection(Protocol):
    """The client's connection, as far as long work needs to know it."""

    loop: asyncio.AbstractEventLoop
    stream_source: bytes | None
    """See ``hold_source``."""

    @property
    def is_closed(self) -> bool: ...

    @property
    def is_half_closed(self) -> bool: ...

    def reserve(self, size: int) -> None:
        """Set the memory that the current request uses to ``size`` bytes. Raises ``LimitReached``."""

    def abort(self) -> None: ...


class WorkStopped(Exception):
    """The work of a read was abandoned. HTTP clients get 503."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message


class RequestWork:
    """The limits of one request, from its creation until ``close``. They apply to the task that creates it."""

    # Defaults in the class, because nearly all requests end without changing them.
    _began = _resumed = -float("inf")
    _used = _reserved = 0
    _used_before_stream: int | None = None
    _has_source = False
    waited_ms = 0
    """How long a read has already waited for a barrier before its handler began."""

    def __init__(self, connection: Connection | None, timeout_s: float | None) -> None:
        """``timeout_s``: None for a write, which must run to its end to report its outcome."""
        self._connection = connection
        self._timeout_s = timeout_s
        # Remember the task: child tasks inherit the context variable, but may serve other requests too, so the limits
        # must not apply to them. Passing the loop saves a system call, 5% of the cost of a lookup.
        self._task = asyncio.current_task(None if connection is None else connection.loop)
        self._token = _current.set(self)

    def close(self) -> None:
        """Release the memory of the request, and end its limits. Idempotent."""
        if _current.get() is self:
            _current.reset(self._token)
        self._task = None
        if self._reserved:
            self._set_used(0)
        if self._has_source:
            self.set_source(None)

    def set_source(self, body: bytes | None) -> None:
        self._has_source = body is not None
        if self._connection is not None:
            self._connection.stream_source = body

    def hold(self, size: int, *, is_input: bool) -> None:
        """Add ``size`` bytes to the memory that the request uses. Raises ``LimitReached``."""
        if is_input or self._timeout_s is not None:
            self._set_used(self._used + size)

    def note_progress(self) -> None:
        """Restart the deadline of a stream, and release the memory of the pieces that have been sent."""
        self._began = asyncio.get_running_loop().time()
        if self._used_before_stream is None:
            self._used_before_stream = self._used
        self._set_used(self._used_before_stream)

    def _set_used(self, size: int) -> None:
        self._used = size
        reserved = size - size % HOLD_STEP_BYTES
        if reserved != self._reserved and self._connection is not None:
            self._connection.reserve(reserved)
            self._reserved = reserved

    async def pause(self, until: asyncio.Future[Any] | None) -> None:
        """Yield to the event loop once, or wait a moment for ``until``. Raises ``WorkStopped``."""
        clock = asyncio.get_running_loop().time
        if clock() - self._resumed > WAIT_S_MIN:
            self._began = clock()
        await (asyncio.sleep(0) if until is None else asyncio.wait([until], timeout=POLL_S))
        self._resumed = clock()
        if self._timeout_s is None:
            return
        elapsed_s, connection = self._resumed - self._began, self._connection
        if connection is not None and (
            connection.is_closed or (connection.is_half_closed and elapsed_s > HALF_CLOSED_S)
        ):
            raise WorkStopped("the client closed its side of the connection before the response was ready")
        if elapsed_s > self._timeout_s:
            raise WorkStopped(f"the response was not ready within {self._timeout_s:g} s; see request_timeout_ms_max")


_current: ContextVar[RequestWork | None] = ContextVar("work", default=None)


def _current_work() -> RequestWork | None:
    work = _current.get()
    return work if work is not None and work._task is asyncio.current_task() else None


def take_waited_ms() -> int:
    """Return ``RequestWork.waited_ms`` of the current request, once. It counts against the read's timeout."""
    work = _current.get()
    if work is None or not work.waited_ms or work is not _current_work():
        return 0
    waited_ms = work.waited_ms
    work.waited_ms = 0
    return waited_ms


async def pause() -> None:
    """Let other work run. Raises ``WorkStopped`` if the current request is a read that has to end."""
    work = _current_work()
    await (asyncio.sleep(0) if work is None else work.pause(None))


async def wait_for(future: asyncio.Future[T]) -> T:
    """Wait for work in another task or a thread, and raise ``WorkStopped`` as ``pause`` does. Never cancels it."""
    work = _current_work()
    while work is not None and not future.done():
        await work.pause(future)
    return await asyncio.shield(future)


def hold(size: int, *, is_input: bool = False) -> None:
    """Count ``size`` more bytes for the current request until its response is sent. Raises ``LimitReached``.

    For a write request, only bytes marked ``is_input`` count, because a write must not be refused after it has been
    proposed.
    """
    work = _current_work()
    if work is not None:
        work.hold(size, is_input=is_input)


def hold_source(body: bytes) -> None:
    """Record that the response of the current request is streamed from a cached ``body``, which it keeps in memory.

    While the client is slow, the body counts towards the memory limit, once for all its readers.
    """
    work = _current_work()
    if work is not None:
        work.set_source(body)


@contextmanager
def memory_scope() -> Iterator[None]:
    """Release at the end of the block the memory that the current request has counted within it."""
    work = _current_work()
    before = 0 if work is None else work._used
    yield
    if work is not None:
        work._set_used(before)


def note_progress() -> None:
    """Record that the client has received more of a streamed response, which restarts the request's deadline."""
    work = _current_work()
    if work is not None:
        work.note_progress()


async def with_deadline(coroutine: Coroutine[Any, Any, T], timeout_s: float) -> T:
    """Run work that several requests share under a deadline of its own. Raises ``WorkStopped``."""
    work = RequestWork(None, timeout_s)
    try:
        return await coroutine
    finally:
        work.close()
