"""Reads and writes for programs that mirror another registry, such as ``artemis bridge`` and the Kubernetes sync.

They need three things that applications do not: reading and writing foreign registrations (the Eureka or Consul data of
an instance), conditional writes that never touch another client's instance, and writes that fail once another replica
of the program has taken over their lock.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from artemis.api.common.coordination.limits import check_name
from artemis.api.common.errors import PermissionDenied
from artemis.api.common.foreign import consul, eureka
from artemis.api.common.foreign.java import COPY_PROTOCOL
from artemis.api.common.instance_states import State
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.discovery.routing import Router, RoutingTable
from artemis.api.service.registration.service import RegistrationService
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.reports.inventory import InventoryQuery, InventoryService
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, INSTANCE_BYTES, Slicer
from artemis.api.service.sorting import Cursor
from artemis.api.service.validation import Extras, InstanceSpec, ItemFailure, WritePolicy, WriteValidator
from artemis.api.service.writes.commit import Outdated, commit, optimistic, update
from artemis.api.service.writes.refusals import error_for, share_error
from artemis.catalog.commands import InstanceIs, Unregister
from artemis.checks.commands import CheckedRegistration, RegisterChecked
from artemis.consul.registrations import PROTOCOL as CONSUL
from artemis.coordination.commands import HoldsLock
from artemis.errors import InvalidInput
from artemis.model import ForeignRegistration, Instance, InstanceKey, Record, canonical, encode_instance
from artemis.outcomes import FullShare, Refused, Registered, Transacted
from artemis.part import Command, Plan, Precondition
from artemis.registry import Registry
from artemis.teams.accounts import Growth
from artemis.transactions import Transaction

ITEMS_MAX = 500
POLICY = WritePolicy()
FOREIGN_POLICY = WritePolicy(placement="zone-if-given")
"""Eureka and Consul registrations rarely name a zone."""


class MirroredRecord(NamedTuple):
    record: Record
    state: State
    gets_traffic: bool
    foreign: ForeignRegistration | None


class Change(Struct, frozen=True):
    """Registers ``instance``, or removes it if ``ttl_ms`` is None."""

    instance: Instance
    expected_epoch: int | None
    """The lease epoch that the stored instance must have. 0: the instance must not exist. None: no condition."""
    ttl_ms: int | None = None
    foreign: ForeignRegistration | None = None


class ChangeResult(NamedTuple):
    epoch: int = 0
    """The lease epoch of a registration that succeeded."""
    error: str | None = None
    is_conflict: bool = False


class _ShareFilter:
    """Chooses the changes of one batch that fit into the shares of their teams, by the applied state."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._growth = None if registry.accounts is None else Growth(registry.accounts)

    def admit(self, item: CheckedRegistration | InstanceKey) -> FullShare | None:
        """Count a registration or a removal, or return the share that has no room for it."""
        if self._growth is None:
            return None
        plan = Plan()
        self._registry.plan(Unregister((item,)) if isinstance(item, InstanceKey) else RegisterChecked((item,)), plan)
        return self._growth.admit(plan.growth(self._growth.accounts, self._registry))


