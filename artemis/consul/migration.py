"""Migrates Consul data from log format 6.

That format stored nodes as instances of a reserved service, and node maintenance as pull-outs (drains).
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from artemis.catalog.part import Catalog
from artemis.changes import OWN, Change, ChangeHistory, Compacted, InstanceChange
from artemis.checks.commands import SetChecks
from artemis.checks.part import HealthChecks
from artemis.checks.table import Check
from artemis.consul import registrations
from artemis.consul.index import NameIndex, names_of
from artemis.consul.model import Description, NodeCheck, NodeEntry
from artemis.consul.registrations import CHECK_PREFIX, PROTOCOL, Registration, decode
from artemis.model import HIDING_VERDICTS, InstanceKey, Record, canonical
from artemis.part import State
from artemis.traffic.edits import End, Manage
from artemis.traffic.model import Author, Target
from artemis.traffic.part import Traffic

NODES_SERVICE = "_consul-nodes"
"""The service whose instances stand for nodes in format 6. A scoped token still needs this name to write nodes."""
NODE_MAINTENANCE = "consul-node-maintenance"
"""Name of the pull-outs with which format 6 hides the services of a node in maintenance mode."""

REMOVE_AFTER_MS = 72 * 3_600_000
"""The ``remove_after_ms`` given to TTL checks that version 0.3.0 converted from leases without one. It equals the
default of ``consul_remove_after_ms``."""


def entry_of(record: Record, registration: Registration, checks: Sequence[Check]) -> NodeEntry:
    """The node that an instance of ``NODES_SERVICE`` stands for. ``checks`` are those of the record."""
    node = registration.node
    run = {canonical(each.definition.name): each for each in checks}
    node_checks: list[NodeCheck] = []
    for described in registration.checks:
        if described.status is not None:
            node_checks.append(NodeCheck(described, None))
        elif (check := run.pop(canonical(described.id), None)) is not None:
            node_checks.append(_node_check(described, check))
    for check in run.values():  # the remaining checks were added through Artemis's own API
        name = check.definition.name or f"node:{check.id}"
        node_checks.append(_node_check(registrations.Check(name, name), check))
    # The node's services already have its address, so ``url_host`` is used only for a service that missed an address
    # change.
    url_host = f"[{node.address}]" if ":" in node.address else node.address
    descriptions = () if node.is_agent else (Description(node, url_host, None),)
    agent = node if node.is_agent else registration.agent and replace(node, address=registration.agent, is_agent=True)
    name = canonical(node.name)
    return NodeEntry(name, record.revision, descriptions, agent or None, tuple(node_checks), registration.maintenance)


def _node_check(described: registrations.Check, check: Check) -> NodeCheck:
    definition = replace(check.definition, initial="starting", remove_after_ms=None)
    return NodeCheck(described, None, definition, status=check.status)


def is_node_change(change: Change) -> bool:
    """Whether a change concerns an instance that stands for a node.

    Such instances are recognized by ``drained``, which no other Consul registration sets.
    """
    foreign = change.foreign if isinstance(change, InstanceChange) else None
    return foreign is not None and foreign.drained and foreign.protocol == PROTOCOL


def last_node_change(state: State) -> int:
    """The revision of the last retained change for which ``is_node_change`` holds, or 0."""
    return next((each.revision for each in reversed(state.part(ChangeHistory).ring.copy()) if is_node_change(each)), 0)


def recall_departures(index: NameIndex, state: State) -> None:
    """Rebuild the index's record of which hosts deregistered which ids.

    The source is the retained change history, which is the same on all members.
    """
    history = state.part(ChangeHistory)
    changes = history.since(history.oldest(OWN), OWN)
    assert not isinstance(changes, Compacted)
    index.forget_departures()
    for change in changes:
        if isinstance(change, InstanceChange) and change.foreign is not None and change.removed:
            registration = decode(change.foreign)
            if registration is not None and registration.service is not None:
                index.depart(names_of(change.instance, registration), set())


def maintenance_pull_outs(state: State) -> list[Target]:
    """The canonical targets that have the pull-out ``NODE_MAINTENANCE``."""
    operations = state.part(Traffic).operations
    return [key for key, row in operations.items() if any(each.name == NODE_MAINTENANCE for each in row.operations)]


def end_pull_out(target: Target, state: State) -> None:
    """End a pull-out ``NODE_MAINTENANCE``, unless that would return its instance to traffic."""
    record = state.part(Catalog).find_own(InstanceKey(target.region_id, target.service_id, target.name))
    if record is None or record.node_verdict == "failing":
        by = Author(reason="the maintenance mode of its node replaces it", at_ms=state.at_ms)
        state.part(Traffic).perform(Manage((End(target, NODE_MAINTENANCE),), by), state)


def converted_checks(state: State) -> list[int]:
    """The ids of the checks that version 0.3.0 may have made from leases."""
    return [
        check.id
        for check in state.part(HealthChecks).table.by_id.values()
        if check.definition.remove_after_ms is None
        and check.definition.type == "ttl"
        and (check.definition.name or "").startswith(CHECK_PREFIX)
    ]


def add_removal(check_id: int, state: State) -> None:
    """Set ``REMOVE_AFTER_MS`` on a check from ``converted_checks``, if it is part of a Consul registration."""
    health = state.part(HealthChecks)
    check = health.table.by_id.get(check_id)
    record = None if check is None else state.part(Catalog).find_own(check.key)
    registration = None if record is None else decode(record.foreign)
    if check is None or record is None or registration is None:
        return
    if any(each.id == check.definition.name and each.status is None for each in registration.checks):
        is_hiding = check.verdict in HIDING_VERDICTS
        new = replace(check.definition, remove_after_ms=REMOVE_AFTER_MS, initial="starting" if is_hiding else "passing")
        definitions = tuple([new if each is check else each.definition for each in health.checks_of(record)])
        health.perform(SetChecks(check.key, record.revision, definitions, record.foreign, keep_listed=False), state)
