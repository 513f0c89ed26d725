"""Client-side load balancing by weight, zone and recent failures. No IO.

Threads share these objects without a lock: instance sets are immutable, and every other update is one atomic step. A
thread takes a ``CandidateQueue`` out of the balancer while it uses it.
"""

from __future__ import annotations

import math
import random
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import accumulate, count
from typing import Generic, Literal, TypeVar

from artemis.client.discovery.candidates import CandidateQueue, Order
from artemis.client.discovery.outliers import Address, FailureTracker, address_of
from artemis.client.results import RoutedGroup
from artemis.errors import InvalidInput
from artemis.model import Instance, InstanceKey, canonical, is_serving
from artemis.regions.ids import suffix_of
from artemis.traffic.weights import Rule, TrafficSplit, WeightedGroup, group_name, integer_weights, own_weight

Strategy = Literal["round-robin", "random", "least-recently-failed", "least-requests"]
STRATEGIES: tuple[Strategy, ...] = ("round-robin", "random", "least-recently-failed", "least-requests")

COMPARED_INSTANCES = 4
"""``least-requests`` compares this many random instances, so that its cost does not grow with the service."""
DRAWS_MAX = 16
"""After this many ineligible instances in a row, a pick asks a ``CandidateQueue``."""
GROUP_WEIGHT_MAX = 1_000_000
"""Resolution of the shares of a rule's groups."""

T = TypeVar("T")
_QueueKey = tuple[bool, str, Order]
"""``any_status``, the zone ("" for all), and the order."""


def check_strategy(strategy: object) -> None:
    """Raise ``InvalidInput`` unless ``strategy`` is one of ``STRATEGIES``."""
    if strategy not in STRATEGIES:
        raise InvalidInput("strategy", f"must be one of {', '.join(STRATEGIES)}, not {strategy!r}")


