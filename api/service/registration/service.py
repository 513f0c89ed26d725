"""Registers, renews and unregisters instances.

A registration or removal is one command, so all of its accepted items become visible together. Rejected items are
reported in the result.

An instance's *epoch* is its lease id, which changes with every registration. Its *foreign registration* holds
protocol-specific data, such as Eureka's extra fields.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial

from msgspec import Struct
from msgspec.structs import asdict, astuple

from artemis.api.common.checks.specs import CHECK_METADATA
from artemis.api.common.errors import NotFound, PermissionDenied
from artemis.api.common.foreign.eureka import EUREKA_FIELDS
from artemis.api.config.settings import HttpSettings
from artemis.api.service.context import CallContext
from artemis.api.service.registration.input_warnings import WarningReason, remember_ignored
from artemis.api.service.registration.missed import MissedRenewals
from artemis.api.service.registration.renewals import RenewalBatcher, RenewedLeases
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, INSTANCE_BYTES, MEDIUM_BATCH_SIZE, Slicer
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
from artemis.api.service.writes.retries import idempotency_key
from artemis.catalog.commands import Condition, Register, Registration, Unregister, UnregisterCrashed
from artemis.checks.commands import CheckedRegistration, RegisterChecked
from artemis.checks.definitions import INSTANCE_CHECKS_MAX, CheckDefinition, address_fields
from artemis.deduplication import RequestId
from artemis.errors import Unavailable
from artemis.leases.evidence import Renewal
from artemis.model import ForeignRegistration, Instance, InstanceKey, Record, identity
from artemis.outcomes import Conflict, Registered, Unregistered

RE_REGISTER = "Instance is not exising! Need re-register."
"""The message of the Java server, including its typo."""


class WriteResult(Struct, frozen=True, gc=False):
    """The result of a batch write."""

    failures: Sequence[ItemFailure]
    revision: int
    applied: int
    """Number of items that were written."""
    committed: bool = True
    """False if no item was accepted. Nothing was proposed then, and ``revision`` is only this node's."""
    first_epoch: int = 0
    """After a registration without conflicts, the lease epoch of its first instance. The others count up from it."""
    leases: RenewedLeases | None = None
    """The leases of a fully successful heartbeat, for caching. Set only with ``CallContext.may_repeat``."""


