"""Sessions, locks, primaries and keys as clients see them. The docstrings appear in the OpenAPI document.

A *tenure* is one period of holding a lock. A *version* is a retained earlier value of a key.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.event_filters import ActorInfo
from artemis.coordination.model import ClaimState, EventType, LockClaim, RevocationReason, elected_service
from artemis.keys.model import KeyEntry
from artemis.keys.reversals import Obstacle
from artemis.keys.version_table import Withheld

_INT64 = {"format": "int64"}
Revision = Annotated[int, Meta(extra_json_schema=_INT64)]
Time = Annotated[int, Meta(description="Milliseconds since 1970-01-01 UTC.", extra_json_schema=_INT64)]
FencingToken = Annotated[
    int, Meta(description="The fencing token. It grows with every grant.", extra_json_schema=_INT64)
]


class ClaimInfo(Struct, gc=False):
    """A session's claim on a lock: it either holds the lock or waits in its queue."""

    lock: str
    session: str
    session_name: str
    attempt: Revision
    state: ClaimState
    token: FencingToken | None
    position: Annotated[int, Meta(description="Position in the queue, from 1.")] | None
    since_at: Time
    reason: RevocationReason | None
    service_id: str | None
    instance_id: str | None
    value: bytes | None
    hold_left_ms: Annotated[int, Meta(description="If the lock is on hold: for how much longer.")] | UnsetType = UNSET

    @classmethod
    def of(cls, claim: LockClaim, session_name: str, position: int | None = None, *, value: bool = True) -> ClaimInfo:
        return cls(
            lock=claim.lock,
            session=claim.session_id,
            session_name=session_name,
            attempt=claim.attempt,
            state=claim.state,
            token=claim.token or None,
            position=position,
            since_at=claim.since_at_ms,
            reason=claim.revoked,
            service_id=None if claim.instance is None else claim.instance.service_id,
            instance_id=None if claim.instance is None else claim.instance.instance_id,
            value=claim.value if value else None,
        )


def is_lock_readable(scope: ServiceScope | None, lock: str) -> bool:
    """False for the lock that elects the primary of a service outside ``scope``."""
    service_id = None if scope is None else elected_service(lock)
    return service_id is None or may_read(scope, service_id)


def readable_claims(scope: ServiceScope | None, claims: list[ClaimInfo]) -> list[ClaimInfo]:
    """Hide the services outside ``scope``: drop claims on their election locks, and clear their ids in other claims.

    Such other claims exist because instances of different services may compete for one lock.
    """
    if scope is None:
        return claims
    return [
        claim if scope.covers(claim.service_id) else replace(claim, service_id=None, instance_id=None)
        for claim in claims
        if is_lock_readable(scope, claim.lock)
    ]


class SessionInfo(Struct):
    """A session. Its claims are shown without `value` and `position`."""

    id: str
    name: str
    ttl_ms: int
    creator: Annotated[str, Meta(description="Id of the token that created it.")] | None
    created_at: Time
    revision: Annotated[Revision, Meta(description="The last change of the session or of its claims.")]
    claims: list[ClaimInfo]


class LockInfo(Struct):
    """A lock that has holders or waiters."""

    name: str
    limit: int
    holders: list[ClaimInfo]
    waiters: list[ClaimInfo]
    waiter_count: int


# A separate class for the OpenAPI document: the lock and key routes send null for a missing field, while other routes
# that use ``ActorInfo`` omit it.
class EventActor(ActorInfo, frozen=True):
    """Who changed a lock or a key, as the node has verified it."""


class LockEvent(Struct, gc=False):
    """An event in the history of a lock, such as a grant, revocation or release."""

    revision: Revision
    at: Time
    lock: str
    type: EventType
    session: str
    session_name: str
    token: FencingToken
    reason: RevocationReason | None
    address: str | None
    actor: EventActor | UnsetType = UNSET


