"""Reloads: requests to a Java client to look a service up again.

A Java client looks up at once, in the thread that receives, and reads no pong before it is done. Client 2.0.1
subscribed to a thousand services after a reconnect and got a thousand reloads. It missed its pong, reconnected, and got
them all again. So a few reloads are sent, then a ping. Clients answer pings in order, so the pong says that the
look-ups are done.

The service that changed last comes first: the client has most likely missed that change. A service has at most one
reload waiting, because the look-up that follows sees everything.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from typing import Literal, NoReturn

from artemis.api.protocols.artemis.push.sessions import Session
from artemis.registry import Registry

Cause = Literal["subscribed", "behind", "too-large", "canary"]

TOLD_AT_ONCE = 16
"""Even with look-ups of 60 ms, the client reads the next pong within a second."""


class Reloads:
    """Waiting reloads of one session. ``message`` encodes the reload of a canonical service id."""

    def __init__(self, registry: Callable[[], Registry], message: Callable[[str, Cause], bytes]) -> None:
        self._registry = registry
        self._message = message
        self._causes: dict[str, Cause] = {}
        self._order: list[tuple[int, str]] = []
        """A heap of the services in ``_causes``. The last one changed is on top."""
        self._due = asyncio.Event()

    def add(self, service_id: str, cause: Cause) -> None:
        """Tell the client to look ``service_id`` (canonical) up again, unless that is due already."""
        if service_id in self._causes:
            return
        registry = self._registry()
        view = registry.service(service_id)
        # A service without instances may have lost them while the client was away.
        revision = registry.revision if view is None else view.revision
        self._causes[service_id] = cause
        heapq.heappush(self._order, (-revision, service_id))
        self._due.set()

    async def tell(self, session: Session) -> NoReturn:
        """The part of a session that sends them."""
        while True:
            await self._due.wait()
            for _ in range(min(TOLD_AT_ONCE, len(self._order))):
                _, service_id = heapq.heappop(self._order)
                await session.send(self._message(service_id, self._causes.pop(service_id)))
            if not self._order:
                self._due.clear()
            await session.caught_up()
