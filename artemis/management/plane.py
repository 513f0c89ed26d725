"""The state of the management plane.

Commands cannot fail: an edit of something that does not exist changes nothing. ``apply`` returns what may have changed
for look-ups. The registry compares, and makes the changes that readers see (``artemis.registry``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from artemis.management.edits import Begin, DeleteGroup, Edit, End, PutGroup
from artemis.management.model import (
    Author,
    Group,
    GroupKey,
    GroupOperation,
    LogicalInstance,
    LogRow,
    Operation,
    Operations,
    RouteRule,
    Target,
    targets_of,
)
from artemis.management.operation_log import LogState, OperationLog
from artemis.management.operations import OperationTable
from artemis.management.routes import Routes, routes_of
from artemis.management.routing import Name, Routing
from artemis.model import Instance, InstanceKey, canonical

SIZE_BYTES_MAX = 64 * 1024 * 1024
"""Limit for all rows without the operation log. Commands that add something are refused beyond it."""


class Effects:
    """What commands may have changed for look-ups, in canonical form and in order."""

    __slots__ = ("services", "targets")

    def __init__(self) -> None:
        self.targets: dict[Target, None] = {}
        """Instances of these targets may have gone or returned."""
        self.services: dict[str, None] = {}
        """The routes of these services may be different."""


class FrozenManagement(NamedTuple):
    """A copy of the whole state. Later commands do not change it."""

    next_ids: Mapping[str, int]
    log_state: LogState
    operations: list[Operations]
    groups: list[Group]
    rules: list[RouteRule]
    logical: list[LogicalInstance]
    log: list[LogRow]


class Management:
    """Operations, groups, route rules and logical instances. ``apply`` and ``end_due`` change them."""

    __slots__ = ("log", "operations", "routing")

    def __init__(self, state: FrozenManagement | None = None) -> None:
        log_state, log, next_ids = (None, (), {}) if state is None else (state.log_state, state.log, state.next_ids)
        self.log = OperationLog(log_state, log)
        self.routing = Routing(self.log, next_ids)
        self.operations = OperationTable()
        if state is not None:
            self.operations = OperationTable((held.target.canonical, held) for held in state.operations)
            for group in state.groups:
                self.routing.groups.put(group.key.canonical, group)
            for rule in state.rules:
                self.routing.rules.put(Name(canonical(rule.service_id), canonical(rule.name)), rule)
            for row in state.logical:
                key = Name(canonical(row.instance.service_id), canonical(row.instance.instance_id))
                self.routing.logical.put(key, row)

    def freeze(self) -> FrozenManagement:
        """A copy for a snapshot."""
        routing = self.routing
        return FrozenManagement(
            dict(sorted(routing.next_ids.items())),
            self.log.state(),
            list(self.operations.values()),
            list(routing.groups.values()),
            list(routing.rules.values()),
            list(routing.logical.values()),
            self.log.rows(),
        )

    @property
    def size_bytes(self) -> int:
        """Size of all rows, without the operation log."""
        return self.operations.size_bytes + self.routing.size_bytes

    @property
    def digest(self) -> int:
        """A digest of all rows, and the number of those in the operation log."""
        return self.operations.digest + self.routing.digest + len(self.log)

    def hiding(self, instance: Instance, key: InstanceKey) -> Iterator[Operations]:
        """The operations that take ``instance`` out of traffic. ``key`` is its key."""
        for target in targets_of(instance, key) if self.operations else ():
            held = self.operations.get(target)
            if held is not None and self._counts(held.target):
                yield held

    def hides(self, instance: Instance, key: InstanceKey) -> bool:
        """Whether ``instance`` is out of traffic. ``key`` is its key."""
        return any(self.hiding(instance, key))

    def out_of_traffic(self) -> Iterator[Operations]:
        """All operations that count now, the oldest target first."""
        return (held for held in self.operations.values() if self._counts(held.target))

    def routes_of(self, service_id: str) -> Routes | None:
        """The routes of a service (canonical id). None if it never had any."""
        routing = self.routing
        rules = routing.rules.of_service(service_id)
        logical = [row.instance for row in routing.logical.of_service(service_id)]
        if not rules and not logical and service_id not in routing.groups.services:
            return None
        return routes_of(rules, routing.groups, [each for each in logical if not self.hides(each, each.key)])

    def apply(self, edits: Iterable[Edit], by: Author, clock_ms: int) -> Effects:
        """Make all edits, and write the operation log."""
        effects = Effects()
        for edit in edits:
            match edit:
                case Begin():
                    until_ms = None if edit.for_ms is None else clock_ms + edit.for_ms
                    self._operate(edit.target, Operation(edit.operation, by, edit.for_ms, until_ms), effects)
                case End():
                    self._end(edit.target, edit.operation, by, effects)
                case _:
                    effects.services[self.routing.edit(edit, by)] = None
                    if isinstance(edit, PutGroup | DeleteGroup) and edit.key.canonical.target in self.operations:
                        # Operations on a group count only while it exists.
                        self._touch(edit.key.canonical.target, effects)
        return effects

    def end_due(self, clock_ms: int, at_ms: int, most: int | None) -> Effects:
        """End what ``OperationTable.due`` finds. ``at_ms``: ``clock_ms`` on the wall clock."""
        effects = Effects()
        for target, operation in self.operations.due(clock_ms, most):
            by = Author(operator_id=operation.by.operator_id, reason="its time was up", at_ms=at_ms)
            self._end(target, operation.name, by, effects)
        return effects

    def _operate(self, target: Target, operation: Operation, effects: Effects) -> None:
        subject = self._subject(target)
        if subject is not None:
            self.operations.begin(target, operation)
            self.log.write(subject, operation.name, operation.by, complete=False)
            self._touch(target.canonical, effects)

    def _end(self, target: Target, name: str | None, by: Author, effects: Effects) -> None:
        subject = self._subject(target)
        if subject is not None:
            held = self.operations.get(target.canonical)
            for each in [name] if name is not None else [] if held is None else [one.name for one in held.operations]:
                self.log.write(subject, each, by, complete=True)
            self.operations.end(target, name)
            self._touch(target.canonical, effects)

    def _touch(self, target: Target, effects: Effects) -> None:
        effects.targets[target] = None
        if target.kind == "server":
            effects.services.update(dict.fromkeys(self.routing.services_at({target.name})))
        elif target.service_id in self.routing.logical.services:
            effects.services[target.service_id] = None

    def _group(self, target: Target) -> Group | None:
        key = GroupKey(target.service_id, target.region_id, target.zone_id, target.name)
        return self.routing.groups.get(key.canonical)

    def _subject(self, target: Target) -> Target | GroupOperation | None:
        """What the log says of an operation on ``target``. None for a group that does not exist."""
        if target.kind != "group":
            return target
        group = self._group(target)
        return None if group is None else GroupOperation(group.id, group.key.target)

    def _counts(self, target: Target) -> bool:
        if target.kind != "group":
            return True
        group = self._group(target)
        return group is not None and not group.deleted
