"""Commands that register, renew and unregister instances, and the quota that limits them."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from artemis import formats
from artemis.model import Instance, InstanceKey
from artemis.part import Command, Precondition
from artemis.teams.accounts import Amounts


class Registration(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """An instance to register, and the TTL of its lease."""

    instance: Instance
    ttl_ms: int


class Condition(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The revision and epoch that an instance must have, or the command skips it. Other instances are not affected.

    0 means that the instance must not exist. None is not compared. ``position`` is the index of the instance or key in
    the command. If two conditions have the same position, the last one counts.
    """

    position: int
    revision: int | None = None
    epoch: int | None = None
    """The lease id of the instance's record."""


class InstanceIs(Precondition, frozen=True, tag=1):
    """A transaction condition on an instance registered in this cluster. The fields mean the same as in ``Condition``.

    Transactions use this class because their steps must not carry a ``Condition``.
    """

    key: InstanceKey
    revision: int | None = None
    epoch: int | None = None


class IsNotPermanent(Precondition, frozen=True, tag=220):
    """The instance with this key has a lease, or does not exist."""

    since_format = formats.GUARDED_REGISTRATIONS
    key: InstanceKey


class HasNoOtherAddress(Precondition, frozen=True, tag=221):
    """The instance with this key has exactly these ``addresses`` (``machines.addresses_of``), or does not exist."""

    since_format = formats.GUARDED_REGISTRATIONS
    key: InstanceKey
    addresses: tuple[str, ...]


class Register(Command, frozen=True, tag=1):
    """Register instances with new leases, atomically. An instance replaces the one with the same key."""

    items: tuple[Registration, ...]
    conditions: tuple[Condition, ...] = ()

    def work(self) -> int:
        return len(self.items)


class Renew(Command, frozen=True, tag=2):
    """Renew leases by lease id, which is cheaper, or by instance key. Conditions refer to the keys."""

    is_renewal = True
    lease_ids: tuple[int, ...] = ()
    keys: tuple[InstanceKey, ...] = ()
    conditions: tuple[Condition, ...] = ()

    def work(self) -> int:
        return len(self.lease_ids) + len(self.keys)


class RenewGroups(Command, frozen=True, tag=60):
    """Renew the leases of several heartbeats. A heartbeat with a lease that does not exist renews none of its leases.

    The proposer then retries that heartbeat by instance key, so each heartbeat takes effect in one command. The outcome
    is ``Renewed``. Unlike in ``Renew``, only the leases of instances are renewed: a session's lease would be reported
    as missing.
    """

    since_format = 7
    is_renewal = True
    lease_ids: tuple[int, ...]
    sizes: tuple[int, ...]
    """How many of ``lease_ids`` belong to each heartbeat, in order."""


class Unregister(Command, frozen=True, tag=3):
    """Remove instances and their leases."""

    keys: tuple[InstanceKey, ...]
    conditions: tuple[Condition, ...] = ()

    def work(self) -> int:
        return len(self.keys)


class UnregisterCrashed(Unregister, frozen=True, tag=210):
    """Remove instances whose program has crashed. Their cause is still ``unregistered``."""

    since_format = formats.CRASHES
    crash: str = ""
    """The exit status, such as ``3``, or the name of the signal. The proposer has validated it."""


class Quota(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    array_like=True,
    gc=False,
    forbid_unknown_fields=True,
    rename=lambda name: f"quota_{name}",
):
    """Limits of the registry. Replicated, because all nodes must refuse the same registrations.

    Sizes are those of encoded instances; in memory, each instance takes about 0.4 kB more. Each field also defines the
    node setting ``quota_<field>``, with the annotation as its help text.
    """

    instances: Annotated[
        int,
        Meta(ge=1, le=10_000_000),
        "Maximum number of instances. Once a quota is reached, new instances are refused; renewals and removals "
        "continue. Quotas are cluster-wide settings.",
    ] = 500_000
    bytes: Annotated[int, Meta(ge=1, le=1 << 40), "Maximum total size of all instances."] = 256 * 1024 * 1024
    instance_bytes: Annotated[
        int,
        Meta(ge=1, le=1 << 24),
        "Maximum size of one instance. The original Consul or Eureka registration has a limit of the same size.",
    ] = 64 * 1024

    def shared(self) -> Amounts:
        """The quotas that teams have shares of."""
        return {"instances": self.instances, "bytes": self.bytes, "nodes": self.instances}


class SetQuota(Command, frozen=True, tag=6):
    """Store the quota. Instances that are already registered stay, even above it."""

    since_format = 3
    quota: Quota
