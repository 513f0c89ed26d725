"""What the response to a change of a route rule says about its effect."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Annotated

from msgspec import Meta, Struct

from artemis.api.common.text import counted, percent, shown
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.api.service.traffic.availability import Availability, describe
from artemis.api.service.traffic.effects import WARNINGS_MAX, TrafficWarning
from artemis.api.service.traffic.rule_plans import GroupWeight
from artemis.api.service.traffic.shares import RuleShares, group_of
from artemis.model import canonical
from artemis.traffic.model import Target
from artemis.traffic.routes import Route
from artemis.traffic.weights import TrafficSplit


class RuleEffect(Struct, frozen=True):
    """What a change of a route rule changes for the callers that use the rule."""

    summary: Annotated[
        str, Meta(description="The effective traffic shares, such as `stable 100% -> 90%, next 0% -> 10%`.")
    ]
    rule: RuleShares
    warnings: list[TrafficWarning]
    needs_confirmation: Annotated[bool, Meta(description="The service loses its last available instance.")]


def pooled_zones(wanted: Sequence[GroupWeight]) -> Iterator[TrafficWarning]:
    """Warn about each group with weights for several zones, because the canary rule uses only their sum."""
    zones = Counter(canonical(each.group_id) for each in wanted if each.weight)
    for name in [name for name, count in zones.items() if count > 1][:WARNINGS_MAX]:
        text = f"This rule adds up the weights of group {shown(name)}, and divides the sum among all of its instances."
        yield TrafficWarning("pooled", f"{text} Rules with other names keep a weight for each zone.")


def _by_name(rule: RuleShares | None, field: str) -> dict[str, float]:
    """The sum of a field over the zones of each group."""
    if rule is None:
        return {}
    sums: dict[str, float] = {}
    for group in rule.groups:
        name = canonical(group.group_id)
        sums[name] = sums.get(name, 0) + getattr(group, field)
    return sums


def summary_of(old: RuleShares | None, new: RuleShares) -> str:
    """A phrase such as "stable 100% -> 90%, next 0% -> 10%"."""
    before, after = _by_name(old, "effective_share"), _by_name(new, "effective_share")
    parts = []
    for name in sorted(after, key=lambda name: (-after[name], name))[:WARNINGS_MAX]:
        was, now = percent(before.get(name, 0)), percent(after[name])
        parts.append(f"{name} {was} -> {now}" if any(before.values()) and was != now else f"{name} {now}")
    return ", ".join(parts) or "no groups"


async def rule_warnings(
    rule: RuleShares, route: Route | None, instances: Sequence[Availability], *, quiet: bool
) -> list[TrafficWarning]:
    """Warn about groups with a weight but no traffic, with traffic but no weight, and outside the rule.

    ``quiet`` omits the first kind, because the caller has already warned about unknown groups or an empty service.
    """
    warnings: list[TrafficWarning] = []
    wanted, effective = _by_name(rule, "share"), _by_name(rule, "effective_share")
    for name in wanted:
        if wanted[name] and not effective[name] and not quiet:
            text = f"Group {shown(name)} has no serving instance, so other groups get its {percent(wanted[name])}."
            warnings.append(TrafficWarning("empty-group", text))
        elif effective[name] and not wanted[name]:
            text = f"Group {shown(name)} gets requests despite its weight of 0: no other group has serving instances."
            warnings.append(TrafficWarning("empty-group", text))
    split, unrouted = TrafficSplit(None if route is None else route.weighted), Counter[Target]()
    async for chunk in slices(instances, MEDIUM_BATCH_SIZE):
        for each in chunk:
            if each.available and not split.pools_of(each.instance, is_failover=each.is_failover):
                unrouted[group_of(each)] += 1
    for group, count in unrouted.items():
        text = f"The rule sends nothing to the {describe(group)}, which has {counted(count, 'available instance')}."
        warnings.append(TrafficWarning("unrouted", text))
    return warnings
