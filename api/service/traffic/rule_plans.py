"""Turns what an operator wants of a route rule into weights.

Operators name groups, but a rule has a separate weight for each zone of a group. The weight of a name is therefore
divided among its zones by their numbers of instances, so that "10%" holds for the whole service. In the canary rule
only the sum over the zones counts (``artemis.weights``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Annotated

from msgspec import Meta, Struct

from artemis.api.service.errors import Rejected
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.api.service.text import shown
from artemis.api.service.traffic.availability import Availability
from artemis.api.service.traffic.shares import group_of
from artemis.errors import InvalidInput
from artemis.management.model import GroupKey, LinkChange, LogRow, RouteRule
from artemis.management.routes import WEIGHT_MAX, fixed_weight
from artemis.management.zone_shares import round_weights
from artemis.model import canonical
from artemis.weights import CANARY, WeightedGroup, weights_by_name

Weights = dict[GroupKey, int]
"""The weight of each group, by its canonical key."""
Place = tuple[str, str]
"""A canonical region and zone."""


class GroupWeight(Struct, frozen=True, forbid_unknown_fields=True):
    """The weight of a group. Without `zone_id` it is divided among the zones in which the group has instances."""

    group_id: Annotated[str, Meta(pattern=r"\S")]
    weight: Annotated[int, Meta(ge=0, le=WEIGHT_MAX)]
    zone_id: str | None = None


class CanaryShare(Struct, frozen=True, forbid_unknown_fields=True):
    """The traffic share of one group. The others divide the rest in their previous ratio, or by instance count."""

    group_id: Annotated[str, Meta(pattern=r"\S")]
    percent: Annotated[float, Meta(ge=0, le=100)]


class Planner:
    """Computes weights for one rule from the instances of its service."""

    def __init__(self, service_id: str, region_id: str, name: str, rule: RouteRule | None) -> None:
        """``region_id`` is the region given to new groups if the service has no instances to take it from."""
        self._service_id, self._region_id = canonical(service_id), canonical(region_id)
        self._by_name = canonical(name) == CANARY
        links = () if rule is None or rule.deleted else rule.links
        self.current: Weights = {link.group: fixed_weight(link.weight) for link in links}
        self.registered = Counter[GroupKey]()
        self._available = Counter[GroupKey]()

    async def count(self, instances: Sequence[Availability]) -> None:
        """Count the instances of each group. Call this first."""
        async for chunk in slices(instances, MEDIUM_BATCH_SIZE):
            for each in chunk:
                if each.is_failover:
                    continue
                group = group_of(each)
                key = GroupKey(group.service_id, group.region_id, group.zone_id, group.name)
                self.registered[key] += 1
                self._available[key] += each.available

    def groups_named(self, name: str) -> list[GroupKey]:
        """The groups with this name that have instances or are in the rule.

        Client-side load balancers ignore white space around the name of a group, so without an exact match it is
        ignored here too.
        """
        keys, name = {**self.current, **self.registered}, canonical(name)
        exact = [key for key in keys if key.name == name]
        return exact or [key for key in keys if key.name.strip() == name.strip()]

    def for_groups(self, wanted: Sequence[GroupWeight]) -> Weights:
        """The weights for an explicit list. Raises ``InvalidInput`` if it is ambiguous or incomplete."""
        if not any(each.weight for each in wanted):
            raise InvalidInput("groups", "at least one weight must be above 0")
        exact: dict[GroupKey, float] = {}
        for each in wanted:
            for key, weight in self._divide(each.group_id, each.weight, each.zone_id).items():
                if key in exact:
                    raise InvalidInput("groups", f"{shown(each.group_id)} is named twice")
                exact[key] = weight
        if missing := [key for key, weight in self.current.items() if weight and key not in exact]:
            # Otherwise "next=50" would silently mean 100%.
            name, zone = shown(missing[0].name), shown(missing[0].zone_id)
            raise InvalidInput("groups", f"{name} in zone {zone} has a weight now; give it a new one, or 0")
        if self._by_name:
            exact = self._as_canary_weights(exact)
        return _whole_numbers(exact)

    def for_canary(self, wanted: CanaryShare) -> Weights:
        """The weights that give one group a share. Raises ``Rejected`` if no other group can take the rest."""
        name = next((key.name for key in self.groups_named(wanted.group_id)), canonical(wanted.group_id))
        others = self._current_by_name(name) or self._sizes_by_name(self.registered, name)
        if not others and wanted.percent < 100:
            raise Rejected(f"{shown(self._service_id)} has no instances outside group {shown(name)} to take the rest")
        exact = self._divide(name, wanted.percent)
        for other, size in others.items():
            exact |= self._divide(other, (100 - wanted.percent) * size / others.total())
        return _whole_numbers(exact)

    def _as_canary_weights(self, exact: Mapping[GroupKey, float]) -> dict[GroupKey, float]:
        """Adapt explicit weights to the canary rule, which applies the weight of a group to all of its zones."""
        names = Counter(key.name for key, weight in exact.items() if weight)
        # Zones that the operator left out need a weight of 0 to stay without requests.
        excluded = [key for key in self.registered if key.name in names and key not in exact]
        # If a group has weights in several zones, scale the total to 100. With another total, ``weights_by_name`` could
        # mistake them for weights written by version 0.3.0, and leave some zones out.
        scale = 100 / sum(exact.values()) if max(names.values()) > 1 else 1
        return {key: exact.get(key, 0.0) * scale for key in (*exact, *excluded)}

    def _current_by_name(self, excluded: str) -> Counter[str]:
        if not self._by_name:
            return self._sizes_by_name(self.current, excluded)
        groups = (WeightedGroup(key.path, key.name, weight) for key, weight in self.current.items())
        return Counter({name: size for name, size in weights_by_name(groups).items() if size and name != excluded})

    def _sizes_by_name(self, sizes: Mapping[GroupKey, int], excluded: str) -> Counter[str]:
        by_name = Counter[str]()
        for key, size in sizes.items():
            if size and key.name != excluded:
                by_name[key.name] += size
        return by_name

    def _divide(self, name: str, weight: float, zone_id: str | None = None) -> dict[GroupKey, float]:
        """Divide a weight among the zones of a group, in proportion to their instances.

        The parts of the zones with available instances add up to ``weight``, because clients skip the other zones. In
        the canary rule, the parts of all zones add up to ``weight``.
        """

        def in_zone(key: GroupKey) -> bool:
            return zone_id is None or key.zone_id == canonical(zone_id)

        keys = list(filter(in_zone, self.groups_named(name)))
        if not any(self.registered[key] for key in keys):
            # The group's instances have not started yet. Expect them wherever the service runs.
            places = {(key.region_id, key.zone_id): None for key in (*keys, *self.registered) if in_zone(key)}
            keys = [GroupKey(self._service_id, *place, canonical(name)) for place in places or [self._place(zone_id)]]
        # A zone that is empty or drained keeps a weight, so that it gets requests again when it returns.
        sizes = {key: self._available[key] or self.registered[key] or 1 for key in keys}
        if self._by_name:
            total = sum(sizes.values())
        else:
            total = sum(self._available[key] for key in keys) or sum(self.registered[key] for key in keys) or len(keys)
        return {key: weight * size / total for key, size in sizes.items()}

    def _place(self, zone_id: str | None) -> Place:
        return next((key.region_id for key in self.registered), self._region_id), canonical(zone_id)


def _whole_numbers(exact: Mapping[GroupKey, float]) -> Weights:
    """Keep weights that are whole numbers. Otherwise scale them up, so that rounding hardly changes the shares."""
    largest = max(exact.values())
    if largest <= WEIGHT_MAX and all(abs(weight - round(weight)) < 1e-9 for weight in exact.values()):
        scale = 1.0
    else:
        scale = next((each for each in (1000, 100, 10) if largest * each <= WEIGHT_MAX), WEIGHT_MAX / largest)
    return round_weights({key: weight * scale for key, weight in exact.items()})


async def previous_weights(rule: RouteRule, log: Sequence[LogRow], group_ids: Mapping[int, GroupKey]) -> Weights | None:
    """The active weights of a rule before its last change, from the operation log. None if the log has none."""
    staged: Weights = {}
    released: Weights = {}
    current = {link.group: weight for link in rule.links if (weight := fixed_weight(link.weight))}
    previous: Weights | None = None
    releasing = None
    async for chunk in slices(log):
        for row in chunk:
            change = row.subject
            if not isinstance(change, LinkChange) or change.rule_id != rule.id or change.group_id not in group_ids:
                continue
            if releasing is not None and (change.weight is not None or row.by != releasing):
                # All rows of one release (activation of staged weights) are read, so ``released`` is a state that
                # clients have seen.
                releasing, state = None, {key: weight for key, weight in released.items() if weight}
                previous = state if state and state != current else previous
            key = group_ids[change.group_id]
            if change.weight is not None:
                staged[key] = fixed_weight(change.weight)
            elif key in staged:
                released[key], releasing = staged[key], row.by
    return previous
