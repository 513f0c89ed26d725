"""The items of a write and the rules that they must satisfy: placement, permission, required fields and TTL.

Each rule exists once. Where protocols have to differ, a ``WritePolicy`` says how.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal, NamedTuple, TypeVar

import msgspec
from msgspec import Meta, Struct

from artemis.api.common.checks.specs import CheckRules, CheckSpec
from artemis.api.common.endpoints import PORT_MAX
from artemis.api.common.errors import PermissionDenied, Rejected
from artemis.api.common.foreign.eureka import EUREKA_FIELDS
from artemis.api.common.foreign.java import JAVA_REGISTRY_METADATA, TTL_METADATA
from artemis.api.common.integers import INT32_MAX, INT32_MIN, INT64_MAX
from artemis.api.common.json_depth import decode_json
from artemis.api.common.text import is_blank, shown, whole_number
from artemis.api.config.settings import HttpSettings
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.placement import Placement
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.catalog.commands import Quota
from artemis.checks.commands import CheckedRegistration
from artemis.checks.definitions import INSTANCE_CHECKS_MAX, CheckDefinition
from artemis.errors import InvalidInput
from artemis.model import ForeignRegistration, Instance, canonical
from artemis.outcomes import Conflict

Expected = Annotated[int, Meta(ge=0, le=INT64_MAX)] | None
"""The revision or lease epoch on which a write is conditional. 0: the instance must not exist."""


class InstanceSpec(Struct, kw_only=True, forbid_unknown_fields=True, gc=False):
    """An instance as a client describes it, before validation."""

    service_id: str | None
    instance_id: str | None
    region_id: str | None = None
    zone_id: str | None = None
    group_id: str | None = None
    machine_name: str | None = None
    ip: str | None = None
    port: Annotated[int, Meta(ge=INT32_MIN, le=INT32_MAX)] = 0
    protocol: str | None = None
    url: str | None = None
    health_check_url: str | None = None
    status: str | None = None
    metadata: dict[str, str | None] | None = None
    lease_ttl_ms: Annotated[int, Meta(ge=-(2**63), le=INT64_MAX)] | None = None
    expected_revision: Expected = None
    expected_epoch: Expected = None
    permanent: bool | None = None
    checks: list[CheckSpec] | None = None

    def to_instance(self) -> Instance:
        """The instance to store. Missing ids become empty strings, which validation rejects."""
        return Instance(
            service_id=self.service_id or "",
            instance_id=self.instance_id or "",
            region_id=self.region_id,
            zone_id=self.zone_id,
            group_id=self.group_id,
            machine_name=self.machine_name,
            ip=self.ip,
            port=self.port,
            protocol=self.protocol,
            url=self.url,
            health_check_url=self.health_check_url,
            status=self.status,
            metadata=self.metadata,
        )


class InstanceRef(Struct, kw_only=True, forbid_unknown_fields=True, gc=False):
    """A reference to an instance, in the client's spelling. Zone and group are not part of the identity."""

    region_id: str
    service_id: str
    instance_id: str
    zone_id: str | None = None
    group_id: str | None = None
    expected_revision: Expected = None
    expected_epoch: Expected = None


class Extras(Struct, frozen=True):
    """What a protocol adds to a registration, beyond what the client of the HTTP API can send."""

    checks: Sequence[CheckDefinition] = ()
    foreign: ForeignRegistration | None = None
    keep_listed: bool = True
    """If the instance is already listed at the same address, its new checks start as ``passing``."""


WriteItem = InstanceSpec | InstanceRef
Item = TypeVar("Item", bound=WriteItem)
PlacementRule = Literal["region-and-zone", "region", "zone-if-given"]
FailureReason = Literal["forbidden", "invalid", "invalid-ttl", "invalid-check", "not-found", "condition-failed"]


