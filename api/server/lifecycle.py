"""The lifecycle of one node in one event loop: start the node, serve HTTP, stop.

::

    starting ──node up──> serving ──signal──> draining ──requests done or time up──> closed, 0
        │                    └──────fatal──────────────────────────────────────────> 70
        ├──signal──> closed, 0
        └──start failed──> StartError

SIGHUP stops a node in a terminal, because it means that the terminal was closed. From a supervisor it means a reload.

Node and application are parameters, so that tests can replace them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Generic, NamedTuple, Protocol, TypeVar

import uvicorn
from starlette.types import ASGIApp

from artemis.api.load.grid import periodic_delay
from artemis.api.load.limits import ResourceLimits
from artemis.api.load.meter import StallMonitor
from artemis.api.server.acceptor import KERNEL_BACKLOG, Acceptor
from artemis.api.server.config import NodeApplication, ServerConfig
from artemis.api.server.connection_limiter import ConnectionLimiter
from artemis.api.server.header_cache import ParsedHeaderCache
from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.server.plain_http import PlainHttpLog
from artemis.api.server.request_age import RequestAgeTracker
from artemis.api.server.slow_clients import SlowClientMonitor
from artemis.api.server.socket_protocol import MESSAGE_BYTES_MAX, PING_S, PONG_S, SocketProtocol
from artemis.consensus.status import REMOVED
from artemis.consensus.tls.certificates import Certificates
from artemis.consensus.tls.connection import TlsConnection
from artemis.errors import ArtemisError

logger = logging.getLogger(__name__)

EXIT_CLEAN = 0
EXIT_START = 1
EXIT_USAGE = 2
EXIT_REMOVED = 3
"""The node was removed from its cluster. A restart does not help."""
EXIT_FATAL = 70
"""EX_SOFTWARE of sysexits.h: the node stopped itself."""


class StartError(Exception):
    """The node cannot start; the message is for the operator."""


class RunningNode(Protocol):
    """A node that can be stopped."""

    async def close(self) -> None: ...


N = TypeVar("N", bound=RunningNode)


class ListeningSocket(NamedTuple):
    """A bound socket for clients."""

    socket: socket.socket
    certificates: Certificates | None = None
    """None: without TLS."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts(Generic[N]):
    """Everything that ``serve`` needs to run a node."""

    listeners: Sequence[ListeningSocket]
    start_node: Callable[[Callable[[str], None]], Awaitable[N]]
    """Starts the node. It receives ``on_fatal(reason)``, to call when the node can no longer be trusted."""
    make_app: Callable[[N], ASGIApp]
    on_stall: Callable[[float], None]
    """Called with the seconds of each stall of the event loop."""
    connections_max: int
    keep_alive_s: int
    shutdown_timeout_s: int
    on_lag: Callable[[float, float], None]
    """Called with the delay of the event loop in seconds, and the part of it spent working."""
    in_terminal: bool
    """The log goes to a terminal. SIGHUP then means that the terminal was closed."""
    reload: Callable[[], None]
    """Called on SIGHUP unless ``in_terminal``."""
    report: Callable[[N], Coroutine[None, None, None]]
    """Runs while clients can connect, and is cancelled when the node begins to stop."""
    stopping: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the node begins to stop. Setting it stops the node as a signal does."""
    drain: Callable[[], Awaitable[None]] | None = None
    """Runs before the node closes, for example to wait until the worker processes have completed their requests.

    Raises the ``StartError`` of a worker.
    """
    on_wake: Callable[[N, Callable[[], None]], None] | None = None
    """Registers a callback that the node runs whenever it wakes the event loop.

    The stall monitor uses this to measure without a wakeup of its own.
    """
    backlog_empty_at: Callable[[], float] | None = None
    """Returns when the backlog of inherited listening sockets was last empty, on ``request_age.CLOCK``."""


class _Server(uvicorn.Server):
    """uvicorn without signal handling: the node must be closed after the last request, and only once."""

    def __init__(self, config: ServerConfig, parts: Parts[N], asked_to_stop: asyncio.Event) -> None:
        super().__init__(config)
        self._config = config
        self._acceptors: list[Acceptor] = []
        self._listeners = parts.listeners
        self._backlog_empty_at = parts.backlog_empty_at
        self._asked_to_stop = asked_to_stop
        self._plain_http = PlainHttpLog()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup([])
        if self._backlog_empty_at is not None:
            self._config.age_tracker.rewind(self._backlog_empty_at())
        for listener in self._listeners:
            connect = partial(self._connect, listener.certificates)
            self._acceptors.append(
                Acceptor(listener.socket, self._config, connect, tls=listener.certificates is not None)
            )

    def _connect(self, certificates: Certificates | None, made_after: float) -> asyncio.Protocol:
        http = HttpProtocol(config=self.config, server_state=self.server_state, app_state=self.lifespan.state)
        if certificates is None:
            http.made_after = made_after  # with TLS, a client cannot send its request before the handshake
            return http

        return TlsConnection(
            certificates.current.server,
            http,
            certificates.client_failed,
            later=http.queue_handshake,
            on_plain_http=self._plain_http.refuse,
        )

    async def main_loop(self) -> None:
        """Refresh the ``Date`` header until the node stops. uvicorn's own loop wakes ten times per second."""
        while not self._asked_to_stop.is_set():
            await self.on_tick(0)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._asked_to_stop.wait(), periodic_delay(1.0))

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        if self._config.node_app is not None:
            self._config.node_app.drain()
        self._stop_accepting()
        for acceptor in self._acceptors:
            # Let accepted connections finish opening. Otherwise uvicorn would wait for them without closing them.
            await acceptor.wait_opened()
        await super().shutdown(sockets)
        await asyncio.sleep(0)  # lets the cancelled requests respond
        self.abort()

    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None, None, None]:
        yield

    def abort(self) -> None:
        """Close the listeners and abort all connections, also those with open requests."""
        self.force_exit = True
        self._stop_accepting()
        for connection in list(self.server_state.connections):
            connection.transport.abort()

    def _stop_accepting(self) -> None:
        for acceptor in self._acceptors:
            acceptor.close()


