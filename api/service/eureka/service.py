"""Writes with the semantics of Eureka: which registration wins, and which status an instance has.

A status override is stored in the registration, and is removed with it. For an instance of another protocol, an
override becomes a pull-out (a drain), because that client's next registration would erase a stored override.

Every write depends on the stored instance, so it is one command that is conditional on that instance (``optimistic``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from msgspec.structs import asdict, replace

from artemis.api.common.errors import NotFound, PermissionDenied, PreconditionFailed
from artemis.api.common.foreign.eureka import (
    EUREKA_FIELDS,
    PROTOCOL,
    EurekaFields,
    Status,
    foreign_fields,
    status_of,
    stored_fields,
    with_common_fields,
)
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.clock import WallClock
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.registration.service import RegistrationService, WriteResult, not_registered
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.traffic.service import TrafficService
from artemis.api.service.traffic.sweeps import wait_for_sweep
from artemis.api.service.validation import InstanceRef, InstanceSpec, WritePolicy, WriteValidator
from artemis.api.service.writes.commit import Outdated, commit, optimistic, update
from artemis.api.service.writes.losses import dismiss_loss_of
from artemis.api.service.writes.retries import earlier_result, idempotency_key
from artemis.catalog.commands import InstanceIs, Renew, Unregister
from artemis.checks.commands import RegisterChecked
from artemis.errors import ArtemisError
from artemis.leases.evidence import Renewal
from artemis.model import ForeignRegistration, Instance, InstanceKey, Record, canonical
from artemis.outcomes import FullShare, Transacted
from artemis.part import Command
from artemis.traffic.edits import Begin, End, Manage
from artemis.traffic.model import Target
from artemis.transactions import Transaction

POLICY = WritePolicy(placement="zone-if-given", clamp_ttl=True)
"""Eureka clients name no region and rarely a zone, and their default TTL need not fit the limits of this node."""
PULL_OUT = "out-of-service"
"""Name of the pull-out in the operation log."""


class Subject(NamedTuple):
    """The instance that a request names."""

    app: str
    instance_id: str
    expected_revision: int | None = None
    """The revision that the instance must have. 0: it must not exist."""


class EurekaService:
    """The writes of Eureka clients. All methods return the revision, and raise ``ArtemisError``."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        registration: RegistrationService,
        traffic: TrafficService,
        validator: WriteValidator,
        authorizer: Authorizer,
        clock: WallClock,
    ) -> None:
        self._node = node
        self._registration = registration
        self._traffic = traffic
        self._validator = validator
        self._authorizer = authorizer
        self._clock = clock

    async def register(
        self, call: CallContext, sent: Instance, fields: EurekaFields, ttl_ms: int, expected_revision: int | None = None
    ) -> int:
        """Register or replace an instance.

        If the stored instance has a later ``lastDirtyTimestamp``, it is kept and gets a new lease.
        """
        addresses = f"{fields.vip_address or ''},{fields.secure_vip_address or ''}"
        urls = fields.home_page_url, fields.health_check_url, fields.secure_health_check_url
        texts = addresses, sent.service_id, sent.instance_id, sent.machine_name, sent.ip, *urls
        self._validator.require_size(max(len(text or "") for text in texts))
        self._validator.require_size(sum(len(key) + len(text or "") for key, text in (sent.metadata or {}).items()))
        # Authorize the virtual addresses too. Otherwise a token for one service could attract another's traffic.
        if denial := self._validator.address_denial(call.principal, addresses):
            raise PermissionDenied(denial)
        dated = replace(fields, last_dirty_timestamp=self._clock.now_ms()) if fields.dated_by_server else fields

        def plan(key: InstanceKey, record: Record | None) -> list[Command]:
            stored = None if record is None else stored_fields(record)
            if record is not None and stored is not None and _supersedes(stored, dated):
                return [self._register_again(call, record, stored, self._as_sent(record))]
            former = None if record is None or stored is None else status_of(record.instance)
            override = (stored and stored.override) or dated.override
            status = _status_on_registration(dated.reported_status, override, former)
            merged = replace(dated, override=override, service_up_timestamp=self._up_since(stored, status))
            region_id = self._registration.region_id if record is None else record.instance.region_id
            instance, foreign = self._storable(sent.replace(region_id=region_id, status=canonical(status)), merged)
            return [self._registration.registration_step(call, instance, ttl_ms, POLICY, foreign)]

        subject = Subject(sent.service_id, sent.instance_id, expected_revision)
        missed = self._registration.missed
        with missed.recording(call, lambda: missed.of_registration([self._locate(subject)[0]])):
            return await self._write(call, subject, ("register", sent, fields), plan)

    async def renew(self, call: CallContext, subject: Subject, last_dirty_timestamp: int | None) -> WriteResult:
        """Renew a lease. Raises ``NotFound`` also if the client has to send its registration again.

        A request id is not needed: renewing twice is harmless.
        """
        self._authorize(call, subject)

        async def attempt() -> WriteResult:
            key, record = self._locate(subject)
            if record is None or not _is_renewable(record, last_dirty_timestamp):
                raise not_registered(key.service_id, key.instance_id)
            # The epoch (lease id) changes with the registration, so this condition detects a stale read. Renewals with
            # only an epoch condition can still be batched.
            item = InstanceRef(
                **asdict(key), expected_revision=subject.expected_revision, expected_epoch=record.lease_id
            )
            result = await self._registration.renew(call, (item,), POLICY)
            if result.failures:
                raise Outdated
            return result

        def renewals() -> list[Renewal]:
            return [Renewal(key) for key in self._registration.possible_keys(subject.app, subject.instance_id)]

        # Record a missed renewal here too: a lagging node may not know the instance, and then fails at the read barrier
        # before it reaches ``RegistrationService.renew``.
        with self._registration.missed.recording(call, renewals):
            return await update(self._node, call, attempt)

    def would_renew(self, subject: Subject, last_dirty_timestamp: int | None, lease_id: int) -> bool:
        """Whether ``renew`` would propose to renew the lease ``lease_id`` now."""
        try:
            _, record = self._locate(subject)
        except ArtemisError:
            return False
        return record is not None and record.lease_id == lease_id and _is_renewable(record, last_dirty_timestamp)

    async def unregister(self, call: CallContext, subject: Subject) -> int:
        try:
            return await self._write(
                call, subject, ("unregister",), lambda key, record: [Unregister((_required(key, record).key,))]
            )
        except NotFound:
            await dismiss_loss_of(self._node, call, self._registration.possible_keys(subject.app, subject.instance_id))
            raise

    async def override_status(
        self, call: CallContext, subject: Subject, status: Status, last_dirty_timestamp: int | None
    ) -> int:
        """Set a status that also applies when the client registers again as ``UP``."""

        def overridden(instance: Instance, fields: EurekaFields) -> tuple[Status, EurekaFields] | None:
            if status_of(instance) == status:
                return None
            return status, replace(fields, override=status, service_up_timestamp=self._up_since(fields, status))

        request = ("override", status, last_dirty_timestamp)
        return await self._set_status(call, subject, request, overridden, last_dirty_timestamp, drains=status != "UP")

    async def remove_override(
        self, call: CallContext, subject: Subject, status: Status | None, last_dirty_timestamp: int | None
    ) -> int:
        """Remove the override, if there is one. The instance then has ``status``, or the one that it reported."""

        def restored(_: Instance, fields: EurekaFields) -> tuple[Status, EurekaFields] | None:
            if fields.override is None:
                return None
            return status or fields.reported_status, replace(fields, override=None)

        request = ("remove-override", status, last_dirty_timestamp)
        return await self._set_status(call, subject, request, restored, last_dirty_timestamp, drains=False)

    async def add_metadata(self, call: CallContext, subject: Subject, added: Mapping[str, str]) -> int:
        """Add or replace entries in the metadata of an instance."""

        def plan(key: InstanceKey, found: Record | None) -> list[Command]:
            record = _required(key, found)
            sent = self._as_sent(record)
            instance = sent.replace(metadata={**(sent.metadata or {}), **added})
            fields = stored_fields(record)
            if fields is None:
                return [self._registration.update_step(call, record, instance, record.foreign)]
            return [self._register_again(call, record, fields, instance)]

        return await self._write(call, subject, ("metadata", added), plan)

    async def _set_status(
        self,
        call: CallContext,
        subject: Subject,
        request: tuple[object, ...],
        change: Callable[[Instance, EurekaFields], tuple[Status, EurekaFields] | None],
        last_dirty_timestamp: int | None,
        *,
        drains: bool,
    ) -> int:
        """Store the status and the fields that ``change`` returns. If it returns None, only renew the lease."""

        def plan(key: InstanceKey, found: Record | None) -> list[Command]:
            record = _required(key, found)
            fields = stored_fields(record)
            if fields is None:
                return [self._pull_out(call, key, begin=drains)]
            steps: list[Command] = []
            if (changed := change(record.instance, fields)) is None:
                steps.append(Renew(keys=(key,)))
            else:
                status, fields = changed
                if last_dirty_timestamp is not None and last_dirty_timestamp > fields.last_dirty_timestamp:
                    fields = replace(fields, last_dirty_timestamp=last_dirty_timestamp, dated_by_server=False)
                instance = self._as_sent(record).replace(status=canonical(status))
                steps.append(self._update(call, record, instance, replace(fields, status_modified=True)))
            if not drains and self._has_pull_out(record):  # an override that version 0.2.0 stored
                steps.append(self._pull_out(call, key, begin=False))
            return steps

        # Set the audit subject now, because a failure of the read barrier is audited too.
        self._name_subject(call, subject)
        # Catch up first: a pull-out does not change the instance's revision, so the write's precondition would not
        # detect a stale read of it.
        await read_barrier(self._node, call.deadline)
        return await self._write(call, subject, request, plan)

    async def _write(
        self,
        call: CallContext,
        subject: Subject,
        request: tuple[object, ...],
        plan: Callable[[InstanceKey, Record | None], list[Command]],
    ) -> int:
        """Commit the steps that ``plan`` computes from the stored instance, provided that it is still the same.

        ``request`` tells a retry from another request with the same request id.
        """
        self._authorize(call, subject)
        self._validator.require_writable(subject.app, subject.instance_id)
        names = canonical(subject.app), canonical(subject.instance_id)
        request_key = idempotency_key(call.request_id, (PROTOCOL, *names, subject.expected_revision, *request))

        async def attempt() -> int:
            if (revision := earlier_result(self._node, request_key)) is not None:
                return revision
            key, record = self._locate(subject)
            call.describe = lambda: {"instances": [f"{key.region_id}/{subject.app}/{subject.instance_id}"]}
            steps = plan(key, record)
            # Members may have different regions, so require that the instance is still absent in each of them.
            if record is None:
                conditions = [InstanceIs(each, 0) for each in self._registration.possible_keys(*names)]
            else:
                conditions = [InstanceIs(key, record.revision)]
            transaction = optimistic(steps, conditions)
            if record is not None and self._is_exempt_from_shares(record, transaction):
                transaction = replace(transaction, enforce_quota=False)
            outcome = await commit(self._node, call, transaction, Transacted, request_key)
            if any(isinstance(step, Manage) for step in steps):
                return await wait_for_sweep(self._node, call.deadline)
            return outcome.revision

        return await update(self._node, call, attempt)

    def _is_exempt_from_shares(self, record: Record, transaction: Transaction) -> bool:
        """Whether a write only reports a status that the instance does not take on, such as ``OUT_OF_SERVICE``.

        The state machine lets a new status pass a full share, but it cannot see one that only Eureka's own fields have.
        Those fields are short and fixed in number, so repeating such writes adds no further bytes.
        """
        registry, stored = self._node.registry, foreign_fields(record)
        if registry.accounts is None or stored is None:
            return False
        match transaction.steps:
            case (RegisterChecked(items=(item,)),) if item.instance == self._as_sent(record):
                fields = foreign_fields(replace(record, foreign=item.foreign))
                if fields is None or _without_status(fields) != _without_status(stored):
                    return False
                # The quotas of the cluster still apply. They are checked before the shares.
                return isinstance(registry.refusal(transaction), FullShare | None)
        return False

    def _name_subject(self, call: CallContext, subject: Subject) -> None:
        call.describe = lambda: {"instances": [f"{self._registration.region_id}/{subject.app}/{subject.instance_id}"]}

    def _authorize(self, call: CallContext, subject: Subject) -> None:
        self._name_subject(call, subject)
        if denial := self._authorizer.service_denial(call.principal, subject.app):
            raise PermissionDenied(denial)

    def _locate(self, subject: Subject) -> tuple[InstanceKey, Record | None]:
        """The key and the record of an instance. Raises ``PreconditionFailed`` if ``expected_revision`` differs."""
        key, record = self._registration.locate(subject.app, subject.instance_id)
        if subject.expected_revision not in (None, 0 if record is None else record.revision):
            found = "does not exist" if record is None else f"has revision {record.revision}"
            raise PreconditionFailed(f"condition failed: the instance {found}")
        return key, record

    def _as_sent(self, record: Record) -> Instance:
        """The instance without the changes that an election of a primary has made to its metadata."""
        return self._node.registry.primaries.as_registered(record)

    def _register_again(self, call: CallContext, record: Record, fields: EurekaFields, instance: Instance) -> Command:
        up_since = self._up_since(fields, status_of(instance))
        fields = replace(fields, status_modified=False, service_up_timestamp=up_since)
        return self._update(call, record, instance, fields)

    def _update(self, call: CallContext, record: Record, instance: Instance, fields: EurekaFields) -> Command:
        instance, foreign = self._storable(instance, fields, replaces_entry=record.foreign is None)
        if instance.zone_id != record.instance.zone_id:
            failure = self._validator.check(InstanceSpec(**asdict(instance)), POLICY, call.principal)
            if failure is not None:
                raise PermissionDenied(failure.message)
        return self._registration.update_step(call, record, instance, foreign)

    def _storable(
        self, instance: Instance, fields: EurekaFields, *, replaces_entry: bool = False
    ) -> tuple[Instance, ForeignRegistration]:
        """The instance and the Eureka-specific data to store.

        ``replaces_entry``: ``fields`` came from the legacy metadata entry ``EUREKA_FIELDS``, which is then dropped.
        """
        metadata = dict(instance.metadata or {})
        if replaces_entry:
            metadata.pop(EUREKA_FIELDS, None)
        return with_common_fields(instance.replace(metadata=metadata), fields), fields.to_foreign()

    def _up_since(self, fields: EurekaFields | None, status: Status) -> int:
        return (fields and fields.service_up_timestamp) or (self._clock.now_ms() if status == "UP" else 0)

    def _has_pull_out(self, record: Record) -> bool:
        row = self._node.registry.traffic.operations.get(_target_of(record.key))
        return row is not None and any(operation.name == PULL_OUT for operation in row.operations)

    def _pull_out(self, call: CallContext, key: InstanceKey, *, begin: bool) -> Manage:
        """The step that begins or ends the pull-out ``PULL_OUT`` of an instance. Its other pull-outs stay."""
        if denial := self._authorizer.permission_denial(call.principal, "operate", "change a pull-out", key.service_id):
            raise PermissionDenied(denial)
        edit = Begin(_target_of(key), PULL_OUT) if begin else End(_target_of(key), PULL_OUT)
        return Manage((edit,), self._traffic.author(call))


