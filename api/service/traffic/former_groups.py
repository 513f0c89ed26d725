"""Keeps a route rule small although each release has a group of its own.

A *former* group has the weight 0 in all zones, released and staged, both before and after a change of its rule. The
latest ones stay in the rule, so that they get requests if no group with a weight has an instance. An older one is
unlinked unless it is still *in use*: without its link, callers would treat its instances differently, or an operator
would lose sight of something that belongs to it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.msgpack import encode

from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.api.service.traffic.edit_limits import ITEMS_MAX, ROUTED_BYTES, RULE_BYTES_MAX, WRITTEN_BYTES_MAX
from artemis.api.service.traffic.rule_plans import Weights
from artemis.model import canonical
from artemis.registry import Registry
from artemis.traffic.model import GroupKey, RouteRule
from artemis.traffic.routes import fixed_weight
from artemis.traffic.weights import group_name

KEPT_MAX = 10
"""How many former groups a rule keeps in any case: those that were added to it last."""
RESTATED_LINKS_MAX = 48
"""A change writes the weight 0 of kept groups again, so that the log lists them, unless that is more links, or a
large rule."""
UNLINKED_LINKS_MAX = 120
"""How many links one change removes. Later changes remove the rest."""


class FormerGroups(NamedTuple):
    """What a change of a rule does with the links of its former groups."""

    untouched: frozenset[GroupKey] = frozenset()
    """It writes no weight for these."""
    unlinked: tuple[GroupKey, ...] = ()


async def former_groups(
    registry: Registry, rule: RouteRule, weights: Weights, *, stage: bool, planned: Iterable[GroupKey] = ()
) -> FormerGroups:
    """Decide on the former groups of a rule that gets ``weights``. ``planned``: groups that will get instances."""
    weighted = {link.group.name.strip() for link in rule.links if (link.weight, link.unreleased_weight) != (0, 0)}
    weighted |= {key.name.strip() for key, weight in weights.items() if weight}
    by_name: dict[str, list[GroupKey]] = {}
    for link in rule.links:
        if (name := link.group.name.strip()) not in weighted:
            by_name.setdefault(name, []).append(link.group)
    older = list(by_name)[:-KEPT_MAX]
    untouched = {key for name in older for key in by_name[name]}
    all_keys = {link.group for link in rule.links} | weights.keys()
    restated = len(all_keys) - len(untouched)
    if restated > RESTATED_LINKS_MAX or _cost(rule, restated) > WRITTEN_BYTES_MAX // 2:
        untouched = {key for keys in by_name.values() for key in keys}

    # A rollback restores the weights from before the last change of weights. The groups that had one then are not
    # former groups during that change, but would be in a later write that changes no weight.
    released = {link.group: weight for link in rule.links if (weight := fixed_weight(link.weight))}
    if not older or stage or released == {key: weight for key, weight in weights.items() if weight}:
        return FormerGroups(frozenset(untouched))

    in_use = {key.name.strip() for key in (*weights, *planned)} | await _names_in_use(registry, rule)
    room = min(UNLINKED_LINKS_MAX, _removals_max(rule, len(all_keys) - len(untouched)))
    unlinked: list[GroupKey] = []
    for name in older:
        if name not in in_use and len(unlinked) + len(by_name[name]) <= room:
            unlinked += by_name[name]
    return FormerGroups(frozenset(untouched), tuple(unlinked))


def left_behind(rule: RouteRule, weights: Weights) -> FormerGroups:
    """Decide on the links of a deleted rule that is created again with ``weights``. All others go, if that is possible
    in one request. Otherwise some stay as former groups."""
    others = [link for link in rule.links if link.group not in weights]
    weighted = [link.group for link in others if (link.weight, link.unreleased_weight) != (0, 0)]
    former = [link.group for link in others if (link.weight, link.unreleased_weight) == (0, 0)]
    room = min(ITEMS_MAX - 4 * len(weights) - 1, _removals_max(rule, len(weights)))
    return FormerGroups(frozenset(former), (*weighted, *former[: max(0, room - len(weighted))]))


def _cost(rule: RouteRule, weight_count: int) -> int:
    """About what ``check_cost`` charges for setting so many weights. Each takes two edits of the whole rule."""
    return len(encode(rule)) * (2 * weight_count + 1) + ROUTED_BYTES * len(rule.links)


def _removals_max(rule: RouteRule, weight_count: int) -> int:
    """How many links a change may remove. They get only half of what it leaves, so they never cause its refusal."""
    return (RULE_BYTES_MAX - _cost(rule, weight_count)) // 2 // len(encode(rule))


async def _names_in_use(registry: Registry, rule: RouteRule) -> set[str]:
    """The names of the service's groups that have an instance, a member, a tag or a pull-out in any zone."""
    service_id, management = canonical(rule.service_id), registry.traffic
    names = {group_name(row.instance) for row in management.routing.logical.of_service(service_id)}
    names |= {
        canonical(group.key.name).strip()
        for group in management.routing.groups.of_service(service_id)
        if group.members or group.tags or group.key.canonical.target in management.operations
    }
    # An instance that a failover lists, or may list later, would count for the largest group if its own had no link.
    policy = registry.failover.policy_of(service_id)
    imported = [] if policy is None else [f"{service_id}@{region}" for region in policy.regions]
    for view in filter(None, [registry.frozen_service(each) for each in (service_id, *imported)]):
        async for records in slices(view.all_records, MEDIUM_BATCH_SIZE):
            names.update(group_name(record.instance) for record in records)
    return names
