"""The operations that have a rate limit, and their default limits (``java-http.md`` 4.3)."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

WINDOW_S = 10
LIMIT_MAX = 10_000_000

DEFAULT_LIMITS: Mapping[str, int] = MappingProxyType(
    {
        "register": 100_000,
        "heartbeat": 100_000,
        "unregister": 100_000,
        "replication-register": 1_000_000,
        "replication-heartbeat": 1_000_000,
        "replication-unregister": 1_000_000,
        "replication-get-services": 1_000_000,
        "up-registry-nodes": 10_000,
        "up-discovery-nodes": 10_000,
        "get-cluster": 30,
        # The Java server's shipped configuration lowers this limit from 30, because the operation reads all leases.
        "get-leases": 10,
        "get-legacy-leases": 30,
        "get-config": 30,
        "get-deployment": 30,
        "dns": 10_000,
        # Limited because every node applies each management change without yielding to the event loop.
        "manage": 1_000,
        "get-groups": 30,
        "get-route-rules": 30,
        "get-route-rule-groups": 30,
        "get-logs": 30,
        "get-services": 30,
    }
)
"""Requests per ``WINDOW_S`` seconds, by the operation names of the Java server. ``dns``: responses over UDP."""
