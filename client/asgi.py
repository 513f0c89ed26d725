"""ASGI lifespans that keep the application registered for as long as its server serves.

Under uvicorn, also as a worker of Gunicorn, they drain the server before it stops, and refuse calls that were meant for
another service. Under any other server they only register; ``artemis run`` can drain such servers.
"""

from __future__ import annotations

import logging
import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any
from urllib.parse import urlsplit

from artemis.catalog.worker_ids import worker_instance
from artemis.client import AsyncArtemisClient, Check, Instance, InvalidInput
from artemis.client.adapters.lifespans import ApplicationRun
from artemis.client.adapters.listings import Listing, SharedListing, WorkerListing
from artemis.client.adapters.ports import Port
from artemis.client.adapters.serving import DRAIN_S, ServerOptions, server_options
from artemis.client.checks import checked_checks

logger = logging.getLogger("artemis.client")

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

    The instance is listed once the server serves ``port``, and stays listed while workers are replaced. On SIGTERM it
    is unregistered, and the server keeps serving for ``drain_s`` seconds. A second SIGTERM cuts this short.

    - ``port``, ``fields``: as in ``AsyncArtemisClient.local_instance``.
    - ``client``: by default ``AsyncArtemisClient.from_env()``. It is closed at shutdown, and opened again if the
      application starts again.
    - ``ttl_ms``, ``checks``: as in ``AsyncArtemisClient.register``.

    The adapter has these limits:

    - A ``port`` on which the server does not listen is taken for a proxy's, and the instance is unlisted while that
      port is closed. A server on loopback is not listed at another address.
    - A replaced worker leaves the instance listed for up to one TTL, even if no successor starts. Outside Linux,
      staying listed through SIGHUP requires uvicorn 0.51 or later.
    - SIGTERM handlers that were installed before the registration run after the drain. Those of
      ``loop.add_signal_handler`` run at once. uvicorn 0.28 uses that too, and cannot cut a drain short.
    - Servers other than uvicorn only register, with a warning. Nothing is listed under Daphne, which runs no lifespan,
      or under a ``TestClient``.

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
        own_port = Port(instance, [instance.ip], instance.port)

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
    """Create a ``lifespan`` that registers one instance per worker process. ``register`` registers one per server.

    - ``port``: the port this process listens on, if it differs from that of ``instance.url``.
    - ``drain_s``: how long the application keeps serving after SIGTERM has unregistered it. A second SIGTERM cuts this
      short.
    - ``ttl_ms``: TTL of the lease in milliseconds.
    - ``checks``: health checks of the instance.

    Each worker process registers its own instance, with ``-<pid>`` appended to ``instance_id``. A pull-out of
    ``instance`` covers all of them, also after a restart. A worker that Gunicorn or uvicorn replaces stays listed until
    its successor has registered, for one TTL at most. The application starts even if the registry is unreachable.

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
    return Port(instance, ["127.0.0.1", "::1", url.hostname], port)


def _lifespan(client: AsyncArtemisClient, new_listing: Callable[[], Listing], port: Port, drain_s: float) -> Lifespan:
    @asynccontextmanager
    async def registered(app: object) -> AsyncIterator[None]:
        router = getattr(app, "router", None)
        if getattr(router, "on_startup", None) or getattr(router, "on_shutdown", None):
            logger.warning("an application with a lifespan does not run its on_event handlers; move them into it")
        async with client:
            run = ApplicationRun(new_listing(), port, drain_s)
            has_failed = True
            try:
                yield
                has_failed = False
            finally:
                await run.end(has_failed=has_failed)

    return registered
