"""ASGI lifespans that keep the application registered for as long as its server serves.

uvicorn closes its port first and ends the lifespan last, so callers would get refused connections until
they learn that the instance is gone. The lifespan therefore intercepts SIGTERM, unregisters, and forwards the signal to
uvicorn after a drain period. This also works under Gunicorn with uvicorn workers. Other servers may stop immediately.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from types import FrameType
from typing import Any
from urllib.parse import urlsplit

from artemis.client import ArtemisError, AsyncArtemisClient, Check, Instance, InvalidInput
from artemis.client.checks import checked_checks
from artemis.client.listings import Listing, Port, SharedListing, WorkerListing
from artemis.client.serving import DRAIN_S, POLL_S, ServerOptions, server_options
from artemis.client.supervisor import Supervisor, uvicorn_server
from artemis.worker_ids import worker_instance

logger = logging.getLogger("artemis.client")

GUNICORN_STOP_S = 0.2
"""If all processes get SIGTERM at once, as from systemd, Gunicorn needs this long to stop listening and repeat it."""

SignalHandler = Callable[[int, FrameType | None], object] | int | None
Lifespan = Callable[[object], AbstractAsyncContextManager[None]]


def register(
    service_id: str,
    port: int | None = None,
    *,
    client: AsyncArtemisClient | None = None,
    drain_s: float = DRAIN_S,
    ttl_ms: int | None = None,
    checks: Sequence[Check] = (),
    **fields: Any,
) -> Lifespan:
    """Create the ``lifespan`` of a Starlette or FastAPI application, which registers its server as one instance.

    The instance is listed once ``port`` accepts connections, and stays listed while workers are replaced. On SIGTERM it
    is unregistered, and the server keeps serving for ``drain_s`` seconds. A second SIGTERM cuts this short.

    - ``port``, ``fields``: as in ``AsyncArtemisClient.local_instance``.
    - ``client``: by default ``AsyncArtemisClient.from_env()``. It is closed at shutdown, and opened again if the
      application starts again.
    - ``ttl_ms``, ``checks``: as in ``AsyncArtemisClient.register``.

    The application starts even if the registry is unreachable. Raises ``InvalidInput``.
    """
    if not isinstance(client, AsyncArtemisClient | None):
        raise InvalidInput("client", f"must be an AsyncArtemisClient, not {type(client).__name__}")
    if port is None and fields.get("url") is None:
        raise InvalidInput("port", "is required, so that callers can reach the application")
    options = server_options(drain_s, ttl_ms, checks)
    own_client = client or AsyncArtemisClient.from_env()
    instance = own_client.local_instance(service_id, port, **fields)
    own_port = _port_of(instance, port)
    if instance.ip and fields.get("ip") is None and fields.get("url") is None:
        # A server that listens only on loopback, as uvicorn does by default, must not be listed at another address.
        own_port = Port([instance.ip], own_port.number)

    return _lifespan(own_client, lambda: SharedListing(own_client, instance, options), own_port, drain_s)


def lifespan(
    client: AsyncArtemisClient,
    instance: Instance,
    *,
    port: int | None = None,
    drain_s: float = 5.0,
    ttl_ms: int | None = None,
    checks: Sequence[Check] = (),
) -> Lifespan:
    """Create a ``lifespan`` that registers one instance for each worker process. ``register`` has one for the server.

    - ``port``: the port this process listens on, if it differs from that of ``instance.url``.
    - ``drain_s``: how long the application keeps serving after SIGTERM has unregistered it. A second SIGTERM cuts this
      short.
    - ``ttl_ms``: TTL of the lease in milliseconds.
    - ``checks``: health checks of the instance.

    Each worker process registers its own instance, with ``-<pid>`` appended to ``instance_id``. A pull-out of
    ``instance`` covers all of them, also after a restart. A worker that Gunicorn or uvicorn replaces stays listed until
    its successor is, for one TTL at most. The application starts even if the registry is unreachable.

    ``client`` is closed at shutdown, and opened again if the application starts again. Raises ``InvalidInput``.
    """
    own_port = _port_of(instance, port)
    options = ServerOptions(drain_s, ttl_ms, checked_checks(checks))

    def new_listing() -> Listing:
        return WorkerListing(client, worker_instance(instance, os.getpid()), options)

    return _lifespan(client, new_listing, own_port, drain_s)


def _port_of(instance: Instance, port: int | None) -> Port:
    url = urlsplit(instance.url or "")
    if not url.hostname:
        raise InvalidInput("instance.url", f"must be the URL of the application, not {instance.url!r}")
    return Port(["127.0.0.1", "::1", url.hostname], port or url.port or (443 if url.scheme == "https" else 80))


def _lifespan(client: AsyncArtemisClient, new_listing: Callable[[], Listing], port: Port, drain_s: float) -> Lifespan:
    @asynccontextmanager
    async def run(app: object) -> AsyncIterator[None]:
        async with client:
            handler = signal.getsignal(signal.SIGTERM)
            supervisor = Supervisor.detect(handler)
            server = uvicorn_server(handler)
            listing = new_listing()
            registering = asyncio.create_task(_list_when_started(listing, port, supervisor, server))
            signals = _StopSignals(listing, registering, supervisor, drain_s)
            signals.is_stop = getattr(server, "should_exit", False)  # a signal has arrived during the import
            is_replaced = False
            try:
                with signals.installed():
                    yield
                registering.cancel()
                # The server has closed this worker's sockets, so an open port is the supervisor's or another worker's.
                may_be_replaced = supervisor is not None and not (signals.is_stop or supervisor.has_stopped_listening())
                is_replaced = may_be_replaced and await port.accepts()
            finally:  # also after an error in the application's own lifespan
                registering.cancel()
                await listing.end(is_replaced=is_replaced)

    return run


async def _list_when_started(listing: Listing, port: Port, supervisor: Supervisor | None, server: Any) -> None:
    """Register once uvicorn serves. Until then an open port is another process's, and this one may fail to bind it."""
    await listing.join(is_supervised=supervisor is not None)
    while not getattr(server, "started", True):  # noqa: ASYNC110 - uvicorn has no event for this
        await asyncio.sleep(POLL_S)
    if not getattr(server, "should_exit", False):
        await listing.run(port, supervisor)


