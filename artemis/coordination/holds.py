"""How sessions, locks and primaries treat instances that are listed only because of a hold.

A lease or check is *held* if it has timed out, but self-preservation or a member's overload keeps its instance listed.
Listing a dead instance only costs callers a retry, whereas a dead lock holder blocks all waiters. Coordination
therefore ignores holds: a held lease counts as expired, and a held check as failed.

A held instance may still be alive, though. As an exception, it can therefore keep or acquire a lock or the primary role
until a successor passes a liveness test that the held instance failed. A network fault that blocks all probes thus does
not replace a primary with an equally unreachable standby. A dead lock holder still loses the lock when its session
expires.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Literal

from artemis import formats
from artemis.catalog.alarms import node_name_of
from artemis.catalog.part import Catalog
from artemis.checks.part import HealthChecks
from artemis.checks.table import NODES
from artemis.consul.part import ConsulNodes
from artemis.leases.overload import Overload
from artemis.model import CheckStatus, InstanceKey, Record
from artemis.part import State

LivenessTest = Literal["lease", "probe", "ttl", "node-probe", "node-ttl"]
"""How an instance shows that it is alive: by its lease, or by a probed or TTL check of itself or of its node."""

LEASE_ONLY = frozenset[LivenessTest](["lease"])


def counts_as_failed(status: CheckStatus, state: State) -> bool:
    """Whether a check counts as failed even if its instance is listed."""
    if state.log_format >= formats.LOCKS_NEVER_HELD:
        return status.verdict == "held"
    return status.reason == "expired" and state.log_format >= Overload.since_format


def find_unexpired(key: InstanceKey, state: State) -> Record | None:
    """The record registered in this cluster under ``key``. None if it is missing or its lease is held."""
    catalog = state.part(Catalog)
    record = catalog.find_own(key)
    if record is None or state.log_format < formats.LOCKS_NEVER_HELD:
        return record
    return None if record.lease_id in catalog.leases.table.held.until_ms_by_id else record


def has_live_lease(key: InstanceKey, state: State) -> bool:
    """Whether an instance has a lease that is not held."""
    record = find_unexpired(key, state)
    return record is not None and not record.permanent


def has_held_check(record: Record, state: State) -> bool:
    """Whether an instance has a held check, counting the checks of its Consul node that apply to it."""
    if state.log_format < formats.LOCKS_NEVER_HELD:
        return False
    census = state.part(HealthChecks).census
    if record.lease_id in census.held_records.until_ms_by_id:
        return True
    if not census.held.count(NODES):  # saves decoding the instance
        return False
    return any(status.verdict == "held" for status in _node_statuses(record, state))


def is_any_held(state: State) -> bool:
    """Whether any lease, or any check of an instance or a Consul node, is held."""
    census = state.part(HealthChecks).census
    return any(held.count(None) for held in (state.part(Catalog).leases.table.held, census.held, census.held_records))


def failed_tests(key: InstanceKey, state: State) -> frozenset[LivenessTest]:
    """The tests that a held instance has failed. A successor has to pass one of them."""
    record = find_unexpired(key, state)
    if record is None or state.log_format < formats.SUCCESSOR_PASSES_TEST:
        return LEASE_ONLY  # the weakest test: every instance that is not held passes it
    return frozenset([test for test, status in _checks(record, state) if status.verdict == "held"])


def passed_tests(key: InstanceKey, state: State) -> frozenset[LivenessTest]:
    """The tests that an instance passes. Its checks count only if none of them is starting, failing or held."""
    record = find_unexpired(key, state)
    if record is None:
        return frozenset()
    if record.failing or has_held_check(record, state):
        return LEASE_ONLY
    return LEASE_ONLY.union([test for test, _ in _checks(record, state)])


def _checks(record: Record, state: State) -> list[tuple[LivenessTest, CheckStatus]]:
    found: list[tuple[LivenessTest, CheckStatus]] = []
    if record.health is not None:
        for status in record.health.checks:
            found.append(("ttl" if status.type == "ttl" else "probe", status))
    for status in _node_statuses(record, state):
        found.append(("node-ttl" if status.type == "ttl" else "node-probe", status))
    return found


def _node_statuses(record: Record, state: State) -> list[CheckStatus]:
    """The statuses of the checks that members run for the node of an instance, and that apply to the instance."""
    node = state.part(ConsulNodes).effective(node_name_of(record.instance))
    checks = [] if node is None else node.checks_for(record.service_id)
    return [check.status for check in checks if check.status is not None]


def changed_instances(state: State) -> list[InstanceKey]:
    """The instances whose lease became held, or was renewed while held, in the current entry.

    These events get no revision, so the change history lacks them. Held checks need no such list, because the change
    history records them.
    """
    if state.log_format < formats.LOCKS_NEVER_HELD:
        return []
    return [record.key for record in state.part(Catalog).leases.table.hold_changes]


def changed_services(service_ids: Collection[str], state: State) -> list[str]:
    """The sorted subset of ``service_ids`` that have an instance in ``changed_instances``.

    Returns all ``service_ids`` if the current entry starts a log format that changes the rules for holds.
    """
    if not service_ids:
        return []
    if state.enters_format(formats.LOCKS_NEVER_HELD) or state.enters_format(formats.SUCCESSOR_PASSES_TEST):
        return sorted(service_ids)
    return sorted({key.service_id for key in changed_instances(state) if key.service_id in service_ids})
