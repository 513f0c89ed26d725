"""One run of an ASGI application: listed once its server serves, and unlisted and drained before the port closes."""

from __future__ import annotations

import asyncio
import logging
import math
import signal
import threading
import time

from artemis.client.adapters.listings import Listing
from artemis.client.adapters.ports import CHECK_INTERVAL_S, Port, listening_sockets
from artemis.client.adapters.server_internals import UVICORN_SERVER, has_warned_about
from artemis.client.adapters.serving import POLL_S, WARN_AFTER_S, Address
from artemis.client.adapters.supervisor import Supervisor
from artemis.client.adapters.targets import accept_calls_to, with_target
from artemis.client.adapters.uvicorn_server import UvicornServer
from artemis.client.runtime.event_loop import background_task

logger = logging.getLogger("artemis.client")

SUPERVISOR_REACTION_S = 0.5
"""If all processes get SIGTERM at once, a worker gives its supervisor at least this long to show that it stops too."""


class ApplicationRun:
    """The registration of one process, from the start of its lifespan to ``end``."""

    def __init__(self, listing: Listing, port: Port, drain_s: float) -> None:
        self._listing = listing
        self._port = port
        self._drain_s = drain_s
        self._server = UvicornServer.find()
        self._supervisor = Supervisor.detect(self._server)
        self._gets_signals = threading.current_thread() is threading.main_thread()
        self._draining: asyncio.Task[None] | None = None
        self._first_signals = 1 if self._supervisor is None else 2
        """How many signals one request to stop can cause. If all processes are signalled, a worker gets a second
        signal from its supervisor, the parent process."""
        self._is_stop = False
        """The whole server stops, as opposed to one worker that is replaced."""

        accept_calls_to(listing.instance)
        if self._server is not None:
            self._server.guard_application()
            if self._gets_signals:
                self._server.postpone_exit(self._may_exit)
        self._listing_task = background_task(self._keep_listed())

    async def _keep_listed(self) -> None:
        """List the instance for as long as its port leads to this server."""
        server = self._server
        while server is not None and not server.has_started:  # noqa: ASYNC110 - uvicorn has no event for this
            await asyncio.sleep(POLL_S)
        if server is not None and server.was_told_to_exit:
            return
        if server is None and self._gets_signals and not has_warned_about(UVICORN_SERVER):
            text = "%r is not drained when it stops, because its server is not uvicorn; use `artemis run` instead"
            logger.warning(text, self._listing.instance.instance_id)
        if server is not None:  # whether a proxy is in front depends on the server's sockets, known only now
            addresses = self._listeners() or []
            self._listing.instance = await asyncio.to_thread(with_target, self._listing.instance, addresses)

        warn_at = time.monotonic() + WARN_AFTER_S
        while True:
            listeners = self._listeners()
            is_own = listeners is not None and self._port.is_among(listeners)
            if is_own:
                self._port.claim()
                # A server that is bound to loopback cannot be reached at the machine's address.
                is_reachable = await asyncio.to_thread(self._port.is_open)
            elif listeners == [] or (server is None and not self._gets_signals):
                is_reachable = False  # no server has started yet, or a test client runs the lifespan
            else:
                is_reachable = await asyncio.to_thread(self._port.may_be_proxy, listeners or [])

            if is_reachable and not self._listing.is_listed:
                await self._listing.register(self._supervisor)
                warn_at = -math.inf
            elif not is_reachable:
                # Only uvicorn says when it has started. Other servers get time to open their port.
                if time.monotonic() > warn_at or (server is not None and warn_at < math.inf):
                    logger.warning("%r is not registered: %s", self._listing.instance.instance_id, self._port.problem)
                    warn_at = math.inf
                if self._listing.is_listed:
                    await self._listing.unregister()
            if is_own and is_reachable:
                return
            await asyncio.sleep(POLL_S if math.isfinite(warn_at) else CHECK_INTERVAL_S)

    def _listeners(self) -> list[Address] | None:
        """Return the addresses that the server listens on, or None if the system does not show them."""
        if self._server is not None and (listeners := self._server.listeners()) is not None:
            return listeners
        try:
            return [address for _, address in listening_sockets()]
        except OSError:
            return None

    def _may_exit(self) -> bool:
        """Begin the drain of a server that has been told to exit, and return whether it is over."""
        assert self._server is not None
        self._listing_task.cancel()
        signals = self._server.signals
        if signal.SIGINT in signals:
            self._is_stop = True
            return True
        if len(signals) > self._first_signals:
            return True
        if self._draining is None:
            if not self._listing.is_listed and self._supervisor is None:
                return True
            self._draining = background_task(self._drain(self._server))
        return self._draining.done()

    async def _drain(self, server: UvicornServer) -> None:
        """Unregister, and give callers time to notice. A worker that is being replaced leaves the address listed."""
        supervisor = self._supervisor
        if supervisor is not None:
            supervisor.note_started()  # even if it has not registered yet, no sibling should wait for this worker
            deadline = time.monotonic() + max(self._drain_s, SUPERVISOR_REACTION_S)
            was_dismissed = supervisor.has_dismissed_worker()
            await asyncio.sleep(POLL_S)
            if was_dismissed and len(server.signals) == 1:
                self._first_signals = 1  # the only signal came from the supervisor, so another is a second request
            while supervisor.replaces_worker():
                if time.monotonic() > deadline:
                    return
                await asyncio.sleep(POLL_S)
        self._is_stop = True
        if await self._listing.unregister():
            await asyncio.sleep(self._drain_s)

    async def end(self, *, has_failed: bool) -> None:
        """Unregister unless a successor will serve. ``has_failed``: the application's own lifespan has raised."""
        self._listing_task.cancel()
        if self._draining is not None:
            self._draining.cancel()
        try:
            if not has_failed and await self._is_replaced():
                await self._listing.hand_over()
            elif self._listing.is_listed or (self._supervisor is not None and self._listing.registration is None):
                # Unregister even if this worker never registered: its predecessor may have left the address listed for
                # it.
                await self._listing.unregister()
        finally:
            self._port.release()

    async def _is_replaced(self) -> bool:
        supervisor = self._supervisor
        if supervisor is None or self._is_stop:
            return False
        if self._server is not None and self._server.was_told_to_exit:
            return supervisor.replaces_worker()
        # The worker exits by itself, as at its request limit. Its sockets are closed, so an open port is the parent's.
        return not supervisor.has_dismissed_worker() and await asyncio.to_thread(self._port.is_open)