class _StopSignals:
    """Handles SIGTERM: unregister unless the server reloads, wait for ``drain_s`` seconds, then let the worker stop."""

    def __init__(
        self, listing: Listing, registering: asyncio.Task[None], supervisor: Supervisor | None, drain_s: float
    ) -> None:
        self._listing = listing
        self._registering = registering
        self._supervisor = supervisor
        self._drain_s = drain_s
        self._settle_s = GUNICORN_STOP_S if supervisor is not None and supervisor.is_gunicorn else 0.0
        self._loop = asyncio.get_running_loop()
        self._draining: asyncio.Task[None] | None = None
        self._terminated_at: float | None = None
        self._server_handlers: dict[int, SignalHandler] = {}
        self.is_stop = False
        """A signal has shown that the whole server stops."""

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Replace the server's signal handlers. Outside the main thread Python forbids that, so nothing is replaced."""
        if threading.current_thread() is threading.main_thread():
            # SIGINT is only noted, which matters only under a supervisor.
            for number in (signal.SIGTERM, signal.SIGINT) if self._supervisor else (signal.SIGTERM,):
                if (handler := signal.getsignal(number)) is not None:
                    self._server_handlers[number] = handler
                    signal.signal(number, self._on_signal)
        try:
            yield
        finally:
            for replaced, server_handler in self._server_handlers.items():
                if signal.getsignal(replaced) == self._on_signal:
                    signal.signal(replaced, server_handler)
            if self._draining is not None:
                self._draining.cancel()

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if number == signal.SIGINT:
            self.is_stop = True
            self._forward(number)
        elif self._terminated_at is None:
            self._terminated_at = time.monotonic()
            self.is_stop = self.is_stop or self._supervisor is None or not self._supervisor.is_reloading()
            self._loop.call_soon_threadsafe(self._start_drain)
        elif time.monotonic() >= self._terminated_at + self._settle_s:
            self._forward(number)

    def _start_drain(self) -> None:
        self._draining = asyncio.create_task(self._drain())

    async def _drain(self) -> None:
        self._registering.cancel()
        if not self.is_stop and self._supervisor is not None:
            await asyncio.sleep(self._settle_s)
            self.is_stop = self.is_stop or bool(self._supervisor.has_stopped_listening())
        if self._listing.registration is not None:
            try:
                if self.is_stop:
                    await self._listing.unregister()
                await asyncio.sleep(self._drain_s)
            except ArtemisError as exc:
                logger.warning("stopping, although the instance could not be unregistered: %s", exc)
        self._forward(signal.SIGTERM)

    def _forward(self, number: int) -> None:
        handler = self._server_handlers[number]
        if callable(handler):
            handler(number, None)
        else:
            signal.signal(number, handler or signal.SIG_DFL)
            signal.raise_signal(number)
