"""The rule that sessions and locks are never held.

Protection and overload keep an instance listed although it is probably dead. That costs callers a retry, whereas a lock
of the dead stops all who wait for it. So coordination sees what would be true without the hold: a held lease has
expired, and a held check has failed. But a held instance may be alive after all. So it keeps or gets a lock or the
role of primary for as long as no live one waits for it.
"""

from __future__ import annotations

from collections.abc import Collection

from artemis import formats
from artemis.catalog.alarms import node_name_of
from artemis.catalog.part import Catalog
from artemis.health.part import Health
from artemis.health.table import NODES
from artemis.leases.overload import Overload
from artemis.model import CheckStatus, InstanceKey, Record
from artemis.nodes.part import Nodes
from artemis.part import State


def counts_as_failed(status: CheckStatus, state: State) -> bool:
    """Whether a check counts as failed even if its instance is listed."""
    if state.log_format >= formats.LOCKS_NEVER_HELD:
        return status.verdict == "held"
    return status.reason == "expired" and state.log_format >= Overload.since_format


def find_unexpired(key: InstanceKey, state: State) -> Record | None:
    """The own record with this key, unless its lease is held."""
    catalog = state.part(Catalog)
    record = catalog.find_own(key)
    if record is None or state.log_format < formats.LOCKS_NEVER_HELD:
        return record
    return None if record.lease_id in catalog.leases.table.held.until_ms_by_id else record


def has_held_check(record: Record, state: State) -> bool:
    """Whether a check of an instance is held, or one of its node that applies to it."""
    if state.log_format < formats.LOCKS_NEVER_HELD:
        return False
    census = state.part(Health).census
    if record.lease_id in census.held_records.until_ms_by_id:
        return True
    if not census.held.count(NODES):  # saves decoding the instance
        return False
    node = state.part(Nodes).get(node_name_of(record.instance))
    checks = [] if node is None else node.checks_for(record.service_id)
    return any(check.status is not None and check.status.verdict == "held" for check in checks)


def changed_instances(state: State) -> list[InstanceKey]:
    """The instances whose lease became held, or was renewed while held, in the current entry.

    That draws no revision. The holds of checks do, so the history of changes shows those.
    """
    if state.log_format < formats.LOCKS_NEVER_HELD:
        return []
    return [record.key for record in state.part(Catalog).leases.table.hold_changes]


def changed_services(service_ids: Collection[str], state: State) -> list[str]:
    """Return the ``service_ids`` with ``changed_instances``, sorted, or all of them in the first entry of format 9."""
    if not service_ids or state.enters_format(formats.LOCKS_NEVER_HELD):
        return sorted(service_ids)
    return sorted({key.service_id for key in changed_instances(state) if key.service_id in service_ids})
