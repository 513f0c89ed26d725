"""Consul's nodes as replicated state: their descriptions, checks and maintenance mode, and their services."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import chain, filterfalse, islice
from operator import attrgetter
from typing import Literal
from zlib import crc32

import msgspec
from msgspec.structs import astuple, replace

from artemis import formats
from artemis.catalog.alarms import Alarms, node_name_of
from artemis.catalog.part import Catalog, InstanceLedger, machine_bucket
from artemis.checks.commands import TtlResult
from artemis.checks.definitions import INSTANCE_CHECKS_MAX, CheckDefinition
from artemis.checks.part import CheckLedger, HealthChecks, charge_checks
from artemis.checks.table import NODES, node_key
from artemis.consul import migration
from artemis.consul.hosts import DeclaredHosts, described_address, with_host
from artemis.consul.index import NameIndex, names_of
from artemis.consul.migration import NODES_SERVICE
from artemis.consul.model import (
    CheckExists,
    DeclareHost,
    DeleteNode,
    EditNode,
    FailureKey,
    HostIs,
    Name,
    NameCount,
    NodeAddressIs,
    NodeCheck,
    NodeCheckCount,
    NodeEntry,
    NodeIs,
    RenewService,
    ReportChecks,
    SetMemberMeta,
    edited,
)
from artemis.consul.registrations import LEASED_BYTES, decode, is_leased
from artemis.consul.sweep import CHANGE_WEIGHT, NodeSweep, SweepState, added_bytes, moved_service
from artemis.errors import DataDamaged
from artemis.model import Cause, Instance, InstanceKey, Record, Verdict, canonical
from artemis.outcomes import Configured, RefusalReason, Reported
from artemis.part import Ledger, Part, Plan, Section, SectionReader, State
from artemis.teams.accounts import Accounts, Growth
from artemis.teams.model import STATUS_REPORT_BYTES_MAX
from artemis.traffic.model import Target

WORK_PER_ENTRY = 2_000
"""Work budget per log entry for the migration and for ``NodeSweep``. Changing one record costs ``CHANGE_WEIGHT``. Part
of the log format."""

EXACT_MOVES_MAX = 1_000
"""On a node with more services, the bytes that a longer address adds to each are estimated. Part of the log format."""

_Step = EditNode | DeleteNode | DeclareHost | ReportChecks | RenewService
_Condition = NameCount | NodeIs | NodeAddressIs | NodeCheckCount | CheckExists | HostIs

_INITIAL: dict[str, Verdict] = {"passing": "passing", "warning": "warning", "critical": "starting"}
_encoder = msgspec.msgpack.Encoder()
_revision_of = attrgetter("revision")


class _SectionHead(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """First row of the snapshot section. One row per node follows, then one per item of ``NameIndex.departures``.

    From ``formats.FAILURE_ORDER`` on, the count and the items of ``first_hidden_lease_ids`` follow. From
    ``formats.DECLARED_HOSTS`` on, the count and the items of ``DeclaredHosts.address_by_name`` follow. From
    ``formats.RESERVED_MOVES`` on, the section ends with the count and the items of ``Catalog.reserved_bytes``.
    """

    revision: int
    digest: int
    node_count: int
    departure_count: int
    contested: list[Name]
    sweep: SweepState
    pull_outs: list[Target]
    converted_checks: list[int]
    member_meta: dict[str, tuple[tuple[str, str], ...]]


class _NodeLedger(Ledger):
    """The nodes that a transaction writes. Their bytes count in the ``InstanceLedger``."""

    is_shared = True

    def __init__(self) -> None:
        self.entries: dict[str, NodeEntry] = {}
        self.hosts: dict[str, str | None] = {}
        """The address of each node whose declaration the transaction changes. None: it ends."""
        self.longer_addresses: dict[str, int] = {}
        """By node, an upper bound of the bytes that its new address adds to each service without its own address."""
        self.early_moves = Counter[InstanceKey]()
        """By service, an upper bound of the bytes that it gains because the transaction first registers it, and then
        changes its node's address."""

    def refusal(self, plan: Plan, state: State) -> RefusalReason | None:
        nodes, quota, added = state.part(ConsulNodes), state.part(Catalog).quota, 0
        for name, entry in self.entries.items():
            stored = nodes.get(name) or NodeEntry(name)
            if entry.size > max(quota.instance_bytes, stored.size):
                return "instance-size"
            if len(_run_checks(entry)) > max(INSTANCE_CHECKS_MAX, len(_run_checks(stored))):
                return "check-quota"
            added += stored.is_empty - entry.is_empty
        return "quota" if added > 0 and nodes.count + added > quota.instances else None

    def has_room(self, accounts: Accounts) -> bool:
        return False

    def charge(self, growth: Growth, plan: Plan, state: State) -> None:
        """Nodes have no team. But a service that takes over a longer address is paid for by the service's team."""
        nodes, unowned = state.part(ConsulNodes), growth.accounts.unowned
        for name, entry in self.entries.items():
            stored = nodes.get(name) or NodeEntry(name)
            growth.add(unowned, "nodes", stored.is_empty - entry.is_empty)
            if not _is_status_report(stored, entry):
                growth.add(unowned, "bytes", entry.size - stored.size)
            charge_checks(growth, NODES, _run_checks(stored), _run_checks(entry))
        if state.log_format >= formats.RESERVED_MOVES:
            self._charge_reservations(growth, plan, state)
            return
        written = plan.ledger(InstanceLedger).sizes
        for name, most in self.longer_addresses.items():
            keys = list(nodes.index.find(("node", name)))
            added = Counter[str]()
            for key in filterfalse(written.__contains__, keys):
                is_exact = len(keys) <= EXACT_MOVES_MAX
                added[key.service_id] += _moved_bytes(key, self.entries[name], state) if is_exact else most
            # Sorted, because the index has a different order on each member, and a refusal names the first team.
            for service_id in sorted(added):
                growth.add(growth.accounts.of_service[service_id], "bytes", added[service_id])

    def _charge_reservations(self, growth: Growth, plan: Plan, state: State) -> None:
        written, reserved = plan.ledger(InstanceLedger), state.part(Catalog).reserved_bytes
        added = Counter[str]()
        for name, most in self.longer_addresses.items():
            for key, size in _reservations(self.entries[name], most, state, may_be_exact=True).items():
                # The ``InstanceLedger`` charges for the services that the transaction registers or removes.
                if key not in written.instances and written.sizes.get(key, 0) is not None:
                    added[key.service_id] += max(0, size - reserved.get(key, 0))
        for key, size in self.early_moves.items():
            added[key.service_id] += size
        # Sorted, because the index has a different order on each member, and a refusal names the first team.
        for service_id in sorted(added):
            growth.add(growth.accounts.of_service[service_id], "bytes", added[service_id])