class ItemFailure(NamedTuple):
    """An item that a write skipped, and why. The other items are still written."""

    item: WriteItem
    reason: FailureReason
    detail: str
    conflict: Conflict | None = None
    """The current revision and epoch, if a condition failed."""
    invalid_field: tuple[str, str] | None = None
    """For an invalid TTL or check: the field, relative to the instance, and the rule that it breaks."""

    @property
    def message(self) -> str:
        """``detail``, with the prefix that the Java server gives to the message about an invalid instance."""
        return f"Exception: {self.detail}" if self.reason == "invalid" else self.detail

    def error(self) -> PermissionDenied | Rejected:
        """The error for a write that fails as a whole with this item."""
        return PermissionDenied(self.message) if self.reason == "forbidden" else Rejected(self.message)


class WritePolicy(Struct, frozen=True, kw_only=True):
    """How the validation of one protocol differs from that of the others."""

    placement: PlacementRule = "region-and-zone"
    """Which parts of an item's location this node must serve."""
    require_url: bool = False
    check_port: bool = True
    """Reject ports that do not fit into 16 bits."""
    default_ttl: Literal["default_ttl_ms", "snake_ttl_ms"] = "default_ttl_ms"
    """The setting that holds the TTL of instances that request none."""
    clamp_ttl: bool = False
    """Move a TTL into the allowed range instead of rejecting the instance."""
    unchecked_permanent: Literal["operate", "register"] = "operate"
    """The permission needed to register a permanent instance without a check, which stays listed even if it dies."""
    ttl_field: str = "lease_ttl_ms"
    """The protocol's name for the TTL, for error messages."""


