"""The catalog: registered instances, their leases, and the changes that they cause.

*Own* instances are registered in this cluster, not imported from another region. A *pull-out* is an operator's drain:
it hides instances from lookups. A *foreign registration* is a registration in the format of the protocol that received
it, such as Consul or Eureka. A record's *epoch* is its lease id.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import TypeVar
from zlib import crc32

from msgspec.structs import replace

from artemis import formats
from artemis.catalog import section
from artemis.catalog.alarms import Alarms
from artemis.catalog.commands import (
    Condition,
    HasNoOtherAddress,
    InstanceIs,
    IsNotPermanent,
    Quota,
    Register,
    Registration,
    Renew,
    RenewGroups,
    SetQuota,
    Unregister,
    UnregisterCrashed,
)
from artemis.catalog.copies import Copies, add_count
from artemis.catalog.machines import addresses_of, machine_of, origin_of
from artemis.catalog.roles import Roles
from artemis.catalog.services import ServiceIndex
from artemis.catalog.serving import Serving
from artemis.changes import ChangeHistory, InstanceChangeType
from artemis.errors import DataDamaged
from artemis.leases.part import Leases
from artemis.leases.queues import LeaseLists
from artemis.model import (
    DEADLINE_MS_MAX,
    Cause,
    CheckStatus,
    ForeignRegistration,
    Instance,
    InstanceHealth,
    InstanceKey,
    NodeVerdict,
    Record,
    canonical,
    decode_instance,
    encode_instance,
    is_serving,
    key_of,
)
from artemis.outcomes import (
    Configured,
    Conflict,
    FullShare,
    Outcome,
    RefusalReason,
    Refused,
    Registered,
    Renewed,
    Unregistered,
)
from artemis.part import Ledger, Part, Plan, Section, SectionReader, State
from artemis.regions.ids import suffix_of
from artemis.teams.accounts import Accounts, Growth
from artemis.teams.model import STATUS_REPORT_BYTES_MAX

T = TypeVar("T")

_MACHINE_BUCKETS = 4096
"""Number of hash buckets in the index by IP address. One entry per address would take megabytes. Part of the log
format."""


def machine_bucket(ip: str | None) -> int:
    """The bucket of an IP address in the catalog's index of machines."""
    return crc32((ip.lower() if ip and ip.isascii() else canonical(ip)).encode()) % _MACHINE_BUCKETS


class InstanceLedger(Ledger):
    """The instances that a transaction writes."""

    is_shared = True

    def __init__(self) -> None:
        self.sizes: dict[InstanceKey, int | None] = {}
        """The size that each instance ends up with, or None if it is removed."""
        self.foreign_sizes: dict[InstanceKey, int] = {}
        """For each instance, the bytes of its ``sizes`` entry that belong to its foreign registration."""
        self.instances: dict[InstanceKey, Instance] = {}
        """The instances that are registered."""
        self.checked: set[InstanceKey] = set()
        """The instances whose last step may give them checks. A later plain registration or removal drops those."""
        self.other_growth = 0
        """Bytes that the transaction adds to ``Catalog.other_bytes``."""

    def refusal(self, plan: Plan, state: State) -> RefusalReason | None:
        catalog = state.part(Catalog)
        quota, added, growth = catalog.quota, 0, self.other_growth
        for key, size in self.sizes.items():
            stored = catalog.find_own(key)
            stored_size = 0 if stored is None else stored.size
            if size is not None and catalog.is_too_large(size, self.foreign_sizes.get(key, 0), stored, state):
                return "instance-size"
            added += (size is not None) - (stored is not None)
            growth += (size or 0) - stored_size
        too_many = added > 0 and catalog.own_count + added > quota.instances
        too_large = growth > 0 and catalog.own_bytes + growth > quota.bytes
        return "quota" if too_many or too_large else None

    def has_room(self, accounts: Accounts) -> bool:
        return accounts.have_room_for_instances(self.sizes, len(self.sizes), sum(filter(None, self.sizes.values())))

    def charge(self, growth: Growth, plan: Plan, state: State) -> None:
        state.part(Catalog).charge(growth, [(key, size, self.instances.get(key)) for key, size in self.sizes.items()])


