"""Decides when a periodic probe may resume the TLS session of its check's previous probe. Does no IO.

A resumed handshake is much cheaper, because the server sends no certificate. But the probe then cannot notice a
replaced certificate, so each check regularly makes a full handshake.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple

from OpenSSL import SSL

from artemis.api.jobs.checks.tls import TlsConnection

FULL_HANDSHAKE_S = 60
"""Maximum time after a full handshake for which its session is resumed."""
SESSIONS_MAX = 10_000
"""Maximum number of cached sessions; further checks make full handshakes.

There is no eviction: checks are probed round-robin, so every session would be evicted before its next use.
"""
HANDSHAKE_BYTES_MAX = 16 * 1024
"""A session keeps the server's certificates and ticket in memory, so it is not cached if they are larger."""
_GOLDEN_RATIO = 0.6180339887498949


class CachedSession(NamedTuple):
    session: SSL.Session
    address: str
    """Servers may share ticket keys but not certificates, so a session is offered only to this IP address."""
    due_s: float
    """When the next full handshake is due, on the monotonic clock."""
    not_after_s: float
    """The earliest expiry of any certificate in the chain, in Unix time."""


class Resumption:
    """The session that one probe may offer, and the probe's latest connection."""

    def __init__(self, cached: CachedSession | None) -> None:
        self.cached = cached
        self.address = ""
        self.connection: TlsConnection | None = None

    def session_for(self, address: str) -> SSL.Session | None:
        """Return the session to offer on a new connection to this IP address."""
        self.address = address
        if self.cached is not None and self.cached.address != address:
            self.cached = None
        return None if self.cached is None else self.cached.session

    @property
    def has_failed(self) -> bool:
        """Whether a handshake in which the session was offered has not completed."""
        return self.cached is not None and self.connection is not None and not self.connection.is_established


class SessionCache:
    """Holds at most one TLS session per check. A probe removes the session, and stores one again only if it passes."""

    def __init__(
        self,
        sessions_max: int = SESSIONS_MAX,
        monotonic: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._sessions_max = sessions_max
        self._monotonic = monotonic
        self._wall_clock = wall_clock
        self._sessions: dict[int, CachedSession] = {}
        self._disabled: set[int] = set()

    def take(self, check_id: int) -> Resumption | None:
        """Remove the check's session from the cache, for use by one probe. None if resumption is disabled for it."""
        if check_id in self._disabled:
            return None
        cached = self._sessions.pop(check_id, None)
        is_usable = cached is not None and self._monotonic() < cached.due_s and self._wall_clock() < cached.not_after_s
        return Resumption(cached if is_usable else None)

    def put(self, check_id: int, resumption: Resumption) -> None:
        """Cache the session of a probe that has passed."""
        connection, cached = resumption.connection, resumption.cached
        if connection is None or connection.overhead_bytes > HANDSHAKE_BYTES_MAX or len(self) >= self._sessions_max:
            return
        if (session := connection.session()) is None:
            return
        if cached is not None and connection.is_resumed:
            due_s, not_after_s = cached.due_s, cached.not_after_s  # a new ticket says nothing about the certificate
        else:
            # Each check has its own phase, so that checks that began together do not make full handshakes together.
            now_s, phase_s = self._monotonic(), check_id * _GOLDEN_RATIO % 1 * FULL_HANDSHAKE_S
            due_s = now_s + FULL_HANDSHAKE_S - (now_s - phase_s) % FULL_HANDSHAKE_S
            not_after_s = connection.not_after_s()
        self._sessions[check_id] = CachedSession(session, resumption.address, due_s, not_after_s)

    def disable(self, check_id: int) -> None:
        """Make only full handshakes for this check, until ``forget``."""
        self._disabled.add(check_id)

    def forget(self, check_id: int) -> None:
        self._sessions.pop(check_id, None)
        self._disabled.discard(check_id)

    def __len__(self) -> int:
        return len(self._sessions)
