"""What a connection remembers of its latest request, so that a repeated heartbeat needs no parser and no handler."""

from __future__ import annotations

from typing import Final, Protocol

REPEAT_IDLE_S_MIN: Final = 0.25
"""Repeats are not charged to their client (``load/queue.py``), so each connection gets only a few per second."""


class WaitingConnection(Protocol):
    """A connection whose repeated request waits. Exactly one of these methods must be called, once."""

    def answer_repeat(self, status: int, head: bytes, body: bytes) -> None:
        """Send the response. ``head``: header lines, each ended by CRLF, including content-length."""

    def shed_repeat(self) -> None:
        """Refuse the request and close the connection, whenever there is time for that."""

    def serve_repeat(self) -> None:
        """Pass the request to the application like any other."""


class Repeat(Protocol):
    """The application's shortcut for one request of one connection (``http/repeats.py``)."""

    def start(self, connection: WaitingConnection, now: float, idle_s: float) -> None:
        """The request has arrived again, at the event loop's time ``now``."""


class Cadence:
    """The latest request of a connection."""

    __slots__ = ("idle_s", "is_counted", "repeat", "request")

    def __init__(self) -> None:
        self.idle_s = 0.0
        """How long the connection was idle before the request."""
        self.request = b""
        """The raw request if it is small, came in a single read, and was the first or followed an idle period."""
        self.repeat: Repeat | None = None
        """Set by the application while it handles the request."""
        self.is_counted = False
        """The request has passed its rate limit as a repeat, and is now on its way to the handler after all."""

    def begin(self, request: bytes, *, is_first: bool = False) -> None:
        """Record that another request has arrived."""
        may_repeat = is_first or self.idle_s >= REPEAT_IDLE_S_MIN
        self.request = request if may_repeat else b""
        self.repeat = None
