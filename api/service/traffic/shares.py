"""How a route rule divides requests among its groups: by its weights, and given the instances that serve."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Annotated

from msgspec import Meta, Struct

from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer, slices
from artemis.api.service.traffic.availability import Availability
from artemis.model import Instance, Record, canonical, is_serving
from artemis.traffic.model import Group, GroupKey, Link, RouteRule, Target, targets_of
from artemis.traffic.routes import Route, Routes, fixed_weight, is_active
from artemis.traffic.routing import Routing
from artemis.traffic.weights import CANARY
from artemis.traffic.zone_shares import ZoneShares

Share = Annotated[float, Meta(ge=0, le=1)]


class RoutedGroup(Struct, frozen=True, kw_only=True):
    """The traffic share that a route rule gives one group."""

    region_id: str | None = None
    zone_id: str | None = None
    group_id: str
    share: Annotated[Share, Meta(description="Its traffic share if every group had serving instances.")]
    weight: int | None = None
    new_weight: Annotated[int | None, Meta(description="A changed weight that takes effect after `release`.")] = None
    available: Annotated[int, Meta(description="The group's available instances.")]
    effective_share: Annotated[
        Share, Meta(description="Its actual traffic share. Callers skip groups without serving instances.")
    ]


class RuleShares(Struct, frozen=True):
    """A route rule, and how it divides requests."""

    service_id: str
    name: str
    status: str
    strategy: str
    groups: list[RoutedGroup]


def routed_links(rule: RouteRule, routing: Routing) -> list[tuple[Link, Group, int]]:
    """The groups of a rule with the weights that callers get. An inactive rule or group has weight 0."""
    in_use = is_active(rule.status) and not rule.deleted
    return [
        (link, group, fixed_weight(link.weight) if in_use and is_active(group.status) else 0)
        for link in rule.links
        if (group := routing.groups.get(link.group)) and not group.deleted
    ]


def group_of(instance: Availability) -> Target:
    """The group of an instance as a canonical ``Target``, with the region from the instance's own registration."""
    # ``targets`` is empty for an instance that a failover lists from another region.
    targets = instance.targets or targets_of(instance.instance, instance.instance.key)
    return next(target for target in targets if target.kind == "group")


class GroupCounter:
    """Counts the available instances of some groups, including members that a group lists by instance id."""

    def __init__(self, groups: Iterable[Group]) -> None:
        self._static_ids = {member.instance_id for group in groups for member in group.members}
        self._by_group = Counter[Target]()
        self._group_by_id: dict[str, Target] = {}

    def add(self, instances: Iterable[Availability]) -> None:
        for each in instances:
            if each.available:
                self._by_group[own := group_of(each)] += 1
                if each.instance.instance_id in self._static_ids:
                    self._group_by_id[each.instance.instance_id] = own

    def count(self, group: Group) -> int:
        target = group.key.canonical.target
        static = sum(self._group_by_id.get(member.instance_id, target) != target for member in group.members)
        return self._by_group[target] + static


async def shares_of(rule: RouteRule, routing: Routing, instances: Sequence[Availability]) -> RuleShares:
    """How a rule divides requests among its groups, given its service's local and failover instances."""
    links = {link.group: (link, group, weight) for link, group, weight in routed_links(rule, routing)}
    route = next(iter(routing.routes([rule]).rules), Route(rule.name, rule.strategy, ()))
    zones, available = ZoneShares(route), Counter[GroupKey]()
    is_canary = canonical(rule.name) == CANARY
    # Only the Java SDK calls logical instances (static entries without a record). The canary rule serves all clients,
    # so its shares ignore them if the service has registered instances.
    skip_logical = is_canary and bool(instances) and instances[0].record is not None
    inactive = GroupCounter(group for _, group, _ in links.values())
    async for chunk in slices(instances if links else (), HEAVY_BATCH_SIZE):
        inactive.add(chunk)
        for each in chunk:
            if each.serving and not (skip_logical and each.record is None):
                for key in zones.add(each.instance, is_failover=each.is_failover):
                    available[key] += each.available
    routed = {group.key for group in route.groups}
    available.update({key: inactive.count(group) for key, (_, group, _) in links.items() if key not in routed})
    total = sum(weight for _, _, weight in links.values()) or 1
    configured = {key: weight / total for key, (_, _, weight) in links.items()}
    if routing.is_by_name(rule):
        configured = zones.configured()
    effective = zones.shares()
    groups = []
    # A rule by name also gets a row for each zone in which its groups have started instances since it was set.
    for key in {**links, **effective}:
        link, group, _ = links.get(key, (None, None, 0))
        spelled = key if group is None else group.key
        groups.append(
            RoutedGroup(
                region_id=spelled.region_id or None,
                zone_id=spelled.zone_id or None,
                group_id=spelled.name,
                share=_rounded(configured.get(key, 0)),
                weight=None if link is None else link.weight,
                new_weight=None if link is None or link.weight == link.unreleased_weight else link.unreleased_weight,
                available=available[key],
                effective_share=_rounded(effective.get(key, 0)),
            )
        )
    return RuleShares(rule.service_id, rule.name, rule.status.lower(), rule.strategy, groups)


def _rounded(share: float) -> float:
    """Remove the noise of floating-point sums, which would show 0.9 as 0.9000000000000001, or exceed 1."""
    return round(float(share), 12)


async def with_current_zones(routes: Routes, listed: Sequence[Record]) -> Routes:
    """The routes for a lookup, in which each rule by name has weights for the zones of the ``listed`` instances."""
    if not routes.has_rule_by_name:
        return routes
    rules: list[Route] = []
    slicer, work = Slicer(HEAVY_BATCH_SIZE), 0
    for rule in routes.rules:
        if rule.by_name:
            await slicer.spend(work)  # that of the previous rule, so that a small service with one rule never yields
            work = len(rule.groups) + len(listed) + len(routes.logical)
        rules.append(await _in_current_zones(rule, listed, routes.logical) if rule.by_name else rule)
    return Routes(tuple(rules), routes.logical)


async def _in_current_zones(rule: Route, listed: Sequence[Record], logical: Iterable[Instance]) -> Route:
    zones = ZoneShares(rule)
    async for chunk in slices(listed, HEAVY_BATCH_SIZE):
        for record in chunk:
            if is_serving(instance := record.instance):
                zones.add(instance, is_failover=record.source == "failover")
    static = {instance_id for group in rule.groups for instance_id in group.instance_ids}
    for instance in logical:
        if instance.instance_id in static or canonical(rule.name) != CANARY:
            zones.add(instance)
    return zones.rebalanced()
