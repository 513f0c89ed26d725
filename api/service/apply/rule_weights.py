"""Decides whether a stored route rule matches its definition, and computes its weights if it does not.

A definition gives each group one weight. A stored rule splits that weight among the group's zones, in proportion to
their instance counts, which change all the time. So a rule matches if each group has the right total share.

A definition without zones makes a rule by name, so it does not match a rule by zone, and the reverse. In a rule by
zone, a group without ``zone_id`` gets weights only for the zones in which it has instances. When it gains a zone, the
rule no longer matches, and the next apply updates it.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

from msgspec.structs import replace

from artemis.api.common.apply.definitions import Group, Rule
from artemis.api.service.apply.describing import describe_rule
from artemis.api.service.traffic.rule_plans import GroupWeight, Planner
from artemis.api.service.traffic.rule_weights import Split, Weights, nonzero
from artemis.model import canonical
from artemis.traffic.model import GroupKey, RouteRule
from artemis.traffic.routes import is_active


def wanted_weights(rule: Rule) -> list[GroupWeight]:
    """The weights of a definition, as a request to set them would have them."""
    return [GroupWeight(each.group_id, each.weight, each.zone_id) for each in rule.groups]


def new_split(rule: Rule, stored: RouteRule | None, planner: Planner) -> Split | None:
    """The weights to store, or None if the rule matches. ``planner`` has the instances that exist after the apply."""
    split, current = planner.for_groups(wanted_weights(rule), is_complete=True), planner.current
    if stored is None or not is_active(stored.status):
        return split
    if split.by_name == current.by_name and nonzero(split.weights) == nonzero(current.weights):
        return None
    if not _covers_zones(rule, current, planner.registered):
        return split
    if rule.groups == describe_rule(stored, is_by_name=current.by_name).groups:
        return None
    return None if split.by_name == current.by_name and _has_shares(rule, current.weights) else split


def without_rolled_back(rule: Rule, rolled_back: Container[str]) -> tuple[Rule, list[str]]:
    """The definition with a weight of 0 for groups that were rolled back, and the names of those that lose a weight."""
    losing = [group for group in rule.groups if group.weight and canonical(group.group_id).strip() in rolled_back]
    if not losing:
        return rule, []
    groups = [replace(group, weight=0) if group in losing else group for group in rule.groups]
    return replace(rule, groups=groups), list(dict.fromkeys(group.group_id for group in losing))


def _includes(group: Group, key: GroupKey) -> bool:
    in_zone = group.zone_id is None or canonical(group.zone_id) == key.zone_id
    return in_zone and canonical(group.group_id) == key.name


def _covers_zones(rule: Rule, current: Split, sizes: Mapping[GroupKey, int]) -> bool:
    """Whether each group with a weight gets requests in all of its zones.

    A rule by name also applies to zones for which it stores no weight.
    """
    unlinked_weight = 1 if current.by_name else 0
    everywhere = {canonical(group.group_id) for group in rule.groups if group.weight and group.zone_id is None}
    return all(current.weights.get(key, unlinked_weight) for key in sizes if key.name in everywhere)


def _has_shares(rule: Rule, current: Weights) -> bool:
    """Whether the stored weights are in the proportions of the definition."""
    total, wanted_total = sum(current.values()), sum(group.weight for group in rule.groups)
    covered = 0
    for group in rule.groups:
        zones = [weight for key, weight in current.items() if weight and _includes(group, key)]
        if bool(zones) != bool(group.weight):
            return False
        # Weights that were divided among zones have been scaled up to thousands, and then rounded.
        tolerance = 1 if total >= 1_000 and len(nonzero(current)) > len(rule.groups) else 1e-6
        if abs(sum(zones) - total * group.weight / wanted_total) > tolerance:
            return False
        covered += sum(zones)
    return covered == total
