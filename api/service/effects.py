"""The effect of a pull-out or bring-back on clients. The command line, the console and the client all show this."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Annotated, Literal

from msgspec import Meta, Struct

from artemis.api.service.availability import Availability, availability_of, count_available, describe
from artemis.api.service.consul.model import NODES
from artemis.api.service.filters import DiscoveryFilters
from artemis.api.service.shares import available_members, routed_links
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, MEDIUM_BATCH_SIZE, Slicer, slices
from artemis.api.service.text import counted, shown
from artemis.api.service.unmatched import explain_unmatched
from artemis.management.model import Target
from artemis.model import canonical
from artemis.region_ids import plain_id
from artemis.registry import Registry

SUMMARY_SERVICES_MAX = 10
SERVICES_MAX = 1_000
WARNINGS_MAX = 20

WarningCode = Literal[
    "no-match", "none-available", "still-out", "already-out", "not-out", "empty-group", "unrouted", "unchanged", "more"
]


class TrafficWarning(Struct, frozen=True):
    """Something about a change that the operator may not expect. `code` is for programs, `text` for people."""

    code: WarningCode
    text: str


class CoveredService(Struct, frozen=True):
    """The effect of a pull-out or bring-back on one service."""

    service_id: str
    instances: Annotated[int, Meta(description="Registered instances that the target covers.")]
    registered: int
    in_traffic: Annotated[int, Meta(description="Instances that lookups list afterwards, whatever their status.")]
    changed: Annotated[int, Meta(description="Instances that leave lookups, or that become available.")]
    available_before: Annotated[int, Meta(description="Instances that should receive requests before the change.")]
    available: Annotated[int, Meta(description="Instances that should receive requests afterwards.")]

    @property
    def loses_all(self) -> bool:
        """Whether the change takes away the last instance that clients can use, or the last that they can see."""
        return not self.available and bool(self.available_before or (self.changed and not self.in_traffic))


class Effect(Struct, frozen=True):
    """What a pull-out or bring-back changes for clients."""

    summary: Annotated[str, Meta(description="The instances that change, such as `1 of 2 instances of orders`.")]
    services: Annotated[list[CoveredService], Meta(description="At most 1,000. Those left with nothing are first.")]
    warnings: list[TrafficWarning]
    needs_confirmation: Annotated[bool, Meta(description="A service loses its last available instance.")]


async def measure(
    registry: Registry, filters: DiscoveryFilters | None, target: Target, *, was_out: bool, is_out: bool
) -> Effect:
    """Compare what clients get with ``target`` in its old and its new state, and all else as it is now."""
    key = target.canonical
    services: list[CoveredService] = []
    urgent: list[TrafficWarning] = []
    others: list[TrafficWarning] = []
    slicer = Slicer(HEAVY_BATCH_SIZE)
    for service_id in await _services_of(registry, key):
        before, after = await availability_of(registry, filters, service_id, {key: was_out}, {key: is_out})
        await slicer.spend(1 + len(before))
        covered = await _covered(key, before, after)
        if not covered:
            continue
        service = _count(registry, service_id, before, after, covered)
        services.append(service)
        if is_out and not service.available:
            urgent.append(none_available(registry, service.service_id))
        elif is_out and not was_out:
            others += await _emptied_groups(registry, service, before, after)
        if not (is_out and was_out):
            others += islice(_unchanged(covered, is_out=is_out), WARNINGS_MAX + 1)
        del others[WARNINGS_MAX + 1 :]
    if not services and (is_out or not was_out):
        urgent.append(TrafficWarning("no-match", await explain_unmatched(registry, target, pulling_out=is_out)))
    elif was_out and is_out:
        urgent.append(TrafficWarning("already-out", f"The {describe(target)} was already pulled out."))
    elif not was_out and not is_out:
        urgent.append(TrafficWarning("not-out", f"The {describe(target)} had no pull-out of its own."))
    summary = _summary(services)
    services.sort(key=lambda each: not each.loses_all)
    needs_confirmation = any(each.loses_all for each in services)
    return Effect(summary, services[:SERVICES_MAX], bounded(chain(urgent, others)), needs_confirmation)


def none_available(registry: Registry, service_id: str) -> TrafficWarning:
    """The warning for a service that is left without an available instance."""
    text = f"This leaves {service_id} without an available instance"
    return TrafficWarning("none-available", f"{text}{_failover_clause(registry, canonical(service_id))}.")


def _failover_clause(registry: Registry, service_id: str) -> str:
    """What the loss of a service's last instance means for failover, as the end of a sentence."""
    failover = registry.failover
    if region := registry.reserved.region_of(service_id):
        local = plain_id(service_id)
        is_used = region in failover.regions_of(local)
        return f". {local} has failed over to {region}, and loses those instances too" if is_used else ""
    if failover.policy_of(service_id) is None:
        return ""
    offering = failover.offering_regions(service_id)
    if not offering:
        return ", and no region of its failover policy has one"
    current = [each for each in offering if not registry.imports.by_name[each].stale]
    destination = current[0] if current else f"{offering[0]}, whose link is stale"
    return f" in this region, so it fails over to {destination}"


