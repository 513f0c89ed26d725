"""Counts of the instances with health checks, from which protection against mass eviction detects a mass failure.

*Silence* is a check failure without any response or TTL report, which the registry's own network may have caused. A
*held* check has failed in that way, but its instance is kept listed.
"""

from __future__ import annotations

from artemis.checks.definitions import SILENCE_REASONS
from artemis.checks.table import Check
from artemis.leases.table import HeldLeases
from artemis.model import HIDING_VERDICTS, Record


def is_silence(reason: str | None) -> bool:
    """Whether a failure may be the fault of the registry's network: nothing responded, or no report came."""
    return reason in SILENCE_REASONS or reason == "expired"


class Census:
    """Counts the instances with checks. Call ``add`` for every stored record, and ``remove`` for every dropped one."""

    def __init__(self) -> None:
        self.held = HeldLeases()
        """Held checks by check id. ``HealthChecks`` maintains them."""
        self.held_records = HeldLeases()
        """Lease ids of the instances with a held check, which lookups flag. Used as a set: the stored times are always
        0."""
        self.checked = 0
        """Number of instances with a check."""
        self.silent = 0
        """Number of instances with a check that is held, or failing because of silence."""
        self.expired: dict[str, int] = {}
        """By service id: the number of instances that an expired TTL check hides."""
        self._healthy: dict[str, int] = {}
        self._healthy_sum = 0

    def count(self, service_id: str | None) -> int:
        """Number of checked instances that no check hides, in a service or in all services."""
        return self._healthy_sum if service_id is None else self._healthy.get(service_id, 0)

    def add(self, record: Record) -> None:
        self._count(record, 1)

    def remove(self, record: Record) -> None:
        self._count(record, -1)
        self.held_records.discard(record.lease_id, record.service_id)

    def count_node_check(self, check: Check, sign: int) -> None:
        """Count a check of a node like an instance (``sign`` 1), or stop counting it (-1)."""
        self._add(check.key.service_id, is_silence(check.status.reason), check.verdict in HIDING_VERDICTS, sign)

    def _count(self, record: Record, sign: int) -> None:
        health = record.health
        if health is None or not health.checks:
            return
        is_silent = False
        is_held = False
        is_expired = False
        for check in health.checks:
            if check.reason is not None and is_silence(check.reason):
                is_silent = True
                if check.reason == "expired" and check.verdict in HIDING_VERDICTS:
                    is_expired = True
            if check.verdict == "held":
                is_held = True
        self._add(record.service_id, is_silent, health.failing, sign)
        if is_held and sign > 0:
            self.held_records.add(record.lease_id, record.service_id, 0)
        if is_expired:
            count = self.expired.pop(record.service_id, 0) + sign
            if count:
                self.expired[record.service_id] = count

    def _add(self, service_id: str, is_silent: bool, is_failing: bool, sign: int) -> None:
        self.checked += sign
        self.silent += sign * is_silent
        if not is_failing:
            self._healthy_sum += sign
            self._healthy[service_id] = self._healthy.get(service_id, 0) + sign
            if not self._healthy[service_id]:
                del self._healthy[service_id]
