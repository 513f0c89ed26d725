"""What a node does about plain HTTP on a TLS port.

Proxies and scrapers show only the status of the response, so the node's log is the one place that can name the mistake.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from typing import Final

logger = logging.getLogger(__name__)

_BODY = b'{"message":"this port requires TLS; use https:// and trust the cluster\'s CA"}'
TLS_REQUIRED: Final = (
    b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-type: application/json\r\n"
    b"x-artemis-reason: tls-required\r\n"
    b"x-artemis-outcome: not-applied\r\ncontent-length: %d\r\n\r\n%b" % (len(_BODY), _BODY)
)
"""It is a 503 because clients do not try another node after a 400."""
PERIOD_S: Final = 600.0
SENDERS_MAX: Final = 20
"""The addresses that are logged in one period. Unauthenticated peers must not be able to fill the disk."""


class PlainHttpLog:
    """Logs each sender of plain HTTP once in a period."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._period_end = -math.inf
        self._logged: set[str] = set()

    def refuse(self, address: str) -> bytes:
        """Log the sender at this IP address, if that is due, and return the response to it."""
        now = self._clock()
        if now >= self._period_end:
            self._logged.clear()
            self._period_end = now + PERIOD_S
        if address not in self._logged and len(self._logged) < SENDERS_MAX:
            self._logged.add(address)
            logger.warning("refused %s: it sent plain HTTP to a TLS port, and needs https:// and the CA", address)
        return TLS_REQUIRED
