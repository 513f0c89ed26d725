"""The sequential specification of the registry: what each log entry does and answers, written to be read.

It shares value types with the registry and no code: one row per instance, and every operation looks at all of them. The
registry is compared with it entry by entry (``tests/property/test_registry_model.py``), and a recorded log is replayed
through it (``certificate``).

Protection resembles Eureka's self-preservation: when too many leases expire together, they are "held", which means that
their instances stay registered for a while.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from artemis.catalog.commands import Condition, Quota, Register, Renew, RenewGroups, SetQuota, Unregister
from artemis.changes import InstanceChange, InstanceChangeType
from artemis.cluster.members import Announce
from artemis.commands import Entry, Proposal
from artemis.deduplication import RequestId
from artemis.leases.part import SetProtection
from artemis.leases.protection import ProtectionSettings
from artemis.model import Cause, Instance, InstanceKey, Member, encode_instance
from artemis.outcomes import (
    Announced,
    Configured,
    Conflict,
    Outcome,
    RefusalReason,
    Refused,
    Registered,
    Renewed,
    Unregistered,
)
from artemis.part import Command

STAMP_ERROR_MS = 200
"""Added to every lease, because an entry's timestamp may precede its append to the log by up to this much."""
LOOK_MS = 1_000
"""Interval between checks of whether protection can end."""
LOSS_MS = 3_600_000
"""How long the loss of a service's last instance is remembered."""


class Done(msgspec.Struct, frozen=True, gc=False):
    """The result of a proposal. ``executed`` is False if it was rejected before execution or deduplicated."""

    outcome: Outcome
    executed: bool


class Row(msgspec.Struct, gc=False):
    """An instance with its lease. The lease id is also the epoch of the registration."""

    key: InstanceKey
    instance: Instance
    size: int
    lease_id: int
    revision: int
    ttl_ms: int
    granted_at_ms: int
    renewed_at_ms: int
    held_until_ms: int | None = None
    """None: its lease is not held."""

    @property
    def ends_at_ms(self) -> int:
        return self.renewed_at_ms + self.ttl_ms + STAMP_ERROR_MS


