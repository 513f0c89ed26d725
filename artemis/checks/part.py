"""Health checks as replicated state: which instance has which checks, and which members probe.

``artemis.checks.verdicts`` has the rules by which results change verdicts.

*Lease time* is the time on the replicated lease clock, which only log entries advance. A *held* lease or check has
timed out, but self-preservation (*protection*) or an overload keeps its instance listed. *Silence* is a check failure
without any response or TTL report, which the registry's own network may have caused.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from artemis.catalog.commands import Register
from artemis.catalog.part import Catalog, InstanceLedger, keys_and_encodings, unmet
from artemis.checks.commands import CheckedRegistration, RegisterChecked, Report, ReportTtl, SetChecks, TtlResult
from artemis.checks.definitions import (
    CLUSTER_CHECKS_MAX,
    CLUSTER_PROBES_PER_SECOND_MAX,
    CheckDefinition,
    address_fields,
)
from artemis.checks.node_checks import NodeChecks
from artemis.checks.table import RATE_UNIT, Check, probe_rate, probe_rate_of
from artemis.checks.verdicts import Verdicts
from artemis.errors import DataDamaged
from artemis.leases.protection import Protection, ProtectionState
from artemis.model import Cause, CheckStatus, InstanceKey, NodeVerdict, Record, encode_instance, key_of
from artemis.outcomes import Conflict, Outcome, RefusalReason, Refused, Registered, Reported
from artemis.part import Ledger, Part, Plan, Section, SectionReader, State
from artemis.teams.accounts import Accounts, Amounts, Growth

PROBER_TTL_MS = 6_000
"""Lease time for which a member counts as a prober after its last ``Report``."""


class _SectionHead(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """First row of the snapshot section. Each further row has a check, its timer, and the end of its hold."""

    next_id: int
    reported_ms: dict[str, int]
    protection: ProtectionState
    check_count: int
    digest: int


class CheckLedger(Ledger):
    """The checks that the instances of a transaction end up with."""

    is_shared = True

    def __init__(self) -> None:
        self.definitions: dict[InstanceKey, Sequence[CheckDefinition]] = {}

    def refusal(self, plan: Plan, state: State) -> RefusalReason | None:
        # Instances that other steps remove or replace lose their checks, which makes room.
        final = {**dict.fromkeys(plan.ledger(InstanceLedger).sizes, ()), **self.definitions}
        return "check-quota" if state.part(HealthChecks).over_bounds(final.items()) else None

    def has_room(self, accounts: Accounts) -> bool:
        count = rate = 0
        for definitions in self.definitions.values():
            for definition in definitions:
                count += 1
                rate += probe_rate_of(definition)
        return not count or accounts.have_room_for_checks(self.definitions, count, rate)

    def charge(self, growth: Growth, plan: Plan, state: State) -> None:
        # Only instances: this ledger has just the new checks of nodes, and their own ledger knows the net result.
        instances = plan.ledger(InstanceLedger)
        final = [(key, self.definitions[key] if key in instances.checked else ()) for key in instances.sizes]
        state.part(HealthChecks).charge(growth, final)


def check_quotas() -> Amounts:
    """The bounds of checks that teams have shares of."""
    return {"checks": CLUSTER_CHECKS_MAX, "probes": CLUSTER_PROBES_PER_SECOND_MAX * RATE_UNIT}


def charge_checks(
    growth: Growth, service_id: str, former: Sequence[CheckDefinition], new: Sequence[CheckDefinition]
) -> None:
    """Add to ``growth`` what it takes to replace the checks of one instance or node."""
    if new != former:
        account = growth.accounts.of_service[service_id]
        growth.add(account, "checks", len(new) - len(former))
        growth.add(account, "probes", probe_rate(new) - probe_rate(former))


class HealthChecks(Part):
    """The part that holds the health checks.

    Readers find the verdicts in ``Record.health``, and definitions and timers here.
    """

    name = "health"
    since_format = 6
    commands = (RegisterChecked, Report, SetChecks, ReportTtl)
    steps = (RegisterChecked, SetChecks, ReportTtl)

    def __init__(self, state: State) -> None:
        self._catalog = state.part(Catalog)
        self._verdicts = Verdicts(self._catalog)
        self._reported_ms: dict[str, int] = {}
        """Lease time of each member's last ``Report``."""
        self._carried: Sequence[int] = ()
        """While a registration is stored, the ids of the checks that it takes over from the record that it replaces."""
        self.table = self._verdicts.table
        self.census = self._verdicts.census
        self.timers = self._verdicts.timers
        self.node_checks = NodeChecks(self._verdicts)

    # Queries

    def checks_of(self, record: Record | None) -> list[Check]:
        """The checks of a record that is stored now, in the order of their definitions."""
        return self._verdicts.checks_of(record)

    def definitions_of(self, record: Record | None) -> tuple[CheckDefinition, ...]:
        """The definitions of the checks of a record that is stored now."""
        return tuple([check.definition for check in self.checks_of(record)])

    def probers(self, clock_ms: int) -> list[str]:
        """The sorted members that have reported recently enough to count as probers.

        Pass ``State.expiry_clock_ms``, whose grace period allows for reports that slow commits have delayed.
        """
        return sorted(member for member, at_ms in self._reported_ms.items() if clock_ms < at_ms + PROBER_TTL_MS)

    @property
    def protection(self) -> Protection:
        """Protection against mass silence. Read only."""
        return self._verdicts.protection

    @property
    def removal_suspended(self) -> bool:
        """Whether instances whose checks fail through silence are currently exempt from removal."""
        return self._verdicts.removal_suspended

    # Applying the log

    def execute(self, command: RegisterChecked | Report | SetChecks | ReportTtl, state: State) -> Outcome:
        match command:
            case Report():
                return self._report(command, state)
            case ReportTtl():
                return self._report_ttl(command, state)
            case RegisterChecked():
                return self._register(command, state)
            case SetChecks():
                return self._set_checks(command, state)

    def advance(self, state: State) -> None:
        if self.needs_clock():
            self._verdicts.advance(state)

    def has_work(self, clock_ms: int) -> bool:
        return self.protection.review_due(clock_ms)

    def may_expire(self, expiry_clock_ms: int) -> bool:
        return self.needs_clock() and self._verdicts.may_expire(expiry_clock_ms)

    def needs_clock(self) -> bool:
        return bool(self.table.by_id) or self._verdicts.protection.active

    def on_replace_checked(self, record: Record) -> None:
        self._release(record, self._carried)

    def on_remove(self, record: Record, cause: Cause, state: State) -> None:
        self._release(record, ())

    def _release(self, record: Record, kept: Sequence[int]) -> None:
        """Forget a record that is about to be replaced or removed, and all its checks except the ``kept`` ones."""
        if record.health is not None:
            self.census.remove(record)
            for check in self._verdicts.checks_of(record):
                if check.status.id not in kept:
                    self._verdicts.drop(check)

    def set_node_verdict(self, record: Record, verdict: NodeVerdict | None, state: State) -> None:
        """Set the verdict that a record inherits from its Consul node.

        Publishes a change even if the verdict is the same.
        """
        self.census.remove(record)
        self.census.add(self._catalog.set_node_verdict(record, verdict, state))

    def report_ttl(self, check: Check, result: TtlResult, state: State) -> None:
        """Apply a report to a stored TTL check."""
        self._verdicts.apply_ttl(check, result, state)

    def _report(self, command: Report, state: State) -> Reported:
        self._reported_ms = {member: self._reported_ms[member] for member in self.probers(state.expiry_clock_ms)}
        self._reported_ms[command.member] = state.clock_ms
        skipped: list[int] = []
        for position, result in enumerate(command.results):
            check = self.table.by_id.get(result.id)
            if check is None or check.step != result.step or not check.definition.is_probed:
                skipped.append(position)
            else:
                self._verdicts.apply_probe(check, result, command.member, state, alone=command.alone)
        return Reported(state.revision, tuple(skipped))

    def _report_ttl(self, command: ReportTtl, state: State) -> Reported:
        skipped: list[int] = []
        for position, result in enumerate(command.results):
            checks = [
                check
                for check in self.checks_of(self._catalog.index.find(result.key))
                if not check.definition.is_probed and result.name in (None, check.definition.name)
            ]
            for check in checks:
                self._verdicts.apply_ttl(check, result, state)
            if not checks:
                skipped.append(position)
        return Reported(state.revision, tuple(skipped))

    def _register(self, command: RegisterChecked, state: State) -> Registered | Refused:
        catalog, items = self._catalog, command.items
        keys, encodings = keys_and_encodings(items)
        if catalog.any_reserved(keys):
            return Refused(state.revision, "reserved")
        plain = Register(items, command.conditions)
        foreign_sizes = [0 if item.foreign is None else item.foreign.size for item in items]
        sizes = [len(encoded) + size for encoded, size in zip(encodings, foreign_sizes, strict=True)]
        if reason := catalog.over_quota(plain, sizes, state, foreign_sizes):
            return Refused(state.revision, reason)
        # Fast path: if the checks fit even as pure additions, skip looking up the checks that they replace.
        definitions = [definition for item in items for definition in item.checks]
        count, rate = len(definitions), probe_rate(definitions)
        if self._exceeds_bounds(count, rate) and self.over_bounds(self._surviving_checks(command, keys, state)):
            return Refused(state.revision, "check-quota")
        if (accounts := state.accounts) is not None:
            full = None
            if not accounts.have_room_for_instances(keys, len(keys), sum(sizes)):
                full = catalog.over_share(plain, keys, sizes, accounts, state)
            if full is None and count and not accounts.have_room_for_checks(keys, count, rate):
                growth = Growth(accounts)
                self.charge(growth, self._surviving_checks(command, keys, state))
                full = growth.refusal()
            if full is not None:
                return Refused(state.revision, full)
        return self._store(command, keys, encodings, state)

    def _surviving_checks(
        self, command: RegisterChecked, keys: list[InstanceKey], state: State
    ) -> list[tuple[InstanceKey, tuple[CheckDefinition, ...]]]:
        """The checks that the instances of a command end up with."""
        checks = [(key, item.checks) for key, item in zip(keys, command.items, strict=True)]
        return self._catalog.surviving(Register(command.items, command.conditions), checks, state.revision)

    def _store(
        self, command: RegisterChecked, keys: list[InstanceKey], encodings: list[bytes], state: State
    ) -> Registered:
        catalog, items = self._catalog, command.items
        lease_ids: list[int] = []
        created: list[bool] = []
        conflicts: list[Conflict] = []
        conditions = {condition.position: condition for condition in command.conditions}
        for position, item in enumerate(items):
            key, encoded = keys[position], encodings[position]
            replaced = catalog.index.find(key)
            conflict = unmet(conditions[position], replaced) if position in conditions else None
            if conflict is not None:
                conflicts.append(conflict)
            lease_ids.append(self._put(key, item, encoded, replaced, state).lease_id if conflict is None else 0)
            created.append(conflict is None and replaced is None)
        catalog.leases.stats.registrations += len(items) - len(conflicts)
        return Registered(state.revision, tuple(lease_ids), tuple(created), tuple(conflicts))

    def _put(
        self, key: InstanceKey, item: CheckedRegistration, encoded: bytes, replaced: Record | None, state: State
    ) -> Record:
        former = None
        # Comparing the bytes first saves decoding an instance that has not changed.
        if replaced is not None and (
            replaced.encoded == encoded or address_fields(replaced.instance) == address_fields(item.instance)
        ):
            former = replaced
        statuses, kept = self._match(key, item.checks, former, item.keep_listed, state)
        self._carried = kept
        ttl_ms = item.ttl_ms or None
        record = self._catalog.put(key, item.instance, encoded, ttl_ms, replaced, state, item.foreign, statuses)
        self._carried = ()
        self.census.add(record)
        for check_id in kept:  # the timers of new checks have just started
            self.renew(self.table.by_id[check_id], state)
        return record

    def renew(self, check: Check, state: State) -> None:
        """Count a registration as a sign of life, as it is for a lease. The check keeps its verdict."""
        if check.status.verdict != "failing":
            self._verdicts.restart_timer(check, state)
        else:
            self._verdicts.restart_removal(check, state)

    def _set_checks(self, command: SetChecks, state: State) -> Registered | Refused:
        catalog = self._catalog
        record = catalog.find_own(command.key)
        if record is None or record.revision != command.revision:
            conflict = Conflict(0, 0, 0) if record is None else Conflict(0, record.revision, record.lease_id)
            return Registered(state.revision, (0,), (False,), (conflict,))
        size = replace(record, foreign=command.foreign).size
        if catalog.is_too_large(size, size - len(record.encoded), record, state):
            return Refused(state.revision, "instance-size")
        if size > record.size and catalog.own_bytes + size - record.size > catalog.quota.bytes:
            return Refused(state.revision, "quota")
        if self.over_bounds([(command.key, command.checks)]):
            return Refused(state.revision, "check-quota")
        if state.accounts is not None:
            growth = Growth(state.accounts)
            catalog.charge(growth, [(command.key, size, None)])
            self.charge(growth, [(command.key, command.checks)])
            if full := growth.refusal():
                return Refused(state.revision, full)
        return self._edit(record, command, state)

    def _edit(self, record: Record, command: SetChecks, state: State) -> Registered:
        if (command.checks, command.foreign) != (self.definitions_of(record), record.foreign):
            statuses, kept = self._match(record.key, command.checks, record, command.keep_listed, state)
            self._release(record, kept)
            self.census.add(self._catalog.edit(record, statuses, command.foreign, state))
        return Registered(state.revision, (record.lease_id,), (False,))

    def _match(
        self,
        key: InstanceKey,
        definitions: Sequence[CheckDefinition],
        former: Record | None,
        keep_listed: bool,
        state: State,
    ) -> tuple[tuple[CheckStatus, ...], list[int]]:
        """Reuse the check of ``former`` that has an equal definition, or create a check, for each of ``definitions``.

        ``former`` is the replaced record if its address is unchanged. Returns the statuses of all checks, and the ids
        of the reused checks.
        """
        unmatched = self._verdicts.checks_of(former)
        stays_listed = keep_listed and former is not None and not self._catalog.index.hides(former)
        statuses: list[CheckStatus] = []
        kept: list[int] = []
        for definition in definitions:
            for check in unmatched:
                if check.definition == definition:
                    unmatched.remove(check)
                    kept.append(check.status.id)
                    break
            else:
                verdict = "passing" if stays_listed else definition.initial
                status = CheckStatus(self._verdicts.new_id(), definition.type, definition.name, verdict, state.at_ms)
                check = Check(key, definition, status, state.clock_ms)
                self._verdicts.add(check, state)
            statuses.append(check.status)
        return tuple(statuses), kept

    def over_bounds(self, replacements: Iterable[tuple[InstanceKey, Sequence[CheckDefinition]]]) -> bool:
        """Whether giving these instances these checks adds checks or probes beyond the bounds of the cluster."""
        added = added_rate = 0
        for key, definitions in replacements:
            former = self.definitions_of(self._catalog.index.find(key))
            added += len(definitions) - len(former)
            added_rate += probe_rate(definitions) - probe_rate(former)
        return self._exceeds_bounds(added, added_rate)

    def charge(self, growth: Growth, replacements: Iterable[tuple[InstanceKey, Sequence[CheckDefinition]]]) -> None:
        """Add to ``growth`` what it takes to give distinct instances these checks."""
        for key, definitions in replacements:
            charge_checks(growth, key.service_id, self.definitions_of(self._catalog.find_own(key)), definitions)

    def _exceeds_bounds(self, added: int, added_rate: int) -> bool:
        too_many = added > 0 and len(self.table.by_id) + added > CLUSTER_CHECKS_MAX
        too_often = added_rate > 0 and self.table.probe_rate + added_rate > CLUSTER_PROBES_PER_SECOND_MAX * RATE_UNIT
        return too_many or too_often

    # Transactions

    def plan(self, step: RegisterChecked | SetChecks | ReportTtl, plan: Plan, state: State) -> RefusalReason | None:
        ledger, definitions = plan.ledger(InstanceLedger), plan.ledger(CheckLedger).definitions
        sizes, foreign_sizes = ledger.sizes, ledger.foreign_sizes
        if isinstance(step, RegisterChecked):
            if step.conditions:
                return "invalid"
            if self._catalog.any_reserved(key_of(item.instance) for item in step.items):
                return "reserved"
            for item in step.items:
                key = key_of(item.instance)
                foreign_sizes[key] = 0 if item.foreign is None else item.foreign.size
                sizes[key] = len(encode_instance(item.instance)) + foreign_sizes[key]
                definitions[key] = item.checks
                ledger.instances[key] = item.instance
                ledger.checked.add(key)
        elif isinstance(step, SetChecks):
            record = self._catalog.find_own(step.key)
            if record is None or record.revision != step.revision or step.key in sizes:
                return "conflict"
            sizes[step.key], definitions[step.key] = replace(record, foreign=step.foreign).size, step.checks
            foreign_sizes[step.key] = 0 if step.foreign is None else step.foreign.size
            ledger.checked.add(step.key)
        return None

    def perform(self, step: RegisterChecked | SetChecks | ReportTtl, state: State) -> Registered | Reported:
        match step:
            case RegisterChecked():
                return self._store(step, *keys_and_encodings(step.items), state)
            case ReportTtl():
                return self._report_ttl(step, state)
            case SetChecks():
                record = self._catalog.find_own(step.key)
                if record is None:  # an earlier step of the transaction has removed the instance
                    return Registered(state.revision, (0,), (False,), (Conflict(0, 0, 0),))
                return self._edit(record, step, state)

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        return {
            "next_check_id": self._verdicts.next_id,
            "checks": self.table.digest,
            "probers": sorted(self._reported_ms.items()),
            "check_protection": self.protection.state(),
        }

    def freeze(self, state: State) -> Section:
        table, reported_ms = self.table, dict(sorted(self._reported_ms.items()))
        head = _SectionHead(
            self._verdicts.next_id, reported_ms, self.protection.state(), len(table.by_id), table.digest
        )
        due_ms, held_until_ms = self._verdicts.timers.due_ms.copy(), self.census.held.until_ms_by_id.copy()
        return Section(_rows(head, list(table.by_id.values()), due_ms, held_until_ms))

    def restore(self, reader: SectionReader, state: State) -> None:
        head = reader.row(_SectionHead)
        self._verdicts.next_id, self._reported_ms = head.next_id, head.reported_ms
        self._verdicts.protection = Protection(self.census, head.protection)
        for _ in range(head.check_count):
            check, due_ms, held_until_ms = reader.row(tuple[Check, int | None, int | None])
            self._restore_check(check)
            if due_ms is not None:
                self._verdicts.timers.set(check.id, due_ms)
            if held_until_ms is not None:
                self.census.held.add(check.id, check.key.service_id, held_until_ms)
        if self.table.digest != head.digest:
            raise DataDamaged("snapshot: the digest of its checks does not match")

    def _restore_check(self, check: Check) -> None:
        self.table.put(check)
        if check.node_name is not None:
            self.census.count_node_check(check, 1)
            return
        record = self._catalog.index.find(check.key)
        if record is None or record.health is None or check.status not in record.health.checks:
            raise DataDamaged(f"snapshot: check {check.id} does not match its instance")
        if check.id == record.health.checks[0].id:
            self.census.add(record)

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        """After a restore, keep the verdicts, forget the probing members, and restart the TTL and removal timers."""
        self._reported_ms = {}
        for former in list(self.table.by_id.values()):
            check = replace(former, since_ms=state.clock_ms, suspect=None, doubted=(), reported=False)
            self.table.put(check)
            self._verdicts.restart_timer(check, state)


def _rows(
    head: _SectionHead, checks: list[Check], due_ms: Mapping[int, int], held_until_ms: Mapping[int, int]
) -> Iterator[object]:
    yield head
    checks.reverse()
    while checks:
        check = checks.pop()
        yield check, due_ms.get(check.id), held_until_ms.get(check.id)