class _Stop:
    """The reason to stop. The first SIGTERM or SIGINT stops the node, the second one kills the process."""

    def __init__(self, asked: asyncio.Event, *, in_terminal: bool, reload: Callable[[], None]) -> None:
        self.asked = asked
        self.fatal: str | None = None
        self._in_terminal = in_terminal
        self._reload = reload
        self._loop = asyncio.get_running_loop()

    @property
    def exit_code(self) -> int:
        if self.fatal is None:
            return EXIT_CLEAN
        return EXIT_REMOVED if self.fatal == REMOVED else EXIT_FATAL

    def on_signal(self, number: signal.Signals) -> None:
        if self.asked.is_set():
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
            # Process 1 of a container survives this: for it, the kernel ignores signals without a handler.
            os._exit(128 + number)
        logger.info("stopping on %s", number.name)
        self.asked.set()

    def on_hangup(self) -> None:
        if self.asked.is_set():
            return  # a closing terminal sends SIGHUP twice, and that must not cut the shutdown short
        if self._in_terminal:
            self.on_signal(signal.SIGHUP)
        else:
            self._reload()

    def on_fatal(self, reason: str) -> None:
        self._loop.call_soon_threadsafe(self._set_fatal, reason)

    def _set_fatal(self, reason: str) -> None:
        if self.fatal is None:
            self.fatal = reason
            logger.critical("the node stops itself: %s", reason)
        self.asked.set()


async def serve(parts: Parts[N]) -> int:
    """Run until a signal or a fatal error. Returns the exit code. Raises ``StartError``."""
    loop = asyncio.get_running_loop()
    stop = _Stop(parts.stopping, in_terminal=parts.in_terminal, reload=parts.reload)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.on_signal, number)
    # Not add_signal_handler: removing such a handler restores the default action, which would kill the process.
    previous_hangup = signal.signal(signal.SIGHUP, lambda *_: loop.call_soon_threadsafe(stop.on_hangup))
    signal.siginterrupt(signal.SIGHUP, False)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})  # delivers a SIGHUP that arrived during startup
    age_tracker = RequestAgeTracker()
    resources: ResourceLimits | None = None

    def on_lag(late_s: float, worked_s: float) -> None:
        age_tracker.tick(loop.call_soon)
        parts.on_lag(late_s, worked_s)
        if resources is not None:
            resources.pressure.on_lag(late_s, worked_s)
            resources.queue.cpu_share.on_lag(late_s, worked_s)

    stalls = StallMonitor(parts.on_stall, on_lag=on_lag)
    stalls.start(loop)
    try:
        node = await _start(parts, stop)
        if node is None:
            return stop.exit_code
        if parts.on_wake is not None:
            parts.on_wake(node, stalls.measure_early)
        try:
            app = parts.make_app(node)
            resources = app.resources if isinstance(app, NodeApplication) else None
            await _serve_http(parts, node, app, age_tracker, stop)
        finally:
            if stop.fatal is None:
                await node.close()
        # After a fatal error the state in memory may be half changed, so nothing of it is saved.
        return stop.exit_code
    finally:
        for listener in parts.listeners:
            listener.socket.close()
        stalls.stop()
        signal.signal(signal.SIGHUP, previous_hangup)
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)


