"""What each kind of client must conclude from the rows of a service."""

from __future__ import annotations

from collections import Counter

from tests.agreement.rules import AVAILABLE, LISTED, SERVING


class Shares(dict):
    """Fractions of the requests. Comparisons tolerate the rounding error of integer weights."""

    def __init__(self, weights, tolerance=0.002):
        weights = {key: weight for key, weight in dict(weights).items() if weight}
        super().__init__({key: round(weight / sum(weights.values()), 4) for key, weight in weights.items()})
        self.tolerance = tolerance

    def __eq__(self, other):
        if not isinstance(other, Shares):
            return False
        tolerance = max(self.tolerance, other.tolerance)
        return self.keys() == other.keys() and all(abs(self[key] - other[key]) <= tolerance for key in self)

    def __ne__(self, other):
        return not self == other

    __hash__ = None


def shares(rows):
    """For clients that follow weights."""
    return Shares({row.address: row.share for row in rows})


def shares_by_ip(rows, canary):
    """For clients that need IP addresses. Each of the canary's groups keeps its share while it has such an instance."""
    whole, shown = Counter(), Counter()
    by_ip = [row for row in rows if row.share and not row.instance.has_host_name]

    def group_of(row):
        return row.group if row.group in (canary or ()) else None

    for row in rows:
        whole[group_of(row)] += row.share
    for row in by_ip:
        shown[group_of(row)] += row.share
    return Shares({row.address: row.share / shown[group_of(row)] * whole[group_of(row)] for row in by_ip})


def called(rows):
    """For clients that know no weights. A list, so that an instance that is shown twice is noticed."""
    return sorted(row.address for row in rows if row.share)


def serving(rows):
    """For clients that apply route rules themselves, or not at all."""
    return sorted(row.address for row in rows if row.state in SERVING)


def registered(rows):
    return sorted(row.address for row in rows)


def tags(rows):
    """The plain tags of the instances that get traffic."""
    return {row.address: {row.instance.tag, *["primary"] * row.is_primary} for row in rows if row.share}


def counts(rows):
    states = Counter(row.state for row in rows)
    return {
        "registered": len(rows),
        "in_traffic": sum(states[state] for state in LISTED),
        "up": sum(states[state] for state in AVAILABLE),
        "failing": states["failing"] + states["starting"],
        "held": states["held"],
        "warning": states["warning"],
    }
