"""The weights of a route rule as plain values."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from artemis.api.common.text import percent
from artemis.traffic.model import GroupKey, RouteRule
from artemis.traffic.routes import fixed_weight

GROUPS_SHOWN = 10

Weights = dict[GroupKey, int]
"""The weight of each group in each zone, by its canonical key."""


class Split(NamedTuple):
    """Weights, and how they apply."""

    weights: Weights
    by_name: bool
    """Whether the weights of a group add up and apply to all its zones, except those that have the weight 0."""

    @property
    def names(self) -> list[str]:
        """The groups that have a share."""
        return list(+weights_of_names(self.weights))

    @property
    def excluded(self) -> list[GroupKey]:
        """The zones that have the weight 0 although their group has a share."""
        names = set(self.names)
        return [key for key, weight in self.weights.items() if not weight and key.name.strip() in names]

    def is_same_as(self, other: Split) -> bool:
        """Whether two splits have the same weights. By name, dividing them among other zones makes no difference."""
        if not (self.by_name and other.by_name):
            return nonzero(self.weights) == nonzero(other.weights)
        own, others = +weights_of_names(self.weights), +weights_of_names(other.weights)
        if own.keys() != others.keys() or set(self.excluded) != set(other.excluded):
            return False
        if len(nonzero(self.weights)) == len(nonzero(other.weights)) == len(own):
            return own == others
        # Divided weights have been scaled, and each may be rounded to another 10,000th.
        shares = [(own[name] / own.total(), others[name] / others.total()) for name in own]
        return all(abs(first - second) <= min(2e-4, first / 20) for first, second in shares)

    def text(self) -> str:
        """A phrase such as "stable 90%, next 10%"."""
        sums = +weights_of_names(self.weights)
        return ", ".join(f"{name} {percent(weight / sums.total())}" for name, weight in sums.most_common(GROUPS_SHOWN))


def released_weights(rule: RouteRule) -> Weights:
    """The weights of a rule that are in effect."""
    return {link.group: fixed_weight(link.weight) for link in rule.links}


def staged_weights(rule: RouteRule) -> Weights | None:
    """The weights that a release would give a rule. None if it would change nothing."""
    if all(link.weight == link.unreleased_weight for link in rule.links):
        return None
    return {link.group: fixed_weight(link.unreleased_weight) for link in rule.links}


def weights_of_names(weights: Mapping[GroupKey, int]) -> Counter[str]:
    """The sum over the zones of each group, by its name without white space around it."""
    sums = Counter[str]()
    for key, weight in weights.items():
        sums[key.name.strip()] += weight
    return sums


def nonzero(weights: Weights) -> Weights:
    return {key: weight for key, weight in weights.items() if weight}


def of_groups_with_shares(weights: Weights) -> Weights:
    """The weights of the groups that have a share, including their zones with the weight 0."""
    names = {key.name.strip() for key, weight in weights.items() if weight}
    return {key: weight for key, weight in weights.items() if key.name.strip() in names}