class RegistrationService:
    """The writes of applications. All methods raise ``ArtemisError`` if the write fails as a whole.

    ``expected_revision`` makes a write of exactly one item conditional, as the field of that name in the item does.
    """

    def __init__(
        self,
        node: ReplicatedRegistry,
        settings: HttpSettings,
        validator: WriteValidator,
        missed: MissedRenewals,
        renewals: RenewalBatcher,
    ) -> None:
        self._node = node
        self._settings = settings
        self._validator = validator
        self.region_id = settings.region_id
        """The region of instances whose client names none."""
        self.warnings = Counter[WarningReason]()
        """How often each kind of warning was sent."""
        self.missed = missed
        self.renewals = renewals

    async def register(
        self,
        call: CallContext,
        specs: Sequence[InstanceSpec],
        policy: WritePolicy,
        expected_revision: int | None = None,
        *,
        ignored: Mapping[int, Sequence[str]] | None = None,
    ) -> WriteResult:
        """Register or replace instances. Each gets a new epoch, and a new lease unless it is permanent.

        ``ignored``: the unknown fields that each instance was sent with, by position. ``artemis why`` reports them.
        """
        accepted, registrations, failures = await self._validate(call, specs, policy, ignored or {})
        call.describe = partial(_audit_details, accepted, failures)
        if not accepted:
            return self._nothing_accepted(failures)

        key = await _idempotency_key(call.request_id, "register", specs, expected_revision)
        conditions = _conditions(accepted, expected_revision)
        command: Register | RegisterChecked
        with self.missed.recording(call, lambda: self.missed.of_registration(map(_key_of, accepted))):
            if CheckedRegistration in map(type, registrations):
                command = self.command(registrations, conditions)
            else:
                command = Register(tuple(registrations), conditions)
            outcome = await commit(self._node, call, command, Registered, key)

        if not outcome.refused:
            return WriteResult(failures, outcome.revision, len(accepted), first_epoch=outcome.lease_ids[0])
        failures += _conflicts(accepted, outcome.refused)
        return WriteResult(failures, outcome.revision, len(accepted) - len(outcome.refused))

    async def _validate(
        self,
        call: CallContext,
        specs: Sequence[InstanceSpec],
        policy: WritePolicy,
        ignored: Mapping[int, Sequence[str]],
    ) -> tuple[list[InstanceSpec], list[Registration], list[ItemFailure]]:
        """Return the valid instances, their registrations, and the failures of the others."""
        accepted: list[InstanceSpec] = []
        registrations: list[Registration] = []
        failures: list[ItemFailure] = []
        slicer = Slicer(HEAVY_BATCH_SIZE)
        for position, spec in enumerate(specs):
            if spec.metadata and (eureka_fields := spec.metadata.get(EUREKA_FIELDS)):
                # Count a long entry as more work, because each Eureka virtual address in it has to be authorized.
                await slicer.spend(len(eureka_fields) // INSTANCE_BYTES)
            validated = self._registration_of(call, spec, policy, ignored.get(position))
            if isinstance(validated, ItemFailure):
                failures.append(validated)
            else:
                accepted.append(spec)
                registrations.append(validated)
            if type(validated) is not Registration:  # only plain leases are cheap to validate
                await slicer.spend()
        return accepted, registrations, failures

    def _registration_of(
        self, call: CallContext, spec: InstanceSpec, policy: WritePolicy, ignored: Sequence[str] | None
    ) -> Registration | ItemFailure:
        """Validate one instance. ``ignored``: the names of the unknown fields that it was sent with."""
        if failure := self._validator.check(spec, policy, call.principal):
            return failure
        has_checks = spec.checks or CHECK_METADATA in (spec.metadata or ())
        if has_checks or spec.permanent or ignored:
            extras = Extras(foreign=remember_ignored(spec, ignored) if ignored else None)
            return self._validator.checked_registration(spec, policy, call.principal, extras)
        ttl_ms = self._validator.ttl_ms(spec, policy)
        if isinstance(ttl_ms, ItemFailure):
            return ttl_ms
        return Registration(spec.to_instance(), ttl_ms)

    async def renew(
        self, call: CallContext, items: Sequence[WriteItem], policy: WritePolicy, expected_revision: int | None = None
    ) -> WriteResult:
        """Renew the leases of instances.

        ``not-found`` is reported only after a commit, because this node's state may lag.
        """
        accepted, failures = self._validator.partition(items, policy, call.principal, renewal=True)
        if not accepted:
            return self._nothing_accepted(failures)

        keys = [identity(item.region_id, item.service_id, item.instance_id) for item in accepted]
        conditions = _conditions(accepted, expected_revision)
        may_repeat = call.may_repeat and not failures
        with self.missed.recording(call, lambda: map(Renewal, keys)):
            left = call.deadline.remaining(self._node)
            result = await self.renewals.renew(keys, conditions, left, call.idle_s, may_repeat=may_repeat)

        for position in result.missing:
            failures.append(ItemFailure(accepted[position], "not-found", RE_REGISTER))
        if result.refused:
            failures += _conflicts(accepted, result.refused)
        renewed = len(accepted) - len(result.missing) - len(result.refused)
        return WriteResult(failures, result.revision, renewed, leases=result.leases)

    async def unregister(
        self,
        call: CallContext,
        items: Sequence[WriteItem],
        policy: WritePolicy,
        expected_revision: int | None = None,
        *,
        crash: str | None = None,
    ) -> WriteResult:
        """Remove instances. A missing one counts as removed, because Java clients unregister before they register.

        ``crash``: how their program has crashed (``service.crashes``). It is dropped while the log format cannot store
        it, because dead instances must leave lookups during an upgrade too.
        """
        accepted, failures = self._validator.partition(items, policy, call.principal)
        call.describe = partial(_audit_details, accepted, failures)
        if not accepted:
            return self._nothing_accepted(failures)
        key = await _idempotency_key(call.request_id, "unregister", items, expected_revision)
        command = Unregister(tuple(map(_key_of, accepted)), _conditions(accepted, expected_revision))
        if crash is not None:
            command = UnregisterCrashed(command.keys, command.conditions, crash)
        outcome = await commit(self._node, call, command, Unregistered, key)
        failures += _conflicts(accepted, outcome.refused)
        return WriteResult(failures, outcome.revision, len(accepted) - len(outcome.refused))

    def registration_step(
        self,
        call: CallContext,
        instance: Instance,
        ttl_ms: int,
        policy: WritePolicy,
        foreign: ForeignRegistration | None,
    ) -> Register | RegisterChecked:
        """Validate the registration of one instance, and return it as the step of a transaction."""
        spec = InstanceSpec(**asdict(instance), lease_ttl_ms=ttl_ms)
        checked = self._validator.check(spec, policy, call.principal) or self._validator.checked_registration(
            spec, policy, call.principal, Extras(foreign=foreign)
        )
        if isinstance(checked, ItemFailure):
            raise checked.error()
        return self.command((checked,), ())

    def update_step(
        self, call: CallContext, record: Record, instance: Instance, foreign: ForeignRegistration | None
    ) -> Register | RegisterChecked:
        """The step that replaces ``record`` with ``instance``, and keeps its TTL and its checks."""
        if denial := self._validator.denial(call.principal, instance.service_id, instance.metadata):
            raise PermissionDenied(denial)
        checks = self._updated_checks(call, record, instance)
        return self.command((CheckedRegistration(instance, record.ttl_ms, checks, foreign),), ())

    def _updated_checks(self, call: CallContext, record: Record, instance: Instance) -> tuple[CheckDefinition, ...]:
        """The checks of ``record``, with the check that ``CHECK_METADATA`` requests updated to match ``instance``."""
        registry = self._node.registry
        former = record.instance
        checks = registry.checks.definitions_of(registry.find(record.key))
        entries = [(each.metadata or {}).get(CHECK_METADATA) for each in (former, instance)]
        if entries[0] == entries[1] and address_fields(former) == address_fields(instance):
            return checks  # not validated again: check_networks may have changed, which is no fault of this write
        kept = [each for each in checks if not (entries[0] and each.name == CHECK_METADATA)]
        updated = self._validator.checks.validated(kept, instance, clamp_ttl=True)
        loses_checks = record.permanent and checks and not updated
        if loses_checks and (denial := self._validator.unchecked_denial(call.principal, instance, WritePolicy())):
            raise PermissionDenied(denial)
        return updated

    def locate(self, service_id: str, instance_id: str) -> tuple[InstanceKey, Record | None]:
        """Find an instance for a client that names no region, by trying the region of each member.

        Such an instance was stored under the region of the member that received its registration.

        Returns its key and its record. The key of an unknown instance has the region of this node.
        """
        for key in self.possible_keys(service_id, instance_id):
            if (record := self._node.registry.find(key)) is not None:
                return key, record
        return identity(self._settings.region_id, service_id, instance_id), None

    def possible_keys(self, service_id: str, instance_id: str) -> Iterator[InstanceKey]:
        """The keys under which ``locate`` looks for an instance, that of this node's region first."""
        regions = (self._settings.region_id, *(member.region_id for member in self._node.registry.members.values()))
        return (identity(region_id, service_id, instance_id) for region_id in dict.fromkeys(regions))

    def command(
        self, registrations: Sequence[Registration], conditions: tuple[Condition, ...]
    ) -> Register | RegisterChecked:
        """The command for these registrations. A plain ``Register`` if that is enough, because it is smaller."""
        items = [
            each if isinstance(each, CheckedRegistration) else CheckedRegistration(each.instance, each.ttl_ms)
            for each in registrations
        ]
        if any(item.checks or not item.ttl_ms or item.foreign is not None for item in items):
            return RegisterChecked(tuple(items), conditions)
        return Register(tuple([Registration(item.instance, item.ttl_ms) for item in items]), conditions)

    def _nothing_accepted(self, failures: Sequence[ItemFailure]) -> WriteResult:
        # A missing leader takes precedence over errors in the request (``java-http.md`` 4.2).
        if not self._node.serving_status().known_leader:
            raise Unavailable("no leader is known", definite=True)
        return WriteResult(failures, self._node.registry.revision, 0, committed=False)


def not_registered(*ids: str) -> NotFound:
    """The error for an unknown instance, after which its client registers again."""
    return NotFound(f"{'/'.join(ids)}: is not registered")


def _key_of(item: WriteItem) -> InstanceKey:
    return identity(item.region_id, item.service_id, item.instance_id)


def _conditions(items: Sequence[WriteItem], expected_revision: int | None) -> tuple[Condition, ...]:
    if expected_revision is not None:
        return (Condition(0, revision=expected_revision),)
    conditions = []
    for position, item in enumerate(items):
        if item.expected_revision is not None or item.expected_epoch is not None:
            conditions.append(Condition(position, item.expected_revision, item.expected_epoch))
    return tuple(conditions)


def _conflicts(items: Sequence[WriteItem], conflicts: Iterable[Conflict]) -> Iterable[ItemFailure]:
    for each in conflicts:
        found = f"has revision {each.revision} and epoch {each.epoch}" if each.epoch else "does not exist"
        yield ItemFailure(items[each.position], "condition-failed", f"condition failed: the instance {found}", each)


async def _idempotency_key(
    request_id: str | None, operation: str, items: Sequence[WriteItem], expected_revision: int | None
) -> RequestId | None:
    """Fingerprints the request, not the command: a retry may use another dialect, or reach a node with other TTLs."""
    if request_id is None:
        return None
    content: tuple[object, ...] = (
        operation,
        [(item.to_instance(), item.lease_ttl_ms) for item in items if isinstance(item, InstanceSpec)],
        [_key_of(item) for item in items if isinstance(item, InstanceRef)],
    )
    expected = [(item.expected_revision, item.expected_epoch) for item in items]
    if expected_revision is not None or any(each != (None, None) for each in expected):
        content = (*content, expected_revision, expected)
    health: list[tuple[bool, list[str]]] = []
    slicer = Slicer(MEDIUM_BATCH_SIZE)
    for item in items:
        if isinstance(item, InstanceSpec):
            health.append((bool(item.permanent), _definitions(item)))
            if item.checks:
                await slicer.spend(len(item.checks))
    if any(permanent or checks for permanent, checks in health):
        content = (*content, health)
    return idempotency_key(request_id, content)


def _definitions(spec: InstanceSpec) -> list[str]:
    """The checks of an instance for a fingerprint. Text, because an invalid number may not fit into msgpack."""
    return [str(astuple(check.to_definition())) for check in (spec.checks or ())[: INSTANCE_CHECKS_MAX + 1]]


def _audit_details(accepted: Sequence[WriteItem], failures: Sequence[ItemFailure]) -> dict[str, object]:
    failed = dict.fromkeys(_path(each.item) for each in failures)
    return {"instances": [path for path in map(_path, accepted) if path not in failed], "failed": list(failed) or None}


def _path(item: WriteItem) -> str:
    return f"{item.region_id or ''}/{item.service_id}/{item.instance_id}"
