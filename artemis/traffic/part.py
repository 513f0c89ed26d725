"""The management plane: pull-outs, groups, route rules, logical instances, and the log of who changed them.

A *pull-out* is an operator's drain: it hides instances from lookups. It is stored as a named *operation* on a *target*:
an instance, server, zone or group. A *logical instance* is a static instance that an operator has added.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from itertools import chain

import msgspec
from msgspec.structs import replace

from artemis import formats
from artemis.catalog.part import Catalog
from artemis.catalog.worker_ids import configured_id
from artemis.changes import ChangeHistory
from artemis.cluster.members import Members
from artemis.model import Instance, InstanceKey, canonical
from artemis.outcomes import Configured, Managed, Outcome, RefusalReason, Refused, Shortfall
from artemis.part import Ledger, Part, Plan, Section, SectionReader, State
from artemis.traffic.edits import (
    Begin,
    DeleteGroup,
    DeleteLink,
    DeleteLogical,
    End,
    Manage,
    ManageWithMinimum,
    OperationsAre,
    PutGroup,
    PutLogical,
    RoutesAre,
    SetRetention,
    Widen,
    growth_max,
)
from artemis.traffic.minimum import MinimumCheck
from artemis.traffic.model import (
    PULL_OUT,
    Author,
    Group,
    GroupKey,
    GroupOperation,
    LogicalInstance,
    LogRow,
    Operations,
    RememberedRule,
    RouteRule,
    Target,
    TrafficOperation,
    targets_of,
    wide_targets_of,
)
from artemis.traffic.operation_log import LogState, OperationLog
from artemis.traffic.operations import ENDS_MAX, OperationTable
from artemis.traffic.retention import Retention
from artemis.traffic.routes import Routes
from artemis.traffic.routing import Routing, RoutingEdit, ScopedName, row_key_of
from artemis.traffic.sweep import Sweep

SIZE_BYTES_MAX = 64 * 1024 * 1024
"""Limit for all rows except the operation log. A command that might exceed it is refused.

