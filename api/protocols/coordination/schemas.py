"""Bodies, queries and responses. The docstrings and descriptions appear in the OpenAPI document."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.api.common.coordination import limits
from artemis.api.common.integers import INT64_MAX
from artemis.api.common.keys.undoable import Undoable
from artemis.api.service.coordination.views import (
    ClaimInfo,
    FencingToken,
    KeyChange,
    KeyEvent,
    KeyInfo,
    LockEvent,
    LockInfo,
    PrimaryInfo,
    PurgedValue,
    RestoreStep,
    RevertedWriter,
    Revision,
    SameSecond,
    SessionInfo,
    Time,
    UndoStep,
    VersionsSince,
)
from artemis.api.service.teams.key_quotas import KeyRoom, TeamKeyRoom

Count = Annotated[int, Meta(ge=0, le=INT64_MAX, extra_json_schema={"format": "int64"})]
Positive = Annotated[int, Meta(ge=1, le=INT64_MAX, extra_json_schema={"format": "int64"})]
SessionId = Annotated[str, Meta(min_length=1, max_length=64, description="The id of a session.")]
Attempt = Annotated[
    Count,
    Meta(
        description="Identifies an acquisition. Increment it for each one in a session, and reuse it for retries "
        "and the release. After a release, a delayed acquire with this or a lower number is refused. 0 "
        "disables this check."
    ),
]
WaitMs = Annotated[Count, Meta(description="How long to wait, in milliseconds; at most `watch_wait_ms_max`.")]
PageLimit = Annotated[int, Meta(ge=1, le=limits.PAGE_ROWS_MAX, description="Maximum number of results.")]
After = Annotated[str, Meta(description="Continue after this name, from the previous page.")]
Until = Annotated[Count, Meta(description="Only events up to this time, in milliseconds since 1970-01-01 UTC.")]
ActorName = Annotated[str, Meta(description="Only changes by this token, or by this subject of a JWT.")]
Before = Annotated[str, Meta(description="The `older` value of the previous page.")]
Older = Annotated[str, Meta(description="The `before` of the next page. Absent on the last page.")]
CompleteAfter = Annotated[Revision, Meta(description="The history has every event after this revision.")]
Prefix = Annotated[str, Meta(description="Only names that start with this text.")]
Partial = Annotated[bool, Meta(description="If the token covers only parts of `prefix`, list those.")]
Exact = Annotated[str, Meta(description="Only this name. Cannot be combined with `prefix`.")]
SinceText = Annotated[str, Meta(description="The last revision that was seen, or `now`.")]
ExpectedRevision = Annotated[Count, Meta(description="Write only if the key has this revision. 0: if it is absent.")]
ForceDeletion = Annotated[
    bool, Meta(description="Delete a prefix although it is empty, or although the write is too large to undo.")
]
ForcePurge = Annotated[
    bool, Meta(description="Accept the empty prefix, and a key or prefix under which nothing is retained.")
]
Flags = Annotated[int, Meta(ge=0, description="An unsigned 64-bit number that only clients interpret.")]


class Request(Struct, frozen=True, forbid_unknown_fields=True):
    """Base of bodies and queries. A misspelled field is an error, because ignoring one could break a guarantee."""


# Sessions


class NewSession(Request, frozen=True):
    name: Annotated[str, Meta(description="Shown to operators, such as the host and program.")] = ""
    ttl_ms: Positive = limits.SESSION_TTL_MS


class SessionName(Request, frozen=True):
    id: SessionId


class SessionWatchQuery(Request, frozen=True):
    id: SessionId
    since: SinceText
    wait_ms: WaitMs | None = None


class SessionsQuery(Request, frozen=True):
    after: After = ""
    limit: PageLimit = limits.PAGE_ROWS_MAX


class SessionResponse(Struct):
    revision: Revision
    session: SessionInfo


class SessionsResponse(Struct):
    revision: Revision
    sessions: list[SessionInfo]
    more: bool


class ExistedResponse(Struct):
    revision: Revision
    existed: bool


# Locks


class ClaimInstance(Request, frozen=True):
    """The lock is granted only while this instance serves, and revoked when it stops serving."""

    service_id: str
    instance_id: str
    region_id: str | None = None


class AcquireLock(Request, frozen=True):
    name: str
    session: SessionId
    attempt: Attempt = 0
    limit: Annotated[Positive, Meta(description="Maximum number of holders. All claims must agree on it.")] = 1
    value: bytes = b""
    queue: Annotated[bool, Meta(description="If false, nothing is stored unless the lock is free.")] = True
    wait_ms: WaitMs = 0
    instance: ClaimInstance | None = None
    standby: Annotated[
        bool, Meta(description="`instance` need not serve before the grant. It must be registered and not pulled out.")
    ] = False


class ReleaseLock(Request, frozen=True):
    name: str
    session: SessionId
    attempt: Attempt = 0


class DetachLock(Request, frozen=True):
    name: str
    session: SessionId
    attempt: Attempt = 0


class PutLockOnHold(Request, frozen=True):
    name: str
    session: SessionId
    hold_ms: Annotated[Positive, Meta(description="How long the lock stays taken, from now. At most 31 days.")]
    dry_run: Annotated[bool, Meta(description="Only check that the cluster would accept the request.")] = False


class RevokeLock(Request, frozen=True):
    name: str
    token: Annotated[Positive, Meta(description="Only the holder with this fencing token.")] | None = None
    force: Annotated[
        bool,
        Meta(
            description="Take the lock from its holder now. The holder may still be working when its successor starts."
        ),
    ] = False


class LocksQuery(Request, frozen=True):
    prefix: Prefix | None = None
    name: Exact | None = None
    after: After = ""
    limit: PageLimit = limits.PAGE_ROWS_MAX


class LockHistoryQuery(Request, frozen=True):
    prefix: Prefix | None = None
    name: Exact | None = None
    limit: PageLimit = 100
    until: Until | None = None
    actor: ActorName = ""
    before: Before = ""


class ClaimResponse(Struct):
    revision: Revision
    claim: ClaimInfo | None


class ReleasedResponse(Struct):
    revision: Revision
    released: bool


class DetachedResponse(Struct):
    revision: Revision
    detached: Annotated[bool, Meta(description="False if the session does not hold the lock, or it is revoked.")]


class OnHoldResponse(Struct):
    revision: Revision
    on_hold: Annotated[bool, Meta(description="False if the lock was lost or revoked, and in a dry run.")]


class RevokedResponse(Struct):
    revision: Revision
    revoked: list[FencingToken]
    ended: (
        Annotated[bool, Meta(description="Without `force`: they have already ended, as a hold does.")] | UnsetType
    ) = UNSET


class LocksResponse(Struct):
    revision: Revision
    locks: list[LockInfo]
    more: bool


class LockHistoryResponse(Struct):
    revision: Revision
    events: list[LockEvent]
    complete_after: CompleteAfter
    older: Older | UnsetType = UNSET


# Primaries


class ElectionName(Request, frozen=True):
    service_id: str


class PrimaryMove(Request, frozen=True):
    service_id: str
    to: Annotated[str, Meta(description="The id of the new primary. If absent, the next candidate.")] | None = None


class PrimariesQuery(Request, frozen=True):
    service_id: Annotated[str, Meta(description="Only this service.")] | None = None
    after: After = ""
    limit: PageLimit = limits.PAGE_ROWS_MAX


class PrimaryResponse(Struct):
    revision: Revision
    primary: PrimaryInfo | None


class PrimariesResponse(Struct):
    revision: Revision
    primaries: list[PrimaryInfo]
    more: bool


# Keys


class KeyPut(Request, frozen=True):
    key: str
    value: bytes
    flags: Flags = 0
    session: SessionId | None = None
    expected_revision: ExpectedRevision | None = None


class KeyDelete(Request, frozen=True):
    """Either `key` or `prefix`."""

    key: str | None = None
    prefix: str | None = None
    expected_revision: ExpectedRevision | None = None
    force: ForceDeletion = False


class TransactionCondition(Request, frozen=True):
    """Either `key` with the `revision` that it must have (0: absent), or `lock` with a `token` that must hold it."""

    key: str | None = None
    revision: Count | None = None
    lock: str | None = None
    token: Count | None = None


class TransactionOperation(Request, frozen=True):
    """`put` takes `key`, `value`, and optionally `flags` and `session`. `delete` takes `key` or `prefix`."""

    op: Literal["put", "delete"]
    key: str | None = None
    prefix: str | None = None
    value: bytes | None = None
    flags: Flags | None = None
    session: SessionId | None = None


class KeyTransaction(Request, frozen=True):
    operations: list[TransactionOperation]
    conditions: list[TransactionCondition] = []
    force: ForceDeletion = False


class KeyQuery(Request, frozen=True):
    key: Annotated[str, Meta(description="The key.")]


class KeyQuotaQuery(Request, frozen=True):
    after: After = ""


class KeysQuery(Request, frozen=True):
    prefix: Prefix = ""
    after: After = ""
    limit: PageLimit = limits.PAGE_ROWS_MAX
    values: Annotated[bool, Meta(description="If false, `value` is null.")] = True
    separator: Annotated[
        str,
        Meta(
            description="Group keys that contain this text after `prefix`, like directories, and list the groups in "
            "`prefixes`."
        ),
    ] = ""
    partial: Partial = False
    locked: Annotated[bool, Meta(description="Only the keys that a session holds as Consul locks.")] = False
    session: Annotated[str, Meta(description="Only the keys that this session owns or holds.")] = ""


class KeyWatchQuery(Request, frozen=True):
    since: SinceText
    prefix: Prefix | None = None
    key: Exact | None = None
    wait_ms: WaitMs | None = None


class KeyHistoryQuery(Request, frozen=True):
    prefix: Prefix | None = None
    key: Exact | None = None
    limit: PageLimit = 100
    until: Until | None = None
    actor: ActorName = ""
    before: Before = ""
    partial: Partial = False


class KeyVersionQuery(Request, frozen=True):
    key: Annotated[str, Meta(description="The key.")]
    revision: Annotated[Positive, Meta(description="Any past revision of the cluster.")]


class KeyDeletionQuery(Request, frozen=True):
    prefix: Prefix | None = None
    key: Exact | None = None
    expected_revision: ExpectedRevision | None = None
    force: ForceDeletion = False


class KeyPurgeQuery(Request, frozen=True):
    prefix: Prefix | None = None
    key: Exact | None = None
    force: ForcePurge = False


class KeyUndo(Request, frozen=True):
    revision: Annotated[Positive, Meta(description="The revision of the write to revert.")]
    prefix: Prefix = ""
    partial: Annotated[bool, Meta(description="Skip the keys that cannot be reverted, instead of failing.")] = False


class KeyRestore(Request, frozen=True):
    """A prefix, and either `revision` or `at`."""

    prefix: Annotated[str, Meta(description="Restore the keys that start with this text.")]
    revision: Annotated[Count, Meta(description="Any past revision of the cluster.")] | None = None
    at: Annotated[Count, Meta(description="A past time, in milliseconds since 1970-01-01 UTC.")] | None = None
    unchanged_since: (
        Annotated[
            Count,
            Meta(description="The `revision` of a preview. Fail with HTTP 409 rather than revert a later change."),
        ]
        | None
    ) = None
    force: Annotated[bool, Meta(description="Accept the empty prefix, which restores all keys.")] = False


class KeyPurge(Request, frozen=True):
    """Either `key` or `prefix`."""

    key: str | None = None
    prefix: str | None = None
    force: ForcePurge = False


class FailedCondition(Struct):
    index: int
    revision: Annotated[
        Revision, Meta(description="The key's current revision. 0 if the key is absent, or for a lock condition.")
    ]


class KeyWriteResponse(Struct):
    revision: Annotated[Revision, Meta(description="The revision of all keys that the request wrote.")]
    succeeded: bool
    failed: Annotated[list[FailedCondition], Meta(description="The first condition that did not hold.")]
    deleted: int
    undoable: Undoable | UnsetType = UNSET


class KeyResponse(Struct):
    revision: Revision
    entry: KeyInfo | None


class KeysResponse(Struct):
    revision: Revision
    entries: list[KeyInfo]
    prefixes: list[str]
    more: bool
    next: Annotated[str, Meta(description="The `after` of the next page.")] | None
    limited_to: Annotated[list[str] | UnsetType, Meta(description="With `partial`: the parts that are listed.")] = UNSET


class KeyQuotaResponse(Struct):
    revision: Revision
    cluster: KeyRoom
    without_team: Annotated[KeyRoom, Meta(description="The quota share of the keys that no team owns.")] | None
    prefixes: list[TeamKeyRoom]
    next: Annotated[str, Meta(description="The `after` of the next page.")] | None


class KeyChangesResponse(Struct):
    revision: Annotated[Revision, Meta(description="The `since` of the next request.")]
    changes: list[KeyChange]


class KeyHistoryResponse(Struct):
    """`versions_since` is null if the cluster retains no versions."""

    revision: Revision
    events: list[KeyEvent]
    complete_after: CompleteAfter
    versions_since: VersionsSince | None
    older: Older | UnsetType = UNSET


class KeyDeletionPreview(Struct):
    revision: Revision
    deleted: int
    undoable: Undoable
    room_bytes: Annotated[
        int, Meta(description="How many bytes of replaced values the cluster can retain for the caller's next writes.")
    ]
    failed: Annotated[list[FailedCondition], Meta(description="Only if `expected_revision` fails.")] | UnsetType = UNSET


class KeyUndoResponse(Struct):
    revision: Revision
    restored: Annotated[int, Meta(description="Keys that get their earlier value back.")]
    deleted: Annotated[int, Meta(description="Keys that the undone revision had created.")]
    skipped: Annotated[int, Meta(description="Keys that cannot be reverted.")]


class KeyUndoPreview(KeyUndoResponse):
    steps: Annotated[list[UndoStep], Meta(description="Up to 1,000 of the keys, the skipped ones first.")]


class KeyRestoreResponse(Struct, kw_only=True):
    revision: Annotated[
        Revision, Meta(description="The revision of the restore. If no key changed, the current revision.")
    ]
    to_revision: Annotated[Revision, Meta(description="The revision to which the keys return.")]
    restored: Annotated[int, Meta(description="Keys that get their earlier value back.")]
    deleted: Annotated[int, Meta(description="Keys that did not exist at `to_revision`.")]
    skipped: Annotated[
        int, Meta(description="Keys that a session owns, or owned at `to_revision`. They stay as they are.")
    ]
    session_keys: Annotated[tuple[str, ...], Meta(description="The first 100 of the skipped keys.")]
    undoable: Undoable
    same_second: SameSecond | UnsetType = UNSET


class KeyRestorePreview(KeyRestoreResponse, kw_only=True):
    steps: Annotated[list[RestoreStep], Meta(description="Up to 1,000 of the keys, the skipped ones first.")]
    writers: Annotated[
        list[RevertedWriter],
        Meta(description="Up to 20 writers whose changes are reverted, those with the fewest keys first."),
    ]
    writer_count: int


class KeyPurgeResponse(Struct):
    revision: Revision
    purged: Annotated[int, Meta(description="Earlier values that were erased.")]
    exists: Annotated[bool, Meta(description="Whether a key has a current value, which stays.")]


class KeyPurgePreview(KeyPurgeResponse):
    values: Annotated[list[PurgedValue], Meta(description="Up to 1,000 of the earlier values.")]


FaultCode = Literal[
    "session-not-found", "stale-attempt", "quota", "conflict", "compacted", "not-retained", "irreversible", "not-found"
]


class CoordinationFault(Struct, omit_defaults=True):
    """A request that failed. The message names the cause, and `code` the cases that a client has to handle."""

    timestamp: Time
    status: int
    error: str
    message: str
    path: str
    code: FaultCode | None = None
