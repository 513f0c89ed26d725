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
from artemis.api.service.traffic.edit_limits import ROUTED_BYTES, WRITTEN_BYTES_MAX
from artemis.api.service.traffic.rule_plans import Weights
from artemis.management.model import GroupKey, RouteRule
from artemis.management.routes import fixed_weight
from artemis.model import canonical
from artemis.registry import Registry
from artemis.weights import group_name

KEPT_MAX = 10
"""How many former groups a rule keeps in any case: those that were added to it last."""
RESTATED_LINKS_MAX = 48
"""A change writes the weight 0 of kept groups again, so that the log lists them, unless it would write more links."""
UNLINKED_LINKS_MAX = 120
"""How many links one change removes. Later changes remove the rest."""


class FormerGroups(NamedTuple):
    """What a change of a rule does with the links of its former groups."""

    untouched: frozenset[GroupKey] = frozenset()
    """It writes no weight for these. They include ``unlinked``."""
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
    if len(all_keys) - len(untouched) > RESTATED_LINKS_MAX:
        untouched = {key for keys in by_name.values() for key in keys}

    # A rollback restores the weights from before the last change of weights. The groups that had one then are not
    # former groups during that change, but would be in a later write that changes no weight.
    released = {link.group: weight for link in rule.links if (weight := fixed_weight(link.weight))}
    if not older or stage or released == {key: weight for key, weight in weights.items() if weight}:
        return FormerGroups(frozenset(untouched))

    in_use = {key.name.strip() for key in (*weights, *planned)} | await _names_in_use(registry, rule)
    # Each edit is charged the whole rule, and a weight takes two. Removals use only half of what the change leaves of
    # the request's limit, so that they never cause its refusal.
    rule_bytes = len(encode(rule))
    needed = rule_bytes * (2 * (len(all_keys) - len(untouched)) + 1) + ROUTED_BYTES * len(all_keys)
    room = min(UNLINKED_LINKS_MAX, (WRITTEN_BYTES_MAX - needed) // 2 // rule_bytes)
    unlinked: list[GroupKey] = []
    for name in older:
        if name not in in_use and len(unlinked) + len(by_name[name]) <= room:
            unlinked += by_name[name]
    return FormerGroups(frozenset(untouched), tuple(unlinked))


async def _names_in_use(registry: Registry, rule: RouteRule) -> set[str]:
    """The names of the service's groups that have an instance, a member, a tag or a pull-out in any zone."""
    service_id, management = canonical(rule.service_id), registry.management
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
