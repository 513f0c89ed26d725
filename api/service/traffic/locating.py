"""Finds the region of a pull-out's target, if the request does not name it.

A pull-out goes where the target's instances are, and a bring-back where its pull-outs are. If there are several
candidates, the request is refused: they may be different machines with the same private address, or different instances
with the same id.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import aclosing
from typing import NamedTuple

from msgspec.structs import replace

from artemis.api.common.errors import guard_refusal
from artemis.api.common.text import shown
from artemis.api.service.traffic.availability import describe
from artemis.api.service.traffic.coverage import candidates, instance_of
from artemis.api.service.traffic.pull_outs import operations_on, pulled_out_parts
from artemis.catalog.machines import canonical_address
from artemis.model import canonical
from artemis.registry import Registry
from artemis.traffic.model import Target

NAMES_SHOWN = 10


class Wanted(NamedTuple):
    """A target as a request names it."""

    target: Target
    """An empty ``region_id`` is to be found."""
    default_region: str
    """The region of a target that is nowhere."""
    has_empty_region: bool = False
    """Whether the request has an empty region, and has not omitted it. This prefers instances without a region."""


async def locate(registry: Registry, wanted: Wanted, *, out: bool, author: str | None) -> Target:
    """Return the complete target. Raises ``Rejected`` if it is ambiguous.

    ``author``: for a bring-back, whose pull-outs to prefer.
    """
    target = wanted.target
    if not target.region_id:
        target = replace(target, region_id=await _region_of(registry, wanted, out=out, author=author))
    # An earlier pull-out may be stored under another spelling of an IPv6 address.
    is_stored = ":" not in target.name or operations_on(registry, target)
    return target if is_stored else _stored_form(target)


async def _region_of(registry: Registry, wanted: Wanted, *, out: bool, author: str | None) -> str:
    target = _stored_form(wanted.target).canonical
    stored = _regions_of_pull_outs(registry, target, None)
    if out:
        found = await _regions_of_instances(registry, target) or stored
    else:
        own = set[str]() if author is None else _regions_of_pull_outs(registry, target, author)
        found = own or stored or await _regions_of_instances(registry, target)
    is_unmatched = not found
    if is_unmatched:
        found = await _regions_of_service(registry, target.service_id)

    regions = _distinct(registry, target, found)
    if len(regions) == 1:
        return regions[0]
    if "" in found and wanted.has_empty_region:
        return ""
    if is_unmatched:
        return wanted.default_region
    listed = ", ".join(map(shown, regions[:NAMES_SHOWN]))
    cause = f"The {describe(wanted.target)} is in the regions {listed}"
    raise guard_refusal(f"{cause}. Nothing was changed", "ambiguous-region")


def _stored_form(target: Target) -> Target:
    return replace(target, name=canonical_address(target.name)) if target.kind == "server" else target


def _regions_of_pull_outs(registry: Registry, target: Target, author: str | None) -> set[str]:
    """Where a canonical target is pulled out, by ``author`` if there is one."""
    operations, found = registry.traffic.operations, set[str]()
    for region_id in operations.regions:
        parts = pulled_out_parts(registry, replace(target, region_id=region_id))
        # A part may be out only under an alias of this region, which has its own turn.
        standing = [each for part in parts if part in operations for each in operations[part].operations]
        if any(author is None or each.is_by(author) for each in standing):
            found.add(region_id)
    return found


async def _regions_of_instances(registry: Registry, target: Target) -> set[str]:
    """Where a canonical target would cover an instance."""
    found = set[str]()
    async with aclosing(candidates(registry, target)) as batches:
        async for batch in batches:
            for member in batch:
                # The key has the region, so most instances need not be decoded.
                key = member.key
                if key.region_id in found:
                    continue
                if registry.traffic.covers(replace(target, region_id=key.region_id), instance_of(member), key):
                    found.add(key.region_id)
    return found


async def _regions_of_service(registry: Registry, service_id: str) -> set[str]:
    """Where a service (canonical id) has instances. That is where to drain one of them in advance."""
    if not service_id:
        return set()
    async with aclosing(candidates(registry, Target("zone", "", service_id))) as batches:
        return {member.key.region_id async for batch in batches for member in batch}


def _distinct(registry: Registry, target: Target, regions: Collection[str]) -> list[str]:
    """Sort regions. Beside others, a missing region counts as the one that it stands for."""
    homes = registry.traffic.regions_like("", target.service_id)[1:]
    if len(regions) > 1 and len(homes) == 1:
        regions = {each or homes[0] for each in regions}
    return sorted(regions)


async def zones_of_group(registry: Registry, target: Target) -> list[Target]:
    """A group in all zones, zone by zone: where it has instances, or else where its service has."""
    key = target.canonical
    regions = registry.traffic.regions_like(key.region_id, key.service_id)
    of_group, of_service = set[str](), set[str]()
    async with aclosing(candidates(registry, key)) as batches:
        async for batch in batches:
            for member in batch:
                if member.key.region_id in regions:
                    instance = instance_of(member)
                    of_service.add(canonical(instance.zone_id))
                    if registry.traffic.covers(key, instance, member.key):
                        of_group.add(canonical(instance.zone_id))
    return [replace(target, kind="group", zone_id=zone_id) for zone_id in sorted(of_group or of_service or {""})]
