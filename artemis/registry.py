"""The state machine: every node computes the same state from the log.

Rule 1: ``apply`` is total. It raises for no entry that decodes; a refusal is a value. An exception that leaves it is a
bug of this package and the state may be half changed, so the caller must stop the node.

Rule 2: ``apply`` is deterministic. Time enters as ``entry.clock_ms``, identity as fields of proposals. No order in the
state comes from a set or from hashes: dicts keep the order of the log.

Rule 3: decide, then change. A refused proposal changes nothing but the number of the last applied proposal.

One thread calls ``apply``, in log order, once for each index. The same thread reads the state between two calls
(``artemis.state``). ``freeze`` makes a copy for another thread.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import assert_never

from msgspec.structs import replace

from artemis.auth.tokens import TOKENS_MAX
from artemis.catalog.services import ServiceIndex
from artemis.catalog.tombstones import Tombstone, Tombstones
from artemis.changes import ChangeRing
from artemis.commands import (
    Announce,
    Command,
    Condition,
    DeleteToken,
    Entry,
    Manage,
    Proposal,
    PutToken,
    Register,
    Renew,
    SetProtection,
    SetQuota,
    SetRetention,
    Unregister,
    UseTokens,
)
from artemis.leases.protection import LeaseCounts, Protection, ProtectionSettings
from artemis.leases.queues import LeaseLists
from artemis.leases.table import LeaseTable, list_of_machine, term_of, was_renewed
from artemis.management import plane, sweep
from artemis.management.edits import growth_max
from artemis.management.model import Target
from artemis.management.operations import ENDS_MAX
from artemis.management.plane import Effects, Management
from artemis.model import (
    Cause,
    Change,
    ChangeType,
    Instance,
    InstanceKey,
    Record,
    decode_instance,
    encode_instance,
    key_of,
    reload_of,
)
from artemis.outcomes import (
    Announced,
    Configured,
    Conflict,
    Managed,
    Outcome,
    RefusalReason,
    Refused,
    Registered,
    Renewed,
    Unregistered,
)
from artemis.sessions import PARTS_MAX, RequestWindow, Session
from artemis.state import FrozenState, RegistryState, StateLimits

__all__ = ["FrozenState", "Registry", "StateLimits"]

RESTORE_GAP = 1_000_000_000
"""More than a cluster counts between two backups."""


class Registry(RegistryState):
    """The state machine of one node."""

    __slots__ = ()

    # The log

    def apply(self, index: int, entry: Entry) -> list[Outcome | None]:
        """Apply one log entry: move the lease clock, execute the proposals in order, then end the leases that are due.

        Returns one outcome per proposal, or None for a proposal that was applied before. Leases end last, so a renewal
        in the entry that reaches the deadline still counts.

        Raises ``RuntimeError`` and changes nothing if ``index`` is not above ``applied_index``.
        """
        if index <= self.applied_index:
            raise RuntimeError(f"entry {index} came after entry {self.applied_index} was applied")
        self.applied_index = index
        if entry.clock_ms > self.clock_ms:
            self.clock_ms = entry.clock_ms
            self._requests.forget_before(self.clock_ms)
        self._at_ms = entry.at_ms
        self.work = 0
        if entry.format > self.log_format:
            if self.log_format < 4 <= entry.format and self.revision:
                self.tombstones.complete_since_ms = entry.at_ms
            self.log_format = entry.format
        if self.restored:
            self._rebase(entry.at_ms)
        outcomes = [self._apply_proposal(proposal) for proposal in entry.proposals]
        self._address = None
        if (end_ms := self.management.operations.next_end_ms) is not None and end_ms <= self.clock_ms:
            self._show(self.management.end_due(self.clock_ms, entry.at_ms, ENDS_MAX if self.log_format >= 5 else None))
        if self.sweep:
            for record in self.sweep.take(self._leases_of, self._leases.find):
                self.work += sweep.weight(record)
                self._show_instance(record, record.instance)
        if self._protection.active or self._leases.may_be_due(self.clock_ms):
            self._end_leases()
        return outcomes

    def _rebase(self, at_ms: int) -> None:
        """Move revisions and lease ids to a range that no other restore of the same backup has used.

        Members restore separately, so the first input that they share and that differs between restores is the wall
        clock of this entry. No cluster counts a million per second, so in microseconds it is above everything that an
        earlier one reached. If the clock is wrong, it still serves as a random offset.
        """
        wall_us = at_ms * 1000 % 2**52  # revisions must stay exact as JSON numbers, below 2**53
        self.revision = max(wall_us, self.revision + 1 + wall_us % RESTORE_GAP)
        self._next_lease_id = max(wall_us, self._next_lease_id + wall_us % RESTORE_GAP)
        self._ring = ChangeRing(self._limits.changes_max, self._limits.change_bytes_max, self.revision)
        self._index.rebase(self.revision)
        self.restored = False

    def _end_leases(self) -> None:
        """End the leases that were held long enough, then end or hold those that are due now."""
        leases, protection, clock_ms = self._leases, self._protection, self.clock_ms
        for service_id in protection.leave(clock_ms, leases.held.services):
            leases.held.let_go(service_id, clock_ms)
        most = self._limits.evictions_max
        overdue = leases.held.due(clock_ms, most)
        self.lease_stats.held_ended += len(overdue)
        due = leases.take_due(clock_ms, most - len(overdue))
        self.work += len(overdue) + len(due)
        if due:
            # Since format 3 a lease must have been renewed once to be protected. Otherwise somebody could start
            # protection by registering many instances and never renewing them.
            renewed = due if self.log_format < 3 else list(filter(was_renewed, due))
            of_services: dict[str, int] = {}
            for record in renewed:
                service_id = record.place.service_id
                of_services[service_id] = of_services.get(service_id, 0) + 1
            protection.judge(of_services, clock_ms)
            # Hold before ending: ending a lease clears the queue, which must not happen while a lease is in neither.
            held = set[int]()
            for record in renewed:
                if protection.protects(record.place.service_id):
                    leases.hold(record, protection.settings.hold_ms)
                    held.add(record.lease_id)
                    of_services.pop(record.place.service_id, None)
            protection.on_ended(of_services, clock_ms)
            self.lease_stats.held += len(held)
            overdue += [record.lease_id for record in due if record.lease_id not in held]
        for lease_id in overdue:
            record = self._remove(lease_id, "expired")
            self.lease_stats.on_evicted(clock_ms - record.deadline_ms)

    def _apply_proposal(self, proposal: Proposal) -> Outcome | None:
        session = self._sessions.get(proposal.origin)
        if session is not None:
            if proposal.incarnation < session.incarnation:
                return Refused(self.revision, "superseded")
            if proposal.incarnation == session.incarnation and proposal.seq <= session.seq:
                return None
        self._sessions[proposal.origin] = Session(proposal.incarnation, proposal.seq)
        request = proposal.request
        if request is not None:
            # Before the timeout: the first copy may have been applied and its answer lost. "expired" for the second
            # copy would then tell the client that the write did not happen.
            remembered = self._requests.outcome_of(request, self.revision)
            if remembered is not None:
                return remembered
        if self.clock_ms > proposal.expires_at_ms:
            # Not remembered: the client may retry the same request with a new timeout.
            return Refused(self.revision, "expired")
        self._address = proposal.address
        outcome = self._execute(proposal.command)
        if request is not None:
            self._requests.remember(request, self.clock_ms, outcome, PARTS_MAX if self.log_format >= 3 else None)
        return outcome

    def _execute(self, command: Command) -> Outcome:
        match command:
            case Renew():
                return self._renew(command)
            case Register():
                return self._register(command)
            case Unregister():
                return self._unregister(command)
            case Announce():
                self._members[command.member.node_id] = command.member
                return Announced(self.revision)
            case SetProtection():
                return self._configure(command.protection)
            case SetQuota():
                self.quota = command.quota
                return Configured(self.revision)
            case Manage():
                return self._manage(command)
            case SetRetention():
                self.management.log.bound(command.bounds)
                return Configured(self.revision)
            case PutToken():
                if self.tokens.get(command.token.id) is None and len(self.tokens) >= TOKENS_MAX:
                    return Refused(self.revision, "quota")
                self.tokens = self.tokens.having(command.token)
                return Configured(self.revision)
            case DeleteToken():
                self.tokens = self.tokens.without(command.token_id)
                return Configured(self.revision)
            case UseTokens():
                used = filter(None, map(self.tokens.get, command.token_ids))
                self.tokens = self.tokens.having(*(replace(token, used_at_ms=command.at_ms) for token in used))
                return Configured(self.revision)
            case _ as never:
                assert_never(never)

    def _configure(self, settings: ProtectionSettings) -> Configured:
        if self._protection.configure(settings):
            for service_id in list(self._leases.held.services):
                self._leases.held.let_go(service_id, self.clock_ms)
        return Configured(self.revision)

    def _manage(self, command: Manage) -> Managed | Refused:
        growth = sum(growth_max(edit, command.by) for edit in command.edits)
        # Before format 6 only the size before the command counted, so one command could exceed the limit.
        if growth and self.management.size_bytes + (growth if self.log_format >= 6 else 0) > plane.SIZE_BYTES_MAX:
            return Refused(self.revision, "quota")
        self._show(self.management.apply(command.edits, command.by, self.clock_ms))
        return Managed(self.revision)

    def _show(self, effects: Effects) -> None:
        """Make the changes that readers see: new routes, and instances that went out of traffic or returned."""
        for service_id in effects.services:
            routes = self.management.routes_of(service_id)
            if routes != self._index.routes_of(service_id):
                reload = reload_of(service_id)
                revision = self._change("reload", reload.key, encode_instance(reload))
                self._index.route(service_id, routes, revision)
        if self.log_format < 5 or self._fit(effects.targets):
            for record, instance in self.matching(*effects.targets):
                self._show_instance(record, instance)
            return
        for target in effects.targets:
            if target.kind == "server":
                self.sweep.add(list_of_machine(target.name))
            elif self._index.service(target.service_id) is not None:
                self.sweep.add(target.service_id)

    def _fit(self, targets: Iterable[Target]) -> bool:
        """Whether this entry has room to search ``targets``. Counts that work."""
        searched = {each.service_id if each.kind in ("zone", "group") else each: each for each in targets}
        records = (record for target in searched.values() for record in self.near(target))
        while self.work <= sweep.SEARCHED_MAX and (record := next(records, None)) is not None:
            self.work += sweep.weight(record)
        return self.work <= sweep.SEARCHED_MAX

    def _leases_of(self, scope: sweep.Scope) -> list[int]:
        if isinstance(scope, int):
            return self._leases.of_list(scope)
        service = self._index.service(scope)
        return [] if service is None else [record.lease_id for record in service.all_records]

    def _show_instance(self, record: Record, instance: Instance) -> None:
        key = record.key
        hidden = self.management.hides(instance, key)
        if hidden != self._index.hides(record):
            type_: ChangeType = "delete" if hidden else "new"
            revision = self._change(type_, key, record.encoded, "pulled-out" if hidden else "brought-back")
            self._index.hide(record, revision, hidden=hidden)

    def _over_quota(self, command: Register, encoded: list[bytes]) -> RefusalReason | None:
        """Why the registry has no room for these instances. Registrations that need no more room always pass."""
        quota, index = self.quota, self._index
        size, largest = sum(map(len, encoded)), max(map(len, encoded), default=0)
        if (
            largest <= quota.instance_bytes
            and index.size_bytes + size <= quota.bytes
            and index.instance_count + len(encoded) <= quota.instances
        ):
            return None
        keys = [key_of(item.instance) for item in command.items]
        stored = {key: len(record.encoded) for key in keys if (record := index.find(key)) is not None}
        sizes = list(zip(keys, map(len, encoded), strict=True))
        if any(size > max(quota.instance_bytes, stored.get(key, 0)) for key, size in sizes):
            return "instance-size"
        # Formats 3 to 5 counted every item, also duplicates and those that fail their condition.
        if self.log_format >= 6:
            sizes = self._surviving(command, sizes)
        added = sum(key not in stored for key, _ in sizes)
        growth = sum(size - stored.get(key, 0) for key, size in sizes)
        too_many = added > 0 and index.instance_count + added > quota.instances
        too_large = growth > 0 and index.size_bytes + growth > quota.bytes
        return "quota" if too_many or too_large else None

    def _surviving(self, command: Register, sizes: list[tuple[InstanceKey, int]]) -> list[tuple[InstanceKey, int]]:
        """The items that are stored after ``command``: of each key, the last one whose condition holds."""
        conditions = {condition.position: condition for condition in command.conditions}
        written: dict[InstanceKey, Record] = {}
        surviving: dict[InstanceKey, int] = {}
        count = 0
        for position, (key, size) in enumerate(sizes):
            if _holds(conditions.get(position), written.get(key) or self._index.find(key)):
                # A later condition on the same key sees the revision and epoch that this item is going to get.
                written[key] = Record(b"", key, "", self._next_lease_id + count, self.revision + 1 + count, 0, 0, 0)
                surviving[key] = size
                count += 1
        return list(surviving.items())

    def _register(self, command: Register) -> Registered | Refused:
        encodings = [encode_instance(item.instance) for item in command.items]
        if self.log_format >= 3 and (reason := self._over_quota(command, encodings)) is not None:
            return Refused(self.revision, reason)
        lease_ids: list[int] = []
        created: list[bool] = []
        refused: list[Conflict] = []
        conditions = {condition.position: condition for condition in command.conditions}
        for position, (item, encoded) in enumerate(zip(command.items, encodings, strict=True)):
            instance = item.instance
            key = key_of(instance)
            replaced = self._index.find(key)
            if conditions and not _holds(conditions.get(position), replaced):
                refused.append(_conflict(position, replaced))
                lease_ids.append(0)
                created.append(False)
                continue
            if replaced is None:
                self.tombstones.forget(key)
                place = self._index.place_of(key)
                key = InstanceKey(place.region_id, place.service_id, key.instance_id)
            else:
                # Equal, and the same strings instead of new ones to keep, as above.
                place, key = replaced.place, replaced.key
                self._leases.drop(replaced.lease_id)
            lease_id = self._next_lease_id
            self._next_lease_id = lease_id + 1
            hidden = bool(self.management.operations) and self.management.hides(instance, key)
            revision = self._change_of(key, encoded, instance, replaced, hidden=hidden)
            times = self._leases.times(item.ttl_ms, self.clock_ms)
            record = Record(encoded, place, key.instance_id, lease_id, revision, *times)
            self._leases.add(record, instance.ip)
            self._index.put(key, record, instance.service_id, replaced, hidden=hidden)
            lease_ids.append(lease_id)
            created.append(replaced is None)
        self.lease_stats.registrations += len(created) - len(refused)
        return Registered(self.revision, tuple(lease_ids), tuple(created), tuple(refused))

    def _change_of(
        self, key: InstanceKey, encoded: bytes, instance: Instance, replaced: Record | None, *, hidden: bool
    ) -> int:
        """Add the change that a registration makes, and return its revision.

        ``hidden``: the instance is out of traffic. It may go there by moving, for example to another zone, and return
        in the same way.
        """
        was_hidden = replaced is not None and self._index.hides(replaced)
        if hidden and replaced is not None and not was_hidden:
            return self._change("delete", key, replaced.encoded, "pulled-out")
        if was_hidden and not hidden:
            return self._change("new", key, encoded, "brought-back")
        if replaced is None:
            return self._change("new", key, encoded, hidden=hidden)
        stayed = _is_at_address(replaced.encoded, instance, encoded)
        return self._change("change", key, encoded, None if stayed else "replaced", hidden=hidden)

    def _renew(self, command: Renew) -> Renewed:
        renew = self._leases.renew
        clock_ms = self.clock_ms
        missing_leases = [
            position for position, lease_id in enumerate(command.lease_ids) if not renew(lease_id, clock_ms)
        ]
        missing_keys: list[int] = []
        refused: list[Conflict] = []
        conditions = {condition.position: condition for condition in command.conditions}
        for position, key in enumerate(command.keys):
            record = self._index.find(key)
            if conditions and not _holds(conditions.get(position), record):
                refused.append(_conflict(position, record))
            elif record is None:
                missing_keys.append(position)
            else:
                renew(record.lease_id, clock_ms)
        asked = len(command.lease_ids) + len(command.keys)
        self.lease_stats.renewals += asked - len(missing_leases) - len(missing_keys) - len(refused)
        return Renewed(self.revision, tuple(missing_leases), tuple(missing_keys), tuple(refused))

    def _unregister(self, command: Unregister) -> Unregistered:
        existed: list[bool] = []
        refused: list[Conflict] = []
        conditions = {condition.position: condition for condition in command.conditions}
        for position, key in enumerate(command.keys):
            record = self._index.find(key)
            existed.append(record is not None)
            if conditions and not _holds(conditions.get(position), record):
                refused.append(_conflict(position, record))
            elif record is not None:
                self._remove(record.lease_id, "unregistered")
        return Unregistered(self.revision, tuple(existed), tuple(refused))

    def _remove(self, lease_id: int, because: Cause) -> Record:
        """End an existing lease, and remove its instance."""
        record = self._leases.drop(lease_id)
        key = record.key
        if self.log_format >= 4:
            silent_ms = self.clock_ms - max(term_of(record).renewed_ms, record.granted_ms)
            self.tombstones.add(Tombstone(key, record.instance.ip, because, self._at_ms, silent_ms, self._address))
        revision = self._change("delete", key, record.encoded, because, hidden=self._index.hides(record))
        self._index.remove(key, record, revision)
        return record

    def _change(
        self,
        change_type: ChangeType,
        key: InstanceKey,
        encoded: bytes,
        because: Cause | None = None,
        *,
        hidden: bool = False,
    ) -> int:
        """Add a change to the ring and return its revision."""
        self.revision += 1
        if self.log_format < 4:
            because = None
        self._ring.append(
            Change(self.revision, change_type, key, encoded, self.clock_ms, because, self._address, hidden, self._at_ms)
        )
        return self.revision

    # Snapshots

    def freeze(self) -> FrozenState:
        """The whole state as it is now. Later calls of ``apply`` do not change it.

        Copies deadlines and remembered requests, but no records: the next write to a service copies that service.
        """
        return FrozenState(
            limits=self._limits,
            applied_index=self.applied_index,
            revision=self.revision,
            clock_ms=self.clock_ms,
            next_lease_id=self._next_lease_id,
            digest=self.digest,
            services=self._index.freeze(),
            deadlines_ms=self._index.deadlines_ms(),
            held_until_ms=self._leases.held.copy(),
            protection=self._protection.state(),
            changes_oldest=self._ring.oldest,
            changes=self._ring.copy(),
            sessions=self._sessions.copy(),
            members=self._members.copy(),
            requests=self._requests.copy(),
            log_format=self.log_format,
            quota=self.quota,
            management=self.management.freeze(),
            ended=list(self.tombstones.values()),
            ended_since_ms=self.tombstones.complete_since_ms,
            tokens=self.tokens,
            sweep=self.sweep.copy(),
            restored=self.restored,
        )

    @classmethod
    def thaw(cls, state: FrozenState, machines: LeaseLists) -> Registry:
        """A registry with this state. Takes over the containers of ``state``, which must not be used again, and
        ``machines``, which has the leases of its records (``LeaseTable``).

        Computes the digest from the records.
        """
        limits = state.limits
        registry = cls(limits)
        registry.applied_index = state.applied_index
        registry.revision = state.revision
        registry.clock_ms = state.clock_ms
        registry.log_format = state.log_format
        registry.quota = state.quota
        registry.tokens = state.tokens
        registry.sweep = state.sweep
        registry.restored = state.restored
        registry._next_lease_id = state.next_lease_id
        registry.management = Management(state.management)
        registry.tombstones = Tombstones(state.ended_since_ms, state.ended)
        registry._index = ServiceIndex.thaw(state.services, registry.management, marked=state.log_format >= 5)
        records = (record for service in state.services for record in service.all_records)
        registry._leases = LeaseTable(records, state.held_until_ms, machines)
        registry._counts = LeaseCounts(registry._index, registry._leases)
        registry._protection = Protection(registry._counts, state.protection)
        registry._ring = ChangeRing(limits.changes_max, limits.change_bytes_max, state.changes_oldest, state.changes)
        registry._sessions = state.sessions
        registry._members = state.members
        registry._requests = RequestWindow(limits.requests_max, limits.request_window_ms, state.requests.items())
        return registry

    def __eq__(self, other: object) -> bool:
        """Equal in everything that later entries and readers can see. Copies both states, so only for tests."""
        if not isinstance(other, Registry):
            return NotImplemented
        return self._ordered() == other._ordered()

    __hash__ = None  # type: ignore[assignment]

    def _ordered(self) -> tuple[object, ...]:
        """The frozen state, and the order of members and requests, which ``==`` of dicts ignores."""
        state = self.freeze()
        return (*state, list(state.members), list(state.requests))


def _is_at_address(former: bytes, instance: Instance, encoded: bytes) -> bool:
    """Whether the instance in ``former`` has the address of ``instance``, which is also given encoded.

    The last part of the address is the URL. Most are equal up to its end, and decoding takes ten times as long.
    """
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


def _conflict(position: int, record: Record | None) -> Conflict:
    return Conflict(position, 0, 0) if record is None else Conflict(position, record.revision, record.lease_id)
