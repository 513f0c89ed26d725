"""Finds the region of a pull-out's target, and the zone of a group, if the request does not name them.

A pull-out goes where the target's instances are, and a bring-back where its pull-outs are. A region or zone that the
request names is never replaced. If there are several candidates, the request is refused: they may be different
machines with the same private address, or different instances with the same id.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import aclosing
from typing import NamedTuple

from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.common.errors import Rejected, guard_refusal
from artemis.api.common.text import shown
from artemis.api.service.slicing import slices
from artemis.api.service.traffic.availability import describe
from artemis.api.service.traffic.coverage import candidates, instance_of
from artemis.api.service.traffic.pull_outs import operations_on
from artemis.api.service.traffic.unmatched import unknown_group
from artemis.catalog.machines import canonical_address
from artemis.errors import ReasonCode
from artemis.model import Instance, InstanceKey, canonical
from artemis.registry import Registry
from artemis.traffic.model import Target

NAMES_SHOWN = 10


class Wanted(NamedTuple):
    """A target as a request names it."""

    target: Target
    """An empty ``region_id`` is to be found, and so is the empty ``zone_id`` of a group."""
    default_region: str
    """The region of a target that is nowhere."""
    has_empty_region: bool = False
    """Whether the request has an empty region, and has not omitted it. This prefers instances without a region."""


class _Place(NamedTuple):
    """Where a target may be, in canonical form."""

    region_id: str
    zone_id: str


async def locate(
    registry: Registry, wanted: Wanted, scope: ServiceScope | None, *, out: bool, author: str | None, strict: bool
) -> Target:
    """Return the complete target. Raises ``Rejected`` if it is ambiguous.

    ``author``: for a bring-back, whose pull-outs to prefer. ``scope``: the services that an error may suggest.
    """
    target = wanted.target
    if not target.region_id or _lacks_zone(target):
        key = _stored_form(target).canonical
        stored = await _places_of_pull_outs(registry, key)
        if out:
            places = await _places_of_instances(registry, key) or stored
        else:
            own = {each for each in stored if _has_pull_out_by(registry, _at(key, each), author)}
            places = own or stored or await _places_of_instances(registry, key)
        is_unmatched = not places
        if is_unmatched:
            places = await _places_of_service(registry, key)

        if not target.region_id:
            regions = _distinct_regions(registry, key, places)
            region_id = wanted.default_region
            if len(regions) == 1:
                region_id = regions[0]
            elif "" in {each.region_id for each in places} and wanted.has_empty_region:
                region_id = ""
            elif regions and not is_unmatched:
                raise _refusal(f"The {_named(target)} is in the regions {_listed(regions)}", "ambiguous-region")
            target = replace(target, region_id=region_id)

        if _lacks_zone(target):
            same = registry.traffic.regions_like(canonical(target.region_id), key.service_id)
            zones = sorted({each.zone_id for each in places if each.region_id in same})
            if len(zones) == 1:
                target = replace(target, zone_id=zones[0])
            elif zones and is_unmatched:
                text = await unknown_group(registry, target, scope)
                raise _refusal(text, "no-match" if strict else "ambiguous-zone")
            # A request that is not strict may mean the instances that have no zone. They have no other name.
            elif zones and (strict or "" not in zones):
                raise _refusal(f"The {_named(target)} is in the zones {_listed(zones)}", "ambiguous-zone")

    # An earlier pull-out may be stored under another spelling of an IPv6 address.
    is_stored = ":" not in target.name or operations_on(registry, target)
    return target if is_stored else _stored_form(target)


def _lacks_zone(target: Target) -> bool:
    return target.kind == "group" and not target.zone_id


def _stored_form(target: Target) -> Target:
    return replace(target, name=canonical_address(target.name)) if target.kind == "server" else target


def _at(target: Target, place: _Place) -> Target:
    return replace(target, region_id=place.region_id, zone_id=place.zone_id)


def _has_pull_out_by(registry: Registry, target: Target, author: str | None) -> bool:
    return author is not None and any(each.is_by(author) for each in operations_on(registry, target))


def _in_named_region(registry: Registry, target: Target, places: Iterable[_Place]) -> set[_Place]:
    if not target.region_id:
        return set(places)
    same = registry.traffic.regions_like(target.region_id, target.service_id)
    return {each for each in places if each.region_id in same}


async def _places_of_pull_outs(registry: Registry, target: Target) -> set[_Place]:
    """Where a canonical target is pulled out."""
    traffic = registry.traffic
    if _lacks_zone(target):
        groups = [each.key.canonical for each in traffic.routing.groups.of_service(target.service_id)]
        possible = [_Place(each.region_id, each.zone_id) for each in groups if each.name == target.name]
    else:
        possible = [_Place(region_id, target.zone_id) for region_id in traffic.operations.regions]
    found = [each async for chunk in slices(possible) for each in chunk if traffic.is_out(_at(target, each))]
    return _in_named_region(registry, target, found)


async def _places_of_instances(registry: Registry, target: Target) -> set[_Place]:
    """Where a canonical target would cover an instance."""

    def is_covered(place: _Place, instance: Instance, key: InstanceKey) -> bool:
        return registry.traffic.covers(_at(target, place), instance, key)

    return await _places(registry, target, target, is_covered)


async def _places_of_service(registry: Registry, target: Target) -> set[_Place]:
    """Where the service of a canonical target has instances. That is where to drain one of them in advance."""
    if not target.service_id:
        return set()
    whole_service = Target("zone", target.region_id, target.service_id)
    return await _places(registry, target, whole_service, lambda *_: True)


async def _places(
    registry: Registry, target: Target, searched: Target, accepts: Callable[[_Place, Instance, InstanceKey], bool]
) -> set[_Place]:
    """The places of ``target`` at those candidates of ``searched`` that ``accepts`` selects."""
    found = set[_Place]()
    lacks_zone = _lacks_zone(target)
    async with aclosing(candidates(registry, searched)) as batches:
        async for batch in batches:
            for member in batch:
                # The key has the region, so most instances need not be decoded.
                key = member.key
                zone_id = canonical(instance_of(member).zone_id) if lacks_zone else target.zone_id
                place = _Place(key.region_id, zone_id)
                if place not in found and accepts(place, instance_of(member), key):
                    found.add(place)
    return _in_named_region(registry, target, found)


def _distinct_regions(registry: Registry, target: Target, places: Iterable[_Place]) -> list[str]:
    """The regions of ``places``. Beside others, a missing region counts as the one that it stands for."""
    regions = {each.region_id for each in places}
    homes = registry.traffic.regions_like("", target.service_id)[1:]
    if len(regions) > 1 and len(homes) == 1:
        regions = {each or homes[0] for each in regions}
    return sorted(regions)


def _named(target: Target) -> str:
    if _lacks_zone(target):
        return f"group {shown(target.name)} of {shown(target.service_id)}"
    return describe(target)


def _listed(names: list[str]) -> str:
    return ", ".join(map(shown, names[:NAMES_SHOWN]))


def _refusal(cause: str, reason_code: ReasonCode) -> Rejected:
    ending = "" if cause.endswith(("?", ".")) else "."
    return guard_refusal(f"{cause}{ending} Nothing was changed", reason_code)
