"""Tells watchers when to read the derived zone weights of a rule by name again (``artemis.traffic.zone_shares``).

The canary rule needs no reload, because its name tells callers to add up the weights of a group.
"""

from __future__ import annotations

from collections.abc import Sequence

from artemis.changes import Change, ZonesChange
from artemis.registry import Registry


def needs_zone_reloads(registry: Registry, service_id: str) -> bool:
    """Whether a service (canonical id) has a rule by name other than the canary rule."""
    if service_id not in registry.traffic.routing.memories.services:  # the fast path of most services
        return False
    service = registry.whole_service(service_id)
    rules = () if service is None or service.routes is None else service.routes.rules
    return any(rule.needs_marking for rule in rules)


def with_zone_reloads(registry: Registry, changes: Sequence[Change]) -> Sequence[Change]:
    """Add a reload after the last change of each service that needs one, unless that change is a reload."""
    if not registry.traffic.routing.memories:
        return changes
    last = {change.service_id: change for change in changes}
    followed = {
        change.revision
        for service_id, change in last.items()
        if change.type != "reload" and needs_zone_reloads(registry, service_id)
    }
    if not followed:
        return changes
    result: list[Change] = []
    for change in changes:
        result.append(change)
        if change.revision in followed:
            result.append(
                ZonesChange(change.revision, change.service_id, change.clock_ms, None, change.at_ms, change.source)
            )
    return result
