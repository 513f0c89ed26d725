"""The leases of the registry: their table, and the protection that decides which of them expire.

A *held* lease or check has timed out, but self-preservation (*protection*) or an overload keeps its instance listed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Generic

from artemis import formats
from artemis.leases.overload import Overload
from artemis.leases.protection import Protection, ProtectionSettings, ProtectionState
from artemis.leases.table import L, LeaseStats, LeaseTable, was_renewed
from artemis.outcomes import Configured
from artemis.part import Command, Part, Section, SectionReader, State


class SetProtection(Command, frozen=True, tag=5):
    """Store the thresholds of protection."""

    protection: ProtectionSettings


class Leases(Part, Generic[L]):
    """The part that tracks deadlines. The catalog owns the leases, stores them in snapshots, and calls ``expire``."""

    name = "leases"
    commands = (SetProtection,)

    def __init__(self, state: State) -> None:
        self._overload = state.part(Overload)
        self.next_id = 1
        self.table = LeaseTable[L]()
        self.protection = Protection(self.table)
        self.stats = LeaseStats()

    def execute(self, command: SetProtection, state: State) -> Configured:
        self.protection.configure(command.protection)
        if not command.protection.enabled:
            for service_id in self.table.held.services:
                self.table.held.release(service_id, state.clock_ms)
        return Configured(state.revision)

    def may_expire(self, expiry_clock_ms: int) -> bool:
        return self.table.may_be_due(expiry_clock_ms)

    def needs_clock(self) -> bool:
        return len(self.table) > 0 or self.protection.active

    def expire(self, state: State) -> list[L]:
        """Hold the due leases that are protected, and return the leases that expire now.

        The caller must drop the returned leases.
        """
        table, protection, clock_ms = self.table, self.protection, state.clock_ms
        # A held lease can still be renewed, so the grace period for slow commits also delays the end of a hold.
        expiry_clock_ms = state.expiry_clock_ms
        if not protection.active and not table.may_be_due(expiry_clock_ms):
            return []
        for service_id in protection.review(clock_ms):
            table.held.release(service_id, clock_ms)
        expired = [table.by_id[lease_id] for lease_id in table.held.due(expiry_clock_ms, state.limits.evictions_max)]
        due = table.take_due(expiry_clock_ms, state.limits.evictions_max - len(expired))
        state.work += len(expired) + len(due)
        if due:
            # Only leases that were renewed count. Otherwise anyone could start protection by registering many
            # instances and never renewing them.
            counted = due
            if state.log_format >= formats.PROTECTION_NEEDS_RENEWAL:
                counted = list(filter(was_renewed, due))
            self._hold_protected(counted, clock_ms)
            expired += [lease for lease in due if lease.lease_id not in table.held.until_ms_by_id]
        expired = self._hold_for_overload(expired, expiry_clock_ms)
        for lease in expired:
            if lease.lease_id in table.held.until_ms_by_id:
                self.stats.held_ended += 1
            self.stats.on_evicted(clock_ms - lease.deadline_ms)
        return expired

    def _hold_for_overload(self, leases: list[L], expiry_clock_ms: int) -> list[L]:
        """Hold the leases whose heartbeats an overloaded member may have missed, and return the others."""
        held = self.table.held
        others = []
        for lease in leases:
            until_ms = self._overload.hold(
                ("lease", lease.lease_id), lease.origin, lease.deadline_ms, lease.ttl_ms, self.protection.settings
            )
            if until_ms <= expiry_clock_ms:
                others.append(lease)
                continue
            if lease.lease_id not in held.until_ms_by_id:
                self.stats.held += 1
                self.table.hold_changes.append(lease)
            held.add(lease.lease_id, lease.service_id, until_ms)
        return others

    def _hold_protected(self, due: list[L], clock_ms: int) -> None:
        protection = self.protection
        counts = Counter([lease.service_id for lease in due])
        protection.protect_if_needed(counts, clock_ms)
        if protection.active:
            for lease in due:
                if protection.protects(lease.service_id):
                    self.table.hold(lease, protection.settings.hold_ms)
                    self.stats.held += 1
                    counts.pop(lease.service_id, None)
        protection.on_expired(counts, clock_ms)

    def digest(self, state: State) -> Mapping[str, object]:
        return {"next_lease_id": self.next_id, "lease_count": len(self.table), "protection": self.protection.state()}

    def freeze(self, state: State) -> Section:
        return Section(header={"next_lease_id": self.next_id, "protection": self.protection.state()})

    def restore(self, reader: SectionReader, state: State) -> None:
        self.next_id = reader.header("next_lease_id", int)
        self.protection = Protection(self.table, reader.header("protection", ProtectionState))

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        """After a restore, restart every lease with its full TTL.

        The leases count as never renewed, so protection does not hold them unless their clients renew them first.
        """
        leases, self.table = self.table.by_id.values(), LeaseTable[L]()
        for lease in leases:
            if not lease.permanent:
                _, lease.granted_ms, lease.deadline_ms = self.table.times(lease.ttl_ms, state.clock_ms)
            self.table.add(lease)
        self.protection = Protection(self.table, ProtectionState(self.protection.settings, None, {}, [], 0))
