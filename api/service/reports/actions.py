"""Groups the rows of the operation log into the actions of operators, for a history with one event for each.

The operation log is the audit trail of pull-outs (drains) and route rules. One request may write many rows to it. A
target is what a pull-out covers: an instance, machine, zone or group. A weight is first staged, and takes effect when
it is released.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.api.service.text import percent
from artemis.changes import InstanceChange
from artemis.management.model import GroupOperation, LinkChange, LogRow, RouteRule, Target
from artemis.model import canonical
from artemis.registry import Registry
from artemis.weights import CANARY, WeightedGroup, is_hundred_percent, weights_by_name

RuleEventName = Literal["rule-changed", "rule-staged", "rule-released", "rule-rolled-back", "rule-deleted"]

ROWS_MAX = 20_000
"""How many of the newest rows of the operation log are searched before falling back to the whole log."""
EFFECT_WINDOW_MS = 30_000
"""The longest time between an action and an instance change that is attributed to it.

Their timestamps come from different nodes, and a large pull-out is applied over several Raft entries.
"""
CANDIDATES_MAX = 20
"""How many of the newest actions on a target are considered as the cause of an instance change."""

_RULE_EVENTS: dict[str, RuleEventName] = {
    "stage": "rule-staged",
    "release": "rule-released",
    "rollback": "rule-rolled-back",
    "delete": "rule-deleted",
}
"""The event name for each label in the operation log."""
_WHOLE_RULE = ("reweight", "stage", "rollback")
"""The labels of actions that write the weight of every group in their rule."""


@dataclass
class Action:
    """The rows that one request wrote about one target or one rule."""

    rows: list[LogRow]
    rule: RouteRule | None
    index: int
    """The index of the action's first row in the operation log."""
    weights: dict[tuple[str, int], int] = field(default_factory=dict)
    """The weights that the action wrote, by group name and id."""
    released: set[int] = field(default_factory=set)
    """The ids of the groups whose weights the action released."""
    instances: int = 0
    """Instances that left or entered lookups because of the action."""

    @property
    def rule_event(self) -> RuleEventName:
        return _RULE_EVENTS.get(self.rows[0].by.operation, "rule-changed")

    def weights_text(self) -> str:
        """The written weights, summed over zones: shares such as "stable 90%, next 10%", or else weights."""
        # Leave out groups that were removed from the rule: a removal also logs a weight, but no release.
        written = self.weights.items()
        if self.released and self.rule_event != "rule-staged":
            written = {key: weight for key, weight in written if key[1] in self.released}.items()
        groups = [WeightedGroup("", name, max(0, weight)) for (name, _), weight in written]
        is_canary = self.rule is not None and canonical(self.rule.name) == CANARY
        sums = Counter[str]()
        for group in groups:
            sums[group.name] += group.weight
        weights = weights_by_name(groups) if is_canary else sums
        total = sum(weights.values())
        # The weight of a single group, as the management API of the Java server writes it, says nothing about shares.
        is_whole = is_canary or self.rows[0].by.operation in _WHOLE_RULE or is_hundred_percent(total, len(groups))
        is_one_group = len(weights) == 1 and not self.released
        if total and is_whole and not is_one_group:
            return ", ".join(f"{name} {percent(weight / total)}" for name, weight in Counter(weights).most_common())
        return ", ".join(f"{name} {weight}" for name, weight in sums.items())


class Actions:
    """Actions, oldest first, and the changes of instances that they caused."""

    def __init__(self, registry: Registry) -> None:
        self._management = registry.management
        self.found: list[Action] = []
        self._by_target: dict[tuple[Target, bool], list[Action]] = {}

    def add(self, index: int, row: LogRow, rule: RouteRule | None) -> Action:
        """Add the next row of the log, which is about ``rule`` or else about a target."""
        action = self.found[-1] if self.found else None
        if action is None or not _continues(action, row, rule):
            self.found.append(action := Action([], rule, index))
        action.rows.append(row)
        if (target := _target_of(row)) is not None:
            same = self._by_target.setdefault((target.canonical, bool(row.complete)), [])
            same[:] = [*same[1 - CANDIDATES_MAX :], action]
        return action

    def absorb(self, change: InstanceChange, at_ms: int) -> bool:
        """Count a change in ``Action.instances`` of the action that caused it. Returns False if no action matches."""
        if not self._by_target or change.because not in ("pulled-out", "brought-back"):
            return False
        targets = self._management.targets(change.instance, change.key)
        ending = change.because == "brought-back"
        candidates = [action for target in targets for action in self._by_target.get((target, ending), ())]
        if change.actor is not None:
            candidates = [action for action in candidates if action.rows[0].by.actor == change.actor]
        nearest = min(candidates, key=lambda action: abs(action.rows[0].by.at_ms - at_ms), default=None)
        if nearest is None or abs(nearest.rows[0].by.at_ms - at_ms) > EFFECT_WINDOW_MS:
            return False
        nearest.instances += 1
        return True


async def collect_actions(
    registry: Registry, log: Sequence[LogRow], start: int, service_id: str, since_ms: int, until_ms: int
) -> Actions:
    """The actions on targets and route rules in ``log[start:]`` that are in or near a period.

    With a canonical ``service_id``, actions on other services are left out.
    """
    routing, actions = registry.management.routing, Actions(registry)
    rules = {rule.id: rule async for chunk in slices(list(routing.rules.values())) for rule in chunk}
    names = {each.id: each.key.name async for chunk in slices(list(routing.groups.values())) for each in chunk}
    # Widen the period by two ``EFFECT_WINDOW_MS``. An action in the period can cause a change up to one window outside
    # it. A change is attributed to the nearest action, so competing actions within a window of that change are needed
    # too.
    period = range(since_ms - 2 * EFFECT_WINDOW_MS, until_ms + 2 * EFFECT_WINDOW_MS + 1)
    async for rows in slices(log[start:], MEDIUM_BATCH_SIZE):
        for index, row in enumerate(rows, start):
            if row.by.at_ms not in period:
                continue
            subject = row.subject
            rule = None
            if isinstance(subject, RouteRule):
                rule = subject
            elif isinstance(subject, LinkChange):
                rule = rules[subject.rule_id]
            about = rule or _target_of(row)
            if about is None or (service_id and canonical(about.service_id) not in ("", service_id)):
                continue
            action = actions.add(index, row, rule)
            if isinstance(subject, LinkChange):
                if subject.weight is not None:
                    action.weights[names[subject.group_id], subject.group_id] = subject.weight
                else:
                    action.released.add(subject.group_id)
        start += len(rows)
    return actions


def _target_of(row: LogRow) -> Target | None:
    subject = row.subject.target if isinstance(row.subject, GroupOperation) else row.subject
    return subject if isinstance(subject, Target) else None


def _continues(action: Action, row: LogRow, rule: RouteRule | None) -> bool:
    """Whether ``row`` belongs to the same request and subject as the rows of ``action``."""
    first, target = action.rows[0], _target_of(row)
    if row.by != first.by:
        return False
    if action.rule is None:
        return target is not None and (target, row.complete) == (_target_of(first), first.complete)
    if rule is not None:
        return rule.id == action.rule.id
    # A rule action can include rows about targets: a rollback pulls groups out, and a new weight brings them back.
    return target is not None and canonical(target.service_id) == canonical(action.rule.service_id)
