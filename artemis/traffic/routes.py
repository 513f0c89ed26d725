"""Routes: the groups, weights and logical (operator-defined) instances in a lookup response.

The registry does not choose an instance. It tells callers the rules, and their libraries choose.

See section 4 of ``tests/contract/specs/management.md``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from itertools import islice

import msgspec

from artemis.model import Instance, canonical, encode_instance
from artemis.traffic.model import DEFAULT_GROUP, Group, GroupKey, RouteRule, RuleMemory
from artemis.traffic.weights import CANARY, Rule, WeightedGroup

ACTIVE = "active"
WEIGHTED = "weighted-round-robin"
"""The strategy of the rules that Artemis creates."""
CANARY_RULE = "canary-route-rule"
"""Lookups also list the instances in the groups of this rule, because callers may not know them otherwise."""

MEMBERS_MAX = 1_000
"""Maximum number of instances listed per canary group. The list is in every lookup response, and encoding it blocks the
event loop."""
REPEATED_BYTES_MAX = 2 * 1024 * 1024
"""Limit on the total size of the instances that a response repeats in several canary groups. Beyond it, a group has
only their ids. A thousand groups with the same large members would otherwise make a lookup of gigabytes."""

WEIGHT_UNSET = 5
WEIGHT_MAX = 10_000


class RoutedGroup(msgspec.Struct, frozen=True, gc=False):
    """A group in a route."""

    key: GroupKey
    """In canonical form."""
    weight: int
    instance_ids: tuple[str, ...]
    """Static members, registered or not."""
    tags: Mapping[str, str] | None
    instances: tuple[Instance, ...] | None = None
    """Listed members. Only for the canary rule."""


class Route(msgspec.Struct, frozen=True, gc=False):
    """An active route rule with its active groups."""

    name: str
    strategy: str
    groups: tuple[RoutedGroup, ...]
    by_name: bool = False
    """Whether the weights of a group apply to all its zones (``is_by_name``)."""
    has_memory: bool = True
    """False for a rule that has not changed since ``formats.RULE_MEMORY``."""

    @property
    def needs_marking(self) -> bool:
        """Whether it is by name, and callers cannot tell that from its name."""
        return self.by_name and canonical(self.name) != CANARY

    @property
    def weighted(self) -> Rule:
        """The rule in the form that ``artemis.traffic.weights`` takes."""
        groups = (
            WeightedGroup(each.key.path, each.key.name.strip(), each.weight, each.instance_ids) for each in self.groups
        )
        return Rule(self.name, tuple(groups), self.by_name)


class Routes(msgspec.Struct, frozen=True, gc=False):
    """All routes of a service, and its logical instances."""

    rules: tuple[Route, ...] = ()
    logical: tuple[Instance, ...] = ()

    @property
    def canary(self) -> Rule | None:
        """The rule that applies by default, if the service has it."""
        return next((rule.weighted for rule in self.rules if canonical(rule.name) == CANARY), None)

    @property
    def has_rule_by_name(self) -> bool:
        """Whether the weights that lookups show depend on the zones of the instances (``zone_shares``)."""
        return any(rule.by_name for rule in self.rules)

    @property
    def lists_instances(self) -> bool:
        """Whether a lookup shows instances in these routes: logical ones, or the members of canary groups."""
        return bool(self.logical) or any(canonical(rule.name) == CANARY_RULE for rule in self.rules)

    def member_test(self) -> Callable[[Instance], bool] | None:
        """A stateful filter that passes the listed instances which ``with_members`` needs. None if it needs none."""
        groups = [group for rule in self.rules if canonical(rule.name) == CANARY_RULE for group in rule.groups]
        named = {instance_id for group in groups for instance_id in group.instance_ids}
        room = {group.key: MEMBERS_MAX for group in groups}

        def is_member(instance: Instance) -> bool:
            if room.get(key := _group_of(instance)):
                room[key] -= 1
                return True
            return instance.instance_id in named

        return is_member if groups else None

    def with_members(self, listed: Iterable[Instance]) -> Routes:
        """A copy of these routes with the members of each canary group filled in from ``listed``."""
        if not any(canonical(rule.name) == CANARY_RULE for rule in self.rules):
            return self
        listed = tuple(listed)
        by_id = {instance.instance_id: instance for instance in (*self.logical, *listed)}
        of_group: dict[GroupKey, list[Instance]] = {}
        for instance in listed:
            of_group.setdefault(_group_of(instance), []).append(instance)
        seen: set[str] = set()
        room = REPEATED_BYTES_MAX

        def fits(instance: Instance) -> bool:
            nonlocal room
            if instance.instance_id not in seen:
                seen.add(instance.instance_id)
                return True
            if room > 0:
                room -= len(encode_instance(instance))
            return room > 0

        def filled(group: RoutedGroup) -> RoutedGroup:
            members = _members(group, by_id, of_group.get(group.key, ()))
            return msgspec.structs.replace(group, instances=tuple(filter(fits, members)))

        rules = tuple(
            msgspec.structs.replace(rule, groups=tuple(map(filled, rule.groups)))
            if canonical(rule.name) == CANARY_RULE
            else rule
            for rule in self.rules
        )
        return Routes(rules, self.logical)


def _group_of(instance: Instance) -> GroupKey:
    group = canonical(instance.group_id) or DEFAULT_GROUP
    return GroupKey(canonical(instance.service_id), canonical(instance.region_id), canonical(instance.zone_id), group)


def _members(group: RoutedGroup, by_id: Mapping[str, Instance], dynamic: Iterable[Instance]) -> Iterable[Instance]:
    members = {instance_id: by_id[instance_id] for instance_id in group.instance_ids if instance_id in by_id}
    members |= {instance.instance_id: instance for instance in dynamic}
    return islice(members.values(), MEMBERS_MAX)


def routes_of(
    rules: Iterable[RouteRule],
    groups: Mapping[GroupKey, Group],
    logical: Iterable[Instance],
    memory_of: Callable[[RouteRule], RuleMemory | None],
) -> Routes:
    """Build a service's routes from its rules.

    Inactive and deleted rules and groups are left out, and so are rules without a group.
    """
    routes: list[Route] = []
    for rule in rules:
        if rule.deleted or not is_active(rule.status):
            continue
        routed = tuple(
            RoutedGroup(
                link.group,
                fixed_weight(link.weight),
                tuple(member.instance_id for member in group.members),
                group.tags or None,
            )
            for link in rule.links
            if (group := groups.get(link.group)) is not None and not group.deleted and is_active(group.status)
        )
        if routed:
            memory = memory_of(rule)
            routes.append(Route(rule.name, rule.strategy, routed, is_by_name(rule, memory), memory is not None))
    return Routes(tuple(routes), tuple(msgspec.structs.replace(instance, status="up") for instance in logical))


def is_by_name(rule: RouteRule, memory: RuleMemory | None) -> bool:
    """Whether the weights of a rule apply to a group in all zones. Those of the canary rule always do."""
    return canonical(rule.name) == CANARY or (memory is not None and memory.by_name)


def is_active(status: str) -> bool:
    """Whether a rule or group with this status takes part in routing."""
    return canonical(status) == ACTIVE


def fixed_weight(weight: int | None) -> int:
    """The weight that callers get: ``WEIGHT_UNSET`` if it is unreleased or negative, and at most ``WEIGHT_MAX``."""
    return WEIGHT_UNSET if weight is None or weight < 0 else min(weight, WEIGHT_MAX)
