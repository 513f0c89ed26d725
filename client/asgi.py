"""An ASGI lifespan that keeps the application registered for as long as its server serves.

*Stopping.* uvicorn closes its port first and ends the lifespan last, so callers would get refused connections until
they learn that the instance is gone. The lifespan therefore intercepts SIGTERM, unregisters, and forwards the signal to
uvicorn after a drain period. This also works under Gunicorn with uvicorn workers. Other servers may stop immediately.

*Replacing a worker.* The port stays open while the successor imports the application, and calls only wait. So a worker
that is replaced leaves its instance listed, marked as exited. Marked instances are removed as soon as another worker at
their address is listed, and otherwise expire. Each worker writes first and then looks for the others, so of a leaving
and a starting one, at least one sees both.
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
from urllib.parse import urlsplit

from artemis.client import (
    ArtemisError,
    AsyncArtemisClient,
    AsyncRegistration,
    Check,
    Instance,
    InvalidInput,
    Refused,
    Unavailable,
)
from artemis.client.checks import checked_checks
from artemis.client.supervisor import Supervisor
from artemis.worker_ids import WORKER_OF, worker_instance

logger = logging.getLogger("artemis.client")

EXITED = "artemis.exited"
"""Metadata key of a worker's instance that stays listed until its successor is."""
POLL_S = 0.05
"""Delay between attempts to connect to the application's port."""
CONNECT_S = 1.0
WARN_AFTER_S = 10.0
"""A warning is logged if the port is still closed after this many seconds."""
HANDOVER_S = 3.0
"""How long a worker that is replaced tries to mark its instance."""
CLEANUP_INTERVAL_S = 1.0
GUNICORN_STOP_S = 0.2
"""If all processes get SIGTERM at once, as from systemd, Gunicorn needs this long to stop listening and repeat it."""

SignalHandler = Callable[[int, FrameType | None], object] | int | None


