"""Turns what an operator wants of a route rule into weights.

Operators name groups, but a rule has a separate weight for each zone of a group. The weight of a name is therefore
divided among its zones by their numbers of instances, so that "10%" holds for the whole service. In the canary rule
only the sum over the zones counts (``artemis.traffic.weights``).

When a group with all requests is lowered or rolled back, they return to the release that last had them and still runs.
Only if there is none do they go to groups that have never had a share. A rolled-back group gets none.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated

from msgspec import Meta, Struct

from artemis.api.common.errors import Rejected
from artemis.api.common.text import shown
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.api.service.traffic.availability import Availability
from artemis.api.service.traffic.rollbacks import Rollbacks
from artemis.api.service.traffic.shares import group_of
from artemis.errors import InvalidInput
from artemis.model import canonical
from artemis.traffic.model import GroupKey, RouteRule
from artemis.traffic.routes import WEIGHT_MAX, fixed_weight
from artemis.traffic.weights import CANARY, WeightedGroup, weights_by_name
from artemis.traffic.zone_shares import round_weights

Weights = dict[GroupKey, int]
"""The weight of each group, by its canonical key."""


class GroupWeight(Struct, frozen=True, forbid_unknown_fields=True):
    """The weight of a group. Without `zone_id` it is divided among the zones in which the group has instances."""

    group_id: Annotated[str, Meta(pattern=r"\S")]
    weight: Annotated[int, Meta(ge=0, le=WEIGHT_MAX)]
    zone_id: str | None = None


class CanaryShare(Struct, frozen=True, forbid_unknown_fields=True):
    """The traffic share of one group. The others divide the rest in their previous ratio.

    If no other has a share, the rest returns to those that last had one. Groups that were rolled back get none of it.
    """

    group_id: Annotated[str, Meta(pattern=r"\S")]
    percent: Annotated[float, Meta(ge=0, le=100)]


class Planner:
    """Computes weights for one rule from the instances of its service."""

    def __init__(
        self, service_id: str, region_id: str, name: str, rule: RouteRule | None, rollbacks: Rollbacks
    ) -> None:
        """``region_id`` is the region given to new groups if the service has no instances to take it from."""
        self._service_id, self._region_id = canonical(service_id), canonical(region_id)
        self._name = name
        self._by_name = canonical(name) == CANARY
        self.rollbacks = rollbacks
        links = () if rule is None or rule.deleted else rule.links
        self.current: Weights = {link.group: fixed_weight(link.weight) for link in links}
        self._staged: Weights | None = None
        if any(link.weight != link.unreleased_weight for link in links):
            self._staged = {link.group: fixed_weight(link.unreleased_weight) for link in links}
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
        """The groups with this name that have instances, are in the rule, or were rolled back.

        Client-side load balancers ignore white space around the name of a group, so without an exact match it is
        ignored here too.
        """
        keys, name = {**self.current, **self.registered, **self.rollbacks.pulled_out}, canonical(name)
        exact = [key for key in keys if key.name == name]
        return exact or [key for key in keys if key.name.strip() == name.strip()]

    def has_available(self, name: str) -> bool:
        """Whether the group with this name has an available instance."""
        return any(self._available[key] for key in self.groups_named(name))

    def discards_staged(self, weights: Weights) -> bool:
        """Whether the rule has staged weights that writing ``weights`` would replace with others."""
        return self._staged is not None and nonzero(self._staged) != nonzero(weights)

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

    def for_canary(self, wanted: CanaryShare, last_weighted: Mapping[GroupKey, tuple[int, int]]) -> Weights:
        """The weights that give one group a share. Raises ``Rejected`` if no other group can take the rest.

        ``last_weighted`` is that of ``RuleHistory``.
        """
        name = self._name_of(wanted)
        others = self._current_by_name(name) or self._successors(name, last_weighted)
        if not others and wanted.percent < 100:
            raise self._nothing_takes_the_rest(name)
        exact = self._divide(name, wanted.percent)
        for other, size in others.items():
            share = (100 - wanted.percent) * size / others.total()
            exact |= self._divide(other, share, skips=self.rollbacks.excludes)
        return _whole_numbers(exact)

    def needs_successor(self, wanted: CanaryShare) -> bool:
        """Whether ``wanted`` leaves a rest, while no other group has a share."""
        return wanted.percent < 100 and not self._current_by_name(self._name_of(wanted))

    def _name_of(self, wanted: CanaryShare) -> str:
        return next((key.name for key in self.groups_named(wanted.group_id)), canonical(wanted.group_id))

    def _successors(self, name: str, last_weighted: Mapping[GroupKey, tuple[int, int]]) -> Counter[str]:
        """The groups that take requests from ``name``, which has them all, with the ratio in which they do.

        Those that last had requests come first, then those that the rule knows. Any other may be an untested release.
        """
        registered = self._sizes_by_name(self.registered, name)
        available = self._sizes_by_name(self._available, name)
        sizes = Counter({each: registered[each] for each in available}) or registered
        proven = {key: last for key, last in last_weighted.items() if key.name in sizes}
        newest = max((release for release, _ in proven.values()), default=0)
        weights = {key: weight for key, (release, weight) in proven.items() if release == newest}
        known = Counter({key.name: sizes[key.name] for key in self.current if key.name in sizes})
        return self._sizes_by_name(weights, name) or known or sizes

    def _nothing_takes_the_rest(self, name: str) -> Rejected:
        text = f"{shown(self._service_id)} has no instances outside group {shown(name)} to take the rest"
        rolled_back = [key.name for key in self.registered if key.name != name]
        if not rolled_back:
            drain = shlex.join(("artemis", "pull-out", self._service_id, "--group", name))
            return Rejected(f"{text}. Start another release first, or stop all requests with: {drain}")
        command = self.command("set", rolled_back[0], "100")
        return Rejected(f"{text}, except in groups that were rolled back. To use one of them, run: {command}")

    def command(self, verb: str, *arguments: str) -> str:
        """An ``artemis canary`` command for this rule, to be shown in a message."""
        option = () if self._by_name else ("--rule", self._name)
        return shlex.join(("artemis", "canary", verb, self._service_id, *arguments, *option))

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
        sizes = self._sizes_by_name(self.current, excluded)
        if not self._by_name:
            return sizes
        groups = (WeightedGroup(key.path, key.name, weight) for key, weight in self.current.items())
        return Counter({name: size for name, size in weights_by_name(groups).items() if name in sizes})

    def _sizes_by_name(self, sizes: Mapping[GroupKey, int], excluded: str) -> Counter[str]:
        """Add up ``sizes`` for each group that may take a part of the rest."""
        by_name = Counter[str]()
        for key, size in sizes.items():
            if size and key.name != excluded and not self.rollbacks.excludes(key):
                by_name[key.name] += size
        return by_name

    def _divide(
        self,
        name: str,
        weight: float,
        zone_id: str | None = None,
        *,
        skips: Callable[[GroupKey], bool] = lambda _: False,
    ) -> dict[GroupKey, float]:
        """Divide a weight among the zones of a group, in proportion to their instances.

        The parts of the zones with available instances add up to ``weight``, because clients skip the other zones. In
        the canary rule, the parts of all zones add up to ``weight``. ``skips`` selects zones that get no part.
        """

        def in_zone(key: GroupKey) -> bool:
            return zone_id is None or key.zone_id == canonical(zone_id)

        keys = list(filter(in_zone, self.groups_named(name)))
        if not any(self.registered[key] for key in keys):
            # The group's instances have not started yet. Expect them wherever the service runs.
            zones = {(key.region_id, key.zone_id): None for key in (*keys, *self.registered) if in_zone(key)}
            keys = [GroupKey(self._service_id, *zone, canonical(name)) for zone in zones or [self._new_zone(zone_id)]]
        keys = [key for key in keys if not skips(key)]
        # A zone that is empty or drained keeps a weight, so that it gets requests again when it returns.
        sizes = {key: self._available[key] or self.registered[key] or 1 for key in keys}
        if self._by_name:
            total = sum(sizes.values())
        else:
            total = sum(self._available[key] for key in keys) or sum(self.registered[key] for key in keys) or len(keys)
        return {key: weight * size / total for key, size in sizes.items()}

    def _new_zone(self, zone_id: str | None) -> tuple[str, str]:
        """The canonical region and id of a zone in which the service has no instances."""
        return next((key.region_id for key in self.registered), self._region_id), canonical(zone_id)


def _whole_numbers(exact: Mapping[GroupKey, float]) -> Weights:
    """Keep weights that are whole numbers. Otherwise scale them up, so that rounding hardly changes the shares."""
    largest = max(exact.values())
    if largest <= WEIGHT_MAX and all(abs(weight - round(weight)) < 1e-9 for weight in exact.values()):
        scale = 1.0
    else:
        scale = next((each for each in (1000, 100, 10) if largest * each <= WEIGHT_MAX), WEIGHT_MAX / largest)
    return round_weights({key: weight * scale for key, weight in exact.items()})


def as_percentages(weights: Weights) -> Weights:
    """Scale a part of a rule's weights to 100%, so that ``weights_by_name`` cannot mistake their total."""
    total = sum(weights.values())
    return _whole_numbers({key: 100 * weight / total for key, weight in weights.items()})


def nonzero(weights: Weights) -> Weights:
    return {key: weight for key, weight in weights.items() if weight}


def drains(wanted: Sequence[GroupWeight] | CanaryShare, current: Weights) -> bool:
    """Whether a request takes a group out of traffic. That may be an emergency, so staged weights do not block it."""
    if isinstance(wanted, CanaryShare):
        return wanted.percent == 0
    return any(
        key.name.strip() == canonical(each.group_id).strip()
        and (each.zone_id is None or canonical(each.zone_id) == key.zone_id)
        for each in wanted
        if not each.weight
        for key in nonzero(current)
    )
