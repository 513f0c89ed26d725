"""Logs when protection against mass eviction begins and ends.

A node replays old log entries after each start, so it reports only the current state, and only once it is ready.

During protection, overdue leases are *held*: they do not expire.
"""

from __future__ import annotations

import logging

from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.leases.protection import ProtectedScope, ProtectionView
from artemis.state import RegistryState

logger = logging.getLogger(__name__)

NAMED_MAX = 3
"""Maximum number of protected services that a message names."""


class ProtectionLog:
    """Checks the protection state of one node after each applied entry."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._scope: ProtectedScope | None = None
        self._began_ms = 0
        """When protection began, on the replicated clock by which leases expire."""
        self._held = 0
        self._ended = 0
        """``_held`` and ``_ended`` are the counters of ``lease_stats`` before the current protection held any lease."""
        node.on_applied(self._check)

    def _check(self, _index: int) -> None:
        registry = self._node.registry
        scope = registry.lease_protected_scope
        if scope == self._scope or not self._node.status().ready:
            return
        stats = registry.lease_stats
        if scope is None:
            held, ended = stats.held - self._held, stats.held_ended - self._ended
            logger.warning(
                "protection ended after %d s: of %d held leases %d expired, the others were renewed or unregistered",
                (registry.clock_ms - self._began_ms) // 1000,
                held,
                ended,
            )
        else:
            if self._scope is None:
                self._began_ms = registry.clock_ms
                self._held, self._ended = stats.held - registry.held(None), stats.held_ended
            logger.warning(
                "protection began, because too many leases are overdue: %s; they are held for up to %d s",
                _described(registry.protection, registry),
                registry.protection_settings.hold_ms // 1000,
            )
        self._scope = scope


def _described(view: ProtectionView, registry: RegistryState) -> str:
    """Name what is protected, with the number of held leases and the number that may expire."""
    protected = [(repr(service_id), registry.leases(service_id), held) for service_id, _, held in view.services]
    if view.since_ms is not None:
        protected = [("the registry", registry.lease_count, view.held)]
    window = f"in {view.settings.window_ms // 1000} s"
    parts = [
        f"{held} of {leases} of {name} (allowed: {view.settings.allowance(leases)} {window})"
        for name, leases, held in protected[:NAMED_MAX]
    ]
    more = len(protected) - NAMED_MAX
    return ", ".join(parts) + (f", and {more} more services" if more > 0 else "")