class MirrorService:
    """Lists and writes instances for a mirroring program. The methods raise ``ArtemisError``."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        registration: RegistrationService,
        inventory: InventoryService,
        router: Router,
        validator: WriteValidator,
        authorizer: Authorizer,
    ) -> None:
        self._node = node
        self._registration = registration
        self._inventory = inventory
        self._router = router
        self._validator = validator
        self._authorizer = authorizer

    async def page(self, query: InventoryQuery) -> tuple[list[MirroredRecord], Cursor | None]:
        """One page of all instances, including hidden ones. The caller has waited for the consistency it needs."""
        records, cursor = await self._inventory.records(query)
        tables: dict[str, RoutingTable | None] = {}
        rows, slicer = [], Slicer(HEAVY_BATCH_SIZE)
        for listed in records:
            if listed.service_id not in tables:
                view = self._node.registry.frozen_service(listed.service_id)
                tables[listed.service_id] = None if view is None else await self._router.table(view)
            table = tables[listed.service_id]
            # The instance may have been replaced or removed while this call yielded.
            if table is not None and (record := table.service.find(listed.key)) is not None:
                state = table.state(record, record.instance)
                gets_traffic = state.is_serving and not table.excludes(record)
                rows.append(MirroredRecord(record, state, gets_traffic, _public_foreign(record)))
            await slicer.spend(1 + listed.size // INSTANCE_BYTES)
        return rows, cursor

    async def write(
        self, call: CallContext, changes: Sequence[Change], fence: HoldsLock | None
    ) -> tuple[list[ChangeResult] | None, int]:
        """Apply the changes whose conditions hold, in one command. Return a result for each, and the revision.

        A change that would exceed the share of its team fails alone. Instead of the results, return None if ``fence``
        does not hold. Nothing was written then.
        """
        paths = ["/".join(msgspec.structs.astuple(each.instance.key)) for each in changes[:ITEMS_MAX]]
        call.describe = lambda: {"instances": paths}
        if len(changes) > ITEMS_MAX:
            raise InvalidInput("changes", f"must have at most {ITEMS_MAX} elements, not {len(changes)}")
        if len({each.instance.key for each in changes}) < len(changes):
            raise InvalidInput("changes", "must not name an instance twice")
        if fence is not None:
            check_name("lock", fence.lock)
            if denial := self._authorizer.prefix_denial(call.principal, "locks", fence.lock):
                raise PermissionDenied(denial)
        validated, slicer = [], Slicer(HEAVY_BATCH_SIZE)
        for change in changes:
            validated.append(self._validate(call, change))
            await slicer.spend(1 + (change.foreign.size // INSTANCE_BYTES if change.foreign else 0))

        async def attempt() -> tuple[list[ChangeResult] | None, int]:
            # Conflicts are reported from the local state without going through the log, so that state must be current.
            await read_barrier(self._node, call.deadline)
            registry = self._node.registry
            if fence is not None and registry.failed_condition(Transaction((fence,), ())) is not None:
                call.describe = lambda: {"failed": paths, "applied": "not-applied"}
                return None, registry.revision
            return await self._commit(call, changes, validated, fence, paths)

        return await update(self._node, call, attempt)

    async def _commit(
        self,
        call: CallContext,
        changes: Sequence[Change],
        validated: Sequence[CheckedRegistration | InstanceKey | str],
        fence: HoldsLock | None,
        paths: Sequence[str],
    ) -> tuple[list[ChangeResult], int]:
        results = [ChangeResult()] * len(changes)
        conditions: list[Precondition] = [] if fence is None else [fence]
        registrations: dict[int, CheckedRegistration] = {}
        removals: list[InstanceKey] = []
        shares = _ShareFilter(self._node.registry)
        for position, (change, item) in enumerate(zip(changes, validated, strict=True)):
            if isinstance(item, str):
                results[position] = ChangeResult(error=item)
                continue
            key = change.instance.key
            record = self._node.registry.find(key)
            epoch = 0 if record is None else record.lease_id
            if change.expected_epoch not in (None, epoch):
                found = f"has epoch {epoch}" if epoch else "does not exist"
                results[position] = ChangeResult(error=f"condition failed: the instance {found}", is_conflict=True)
                continue
            if full := shares.admit(item):
                results[position] = ChangeResult(error=share_error(full).message)
                continue
            if change.expected_epoch is not None:
                conditions.append(InstanceIs(key, epoch=epoch))
            if isinstance(item, InstanceKey):
                removals.append(item)
            else:
                registrations[position] = item
        written = [path for path, result in zip(paths, results, strict=True) if result.error is None]
        failed = [path for path, result in zip(paths, results, strict=True) if result.error is not None]
        call.describe = lambda: {"instances": written, "failed": failed or None}
        steps: list[Command] = [self._registration.command(list(registrations.values()), ())] if registrations else []
        if removals:
            steps.append(Unregister(tuple(removals)))
        if not steps:
            return results, self._node.registry.revision
        transaction = optimistic(steps, conditions)
        outcome = await commit(self._node, call, transaction, (Transacted, Refused))
        if isinstance(outcome, Refused) and isinstance(outcome.reason, FullShare):
            raise Outdated  # another write has taken the room, so choose the changes again
        if not isinstance(outcome, Transacted):
            raise error_for(outcome, transaction, self._node.registry)
        if isinstance(registered := outcome.outcomes[0], Registered):
            for position, epoch in zip(registrations, registered.lease_ids, strict=True):
                results[position] = ChangeResult(epoch)
        return results, outcome.revision

    def _validate(self, call: CallContext, change: Change) -> CheckedRegistration | InstanceKey | str:
        """Return the registration, the key to remove, or why the change is rejected."""
        validator, instance, foreign = self._validator, change.instance, change.foreign
        spec = InstanceSpec(**asdict(instance), lease_ttl_ms=change.ttl_ms)
        is_removal = change.ttl_ms is None
        policy = FOREIGN_POLICY if is_removal or (foreign and foreign.protocol != COPY_PROTOCOL) else POLICY
        # Check the size here, because the state machine would refuse the whole command for one oversized instance.
        most = validator.instance_bytes_max
        if not is_removal and max(len(encode_instance(instance)), foreign.size if foreign else 0) > most:
            return f"instance: must not exceed quota_instance_bytes = {most}"
        if failure := validator.check(spec, policy, call.principal, stores=not is_removal):
            return failure.message
        if is_removal:
            return instance.key
        if foreign is not None and (problem := self._foreign_problem(call, instance, foreign)):
            return f"native: {problem}"
        checked = validator.checked_registration(spec, policy, call.principal, Extras(foreign=foreign))
        return checked.message if isinstance(checked, ItemFailure) else checked

    def _foreign_problem(self, call: CallContext, instance: Instance, foreign: ForeignRegistration) -> str | None:
        """Why the views of its protocol could not show a foreign registration, or the token may not write it."""
        if foreign.protocol == COPY_PROTOCOL:
            return "must have no data" if foreign.data else None
        if foreign.protocol == eureka.PROTOCOL:
            try:
                fields = msgspec.json.decode(foreign.data, type=eureka.EurekaFields)
            except (msgspec.DecodeError, RecursionError, ValueError) as exc:
                return f"is not a Eureka registration: {str(exc)[:200]}"
            center = fields.data_center_info
            if not fields.complete or fields.override or center != eureka.data_center(center.name, center.metadata):
                return "must be complete, without an override, and with a data center that Eureka clients know"
            addresses = f"{fields.vip_address or ''},{fields.secure_vip_address or ''}"
            return self._validator.address_denial(call.principal, addresses)
        if foreign.protocol == CONSUL:
            return _consul_problem(instance, foreign)
        return f"protocol must be {eureka.PROTOCOL}, {CONSUL} or {COPY_PROTOCOL}"


def _consul_problem(instance: Instance, foreign: ForeignRegistration) -> str | None:
    try:
        registration = consul.decode(foreign)
    except RecursionError:
        registration = None
    if registration is None or registration.service is None:
        return "is not the registration of a Consul service"
    if canonical(registration.service.name) != canonical(instance.service_id):
        return "must have the name of the instance's service"
    if registration.agent is not None or registration.maintenance is not None:
        return "must have neither an agent nor maintenance mode"
    if any(check.status not in ("passing", "warning", "critical") or check.definition for check in registration.checks):
        return "each check must have a status and no definition"
    return None


def _public_foreign(record: Record) -> ForeignRegistration | None:
    """The Eureka or Consul registration of a record, with the status of checks but not their secrets or output."""
    if (fields := eureka.stored_fields(record)) is not None:
        return record.foreign or fields.to_foreign()
    if (registration := consul.decode(record.foreign)) is None:
        return None
    running = () if record.health is None else record.health.checks
    statuses = {canonical(each.name): consul.STATUS_OF[each.verdict] for each in running}
    checks = tuple(
        replace(check, status=check.status or statuses.get(canonical(check.id)), definition={}, output="")
        for check in registration.checks
    )
    return replace(registration, agent=None, checks=checks).encode()
