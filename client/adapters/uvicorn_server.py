"""Everything that the adapters know about uvicorn's ``Server``.

uvicorn closes its port first and ends the lifespan last, and has no hook in between. But its main loop asks
``Server.on_tick`` ten times a second whether to shut down, so an adapter can postpone that. uvicorn's signal
handlers stay in place, which libraries such as sse-starlette depend on.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from artemis.client.adapters.serving import Address
from artemis.client.adapters.targets import AsgiGuard


class UvicornServer:
    """The uvicorn server that runs the calling code."""

    def __init__(self, server: Any) -> None:
        self._server = server
        self._application_handler: Any = None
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
        return cls(servers.pop()) if servers else None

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
        """Keep the server serving after it has been told to exit, until ``may_exit`` returns True."""
        server = self._server
        on_tick = server.on_tick

        async def tick(counter: int) -> bool:
            is_exiting = await on_tick(counter)
            # Ask even if another adapter postpones the exit, so that their drains overlap.
            if self.was_told_to_exit and not may_exit():
                return False
            if self._postponed_signals:
                self._postponed_signals.clear()
                self._application_handler(signal.SIGTERM, None)
            return bool(is_exiting)

        server.on_tick = tick

    def postpone_application_handler(self) -> None:
        """Extend ``postpone_exit`` to a SIGTERM handler that has replaced uvicorn's, and may end the process itself."""
        handler = signal.getsignal(signal.SIGTERM)
        owner = getattr(handler, "__self__", None)
        # Before version 0.29, uvicorn receives its signals through the event loop.
        is_of_loop = owner is asyncio.get_running_loop() or getattr(handler, "__module__", "") == "asyncio.unix_events"
        if callable(handler) and owner is not self._server and not is_of_loop:
            self._application_handler = handler
            signal.signal(signal.SIGTERM, self._postpone_signal)

    def _postpone_signal(self, number: int, frame: object) -> None:
        self._postponed_signals.append(number)

    def restore_application_handler(self) -> None:
        if signal.getsignal(signal.SIGTERM) == self._postpone_signal:
            signal.signal(signal.SIGTERM, self._application_handler)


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
