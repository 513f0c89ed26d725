"""What a connection remembers of its latest request, so that a repeated heartbeat needs no parser and no handler.

A *repeat* is a request whose bytes equal those of the previous request on its connection.
"""

from __future__ import annotations

from typing import Final, Protocol

REPEAT_IDLE_S_MIN: Final = 0.25
"""Minimum idle time before a request is served as a repeat.

The fair scheduler (``load/queue.py``) does not charge repeats to their client, so this minimum limits the uncharged
work to a few requests per connection and second.
"""


class WaitingConnection(Protocol):
    """A connection that awaits the response to a repeat. Exactly one of these methods must be called, once."""

    def answer_repeat(self, status: int, head: bytes, body: bytes) -> None:
        """Send the response. ``head``: header lines, each ended by CRLF, including content-length."""

    def shed_repeat(self) -> None:
        """Refuse the request and close the connection, as low-priority work."""

    def serve_repeat(self) -> None:
        """Pass the request to the application like any other."""


class Repeat(Protocol):
    """The application's shortcut for one request of one connection (``http/repeats.py``)."""

    def start(self, connection: WaitingConnection, now: float, idle_s: float) -> None:
        """Handle a repeat that arrived at event-loop time ``now``, after ``idle_s`` of silence on the connection."""


class Cadence:
    """The latest request of a connection."""

    __slots__ = ("idle_s", "is_counted", "repeat", "request")

    def __init__(self) -> None:
        self.idle_s = 0.0
        """How long the connection was idle before the request."""
        self.request = b""
        """The raw request if it is small, came in a single read, and was the first or followed an idle period."""
        self.repeat: Repeat | None = None
        """The shortcut for repeats of ``request``. The application sets it while it handles the request."""
        self.is_counted = False
        """The rate limit has counted this repeat, and must not count it again when it falls back to the handler."""

    def begin(self, request: bytes, *, is_first: bool = False) -> None:
        """Record that another request has arrived."""
        may_repeat = is_first or self.idle_s >= REPEAT_IDLE_S_MIN
        self.request = request if may_repeat else b""
        self.repeat = None
