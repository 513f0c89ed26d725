"""An operator's writes of one instance, which ``artemis register`` and ``unregister`` send.

The writes of applications (``registration.service``) take their items literally, and always replace or succeed. These
refuse to replace an instance by mistake, and find the instance that is to be removed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, NamedTuple

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from artemis import formats
from artemis.api.common.errors import NotFound, PermissionDenied, PreconditionFailed, overridable
from artemis.api.common.text import shown
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.outages.lost_services import LossService
from artemis.api.service.registration.service import RegistrationService
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.reports.inventory import ROWS_MAX, InstanceState, InventoryQuery, InventoryService
from artemis.api.service.validation import (
    Extras,
    InstanceRef,
    InstanceSpec,
    ItemFailure,
    WriteItem,
    WritePolicy,
    WriteValidator,
)
from artemis.api.service.writes.commit import commit
from artemis.api.service.writes.refusals import error_for
from artemis.api.service.writes.retries import idempotency_key, is_first_attempt
from artemis.catalog.commands import HasNoOtherAddress, InstanceIs, IsNotPermanent, Unregister
from artemis.catalog.machines import addresses_of
from artemis.errors import ArtemisError, InvalidInput
from artemis.model import Instance, InstanceKey, canonical, identity, key_of
from artemis.outcomes import Aborted, Transacted, Unregistered
from artemis.part import Precondition
from artemis.transactions import Transaction

POLICY = WritePolicy(default_ttl="snake_ttl_ms")
"""The rules of the snake_case dialect of the applications' route."""
REGIONS_SHOWN = 20


class RemovedInstance(Struct, frozen=True):
    """An instance that was unregistered. The response to a retry has only its ids, in lower case."""

    region_id: str
    service_id: str
    instance_id: str
    permanent: bool = False
    available: bool = False
    renewed_at: (
        Annotated[int, Meta(description="Its last renewal, in milliseconds since 1970. Absent if there was none.")]
        | UnsetType
    ) = UNSET


class Removal(NamedTuple):
    removed: list[RemovedInstance]
    refused: Sequence[ItemFailure]
    """The instances in regions that this node does not serve."""
    revision: int


