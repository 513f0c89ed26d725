"""Settings, counters and socket options of links."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from artemis.consensus.environment import TransportEvents
from artemis.consensus.transport.handshake import LocalIdentity
from artemis.consensus.transport.tls import LinkTls


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportSettings:
    """Timeouts in seconds, and limits."""

    connect_s: float = 2.0
    first_answer_s: float = 0.5
    """How long a starting node waits for each peer to say whether another process has its id."""
    handshake_s: float = 3.0
    """Longest time for a handshake, on both sides."""
    unauthenticated_max: int = 64
    """Most inbound connections in their handshake. A new one replaces the oldest."""
    queued_bytes_max: int = 32 * 1024 * 1024
    """Most unsent bytes per peer. A link with more is closed, and the engine sends missing entries again."""
    stall_s: float = 5.0
    """A link is closed if its peer reads nothing for this long although bytes are waiting."""
    frame_s: float = 10.0
    """Longest time between start and end of a frame. A damaged length would else swallow the frames after it."""
    redial_first_s: float = 0.05
    redial_max_s: float = 1.0
    """Limit for the pause between attempts to connect. It doubles from first to max; the pause is random below it."""
    lasted_s: float = 1.0
    """After a link was up for this long, pauses start from ``redial_first_s`` again."""
    frames_per_turn: int = 256
    """Most frames of one connection handled in one turn of the event loop."""

    @property
    def sweep_s(self) -> float:
        """Pause between checks for stalled connections. They are found a fifth too late at most."""
        return min(self.stall_s, self.frame_s) / 5


@dataclass(slots=True)
class TransportCounters:
    """Counters since the start of this process."""

    accepted: int = 0
    """Inbound connections with a successful handshake."""
    connects: int = 0
    """Outbound connections with a successful handshake."""
    reconnects: int = 0
    """Outbound connections after the first one to each peer."""
    frames_in: int = 0
    frames_out: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    writes: int = 0
    """Writes to transports. All messages of one turn to one peer are one write."""
    messages_dropped: int = 0
    """Messages to peers whose link was down."""
    refused: Counter[str] = field(default_factory=Counter)
    """Inbound connections that this node closed, by reason (a fixed set of labels)."""
    lost: Counter[str] = field(default_factory=Counter)
    """Outbound connections that failed or ended, by reason (a fixed set of labels)."""


LONGEST_PAUSE_S = 600.0


class RateLimitedLog:
    """Logs at most one line per key in ``every_s`` seconds, and fewer while it goes on: the pause doubles up to
    ``LONGEST_PAUSE_S``. Strangers must not be able to fill the disk."""

    def __init__(self, logger: logging.Logger, clock: Callable[[], float], every_s: float = 10.0) -> None:
        self._logger = logger
        self._clock = clock
        self._every_s = every_s
        self._paused: dict[tuple[str, str], tuple[float, float]] = {}
        """key -> (end of the pause, its length), in seconds"""
        self._skipped: Counter[tuple[str, str]] = Counter()

    def warn(self, key: tuple[str, str], text: str) -> None:
        """Log a warning, or count it as skipped. ``key`` is (peer id or "", reason label)."""
        self._write(logging.WARNING, key, text)

    def info(self, key: tuple[str, str], text: str) -> None:
        """The same for good news."""
        self._write(logging.INFO, key, text)

    def _write(self, level: int, key: tuple[str, str], text: str) -> None:
        now = self._clock()
        end, pause_s = self._paused.get(key, (float("-inf"), 0.0))
        if now < end:
            self._skipped[key] += 1
            return
        skipped = self._skipped.pop(key, 0)
        pause_s = min(2 * pause_s, LONGEST_PAUSE_S) if now < end + pause_s else self._every_s
        self._paused[key] = (now + pause_s, pause_s)
        self._logger.log(level, "%s%s", text, f" (and {skipped} more like it)" if skipped else "")


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectionContext:
    """What all connections of one node share."""

    identity: LocalIdentity
    nonce: Callable[[], bytes]
    settings: TransportSettings
    counters: TransportCounters
    events: TransportEvents
    log: RateLimitedLog
    loop: asyncio.AbstractEventLoop
    tls: LinkTls | None = None


def set_socket_options(connection: socket.socket, *, dead_after_s: float) -> None:
    """Send small frames at once, and let the kernel detect unreachable peers after ``dead_after_s`` seconds."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # These exist on Linux. Other systems use their own keep-alive times.
    for name, value in (
        ("TCP_KEEPIDLE", max(1, round(dead_after_s))),
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", 3),
        ("TCP_USER_TIMEOUT", round(dead_after_s * 1000)),
    ):
        option = getattr(socket, name, None)
        if option is not None:
            connection.setsockopt(socket.IPPROTO_TCP, option, value)
