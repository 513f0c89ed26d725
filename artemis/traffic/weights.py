"""Effective weights: the share of a service's requests that each instance gets under a route rule.

The server's views, the operator's reports and the Python client all compute shares here, so they agree.

A rule stores one weight for each group in each zone. A rule *by name* adds up the weights of a group name, and that sum
applies to the group's instances wherever they run. So a group keeps its share when it gains or loses a zone. The rule
``canary`` is always by name. In a rule *by zone*, each zone of a group has its own weight.

Within a group, instances divide its share by their own weights. The share of a group without serving instances goes
to the other groups. So an instance with a weight of 0, its own or its group's, gets no requests while another can take
them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from itertools import product
from math import gcd
from typing import NamedTuple

from artemis.model import Instance, canonical

CANARY = "canary"
"""Name of the route rule that applies unless a caller chooses another."""
NO_RULE = "none"
"""The rule name with which a caller asks for all instances, with their own weights."""
DEFAULT_GROUP = "default"
"""Group of the instances that name none."""
WEIGHT_MAX = 10_000
"""Largest weight of an instance, and of a group in a rule."""

_PERCENT_TOTALS = (100, 1_000, 10_000, 100_000)
"""The possible totals of a canary rule's weights: 100, or a higher power of ten for fractional percentages."""
_SEARCHED_GROUPS_MAX = 12


class WeightedGroup(NamedTuple):
    """A group in one zone, with its weight in a rule."""

    path: str
    """As ``group_path`` returns it."""
    name: str
    """As ``group_name`` returns it."""
    weight: int
    instance_ids: tuple[str, ...] = ()
    """Static members: instances that belong to the group regardless of their own ``group_id``."""


class Rule(NamedTuple):
    """An active route rule with its active groups."""

    name: str
    groups: tuple[WeightedGroup, ...]
    by_name: bool = False


Pools = tuple[str, ...]
"""The pools of an instance. A pool is a set of instances with one weight: a group name or a group path."""


def applied_rule(name: str | None, names: Container[str]) -> str | None:
    """Return which of a service's rules applies to a caller that asks for ``name``. All names are canonical.

    A caller often names one rule for all the services that it calls. Those that lack it keep their canary.
    """
    if not name or name == NO_RULE:
        return None
    if name in names:
        return name
    return CANARY if CANARY in names else None


def own_weight(instance: Instance) -> int:
    """Return the instance's ``weight`` metadata if it is an integer from 0 to 10,000, otherwise 1."""
    text = (instance.metadata or {}).get("weight") or ""
    weight = int(text) if text.isascii() and text.isdecimal() and len(text) <= 19 else 1
    return weight if weight <= WEIGHT_MAX else 1


def group_name(instance: Instance) -> str:
    """Return the canonical name of the group that an instance names."""
    return canonical(instance.group_id).strip() or DEFAULT_GROUP


def group_path(instance: Instance) -> str:
    """Return ``service/region/zone/group`` in lower case and without blank parts, as lookups name a group."""
    parts = (instance.service_id, instance.region_id, instance.zone_id, group_name(instance))
    return "/".join(filter(None, (canonical(part).strip() for part in parts)))


