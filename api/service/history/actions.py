"""Turns the rows of the operation log into events, with one for each action of an operator.

The operation log is the audit trail of pull-outs (drains) and route rules. One request may write many rows to it. A
target is what a pull-out covers: an instance, machine, zone or group. A weight is first staged, and takes effect when
it is released.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from artemis.api.common.text import percent
from artemis.api.service.history.model import (
    LOG_ROW,
    ActionId,
    Flag,
    OperatorEvent,
    PolicyEvent,
    PolicyEventName,
    Row,
    RuleEvent,
    RuleEventName,
)
from artemis.api.service.slicing import slices
from artemis.model import canonical
from artemis.regions.commands import ALL_SERVICES
from artemis.registry import Registry
from artemis.traffic.forgotten import ForgottenRows
from artemis.traffic.model import PULL_OUT, FailoverChange, LinkChange, LogRow, RouteRule
from artemis.traffic.weights import CANARY, WeightedGroup, is_hundred_percent, weights_by_name

_RULE_EVENTS: dict[str, RuleEventName] = {
    "stage": "rule-staged",
    "release": "rule-released",
    "rollback": "rule-rolled-back",
    "delete": "rule-deleted",
}
"""The event name for each label in the operation log."""
_WHOLE_RULE = ("reweight", "stage", "rollback")
"""The labels of actions that write the weight of every group in their rule."""
_COLLAPSED = Flag.ACTIONS | Flag.COLLAPSED_ONLY
_EXPANDED = Flag.ACTIONS | Flag.EXPANDED_ONLY


class RouteNames(NamedTuple):
    """What the ids in rows about weights refer to."""

    rules: Mapping[int, RouteRule] = {}
    groups: Mapping[int, str] = {}
    forgotten: ForgottenRows | None = None
    """Part of the live state, so it also has the rows that were forgotten before the other fields were copied."""

    def rule(self, rule_id: int) -> RouteRule | None:
        """A rule, or at least its names. None if even those are gone."""
        if rule_id in self.rules:
            return self.rules[rule_id]
        row = None if self.forgotten is None else self.forgotten.get("rule", rule_id)
        return None if row is None else RouteRule(row.id, row.service_id, row.name, None, "", "", deleted=True)

    def group(self, group_id: int) -> str:
        """The name of a group, or its id if the name is gone."""
        if group_id in self.groups:
            return self.groups[group_id]
        row = None if self.forgotten is None else self.forgotten.get("group", group_id)
        return f"group {group_id}" if row is None else row.name


async def route_names(registry: Registry) -> RouteNames:
    """Index the rules and groups of the state by their ids."""
    routing, forgotten = registry.traffic.routing, registry.traffic.retention.forgotten
    rules, groups = list(routing.rules.values()), list(routing.groups.values())
    return RouteNames(
        {rule.id: rule async for chunk in slices(rules) for rule in chunk},
        {group.id: group.key.name async for chunk in slices(groups) for group in chunk},
        forgotten,
    )


@dataclass
class _Action:
    """The rows that one request wrote about one target or one rule."""

    rows: list[LogRow]
    rule: RouteRule | None
    numbers: list[int]
    """The number of each row in the operation log."""
    weights: dict[tuple[str, int], int] = field(default_factory=dict)
    """The weights that the action wrote, by group name and id."""
    released: set[int] = field(default_factory=set)
    """The ids of the groups whose weights the action released."""

    def add(self, number: int, row: LogRow, names: RouteNames) -> None:
        self.rows.append(row)
        self.numbers.append(number)
        if isinstance(link := row.subject, LinkChange):
            if link.weight is None:
                self.released.add(link.group_id)
            else:
                self.weights[names.group(link.group_id), link.group_id] = link.weight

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


class ActionRow(NamedTuple):
    """An event, and the action to which it belongs."""

    row: Row
    id: ActionId


def action_rows(log: Iterable[tuple[int, LogRow]], names: RouteNames) -> Iterator[ActionRow]:
    """Yield the events for consecutive, numbered rows of the operation log."""
    action: _Action | None = None
    for number, row in log:
        if isinstance(row.subject, FailoverChange):
            event = _policy_event(row, row.subject)
            yield ActionRow(Row(row.by.at_ms, LOG_ROW, number, _COLLAPSED, event), ActionId(row.by.at_ms, number))
            continue
        rule = _rule_of(row, names)
        if rule is None and row.target is None:  # an event needs a target, or the service of its rule
            continue
        if action is None or not _continues(action, row, rule):
            yield from _rows_of(action)
            action = _Action([], rule, [])
        action.add(number, row, names)
    yield from _rows_of(action)


def _rule_of(row: LogRow, names: RouteNames) -> RouteRule | None:
    if isinstance(row.subject, LinkChange):
        return names.rule(row.subject.rule_id)
    return row.subject if isinstance(row.subject, RouteRule) else None


def _rows_of(action: _Action | None) -> Iterator[ActionRow]:
    """A collapsed history has the action as one event, and an expanded one has each of its rows about a target."""
    if action is None:
        return
    by, first = action.rows[0].by, action.numbers[0]
    author = by.operator_id, by.reason, by.address or None, by.actor
    action_id = ActionId(by.at_ms, first)
    if (rule := action.rule) is not None:
        event = RuleEvent(action.rule_event, rule.service_id, rule.name, action.weights_text() or None, *author)
        yield ActionRow(Row(by.at_ms, LOG_ROW, first, _COLLAPSED, event), action_id)
    for number, row in zip(action.numbers, action.rows, strict=True):
        if (target := row.target) is not None:
            name: Literal["pull-out", "bring-back"] = "bring-back" if row.complete else "pull-out"
            operation = None if row.operation == PULL_OUT else row.operation
            flags = Flag.ACTIONS if number == first else _EXPANDED
            yield ActionRow(
                Row(by.at_ms, LOG_ROW, number, flags, OperatorEvent(name, target, operation, *author)), action_id
            )


def _policy_event(row: LogRow, change: FailoverChange) -> PolicyEvent:
    is_general = change.service_id == ALL_SERVICES
    detail = "failover of all services" if is_general else "failover"
    if change.regions:
        condition = "always" if change.min_up is None else f"min-up {change.min_up}"
        detail += f" to {', '.join(change.regions)}; {condition}"
    name: PolicyEventName = "policy-set" if change.regions else "policy-deleted"
    service_id, by = None if is_general else change.service_id, row.by
    return PolicyEvent(name, service_id, detail, by.operator_id, by.reason, by.address or None, by.actor)


def _continues(action: _Action, row: LogRow, rule: RouteRule | None) -> bool:
    """Whether ``row`` belongs to the same request and subject as the rows of ``action``."""
    first, target = action.rows[0], row.target
    if row.by != first.by:
        return False
    if action.rule is None:
        return target is not None and (target, row.complete) == (first.target, first.complete)
    if rule is not None:
        return rule.id == action.rule.id
    # A rule action can include rows about targets: a rollback pulls groups out, and a new weight brings them back.
    return target is not None and canonical(target.service_id) == canonical(action.rule.service_id)