class InstanceService:
    """Registers and removes single instances. The methods raise ``ArtemisError``."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        authorizer: Authorizer,
        validator: WriteValidator,
        registration: RegistrationService,
        inventory: InventoryService,
        losses: LossService,
    ) -> None:
        self._node = node
        self._authorizer = authorizer
        self._validator = validator
        self._registration = registration
        self._inventory = inventory
        self._losses = losses

    async def register(self, call: CallContext, spec: InstanceSpec, *, is_default_id: bool, force: bool) -> int:
        """Register an instance, and return the revision.

        Without ``force``, a lease does not replace a permanent instance, and an instance with a default id does not
        replace one at another address. An id that the user has chosen names the instance wherever it is.
        """
        node, validator, sent, instance = self._node, self._validator, spec, spec.to_instance()
        call.describe = lambda: {"failed": [_path(instance)]}
        await read_barrier(node, call.deadline)
        # A missing region stands for that of the members, so the instance may be registered under either.
        own_key, *aliases = [
            identity(region_id, instance.service_id, instance.instance_id)
            for region_id in node.registry.traffic.regions_of(instance)
        ]
        registered = [record for key in (own_key, *aliases) if (record := node.registry.find(key)) is not None]
        if not own_key.region_id and len(registered) == 1 and registered[0].key != own_key:
            spec = replace(spec, region_id=registered[0].instance.region_id)
            instance = spec.to_instance()
        checked = validator.check(spec, POLICY, call.principal) or validator.checked_registration(
            spec, POLICY, call.principal, Extras()
        )
        if isinstance(checked, ItemFailure):
            raise _item_error(checked)
        call.describe = lambda: {"instances": [_path(instance)]}
        steps = (self._registration.command([checked], ()),)

        expected: list[Precondition] = []
        if spec.expected_revision is not None or spec.expected_epoch is not None:
            expected.append(InstanceIs(key_of(instance), spec.expected_revision, spec.expected_epoch))
        guards: list[Precondition] = []
        guarded_keys = () if force else (own_key, *aliases)
        for guarded in guarded_keys:
            if is_default_id:
                guards.append(HasNoOtherAddress(guarded, addresses_of(instance)))
            if not spec.permanent:
                guards.append(IsNotPermanent(guarded))
        conditions = (*expected, *guards)
        transaction = Transaction(conditions, steps)

        # Fingerprint the request, not the command: a retry may reach a node with other TTLs or another log format.
        key = idempotency_key(call.request_id, ("register-instance", _as_sent(sent), is_default_id, force))
        if guards and node.registry.log_format < formats.GUARDED_REGISTRATIONS:
            # The log cannot carry the guards until the upgrade is finalized, so test them just before the write.
            is_first = await is_first_attempt(node, call, key)
            if is_first and (position := node.registry.failed_condition(transaction)) is not None:
                raise self._condition_error(call, conditions[position], instance)
            transaction = Transaction(tuple(expected), steps)
        outcome: Transacted | Aborted = await commit(node, call, transaction, (Transacted, Aborted), key)
        if isinstance(outcome, Aborted):
            raise self._condition_error(call, conditions[outcome.condition], instance)
        return outcome.revision

    def _condition_error(self, call: CallContext, failed: Precondition, instance: Instance) -> ArtemisError:
        name = shown(instance.instance_id)
        if isinstance(failed, IsNotPermanent):
            cause = (
                f"the instance {name} is permanent, but this registration would expire; nothing was changed. "
                "To keep it permanent, register it as such, with its checks"
            )
            return overridable(cause, "permanent-instance")
        if isinstance(failed, HasNoOtherAddress):
            known: list[str] = []
            stored = self._node.registry.find(failed.key)
            if stored is not None and may_read(self._authorizer.read_scope(call.principal), failed.key.service_id):
                # A whole URL is not shown, because it may hold a secret.
                known = [each for each in addresses_of(stored.instance) if each != stored.instance.url]
            cause = (
                f"the instance at {' and '.join(known) or 'another URL'} has the same default id, {name}; "
                "nothing was changed. To keep both, choose an instance id"
            )
            return overridable(cause, "other-address")
        return PreconditionFailed(f"the instance {name} has another revision or epoch; nothing was changed")

    async def unregister(self, call: CallContext, service_id: str, instance_id: str, region_id: str | None) -> Removal:
        """Remove an instance from one region, or with None from all. Raises ``NotFound`` if that removes nothing.

        The last instance that a lost service had counts as found, because removing it dismisses the loss.
        """
        node = self._node
        call.describe = lambda: {"instances": [f"{region_id or ''}/{service_id}/{instance_id}"]}
        if denial := self._validator.denial(call.principal, service_id, None):
            raise PermissionDenied(denial)
        key = idempotency_key(call.request_id, ("unregister-instance", service_id, instance_id, region_id))
        await read_barrier(node, call.deadline)
        # A retry must not search: its first attempt has removed the instance, which may have registered again since.
        if key is not None and (first := node.registry.outcome_of(key)) is not None:
            if not isinstance(first, Unregistered):
                raise error_for(first, Unregister(()), node.registry)
            earlier = self._removed_earlier(identity(region_id, service_id, instance_id), region_id is None, first)
            call.describe = lambda: {"instances": list(map(_path, earlier))}
            return Removal(earlier, (), first.revision)

        found = await self._find(service_id, instance_id, region_id)
        refs = [InstanceRef(region_id=each.region_id, service_id=service_id, instance_id=instance_id) for each in found]
        accepted, refused = self._validator.partition(refs, POLICY, call.principal)
        if not accepted:
            raise refused[0].error()
        regions = {ref.region_id for ref in accepted}
        removed = [each for each in found if each.region_id in regions]
        failed = [_path(each.item) for each in refused]
        call.describe = lambda: {"instances": list(map(_path, removed)), "failed": failed or None}
        command = Unregister(tuple(identity(each.region_id, service_id, instance_id) for each in removed))
        outcome = await commit(node, call, command, Unregistered, key)
        return Removal(removed, refused, outcome.revision)

    async def _find(self, service_id: str, instance_id: str, region_id: str | None) -> list[RemovedInstance]:
        """The instances that an unregistration means. Raises ``NotFound`` if there is none."""
        ids = canonical(service_id), canonical(instance_id)
        query = InventoryQuery(ROWS_MAX, service_id=ids[0], instance_id=ids[1])
        rows, after = await self._inventory.instances(query)
        while after is not None:
            page, after = await self._inventory.instances(query._replace(after=after))
            rows += page
        found = [_removed(*row) for row in rows]
        if not found:
            lost = [loss.key for loss in self._losses.current()]
            found = [_named(key) for key in lost if (key.service_id, key.instance_id) == ids]
        if not found:
            message = f"the service {shown(service_id)} has no instance {shown(instance_id)}; nothing was changed"
            raise NotFound(message, reason_code="not-registered")
        if region_id is None:
            return found
        if in_region := [each for each in found if canonical(each.region_id) == canonical(region_id)]:
            return in_region
        regions = ", ".join(shown(each.region_id) for each in found[:REGIONS_SHOWN])
        message = f"{shown(instance_id)} is not in the region {shown(region_id)}, but in {regions}"
        raise NotFound(message, reason_code="other-region")

    def _removed_earlier(self, key: InstanceKey, in_any_region: bool, outcome: Unregistered) -> list[RemovedInstance]:
        """The instances that an earlier attempt has removed, as far as their tombstones still tell."""
        removed = [
            _named(each)
            for each, tombstone in self._node.registry.tombstones.by_key.items()
            if each.instance_id == key.instance_id
            and each.service_id == key.service_id
            and (in_any_region or each == key)
            and tombstone.revision <= outcome.revision
        ]
        return removed[-len(outcome.existed) :]


def _as_sent(spec: InstanceSpec) -> tuple[object, ...]:
    """The content of a valid registration. Every release must build the same for the same request."""
    checks = [check.to_definition() for check in spec.checks or ()]
    return spec.to_instance(), spec.lease_ttl_ms, spec.permanent, checks, spec.expected_revision, spec.expected_epoch


def _named(key: InstanceKey) -> RemovedInstance:
    return RemovedInstance(key.region_id, key.service_id, key.instance_id)


def _removed(instance: Instance, state: InstanceState) -> RemovedInstance:
    renewed_at = state.renewed_at if state.renewed_at > state.registered_at else UNSET
    ids = instance.region_id or "", instance.service_id, instance.instance_id
    return RemovedInstance(*ids, state.permanent, state.available, renewed_at)


def _item_error(failure: ItemFailure) -> ArtemisError:
    if failure.invalid_field is None:
        return failure.error()
    field, rule = failure.invalid_field
    return InvalidInput(f"instance.{field}", rule)


def _path(item: Instance | RemovedInstance | WriteItem) -> str:
    """How the audit log names an instance."""
    return f"{item.region_id or ''}/{item.service_id}/{item.instance_id}"