async def _start(parts: Parts[N], stop: _Stop) -> N | None:
    """The running node, or None if a stop was asked for while it started."""
    starting = asyncio.ensure_future(parts.start_node(stop.on_fatal))
    asked = asyncio.ensure_future(stop.asked.wait())
    await asyncio.wait({starting, asked}, return_when=asyncio.FIRST_COMPLETED)
    asked.cancel()
    if not starting.done():
        starting.cancel()
    try:
        return await starting
    except asyncio.CancelledError:
        if not stop.asked.is_set():
            raise
        return None
    except ArtemisError as exc:
        raise StartError(exc.message) from exc
    except OSError as exc:
        where = f"{exc.filename}: " if exc.filename is not None else ""
        raise StartError(f"{where}{exc.strerror or exc}") from exc


async def _serve_http(parts: Parts[N], node: N, app: ASGIApp, age_tracker: RequestAgeTracker, stop: _Stop) -> None:
    try:
        # Two processes can bind one address as long as neither listens, so the second one fails here. uvloop would pass
        # a failed listen to its exception handler and continue.
        for listener in parts.listeners:
            listener.socket.listen(KERNEL_BACKLOG)
    except OSError as exc:
        raise StartError(f"cannot listen for clients: {exc.strerror}") from exc
    config = uvicorn_config(
        app,
        connections_max=parts.connections_max,
        keep_alive_s=parts.keep_alive_s,
        shutdown_timeout_s=parts.shutdown_timeout_s,
        age_tracker=age_tracker,
        clock=time.perf_counter,
        worked=time.thread_time,
    )
    server = _Server(config, parts, stop.asked)
    slow = SlowClientMonitor(lambda: server.server_state.connections)
    slow.start(asyncio.get_running_loop())
    serving = asyncio.ensure_future(server.serve([listener.socket for listener in parts.listeners]))
    reporting = asyncio.ensure_future(parts.report(node))
    asked = asyncio.ensure_future(stop.asked.wait())
    await asyncio.wait({serving, asked}, return_when=asyncio.FIRST_COMPLETED)
    asked.cancel()
    reporting.cancel()
    slow.stop()
    if stop.exit_code == EXIT_FATAL:
        server.abort()
    elif parts.drain is not None:
        await parts.drain()
    await serving


def uvicorn_config(
    app: ASGIApp,
    *,
    connections_max: int,
    keep_alive_s: int,
    shutdown_timeout_s: int,
    age_tracker: RequestAgeTracker | None = None,
    clock: Callable[[], float] = lambda: 0.0,
    worked: Callable[[], float] = lambda: 0.0,
) -> ServerConfig:
    """The uvicorn configuration of every node. The simulator uses it too.

    ``clock`` and ``worked``: see ``WorkQueue``.
    """
    config = ServerConfig(
        app,
        loop="none",
        http=HttpProtocol,
        ws=SocketProtocol,
        ws_max_size=MESSAGE_BYTES_MAX,
        ws_ping_interval=PING_S,
        ws_ping_timeout=PONG_S,
        # A compression window takes more memory than the rest of a socket, and frames could not be shared.
        ws_per_message_deflate=False,
        lifespan="off",
        interface="asgi3",
        log_config=None,
        access_log=False,
        proxy_headers=False,
        server_header=False,
        backlog=KERNEL_BACKLOG,
        timeout_keep_alive=keep_alive_s,
        timeout_graceful_shutdown=shutdown_timeout_s,
    )
    config.age_tracker = age_tracker or RequestAgeTracker()
    config.node_app = app if isinstance(app, NodeApplication) else None
    resources = ResourceLimits() if config.node_app is None else config.node_app.resources
    config.limiter = ConnectionLimiter(resources, connections_max)
    config.resources = resources
    resources.queue.clock = clock
    resources.queue.worked = worked
    config.header_cache = ParsedHeaderCache()
    return config