def bounded(warnings: Iterable[TrafficWarning]) -> list[TrafficWarning]:
    """The first warnings, and a last one that says if there are more."""
    first = list(islice(warnings, WARNINGS_MAX + 1))
    if len(first) > WARNINGS_MAX:
        first[-1] = TrafficWarning("more", "Further warnings are omitted.")
    return first


async def _services_of(registry: Registry, target: Target) -> list[str]:
    """The canonical ids of the services that a canonical target may cover, sorted."""
    if target.is_whole_zone:
        return sorted(set(registry.service_ids()) - {NODES})
    if target.kind != "server":
        return [target.service_id]
    found = set(registry.management.routing.services_at({target.name}))
    async for chunk in slices(registry.candidates(target)):
        found.update(record.service_id for record in chunk)
    return sorted(found - {NODES})


async def _covered(
    target: Target, before: list[Availability], after: list[Availability]
) -> list[tuple[Availability, Availability]]:
    """Each instance that a canonical target covers, before and after the change."""
    pairs = slices(list(zip(before, after, strict=True)), MEDIUM_BATCH_SIZE)
    return [(old, new) async for chunk in pairs for old, new in chunk if target in new.targets]


def _count(
    registry: Registry,
    service_id: str,
    before: list[Availability],
    after: list[Availability],
    covered: Sequence[tuple[Availability, Availability]],
) -> CoveredService:
    view = registry.whole_service(service_id)
    return CoveredService(
        service_id if view is None else view.service_id,
        instances=len(covered),
        registered=len(after),
        in_traffic=sum(each.listed for each in after),
        changed=sum((old.listed and not new.listed) or (new.available and not old.available) for old, new in covered),
        available_before=count_available(before),
        available=count_available(after),
    )


def _unchanged(covered: Iterable[tuple[Availability, Availability]], *, is_out: bool) -> Iterator[TrafficWarning]:
    """A warning for each covered instance that was out anyway, or that stays out."""
    for old, new in covered:
        if (is_out and old.listed) or (not is_out and new.available):
            continue
        name = f"Instance {shown(new.instance.instance_id)} of {shown(new.instance.service_id)}"
        if is_out:
            yield TrafficWarning("already-out", f"{name} was already out: {'; '.join(old.obstacles())}.")
        else:
            yield TrafficWarning("still-out", f"{name} is still out: {'; '.join(new.obstacles())}.")


async def _emptied_groups(
    registry: Registry, service: CoveredService, before: list[Availability], after: list[Availability]
) -> list[TrafficWarning]:
    """A warning for each group that loses its last available instance while a route rule sends requests to it."""
    routing = registry.management.routing
    warnings: list[TrafficWarning] = []
    for rule in routing.rules.of_service(canonical(service.service_id))[:WARNINGS_MAX]:
        groups = [group for _, group, weight in routed_links(rule, routing) if weight]
        old, new = await available_members(groups, before), await available_members(groups, after)
        names = {canonical(group.key.name) for group, count in zip(groups, old, strict=True) if count}
        names -= {canonical(group.key.name) for group, count in zip(groups, new, strict=True) if count}
        for name in sorted(names):
            subject = f"Group {shown(name)} of rule {shown(rule.name)} of {shown(service.service_id)}"
            text = f"{subject} loses its last available instance, so other instances get its share."
            warnings.append(TrafficWarning("empty-group", text))
    return warnings


def _summary(services: list[CoveredService]) -> str:
    """A phrase such as "3 of 5 instances of orders"."""
    first, rest = services[:SUMMARY_SERVICES_MAX], services[SUMMARY_SERVICES_MAX:]
    parts = [f"{each.changed} of {each.registered} instances of {each.service_id}" for each in first]
    if rest:
        changed = counted(sum(each.changed for each in rest), "instance")
        parts.append(f"and {changed} of {counted(len(rest), 'other service')}")
    return ", ".join(parts) or "no registered instance"
