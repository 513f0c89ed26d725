"""Choice of one instance of a service: weights, zones, and instances that failed lately. Pure but for randomness.

Threads may share all of it without a lock: the instances never change, and each remaining step is atomic.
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
"""The longest time for which an instance is avoided, in seconds."""
WEIGHT_MAX = 10_000


def weight_of(instance: Instance) -> int:
    """The metadata entry ``weight``, an integer from 0 to 10,000; else 1."""
    text = (instance.metadata or {}).get("weight") or ""
    weight = int(text) if text.isascii() and text.isdecimal() and len(text) <= 5 else 1
    return weight if weight <= WEIGHT_MAX else 1


class _Failure(NamedTuple):
    at: float
    avoid_s: float


class FailureTracker:
    """The latest failure of each instance."""

    def __init__(self) -> None:
        self._latest: dict[InstanceKey, _Failure] = {}

    def __bool__(self) -> bool:
        return bool(self._latest)

    def report(self, key: InstanceKey, now: float) -> None:
        """Avoid an instance. Requests that fail together count once, and so do failures long after the last one."""
        latest = self._latest.get(key)
        avoid_s = AVOID_BASE_S
        if latest is not None and now < latest.at + 4 * latest.avoid_s:
            is_avoided = now < latest.at + latest.avoid_s
            avoid_s = latest.avoid_s if is_avoided else min(AVOID_MAX_S, 2 * latest.avoid_s)
        self._latest[key] = _Failure(now, avoid_s)

    def last_failure_at(self, key: InstanceKey) -> float:
        """Time of the latest failure; minus infinity without one."""
        latest = self._latest.get(key)
        return -math.inf if latest is None else latest.at

    def avoids(self, key: InstanceKey, now: float) -> bool:
        """True if the instance failed lately."""
        latest = self._latest.get(key)
        return latest is not None and now < latest.at + latest.avoid_s

    def retain(self, keys: Collection[InstanceKey]) -> None:
        """Forget the failures of all other instances."""
        self._latest = {key: latest for key, latest in self._latest.copy().items() if key in keys}


class WeightedRoundRobin:
    """Instances in turn, each as often as its weight says. Those of weight 0 are left out unless all have it."""

    def __init__(self, instances: Iterable[Instance]) -> None:
        weighted = [(instance, weight_of(instance)) for instance in instances]
        if any(weight for _, weight in weighted):
            weighted = [(instance, weight) for instance, weight in weighted if weight]
        unit = math.gcd(*(weight for _, weight in weighted)) or 1
        self.instances = tuple(instance for instance, _ in weighted)
        self._cumulative_weights = list(accumulate(max(1, weight // unit) for _, weight in weighted))
        self._total = self._cumulative_weights[-1] if self._cumulative_weights else 0
        # A step without a common divisor meets each point once per round. Near the golden ratio it also spreads the
        # turns of a heavy instance over the round.
        self._step = max(1, round(self._total * 0.618))
        while math.gcd(self._step, self._total) > 1:
            self._step += 1
        # A random start: clients that start together must not all begin with the same instance.
        self._counter = count(random.randrange(self._total or 1))

    def next_instance(self) -> Instance:
        """The next instance."""
        return self._at(next(self._counter) * self._step % self._total)

    def random_instance(self) -> Instance:
        """Any instance, the heavy ones more often."""
        return self._at(random.randrange(self._total))

    def _at(self, point: int) -> Instance:
        return self.instances[bisect_right(self._cumulative_weights, point)]


class Balancer:
    """The instances of a service at one time, and whose turn it is."""

    def __init__(self, instances: Mapping[InstanceKey, Instance]) -> None:
        self.by_key = instances
        self._zones = {canonical(instance.zone_id) for instance in instances.values()}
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
        """An instance that did not fail lately, of the zone if it has one.

        If all failed lately: the one whose failure is longest ago. Never one of ``tried``.
        """

        all_eligible = not failures and not tried

        def is_eligible(instance: Instance) -> bool:
            return all_eligible or ((key := key_of(instance)) not in tried and not failures.avoids(key, now))

        zone = canonical(zone_id)
        for scope in (zone, "") if zone and zone in self._zones else ("",):
            rotation = self._rotation(any_status, scope)
            if strategy != "least-recently-failed":
                draw = rotation.random_instance if strategy == "random" else rotation.next_instance
                # Who is passed over loses a turn, so the others share the load evenly.
                for _ in rotation.instances:
                    if is_eligible(instance := draw()):
                        return instance
            if found := _least_recently_failed(filter(is_eligible, rotation.instances), failures):
                return found
        left = (instance for instance in self._rotation(any_status, "").instances if key_of(instance) not in tried)
        return _least_recently_failed(left, failures)

    def _rotation(self, any_status: bool, zone: str) -> WeightedRoundRobin:
        """Made on first use. ``zone`` is one of this service, so there are few."""
        rotation = self._rotations.get((any_status, zone))
        if rotation is None:
            found = (
                instance
                for instance in self.by_key.values()
                if (any_status or is_available(instance)) and (not zone or canonical(instance.zone_id) == zone)
            )
            rotation = self._rotations.setdefault((any_status, zone), WeightedRoundRobin(found))
        return rotation


class RouteBalancer:
    """The instances of a service in the groups of one route rule."""

    def __init__(self, groups: Iterable[RoutedGroup], instances: Mapping[InstanceKey, Instance]) -> None:
        """Groups without instances are left out. So are those of weight 0, unless all have it."""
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
        self._choices = [Balancer(found) for _, found in members if found]
        weights = [weight for weight, found in members if found]
        self._weights = weights if any(weights) else None

    def draw(self) -> Balancer | None:
        """A group at random, the heavy ones more often. None if there are none."""
        return random.choices(self._choices, self._weights)[0] if self._choices else None


def _group_path(instance: Instance) -> str:
    parts = (instance.service_id, instance.region_id, instance.zone_id, (instance.group_id or "").strip() or "default")
    return "/".join(canonical(part).strip() for part in parts)


def _least_recently_failed(instances: Iterable[Instance], failures: FailureTracker) -> Instance | None:
    """The instance whose latest failure is longest ago; a random one of those that never failed."""
    return min(
        instances, key=lambda instance: (failures.last_failure_at(key_of(instance)), random.random()), default=None
    )
