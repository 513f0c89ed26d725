"""Client-side load balancing by weight, zone and recent failures. No IO.

Threads share these objects without a lock: instance sets are immutable, and every other update is one atomic step.
"""

from __future__ import annotations

import math
import random
from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping
from itertools import accumulate, count
from typing import Literal, NamedTuple

from artemis.client.results import RoutedGroup
from artemis.model import Instance, InstanceKey, canonical, is_available, key_of

Strategy = Literal["round-robin", "random", "least-recently-failed"]
STRATEGIES: tuple[Strategy, ...] = ("round-robin", "random", "least-recently-failed")

AVOID_BASE_S = 1.0
"""An instance is avoided for this many seconds after a failure, and twice as long after each further one."""
AVOID_MAX_S = 30.0
WEIGHT_MAX = 10_000


def weight_of(instance: Instance) -> int:
    """Return the instance's ``weight`` metadata if it is an integer from 0 to 10,000, otherwise 1."""
    text = (instance.metadata or {}).get("weight") or ""
    weight = int(text) if text.isascii() and text.isdecimal() and len(text) <= 5 else 1
    return weight if weight <= WEIGHT_MAX else 1


def _zone_of(instance: Instance) -> str:
    """Return the zone in which ``prefer_zone`` finds an instance.

    One that stands in from another region (``db-1@eu`` in ``orders``) has none: a zone of the same name there is not
    near the caller.
    """
    suffix = f"@{canonical(instance.region_id)}"
    is_remote = canonical(instance.instance_id).endswith(suffix) and not canonical(instance.service_id).endswith(suffix)
    return "" if is_remote else canonical(instance.zone_id)


class _Failure(NamedTuple):
    at: float
    avoid_s: float


class FailureTracker:
    """Tracks the latest failure of each instance, and how long to avoid the instance."""

    def __init__(self) -> None:
        self._latest: dict[InstanceKey, _Failure] = {}

    def __bool__(self) -> bool:
        return bool(self._latest)

    def report(self, key: InstanceKey, now: float) -> None:
        """Record a failure. The backoff doubles only for a failure shortly after the previous backoff has ended, so
        concurrent failures count once."""
        latest = self._latest.get(key)
        avoid_s = AVOID_BASE_S
        if latest is not None and now < latest.at + 4 * latest.avoid_s:
            is_avoided = now < latest.at + latest.avoid_s
            avoid_s = latest.avoid_s if is_avoided else min(AVOID_MAX_S, 2 * latest.avoid_s)
        self._latest[key] = _Failure(now, avoid_s)

    def last_failure_at(self, key: InstanceKey) -> float:
        """Return the time of the instance's latest failure, or minus infinity."""
        latest = self._latest.get(key)
        return -math.inf if latest is None else latest.at

    def avoids(self, key: InstanceKey, now: float) -> bool:
        """Whether the instance is still in its backoff period."""
        latest = self._latest.get(key)
        return latest is not None and now < latest.at + latest.avoid_s

    def retain(self, keys: Collection[InstanceKey]) -> None:
        """Forget the failures of instances that are not in ``keys``."""
        self._latest = {key: latest for key, latest in self._latest.copy().items() if key in keys}


