"""Who gets the requests of one service with one rule by name, as ``docs/canary.md`` says."""

from collections import Counter
from typing import NamedTuple


class Member(NamedTuple):
    group: str
    zone: str
    weight: int = 1
    is_up: bool = True


class Model:
    """Each change returns whether the node must accept it. ``weights`` has the fraction of each group in the rule."""

    def __init__(self):
        self.members, self.weights, self.staged, self.past = {}, {}, None, []
        self.out, self.withdrawn, self.resumed = set(), set(), set()

    def shares(self, with_rule=True):
        """The fraction of the requests for each instance that gets any."""
        serving = {name: each for name, each in self.members.items() if each.is_up and each.group not in self.out}
        has_weight = any(each.weight for each in serving.values())
        own = {name: each.weight if has_weight else 1 for name, each in serving.items()}
        sizes = sum((Counter({serving[name].group: weight}) for name, weight in own.items()), Counter())
        ruled = {group: weight for group, weight in self.weights.items() if group in sizes and with_rule}
        groups = +Counter(ruled) or Counter(ruled.keys()) or sizes
        by_group = {group: weight / groups.total() / sizes[group] for group, weight in groups.items()}
        return +Counter({name: weight * by_group.get(serving[name].group, 0) for name, weight in own.items()})

    def _with_share(self, group, percent):
        others = [each for each in self.members.values() if each.group not in {group, *self.out}]
        running = Counter(each.group for each in others)
        sizes = Counter({each.group: running[each.group] for each in others if each.is_up}) or running
        weighted = {name: weight for name, weight in self.weights.items() if weight and name != group}
        candidates = [
            {name: weight for name, weight in weighted.items() if name in running},
            *({name: weight for name, weight in past.items() if name in sizes} for past in reversed(self.past)),
            {name: size for name, size in sizes.items() if name in self.weights},
            sizes,
            weighted,
        ]
        rest = next(filter(None, candidates), {})
        if not rest and percent < 100:
            return None
        return {name: (1 - percent / 100) * size / sum(rest.values()) for name, size in rest.items()} | {
            group: percent / 100
        }

    def _release(self, weights, withdrawn=()):
        before, after = +Counter(self.weights), +Counter(weights)
        if before.keys() == after.keys() and all(abs(before[name] - after[name]) < 1e-9 for name in after):
            self.withdrawn &= set(withdrawn)
        else:
            self.past += [before] if before else []
            self.withdrawn, self.resumed = before.keys() & withdrawn, after.keys() & self.out
        self.weights, self.staged = dict.fromkeys(self.weights, 0) | weights, None
        self.out = (self.out - after.keys()) | set(withdrawn)
        return True

    def set(self, group, percent, stage=False):
        running, weights = {each.group for each in self.members.values()}, self._with_share(group, percent)
        is_known = group in running or any(past.get(group) for past in (*self.past, self.weights))
        moves_most = percent > 50 and any(self.weights.get(name) for name in running)
        if weights is None or (running and not is_known and (moves_most or not percent)):
            return False
        if not stage:
            return self._release(weights)
        self.weights, self.staged = dict.fromkeys(weights, 0) | self.weights, weights
        return True

    def release(self):
        return self.staged is None or self._release(self.staged)

    def promote(self, group):
        if not any(each.group == group and each.is_up for each in self.members.values()):
            return False
        self._release(self._with_share(group, 100))
        self.out &= {each.group for each in self.members.values()}
        return True

    def rollback(self, group):
        exists = group in self.weights or any(each.group == group for each in self.members.values())
        if not exists or not any(each.is_up and each.group not in {group, *self.out} for each in self.members.values()):
            return False
        return self._release(self._with_share(group, 0), withdrawn=[group])

    def undo(self):
        earlier = Counter(self.past[-1] if self.past else {})
        weights = Counter({name: weight for name, weight in earlier.items() if name not in self.out - self.withdrawn})
        again = [name for name in self.resumed if self.weights[name] and name not in weights]
        out = (self.out - weights.keys()) | set(again)
        if again and not any(each.is_up and each.group not in out for each in self.members.values()):
            return False
        return bool(weights) and self._release({name: each / weights.total() for name, each in weights.items()}, again)
