"""``GET /ui/live``: tells open pages that something has changed. They then reload their content.

The stream has no data, so it needs no rights. All streams share one look at the state, twice a second: pages follow a
busy registry at that pace, and one in which nothing happens costs next to nothing. If there are many streams, the looks
are rarer, because each change makes all of them ask.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from artemis.api.service.replicated_registry import ReplicatedRegistry

POLL_SECONDS = 0.5
STREAMS_AT_FULL_RATE = 20
"""Twice as many look half as often."""
KEEPALIVE_SECONDS = 15.0
"""Interval of the comments that keep proxies from closing a stream."""
AGE_STEP_MS = 10_000
"""Without a leader, pages show the age of the state in such steps."""


class ChangeNotifier:
    """The streams of one node."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._streams = 0
        self._changed: asyncio.Future[None] | None = None
        self._last_state = ""
        self.ended = False
        """The node is about to stop."""

    def state(self) -> str:
        """Another text for each state that pages show: the revision, and a number for everything else."""
        status, registry = self._node.status(), self._node.registry
        age = 0 if status.known_leader else status.apply_lag_ms // AGE_STEP_MS
        disconnected = [peer.node_id for peer in status.peers if not peer.connected]
        summary = (
            status.leader_id,
            status.known_leader,
            status.ready,
            status.reasons,
            registry.protected_scope,
            disconnected,
            age,
        )
        return f"{registry.revision}-{hash(repr(summary)) & 0xFFFFFFFF:x}"

    async def events(self, page_state: str) -> AsyncIterator[bytes]:
        """Server-sent events. ``page_state``: the ``state`` of the page."""
        self._streams += 1
        if self._changed is None:
            self._changed = asyncio.get_running_loop().create_future()
            self._poll()
        try:
            yield b"retry: 1000\n\n"
            while not self.ended:
                changed = self._changed  # first: what changes from now on counts
                state = self.state()
                if state != page_state:
                    page_state = state
                    yield f"id: {state}\nevent: changed\ndata: {state}\n\n".encode()
                done, _ = await asyncio.wait((changed,), timeout=KEEPALIVE_SECONDS)
                if not done:
                    yield b": alive\n\n"
        finally:
            self._streams -= 1

    def end(self) -> None:
        """Let all streams end, because the node stops."""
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
        asyncio.get_running_loop().call_later(POLL_SECONDS * max(1, self._streams / STREAMS_AT_FULL_RATE), self._poll)

    def _wake(self) -> None:
        if self._changed is not None:
            self._changed.set_result(None)
            self._changed = self._changed.get_loop().create_future()
