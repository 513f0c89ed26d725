"""The arguments and timings that the adapters for web servers share."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from artemis.client.checks import Check, checked_checks
from artemis.client.connection.factory import checked_ttl
from artemis.errors import InvalidInput

DRAIN_S = 3.0
"""The default of ``artemis run --drain``."""
POLL_S = 0.05
"""Delay between attempts to connect to the application's port."""
WARN_AFTER_S = 10.0
"""A warning is logged if the application still does not serve after this many seconds."""


class ServerOptions(NamedTuple):
    drain_s: float
    ttl_ms: int | None
    checks: tuple[Check, ...]


def server_options(drain_s: float, ttl_ms: int | None, checks: Sequence[Check]) -> ServerOptions:
    """Validate the arguments at start, because they are used only later. Raises ``InvalidInput``."""
    if isinstance(drain_s, bool) or not isinstance(drain_s, int | float) or not 0 <= drain_s < math.inf:
        raise InvalidInput("drain_s", f"must be a number of seconds, 0 or higher, not {drain_s!r}")
    if ttl_ms is not None:
        checked_ttl("ttl_ms", ttl_ms)
    return ServerOptions(drain_s, ttl_ms, checked_checks(checks))