class WriteValidator:
    """Applies the rules for writes with the settings of one node."""

    def __init__(
        self, node: ReplicatedRegistry, settings: HttpSettings, placement: Placement, authorizer: Authorizer
    ) -> None:
        self._node = node
        self._settings = settings
        self._placement = placement
        self._authorizer = authorizer
        self.checks = CheckRules(settings)

    def partition(
        self, items: Sequence[Item], policy: WritePolicy, principal: Principal | None, *, renewal: bool = False
    ) -> tuple[list[Item], list[ItemFailure]]:
        """Split ``items`` into those that may be written and those that may not.

        ``renewal``: do not reject the read-only ids of imported regions. The renewal then reports them as not found.
        """
        accepted: list[Item] = []
        failures: list[ItemFailure] = []
        for item in items:
            failure = self.check(item, policy, principal, renewal=renewal, stores=False)
            if failure is None:
                accepted.append(item)
            else:
                failures.append(failure)
        return accepted, failures

    def check(
        self,
        item: WriteItem,
        policy: WritePolicy,
        principal: Principal | None,
        *,
        renewal: bool = False,
        stores: bool = True,
    ) -> ItemFailure | None:
        """The first rule that ``item`` breaks, in the order of ``java-http.md`` 4.2, or None.

        ``stores``: False for heartbeats and removals, whose metadata has no effect.
        """
        denial = self._misplaced(item, policy) if self._placement.is_restricted else None
        if denial is None and principal is not None:
            metadata = item.metadata if stores and isinstance(item, InstanceSpec) else None
            denial = self.denial(principal, item.service_id, metadata)
        if denial is None and not renewal and self._node.registry.reserved.regions:
            denial = self.reservation(item.service_id, item.instance_id)
        if denial is not None:
            return ItemFailure(item, "forbidden", denial)
        problem = _invalid_field(item, policy) if isinstance(item, InstanceSpec) else None
        return None if problem is None else ItemFailure(item, "invalid", problem)

    def denial(
        self, principal: Principal | None, service_id: str | None, metadata: Mapping[str, str | None] | None
    ) -> str | None:
        """Why ``principal`` may not write an instance, or None if it may.

        Eureka virtual addresses in the metadata are checked too. Otherwise a token for one service could attract the
        traffic of another.
        """
        denial = self._authorizer.service_denial(principal, service_id)
        text = metadata.get(EUREKA_FIELDS) if metadata else None
        if denial is None and text and self._authorizer.write_limit(principal, "register") is not None:
            self.require_size(len(text))
            return self.address_denial(principal, _virtual_addresses(text))
        return denial

    def address_denial(self, principal: Principal | None, addresses: str) -> str | None:
        """Why ``principal`` may not use one of these Eureka virtual addresses, which are separated by commas."""
        limit = self._authorizer.write_limit(principal, "register")
        if limit is None:
            return None
        # There may be thousands of names, so only the first that the token does not cover is reported and logged.
        for name in dict.fromkeys(canonical(addresses).split(",")):
            if name and not limit.covers(name):
                return self._authorizer.service_denial(principal, name)
        return None

    @property
    def instance_bytes_max(self) -> int:
        """The size limit of one instance. It also applies to the instance's Eureka or Consul data."""
        return self._node.registry.quota.instance_bytes

    def require_size(self, characters: int) -> None:
        """Raise ``InvalidInput`` for a text that no instance has room for, before any work is spent on it.

        The state machine enforces the exact quota. This check allows at least the default quota, because existing
        instances are exempt when the quota is lowered.
        """
        most = self.instance_bytes_max
        if characters > max(most, Quota().instance_bytes):
            raise InvalidInput("instance", f"must not exceed quota_instance_bytes = {most}")

    def reservation(self, *ids: str | None) -> str | None:
        """Why these service ids or instance ids cannot be written, or None if none belongs to an imported region."""
        for identifier in ids:
            if (region := self._node.registry.reserved.region_of(canonical(identifier))) is not None:
                return f"{shown(identifier)} is reserved: ids that end in @{region} are imported, and read-only"
        return None

    def require_writable(self, *ids: str | None) -> None:
        """Raise ``PermissionDenied`` if one of these service ids or instance ids belongs to an imported region."""
        if denial := self.reservation(*ids):
            raise PermissionDenied(denial)

    def ttl_ms(self, spec: InstanceSpec, policy: WritePolicy) -> int | ItemFailure:
        """The lease TTL of a registration.

        The first of these applies: the TTL of ``spec``, ``lease_ttl_ms`` in its metadata, the ``java_registry`` mark,
        the default of the policy.
        """
        if spec.lease_ttl_ms is not None:
            return self._bounded_ttl_ms(spec, policy, policy.ttl_field, spec.lease_ttl_ms)
        if spec.metadata and (text := spec.metadata.get(TTL_METADATA)) is not None:
            return self._bounded_ttl_ms(spec, policy, f"metadata.{TTL_METADATA}", text)
        if is_legacy(spec.metadata):
            return self._settings.java_registry_ttl_ms
        if policy.default_ttl == "snake_ttl_ms":
            return self._settings.snake_ttl_ms
        return self._settings.default_ttl_ms

    def _bounded_ttl_ms(
        self, spec: InstanceSpec, policy: WritePolicy, field: str, requested: int | str
    ) -> int | ItemFailure:
        """The TTL that ``field`` of ``spec`` requests, if it is in the allowed range or the policy moves it there."""
        ttl_ms = whole_number(requested.strip()) if isinstance(requested, str) else requested
        least = self._settings.ttl_ms_min
        most = self._settings.ttl_ms_max
        if ttl_ms is not None and (policy.clamp_ttl or least <= ttl_ms <= most):
            return min(max(ttl_ms, least), most)
        return _invalid_ttl(spec, field, f"must be {least} to {most} milliseconds, not {shown(requested)}")

    def checked_registration(
        self, spec: InstanceSpec, policy: WritePolicy, principal: Principal | None, extras: Extras
    ) -> CheckedRegistration | ItemFailure:
        """Validate the lease and the checks of a registration that has passed ``check``."""
        if not spec.permanent:
            ttl_ms = self.ttl_ms(spec, policy)
            if isinstance(ttl_ms, ItemFailure):
                return ttl_ms
        elif spec.lease_ttl_ms is None and (policy.clamp_ttl or (spec.metadata or {}).get(TTL_METADATA) is None):
            ttl_ms = 0  # in a protocol with its own TTL, the metadata entry is ordinary data
        else:
            field = f"metadata.{TTL_METADATA}" if spec.lease_ttl_ms is None else policy.ttl_field
            return _invalid_ttl(spec, field, "cannot be combined with permanent")
        if (count := len(spec.checks or ())) > INSTANCE_CHECKS_MAX:  # before any is converted: there may be very many
            return _invalid_check(spec, "checks", f"an instance may have {INSTANCE_CHECKS_MAX} checks, not {count}")
        instance = spec.to_instance()
        definitions = [*(check.to_definition() for check in spec.checks or ()), *extras.checks]
        try:
            checks = self.checks.validated(definitions, instance, clamp_ttl=policy.clamp_ttl)
        except InvalidInput as exc:
            return _invalid_check(spec, exc.field, exc.rule)
        if spec.permanent and not checks and (denial := self.unchecked_denial(principal, instance, policy)):
            return ItemFailure(spec, "forbidden", denial)
        return CheckedRegistration(instance, ttl_ms, checks, extras.foreign, extras.keep_listed)

    def unchecked_denial(self, principal: Principal | None, instance: Instance, policy: WritePolicy) -> str | None:
        """Why ``principal`` may not leave a permanent instance without a check, or None if it may."""
        if policy.unchecked_permanent == "register":
            return None
        action = "have a permanent instance without a check"
        return self._authorizer.permission_denial(principal, "operate", action, instance.service_id)

    def _misplaced(self, item: WriteItem, policy: WritePolicy) -> str | None:
        placement = self._placement
        if policy.placement == "zone-if-given":
            return placement.zone_mismatch(item.zone_id) if item.zone_id else None
        if policy.placement == "region":
            return placement.region_mismatch(item.region_id)
        return placement.region_mismatch(item.region_id) or placement.zone_mismatch(item.zone_id)