class WeightedRoundRobin:
    """Weighted selection from a fixed set. Instances of weight 0 are skipped unless all have weight 0."""

    def __init__(self, instances: Iterable[Instance]) -> None:
        weighted = [(instance, weight_of(instance)) for instance in instances]
        if any(weight for _, weight in weighted):
            weighted = [(instance, weight) for instance, weight in weighted if weight]
        unit = math.gcd(*(weight for _, weight in weighted)) or 1
        self.instances = tuple(instance for instance, _ in weighted)
        self._cumulative_weights = list(accumulate(max(1, weight // unit) for _, weight in weighted))
        self._total = self._cumulative_weights[-1] if self._cumulative_weights else 0
        # A step coprime with the total visits each point once per round. Near the golden ratio it also spreads the
        # picks of a heavy instance over the round.
        self._step = max(1, round(self._total * 0.618))
        while math.gcd(self._step, self._total) > 1:
            self._step += 1
        # A random start: clients that start together must not all begin with the same instance.
        self._counter = count(random.randrange(self._total or 1))

    def next_instance(self) -> Instance:
        return self._at(next(self._counter) * self._step % self._total)

    def random_instance(self) -> Instance:
        return self._at(random.randrange(self._total))

    def _at(self, point: int) -> Instance:
        return self.instances[bisect_right(self._cumulative_weights, point)]


class Balancer:
    """Picks from an immutable snapshot of a service's instances."""

    def __init__(self, instances: Mapping[InstanceKey, Instance]) -> None:
        self.by_key = instances
        self._zones = set(map(_zone_of, instances.values()))
        self._rotations: dict[tuple[bool, str], WeightedRoundRobin] = {}

    def pick(
        self,
        strategy: Strategy,
        zone_id: str | None,
        failures: FailureTracker,
        now: float,
        *,
        any_status: bool,
        tried: Collection[InstanceKey] = (),
    ) -> Instance | None:
        """Pick an instance that has not failed recently, preferably in ``zone_id``, and never one in ``tried``.

        If all have failed recently, return the one that failed longest ago.
        """

        all_eligible = not failures and not tried

        def is_eligible(instance: Instance) -> bool:
            return all_eligible or ((key := key_of(instance)) not in tried and not failures.avoids(key, now))

        zone = canonical(zone_id)
        for scope in (zone, "") if zone and zone in self._zones else ("",):
            rotation = self._rotation(any_status, scope)
            if strategy != "least-recently-failed":
                draw = rotation.random_instance if strategy == "random" else rotation.next_instance
                # A skipped instance's slot is consumed, so the others share its load evenly.
                for _ in rotation.instances:
                    if is_eligible(instance := draw()):
                        return instance
            if found := _least_recently_failed(filter(is_eligible, rotation.instances), failures):
                return found
        left = (instance for instance in self._rotation(any_status, "").instances if key_of(instance) not in tried)
        return _least_recently_failed(left, failures)

    def _rotation(self, any_status: bool, zone: str) -> WeightedRoundRobin:
        """Return the rotation for a zone ("" for all), built on first use. Only the service's own zones get here, which
        bounds the cache."""
        rotation = self._rotations.get((any_status, zone))
        if rotation is None:
            found = (
                instance
                for instance in self.by_key.values()
                if (any_status or is_available(instance)) and (not zone or _zone_of(instance) == zone)
            )
            rotation = self._rotations.setdefault((any_status, zone), WeightedRoundRobin(found))
        return rotation


class RouteBalancer:
    """Splits a service's instances into the weighted groups of one route rule."""

    def __init__(self, groups: Iterable[RoutedGroup], instances: Mapping[InstanceKey, Instance]) -> None:
        """Empty groups are skipped, and so are groups of weight 0 unless all have weight 0."""
        paths = {key: _group_path(instance) for key, instance in instances.items()}
        members = [
            (
                group.weight,
                {
                    key: instance
                    for key, instance in instances.items()
                    if paths[key] == group.path or instance.instance_id in group.instance_ids
                },
            )
            for group in groups
        ]
        self._listed = [(weight, Balancer(found)) for weight, found in members if found]
        self._available = [each for each in self._listed if any(map(is_available, each[1].by_key.values()))]

    def draw(self, *, any_status: bool = False) -> Balancer | None:
        """Pick a group at random by weight, or return None if no group has an instance to pick."""
        groups = self._listed if any_status else self._available
        weights = [weight for weight, _ in groups]
        return random.choices(groups, weights if any(weights) else None)[0][1] if groups else None


def _group_path(instance: Instance) -> str:
    parts = (instance.service_id, instance.region_id, instance.zone_id, (instance.group_id or "").strip() or "default")
    return "/".join(filter(None, (canonical(part).strip() for part in parts)))


def _least_recently_failed(instances: Iterable[Instance], failures: FailureTracker) -> Instance | None:
    """Return the instance that failed longest ago. Ties, such as instances that never failed, are broken at random."""
    return min(
        instances, key=lambda instance: (failures.last_failure_at(key_of(instance)), random.random()), default=None
    )