class Catalog(Part):
    """The part that holds the instances. Other parts change them with ``put``, ``refresh`` and ``remove``."""

    name = "catalog"
    commands = (Register, Renew, RenewGroups, Unregister, UnregisterCrashed, SetQuota)
    steps = (Register, Renew, Unregister)
    conditions = (InstanceIs, IsNotPermanent, HasNoOtherAddress)

    def __init__(self, state: State) -> None:
        self.index = ServiceIndex()
        self._restored_down: list[Record] = []
        """While a snapshot is loaded, its own records whose status is not ``up``."""
        self.quota = Quota()
        self.leases: Leases[Record] = state.part(Leases)
        self._machines = LeaseLists()
        """Lease ids by ``machine_bucket``. Searching 100,000 records for an address would take 100 ms."""
        self._derived_machines = LeaseLists()
        """A second index by normalized address or URL host (``machine_of``), for the instances where that hashes to
        another bucket than the raw ``ip``."""
        self.roles = Roles()
        self.alarms = Alarms()
        self.other_bytes = 0
        """Size of Consul's nodes, which share the quota of the instances."""
        self.node_count = 0
        """Number of Consul's nodes, without those that are still instances."""
        self.reserved_bytes: dict[InstanceKey, int] = {}
        """What Consul's services will gain when the new address of their node reaches them. Change it with ``reserve``
        and ``release``. Its order differs between members."""
        self.copies = Copies(self.index, self.roles, state)
        self.serving = Serving(self.index, self.copies)
        self._reserved = state.reserved
        self._suffixes = Counter[str]()
        """Number of own instance ids by the text after their last ``@``."""

    @property
    def own_count(self) -> int:
        """Number of instances that are registered in this cluster."""
        return self.index.instance_count - self.copies.failover_count

    @property
    def own_bytes(self) -> int:
        """Size of the instances that are registered in this cluster, as it counts towards the quota."""
        return self.index.size_bytes - self.copies.failover_bytes + self.other_bytes

    def own_usage_by_range(self, bounds: Sequence[str]) -> tuple[list[int], list[int]]:
        """``ServiceIndex.usage_by_range`` of the instances that are registered in this cluster."""
        counts, sizes = self.index.usage_by_range(bounds)
        for service_id, count in self.copies.failover_counts.items():
            number, is_inside = divmod(bisect_right(bounds, service_id), 2)
            if is_inside:
                counts[number] -= count
                sizes[number] -= self.copies.failover_sizes[service_id]
        return counts, sizes

    def find_own(self, key: InstanceKey) -> Record | None:
        """The record with this key, if it is registered in this cluster."""
        record = self.index.find(key)
        return record if record is None or record.source == "own" else None

    def with_epoch(self, lease_id: int) -> Record | None:
        """The own or imported record with this lease id."""
        return self.leases.table.by_id.get(lease_id) or self.copies.by_epoch.get(lease_id)

    def uses_suffix(self, region: str) -> bool:
        """Whether an own instance id, or the id of a local service with instances, ends in ``@region``."""
        services = [service_id for service_id in self.index.ids() if service_id.endswith(f"@{region}")]
        return region in self._suffixes or any(map(self.index.service, services))

    def any_reserved(self, keys: Iterable[InstanceKey]) -> bool:
        """Whether one of ``keys`` belongs to an imported region. Without imports, ``keys`` is not consumed."""
        return bool(self._reserved.regions) and any(map(self._reserved.covers, keys))

    def _count_suffix(self, instance_id: str, sign: int) -> None:
        if (suffix := suffix_of(instance_id)) is not None:
            add_count(self._suffixes, suffix, sign)

    def in_bucket(self, bucket: int, *, derived: bool = True) -> Iterator[Record]:
        """The records in a ``machine_bucket``, in an order that differs between nodes.

        Before log format 6 only the field ``ip`` counts: pass ``derived=False``.
        """
        lease_ids = chain(self._machines.get(bucket), self._derived_machines.get(bucket) if derived else ())
        return filter(None, map(self.leases.table.by_id.get, lease_ids))

    def at_machine(self, ip: str) -> Iterator[Record]:
        """The records at a canonical address, in an order that differs between nodes."""
        for record in self.in_bucket(machine_bucket(ip)):
            instance = record.instance
            if canonical(instance.ip) == ip or machine_of(instance) == ip:
                yield record

    def _index_machine(self, instance: Instance, lease_id: int) -> None:
        ip = instance.ip
        bucket = machine_bucket(ip)
        self._machines.add(bucket, lease_id)
        if (not ip or ":" in ip or ip.isspace()) and (derived := machine_bucket(machine_of(instance))) != bucket:
            self._derived_machines.add(derived, lease_id)

    # Changing instances

    def put(
        self,
        key: InstanceKey,
        instance: Instance,
        encoded: bytes,
        ttl_ms: int | None,
        replaced: Record | None,
        state: State,
        foreign: ForeignRegistration | None = None,
        checks: tuple[CheckStatus, ...] = (),
    ) -> Record:
        """Store an instance with a new lease, or none if ``ttl_ms`` is None. ``replaced``: the record with its key."""
        leases, table = self.leases, self.leases.table
        for part in state.registering_parts:
            part.on_register(key)
        was_hidden = replaced is not None and self.index.hidden_count > 0 and self.index.hides(replaced)
        # Reuse the strings of the stored key, so that the ring of changes does not keep copies of them.
        if replaced is None:
            service_key, instance_id = self.index.service_key_of(key), key.instance_id
            if "@" in instance_id:
                self._count_suffix(instance_id, 1)
        else:
            service_key, instance_id = replaced.service_key, replaced.instance_id
            if replaced.health is not None:
                for part in state.observing_parts:
                    part.on_replace_checked(replaced)
            if not is_serving(instance) and state.log_format >= formats.OUTAGES:
                for part in state.serving_parts:
                    part.on_failing(replaced, state)
            if not was_hidden:
                self.serving.on_unlisted(replaced, state)
            table.drop(replaced.lease_id)
            self._machines.compact(table.by_id)
            self._derived_machines.compact(table.by_id)
        key = InstanceKey(service_key.region_id, service_key.service_id, instance_id)
        if key.service_id in self.roles.elections:
            instance = self.roles.present(key, instance)
            encoded = encode_instance(instance)

        hidden = pulled_out = state.hides(instance, key) or (foreign is not None and foreign.drained)
        health = None
        node_verdict = self.alarms.verdict_of(instance, key.service_id) if self.alarms else None
        if checks or node_verdict:
            health = InstanceHealth(checks, pulled_out, node_verdict)
            hidden = health.hidden
        publish = state.part(ChangeHistory).instance_changed
        if replaced is None:
            revision = publish("new", key, encoded, None, hidden, state, foreign, health)
        elif hidden == was_hidden:
            cause: Cause | None = None if _same_address(replaced.encoded, instance, encoded) else "replaced"
            revision = publish("change", key, encoded, cause, hidden, state, foreign, health)
        elif hidden:  # the instance moved into a pulled-out zone, group or machine, or its checks restarted
            cause = "pulled-out" if pulled_out else "check-failed"
            revision = publish("delete", key, replaced.encoded, cause, False, state, replaced.foreign, health)
        else:
            cause = "check-passed" if replaced.failing else "brought-back"
            revision = publish("new", key, encoded, cause, False, state, foreign, health)

        lease_id = leases.next_id
        leases.next_id = lease_id + 1
        if ttl_ms is None:
            ttl_ms, granted_ms, deadline_ms = 0, state.clock_ms, DEADLINE_MS_MAX
        else:
            ttl_ms, granted_ms, deadline_ms = table.times(ttl_ms, state.clock_ms)
        origin = origin_of(state.address) if state.log_format >= formats.ORIGINS else None
        record = Record(
            encoded,
            service_key,
            instance_id,
            lease_id,
            revision,
            ttl_ms,
            granted_ms,
            deadline_ms,
            foreign,
            health,
            origin,
        )
        if state.observer is not None:
            state.observer.registered(record)
        table.add(record)
        self._index_machine(instance, lease_id)
        growth = self.index.put(key, record, instance.service_id, replaced, hidden=hidden)
        if state.accounts is not None and growth:
            used = state.accounts.of_service[service_key.service_id].used
            used["bytes"] += growth
            if replaced is None:
                used["instances"] += 1
        if not hidden:
            self.serving.on_listed(record, instance, state)
        for part in state.indexing_parts:
            part.on_stored(replaced, record, instance, state)
        return record

    def refresh(self, record: Record, instance: Instance, causes: tuple[Cause, Cause], state: State) -> None:
        """Hide or show a record according to ``State.hides``.

        ``causes``: the cause to publish if the record becomes hidden, and the cause if it becomes visible.
        """
        if record.source == "import":
            self.copies.refresh_import(record, instance, causes, state)
            return
        key, health = record.key, record.health
        hidden = state.hides(instance, key) or record.drained
        if hidden == self.is_pulled_out(record):
            return
        cause = causes[0] if hidden else causes[1]
        if health is not None:
            self._amend(record, replace(record, health=replace(health, pulled_out=hidden)), cause, state)
            return
        kind: InstanceChangeType = "delete" if hidden else "new"
        publish = state.part(ChangeHistory).instance_changed
        self.index.hide(record, publish(kind, key, record.encoded, cause, False, state, record.foreign), hidden=hidden)
        if hidden:
            self.serving.on_unlisted(record, state)
        else:
            self.serving.on_listed(record, instance, state)

    def set_verdicts(self, record: Record, checks: tuple[CheckStatus, ...], state: State) -> Record:
        """Store and publish new statuses of a record's checks. ``Record.revision`` does not change."""
        health = InstanceHealth(checks, self.is_pulled_out(record), record.node_verdict)
        return self._amend(record, replace(record, health=health), _cause_of(record, health), state)

    def set_node_verdict(self, record: Record, verdict: NodeVerdict | None, state: State) -> Record:
        """Store and publish the verdict of a record's Consul node. ``Record.revision`` does not change."""
        health = InstanceHealth(record.health.checks if record.health else (), self.is_pulled_out(record), verdict)
        return self._amend(record, replace(record, health=health), _cause_of(record, health), state)

    def edit(
        self, record: Record, checks: tuple[CheckStatus, ...], foreign: ForeignRegistration | None, state: State
    ) -> Record:
        """Replace a record's checks and foreign registration, at a new revision. Its lease and epoch are unchanged."""
        edited = replace(record, foreign=foreign, revision=state.revision + 1)
        pulled_out = self.is_pulled_out(record)
        if edited.drained != record.drained:
            pulled_out = edited.drained or state.hides(record.instance, record.key)
        health = edited.health = InstanceHealth(checks, pulled_out, record.node_verdict)
        cause = _cause_of(record, health)
        if pulled_out != self.is_pulled_out(record):
            cause = "pulled-out" if pulled_out else "brought-back"
        return self._amend(record, edited, cause, state)

    def update_role(self, record: Record, cause: Cause | None, state: State) -> None:
        """Update the primary tag and fencing token of an own or failover record from ``roles``. Keeps its lease."""
        encoded = encode_instance(self.roles.present(record.key, self.roles.as_registered(record)))
        if encoded == record.encoded:
            return
        updated = replace(record, encoded=encoded, revision=state.revision + 1)
        history, hidden = state.part(ChangeHistory), self.index.hides(record)
        if record.source == "own":
            history.instance_changed("change", record.key, encoded, cause, hidden, state, record.foreign, record.health)
            self.leases.table.replace(updated)
            _count_edit(record, updated, state)
        else:
            history.copy_changed("change", updated, cause, hidden, state)
            self.copies.count_failover(record, -1)
            self.copies.count_failover(updated, 1)
        self.index.replace(record, updated, updated.revision, hidden=hidden)

    def _amend(self, record: Record, amended: Record, cause: Cause, state: State) -> Record:
        """Store and publish ``amended``, a copy of ``record`` with ``health`` set."""
        health = amended.health
        hidden = health is not None and health.hidden
        unseen = hidden == self.index.hides(record)
        kind: InstanceChangeType
        if unseen:
            kind = "change"
        elif hidden:
            kind = "delete"
        else:
            kind = "new"
        if kind == "delete" and cause == "check-failed":
            for part in state.serving_parts:
                part.on_failing(record, state)
        publish = state.part(ChangeHistory).instance_changed
        revision = publish(kind, record.key, record.encoded, cause, unseen, state, amended.foreign, health)
        if health is not None and not health.checks and health.node is None:
            amended.health = None
        self.leases.table.replace(amended)
        _count_edit(record, amended, state)
        self.index.replace(record, amended, revision, hidden=hidden)
        if kind == "delete":
            self.serving.on_unlisted(amended, state)
        elif kind == "new":
            self.serving.on_listed(amended, amended.instance, state)
        for part in state.indexing_parts:
            part.on_stored(record, amended, None, state)
        return amended

    def is_pulled_out(self, record: Record) -> bool:
        """Whether a stored record is hidden regardless of its checks."""
        return self.index.hides(record) if record.health is None else record.health.pulled_out

    def is_serving(self, record: Record) -> bool:
        """Whether lookups list a stored record, and its status lets it receive requests."""
        return not self.index.hides(record) and is_serving(record.instance)

    def remove(self, record: Record, cause: Cause, state: State) -> None:
        """Remove a stored record and its lease."""
        for part in state.observing_parts:
            part.on_remove(record, cause, state)
        if "@" in record.instance_id:
            self._count_suffix(record.instance_id, -1)
        self.leases.table.drop(record.lease_id)
        self._machines.compact(self.leases.table.by_id)
        self._derived_machines.compact(self.leases.table.by_id)
        key, hidden = record.key, self.index.hidden_count > 0 and self.index.hides(record)
        publish = state.part(ChangeHistory).instance_changed
        revision = publish("delete", key, record.encoded, cause, hidden, state, record.foreign, record.health)
        self.index.remove(key, record, revision)
        if not hidden:
            self.serving.on_unlisted(record, state)
        if state.accounts is not None:
            used = state.accounts.of_service[key.service_id].used
            used["instances"] -= 1
            used["bytes"] -= record.size
        if self.roles.registered:
            self.roles.registered.pop(key, None)

    # Applying the log

    def execute(self, command: Register | Renew | RenewGroups | Unregister | SetQuota, state: State) -> Outcome:
        match command:
            case Renew():
                return self._renew(command, state)
            case RenewGroups():
                return self._renew_groups(command, state)
            case Register():
                return self._register(command, state)
            case Unregister():
                return self._unregister(command, state)
            case SetQuota():
                self.quota = command.quota
                if state.accounts is not None:
                    state.accounts.set_quotas(self.quota.shared())
                return Configured(state.revision)

    def advance(self, state: State) -> None:
        for record in self.leases.expire(state):
            self.remove(record, "expired", state)

    def _register(self, command: Register, state: State) -> Registered | Refused:
        keys, encodings = keys_and_encodings(command.items)
        if self._reserved.regions and self.any_reserved(keys):
            return Refused(state.revision, "reserved")
        if state.log_format >= formats.QUOTA:
            sizes = list(map(len, encodings))
            reason = self.over_quota(command, sizes, state)
            accounts = state.accounts
            if accounts is not None and not accounts.have_room_for_instances(keys, len(keys), sum(sizes)):
                reason = reason or self.over_share(command, keys, sizes, accounts, state)
            if reason:
                return Refused(state.revision, reason)
        return self._store(command, keys, encodings, state)

    def _store(self, command: Register, keys: list[InstanceKey], encodings: list[bytes], state: State) -> Registered:
        lease_ids: list[int] = []
        created: list[bool] = []
        conflicts: list[Conflict] = []
        conditions = {condition.position: condition for condition in command.conditions} if command.conditions else {}
        for position, item in enumerate(command.items):
            key, encoded = keys[position], encodings[position]
            replaced = self.index.find(key)
            if conditions and not _holds(conditions.get(position), replaced):
                conflicts.append(_conflict(position, replaced))
                lease_ids.append(0)
                created.append(False)
            else:
                lease_ids.append(self.put(key, item.instance, encoded, item.ttl_ms, replaced, state).lease_id)
                created.append(replaced is None)
        self.leases.stats.registrations += len(created) - len(conflicts)
        return Registered(state.revision, tuple(lease_ids), tuple(created), tuple(conflicts))

    def _renew(self, command: Renew, state: State) -> Renewed:
        renew = self.leases.table.renew
        clock_ms = state.clock_ms
        missing_leases: list[int] = []
        renewals = 0
        for position, lease_id in enumerate(command.lease_ids):
            if renew(lease_id, clock_ms):
                renewals += 1
            # A lease id that no instance has may belong to another part of the state, for example to a session.
            elif not any(part.renew_lease(lease_id, state) for part in state.leasing_parts):
                missing_leases.append(position)

        missing_keys: list[int] = []
        conflicts: list[Conflict] = []
        conditions = {condition.position: condition for condition in command.conditions}
        for position, key in enumerate(command.keys):
            record = self.find_own(key)
            if conditions and not _holds(conditions.get(position), record):
                conflicts.append(_conflict(position, record))
            elif record is None:
                missing_keys.append(position)
            else:
                renew(record.lease_id, clock_ms)
                renewals += 1
        self.leases.stats.renewals += renewals
        return Renewed(state.revision, tuple(missing_leases), tuple(missing_keys), tuple(conflicts))

    def _renew_groups(self, command: RenewGroups, state: State) -> Renewed:
        existing = self.leases.table.by_id
        missing = [position for position, lease_id in enumerate(command.lease_ids) if lease_id not in existing]
        if not missing:
            return self._renew(Renew(command.lease_ids), state)
        # Only the heartbeats that have all their leases are renewed.
        complete: list[int] = []
        start = 0
        for size in command.sizes:
            group = command.lease_ids[start : start + size]
            start += size
            if all(lease_id in existing for lease_id in group):
                complete += group
        outcome = self._renew(Renew(tuple(complete)), state)
        return Renewed(outcome.revision, tuple(missing))

    def _unregister(self, command: Unregister, state: State) -> Unregistered | Refused:
        if self.any_reserved(command.keys):
            return Refused(state.revision, "reserved")
        if isinstance(command, UnregisterCrashed):
            state.crash = command.crash or None
        outcome = self._remove_keys(command, state)
        state.crash = None
        return outcome

    def _remove_keys(self, command: Unregister, state: State) -> Unregistered:
        existed: list[bool] = []
        conflicts: list[Conflict] = []
        conditions = {condition.position: condition for condition in command.conditions}
        for position, key in enumerate(command.keys):
            record = self.index.find(key)
            existed.append(record is not None)
            if conditions and not _holds(conditions.get(position), record):
                conflicts.append(_conflict(position, record))
            elif record is not None:
                self.remove(record, "unregistered", state)
                continue
            else:
                for part in state.observing_parts:
                    part.on_unregister_missing(key, state)
            if state.crash is not None:
                for part in state.observing_parts:
                    part.on_crash_report(key, state)
        return Unregistered(state.revision, tuple(existed), tuple(conflicts))

    # Transactions

    def holds(self, condition: InstanceIs | IsNotPermanent | HasNoOtherAddress, state: State) -> bool:
        record = self.find_own(condition.key)
        if isinstance(condition, InstanceIs):
            return _holds(Condition(0, condition.revision, condition.epoch), record)
        if record is None:
            return True
        if isinstance(condition, IsNotPermanent):
            return not record.permanent
        return addresses_of(record.instance) == condition.addresses

    def plan(self, step: Register | Renew | Unregister, plan: Plan, state: State) -> RefusalReason | None:
        if step.conditions:
            return "invalid"
        ledger = plan.ledger(InstanceLedger)
        sizes: dict[InstanceKey, int | None] = {}
        if isinstance(step, Register):
            for item in step.items:
                key = key_of(item.instance)
                sizes[key], ledger.instances[key] = len(encode_instance(item.instance)), item.instance
        elif isinstance(step, Unregister):
            sizes = dict.fromkeys(step.keys)
        ledger.sizes.update(sizes)
        ledger.checked.difference_update(sizes)
        ledger.foreign_sizes.update(dict.fromkeys(sizes, 0))
        return "reserved" if self.any_reserved(sizes) else None

    def perform(self, step: Register | Renew | Unregister, state: State) -> Registered | Renewed | Unregistered:
        match step:
            case Register():
                return self._store(step, *keys_and_encodings(step.items), state)
            case Renew():
                return self._renew(step, state)
            case Unregister():
                return self._remove_keys(step, state)

    # The quota

    def is_too_large(self, size: int, foreign_size: int, stored: Record | None, state: State) -> bool:
        """Whether a record of ``size`` bytes exceeds both the per-instance quota and the size of the ``stored`` record.

        A foreign registration repeats much of its instance. Since format 7 the quota applies to the instance and the
        foreign registration separately, so a client can send as much through Consul or Eureka as through any other
        protocol.
        """
        most = self.quota.instance_bytes
        if state.log_format < formats.SEPARATE_FOREIGN_QUOTA:
            return size > max(most, 0 if stored is None else stored.size)
        if stored is not None:
            most = max(most, len(stored.encoded), stored.size - len(stored.encoded))
        return max(size - foreign_size, foreign_size) > most

    def over_quota(
        self, command: Register, item_sizes: list[int], state: State, foreign_sizes: Sequence[int] = ()
    ) -> RefusalReason | None:
        """Why the command must be refused, or None. A command that needs no more room always passes.

        ``foreign_sizes``: how much of each item's size is its foreign registration.
        """
        quota, index = self.quota, self.index
        # Fast path: if the items fit even as pure additions, skip looking up the records that they replace.
        if (
            max(item_sizes, default=0) <= quota.instance_bytes
            and self.own_bytes + sum(item_sizes) <= quota.bytes
            and self.own_count + len(item_sizes) <= quota.instances
        ):
            return None
        sizes = [(key_of(item.instance), size) for item, size in zip(command.items, item_sizes, strict=True)]
        stored = {key: record.size for key, _ in sizes if (record := index.find(key)) is not None}
        for (key, size), foreign_size in zip(sizes, foreign_sizes or [0] * len(sizes), strict=True):
            if self.is_too_large(size, foreign_size, index.find(key), state):
                return "instance-size"
        if state.log_format >= formats.QUOTA_OF_RESULT:
            sizes = self.surviving(command, sizes, state.revision)
        added = sum(key not in stored for key, _ in sizes)
        growth = sum(size - stored.get(key, 0) for key, size in sizes)
        too_many = added > 0 and self.own_count + added > quota.instances
        too_large = growth > 0 and self.own_bytes + growth > quota.bytes
        return "quota" if too_many or too_large else None

    def reserve(self, key: InstanceKey, size: int, state: State) -> None:
        """Keep ``size`` bytes free for an instance in the share of its team, in place of any earlier reservation."""
        self.release(key, state)
        self.reserved_bytes[key] = size
        if state.accounts is not None:
            state.accounts.of_service[key.service_id].reserved_bytes += size

    def release(self, key: InstanceKey, state: State) -> bool:
        """End the reservation of an instance. Returns whether it had one."""
        size = self.reserved_bytes.pop(key, None)
        if size and state.accounts is not None:
            state.accounts.of_service[key.service_id].reserved_bytes -= size
        return size is not None

    def over_share(
        self, command: Register, keys: list[InstanceKey], sizes: list[int], accounts: Accounts, state: State
    ) -> FullShare | None:
        """The share of a team that the command would exceed, or None. ``keys`` and ``sizes``: those of its items."""
        growth = Growth(accounts)
        positions = self.surviving(command, [(key, position) for position, key in enumerate(keys)], state.revision)
        self.charge(growth, [(key, sizes[position], command.items[position].instance) for key, position in positions])
        return growth.refusal()

    def charge(self, growth: Growth, writes: Iterable[tuple[InstanceKey, int | None, Instance | None]]) -> None:
        """Add to ``growth`` what it takes to write distinct instances.

        Each has its new size, which is None for a removal, and the instance if it is registered.
        """
        for key, size, instance in writes:
            account, stored = growth.accounts.of_service[key.service_id], self.find_own(key)
            added = (size or 0) - (0 if stored is None else stored.size)
            growth.add(account, "instances", (size is not None) - (stored is not None))
            if not (0 < added <= STATUS_REPORT_BYTES_MAX and self._is_status_report(stored, instance)):
                growth.add(account, "bytes", added)

    def _is_status_report(self, stored: Record | None, instance: Instance | None) -> bool:
        """Whether ``instance`` differs from the stored one in its status, and in no other field."""
        if stored is None or instance is None:
            return False
        former = self.roles.as_registered(stored)
        return former.status != instance.status and former.replace(status=instance.status) == instance

    def surviving(
        self, command: Register, values: list[tuple[InstanceKey, T]], revision: int
    ) -> list[tuple[InstanceKey, T]]:
        """Select the ``values`` (one per item of ``command``) of the items that would end up stored.

        For each key, that is the last item whose condition holds.
        """
        conditions = {condition.position: condition for condition in command.conditions}
        written: dict[InstanceKey, Record] = {}
        surviving: dict[InstanceKey, T] = {}
        count = 0
        for position, (key, value) in enumerate(values):
            if _holds(conditions.get(position), written.get(key) or self.index.find(key)):
                # A later condition on the same key sees the epoch and revision that this item is going to get.
                written[key] = Record(b"", key, "", self.leases.next_id + count, revision + 1 + count, 0, 0, 0)
                surviving[key] = value
                count += 1
        return list(surviving.items())

    # Digests and snapshots

    def digest(self, state: State) -> Mapping[str, object]:
        hidden = {"hidden_count": self.index.hidden_count} if state.log_format >= formats.HIDDEN_IN_DIGEST else {}
        return {"records": self.index.digest, **hidden}

    def freeze(self, state: State) -> Section:
        """Copy only the lease deadlines. Records are shared with the live state, whose services are copy-on-write."""
        index, held_until_ms = self.index, self.leases.table.held.until_ms_by_id.copy()
        rows = section.rows(index.freeze(), index.deadlines_ms(), held_until_ms, state.log_format)
        return Section(rows, {"digest": index.digest, "service_count": len(index), "quota": self.quota})

    def restore(self, reader: SectionReader, state: State) -> None:
        index, table = self.index, self.leases.table
        if state.log_format >= formats.QUOTA:
            self.quota = reader.header("quota", Quota)
        count, digest = reader.header("service_count", int), reader.header("digest", int)
        for record, instance, held_until_ms in section.read(reader, count, index):
            if record.source != "own":
                self.copies.count_failover(record, 1)
                continue
            if "@" in record.instance_id:
                self._count_suffix(record.instance_id, 1)
            table.add(record, held_until_ms)
            self._index_machine(instance, record.lease_id)
            if not is_serving(instance):
                self._restored_down.append(record)
        # Find inconsistencies here rather than through a KeyError in a later entry.
        if max(table.by_id, default=0) >= self.leases.next_id:
            raise DataDamaged("snapshot: would give a lease id a second time")
        if index.digest != digest:
            raise DataDamaged(f"snapshot: digest of its records is {index.digest:016x}, its head says {digest:016x}")
        if len(table.by_id) != self.own_count:
            raise DataDamaged("snapshot: two records share a lease")
        if len(index) != count:
            raise DataDamaged("snapshot: holds a service twice")

    def after_restore(self, state: State) -> None:
        # Not in ``restore``: in old formats, only ``Traffic.after_restore`` finds out which records are hidden.
        self.serving.restore(self._restored_down)
        self._restored_down = []