class Specification:
    """The registry after some prefix of its log."""

    def __init__(
        self, requests_max: int = 100_000, request_window_ms: int = 600_000, evictions_max: int = 5_000
    ) -> None:
        self.revision = 0
        self.clock_ms = 0
        self._grace_ms = 0
        self.members: dict[str, Member] = {}
        self.changes: list[InstanceChange] = []
        self.settings = ProtectionSettings()
        self.protected: dict[str | None, tuple[int, int | None]] = {}
        """By protected service (None: the whole registry): when protection began, and since when the number of held
        leases has been below the threshold."""
        self._requests_max = requests_max
        self._request_window_ms = request_window_ms
        self._evictions_max = evictions_max
        self._log_format = 2
        self._quota = Quota()
        self._rows: dict[InstanceKey, Row] = {}
        self._leases_given = 0
        self._sessions: dict[str, tuple[int, int]] = {}
        self._answered: dict[str, tuple[RequestId, int, Outcome]] = {}
        self._lost: list[tuple[int, str]] = []
        """(when, service) of each lease that ended at its deadline."""
        self._looked_at_ms = 0
        self._last_expired: dict[str, tuple[InstanceKey, int]] = {}
        """By service without instances: the last one and when it expired, unless it has been unregistered since."""
        self._dismissed: set[str] = set()
        self._changed: dict[str, InstanceKey | None] = {}
        """The services that the current entry has changed, with the instance if the last change was its expiry."""
        self._withdrawn: list[str] = []

    # one entry

    def apply(self, entry: Entry) -> list[Outcome | None]:
        """Apply an entry and return the outcome of each proposal, or None for a duplicate proposal."""
        self.advance(entry)
        done = [self.propose(proposal) for proposal in entry.proposals]
        self.expire()
        return [None if each is None else each.outcome for each in done]

    def advance(self, entry: Entry) -> None:
        """Begin an entry: advance the clock and the log format, and drop old request ids."""
        self.clock_ms = max(self.clock_ms, entry.clock_ms)
        self._grace_ms = entry.grace_ms
        self._log_format = max(self._log_format, entry.format)
        oldest_ms = self.clock_ms - self._request_window_ms
        self._answered = {name: each for name, each in self._answered.items() if each[1] >= oldest_ms}

    def propose(self, proposal: Proposal) -> Done | None:
        """Apply one proposal of the current entry. Return None for a duplicate."""
        number = (proposal.incarnation, proposal.seq)
        last = self._sessions.get(proposal.origin)
        if last is not None and proposal.incarnation < last[0]:
            return Done(Refused(self.revision, "superseded"), executed=False)
        if last is not None and number <= last:
            return None
        self._sessions[proposal.origin] = number
        request = proposal.request
        first = self._answered.get(request.id) if request is not None else None
        if first is not None:
            same = first[0] == request
            return Done(first[2] if same else Refused(self.revision, "request-id-reused"), executed=False)
        if proposal.expires_at_ms < self.clock_ms:
            return Done(Refused(self.revision, "expired"), executed=False)
        outcome = self._execute(proposal.command)
        if request is not None:
            self._answered[request.id] = (request, self.clock_ms, outcome)
            if len(self._answered) > self._requests_max:
                del self._answered[next(iter(self._answered))]
        return Done(outcome, executed=True)

    def expire(self) -> None:
        """Finish an entry: remove or hold each instance whose lease has expired."""
        self._look()
        rows = self._rows.values()
        expired_ms = max(0, self.clock_ms - self._grace_ms)
        overdue = [(row.held_until_ms, row.lease_id, row) for row in rows if row.held_until_ms is not None]
        ending = [row for until_ms, _, row in sorted(overdue) if until_ms <= expired_ms][: self._evictions_max]
        due = [row for row in rows if row.held_until_ms is None and row.ends_at_ms <= expired_ms]
        due.sort(key=lambda row: (row.ends_at_ms, row.lease_id))
        due = due[: self._evictions_max - len(ending)]
        protectable = [row for row in due if row.renewed_at_ms > row.granted_at_ms or self._log_format < 3]
        if due:
            self._judge([row.key.service_id for row in protectable])
        for row in due:
            if row in protectable and self._protects(row.key.service_id):
                row.held_until_ms = min(row.ends_at_ms + self.settings.hold_ms, 2**63 - 1)
            else:
                ending.append(row)
                if self.settings.enabled and row in protectable:
                    self._lost.append((self.clock_ms, row.key.service_id))
        for row in ending:
            self._remove(row, "expired")
        self._review_outages()

    # Dismissals of outages, from format 13. They matter here because they take revisions.

    def _serves(self, service: str) -> bool:
        own = [row.instance for row in self._rows.values() if row.key.service_id == service]
        return any((instance.status or "up").lower() == "up" for instance in own)

    def _dismiss_if_last(self, key: InstanceKey) -> None:
        """Unregistering the instance that expired last dismisses the outage of its service."""
        if self._last_expired.get(key.service_id, (None,))[0] == key:
            del self._last_expired[key.service_id]
            if self._log_format >= 13 and not self._serves(key.service_id):
                self.revision += 1
                self._dismissed.add(key.service_id)

    def _review_outages(self) -> None:
        for service, expired in self._changed.items():
            self._last_expired.pop(service, None)
            if expired is not None and not self._size(service) and self._log_format >= 10:
                self._last_expired[service] = (expired, self.clock_ms)
                self._withdraw(service)
        self._last_expired = {
            name: each for name, each in self._last_expired.items() if self.clock_ms - each[1] < LOSS_MS
        }
        self.revision += sum(each not in self._dismissed and not self._serves(each) for each in self._withdrawn)
        self._changed, self._withdrawn = {}, []

    def _withdraw(self, service: str) -> None:
        if service in self._dismissed:
            self._dismissed.remove(service)
            self._withdrawn.append(service)

    # reads

    def instance_ids(self, service_id: str) -> frozenset[str]:
        """Return the service's instance ids from all regions, in their original letter case."""
        wanted = service_id.lower()
        return frozenset([row.instance.instance_id for row in self._rows.values() if row.key.service_id == wanted])

    def find(self, key: InstanceKey) -> Row | None:
        return self._rows.get(key)

    def rows(self) -> list[Row]:
        """Return all rows in registration order."""
        return list(self._rows.values())

    # protection

    def _protects(self, service: str) -> bool:
        return None in self.protected or service in self.protected

    def _forget(self) -> None:
        self._lost = [each for each in self._lost if each[0] >= self.clock_ms - self.settings.window_ms]

    def _lost_by(self, service: str | None) -> int:
        return sum(service in (None, each) for _, each in self._lost)

    def _size(self, service: str | None) -> int:
        return sum(service in (None, key.service_id) for key in self._rows)

    def _too_many(self, count: int, of: int) -> bool:
        return count >= self.settings.leases_min and count * 100 > of * self.settings.share_percent

    def _judge(self, due: list[str]) -> None:
        """Start protection where too many leases expire. ``due`` lists the service of each expired lease."""
        if not self.settings.enabled:
            return
        self._forget()
        free = not self.protected
        for service in dict.fromkeys(due):
            lost = self._lost_by(service)
            if service not in self.protected and self._too_many(due.count(service) + lost, self._size(service) + lost):
                self.protected[service] = (self.clock_ms, None)
        lost = self._lost_by(None)
        count = sum(service not in self.protected for service in due) + lost
        if None not in self.protected and self._too_many(count, self._size(None) + lost):
            self.protected[None] = (self.clock_ms, None)
        if free and self.protected:
            self._looked_at_ms = self.clock_ms

    def _look(self) -> None:
        """End the protection of what no longer needs it."""
        if not self.protected or self.clock_ms < self._looked_at_ms + LOOK_MS:
            return
        self._looked_at_ms = self.clock_ms
        self._forget()
        held = [row.key.service_id for row in self._rows.values() if row.held_until_ms is not None]
        protected: dict[str | None, tuple[int, int | None]] = {}
        for service, (since_ms, calm_ms) in self.protected.items():
            mine = sum(each == service if service is not None else each not in self.protected for each in held)
            if not mine:
                continue
            if self._too_many(mine, self._size(service)):
                protected[service] = (since_ms, None)
            elif calm_ms is None:
                protected[service] = (since_ms, self.clock_ms)
            elif self.clock_ms < calm_ms + self.settings.window_ms:
                protected[service] = (since_ms, calm_ms)
        self.protected = protected
        self._let_go()

    def _let_go(self) -> None:
        for row in self._rows.values():
            if row.held_until_ms is not None and not self._protects(row.key.service_id):
                row.held_until_ms = min(row.held_until_ms, self.clock_ms)

    # commands

    def _execute(self, command: Command) -> Outcome:
        match command:
            case Register():
                return self._register(command)
            case Renew():
                return self._renew(command)
            case RenewGroups():
                return self._renew_groups(command)
            case Unregister():
                return self._unregister(command)
            case SetProtection():
                self.settings = command.protection
                if not self.settings.enabled:
                    self.protected, self._lost = {}, []
                    self._let_go()
                return Configured(self.revision)
            case SetQuota():
                self._quota = command.quota
                return Configured(self.revision)
        assert isinstance(command, Announce)
        self.members[command.member.node_id] = command.member
        return Announced(self.revision)

    def _register(self, command: Register) -> Registered | Refused:
        """Register, and undo it if the result breaks the quota.

        Formats 3 to 5 only estimated the result. Near the quota, this model does not describe them.
        """
        rows, revision, leases_given = self._rows.copy(), self.revision, self._leases_given
        change_count = len(self.changes)
        outcome = self._register_without_quota(command)
        reason = self._broken_quota(command, rows) if self._log_format >= 3 else None
        if reason is None:
            for change in self.changes[change_count:]:
                self._changed[change.key.service_id] = None
                if change.type == "new" or self._serves(change.key.service_id):
                    self._withdraw(change.key.service_id)
            return outcome
        self._rows, self.revision, self._leases_given = rows, revision, leases_given
        del self.changes[change_count:]
        return Refused(revision, reason)

    def _register_without_quota(self, command: Register) -> Registered:
        lease_ids, created, refused = [], [], []
        for position, item in enumerate(command.items):
            key = _key(item.instance)
            # Check each item separately, because an earlier item may have registered the same key.
            conflict = self._conflict(command.conditions, position, key)
            if conflict is not None:
                refused.append(conflict)
                lease_ids.append(0)
                created.append(False)
                continue
            old = self.find(key)
            self._leases_given += 1
            size, now_ms = len(encode_instance(item.instance)), self.clock_ms
            self._rows[key] = Row(
                key, item.instance, size, self._leases_given, self.revision + 1, item.ttl_ms, now_ms, now_ms
            )
            moved = old is not None and any(
                getattr(old.instance, name) != getattr(item.instance, name) for name in ("ip", "port", "url")
            )
            self._change("new" if old is None else "change", item.instance, "replaced" if moved else None)
            lease_ids.append(self._leases_given)
            created.append(old is None)
        return Registered(self.revision, tuple(lease_ids), tuple(created), tuple(refused))

    def _broken_quota(self, command: Register, before: dict[InstanceKey, Row]) -> RefusalReason | None:
        """Return the refusal reason if a size or count exceeds its quota and has grown compared with ``before``."""
        for item in command.items:
            former = before.get(_key(item.instance))
            if len(encode_instance(item.instance)) > max(self._quota.instance_bytes, former.size if former else 0):
                return "instance-size"
        if len(self._rows) > max(self._quota.instances, len(before)):
            return "quota"
        size, size_before = (sum(row.size for row in rows.values()) for rows in (self._rows, before))
        return "quota" if size > max(self._quota.bytes, size_before) else None

    def _renew(self, command: Renew) -> Renewed:
        by_id = {row.lease_id: row for row in self._rows.values()}
        leases = [by_id.get(lease_id) for lease_id in command.lease_ids]
        conflicts = [self._conflict(command.conditions, at, key) for at, key in enumerate(command.keys)]
        keys = [self.find(key) for key in command.keys]
        for row in (*leases, *(row for row, conflict in zip(keys, conflicts, strict=True) if conflict is None)):
            if row is not None:
                row.renewed_at_ms, row.held_until_ms = self.clock_ms, None
        missing_leases = tuple(at for at, row in enumerate(leases) if row is None)
        missing_keys = tuple(at for at, row in enumerate(keys) if row is None and conflicts[at] is None)
        refused = tuple(conflict for conflict in conflicts if conflict is not None)
        return Renewed(self.revision, missing_leases, missing_keys, refused)

    def _renew_groups(self, command: RenewGroups) -> Renewed:
        existing, start = {row.lease_id for row in self._rows.values()}, 0
        for size in command.sizes:
            group, start = command.lease_ids[start : start + size], start + size
            if existing.issuperset(group):
                self._renew(Renew(group))
        return Renewed(self.revision, tuple(at for at, each in enumerate(command.lease_ids) if each not in existing))

    def _unregister(self, command: Unregister) -> Unregistered:
        existed, refused = [], []
        for position, key in enumerate(command.keys):
            row = self.find(key)
            existed.append(row is not None)
            conflict = self._conflict(command.conditions, position, key)
            if conflict is not None:
                refused.append(conflict)
            elif row is not None:
                self._remove(row, "unregistered")
            else:
                self._dismiss_if_last(key)
        return Unregistered(self.revision, tuple(existed), tuple(refused))

    def _conflict(self, conditions: Sequence[Condition], position: int, key: InstanceKey) -> Conflict | None:
        """Return the conflict if the condition on the command's item at ``position`` fails."""
        row = self.find(key)
        found = Conflict(position, row.revision if row else 0, row.lease_id if row else 0)
        for condition in reversed(conditions):
            if condition.position == position:
                wrong_revision = condition.revision is not None and condition.revision != found.revision
                wrong_epoch = condition.epoch is not None and condition.epoch != found.epoch
                return found if wrong_revision or wrong_epoch else None
        return None

    def _remove(self, row: Row, because: Cause) -> None:
        del self._rows[row.key]
        self._changed[row.key.service_id] = row.key if because == "expired" else None
        self._change("delete", row.instance, because)

    def _change(self, kind: InstanceChangeType, instance: Instance, because: Cause | None) -> None:
        self.revision += 1
        because = because if self._log_format >= 4 else None
        encoded = encode_instance(instance)
        self.changes.append(InstanceChange(self.revision, kind, _key(instance), encoded, self.clock_ms, because))


def _key(instance: Instance) -> InstanceKey:
    return InstanceKey((instance.region_id or "").lower(), instance.service_id.lower(), instance.instance_id.lower())
