"""Everything that the adapters know about uvicorn's ``Server``.

uvicorn closes its port first and ends the lifespan last, and has no hook in between. But its main loop asks
``Server.on_tick`` ten times a second whether to shut down, so an adapter can postpone that. The handler of
SIGTERM is postponed too, because libraries such as sse-starlette end their responses as soon as it has run.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from types import MethodType
from typing import Any

from artemis.client.adapters.serving import Address
from artemis.client.adapters.targets import AsgiGuard


class UvicornServer:
    """The uvicorn server that runs the calling code."""

    def __init__(self, server: Any) -> None:
        self._server = server
        self._on_tick = server.on_tick
        self._conditions: list[Callable[[], bool]] = []  # one for each adapter, until the server may exit
        self._handler: Any = None  # of SIGTERM: uvicorn's or the application's
        self._postponed_signals: list[int] = []

    @classmethod
    def find(cls) -> UvicornServer | None:
        """Return the server, or None under any other. ASGI has no way to ask, so this inspects the running tasks."""
        module = sys.modules.get("uvicorn.server")
        if module is None:
            return None
        callers = list(_objects_on_stack())
        servers = {each for each in (*callers, *_objects_in_tasks()) if isinstance(each, module.Server)}
        if len(servers) > 1:  # they share the event loop
            servers = {each for each in servers if id(getattr(each, "lifespan", each)) in map(id, callers)}
        if not servers:
            return None
        server = servers.pop()
        shared = getattr(server.on_tick, "__self__", None)  # that of another adapter in this server
        return shared if isinstance(shared, cls) else cls(server)

    @property
    def version(self) -> tuple[int, ...]:
        return tuple(map(int, re.findall(r"\d+", sys.modules["uvicorn"].__version__)))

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

    def listeners(self) -> list[Address]:
        """Return the addresses that the server listens on, once it has started."""
        return [each.getsockname() for listener in self._server.servers for each in listener.sockets or ()]

    def guard_application(self) -> None:
        """Refuse misdirected calls on all later connections."""
        guard_loaded_application(self._server.config)

    def postpone_exit(self, may_exit: Callable[[], bool]) -> None:
        """Keep the server serving, and its application unaware of SIGTERM, until ``may_exit`` returns True."""
        self._conditions.append(may_exit)
        if self._server.on_tick == self._tick:
            return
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

    async def _tick(self, counter: int) -> bool:
        is_exiting = await self._on_tick(counter)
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
    if not isinstance(config.loaded_app, AsgiGuard):
        config.loaded_app = AsgiGuard(config.loaded_app)


def _objects_on_stack() -> Iterator[object]:
    """Yield the ``self`` of each method that has led to this call."""
    frame = inspect.currentframe()
    while frame is not None:
        yield frame.f_locals.get("self")
        frame = frame.f_back


def _objects_in_tasks() -> Iterator[object]:
    """Yield the ``self`` of each method that a task of this event loop is suspended in."""
    for task in asyncio.all_tasks():
        coroutine: Any = task.get_coro()
        while (frame := getattr(coroutine, "cr_frame", None)) is not None:
            yield frame.f_locals.get("self")
            coroutine = getattr(coroutine, "cr_await", None)