class TrafficSplit:
    """Divides the requests of a service among its serving instances, by a route rule and their own weights.

    First ``add`` every serving instance, then ask for each ``share``. A caller can do both in batches. The shares add
    up to 1, and an instance with a share of 0 must get no requests.
    """

    def __init__(self, rule: Rule | None) -> None:
        groups = () if rule is None else rule.groups
        self._by_name = rule is not None and (rule.by_name or canonical(rule.name) == CANARY)
        self.weights: dict[str, int] = weights_by_name(groups) if self._by_name else {}
        """The weight of each pool."""
        self._names = set(self.weights)
        self._heaviest = max(sorted(self.weights), key=self.weights.__getitem__, default=None)
        self._pool_by_path: dict[str, str] = {}
        self._static_pools: dict[str, list[str]] = {}
        for group in groups:
            # In the canary rule, a zone of weight 0 gets its own pool, because the operator has excluded that zone.
            if self._by_name and (group.weight or not self.weights[group.name]):
                pool = group.name
            else:
                pool = f"/{group.path}"
                self.weights[pool] = group.weight
            self._pool_by_path[group.path] = pool
            for instance_id in group.instance_ids:
                self._static_pools.setdefault(instance_id, []).append(pool)
        self._pools_by_location: dict[tuple[str | None, str | None, str | None, bool], Pools] = {}
        self._counts = Counter[str]()
        self._own_totals = Counter[str]()
        self._count = self._own_total = 0
        self._unit_shares: dict[str, float] | None = None

    def pools_of(self, instance: Instance, *, is_failover: bool = False) -> Pools:
        """Return the pools of an instance; none if the rule does not cover it.

        ``is_failover``: the instance is a failover copy from another region. That cannot be inferred from its fields:
        any id may contain ``@``, and its ``region_id`` is whatever it registered with.
        """
        location = (instance.region_id, instance.zone_id, instance.group_id, is_failover)
        pools = self._pools_by_location.get(location)
        if pools is None:
            pools = self._pools_by_location[location] = self._pools_at(instance, is_failover)
        if static := self._static_pools.get(instance.instance_id):
            return tuple(dict.fromkeys((*pools, *static)))
        if not pools and self._heaviest is not None and is_failover:
            # Another region may name its groups differently. Put the instance in the group with the highest weight,
            # because it would otherwise get no traffic.
            return (self._heaviest,)
        return pools

    def gives_weight(self, instance: Instance, *, is_failover: bool = False) -> bool:
        """Whether the rule gives a group of the instance a weight. True if there is no rule.

        Unlike a share, this does not depend on the other instances: one without a weight is only a last resort.
        """
        if not self.weights:
            return True
        return any(self.weights[pool] for pool in self.pools_of(instance, is_failover=is_failover))

    def _pools_at(self, instance: Instance, is_failover: bool) -> Pools:
        pool = self._pool_by_path.get(group_path(instance))
        if pool is None:
            pool = self._pool_in_any_region(instance, is_failover)
        if pool is None and group_name(instance) in self._names:
            pool = group_name(instance)
        return () if pool is None else (pool,)

    def _pool_in_any_region(self, instance: Instance, is_failover: bool) -> str | None:
        """Find an instance's pool if the instance or the group has no region. A missing region means the local one."""
        regionless = group_path(instance.replace(region_id=None))
        if canonical(instance.region_id).strip():
            return None if is_failover else self._pool_by_path.get(regionless)
        service = canonical(instance.service_id).strip() + "/"
        rest = regionless.removeprefix(service)
        for path, pool in self._pool_by_path.items():
            if path.removeprefix(service).partition("/")[2] == rest:
                return pool
        return None

    def add(self, instance: Instance, weight: int, *, is_failover: bool = False) -> Pools:
        """Count a serving instance with its own weight. Return its pools, which ``share`` takes."""
        pools = self.pools_of(instance, is_failover=is_failover)
        self.add_to(pools, weight, 1)
        return pools

    def add_to(self, pools: Pools, weight: int, count: int) -> None:
        """Count several serving instances that have these pools and this own weight."""
        for pool in pools:
            self._counts[pool] += count
            self._own_totals[pool] += weight * count
        self._count += count
        self._own_total += weight * count
        self._unit_shares = None

    def pool_shares(self) -> dict[str, float]:
        """Return the share of each pool that gets requests. Empty if the rule covers no serving instance."""
        sizes = self._sizes()
        weights = {pool: weight for pool, weight in self.weights.items() if sizes[pool]}
        if not any(weights.values()):
            weights = dict.fromkeys(weights, 1)  # if only groups of weight 0 have instances, use them equally
        total = sum(weights.values())
        return {pool: weight / total for pool, weight in weights.items() if weight}

    def share(self, pools: Pools, weight: int) -> float:
        """Return the share of an instance that was added with these pools and this own weight."""
        if self._unit_shares is None:
            sizes = self._sizes()
            self._unit_shares = {pool: share / sizes[pool] for pool, share in self.pool_shares().items()}
        size = weight if self._own_total else 1
        if not self._unit_shares:
            return size / (self._own_total or self._count)
        return size * sum([self._unit_shares.get(pool, 0.0) for pool in pools], 0.0)

    def _sizes(self) -> Counter[str]:
        """The size of each pool: the sum of its instances' weights, or their number if all instances have weight 0."""
        return self._own_totals if self._own_total else self._counts


