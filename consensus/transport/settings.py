"""Settings, counters, logging and socket options shared by the transport's connections."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from artemis.common.backoff import doubled
from artemis.consensus.environment import TransportEvents
from artemis.consensus.transport.local_identity import LocalIdentity
from artemis.consensus.transport.tls import LinkTls


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportSettings:
    """Timeouts, in seconds, and limits of the connections between members."""

    connect_s: float = 2.0
    """How long a connection attempt may go unanswered before another one is started in parallel."""
    attempt_s: float = 10.0
    """How long an attempt waits for its TCP connection, and then for the challenge. The challenge takes one round trip,
    one more with TLS, and one more behind a proxy that accepts before it has connected."""
    stagger_s: float = 0.1
    """How long one address of a peer is dialed alone, before the next is dialed too."""
    first_answer_s: float = 0.5
    """How long a starting node waits for each peer to report whether another process is using its id."""
    handshake_s: float = 3.0
    """Timeout of each handshake step that ``attempt_s`` does not cover, on both sides. A step takes one round trip."""
    unauthenticated_max: int = 64
    """Maximum inbound connections that are still in the handshake. A new one evicts the oldest."""
    queued_bytes_max: int = 32 * 1024 * 1024
    """Maximum unsent bytes per peer. Beyond it the connection is closed, and the engine resends what is missing."""
    stall_s: float = 5.0
    """A connection is closed if the peer reads nothing for this long while bytes are waiting."""
    frame_s: float = 10.0
    """Maximum time to receive one frame. Without it, a corrupt length would swallow the following frames."""
    redial_first_s: float = 0.05
    redial_max_s: float = 1.0
    """Cap on the reconnect backoff, which starts at ``redial_first_s`` and doubles."""
    lasted_s: float = 1.0
    """A connection that stayed up for this long resets the backoff."""
    frames_per_turn: int = 256
    """Maximum frames handled per connection in one event-loop iteration."""

    @property
    def sweep_s(self) -> float:
        """Interval between checks for stalled connections. A timeout is detected at most 20 % late."""
        return min(self.stall_s, self.frame_s) / 5


@dataclass(slots=True)
class TransportCounters:
    """Connection and traffic counters since the start of this process."""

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
    """Socket writes. All messages to one peer in one event-loop iteration share a write."""
    messages_dropped: int = 0
    """Messages dropped because the connection to their peer was down."""
    refused: Counter[str] = field(default_factory=Counter)
    """Inbound connections that this node closed, by reason (a fixed set of labels)."""
    lost: Counter[str] = field(default_factory=Counter)
    """Outbound connections that failed or ended, by reason (a fixed set of labels)."""


LONGEST_PAUSE_S = 600.0
KEEPALIVE_PROBES = 3


class RateLimitedLog:
    """Logs at most one line per key every ``every_s`` seconds, so that unauthenticated peers cannot fill the disk.

    While a key keeps recurring, its interval doubles up to ``LONGEST_PAUSE_S``.
    """

    def __init__(self, logger: logging.Logger, clock: Callable[[], float], every_s: float = 10.0) -> None:
        self._logger = logger
        self._clock = clock
        self._every_s = every_s
        self._paused: dict[tuple[str, str], tuple[float, float]] = {}
        """For each key, when its current interval ends and how long that interval is, in seconds."""
        self._skipped: Counter[tuple[str, str]] = Counter()

    def warn(self, key: tuple[str, str], text: str) -> None:
        """Log a warning, or count it as suppressed. ``key`` is (peer id or "", reason label)."""
        self._write(logging.WARNING, key, text)

    def info(self, key: tuple[str, str], text: str) -> None:
        """Log at INFO level, or count the line as suppressed. ``key`` is (peer id or "", reason label)."""
        self._write(logging.INFO, key, text)

    def _write(self, level: int, key: tuple[str, str], text: str) -> None:
        now = self._clock()
        end, pause_s = self._paused.get(key, (float("-inf"), 0.0))
        if now < end:
            self._skipped[key] += 1
            return
        skipped = self._skipped.pop(key, 0)
        pause_s = doubled(pause_s, LONGEST_PAUSE_S) if now < end + pause_s else self._every_s
        self._paused[key] = (now + pause_s, pause_s)
        self._logger.log(level, "%s%s", text, f" (and {skipped} more like it)" if skipped else "")


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectionContext:
    """The state shared by all connections of one node."""

    identity: LocalIdentity
    nonce: Callable[[], bytes]
    settings: TransportSettings
    counters: TransportCounters
    events: TransportEvents
    log: RateLimitedLog
    loop: asyncio.AbstractEventLoop
    tls: LinkTls | None = None


def set_socket_options(connection: socket.socket, *, dead_after_s: float) -> None:
    """Disable Nagle's algorithm, and let the kernel detect an unreachable peer after ``dead_after_s`` seconds."""
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # These exist on Linux. Other systems use their own keep-alive times. The probes start early, so that on a slow link
    # the response to the first probe arrives within the timeout.
    for name, value in (
        ("TCP_KEEPIDLE", max(1, round(dead_after_s) - KEEPALIVE_PROBES)),
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", KEEPALIVE_PROBES),
        ("TCP_USER_TIMEOUT", round(dead_after_s * 1000)),
    ):
        option = getattr(socket, name, None)
        if option is not None:
            connection.setsockopt(socket.IPPROTO_TCP, option, value)