Since ``formats.FORGETTING``, deleted rows do not count: they are forgotten when their room is needed.
"""


class Effects:
    """What a command may have changed for lookups, in canonical form and in order."""

    __slots__ = ("groups", "rules", "services", "targets")

    def __init__(self) -> None:
        self.targets: dict[Target, None] = {}
        """Targets whose instances may have to be hidden or shown."""
        self.services: dict[str, None] = {}
        """Services whose routes may have changed."""
        self.groups: dict[GroupKey, None] = {}
        """Groups that were edited or unlinked."""
        self.rules: dict[ScopedName, None] = {}
        """Rules that were edited."""

    def note_row(self, edit: RoutingEdit) -> None:
        if isinstance(edit, PutLogical | DeleteLogical):
            return
        key = row_key_of(edit)
        if isinstance(key, GroupKey):
            self.groups[key] = None
        else:
            self.rules[key] = None
        if isinstance(edit, DeleteLink):
            self.groups[edit.group.canonical] = None


def owner_of(name: str | None, by: Author, state: State) -> str | None:
    """The operator whose own pull-out an edit of the operation ``name`` means. None if it means that of anybody."""
    is_by_author = state.log_format >= formats.PULL_OUTS_BY_AUTHOR and name in (None, PULL_OUT) and not by.is_java
    return by.operator_id if is_by_author else None


class _SectionHead(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """First row of the snapshot section. The other rows follow in the order of the counts."""

    next_ids: dict[str, int]
    log: LogState
    operation_count: int
    group_count: int
    rule_count: int
    logical_count: int
    log_count: int


class _GrowthLedger(Ledger):
    """An upper bound of the bytes that a transaction adds to the management plane."""

    growth = 0

    def refusal(self, plan: Plan, state: State) -> RefusalReason | None:
        is_full = self.growth > 0 and state.part(Traffic).used_bytes + self.growth > SIZE_BYTES_MAX
        return "management-quota" if is_full else None


class Traffic(Part):
    """The part that holds what operators have set."""

    name = "management"
    since_format = 4
    commands = (Manage, ManageWithMinimum, SetRetention)
    conditions = (RoutesAre, OperationsAre)
    steps = (Manage,)

    def __init__(self, state: State) -> None:
        self.log = OperationLog()
        self.routing = Routing(self.log, {})
        self.operations = OperationTable()
        self.retention = Retention(self.routing, self.operations, self.log)
        self._reserved = state.reserved
        self._wide_targets = self._aliases = False
        self.home_regions: tuple[str, ...] = ()
        """The regions of the members, since format 7. Stored here too, because restoring a backup empties
        ``Members``."""

    @property
    def size_bytes(self) -> int:
        """Size of all encoded rows except the operation log."""
        return self.operations.size_bytes + self.routing.size_bytes

    @property
    def used_bytes(self) -> int:
        """The part of ``size_bytes`` that counts towards ``SIZE_BYTES_MAX``."""
        return self.size_bytes - self.retention.deleted_bytes

    @property
    def checksum(self) -> int:
        """A 64-bit checksum of all rows. Of the operation log, it covers only the length."""
        return (self.operations.digest + self.routing.digest + len(self.log)) % 2**64

    def regions_like(self, region_id: str, service_id: str = "", instance_id: str = "") -> tuple[str, ...]:
        """``region_id``, followed by the regions equivalent to it for this service or instance. All ids are canonical.

        A missing region stands for the region of the members, or for the region that a service is imported from.
        """
        if not self._aliases:
            return (region_id,)
        imported = self._reserved.region_of(service_id) or self._reserved.region_of(instance_id)
        homes = (imported,) if imported else self.home_regions
        if not region_id:
            return ("", *homes)
        return (region_id, "") if region_id in homes else (region_id,)

    def regions_of(self, instance: Instance) -> tuple[str, ...]:
        """``regions_like`` for an instance."""
        key = instance.key
        return self.regions_like(key.region_id, key.service_id, key.instance_id)

    def aliases(self, target: Target) -> list[Target]:
        """A canonical target, followed by the same target in each equivalent region (see ``regions_like``)."""
        return [replace(target, region_id=each) for each in self.regions_like(target.region_id, target.service_id)]

    def targets(self, instance: Instance, key: InstanceKey) -> Iterator[Target]:
        """The canonical targets whose operations pull out an instance with this key, in the current log format."""
        for region_id in self.regions_like(key.region_id, key.service_id):
            yield from self._targets_in(region_id, instance, key)

    def _targets_in(self, region_id: str, instance: Instance, key: InstanceKey) -> Iterator[Target]:
        key = InstanceKey(region_id, key.service_id, key.instance_id)
        if self._wide_targets:
            yield from wide_targets_of(instance, key)
        yield from targets_of(instance, key)
        if self._aliases and (configured := configured_id(instance, self._reserved.region_of(key.instance_id))):
            yield Target("instance", region_id, key.service_id, "", configured)

    def operations_on(self, target: Target) -> list[Operations]:
        """The operations in effect on a canonical target and on its aliases."""
        return [self.operations[each] for each in self.aliases(target) if self.is_out(each)]

    def authors_on(self, target: Target) -> tuple[tuple[str, str], ...]:
        """The name and the operator of each of the ``operations_on`` a canonical target."""
        return tuple((each.name, each.by.operator_id) for row in self.operations_on(target) for each in row.operations)

    def is_out(self, target: Target) -> bool:
        """Whether a canonical target has an operation that is in effect."""
        return target in self.operations and self._in_effect(target)

    def hiding(self, instance: Instance, key: InstanceKey) -> Iterator[Operations]:
        """The operations that pull out an instance with this key."""
        for region_id in self.regions_like(key.region_id, key.service_id):
            # This runs for every registration, and most clusters have their pull-outs in one region.
            if region_id not in self.operations.regions:
                continue
            for target in self._targets_in(region_id, instance, key):
                row = self.operations.get(target)
                if row is not None and self._in_effect(row.target) and self.applies_to(target, key):
                    yield row

    def applies_to(self, target: Target, key: InstanceKey) -> bool:
        """Whether a pull-out of ``target`` can apply to the instance with this key, which may be imported.

        Server and whole-zone targets apply only to local instances, because other regions may use the same names. No
        target applies directly to a failover record: it is removed when the imported record that it mirrors is hidden.
        """
        if not self._reserved.covers(key):
            return True
        is_local = target.kind == "server" or target.is_whole_zone
        return not is_local and self._reserved.region_of(key.service_id) is not None

    def covers(self, target: Target, instance: Instance, key: InstanceKey) -> bool:
        """Whether a pull-out of a canonical target would hide an instance with this key."""
        return target in self.targets(instance, key) and self.applies_to(target, key)

    def hides(self, instance: Instance, key: InstanceKey) -> bool:
        return any(self.hiding(instance, key)) if self.operations else False

    def out_of_traffic(self) -> Iterator[Operations]:
        """All operations that are in effect, the oldest target first."""
        return (row for row in self.operations.values() if self._in_effect(row.target))

    def routes_of(self, service_id: str) -> Routes | None:
        """The routes of a service (canonical id). None if it has no rules, groups or logical instances."""
        routing = self.routing
        rules = routing.rules.of_service(service_id)
        logical = [row.instance for row in routing.logical.of_service(service_id)]
        if not rules and not logical and service_id not in routing.groups.services:
            return None
        return routing.routes(rules, [each for each in logical if not self.hides(each, each.key)])

    # Applying the log

    def execute(self, command: Manage | ManageWithMinimum | SetRetention, state: State) -> Outcome:
        if isinstance(command, SetRetention):
            self.log.set_bounds(command.bounds)
            return Configured(state.revision)
        if isinstance(command, ManageWithMinimum):
            if refusal := self._check_minimum(command, state):
                return refusal
            command = command.pull_out
        if self._writes_reserved(command):
            return Refused(state.revision, "reserved")
        by = command.by.with_actor(state.actor)
        growth = sum(growth_max(edit, by) for edit in command.edits)
        counted_growth = growth if state.log_format >= formats.MANAGEMENT_LIMIT_OF_RESULT else 0
        if growth and self.used_bytes + counted_growth > SIZE_BYTES_MAX:
            return Refused(state.revision, "quota")
        return self.perform(command, state)

    def _check_minimum(self, command: ManageWithMinimum, state: State) -> Shortfall | Refused | None:
        self._follow_format(state)  # an earlier command of this entry may have changed what a target covers
        by_address = state.log_format >= formats.MINIMUM_OF_ADDRESSES
        check = MinimumCheck(self, state, command.target, command.min_available, by_address=by_address)
        state.work += sum(check.steps())
        return check.refusal(state.revision)

    def _writes_reserved(self, command: Manage) -> bool:
        return any(isinstance(edit, PutLogical) and self._reserved.covers(edit.instance.key) for edit in command.edits)

    def holds(self, condition: RoutesAre | OperationsAre, state: State) -> bool:
        if isinstance(condition, OperationsAre):
            return self.authors_on(condition.target) == condition.authors
        return self.routing.checksum_of(condition.service_id) == condition.checksum

    def plan(self, step: Manage, plan: Plan, state: State) -> RefusalReason | None:
        by = step.by.with_actor(state.actor)
        plan.ledger(_GrowthLedger).growth += sum(growth_max(edit, by) for edit in step.edits)
        return "reserved" if self._writes_reserved(step) else None

    def perform(self, step: Manage, state: State) -> Managed:
        self._follow_format(state)
        effects, by = Effects(), step.by.with_actor(state.actor)
        size_before = self.size_bytes
        for edit in step.edits:
            match edit:
                case Begin():
                    until_ms = None if edit.for_ms is None else state.clock_ms + edit.for_ms
                    operation = TrafficOperation(edit.operation, by, edit.for_ms, until_ms)
                    self._begin(edit.target, operation, owner_of(edit.operation, by, state), effects)
                case End():
                    self._end_everywhere(edit, by, owner_of(edit.operation, by, state), effects)
                case Widen():
                    self._widen(edit, effects)
                case _:
                    effects.services[self.routing.edit(edit, by)] = None
                    effects.note_row(edit)
                    if isinstance(edit, PutGroup | DeleteGroup) and edit.key.canonical.target in self.operations:
                        # Operations on a group are in effect only while the group exists.
                        self._touch(edit.key.canonical.target, effects)
        # Make room last, because an edit may need a deleted row.
        self._forget(effects, is_java=by.is_java, has_grown=self.size_bytes > size_before)
        self._publish(effects, state)
        return Managed(state.revision)

    def _forget(self, effects: Effects, *, is_java: bool = False, has_grown: bool = False) -> None:
        """Forget the rows that are unnecessary after ``effects``, and add their services to them."""
        if not self.retention.is_active:
            return
        of_targets = [
            GroupKey(each.service_id, each.region_id, each.zone_id, each.name)
            for each in effects.targets
            if each.kind == "group"
        ]
        self.retention.review(effects.rules, [*effects.groups, *of_targets], is_java=is_java)
        if has_grown:
            self.retention.make_room(SIZE_BYTES_MAX)
        effects.services |= self.retention.take_affected()

    def has_work(self, clock_ms: int) -> bool:
        return self.retention.has_work or self._has_expired_operations(clock_ms)

    def _has_expired_operations(self, clock_ms: int) -> bool:
        end_ms = self.operations.next_end_ms if self.operations else None
        return end_ms is not None and end_ms <= clock_ms

    def needs_clock(self) -> bool:
        return bool(self.operations) and self.operations.next_end_ms is not None

    def advance(self, state: State) -> None:
        """Review rows of earlier formats, and end the operations that have expired."""
        self._follow_format(state)
        if self.retention.has_work:
            state.work += self.retention.review_earlier_rows()
            reviewed = Effects()
            reviewed.services = self.retention.take_affected()
            self._publish(reviewed, state)
        if not self._has_expired_operations(state.clock_ms):
            return
        effects = Effects()
        ends_max = ENDS_MAX if state.log_format >= formats.BATCHED_PULL_OUT_EXPIRY else None
        for target, operation in self.operations.due(state.clock_ms, ends_max):
            by = Author(operator_id=operation.by.operator_id, reason="its time was up", at_ms=state.at_ms)
            self._end(target, operation.name, by, owner_of(operation.name, by, state), effects)
        self._forget(effects)
        self._publish(effects, state)

    def _follow_format(self, state: State) -> None:
        """Re-evaluate existing pull-outs if a new log format or new member regions have changed what they cover."""
        if not self._wide_targets and state.log_format >= formats.WIDE_TARGETS:
            self._widen_targets(state)
        if state.log_format >= formats.TARGET_ALIASES:
            members = state.part(Members)
            if not self._aliases or (members.regions != self.home_regions and members.by_id):
                self._set_home_regions(members.regions, state)
        if not self.retention.is_active and state.log_format >= formats.FORGETTING:
            # In earlier formats, a service also outlived its last logical instance.
            empty = [canonical(view.service_id) for view in state.part(Catalog).index if not len(view)]
            self.retention.activate([*self.routing.services(), *empty])

    def _set_home_regions(self, regions: tuple[str, ...], state: State) -> None:
        self._aliases, self.home_regions = True, regions
        if self.operations:
            effects = Effects()
            effects.services = dict.fromkeys(sorted(self.routing.logical.services))
            self._publish(effects, state)
            # The targets' aliases need not be queued: the sweep checks whole services and machines in all regions.
            with state.acting_as(None):
                state.part(Sweep).start(list(self.operations), state, later=True)

    def _widen_targets(self, state: State) -> None:
        self._wide_targets = True
        effects = Effects()
        effects.targets = {target: None for target in self.operations if target.kind == "server"}
        effects.services = dict.fromkeys(self.routing.services_at({target.name for target in effects.targets}))
        if effects.targets:
            self._publish(effects, state)

    def _publish(self, effects: Effects, state: State) -> None:
        """Apply ``effects`` to the catalog, and record a change event for each difference that lookups can see."""
        copies = state.part(Catalog).copies
        for service_id in effects.services:
            index, routes = copies.index_of(service_id), self.routes_of(service_id)
            if routes != index.routes_of(service_id):
                index.set_routes(service_id, routes, state.part(ChangeHistory).routes_changed(service_id, state))
            if routes is None and self.retention.is_active:
                index.drop_if_empty(service_id)
        state.part(Sweep).start(effects.targets, state)

    def _begin(self, target: Target, operation: TrafficOperation, owner: str | None, effects: Effects) -> None:
        subject = self._subject(target)
        if subject is not None:
            if len(aliases := self.aliases(target.canonical)) == 2 and len(self.home_regions) <= 1:
                # The alias names the same target, so replace its operation.
                self.operations.end(aliases[1], operation.name, owner)
            self.operations.begin(target, operation, owner)
            self.log.write(subject, operation.name, operation.by, complete=False)
            self._touch(target.canonical, effects)

    def _widen(self, edit: Widen, effects: Effects) -> None:
        # This writes no row to the log, which has the operation since it began.
        for alias in self.aliases(edit.target.canonical):
            row = self.operations.get(alias)
            if row is None:
                continue
            whole = alias.in_all_zones
            for operation in [each for each in row.operations if each.name == edit.operation]:
                if all(name != edit.operation for name, _ in self.authors_on(whole)):
                    self.operations.begin(row.target.in_all_zones, operation, None)
                self.operations.end(alias, edit.operation, None)
                self._touch(alias, effects)
                self._touch(whole, effects)

    def _end_everywhere(self, edit: End, by: Author, owner: str | None, effects: Effects) -> None:
        """End operations on a target and on its aliases: the pull-out by ``owner`` if there is one."""
        key, name = edit.target.canonical, edit.operation
        rows = [self.operations[each] for each in self.aliases(key) if each in self.operations]
        own = [row for row in rows if owner is not None and any(each.is_pull_out_by(owner) for each in row.operations)]
        for row in own:
            self._end(row.target, PULL_OUT, by, owner, effects)
        if own:
            return
        stored = [row.target for row in rows if row.target.canonical != key]
        if not stored or key in self.operations:
            self._end(edit.target, name, by, None, effects)
        for alias in stored:
            self._end(alias, name, by, None, effects)

    def _end(self, target: Target, name: str | None, by: Author, owner: str | None, effects: Effects) -> None:
        subject = self._subject(target)
        if subject is not None:
            row = self.operations.get(target.canonical)
            if name is not None:
                self.log.write(subject, name, by, complete=True)
            elif row is not None:
                for each in dict.fromkeys(operation.name for operation in row.operations):
                    self.log.write(subject, each, by, complete=True)
            self.operations.end(target, name, owner)
            self._touch(target.canonical, effects)

    def _touch(self, target: Target, effects: Effects) -> None:
        effects.targets.update(dict.fromkeys(self.aliases(target)))
        if target.kind == "server":
            effects.services.update(dict.fromkeys(self.routing.services_at({target.name})))
        elif target.is_whole_zone:
            effects.services.update(dict.fromkeys(self.routing.services_in(target.zone_id)))
        elif target.service_id in self.routing.logical.services:
            effects.services[target.service_id] = None

    def _group(self, target: Target) -> Group | None:
        key = GroupKey(target.service_id, target.region_id, target.zone_id, target.name)
        return self.routing.groups.get(key.canonical)

    def _subject(self, target: Target) -> Target | GroupOperation | None:
        """The subject of a log row about an operation on ``target``. None for a group that does not exist."""
        if target.kind != "group":
            return target
        group = self._group(target)
        return None if group is None else GroupOperation(group.id, group.key.target)

    def _in_effect(self, target: Target) -> bool:
        if target.kind != "group":
            return True
        group = self._group(target)
        return group is not None and not group.deleted

    # Digests and snapshots

    def digest(self, state: State) -> Mapping[str, object]:
        regions = {"home_regions": self.home_regions} if self._aliases else {}
        retention = {"retention": self.retention.digest()} if self.retention.is_active else {}
        return {"management": self.checksum, **regions, **retention}

    def freeze(self, state: State) -> Section:
        routing = self.routing
        tables: list[Collection[object]] = [
            self.operations.values(),
            routing.groups.values(),
            routing.rules.values(),
            routing.logical.values(),
            self.log.rows(),
        ]
        head = _SectionHead(dict(sorted(routing.next_ids.items())), self.log.state(), *map(len, tables))
        regions = [self.home_regions] if state.log_format >= formats.TARGET_ALIASES else []
        retained = self.retention.rows() if state.log_format >= formats.FORGETTING else ()
        memories: list[object] = []
        if state.log_format >= formats.RULE_MEMORY:
            memories = [len(routing.memories), *routing.memories.values()]
        return Section([head, *chain.from_iterable(tables), *regions, *retained, *memories])

    def restore(self, reader: SectionReader, state: State) -> None:
        head = reader.row(_SectionHead)
        self._wide_targets = state.log_format >= formats.WIDE_TARGETS
        self.log = OperationLog(head.log)
        routing = self.routing = Routing(self.log, head.next_ids)
        for _ in range(head.operation_count):
            operations = reader.row(Operations)
            self.operations.put(operations.target.canonical, operations)
        for _ in range(head.group_count):
            group = reader.row(Group)
            routing.groups.put(group.key.canonical, group)
        for _ in range(head.rule_count):
            rule = reader.row(RouteRule)
            routing.rules.put(ScopedName(canonical(rule.service_id), canonical(rule.name)), rule)
        for _ in range(head.logical_count):
            row = reader.row(LogicalInstance)
            routing.logical.put(
                ScopedName(canonical(row.instance.service_id), canonical(row.instance.instance_id)), row
            )
        for _ in range(head.log_count):
            self.log.append(reader.row(LogRow))
        if state.log_format >= formats.TARGET_ALIASES:
            self._aliases, self.home_regions = True, reader.row(tuple[str, ...])
        self.retention = Retention(routing, self.operations, self.log)
        if state.log_format >= formats.FORGETTING:
            self.retention.restore(reader)
        if state.log_format >= formats.RULE_MEMORY:
            for _ in range(reader.row(int)):
                remembered = reader.row(RememberedRule)
                routing.memories.put(ScopedName(remembered.service_id, remembered.name), remembered)

    def after_restore(self, state: State) -> None:
        """Recompute what the snapshot omits: each service's routes and, in older formats, the hidden flags."""
        index, copies = state.part(Catalog).index, state.part(Catalog).copies
        for service_id in self.routing.services():
            if (service := copies.service(service_id)) is not None:
                copies.index_of(service_id).set_routes(service_id, self.routes_of(service_id), service.revision)
        if state.log_format < formats.HIDDEN_IN_SNAPSHOT and self.operations:
            for service in index.freeze():
                for record in service.all_records:
                    if self.hides(record.instance, record.key):
                        index.hide(record, service.revision, hidden=True)