def weights_by_name(groups: Iterable[WeightedGroup]) -> dict[str, int]:
    """Return the weight of each group name in a canary rule: the sum over its zones.

    Version 0.3.0 divided a percentage among the zones with available instances, and gave each drained or empty zone an
    additional weight. Such weights add up to more than 100%. If exactly one way of leaving zones out restores 100%,
    those sums are the percentages that the operator set, and are returned instead.
    """
    zones: dict[str, list[int]] = {}
    for group in groups:
        zones.setdefault(group.name, []).extend([group.weight] if group.weight else [])
    sums = {name: sum(weights) for name, weights in zones.items()}
    count = sum(map(len, zones.values()))
    if count > _SEARCHED_GROUPS_MAX or is_hundred_percent(sum(sums.values()), count):
        return sums
    choices = product(*map(_subset_sums, zones.values()))
    found = [choice for choice in choices if is_hundred_percent(sum(choice), count)]
    return dict(zip(zones, found[0], strict=True)) if len(found) == 1 else sums


def is_hundred_percent(total: int, count: int) -> bool:
    """Whether ``count`` weights with this total add up to 100%.

    Scaled totals allow for each weight's rounding error.
    """
    return total == _PERCENT_TOTALS[0] or any(abs(total - each) <= count / 2 for each in _PERCENT_TOTALS[1:])


def _subset_sums(weights: Sequence[int]) -> list[int]:
    """Return the sums of all non-empty subsets of positive weights, or 0 if there are no weights."""
    sums: set[int] = set()
    for weight in weights:
        sums |= {weight, *(each + weight for each in sums)}
    return sorted(sums) or [0]


def integer_weights(shares: Iterable[float], maximum: int, *, reduce: bool = True) -> Mapping[float, int]:
    """Map each share to an integer of at most ``maximum``, in the same proportions. Only a share of 0 becomes 0.

    The integers are the smallest that are exact, such as 9 and 1. If there are none, or without ``reduce``, the largest
    share becomes ``maximum``. That suits readers that drop the low bits, as HAProxy does with SRV weights.
    """
    distinct = set(shares)
    largest = max(distinct, default=0.0)
    if not largest:
        return dict.fromkeys(distinct, 0)
    scale = _common_denominator([share / largest for share in distinct], maximum) if reduce else maximum
    return {share: max(1, round(share / largest * scale)) if share else 0 for share in distinct}


def _common_denominator(ratios: Iterable[float], maximum: int) -> int:
    """Return the smallest factor that makes all ratios integers, or ``maximum`` if it would be larger."""
    common = 1
    for ratio in ratios:
        # Euclid's algorithm on a ratio with 15 digits finds its continued fraction, and so its denominator.
        numerator, rest, before, denominator = 10**15, round(ratio * 10**15), 0, 1
        while rest and abs(ratio * denominator - round(ratio * denominator)) > 1e-9 * ratio * denominator:
            before, denominator = denominator, numerator // rest * denominator + before
            numerator, rest = rest, numerator % rest
        common *= denominator // gcd(common, denominator)
        if common > maximum:
            return maximum
    return common