def keys_and_encodings(items: Iterable[Registration]) -> tuple[list[InstanceKey], list[bytes]]:
    """The key and the encoded instance of each registration."""
    keys, encodings = [], []
    for item in items:
        keys.append(key_of(item.instance))
        encodings.append(encode_instance(item.instance))
    return keys, encodings


def _count_edit(former: Record, edited: Record, state: State) -> None:
    """Update the account of an own record that keeps its lease."""
    if state.accounts is not None:
        state.accounts.of_service[former.service_id].used["bytes"] += edited.size - former.size


def _cause_of(record: Record, health: InstanceHealth) -> Cause:
    if health.failing == record.failing:
        return "check-changed"
    return "check-failed" if health.failing else "check-passed"


def _same_address(former: bytes, instance: Instance, encoded: bytes) -> bool:
    """Whether the encoded instance ``former`` has the IP, port and URL of ``instance``, which is also given encoded."""
    if former == encoded:
        return True
    # Fast path, ten times faster than decoding: the URL is encoded after the IP and the port, so encodings that are
    # equal up to the end of the URL have the same address.
    url = (instance.url or "").encode()
    if former.startswith(encoded[: encoded.rindex(url) + len(url)]):
        return True
    there = decode_instance(former)
    return (there.ip, there.port, there.url) == (instance.ip, instance.port, instance.url)


def _holds(condition: Condition | None, record: Record | None) -> bool:
    if condition is None:
        return True
    revision, epoch = (0, 0) if record is None else (record.revision, record.lease_id)
    return condition.revision in (None, revision) and condition.epoch in (None, epoch)


def unmet(condition: Condition | None, record: Record | None) -> Conflict | None:
    """The conflict to report if ``record`` does not meet ``condition``, else None."""
    return None if condition is None or _holds(condition, record) else _conflict(condition.position, record)


def _conflict(position: int, record: Record | None) -> Conflict:
    return Conflict(position, 0, 0) if record is None else Conflict(position, record.revision, record.lease_id)