class PrimaryInfo(Struct):
    """The election of a service. `instance_id` is null while it has no primary."""

    service_id: str
    kind: Literal["lock", "cluster"]
    instance_id: str | None
    token: FencingToken | None
    since_at: Time | None
    candidates: Annotated[list[str], Meta(description="The first instances that could take over, in order.")]


class KeyInfo(Struct, gc=False):
    """A key and its value."""

    key: str
    value: bytes | None
    size: Annotated[int, Meta(description="Bytes of the value.")]
    flags: Annotated[int, Meta(description="An unsigned 64-bit number that only clients interpret.")]
    create_revision: Revision
    revision: Revision
    session: Annotated[str, Meta(description="The session that owns the key, or holds it as a Consul lock.")] | None
    deleted_with_session: Annotated[
        bool | UnsetType,
        Meta(description="For a current key with a session. False if the key stays when that session ends."),
    ] = UNSET
    lock_index: Annotated[
        int | UnsetType, Meta(description="For a current key that is held as a Consul lock: its `LockIndex`.")
    ] = UNSET
    session_name: Annotated[
        str | UnsetType, Meta(description="For a current key with a session that the caller may use.")
    ] = UNSET

    @classmethod
    def of(cls, entry: KeyEntry, *, value: bool = True) -> KeyInfo:
        shown = entry.value if value else None
        return cls(
            entry.key, shown, len(entry.value), entry.flags, entry.create_revision, entry.revision, entry.session_id
        )


class KeyChange(Struct, gc=False):
    """A write of one key. `entry` is null for a deletion."""

    type: Literal["put", "delete"]
    key: str
    revision: Revision
    entry: KeyInfo | None


ReplacedState = Annotated[
    Literal["retained", "absent", "dropped", Withheld],
    Meta(description="The previous value is `retained`, or was `absent`. Anything else says why it cannot be read."),
]


class KeyEvent(Struct, gc=False):
    """A write of one key, without its value."""

    revision: Revision
    at: Time
    type: Literal["put", "delete"]
    key: str
    size: int | None
    address: str | None
    replaced: ReplacedState
    actor: EventActor | UnsetType = UNSET


class VersionsSince(Struct, gc=False):
    """No write after this revision has had its version dropped. Both fields are 0 if none was ever dropped."""

    revision: Revision
    at: Time


class UndoStep(Struct, gc=False):
    """What an undo or restore does to one key. `reason` says why it is skipped."""

    key: str
    action: Literal["restore", "delete", "skip"]
    reason: Obstacle | None


class KeyWriter(Struct, gc=False):
    """Someone who has changed a key: an `actor` or, without a token, an `address`."""

    address: str | None
    actor: EventActor | UnsetType = UNSET


class RestoreStep(UndoStep, gc=False):
    """What a restore does to one key, and whose changes the key loses."""

    writers: Annotated[list[KeyWriter], Meta(description="Up to 5 of them, the latest first.")]
    writer_count: int


class RevertedWriter(Struct, gc=False):
    """Someone whose changes a restore reverts: an `actor` or, without a token, an `address`."""

    keys: Annotated[int, Meta(description="How many of the reverted keys it has changed since the target revision.")]
    key: Annotated[str, Meta(description="One of those keys.")]
    address: str | None
    actor: EventActor | UnsetType = UNSET


class KeptWrite(Struct, gc=False):
    """A change of one key that a restore keeps."""

    revision: Revision
    key: str
    address: str | None
    actor: EventActor | UnsetType = UNSET


class SameSecond(Struct):
    """Writes made at or before a restore's `at`, within the same second. The restore does not revert them."""

    revision_before: Annotated[Revision, Meta(description="A restore to this revision reverts them too.")]
    count: int
    writes: Annotated[list[KeptWrite], Meta(description="The first 20.")]


class PurgedValue(Struct, gc=False):
    """An earlier value that a purge erases."""

    key: str
    revision: Annotated[Revision, Meta(description="The revision that wrote the value.")]
    size: int
    readable: Annotated[
        bool, Meta(description="Whether it can be read as a version. If not, only a watch can replay it.")
    ]
