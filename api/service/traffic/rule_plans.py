"""Turns what an operator wants of a route rule into weights.

Operators name groups, but a rule has a separate weight for each zone of a group. The weight of a name is therefore
divided among its zones by their numbers of instances. In a rule by name only the sum over the zones counts
(``artemis.traffic.weights``). Weights are by name unless the operator names a zone.

The rest of a canary's share goes to the first of these that exist. A rolled-back group gets none.

1. The other groups that have a share and instances.
2. The release that last had requests, and still runs.
3. Running groups that have never had a share.
4. The other groups that have a share, but no instances.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Annotated

from msgspec import Meta, Struct

from artemis import formats
from artemis.api.common.errors import Rejected
from artemis.api.common.text import shown
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.api.service.traffic.availability import Availability
from artemis.api.service.traffic.edit_limits import ITEMS_MAX
from artemis.api.service.traffic.rollbacks import Rollbacks
from artemis.api.service.traffic.rule_memory import memories_of
from artemis.api.service.traffic.rule_weights import (
    Split,
    Weights,
    nonzero,
    released_weights,
    staged_weights,
    weights_of_names,
)
from artemis.api.service.traffic.shares import group_of
from artemis.errors import InvalidInput
from artemis.model import canonical
from artemis.registry import Registry
from artemis.traffic.edits import Begin, Edit, End
from artemis.traffic.model import GroupKey, RouteRule, RuleMemory
from artemis.traffic.routes import WEIGHT_MAX
from artemis.traffic.routing import key_of_rule
from artemis.traffic.weights import CANARY, WeightedGroup, group_name, weights_by_name
from artemis.traffic.zone_shares import round_weights


class GroupWeight(Struct, frozen=True, forbid_unknown_fields=True):
    """The weight of a group. If no weight of a rule has a `zone_id`, each applies wherever its group runs."""

    group_id: Annotated[str, Meta(pattern=r"\S")]
    weight: Annotated[int, Meta(ge=0, le=WEIGHT_MAX)]
    zone_id: str | None = None


class CanaryShare(Struct, frozen=True, forbid_unknown_fields=True):
    """The traffic share of one group. The others that have instances divide the rest in their previous ratio.

    If none of them has a share, the rest returns to those that last had one. Groups that were rolled back get none.
    """

    group_id: Annotated[str, Meta(pattern=r"\S")]
    percent: Annotated[float, Meta(ge=0, le=100)]


async def planner_for(
    registry: Registry, service_id: str, region_id: str, name: str, rule: RouteRule | None
) -> Planner:
    """Create the planner of a rule, which is None if it is new. The caller then counts the instances.

    ``region_id`` is the region given to new groups if the service has no instances to take it from.
    """
    memory = RuleMemory() if rule is None else (await memories_of(registry, [rule]))[key_of_rule(rule)]
    return Planner(registry, service_id, region_id, name, rule, memory)


class Planner:
    """Computes weights for one rule from the instances of its service."""

    def __init__(
        self, registry: Registry, service_id: str, region_id: str, name: str, rule: RouteRule | None, memory: RuleMemory
    ) -> None:
        self._service_id, self._region_id = canonical(service_id), canonical(region_id)
        self._name = name
        self._is_canary = canonical(name) == CANARY
        self._may_be_by_name = self._is_canary or registry.log_format >= formats.RULE_MEMORY
        self.memory = memory
        self.rollbacks = Rollbacks(registry, service_id)
        self.current = Split({} if rule is None else released_weights(rule), memory.by_name)
        staged = None if rule is None else staged_weights(rule)
        self.staged = None if staged is None else Split(staged, memory.staged_by_name)
        self.registered = Counter[GroupKey]()
        self._available = Counter[GroupKey]()
        self._serving = set[GroupKey]()
        self._imported = set[str]()
        """The groups that have instances through a failover."""
        self._can_fail_over = bool(registry.failover.offering_regions(self._service_id))

    async def count(self, instances: Sequence[Availability]) -> None:
        """Count the instances of each group. Call this first."""
        async for chunk in slices(instances, MEDIUM_BATCH_SIZE):
            for each in chunk:
                if each.is_failover:
                    self._imported.add(group_name(each.instance))
                    continue
                group = group_of(each)
                key = GroupKey(group.service_id, group.region_id, group.zone_id, group.name)
                self.registered[key] += 1
                self._available[key] += each.available
                if each.serving:
                    self._serving.add(key)

    @property
    def group_names(self) -> set[str]:
        """The groups that have instances or are in the rule."""
        return {key.name for key in (*self.registered, *self.current.weights)}

    def groups_named(self, name: str) -> list[GroupKey]:
        """The groups with this name that have instances, are in the rule, or were rolled back.

        Client-side load balancers ignore white space around the name of a group, so without an exact match it is
        ignored here too.
        """
        keys, name = {**self.current.weights, **self.registered, **self.rollbacks.zones_out}, canonical(name)
        exact = [key for key in keys if key.name == name]
        return exact or [key for key in keys if key.name.strip() == name.strip()]

    def has_available(self, name: str) -> bool:
        """Whether the group with this name has an available instance."""
        return any(self._available[key] for key in self.groups_named(name))

    def discarded(self, split: Split) -> str | None:
        """A phrase that names the staged weights, if writing ``split`` replaces them with others."""
        if self.staged is None or self.staged.is_same_as(split):
            return None
        return f"discards the staged weights of the rule: {self.staged.text() or 'all 0'}"

    def for_groups(self, wanted: Sequence[GroupWeight], *, is_complete: bool = False) -> Split:
        """The weights for an explicit list. Raises ``InvalidInput`` if it is ambiguous.

        Unless it ``is_complete``, it must also name every group that has a weight now.
        """
        if not any(each.weight for each in wanted):
            raise InvalidInput("groups", "at least one weight must be above 0")
        by_name = self._is_canary or (self._may_be_by_name and all(each.zone_id is None for each in wanted))
        exact: dict[GroupKey, float] = {}
        for each in wanted:
            for key, weight in self._divide(each.group_id, each.weight, each.zone_id, by_name=by_name).items():
                if key in exact:
                    raise InvalidInput("groups", f"{shown(each.group_id)} is named twice")
                exact[key] = weight
        missing = [key for key in nonzero(self.current.weights) if key not in exact]
        if missing and not is_complete:
            # Otherwise "next=50" would silently mean 100%.
            name, zone = shown(missing[0].name), shown(missing[0].zone_id)
            raise InvalidInput("groups", f"{name} in zone {zone} has a weight now; give it a new one, or 0")
        if by_name:
            # Zones that the operator left out need a weight of 0 to stay without requests.
            names = {key.name for key, weight in exact.items() if weight}
            exact |= {key: 0.0 for key in self.registered if key.name in names and key not in exact}
        return _split_of(exact, by_name=by_name)

    def for_canary(self, wanted: CanaryShare) -> Split:
        """The weights that give one group a share. Raises ``Rejected`` if no other group can take the rest."""
        name, by_name = self._name_of(wanted.group_id), self._may_be_by_name
        weighted = self._current_by_name(name)
        running = self._running_names()
        others = Counter({each: weight for each, weight in weighted.items() if each.strip() in running})
        others = others or self._successors(name) or weighted
        if not others and wanted.percent < 100:
            raise self._nothing_takes_the_rest(name)
        exact = self._divide(name, wanted.percent, by_name=by_name)
        for other, size in others.items():
            share = (100 - wanted.percent) * size / others.total()
            exact |= self._divide(other, share, by_name=by_name, skips=self.rollbacks.excludes)
        return _split_of(exact, by_name=by_name)

    def in_current_zones(self, split: Split) -> Split:
        """Divide each group's share in ``split`` among the zones in which the group runs now.

        Writing the old weights would set any new zone to 0, which excludes it from a rule by name.
        """
        if not split.by_name:
            return split
        excluded = dict.fromkeys(split.excluded, 0.0)
        exact: dict[GroupKey, float] = {}
        for name, weight in (+_by_name(split)).items():
            exact |= self._divide(name, weight, by_name=True, skips=excluded.__contains__)
        return _split_of(exact | excluded, by_name=True) if exact else split

    def require_other_serving(self, keys: Sequence[GroupKey], returning: Container[str] = ()) -> None:
        """Raise ``Rejected`` unless an instance of any region would serve after the rollback of some groups.

        ``returning``: the groups whose rollback ends in the same change.
        """
        if not keys or self._can_fail_over:
            return
        names = {key.name for key in keys}
        others = (key for key in self._serving if key.name not in names)
        if not any(key.name.strip() in returning or not self.rollbacks.excludes(key) for key in others):
            raise self._nothing_takes_the_rest(keys[0].name)

    def unknown_group(self, wanted: Sequence[GroupWeight] | CanaryShare, split: Split) -> tuple[str, str] | None:
        """The group that ``wanted`` has probably misspelled, and what the change would do. None if there is none.

        A group is unknown if it has no instance and never had a share.
        """
        running = self._running_names()
        if not running:
            return None
        known = running | {*self.current.names, *self.memory.last_shares}
        before, after = weights_of_names(self.current.weights), weights_of_names(split.weights)
        unknown = Counter({name: weight for name, weight in after.items() if name not in known})
        running_have_share = not before or any(before[name] for name in running)
        if running_have_share and 2 * unknown.total() > after.total():
            return unknown.most_common(1)[0][0], "This would move most of the weight away from the groups that run"
        if isinstance(wanted, CanaryShare) and not wanted.percent and before:
            name = canonical(wanted.group_id).strip()
            if name not in known:
                return name, "So this would have no effect"
        return None

    def resuming(self, split: Split, names: Iterable[str]) -> list[Edit]:
        """The edits that end the rollbacks of these groups in the zones to which ``split`` sends requests."""
        # A rule by name also sends requests to the zones for which it has no weight.
        known = {**self.rollbacks.zones_out, **(dict.fromkeys(split.excluded) if split.by_name else self.registered)}
        staying = [key for key in known if not split.weights.get(key)]
        return self.rollbacks.end(names, staying)

    def keeping_out(self, edits: list[Edit], split: Split) -> list[Edit]:
        """Add the pull-outs for the new zones of those rolled-back groups to which ``split`` gives nothing.

        The weight 0 is not enough: callers may ignore the rule, and use such groups if no other has an instance.
        """
        edited = {canonical(edit.target.name).strip() for edit in edits if isinstance(edit, Begin | End)}
        names = self.rollbacks.names - edited - set(split.names)
        return edits + self.rollbacks.extend(names, self.registered, ITEMS_MAX - len(edits))

    def _running_names(self) -> set[str]:
        return {key.name.strip() for key in self.registered} | self._imported

    def _name_of(self, group_id: str) -> str:
        return next((key.name for key in self.groups_named(group_id)), canonical(group_id))

    def _successors(self, name: str) -> Counter[str]:
        """The running groups that take requests from ``name``, which has them all, with the ratio in which they do.

        Those that last had requests come first, then those that the rule knows. Any other may be an untested release.
        """
        registered = self._sizes_by_name(self.registered, name)
        available = self._sizes_by_name(self._available, name)
        sizes = Counter({each: registered[each] for each in available}) or registered
        proven = {each: last for each in sizes if (last := self.memory.last_shares.get(each.strip()))}
        newest = max((last.change for last in proven.values()), default=0)
        weights = Counter({each: last.weight for each, last in proven.items() if last.change == newest})
        known = Counter({key.name: sizes[key.name] for key in self.current.weights if key.name in sizes})
        return weights or known or sizes

    def _nothing_takes_the_rest(self, name: str) -> Rejected:
        text = f"{shown(self._service_id)} has no serving instances outside group {shown(name)} to take the rest"
        rolled_back = [key.name for key in self.registered if key.name != name and self.rollbacks.excludes(key)]
        if not rolled_back:
            drain = shlex.join(("artemis", "pull-out", self._service_id, "--group", name))
            return Rejected(f"{text}. Start another release first, or stop all requests with: {drain}")
        command = self.command("set", rolled_back[0], "100")
        return Rejected(f"{text}, except in groups that were rolled back. To use one of them, run: {command}")

    def command(self, verb: str, *arguments: str) -> str:
        """An ``artemis canary`` command for this rule, to be shown in a message."""
        option = () if self._is_canary else ("--rule", self._name)
        return shlex.join(("artemis", "canary", verb, self._service_id, *arguments, *option))

    def _current_by_name(self, excluded: str) -> Counter[str]:
        sizes = self._sizes_by_name(self.current.weights, excluded)
        if not self.current.by_name:
            return sizes
        return Counter({name: size for name, size in _by_name(self.current).items() if name in sizes})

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
        by_name: bool,
        skips: Callable[[GroupKey], bool] = lambda _: False,
    ) -> dict[GroupKey, float]:
        """Divide a weight among the zones of a group, in proportion to their instances.

        In a rule by name, the parts of all zones add up to ``weight``. Otherwise those of the zones with available
        instances do, because clients skip the other zones. ``skips`` selects zones that get no part.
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
        if by_name:
            total = sum(sizes.values())
        else:
            total = sum(self._available[key] for key in keys) or sum(self.registered[key] for key in keys) or len(keys)
        return {key: weight * size / total for key, size in sizes.items()}

    def _new_zone(self, zone_id: str | None) -> tuple[str, str]:
        """The canonical region and id of a zone in which the service has no instances."""
        return next((key.region_id for key in self.registered), self._region_id), canonical(zone_id)