def _required(key: InstanceKey, record: Record | None) -> Record:
    if record is None:
        raise not_registered(key.service_id, key.instance_id)
    return record


def _status_on_registration(reported: Status, override: Status | None, former: Status | None) -> Status:
    """The status after a registration, by Eureka's rules.

    A reported problem always applies. Only an override switches an instance between ``UP`` and ``OUT_OF_SERVICE``.
    """
    if reported not in ("UP", "OUT_OF_SERVICE"):
        return reported
    if override is not None:
        return override
    return former if former in ("UP", "OUT_OF_SERVICE") else reported


def _without_status(fields: EurekaFields) -> EurekaFields:
    """``fields`` without all that a report of a status changes."""
    return replace(
        fields,
        reported_status="UP",
        override=None,
        status_modified=False,
        service_up_timestamp=0,
        last_dirty_timestamp=0,
        dated_by_server=False,
    )


def _supersedes(stored: EurekaFields, sent: EurekaFields) -> bool:
    """Whether ``stored`` is newer than ``sent``.

    False if servers assigned both timestamps, because they may come from the clocks of different members.
    """
    if stored.dated_by_server and sent.dated_by_server:
        return False
    return stored.last_dirty_timestamp > sent.last_dirty_timestamp


def _is_renewable(record: Record, last_dirty_timestamp: int | None) -> bool:
    return record.source == "own" and not _is_outdated(record, last_dirty_timestamp)


def _is_outdated(record: Record, last_dirty_timestamp: int | None) -> bool:
    """Whether the client must register again: the stored status is ``UNKNOWN``, or the client's data is newer."""
    fields = stored_fields(record)
    if fields is None:
        return False
    if status_of(record.instance) == "UNKNOWN" and foreign_fields(record) is not None:
        return True
    return last_dirty_timestamp is not None and last_dirty_timestamp > fields.last_dirty_timestamp


def _target_of(key: InstanceKey) -> Target:
    return Target("instance", key.region_id, key.service_id, name=key.instance_id)
