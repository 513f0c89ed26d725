"""The share of requests that a route rule gives each group in each zone.

Reports show these shares. Lookups need them for a rule by name, whose weights apply to a group across all zones: the
Java SDK, and Python clients before 0.11.0, need a separate weight for each zone. Those are derived from the current
instances for each lookup, so the stored rule does not have to change when a group gains or loses a zone.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from artemis.model import Instance, canonical
from artemis.traffic.model import GroupKey
from artemis.traffic.routes import MEMBERS_MAX, Route, RoutedGroup
from artemis.traffic.weights import WEIGHT_MAX, TrafficSplit, group_name, own_weight, weights_by_name

_TOTALS = (100, WEIGHT_MAX)
_TINY_SHARE = 1e-12
"""Rounds to the smallest weight above 0."""


class ZoneShares:
    """Adds up the shares of a service's instances by group and zone. ``add`` all instances before reading a sum."""

    def __init__(self, rule: Route) -> None:
        self._rule = rule
        self._split = TrafficSplit(rule.weighted)
        self._linked = {f"/{group.key.path}": group.key for group in rule.groups}
        self._groups_at: dict[tuple[str | None, str | None, str | None, str], tuple[GroupKey, bool]] = {}
        """The results of ``_group``, which the instances of a group in a zone share."""
        self._classes = Counter[tuple[GroupKey, str, int]]()
        """Number of instances by group, ``TrafficSplit`` pool and instance weight."""
        self._guests: dict[GroupKey, list[str]] = {}
        """By group: ids of the instances that count towards it although they registered with another group name."""

    def add(self, instance: Instance, *, is_failover: bool = False) -> list[GroupKey]:
        """Count a serving instance, and return its groups. The list is empty if the rule does not cover it."""
        weight, keys = own_weight(instance), []
        for pool in self._split.add(instance, weight, is_failover=is_failover):
            place = instance.region_id, instance.zone_id, instance.group_id, pool
            key, is_guest = self._groups_at.get(place) or self._groups_at.setdefault(place, self._group(instance, pool))
            if is_guest and len(guests := self._guests.setdefault(key, [])) < MEMBERS_MAX:
                guests.append(instance.instance_id)
            self._classes[key, pool, weight] += 1
            keys.append(key)
        return keys

    def _group(self, instance: Instance, pool: str) -> tuple[GroupKey, bool]:
        """The group in which an instance counts towards a pool, and whether it has registered with another name."""
        if pool in self._linked:
            return self._linked[pool], False
        # The pool is a group name of a rule by name.
        key = GroupKey(canonical(instance.service_id), canonical(instance.region_id), canonical(instance.zone_id), pool)
        return key, pool != group_name(instance)

    def shares(self) -> dict[GroupKey, float]:
        """The share of each group that has instances. A rule by name also covers zones that it does not list."""
        if not self._split.pool_shares():
            return {}
        shares: dict[GroupKey, float] = {}
        for (key, pool, weight), count in self._classes.items():
            shares[key] = shares.get(key, 0.0) + count * self._split.share((pool,), weight)
        return shares

    def configured(self) -> dict[GroupKey, float]:
        """The shares of a rule by name if every group had instances.

        A group's share is split between its zones by their actual traffic, or, without traffic, by the stored weights.
        """
        weights = weights_by_name(self._rule.weighted.groups)
        actual = _by_name((key, share) for key, share in self.shares().items() if share)
        stored = _by_name((group.key, group.weight) for group in self._rule.groups if group.weight)
        shares: dict[GroupKey, float] = {}
        for name, zones in stored.items():
            sizes = actual.get(name, zones)
            unit = weights[name] / sum(weights.values()) / sum(sizes.values())
            shares |= {key: size * unit for key, size in sizes.items()}
        return shares

    def rebalanced(self) -> Route:
        """A rule by name with weights for the zones in which its groups have instances now.

        They total 100 or 10,000, because clients may take another total for weights that version 0.3.0 has stored, and
        leave zones out (``weights_by_name``). Only a rule of an earlier release keeps its total while its zones do.
        """
        shares, stored = self.configured(), {group.key: group for group in self._rule.groups}
        total = sum(group.weight for group in stored.values())
        if not total:
            return self._rule
        is_static = all(
            key in stored and set(ids) <= set(stored[key].instance_ids) for key, ids in self._guests.items()
        )
        errors = [abs(group.weight / total - shares.get(key, 0)) for key, group in stored.items()]
        keeps_total = total in _TOTALS or not self._rule.has_memory
        if keeps_total and is_static and shares.keys() <= stored.keys() and max(errors) < 1 / WEIGHT_MAX:
            weights = {key: group.weight for key, group in stored.items() if group.weight}
        else:
            # A group may have no instances in a zone, but static members that register later. It needs a weight there,
            # because 0 would tell clients to exclude the zone.
            awaited = {key: _TINY_SHARE for key, group in stored.items() if group.weight and group.instance_ids}
            weights = _with_exact_total(awaited | shares)
        # Callers use the groups without a weight as a last resort, but only in the zones that the rule lists.
        names = {key.name.strip() for key in weights}
        weights |= {key: 0 for key, _, _ in self._classes if key.name.strip() not in names}
        return replace(self._rule, groups=tuple(self._groups_with(weights, stored)))

    def _groups_with(
        self, weights: Mapping[GroupKey, int], stored: Mapping[GroupKey, RoutedGroup]
    ) -> Iterator[RoutedGroup]:
        for key in {**stored, **weights}:
            group = stored.get(key) or RoutedGroup(key, 0, (), None)
            if key in weights:
                instance_ids = tuple(dict.fromkeys((*group.instance_ids, *self._guests.get(key, ()))))
                yield replace(group, weight=weights[key], instance_ids=instance_ids)
            elif not group.weight:
                yield group


def _with_exact_total(shares: Mapping[GroupKey, float]) -> dict[GroupKey, int]:
    """Weights above 0 for shares above 0. They total 100 if that is exact, and otherwise 10,000."""
    are_percentages = all(share >= 0.005 and abs(100 * share - round(100 * share)) < 1e-9 for share in shares.values())
    total = _TOTALS[0] if are_percentages else _TOTALS[1]
    weights = round_weights({key: share * total for key, share in shares.items()})
    # The largest weights absorb the rounding errors, because that changes their shares least.
    excess = sum(weights.values()) - total
    for key in sorted(weights, key=weights.__getitem__, reverse=True):
        taken = min(excess, weights[key] - 1)
        weights[key] -= taken
        excess -= taken
    return weights


def round_weights(exact: Mapping[GroupKey, float]) -> dict[GroupKey, int]:
    """Round weights so that the errors within a group name cancel out. Only 0 becomes 0."""
    rounded = {}
    errors: dict[str, float] = {}
    for key, weight in exact.items():
        wanted = weight + errors.get(key.name, 0.0)
        rounded[key] = min(WEIGHT_MAX, max(1, round(wanted))) if weight else 0
        errors[key.name] = wanted - rounded[key]
    return rounded


def _by_name(sizes: Iterable[tuple[GroupKey, float]]) -> dict[str, dict[GroupKey, float]]:
    by_name: dict[str, dict[GroupKey, float]] = {}
    for key, size in sizes:
        by_name.setdefault(key.name.strip(), {})[key] = size
    return by_name
