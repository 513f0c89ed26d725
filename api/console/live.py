"""``GET /ui/live``: server-sent events that tell open pages to reload their content.

The events carry no registry data, so opening the stream needs no permission. But if a viewer had the permission to
see pages and loses it, the stream ends, so that the page stops showing data that the viewer may no longer read.

All streams share one poll of the node's state, twice a second. That caps how often pages reload on a busy registry and
costs almost nothing on an idle one. With many streams the poll slows down, because each change reloads them all.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

from starlette.exceptions import HTTPException

from artemis.api.http.auth import while_granted
from artemis.api.service.access.guard import DENIALS, Grant, Guard
from artemis.api.service.operations import Operation
from artemis.api.service.replicated_registry import ReplicatedRegistry

POLL_S = 0.5
STREAMS_AT_FULL_RATE = 20
"""Beyond this number of streams, the poll interval grows in proportion."""
KEEPALIVE_S = 4.0
"""Interval of the event ``alive``. A page that hears nothing for 10 s takes the node for frozen (``console.js``)."""
AGE_STEP_MS = 10_000
"""While there is no leader, pages reload at this interval to show how stale the node's data has become."""
VIEW_PAGES = Operation(name="console", permission="read", read_limit="unaffected", waits=True)
"""The operation for which the viewer of a live-updating page is authorized."""


class ChangeNotifier:
    """Notifies the open pages of one node when its state changes."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._streams = 0
        self._changed: asyncio.Future[None] | None = None
        self._last_state = ""
        self.ended = False
        """Whether the node is shutting down."""

    def state(self) -> str:
        """Return a fingerprint of everything that pages show: the revision and a hash of the node's status."""
        status, registry = self._node.status(), self._node.registry
        age = 0 if status.known_leader else status.apply_lag_ms // AGE_STEP_MS
        unhealthy = [
            (peer.node_id, peer.connected, peer.serves) for peer in status.peers if not (peer.connected and peer.serves)
        ]
        summary = (
            status.leader_id,
            status.known_leader,
            status.ready,
            status.reasons,
            registry.protected_scope,
            unhealthy,
            [(link.name, link.state(registry.clock_ms)) for link in registry.imports.by_name.values()],
            age,
            # These can change without a new revision.
            len(registry.primaries.elections),
            registry.traffic.operations.digest,
            registry.tokens.digest,
            registry.losses.checksum,
        )
        return f"{registry.revision}-{hash(repr(summary)) & 0xFFFFFFFF:x}"

    async def events(self, page_state: str) -> AsyncGenerator[bytes]:
        """Yield server-sent events for a page that was rendered at ``page_state``."""
        self._streams += 1
        if self._changed is None:
            self._changed = asyncio.get_running_loop().create_future()
            self._poll()
        try:
            yield b"retry: 1000\n\n"
            while not self.ended:
                changed = self._changed  # before reading the state, so that no change is missed
                state = self.state()
                if state != page_state:
                    page_state = state
                    yield f"id: {state}\nevent: changed\ndata: {state}\n\n".encode()
                done, _ = await asyncio.wait((changed,), timeout=KEEPALIVE_S)
                if not done:
                    yield b"event: alive\ndata:\n\n"
        finally:
            self._streams -= 1

    def end(self) -> None:
        """End all streams, for shutdown."""
        self.ended = True
        self._wake()

    def _poll(self) -> None:
        if not self._streams or self.ended:
            self._changed = None
            return
        state = self.state()
        if state != self._last_state:
            self._last_state = state
            self._wake()
        asyncio.get_running_loop().call_later(POLL_S * max(1, self._streams / STREAMS_AT_FULL_RATE), self._poll)

    def _wake(self) -> None:
        if self._changed is not None:
            self._changed.set_result(None)
            self._changed = self._changed.get_loop().create_future()


async def until_denied(guard: Guard, grant: Grant, events: AsyncGenerator[bytes]) -> AsyncIterator[bytes]:
    """Pass on ``events``. As soon as the viewer loses ``grant``, end with the event ``denied``."""
    async with aclosing(events):
        try:
            while True:
                grant.verify()  # ``while_granted`` did not monitor the grant while the previous event was sent
                event = await while_granted(guard, grant, anext(events, None))
                if event is None:
                    return
                grant.verify()
                yield event
        except (HTTPException, *DENIALS):
            yield b"event: denied\ndata:\n\n"