class ConsulNodes(Part):
    """The part that holds the nodes, and the index of Consul's services.

    Its queries work in every format. In format 6, and until they are migrated, nodes are instances of
    ``NODES_SERVICE``. The part then shows them as entries, but their health does not affect their services.
    """

    name = "nodes"
    since_format = 7
    commands = (ReportChecks, SetMemberMeta)
    steps = (EditNode, DeleteNode, DeclareHost, ReportChecks, RenewService)
    conditions = (NameCount, NodeIs, NodeAddressIs, NodeCheckCount, CheckExists, HostIs)

    def __init__(self, state: State) -> None:
        self._catalog = state.part(Catalog)
        self._health = state.part(HealthChecks)
        self.index = NameIndex()
        self.hosts = DeclaredHosts()
        self.sweep = NodeSweep(self._catalog)
        self.revision = 0
        """Revision of the last change of any node."""
        self.entries_digest = 0
        self.member_meta: dict[str, tuple[tuple[str, str], ...]] = {}
        """The setting ``consul_node_meta`` of the members that have one, by canonical name. Read only."""
        self._entries: dict[str, NodeEntry] = {}
        self._is_upgraded = False
        self._hosts_cover_addresses = False
        """Whether the state has reached ``formats.HOST_COVERS_ADDRESS``."""
        self._unmigrated: dict[str, dict[InstanceKey, NodeEntry]] = {}
        """The nodes that are still instances, by name and key. One node may have several keys if members in different
        regions registered it."""
        self._unmigrated_names: dict[InstanceKey, str] = {}
        self.instances_revision = 0
        """A revision after which no instance of ``NODES_SERVICE`` has changed. Not replicated."""
        self.first_hidden_lease_ids: dict[str, dict[FailureKey, int]] = {}
        """By node and failure, the lowest lease id that has registered since that failure began. Only for reports. It
        lacks the failures that began before ``formats.FAILURE_ORDER``."""
        self._pull_outs: list[Target] = []
        self._converted_checks: list[int] = []
        """Ids of the checks that the migration has yet to update. ``_pull_outs`` is the same kind of queue for
        drains."""

    # Queries

    @property
    def count(self) -> int:
        return len(self._entries) + len(self._unmigrated)

    @property
    def shared_revision(self) -> int:
        """The revision of the last node change in format 6, where it affects the Consul view of every service.

        0 since format 7, in which a change of a node gives each of its services a new revision.
        """
        return 0 if self._is_upgraded else self.instances_revision

    @property
    def alarms(self) -> Alarms:
        """The verdicts that unhealthy nodes pass on to their instances. Read only."""
        return self._catalog.alarms

    def get(self, name: str) -> NodeEntry | None:
        """The node with this name, in any case."""
        name = canonical(name)
        if name in self._unmigrated:
            return max(self._unmigrated[name].values(), key=_revision_of)
        return self._entries.get(name)

    def effective(self, name: str) -> NodeEntry | None:
        """The node with the checks and the maintenance mode that apply to its instances.

        Instances of other protocols stay on the node that is named after their address, even if that address is a
        declared host. That node therefore inherits from the declared one whatever it does not mirror.
        """
        entry = self.get(name)
        declared = self.hosts.name_by_address.get(canonical(name)) if self._hosts_cover_addresses else None
        if declared is None or declared == canonical(name):
            return entry
        host = self._entries[declared]
        entry = entry or NodeEntry(canonical(name), host.revision)
        mirrored = {(each.scope, canonical(each.check.id)) for each in entry.checks if each.definition is not None}
        inherited = [each for each in host.checks if (each.scope, canonical(each.check.id)) not in mirrored]
        maintenance = host.maintenance if entry.maintenance is None else entry.maintenance
        return replace(entry, checks=(*entry.checks, *inherited), maintenance=maintenance)

    def frozen(self) -> list[NodeEntry]:
        """All nodes as they are now."""
        return [*self._entries.values(), *filter(None, map(self.get, self._unmigrated))]

    def unmigrated_record(self, name: str) -> Record | None:
        """The instance that stands for a node in format 6."""
        records = filter(None, map(self._catalog.find_own, self._unmigrated.get(canonical(name), ())))
        return max(records, key=_revision_of, default=None)

    @property
    def has_instances(self) -> bool:
        """Whether any node is still an instance."""
        return bool(self._unmigrated)

    def is_node_record(self, key: InstanceKey) -> bool:
        """Whether the instance with this key stands for a node."""
        return key in self._unmigrated_names

    def candidates(self, name: str) -> list[Record]:
        """The instances on a node, and possibly others. The caller filters them with ``node_name_of``."""
        by_id = self._catalog.leases.table.by_id
        return [by_id[lease_id] for lease_id in self.sweep.candidates(canonical(name))]

    def status_of(self, record: Record) -> Literal["passing", "warning", "critical", "maintenance"]:
        """The status that an instance inherits from its node."""
        verdict = record.node_verdict
        if verdict != "failing":
            return verdict or "passing"
        entry = self.effective(node_name_of(record.instance))
        return "critical" if entry is None or entry.maintenance is None else "maintenance"

    # Following the catalog

    def on_stored(self, former: Record | None, record: Record, instance: Instance | None, state: State) -> None:
        if instance is not None:  # a registration, with a new lease id
            if former is not None and self._catalog.reserved_bytes:
                self._catalog.release(record.key, state)
            if instance.machine_name:
                self.sweep.by_machine_name.add(machine_bucket(instance.machine_name), record.lease_id)
                if former is not None:
                    self.sweep.by_machine_name.compact(self._catalog.leases.table.by_id)
            is_plain = record.foreign is None and LEASED_BYTES not in record.encoded
            if is_plain and (former is None or (former.foreign is None and LEASED_BYTES not in former.encoded)):
                return
        elif former is not None and former.foreign is record.foreign and record.service_id != NODES_SERVICE:
            return
        self._index(record, state)

    def on_remove(self, record: Record, cause: Cause, state: State) -> None:
        self.sweep.by_machine_name.compact(self._catalog.leases.table.by_id)
        if record.foreign is not None or LEASED_BYTES in record.encoded:
            self._catalog.release(record.key, state)
            self._forget_unmigrated(record.key, state.revision + 1)
            self.index.put(record.key, ())

    def _index(self, record: Record, state: State) -> None:
        key, registration = record.key, decode(record.foreign)
        self._forget_unmigrated(key, state.revision)
        if registration is None or registration.service is not None:
            is_consul = registration is not None or is_leased(record)
            self.index.put(key, names_of(record.instance, registration) if is_consul else ())
            return
        self.index.put(key, ())
        if key.service_id == NODES_SERVICE:
            entry = migration.entry_of(record, registration, self._health.checks_of(record))
            self._unmigrated.setdefault(entry.name, {})[key] = entry
            self._unmigrated_names[key] = entry.name
            self.instances_revision = state.revision

    def _forget_unmigrated(self, key: InstanceKey, revision: int) -> None:
        if self._unmigrated and (name := self._unmigrated_names.pop(key, None)) is not None:
            del self._unmigrated[name][key]
            if not self._unmigrated[name]:
                del self._unmigrated[name]
            self.instances_revision = revision

    # Applying the log

    def execute(self, command: ReportChecks | SetMemberMeta, state: State) -> Reported | Configured:
        if isinstance(command, ReportChecks):
            return self._report(command, state)
        name = canonical(command.node_id)
        if command.meta != self.member_meta.get(name, ()):
            self.member_meta[name] = command.meta
            if not command.meta:
                del self.member_meta[name]
            self.revision = state.next_revision()
            self.sweep.add(name, state)
        return Configured(state.revision)

    def _report(self, command: ReportChecks, state: State) -> Reported:
        skipped: list[int] = []
        for position, report in enumerate(command.reports):
            check = self._health.table.by_id.get(report.check_id)
            if check is None or check.definition.is_probed:
                skipped.append(position)
            else:
                self._health.report_ttl(check, TtlResult(check.key, None, report.verdict, report.note), state)
        self._take_verdicts(state)
        return Reported(state.revision, tuple(skipped))

    def _renew(self, key: InstanceKey, state: State) -> Configured:
        if (record := self._catalog.find_own(key)) is not None:
            for check in self._health.checks_of(record):
                self._health.renew(check, state)
            # A new host at a former host's address often sends the same registration. It keeps its lease id, so move
            # the boundary, or the report would not show that the node hides it.
            name = node_name_of(record.instance)
            if first_ids := self.first_hidden_lease_ids.get(name):
                self.first_hidden_lease_ids[name] = {each: min(first_ids[each], record.lease_id) for each in first_ids}
        return Configured(state.revision)

    def holds(self, condition: _Condition, state: State) -> bool:
        if isinstance(condition, NameCount):
            found = chain.from_iterable(self.index.find(name, condition.within) for name in condition.names)
            return len(list(islice(found, max(condition.count, 0) + 1))) == condition.count
        if isinstance(condition, CheckExists):
            return condition.check_id in self._health.table.by_id
        if isinstance(condition, HostIs):
            return self.hosts.name_by_address.get(condition.address) == condition.name
        entry = self.get(condition.name) or NodeEntry("")
        if isinstance(condition, NodeIs):
            return entry.revision == condition.revision
        if isinstance(condition, NodeCheckCount):
            return len(entry.checks_with(condition.check_ids)) == condition.count
        description = entry.description_for(canonical(condition.service_id))
        return (None if description is None else description.node.address) == condition.address

    def plan(self, step: _Step, plan: Plan, state: State) -> RefusalReason | None:
        if isinstance(step, ReportChecks | RenewService):
            return None
        name, entries = canonical(step.name), plan.ledger(_NodeLedger).entries
        before = entries.get(name) or self.get(name) or NodeEntry(name)
        after = with_host(before, step.address) if isinstance(step, DeclareHost) else edited(before, step)
        entries[name] = after
        if reason := self._plan_declaration(step, after, plan.ledger(_NodeLedger).hosts):
            return reason
        growth = after.size - before.size
        if isinstance(step, EditNode) and step.description is not None:
            # The sweep copies the node's address into each service that has no address of its own, three times: into
            # ``ip``, ``url`` and the foreign registration.
            shortest = min([len(each.node.address.encode()) for each in before.descriptions], default=0)
            longer_by = max(len(step.description.node.address.encode()) - shortest, 0)
            growth += 3 * longer_by * self.index.count(("node", name))
            if state.log_format >= formats.RESERVED_MOVES:
                _plan_moves(before, after, plan)
            elif longer_by:
                longer = plan.ledger(_NodeLedger).longer_addresses
                longer[name] = longer.get(name, 0) + 3 * longer_by
        plan.ledger(InstanceLedger).other_growth += growth
        started = [each.definition for each in after.checks if each.definition is not None and each.status is None]
        plan.ledger(CheckLedger).definitions[node_key(name)] = started
        return None

    def _plan_declaration(self, step: _Step, after: NodeEntry, planned: dict[str, str | None]) -> RefusalReason | None:
        """Note in ``planned`` how a step changes the declaration of a node, or refuse it if it contradicts one."""
        name, address = after.name, described_address(after)
        if isinstance(step, DeclareHost):
            if step.address is not None:
                holders = {each for each, declared in planned.items() if declared == step.address}
                if (holder := self.hosts.name_by_address.get(step.address)) is not None and holder not in planned:
                    holders.add(holder)
                if address != step.address or holders - {name}:
                    return "conflict"
            planned[name] = step.address
        elif address is None:  # a declaration ends with the description of its node
            planned[name] = None
        elif planned.get(name, self.hosts.address_by_name.get(name)) not in (None, address):
            return "declared-host"
        return None

    def perform(self, step: _Step, state: State) -> Configured | Reported:
        if isinstance(step, ReportChecks):
            return self._report(step, state)
        if isinstance(step, RenewService):
            return self._renew(step.key, state)
        name = canonical(step.name)
        self._take_verdicts(state)
        self._migrate(name, state)
        former = self._entries.get(name) or NodeEntry(name)
        if isinstance(step, DeclareHost):
            if self.hosts.address_by_name.get(name) != step.address:
                left_address = self.hosts.address_by_name.get(name)
                self.hosts.put(name, step.address)
                self._publish(replace(with_host(former, step.address), revision=state.revision + 1), state)
                self._update_address(left_address, state)
            return Configured(state.revision)
        entry = edited(former, step)
        if entry.unlimited_description is None:
            left_address = self.hosts.address_by_name.get(name)
            self.hosts.put(name, None)
            self._update_address(left_address, state)
        if entry != former and not (entry.is_empty and former.is_empty):
            checks = tuple([self._started(name, each, state) for each in entry.checks])
            self._publish(replace(entry, revision=state.revision + 1, checks=checks), state)
            if isinstance(step, EditNode) and step.description is not None:
                self._reserve_moves(former, entry, state)
        if isinstance(step, DeleteNode):
            self.sweep.add(name, state, removed=step.scope)
            for part in state.node_parts:
                part.on_node_changed(name, removed=not step.scope)
        return Configured(state.revision)

    def _reserve_moves(self, former: NodeEntry, entry: NodeEntry, state: State) -> None:
        if state.log_format < formats.RESERVED_MOVES or (estimate := _estimate_move(former, entry)) is None:
            return
        # Without teams the sizes matter only to a team that is created during the sweep, so estimates are enough.
        for key, size in _reservations(entry, estimate, state, may_be_exact=state.accounts is not None).items():
            self._catalog.reserve(key, size, state)

    def _started(self, name: str, check: NodeCheck, state: State) -> NodeCheck:
        if check.definition is None or check.status is not None:
            return check
        verdict = _INITIAL[check.initial]
        return replace(check, status=self._health.node_checks.add(name, check.definition, verdict, state))

    def _publish(self, entry: NodeEntry, state: State) -> None:
        """Store a changed node at a new revision, drop the checks that it has lost, and queue its instances."""
        kept = {each.status.id for each in entry.checks if each.status is not None}
        if entry.name in self._entries:
            for each in self._entries[entry.name].checks:
                if each.status is not None and each.status.id not in kept:
                    self._health.node_checks.drop(each.status.id)
        if state.log_format >= formats.FAILURE_ORDER:
            self._note_failures(entry)
        self._store(entry, state)
        self.revision = state.next_revision()
        self.sweep.add(entry.name, state)
        for part in state.node_parts:
            part.on_node_changed(entry.name, removed=False)
        self._update_address(self.hosts.address_by_name.get(entry.name), state)

    def _update_address(self, address: str | None, state: State) -> None:
        """Queue the instances at an address, because the host that is declared for it has changed or is gone."""
        if address is not None and self._hosts_cover_addresses:
            self._set_alarms(address)
            self.sweep.add(address, state)

    def _set_alarms(self, name: str) -> None:
        """Derive the verdicts that a node passes on. A node that is still an instance of format 6 passes on none."""
        entry = self.effective(name) if name in self.hosts.name_by_address else self._entries.get(name)
        if entry is not None and (alarms := entry.alarms()):
            self._catalog.alarms[name] = alarms
        else:
            self._catalog.alarms.pop(name, None)

    def _note_failures(self, entry: NodeEntry) -> None:
        """Update ``first_hidden_lease_ids`` for a node that is about to be stored."""
        former = self._entries.get(entry.name) or NodeEntry(entry.name)
        failures, former_failures = entry.failures(), former.failures()
        # A new dictionary, because a frozen snapshot may share the old one.
        known = {key: each for key, each in self.first_hidden_lease_ids.pop(entry.name, {}).items() if key in failures}
        known |= {key: self._catalog.leases.next_id for key in failures if key not in former_failures}
        if known:
            self.first_hidden_lease_ids[entry.name] = known

    def _store(self, entry: NodeEntry, state: State) -> None:
        name, catalog = entry.name, self._catalog
        for counted, sign in ((self._entries.get(name), -1), (entry, 1)):
            if counted is not None and not counted.is_empty:
                self.entries_digest += sign * crc32(_encoder.encode(counted))
                growth = sign * counted.size
                catalog.other_bytes += growth
                catalog.node_count += sign
                if state.accounts is not None:
                    state.accounts.unowned.used["bytes"] += growth
                    state.accounts.unowned.used["nodes"] += sign
        self.hosts.on_stored(self._entries.get(name), entry)
        if entry.is_empty:
            self._entries.pop(name, None)
        else:
            self._entries[name] = entry
        self._set_alarms(name)

    def _take_verdicts(self, state: State) -> None:
        """Copy the changed statuses of node checks from the health table into the nodes' entries."""
        by_id = self._health.table.by_id
        for name in self._health.node_checks.take_changed():
            entry = self._entries[name]
            checks = [
                replace(each, status=by_id[each.status.id].status) if each.status else each for each in entry.checks
            ]
            self._publish(replace(entry, checks=tuple(checks)), state)

    def advance(self, state: State) -> None:
        if not self._is_upgraded:
            if state.log_format < self.since_format:
                return
            migration.recall_departures(self.index, state)
            self._begin_migration(state)
        if not self._hosts_cover_addresses and state.log_format >= formats.HOST_COVERS_ADDRESS:
            self._cover_addresses(state)
        self._take_verdicts(state)
        if not self.has_work(state.clock_ms):
            return
        room = self._migrate_nodes(WORK_PER_ENTRY // 2, state) + WORK_PER_ENTRY // 2
        room = self.sweep.advance(room, self._entries.get, state)
        # End a format 6 maintenance drain only after the node's failing verdict has reached the instance, so that the
        # instance stays hidden throughout.
        while room > 0 and self._pull_outs and not self._unmigrated:
            migration.end_pull_out(self._pull_outs.pop(), state)
            room -= 2 * CHANGE_WEIGHT
        while room > 0 and self._converted_checks:
            migration.add_removal(self._converted_checks.pop(), state)
            room -= 2 * CHANGE_WEIGHT
        state.work += (WORK_PER_ENTRY - room) // 2

    def _cover_addresses(self, state: State) -> None:
        """Begin to follow ``formats.HOST_COVERS_ADDRESS``."""
        self._hosts_cover_addresses = True
        for name, address in sorted(self.hosts.address_by_name.items()):
            entry = self._entries[name]
            if entry.checks or entry.maintenance is not None:
                self.revision = state.next_revision()
                self._update_address(address, state)

    def has_work(self, clock_ms: int) -> bool:
        is_migrating = self._unmigrated or self._pull_outs or self._converted_checks
        return self._is_upgraded and bool(is_migrating or len(self.sweep))

    # Migration from format 6

    def _begin_migration(self, state: State) -> None:
        self._is_upgraded = True
        self._pull_outs = migration.maintenance_pull_outs(state)
        self._converted_checks = migration.converted_checks(state)

    def _migrate_nodes(self, room: int, state: State) -> int:
        """Migrate nodes in catalog order until the work budget ``room`` is used up. Returns the remaining budget."""
        service = self._catalog.index.service(NODES_SERVICE) if self._unmigrated else None
        records = (record for record in service or () if record.key in self._unmigrated_names)
        for record in list(islice(records, room // CHANGE_WEIGHT)):
            if room > 0 and record.key in self._unmigrated_names:
                self._migrate(self._unmigrated_names[record.key], state)
                room -= 2 * CHANGE_WEIGHT + record.size // 128
        return room

    def _migrate(self, name: str, state: State) -> None:
        """Replace the instance that stands for a node by an entry. Its checks keep their verdicts."""
        while (record := self.unmigrated_record(name)) is not None:
            entry = self._unmigrated[name][record.key]
            if name in self._entries and self._entries[name].revision > entry.revision:
                self._catalog.remove(record, "unregistered", state)
                continue
            checks = [self._taken_over(name, each, state) for each in entry.checks]
            self._catalog.remove(record, "unregistered", state)
            self._publish(replace(entry, checks=tuple(checks)), state)

    def _taken_over(self, name: str, check: NodeCheck, state: State) -> NodeCheck:
        if check.status is None or check.definition is None:
            return check
        former = self._health.table.by_id[check.status.id]
        return replace(check, status=self._health.node_checks.copy(former, name, check.definition, state))

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        digests: dict[str, object] = {
            "nodes": (self.revision, self.entries_digest, self.member_meta),
            "departures": (self.index.departures_digest, len(self.index.contested)),
            "node_work": (self.sweep.state.queued, len(self.sweep), len(self._pull_outs), len(self._converted_checks)),
        }
        if state.log_format >= formats.DECLARED_HOSTS:
            digests["hosts"] = self.hosts.digest
        if state.log_format >= formats.RESERVED_MOVES:
            digests["reserved_moves"] = len(self._catalog.reserved_bytes)
        return digests

    def freeze(self, state: State) -> Section:
        index, sweep = self.index, self.sweep.state
        head = _SectionHead(
            self.revision,
            self.entries_digest,
            len(self._entries),
            len(index.departures),
            list(index.contested),
            replace(sweep, waiting=sweep.waiting.copy(), lease_ids=sweep.lease_ids.copy()),
            self._pull_outs.copy(),
            self._converted_checks.copy(),
            self.member_meta.copy(),
        )
        rows: list[object] = [head, *self._entries.values(), *index.departures]
        if state.log_format >= formats.FAILURE_ORDER:
            rows += [len(self.first_hidden_lease_ids), *self.first_hidden_lease_ids.items()]
        if state.log_format >= formats.DECLARED_HOSTS:
            rows += [len(self.hosts.address_by_name), *self.hosts.address_by_name.items()]
        if state.log_format >= formats.RESERVED_MOVES:
            reserved = self._catalog.reserved_bytes
            rows += [len(reserved), *[(key, reserved[key]) for key in sorted(reserved, key=astuple)]]
        return Section(rows)

    def restore(self, reader: SectionReader, state: State) -> None:
        head = reader.row(_SectionHead)
        self._is_upgraded, self.revision, self.sweep.state = True, head.revision, head.sweep
        self._pull_outs, self._converted_checks = head.pull_outs, head.converted_checks
        self.member_meta = head.member_meta
        for _ in range(head.node_count):
            self._store(reader.row(NodeEntry), state)
        if self.entries_digest != head.digest:
            raise DataDamaged("snapshot: the digest of its nodes does not match")
        for _ in range(head.departure_count):
            self.index.add_departure(reader.row(tuple[str, Name]))
        self.index.contested = dict.fromkeys(head.contested)
        if state.log_format >= formats.FAILURE_ORDER:
            items = (reader.row(tuple[str, dict[FailureKey, int]]) for _ in range(reader.row(int)))
            self.first_hidden_lease_ids = dict(items)
        if state.log_format >= formats.DECLARED_HOSTS:
            for _ in range(reader.row(int)):
                self.hosts.put(*reader.row(tuple[str, str]))
        self._hosts_cover_addresses = state.log_format >= formats.HOST_COVERS_ADDRESS
        for address in self.hosts.name_by_address:
            self._set_alarms(address)
        if state.log_format >= formats.RESERVED_MOVES:
            for _ in range(reader.row(int)):
                self._catalog.reserve(*reader.row(tuple[InstanceKey, int]), state)

    def after_restore(self, state: State) -> None:
        for record in self._own_records():
            self.on_stored(None, record, record.instance, state)
        self.instances_revision = migration.last_node_change(state)
        if not self._is_upgraded:
            migration.recall_departures(self.index, state)
            service = self._catalog.index.service(NODES_SERVICE)
            self.instances_revision = max(self.instances_revision, 0 if service is None else service.revision)

    def _own_records(self) -> Iterator[Record]:
        return (record for service in self._catalog.index for record in service if record.source == "own")

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        self.member_meta = {}

    def on_first_entry(self, state: State) -> None:
        self.revision = state.revision  # so that X-Consul-Index does not decrease for clients after a restore


def _run_checks(entry: NodeEntry) -> list[CheckDefinition]:
    """The checks of a node that members run."""
    return [each.definition for each in entry.checks if each.definition is not None]


def _is_status_report(stored: NodeEntry, entry: NodeEntry) -> bool:
    """Whether a node grows only because a client has set the status of its checks, with their output."""
    before, after = ({each.check.id: each.check.status for each in node.checks} for node in (stored, entry))
    if before == after or before.keys() != after.keys() or not 0 < entry.size - stored.size <= STATUS_REPORT_BYTES_MAX:
        return False
    return replace(entry, checks=stored.checks).size <= stored.size


def _moved_bytes(key: InstanceKey, entry: NodeEntry, state: State) -> int:
    """The bytes that a stored Consul service gains when it takes over the address of its node."""
    record, description = state.part(Catalog).find_own(key), entry.description_for(key.service_id)
    if record is None or description is None or (moved := moved_service(record, description, state)) is None:
        return 0
    return added_bytes(record, moved)


def _estimate_move(former: NodeEntry, entry: NodeEntry) -> int | None:
    """The bytes that a service gains if it has an address of ``former``. None if ``entry`` has the same addresses."""
    before, after = ([(each.scope, each.node.address) for each in node.descriptions] for node in (former, entry))
    if before == after:
        return None
    shortest = min([len(address.encode()) for _, address in before], default=0)
    longer_by = len(after[-1][1].encode()) - shortest
    # The address is stored three times. Each length prefix may grow by two bytes, and a URL has IPv6 in brackets.
    return 3 * longer_by + 8 if longer_by > 0 else 0


def _plan_moves(former: NodeEntry, entry: NodeEntry, plan: Plan) -> None:
    """Note in the ``_NodeLedger`` that a step may give a node's services a new address."""
    if (estimate := _estimate_move(former, entry)) is None:
        return
    ledger, address = plan.ledger(_NodeLedger), entry.descriptions[-1].node.address
    ledger.longer_addresses[entry.name] = ledger.longer_addresses.get(entry.name, 0) + estimate
    nodes = [former.agent, *(each.node for each in former.descriptions)]
    replaced = {node.address for node in nodes if node is not None} - {address}
    for key, instance in plan.ledger(InstanceLedger).instances.items():
        if instance.ip in replaced and node_name_of(instance) == entry.name:
            ledger.early_moves[key] += estimate


def _reservations(entry: NodeEntry, estimate: int, state: State, *, may_be_exact: bool) -> dict[InstanceKey, int]:
    """The bytes to reserve for each stored service of a node that gets a new address."""
    keys = list(state.part(ConsulNodes).index.find(("node", entry.name)))
    if may_be_exact and len(keys) <= EXACT_MOVES_MAX:
        return {key: _moved_bytes(key, entry, state) for key in keys}
    reserved = state.part(Catalog).reserved_bytes
    return {key: reserved.get(key, 0) + estimate for key in keys}
