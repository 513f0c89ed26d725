"""Everything that the adapters know about uvicorn's ``Server``.

uvicorn closes its port first and ends the lifespan last, and has no hook in between. But its main loop asks
``Server.on_tick`` ten times a second whether to shut down, so an adapter can postpone that. The handler of
SIGTERM is postponed too, because libraries such as sse-starlette end their responses as soon as it has run.
"""

from __future__ import annotations

import asyncio
import re
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from types import MethodType
from typing import Any

from artemis.client.adapters.server_internals import (
    UVICORN_SERVER,
    calling_frames,
    has_internals,
    is_called_by,
    warn_unsupported,
)
from artemis.client.adapters.serving import Address
from artemis.client.adapters.targets import AsgiGuard

RECORDS_SIGNALS = (0, 29)
"""The first version of uvicorn that records the signals it has received."""

NO_GUARD = "calls that were meant for another service are not refused"
_NO_DRAIN = "this process exits on SIGTERM without a drain"
_NO_SERVER = f"{_NO_DRAIN}, and a lifespan only registers: it neither refuses misdirected calls nor detects reloads"


class UvicornServer:
    """The uvicorn server that runs the calling code."""

    def __init__(self, server: Any) -> None:
        self._server = server
        self._on_tick: Any = None  # uvicorn's own method, once ``_tick`` has replaced it
        self._conditions: list[Callable[[], bool]] = []  # each adapter's ``may_exit``; cleared when the exit begins
        self._handler: Any = None  # the original SIGTERM handler: uvicorn's or the application's
        self._postponed_signals: list[int] = []

    @classmethod
    def find(cls) -> UvicornServer | None:
        """Return the server, or None if it is not uvicorn or is a version that the adapters cannot use."""
        server = _calling_server()
        if server is None or not has_internals(server, UVICORN_SERVER, "started", "should_exit", otherwise=_NO_SERVER):
            return None
        # If another adapter has already patched this server, share its wrapper.
        shared = getattr(getattr(server, "on_tick", None), "__self__", None)
        return shared if isinstance(shared, cls) else cls(server)

    @property
    def version(self) -> tuple[int, ...]:
        """The version of uvicorn. A release without ``__version__`` counts as newer than all known ones."""
        text = getattr(sys.modules["uvicorn"], "__version__", str(sys.maxsize))
        return tuple(map(int, re.findall(r"\d+", text)))

    @property
    def has_started(self) -> bool:
        return bool(self._server.started)

    @property
    def was_told_to_exit(self) -> bool:
        """Whether a signal or the application has stopped the server. False if it has reached its request limit."""
        return bool(self._server.should_exit or self._postponed_signals)

    @property
    def signals(self) -> Sequence[int]:
        """The stop signals that the server has received. Versions before 0.29 do not record them."""
        return [*getattr(self._server, "_captured_signals", ()), *self._postponed_signals]

    def listeners(self) -> list[Address] | None:
        """Return the addresses that the started server listens on, or None if uvicorn does not expose them."""
        lost = "its sockets cannot be told from others of this process, and only on Linux are misdirected calls refused"
        if not has_internals(self._server, UVICORN_SERVER, "servers", otherwise=lost):
            return None
        return [each.getsockname() for listener in self._server.servers for each in listener.sockets or ()]

    def guard_application(self) -> None:
        """On all later connections, refuse calls that were meant for another service."""
        if has_internals(self._server, UVICORN_SERVER, "config", otherwise=NO_GUARD):
            guard_loaded_application(self._server.config)

    def postpone_exit(self, may_exit: Callable[[], bool]) -> None:
        """Keep the server serving, and its application unaware of SIGTERM, until ``may_exit`` returns True."""
        if not has_internals(self._server, UVICORN_SERVER, "on_tick", otherwise=_NO_DRAIN):
            return
        if self.version >= RECORDS_SIGNALS:
            has_internals(self._server, UVICORN_SERVER, "_captured_signals", otherwise="SIGINT does not skip the drain")
        self._conditions.append(may_exit)
        if self._server.on_tick == self._tick:
            return
        self._on_tick = self._server.on_tick
        self._server.on_tick = self._tick
        handler = self._handler = signal.getsignal(signal.SIGTERM)
        owner = getattr(handler, "__self__", None)
        # Before version 0.29, uvicorn receives its signals through the event loop.
        is_of_loop = owner is asyncio.get_running_loop() or getattr(handler, "__module__", "") == "asyncio.unix_events"
        if callable(handler) and not is_of_loop:
            # Bound to the server like uvicorn's own handler, because that is how sse-starlette finds the server.
            signal.signal(signal.SIGTERM, MethodType(self._on_signal, self._server))

    def _on_signal(self, _server: object, number: int, frame: object) -> None:
        if self._conditions:
            self._postponed_signals.append(number)
        else:
            self._handler(number, frame)

    async def _tick(self, *arguments: Any, **options: Any) -> bool:
        is_exiting = await self._on_tick(*arguments, **options)
        # Ask every adapter, so that their drains overlap.
        if self.was_told_to_exit and False in [may_exit() for may_exit in self._conditions]:
            return False
        if is_exiting or self._postponed_signals:
            self._conditions.clear()
        if self._postponed_signals:
            self._postponed_signals.clear()
            self._handler(signal.SIGTERM, None)
        return bool(is_exiting)


def guard_loaded_application(config: Any) -> None:
    """Wrap the application of a ``uvicorn.Config``, after uvicorn has resolved its factory and its interface."""
    if not has_internals(config, "uvicorn's Config", "loaded_app", otherwise=NO_GUARD):
        return
    if not isinstance(config.loaded_app, AsgiGuard):
        config.loaded_app = AsgiGuard(config.loaded_app)


def _calling_server() -> Any:
    """Return the ``uvicorn.Server`` that runs the caller, or None. ASGI does not expose it, so this inspects frames."""
    server_type = getattr(sys.modules.get("uvicorn.server") or sys.modules.get("uvicorn"), "Server", None)
    servers = set()
    callers = []
    if isinstance(server_type, type):
        callers = [frame.f_locals.get("self") for frame in calling_frames()]
        servers = {each for each in (*callers, *_objects_in_tasks()) if isinstance(each, server_type)}
    if len(servers) == 1:
        return servers.pop()
    # Of several servers on one event loop, choose the one whose lifespan is on the call stack.
    lifespans = {id(each.lifespan): each for each in servers if hasattr(each, "lifespan")}
    if not lifespans and is_called_by("uvicorn"):
        warn_unsupported(f"{UVICORN_SERVER} cannot be found", _NO_SERVER)
    return next((lifespans[id(each)] for each in callers if id(each) in lifespans), None)


def _objects_in_tasks() -> Iterator[object]:
    """Yield the ``self`` of each method that a task of this event loop is suspended in."""
    for task in asyncio.all_tasks():
        coroutine: Any = task.get_coro()
        while (frame := getattr(coroutine, "cr_frame", None)) is not None:
            yield frame.f_locals.get("self")
            coroutine = getattr(coroutine, "cr_await", None)