def _by_name(split: Split) -> Counter[str]:
    """The weight that callers give each group of a split by name."""
    return Counter(weights_by_name(WeightedGroup(key.path, key.name, weight) for key, weight in split.weights.items()))


def _split_of(exact: Mapping[GroupKey, float], *, by_name: bool) -> Split:
    # If a group has weights in several zones, scale the total to 100. With another total, ``weights_by_name`` could
    # mistake them for weights written by version 0.3.0, and leave some zones out.
    zones = Counter(key.name for key, weight in exact.items() if weight)
    scale = 100 / sum(exact.values()) if by_name and max(zones.values()) > 1 else 1
    return Split(_whole_numbers({key: weight * scale for key, weight in exact.items()}), by_name)


def _whole_numbers(exact: Mapping[GroupKey, float]) -> Weights:
    """Keep weights that are whole numbers. Otherwise scale them up, so that rounding hardly changes the shares."""
    largest = max(exact.values())
    if largest <= WEIGHT_MAX and all(abs(weight - round(weight)) < 1e-9 for weight in exact.values()):
        scale = 1.0
    else:
        scale = next((each for each in (1000, 100, 10) if largest * each <= WEIGHT_MAX), WEIGHT_MAX / largest)
    return round_weights({key: weight * scale for key, weight in exact.items()})


def without_groups(split: Split, keys: Container[GroupKey]) -> Split:
    """Give the shares of some groups to the others, in proportion."""
    kept = {key: weight for key, weight in split.weights.items() if key not in keys}
    total = sum(kept.values())
    if not total:
        return Split({}, split.by_name)
    # As percentages, so that ``weights_by_name`` cannot mistake their total.
    return Split(_whole_numbers({key: 100 * weight / total for key, weight in kept.items()}), split.by_name)
