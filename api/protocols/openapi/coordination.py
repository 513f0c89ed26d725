"""The OpenAPI operations of sessions, locks, primaries and keys.

They have no ``response_status``, report errors as HTTP statuses, and write nulls. Their query parameters come from the
structs that parse them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from artemis.api.protocols.coordination import schemas

TAG = "coordination"
FAULT = schemas.CoordinationFault


class CoordinationOperation(NamedTuple):
    """The description of one operation in the OpenAPI document."""

    name: str
    """The ``operationId``."""
    summary: str
    description: str
    request: type
    """The body of a write, or the query of a read."""
    response: type
    sent: Mapping[str, object]
    """An example of the request."""
    is_retried_by_id: bool = False
    """Whether a retry needs a request id. The other writes are idempotent."""


_SESSION = "0c7e2f1a-5b1d-4c3e-9a57-3f0d6c1b8e42"
_CLAIM = {"name": "reports/nightly", "session": _SESSION, "attempt": 1}
_KEY = "config/orders/limit"
_PREFIX_GUARD = (
    "Without `force`, the deletion of a prefix is refused if the prefix is empty (400), or if the write is too large "
    "to undo (409, `irreversible`)."
)
_CONDITIONS = "A failed condition is a 200 with `succeeded` false. Values are base64."

OPERATIONS = (
    CoordinationOperation(
        "createSession",
        "Create a session",
        "A session is a lease that owns locks and keys. It lasts at least `ttl_ms` from the moment this request was "
        "sent.",
        schemas.NewSession,
        schemas.SessionResponse,
        {"name": "report.sh on host-a", "ttl_ms": 10_000},
        is_retried_by_id=True,
    ),
    CoordinationOperation(
        "renewSession",
        "Renew a session",
        "A claim is a session's request for a lock. Each claim that the response lists as `waiting` or `held` "
        "is extended until `ttl_ms` after this request was sent. Nothing else extends a claim.",
        schemas.SessionName,
        schemas.SessionResponse,
        {"id": _SESSION},
    ),
    CoordinationOperation(
        "watchSession",
        "Wait for a change of a session",
        "Responds when the session's revision is above `since`: a claim was granted, revoked or removed. "
        "The response is 404 when the session ends.",
        schemas.SessionWatchQuery,
        schemas.SessionResponse,
        {"id": _SESSION, "since": "0"},
    ),
    CoordinationOperation(
        "listSessions",
        "List sessions",
        "The sessions that the caller's token has created, sorted by id. An admin sees all.",
        schemas.SessionsQuery,
        schemas.SessionsResponse,
        {},
    ),
    CoordinationOperation(
        "acquireLock",
        "Acquire a lock, or queue for it",
        "A repeated request returns the same position in the queue, or the same fencing token. With `wait_ms`, "
        "the response comes as soon as the claim no longer waits. The lock `primary/SERVICE`, with an "
        "`instance`, elects the primary of that service.",
        schemas.AcquireLock,
        schemas.ClaimResponse,
        _CLAIM,
    ),
    CoordinationOperation(
        "detachLock",
        "Detach a held lock from its instance",
        "The instance stops being the primary, and can unregister while the holder finishes its work. Safe to repeat.",
        schemas.DetachLock,
        schemas.DetachedResponse,
        _CLAIM,
    ),
    CoordinationOperation(
        "holdLock",
        "Keep a lock taken after the work is done",
        "Ends the session, but its lock stays taken for `hold_ms`, unless it is revoked or released. Do not close the "
        "session afterwards, which would release it. Safe to repeat.",
        schemas.PutLockOnHold,
        schemas.OnHoldResponse,
        {"name": _CLAIM["name"], "session": _SESSION, "hold_ms": 300_000},
    ),
    CoordinationOperation(
        "listLocks",
        "List locks",
        "A listing by `prefix` shows the first 10 waiters of each lock, and one by `name` shows all.",
        schemas.LocksQuery,
        schemas.LocksResponse,
        {"prefix": "reports/"},
    ),
    CoordinationOperation(
        "revokeLock",
        "Revoke a lock",
        "Tells the holders to stop. Each successor starts when a holder has released the lock, or after its deadline.",
        schemas.RevokeLock,
        schemas.RevokedResponse,
        {"name": "reports/nightly"},
        is_retried_by_id=True,
    ),
    CoordinationOperation(
        "releaseLock",
        "Release a lock, or leave its queue",
        "The next waiter gets the lock in the same commit. It also cancels an acquisition whose outcome is unknown.",
        schemas.ReleaseLock,
        schemas.ReleasedResponse,
        _CLAIM,
    ),
    CoordinationOperation(
        "getLockHistory",
        "Show recent lock events",
        "The last events that are retained, the oldest first.",
        schemas.LockHistoryQuery,
        schemas.LockHistoryResponse,
        {"prefix": "reports/"},
    ),
    CoordinationOperation(
        "closeSession",
        "Close a session",
        "Releases its locks and deletes its keys. It is not an error if there is none.",
        schemas.SessionName,
        schemas.ExistedResponse,
        {"id": _SESSION},
    ),
    CoordinationOperation(
        "enablePrimary",
        "Let the cluster choose the primary of a service",
        "It chooses the longest-registered serving instance, and prefers those that are not held. "
        "This steers traffic, and gives no mutual exclusion.",
        schemas.ElectionName,
        schemas.PrimaryResponse,
        {"service_id": "orders"},
    ),
    CoordinationOperation(
        "movePrimary",
        "Make another instance the primary",
        "If a lock elects the primary, the lock is revoked, and the new primary starts when the old "
        "one no longer holds it.",
        schemas.PrimaryMove,
        schemas.PrimaryResponse,
        {"service_id": "orders", "to": "orders-2"},
        is_retried_by_id=True,
    ),
    CoordinationOperation(
        "listPrimaries",
        "List the primaries of services",
        "Each service that has an election, sorted by id.",
        schemas.PrimariesQuery,
        schemas.PrimariesResponse,
        {},
    ),
    CoordinationOperation(
        "disablePrimary",
        "Stop choosing the primary of a service",
        "It is not an error if the cluster does not choose one.",
        schemas.ElectionName,
        schemas.ExistedResponse,
        {"service_id": "orders"},
    ),
    CoordinationOperation(
        "putKey",
        "Write a key",
        _CONDITIONS,
        schemas.KeyPut,
        schemas.KeyWriteResponse,
        {"key": _KEY, "value": "NTA=", "expected_revision": 0},
        is_retried_by_id=True,
    ),
    CoordinationOperation(
        "getKey",
        "Read a key",
        "`entry` is null if it does not exist.",
        schemas.KeyQuery,
        schemas.KeyResponse,
        {"key": _KEY},
    ),
    CoordinationOperation(
        "listKeys",
        "List keys",
        "In order of code point. A page ends after about 1 MiB.",
        schemas.KeysQuery,
        schemas.KeysResponse,
        {"prefix": "config/"},
    ),
    CoordinationOperation(
        "writeKeys",
        "Write several keys, or none",
        f"Conditions see the state before the transaction, and all its writes share one revision. {_CONDITIONS} "
        f"{_PREFIX_GUARD}",
        schemas.KeyTransaction,
        schemas.KeyWriteResponse,
        {
            "conditions": [{"key": "config/orders/maximum", "revision": 0}],
            "operations": [
                {"op": "put", "key": "config/orders/maximum", "value": "NTA="},
                {"op": "delete", "key": _KEY},
            ],
        },
        is_retried_by_id=True,
    ),
    CoordinationOperation(
        "watchKeys",
        "Wait for changes of keys",
        "Returns each change once and in order, at any node, and never a part of a transaction. Continue from the "
        "`revision` of the response, even if it has no changes. After a 410, list the keys again.",
        schemas.KeyWatchQuery,
        schemas.KeyChangesResponse,
        {"prefix": "config/", "since": "0"},
    ),
    CoordinationOperation(
        "getKeyQuota",
        "Read what is left of the quotas of keys",
        "For checking a series of writes before the first. Lists the teams whose keys the caller may read.",
        schemas.KeyQuotaQuery,
        schemas.KeyQuotaResponse,
        {},
    ),
    CoordinationOperation(
        "previewKeyDeletion",
        "Preview a deletion of keys",
        "Counts the keys, and says whether their deletion could be undone, or fails as the deletion would.",
        schemas.KeyDeletionQuery,
        schemas.KeyDeletionPreview,
        {"prefix": "config/orders/"},
    ),
    CoordinationOperation(
        "deleteKeys",
        "Delete a key, or all with a prefix",
        f"A failed condition is a 200 with `succeeded` false. {_PREFIX_GUARD}",
        schemas.KeyDelete,
        schemas.KeyWriteResponse,
        {"prefix": "config/orders/"},
        is_retried_by_id=True,
    ),
    CoordinationOperation(
        "getKeyHistory",
        "Show recent writes of keys",
        "The last writes that are retained, the oldest first, without their values.",
        schemas.KeyHistoryQuery,
        schemas.KeyHistoryResponse,
        {"prefix": "config/"},
    ),
    CoordinationOperation(
        "getKeyVersion",
        "Read a key as it was at a revision",
        "`entry` is null if it did not exist then. The response is 410 if that version is not retained.",
        schemas.KeyVersionQuery,
        schemas.KeyResponse,
        {"key": _KEY, "revision": 57},
    ),
    CoordinationOperation(
        "previewKeyUndo",
        "Preview an undo",
        "Lists what an undo would do to each key, or fails as the undo would.",
        schemas.KeyUndo,
        schemas.KeyUndoPreview,
        {"revision": 57},
    ),
    CoordinationOperation(
        "undoKeys",
        "Undo a write of keys",
        "Restores what the revision replaced, as one new write. Nothing changes if a key has other content now or the "
        "quota would be exceeded (409), or if a version is gone (410).",
        schemas.KeyUndo,
        schemas.KeyUndoResponse,
        {"revision": 57},
        is_retried_by_id=True,
    ),
    CoordinationOperation(
        "previewKeyRestore",
        "Preview a restore",
        "Lists what a restore would do to each key, or fails as the restore would.",
        schemas.KeyRestore,
        schemas.KeyRestorePreview,
        {"prefix": "config/orders/", "revision": 57},
    ),
    CoordinationOperation(
        "restoreKeys",
        "Restore all keys with a prefix to an earlier revision or time",
        "One write, which can be undone. It skips the keys of sessions. Nothing changes if a version is gone (410), "
        "the quota would be exceeded (409), or the write would be too large to undo (400). The empty prefix requires "
        "`force`.",
        schemas.KeyRestore,
        schemas.KeyRestoreResponse,
        {"prefix": "config/orders/", "revision": 57},
        is_retried_by_id=True,
    ),
    CoordinationOperation(
        "previewKeyPurge",
        "Preview a purge",
        "Lists the earlier values that a purge would erase, without their content, or fails as the purge would.",
        schemas.KeyPurgeQuery,
        schemas.KeyPurgePreview,
        {"key": _KEY},
    ),
    CoordinationOperation(
        "purgeKey",
        "Erase the earlier values of a key, or of all with a prefix",
        "The current value stays. A watch that would need an erased value gets a 410. Without `force`, the empty "
        "prefix is refused (400), and so is a name under which nothing is retained (404).",
        schemas.KeyPurge,
        schemas.KeyPurgeResponse,
        {"key": _KEY},
        is_retried_by_id=True,
    ),
)