class WeightedRoundRobin(Generic[T]):
    """Weighted selection from a fixed set. Items of weight 0 are skipped unless all have weight 0."""

    def __init__(self, items: Iterable[tuple[T, int]]) -> None:
        weighted = list(items)
        if any(weight for _, weight in weighted):
            weighted = [(item, weight) for item, weight in weighted if weight]
        unit = math.gcd(*(weight for _, weight in weighted)) or 1
        self.items = tuple(item for item, _ in weighted)
        self.weights = tuple(max(1, weight // unit) for _, weight in weighted)
        self._cumulative_weights = list(accumulate(self.weights))
        self._total = self._cumulative_weights[-1] if self._cumulative_weights else 0
        # A step coprime with the total visits each point once per round. Near the golden ratio it also spreads the
        # picks of a heavy instance over the round.
        self._step = max(1, round(self._total * 0.618))
        while math.gcd(self._step, self._total) > 1:
            self._step += 1
        # A random start: clients that start together must not all begin with the same instance.
        self._counter = count(random.randrange(self._total or 1))

    def next_item(self) -> T:
        point = next(self._counter) * self._step % self._total
        return self.items[point] if self._total == len(self.items) else self._at(point)  # equal weights are usual

    def random_item(self) -> T:
        return self._at(random.randrange(self._total))

    def _at(self, point: int) -> T:
        return self.items[bisect_right(self._cumulative_weights, point)]


class Balancer:
    """Picks from an immutable snapshot of a service's instances."""

    def __init__(self, instances: Mapping[InstanceKey, Instance], failover_regions: Collection[str] = ()) -> None:
        self.by_key = instances
        self.failover_regions = failover_regions
        self._zones = set(map(self._zone_of, instances.values()))
        self._rotations: dict[tuple[bool, str], WeightedRoundRobin[Instance]] = {}
        self._queues: dict[_QueueKey, CandidateQueue] = {}
        self._addresses: frozenset[Address] | None = None
        self._all_addresses: frozenset[Address] | None = None
        self._instances: dict[bool, tuple[Instance, ...]] = {}
        self._with_share: dict[bool, tuple[Instance, ...]] = {}
        self._primaries: dict[bool, Instance | None] = {}

    def instances(self, any_status: bool) -> tuple[Instance, ...]:
        """Return the serving instances, or all of them."""
        if any_status not in self._instances:
            self._instances[any_status] = tuple(
                [instance for instance in self.by_key.values() if any_status or is_serving(instance)]
            )
        return self._instances[any_status]

    def with_share(self, any_status: bool) -> tuple[Instance, ...]:
        """Return ``instances`` without the serving ones that get no calls."""
        if any_status not in self._with_share:
            self._with_share[any_status] = _without_excluded(self, self.routed(), any_status)
        return self._with_share[any_status]

    def primary(self, any_status: bool) -> Instance | None:
        """Return the one of ``instances`` with the highest fencing token of a primary, if any has one."""
        if any_status not in self._primaries:
            elected = filter(_primary_token, self.instances(any_status))
            self._primaries[any_status] = max(elected, key=_primary_token, default=None)
        return self._primaries[any_status]

    def has_address(self, address: Address) -> bool:
        """Whether an instance of any status has this address."""
        if self._all_addresses is None:
            self._all_addresses = frozenset(map(address_of, self.by_key.values()))
        return address in self._all_addresses

    def routed(self) -> Iterable[Instance]:
        """Return the instances that get calls."""
        return self._rotation(False, "").items

    def addresses(self) -> frozenset[Address]:
        """Return the addresses of the instances that get calls."""
        if self._addresses is None:
            self._addresses = frozenset(map(address_of, self.routed()))
        return self._addresses

    def reset_rotations(self) -> None:
        """Make each rotation begin again at a random position."""
        self._rotations = {}
        self._queues = {}

    def is_failover(self, instance: Instance) -> bool:
        """Whether an instance is listed by a failover to another region, such as ``db-1@eu`` in the service
        ``orders``."""
        return bool(self.failover_regions) and suffix_of(canonical(instance.instance_id)) in self.failover_regions

    def _zone_of(self, instance: Instance) -> str:
        """Return the zone in which ``prefer_zone`` finds an instance.

        A failover instance has no zone here, because a zone of the same name in another region is not near the caller.
        """
        return "" if self.is_failover(instance) else canonical(instance.zone_id)

    def pick(
        self,
        strategy: Strategy,
        zone_id: str | None,
        failures: FailureTracker,
        now: float,
        *,
        any_status: bool,
        tried: Collection[Address] = (),
    ) -> Instance | None:
        """Pick an instance that has not failed recently, preferably in ``zone_id``, and none that was ``tried``.

        If all have failed recently, return the one that failed longest ago.
        """

        all_eligible = not failures.has_ejected and not tried

        def is_eligible(instance: Instance) -> bool:
            return all_eligible or (address_of(instance) not in tried and not failures.avoids(instance, now))

        zone = canonical(zone_id)
        scopes: tuple[str, ...] = ("",)  # "" stands for all zones
        if zone and zone in self._zones:
            scopes = (zone, "")
        for scope in scopes:
            if strategy == "least-recently-failed":
                found = self._from_queue((any_status, scope, "oldest-failure"), failures, now, is_eligible)
            else:
                rotation = self._rotation(any_status, scope)
                draw = rotation.random_item if strategy == "random" else rotation.next_item
                # A skipped instance's slot is consumed, so the others share its load evenly.
                for _ in range(min(DRAWS_MAX, len(rotation.items))):
                    if is_eligible(found := draw()):
                        break
                else:
                    found = self._from_queue((any_status, scope, "round-robin"), failures, now, is_eligible)
                if found is not None and strategy == "least-requests":
                    found = _least_loaded(found, rotation, failures, is_eligible)
            if found is not None:
                return found
        last_resort: _QueueKey = (any_status, "", "oldest-failure-even-if-ejected")
        return self._from_queue(last_resort, failures, now, lambda instance: address_of(instance) not in tried)

    def _from_queue(
        self, key: _QueueKey, failures: FailureTracker, now: float, is_eligible: Callable[[Instance], bool]
    ) -> Instance | None:
        """Pick from a queue, built on first use. A thread that finds it in use by another builds its own."""
        queue = self._queues.pop(key, None)
        if queue is None or queue.lifted_count != failures.lifted_count:
            any_status, zone, order = key
            rotation = self._rotation(any_status, zone)
            queue = CandidateQueue(rotation.items, rotation.weights, order, failures.lifted_count)
        found = queue.pick(failures, now, is_eligible)
        self._queues[key] = queue
        return found

    def next_instance(self, any_status: bool) -> Instance | None:
        """Pick by round robin, without regard to zones and failures."""
        rotation = self._rotations.get((any_status, "")) or self._rotation(any_status, "")
        return rotation.next_item() if rotation.items else None

    def _rotation(self, any_status: bool, zone: str) -> WeightedRoundRobin[Instance]:
        """Return the rotation for a zone ("" for all), built on first use.

        Callers pass only zones in which the service has instances, which bounds the cache.
        """
        rotation = self._rotations.get((any_status, zone))
        if rotation is None:
            instances: Iterable[Instance] = self.instances(any_status)
            if zone:
                # Start from those that get calls at all. An instance of weight 0 may be alone in its zone.
                instances = (each for each in self._rotation(any_status, "").items if self._zone_of(each) == zone)
            found = ((instance, own_weight(instance)) for instance in instances)
            rotation = self._rotations.setdefault((any_status, zone), WeightedRoundRobin(found))
        return rotation


class RouteBalancer:
    """Picks under one route rule: first a group by its share, then an instance in it."""

    def __init__(self, name: str, groups: Iterable[RoutedGroup], everyone: Balancer) -> None:
        self._name = name
        self._groups = tuple(groups)
        self._everyone = everyone
        self._rotations: dict[bool, WeightedRoundRobin[Balancer]] = {}
        self._peers_by_share: dict[int, frozenset[Address]] = {}
        self._with_share: dict[bool, tuple[Instance, ...]] = {}

    def pick(
        self,
        strategy: Strategy,
        zone_id: str | None,
        failures: FailureTracker,
        now: float,
        *,
        any_status: bool,
        tried: Collection[Address] = (),
    ) -> Instance | None:
        """Pick like ``Balancer.pick``. If the chosen group has no working instance, another group with a share stands
        in. A group without a share never does."""
        rotation = self._rotation(any_status)
        draw = rotation.next_item if strategy in ("round-robin", "least-requests") else rotation.random_item
        avoided: list[Instance] = []
        for group in _first_then_others(draw(), rotation):
            found = group.pick(strategy, zone_id, failures, now, any_status=any_status, tried=tried)
            if found is None:
                continue
            if not failures.has_ejected or not failures.avoids(found, now):
                return found
            avoided.append(found)
        return _least_recently_failed(avoided, failures)

    def routed(self) -> Iterable[Instance]:
        """Return the instances that get calls, once for each of their groups."""
        return [instance for group in self._rotation(False).items for instance in group.routed()]

    def with_share(self, any_status: bool) -> tuple[Instance, ...]:
        """Return the serving instances that get calls and, with ``any_status``, those that do not serve."""
        if any_status not in self._with_share:
            self._with_share[any_status] = _without_excluded(self._everyone, self.routed(), any_status)
        return self._with_share[any_status]

    def peers_of(self, address: Address) -> frozenset[Address]:
        """Return the addresses in the group of ``address``, and in the groups whose share is at least as large.

        Outlier detection compares ``address`` with these peers. Smaller groups are left out: a small canary may look
        healthy only because it is rarely called, and must not get the stable group's calls.
        """
        rotation = self._rotation(False)
        groups = [(group.addresses(), share) for group, share in zip(rotation.items, rotation.weights, strict=True)]
        own_share = max([share for addresses, share in groups if address in addresses], default=0)
        if own_share not in self._peers_by_share:
            larger = (addresses for addresses, share in groups if share >= own_share)
            self._peers_by_share[own_share] = frozenset[Address]().union(*larger)
        return self._peers_by_share[own_share]

    def _rotation(self, any_status: bool) -> WeightedRoundRobin[Balancer]:
        """Return the rotation among the groups that get requests, built on first use."""
        if (rotation := self._rotations.get(any_status)) is not None:
            return rotation
        instances, regions = self._everyone.by_key, self._everyone.failover_regions
        split = TrafficSplit(_rule_of(self._name, self._groups, instances.values()))
        members: dict[str, dict[InstanceKey, Instance]] = {}
        for key, instance in instances.items():
            if any_status or is_serving(instance):
                for pool in split.add(instance, own_weight(instance), is_failover=self._everyone.is_failover(instance)):
                    members.setdefault(pool, {})[key] = instance
        shares = split.pool_shares()
        weights = integer_weights(shares.values(), GROUP_WEIGHT_MAX)
        groups = [(Balancer(members[pool], regions), weights[share]) for pool, share in shares.items()]
        return self._rotations.setdefault(any_status, WeightedRoundRobin(groups or [(self._everyone, 1)]))


def _without_excluded(everyone: Balancer, routed: Iterable[Instance], any_status: bool) -> tuple[Instance, ...]:
    """Return the instances of ``everyone`` in their order, except the serving ones that are not ``routed``."""
    routed_ids = set(map(id, routed))  # cheaper than keys, and all balancers of a service share the instance objects
    return tuple([each for each in everyone.instances(any_status) if id(each) in routed_ids or not is_serving(each)])


def _first_then_others(first: Balancer, rotation: WeightedRoundRobin[Balancer]) -> Iterator[Balancer]:
    """Yield ``first``, then the other groups in a random order that favors those with large shares."""
    yield first
    others = [
        (group, weight) for group, weight in zip(rotation.items, rotation.weights, strict=True) if group is not first
    ]
    others.sort(key=lambda each: random.expovariate(each[1]))
    yield from (group for group, _ in others)


def _rule_of(name: str, groups: Collection[RoutedGroup], instances: Iterable[Instance]) -> Rule:
    """Convert a rule as lookups send it, with the path of each group but not its name."""
    # A name is the last part of a path, unless it contains a slash itself.
    with_slash = sorted({group_name(each) for each in instances if "/" in (each.group_id or "")}, key=len, reverse=True)

    def name_of(path: str) -> str:
        return next((each for each in with_slash if path.endswith(f"/{each}")), path.rpartition("/")[2])

    weighted = tuple(WeightedGroup(each.path, name_of(each.path), each.weight, each.instance_ids) for each in groups)
    return Rule(name, weighted, by_name=any(each.by_name for each in groups))


def _least_loaded(
    drawn: Instance,
    rotation: WeightedRoundRobin[Instance],
    failures: FailureTracker,
    is_eligible: Callable[[Instance], bool],
) -> Instance:
    """Return ``drawn`` if it is idle, and otherwise the instance of a sample with the fewest calls for its weight."""

    def load(instance: Instance) -> float:
        # The new call counts too. Otherwise any idle instance would win, however low its weight.
        return (failures.calls_in_flight(instance) + 1) / max(1, own_weight(instance))

    if not failures.calls_in_flight(drawn):
        return drawn
    sample = random.sample(rotation.items, min(COMPARED_INSTANCES, len(rotation.items)))
    return min([drawn, *filter(is_eligible, sample)], key=load)


def _least_recently_failed(instances: Iterable[Instance], failures: FailureTracker) -> Instance | None:
    """Return the instance that failed longest ago. Ties, such as instances that never failed, are broken at random."""
    return min(instances, key=lambda instance: (failures.last_failure_at(instance), random.random()), default=None)


def _primary_token(instance: Instance) -> int:
    text = (instance.metadata or {}).get("primary_token") or ""
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= 20 else 0
