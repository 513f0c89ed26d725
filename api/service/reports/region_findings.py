"""The findings of ``artemis why`` about other regions: a service's failover, and the state of the imports it uses."""

from __future__ import annotations

from collections.abc import Iterator

from artemis.api.common.text import shown
from artemis.api.service.discovery.imports import import_status
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.reports.diagnosis import Finding
from artemis.consensus.status import UNKNOWN_MS
from artemis.model import canonical
from artemis.regions.failover import FAILBACK_AFTER_MS, Policy
from artemis.regions.ids import suffix_of


def region_findings(node: ReplicatedRegistry, service: str, now_ms: int) -> Iterator[Finding]:
    """The findings for a local or imported service. There are none in a cluster without imports."""
    registry, service_id = node.registry, canonical(service)
    imports, policy = registry.imports.by_name, registry.failover.policy_of(service_id)
    named = registry.reserved.region_of(service_id)
    if named:
        yield from _link(node, named, now_ms)
    elif policy is not None:
        for region in policy.regions:
            yield from _link(node, region, now_ms)
    if policy is not None:
        yield from _failover(node, service_id, policy)
    if imports and not named and registry.service(service_id) is None:
        unused = [region for region in imports if policy is None or region not in policy.regions]
        if offering := [region for region in unused if registry.service(f"{service_id}@{region}")]:
            text = f"It has instances in {', '.join(offering)}, but no failover policy lists them under this name."
            yield Finding("failover", text)
        elif (suffix := suffix_of(service_id)) and registry.whole_service(service_id) is None:
            yield Finding("link", f"The region {shown(suffix)} is not imported; the imports are {', '.join(imports)}.")


def _link(node: ReplicatedRegistry, region: str, now_ms: int) -> Iterator[Finding]:
    status = import_status(node, region, now_ms)
    if status.state == "syncing":
        yield Finding("link", f"The copy of {region} is being synchronized, and may be incomplete.")
    elif status.state == "stale":
        age = "has an unknown age" if status.age_ms >= UNKNOWN_MS else f"may be {status.age_ms // 1000} s old"
        yield Finding("link", f"The link to {region} is stale: its copy {age}. See `artemis region list`.")


def _failover(node: ReplicatedRegistry, service_id: str, policy: Policy) -> Iterator[Finding]:
    if policy.min_up is None:
        cause = "its policy always uses it"
    else:
        cause = f"fewer than {policy.min_up} own instances are up and have a weight"
        if policy.min_up == 1:
            cause = "no own instance is up and has a weight"
    for use in node.registry.failover.in_use.get(service_id, ()):
        if use.unneeded_since_ms is None:
            yield Finding("failover", f"The service has failed over to {use.region}, because {cause}.")
        else:
            left_s = max(0, use.unneeded_since_ms + FAILBACK_AFTER_MS - node.registry.clock_ms) // 1000
            yield Finding("failover", f"The service no longer needs {use.region}, which leaves it in {left_s} s.")
