"""Reloads: messages that make a Java client look a service up again.

The client does the lookup in its receiving thread, and reads no pong until it is done. Given a thousand reloads after a
reconnect, client 2.0.1 misses its pong, reconnects, and gets them all again. So reloads are sent in small batches, each
followed by a ping. Clients answer pings in order, so the pong means that the lookups are done.

The most recently changed service comes first, because the client is most likely to have missed that change. At most one
reload per service is queued, because one lookup sees everything.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from typing import Literal, NoReturn

from artemis.api.protocols.artemis.push.sessions import PushSession
from artemis.api.service.discovery.catalog import CatalogReads

ReloadCause = Literal["subscribed", "behind", "too-large", "canary"]

RELOAD_BATCH_SIZE = 16
"""Reloads per batch. Even if each lookup takes 60 ms, the client reads its next pong within a second."""


class ReloadQueue:
    """The queued reloads of one session. ``message`` encodes the reload of a canonical service id."""

    def __init__(self, catalog: CatalogReads, message: Callable[[str, ReloadCause], bytes]) -> None:
        self._catalog = catalog
        self._message = message
        self._causes: dict[str, ReloadCause] = {}
        self._order: list[tuple[int, str]] = []
        """A heap of the services in ``_causes``, with the most recently changed one on top."""
        self._due = asyncio.Event()

    def add(self, service_id: str, cause: ReloadCause) -> None:
        """Queue a reload of a canonical service id, unless one is queued already."""
        if service_id in self._causes:
            return
        view = self._catalog.service(service_id)
        # An absent service may have lost its last instance while the client was away, so treat it as just changed.
        revision = self._catalog.revision if view is None else view.revision
        self._causes[service_id] = cause
        heapq.heappush(self._order, (-revision, service_id))
        self._due.set()

    async def send_all(self, session: PushSession) -> NoReturn:
        """The session task that sends the queued reloads."""
        while True:
            await self._due.wait()
            for _ in range(min(RELOAD_BATCH_SIZE, len(self._order))):
                _, service_id = heapq.heappop(self._order)
                await session.send(self._message(service_id, self._causes.pop(service_id)), service_id=service_id)
            if not self._order:
                self._due.clear()
            await session.caught_up()