def lifespan(
    client: AsyncArtemisClient,
    instance: Instance,
    *,
    port: int | None = None,
    drain_s: float = 5.0,
    ttl_ms: int | None = None,
    checks: Sequence[Check] = (),
) -> Callable[[object], AbstractAsyncContextManager[None]]:
    """Create the ``lifespan`` of a Starlette or FastAPI application that registers ``instance``.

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
    url = urlsplit(instance.url or "")
    if not url.hostname:
        raise InvalidInput("instance.url", f"must be the URL of the application, not {instance.url!r}")
    checks = checked_checks(checks)
    own_port = _Port(url.hostname, port or url.port or (443 if url.scheme == "https" else 80))

    @asynccontextmanager
    async def run(app: object) -> AsyncIterator[None]:
        async with client:
            supervisor = Supervisor.detect(signal.getsignal(signal.SIGTERM))
            listing = _Listing(client, worker_instance(instance, os.getpid()), ttl_ms, checks)
            registering = asyncio.create_task(listing.run(own_port, supervisor))
            signals = _StopSignals(listing, registering, supervisor, drain_s)
            try:
                with signals.installed():
                    yield
            finally:
                registering.cancel()
            # The server has closed this worker's sockets, so an open port is the supervisor's or another worker's.
            may_be_replaced = supervisor is not None and not (signals.is_stop or supervisor.has_stopped_listening())
            if may_be_replaced and await own_port.accepts():
                await listing.hand_over()

    return run


class _Port:
    """The port of the application."""

    def __init__(self, host: str, number: int) -> None:
        self._hosts = ("127.0.0.1", "::1", host)
        self.number = number

    async def accepts(self) -> bool:
        for host in self._hosts:
            try:
                async with asyncio.timeout(CONNECT_S):
                    _, writer = await asyncio.open_connection(host, self.number)
            except OSError:
                continue
            writer.close()
            return True
        return False


class _Listing:
    """The instance of this worker."""

    def __init__(
        self, client: AsyncArtemisClient, instance: Instance, ttl_ms: int | None, checks: Sequence[Check]
    ) -> None:
        self._client = client
        self._instance = instance
        self._ttl_ms = ttl_ms
        self._checks = checks
        self.registration: AsyncRegistration | None = None
        self._may_have_predecessors = False

    async def run(self, port: _Port, supervisor: Supervisor | None) -> None:
        """Register the instance as soon as ``port`` accepts connections, and remove those of its predecessors."""
        warn_at = time.monotonic() + WARN_AFTER_S
        while not await port.accepts():
            if time.monotonic() > warn_at:
                name = self._instance.instance_id
                logger.warning("%r is not registered yet: port %d accepts no connections", name, port.number)
                warn_at = float("inf")
            await asyncio.sleep(POLL_S)
        if supervisor is not None:
            supervisor.note_listeners()
            self._may_have_predecessors = True
        try:
            self.registration = await self._client.register(
                self._instance, self._ttl_ms, checks=self._checks, wait=False
            )
        except ArtemisError as exc:
            logger.warning("%r cannot be registered: %s", self._instance.instance_id, exc)
            return
        if supervisor is None or not await self.registration.wait():
            return
        # With checks, this worker is listed only when they pass. After one TTL, its predecessors have expired.
        deadline = time.monotonic() + self.registration.ttl_ms / 1000
        while not await self._remove_exited_workers() and time.monotonic() < deadline:  # noqa: ASYNC110 - remote state
            await asyncio.sleep(CLEANUP_INTERVAL_S)

    async def hand_over(self) -> None:
        """Leave the instance listed when the client closes, unless another worker at its address is."""
        if self.registration is None or self.registration.state != "active":
            return
        marked = self._instance.replace(metadata={**(self._instance.metadata or {}), EXITED: "true"})
        try:
            async with asyncio.timeout(HANDOVER_S):
                # A shared registration takes the place of the former one, and is never unregistered.
                await self._client.register(marked, self._ttl_ms, checks=self._checks, shared=True)
                await self._remove_exited_workers()
        except (ArtemisError, TimeoutError) as exc:
            logger.warning("%r may be unlisted until its successor starts: %r", self._instance.instance_id, exc)

    async def unregister(self) -> None:
        """Remove this worker's instance and those of its predecessors, because the server stops."""
        if self.registration is not None:
            await self.registration.unregister()
            if self._may_have_predecessors:
                await self._remove_exited_workers(is_stop=True)

    async def _remove_exited_workers(self, *, is_stop: bool = False) -> bool:
        """Unregister the marked instances at this address, unless callers need them. Return False to try again."""
        own = self._instance
        # Unlike a lookup, this listing has the instances that are pulled out or fail their checks.
        query = {"service": own.service_id, "metadata": f"{WORKER_OF}={(own.metadata or {})[WORKER_OF]}"}
        try:
            listed = (await self._client.request("/api/instances", query)).content["instances"]
            workers = [each for each in listed if each.get("url") == own.url]
            exited = [each for each in workers if EXITED in each["metadata"]]
            if not exited:
                return True
            serving = [each for each in workers if each["in_traffic"]]
            if serving and all(each in exited for each in serving) and not is_stop:
                return False
            # The route of applications, which needs no more permission than registering does.
            body = {"instances": [own.replace(instance_id=each["instance_id"]).to_dict() for each in exited]}
            reply = await self._client.request("/api/registry/unregister.json", body=body)
            for failed in reply.content.get("failed_instances") or ():
                raise Refused(failed["error_code"], failed.get("error_message", ""))
        except Unavailable:
            return False
        except ArtemisError as exc:
            logger.warning("the instances of exited workers stay listed until they expire: %s", exc)
        return True


class _StopSignals:
    """Handles SIGTERM: unregister unless the server reloads, wait for ``drain_s`` seconds, then let the worker stop."""

    def __init__(
        self, listing: _Listing, registering: asyncio.Task[None], supervisor: Supervisor | None, drain_s: float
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
