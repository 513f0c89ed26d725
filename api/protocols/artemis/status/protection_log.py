"""Tells the log of a node when protection against mass eviction begins and ends.

The registry decides both in the log of the cluster, and a node applies old entries again after each start. So a node
reports the present state, once it is ready, and not each decision.
"""

from __future__ import annotations

import logging

from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.leases.protection import ProtectedScope, ProtectionView
from artemis.state import RegistryState

logger = logging.getLogger(__name__)

NAMED = 3
"""Protected services that a message names."""


class ProtectionLog:
    """Looks at the registry of one node after each applied entry."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._scope: ProtectedScope | None = None
        self._began_ms = 0
        """Lease time."""
        self._held = 0
        self._ended = 0
        """Both: of the ``lease_stats`` at the beginning."""
        node.on_applied(self._look)

    def _look(self, _index: int) -> None:
        registry = self._node.registry
        scope = registry.protected_scope
        if scope == self._scope or not self._node.status().ready:
            return
        stats = registry.lease_stats
        if scope is None:
            held, ended = stats.held - self._held, stats.held_ended - self._ended
            logger.warning(
                "protection ended after %d s: of %d held leases %d ended, the others were renewed or unregistered",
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
    """What is protected, with the number of held leases and the number that may end."""
    protected = [(repr(service_id), registry.leases(service_id), held) for service_id, _, held in view.services]
    if view.since_ms is not None:
        protected = [("the registry", registry.lease_count, view.held)]
    window = f"in {view.settings.window_ms // 1000} s"
    parts = [
        f"{held} of {leases} of {name} (allowed: {view.settings.allowance(leases)} {window})"
        for name, leases, held in protected[:NAMED]
    ]
    more = len(protected) - NAMED
    return ", ".join(parts) + (f", and {more} more services" if more > 0 else "")
