"""Consul's writes during a rolling upgrade, while the log still has format 5 or 6.

Format 6 stores a Consul node as an instance, and its maintenance mode as pull-outs (drains) of its services. Format 5
can store a service only as a lease. ``writes.upgrade.step_by_step`` proposes the resulting steps one by one.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from artemis.api.service.consul.reading import instances_on
from artemis.api.service.context import CallContext
from artemis.api.service.errors import NotFound, PermissionDenied
from artemis.api.service.registration.checks import CheckService
from artemis.api.service.registration.service import RegistrationService
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import slices
from artemis.api.service.text import shown
from artemis.catalog import commands
from artemis.catalog.alarms import covers
from artemis.catalog.commands import InstanceIs, Register, Unregister
from artemis.health.commands import CheckedRegistration, RegisterChecked, ReportTtl, SetChecks, TtlResult, TtlVerdict
from artemis.health.definitions import CheckDefinition
from artemis.health.table import Check
from artemis.management.edits import End, Manage
from artemis.management.model import Author
from artemis.model import Instance, InstanceKey, Record, canonical
from artemis.nodes.migration import NODE_MAINTENANCE, NODES_SERVICE
from artemis.nodes.model import DeleteNode, EditNode, NodeCheck, NodeEntry, ReportChecks, edited
from artemis.nodes.registrations import CHECK_PREFIX, LEASED, CatalogNode, Registration, Status
from artemis.nodes.sweep import SERVICE_MAINTENANCE, instance_target, moved_service
from artemis.part import Command, Precondition
from artemis.registry import Registry
from artemis.transactions import Transaction

BATCH_SIZE = 250
"""Instances in one command."""


def stores_nodes_as_instances(registry: Registry) -> bool:
    return registry.log_format < EditNode.since_format


def has_pull_out(registry: Registry, key: InstanceKey, operation: str | None = None) -> bool:
    """Whether the instance has the pull-out named ``operation``, or any pull-out if that is None."""
    found = registry.management.operations.get(instance_target(key))
    return found is not None and any(operation in (None, each.name) for each in found.operations)


def node_maintenance(registry: Registry, node: CatalogNode) -> str | None:
    """The reason for the pull-out that a new service on this node needs, if it needs one."""
    entry = registry.nodes.get(node.name) if stores_nodes_as_instances(registry) else None
    return None if entry is None else entry.maintenance


def leased_status(status: Status) -> str:
    """The status of an instance whose TTL check is its lease."""
    return "up" if status == "passing" else status


def as_lease(
    registry: Registry, registration: Registration, item: CheckedRegistration, statuses: Sequence[Status]
) -> Register | None:
    """In format 5, the command for a service whose only check is its default TTL check. Otherwise None."""
    kinds, service = [(check.type, check.name) for check in item.checks], registration.service
    if registry.log_format >= RegisterChecked.since_format or service is None:
        return None
    if kinds != [("ttl", CHECK_PREFIX + service.id)]:
        return None
    metadata = {**(item.instance.metadata or {}), LEASED: ""}
    instance = item.instance.replace(status=leased_status(statuses[0]), metadata=metadata)
    return Register((commands.Registration(instance, item.checks[0].ttl_ms or 0),))


async def report(checks: CheckService, call: CallContext, check: Check, verdict: TtlVerdict, note: str) -> int | None:
    """Report to a TTL check by its name. None if it is gone."""
    try:
        return await checks.report(call, check.key, check.definition.name, verdict, note)
    except NotFound:
        return None


async def in_older_format(
    transaction: Transaction, node: ReplicatedRegistry, registration: RegistrationService, by: Author
) -> Transaction:
    """Replace the steps on nodes by commands of format 6."""
    conditions, steps = list(transaction.conditions), list[Command]()
    for step in transaction.steps:
        registry = node.registry
        if isinstance(step, ReportChecks):
            checks = [(registry.health.table.by_id[each.check_id], each) for each in step.reports]
            results = [TtlResult(check.key, check.definition.name, each.verdict, each.note) for check, each in checks]
            steps.append(ReportTtl(tuple(results)))
        elif isinstance(step, EditNode | DeleteNode):
            record = registry.nodes.unmigrated_record(step.name)
            key = registration.locate(NODES_SERVICE, step.name)[0] if record is None else record.key
            conditions.append(InstanceIs(key, 0 if record is None else record.revision))
            entry = edited(registry.nodes.get(step.name) or NodeEntry(canonical(step.name)), replace(step, scope=()))
            own = _node_steps(registry, key, record, entry, step.name)
            # Write the node after its instances, so that a retry after a partial write still sees it as changed.
            if own or isinstance(step, DeleteNode):
                steps += [*await _instance_steps(node, step, by, conditions), *own]
        else:
            steps.append(step)
    return replace(transaction, conditions=tuple(conditions), steps=tuple(steps))


def _node_steps(
    registry: Registry, key: InstanceKey, record: Record | None, entry: NodeEntry, name: str
) -> list[Command]:
    """The commands that store a node as an instance. Empty if the stored instance is already up to date."""
    if entry.is_empty:
        return [] if record is None else [Unregister((key,))]
    node, agent = entry.listed, None if entry.agent is None else entry.agent.address
    native = Registration(node, None, tuple([each.check for each in entry.checks]), agent, entry.maintenance).encode()
    run = [each for each in entry.checks if each.definition is not None]
    definitions = tuple([_definition_of(registry, each) for each in run])
    if record is None or record.instance.ip != node.address:
        instance = Instance(
            region_id=key.region_id or None,
            service_id=NODES_SERVICE,
            instance_id=name if record is None else record.instance.instance_id,
            machine_name=node.name,
            ip=node.address,
        )
        steps: list[Command] = [RegisterChecked((CheckedRegistration(instance, 0, definitions, native, False),))]
    elif (native, definitions) != (record.native, registry.health.definitions_of(record)):
        steps = [SetChecks(key, record.revision, definitions, native, keep_listed=False)]
    else:
        return []
    warning = [each.definition for each in run if each.status is None and each.initial == "warning"]
    results = [TtlResult(key, each.name, "warning") for each in warning if each is not None and not each.is_probed]
    return [*steps, ReportTtl(tuple(results))] if results else steps


def _definition_of(registry: Registry, check: NodeCheck) -> CheckDefinition:
    if check.status is not None:
        return registry.health.table.by_id[check.status.id].definition
    assert check.definition is not None
    return replace(check.definition, initial="starting" if check.initial == "critical" else "passing")


async def _instance_steps(
    node: ReplicatedRegistry, step: EditNode | DeleteNode, by: Author, conditions: list[Precondition]
) -> list[Command]:
    """The commands that remove the instances of a node or give them its address. Adds to ``conditions``."""
    description = None if isinstance(step, DeleteNode) else step.description
    records = await instances_on(node.registry, step.name)
    # Format 6 cannot limit a write to the token's services, so it would apply to every service on the node.
    if any(not covers(step.scope, record.service_id) for record in records):
        raise PermissionDenied(
            f"the node {shown(step.name)} has services that the token does not cover; it can be written with this"
            " token once all members are upgraded"
        )
    steps: list[Command] = []
    async for some in slices(records, BATCH_SIZE):
        registry = node.registry
        current = [record for each in some if (record := registry.find(each.key)) and record.lease_id == each.lease_id]
        if isinstance(step, DeleteNode):
            conditions += [InstanceIs(record.key, record.revision) for record in current]
            steps.append(Unregister(tuple([record.key for record in current])))
            pairs = [(record.key, name) for record in current for name in (SERVICE_MAINTENANCE, NODE_MAINTENANCE)]
            if edits := [End(instance_target(key), name) for key, name in pairs if has_pull_out(registry, key, name)]:
                steps.append(Manage(tuple(edits), by))
        elif description is not None:
            moved = [(record, item) for record in current if (item := moved_service(record, description, registry))]
            conditions += [InstanceIs(record.key, record.revision) for record, _ in moved]
            if moved:
                steps.append(RegisterChecked(tuple([item for _, item in moved])))
    return steps