def _invalid_ttl(spec: InstanceSpec, field: str, rule: str) -> ItemFailure:
    return ItemFailure(spec, "invalid-ttl", f"instance.{field}: {rule}", invalid_field=(field, rule))


def _invalid_check(spec: InstanceSpec, field: str, rule: str) -> ItemFailure:
    return ItemFailure(spec, "invalid-check", f"{field}: {rule}", invalid_field=(field, rule))


def _invalid_field(spec: InstanceSpec, policy: WritePolicy) -> str | None:
    """The error message for the first invalid field, worded as in the Java server, or None.

    ``is_blank`` is inlined because this runs for every heartbeat.
    """
    if not spec.service_id or spec.service_id.isspace():
        return "instance.serviceId is blank"
    if not spec.instance_id or spec.instance_id.isspace():
        return "instance.instanceId is blank"
    if policy.check_port and not 0 <= spec.port <= PORT_MAX:
        return f"instance.port must be 0 to {PORT_MAX}, not {spec.port}"
    if policy.require_url and (not spec.url or spec.url.isspace()):
        return "instance.url is blank"
    return None


def is_legacy(metadata: Mapping[str, str | None] | None) -> bool:
    """Whether an instance has the ``java_registry`` mark (``java-http.md`` 5.2)."""
    return metadata is not None and not is_blank(metadata.get(JAVA_REGISTRY_METADATA))


class _VirtualAddresses(Struct, frozen=True, rename="camel"):
    vip_address: str | None = None
    secure_vip_address: str | None = None


def _virtual_addresses(entry: str) -> str:
    """The Eureka virtual addresses in the metadata entry ``EUREKA_FIELDS``, which any protocol can write."""
    try:
        found = decode_json(lambda text: msgspec.json.decode(text, type=_VirtualAddresses), entry.encode())
    except msgspec.DecodeError:  # Eureka lookups ignore such an entry too
        return ""
    return f"{found.vip_address or ''},{found.secure_vip_address or ''}"
