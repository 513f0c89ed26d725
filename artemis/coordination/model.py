"""Sessions, claims on locks, and the events that record their changes.

Names that end in ``at_ms`` are wall clock times, for display. All other times are on the lease clock.

A *claim* is a session's request for a lock, waiting or granted. A *tenure* is a granted claim.
"""

from __future__ import annotations

from typing import Annotated, Literal
from zlib import crc32

import msgspec
from msgspec import Meta

from artemis.access.actor import Actor
from artemis.access.attribution import actor_size
from artemis.model import InstanceKey
from artemis.teams.accounts import Amounts

WAITERS_MAX = 1_000
"""Maximum number of waiters per lock. Part of the log format, like ``SESSION_CLAIMS_MAX``."""
SESSION_CLAIMS_MAX = 1_000

PRIMARY_PREFIX = "primary/"
"""The holder of the lock with this prefix and a canonical service id is the primary of that service."""

RevocationReason = Literal["operator", "moved", "unavailable", "restored"]
"""``moved``: an operator chose another primary. ``unavailable``: the claim's instance stopped serving. ``restored``:
the claim comes from a backup."""

ClaimState = Literal["waiting", "held", "revoked"]

EventType = Literal[
    "opened", "closed", "queued", "left", "granted", "detached", "on-hold", "revoked", "released", "expired", "forced"
]
"""``opened`` and ``closed`` concern a session, ``queued`` and ``left`` a waiter. The last three end a tenure."""

_encoder = msgspec.msgpack.Encoder()


class CoordinationQuota(
    msgspec.Struct,
    frozen=True,
    kw_only=True,
    array_like=True,
    gc=False,
    forbid_unknown_fields=True,
    rename=lambda name: f"quota_{name}",
):
    """Limits of keys and sessions. They are replicated, and each field defines the node setting ``quota_<field>``."""

    keys: Annotated[int, Meta(ge=1, le=1_000_000), "Maximum number of keys."] = 200_000
    key_bytes: Annotated[int, Meta(ge=1, le=1 << 32), "Maximum total size of all keys and their values."] = 64 << 20
    sessions: Annotated[
        int, Meta(ge=1, le=1_000_000), "Maximum number of sessions, and also of holders and waiters of all locks."
    ] = 100_000

    def shared(self) -> Amounts:
        """The quotas that teams have shares of."""
        return {"keys": self.keys, "key_bytes": self.key_bytes}


class CheckTie(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A health check on which a session depends."""

    check_id: str
    node: str
    instance: InstanceKey | None = None
    """The service that has the check. None for a check of the node."""


class SessionTerms(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The extra settings of a session created through Consul's API.

    Such a session may end before its TTL, so it cannot hold the locks of Artemis's own API.
    """

    node: str
    """The session ends when this node is deregistered."""
    ties: tuple[CheckTie, ...] = ()
    """The session ends when one of these checks is critical or gone."""
    releases_keys: bool = True
    """Whether the keys that the session has locked are released when it ends. Otherwise they are deleted."""
    lock_delay_ns: int = 0
    ttl: str = ""
    """The TTL as the client sent it. Only for display, like the three lists of check ids below."""
    checks: tuple[str, ...] | None = None
    node_checks: tuple[str, ...] | None = None
    service_checks: tuple[str, ...] | None = None


class Session(msgspec.Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """A lease that belongs to no instance.

    Only ``deadline_ms`` is modified in place, so a snapshot copies the deadline and shares the rest of the object.
    """

    id: str
    name: str
    creator: str | None
    """Id of the token that opened the session."""
    created_at_ms: int
    lease_id: int
    ttl_ms: int
    """0 for a session without a TTL. Only Consul sessions, which have ``terms``, may lack one."""
    revision: int = 0
    """Revision of the last event of the session or of one of its claims."""
    finished_attempt: int = 0
    """The highest ``LockClaim.attempt`` that was released or has ended. New claims up to this number are refused."""
    retired: bool = False
    """Whether the session comes from a backup, or has put its lock on hold. If so, it cannot be renewed or used, but
    keeps its locks and keys until its deadline."""
    terms: SessionTerms | None = None
    deadline_ms: int = 0

    @property
    def has_deadline(self) -> bool:
        return self.ttl_ms > 0 or self.retired

    @property
    def is_unbounded(self) -> bool:
        """Whether the death of its client goes unnoticed, because it has neither a TTL nor a check."""
        return not self.has_deadline and not (self.terms is not None and self.terms.ties)

    def checksum(self) -> int:
        """Leaves out the deadline, so that a renewal need not update the digest."""
        return crc32(_encoder.encode(msgspec.structs.astuple(self)[:-1]))


class LockClaim(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A session's position in the queue of a lock, or its tenure."""

    lock: str
    session_id: str
    attempt: int
    """The client's number for this acquisition, or 0."""
    limit: int
    """Maximum number of holders. All claims of a lock agree on it."""
    value: bytes
    instance: InstanceKey | None
    """The claim is granted only while this instance serves, and revoked when it no longer does."""
    standby: bool
    """If set, the instance need not serve yet, only registered and not drained. Cleared once the claim holds the
    lock and its instance serves."""
    ticket: int
    """Waiters are served in the order of their tickets."""
    since_at_ms: int
    """When the claim was queued or granted."""
    token: int = 0
    """The fencing token: the revision of the grant. 0 while it waits."""
    revoked: RevocationReason | None = None
    ends_ms: int = 0
    """When a tenure ends that is on hold or revoked. For the latter, the session's deadline at the revocation."""

    @property
    def is_on_hold(self) -> bool:
        """Whether the holder has finished, and the cluster keeps the lock taken until ``ends_ms`` (``HoldLock``)."""
        return self.ends_ms > 0 and self.revoked is None

    @property
    def state(self) -> ClaimState:
        if self.revoked is not None:
            return "revoked"
        return "held" if self.token else "waiting"

    def checksum(self) -> int:
        return crc32(_encoder.encode(self))

    def __repr__(self) -> str:
        """Leaves out the value, which is confidential."""
        return f"Claim({self.lock!r}, {self.session_id!r}, {self.state}, token={self.token})"


class CoordinationEvent(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A change of a session or of one of its claims. It never contains a value."""

    revision: int
    at_ms: int
    type: EventType
    session_id: str
    session_name: str
    address: str | None
    """IP address of the client that caused the event."""
    lock: str = ""
    """Empty for ``opened`` and ``closed``."""
    token: int = 0
    reason: RevocationReason | None = None
    actor: Actor | None = None

    @property
    def size(self) -> int:
        """Bytes that the event counts towards the size limit of the event history."""
        return 128 + len(self.session_name) + len(self.lock) + actor_size(self.actor)


def primary_lock(service_id: str) -> str:
    """The name of the lock that elects the primary of a service (canonical id)."""
    return PRIMARY_PREFIX + service_id


def elected_service(lock: str) -> str | None:
    """The service whose primary a lock elects, or None for an ordinary lock."""
    return lock.removeprefix(PRIMARY_PREFIX) if lock.startswith(PRIMARY_PREFIX) else None
