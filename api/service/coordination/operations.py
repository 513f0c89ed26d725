"""The operations on sessions, locks, primaries and keys.

The permission check here admits a token that has any key or lock prefix for that permission. The service layer then
checks the names in the request against those prefixes.
"""

from __future__ import annotations

from artemis.api.service.operations import Operation

# Sessions

LIST_SESSIONS = Operation(name="list-sessions", permission="sessions", read_limit="applied", openapi="listSessions")
CREATE_SESSION = Operation(
    name="create-session",
    permission="sessions",
    read_limit="unaffected",
    writes=True,
    audit_subject=("session",),
    openapi="createSession",
)
RENEW_SESSION = Operation(
    name="renew-session",
    permission="sessions",
    read_limit="unaffected",
    writes=True,
    is_heartbeat=True,
    rate_limit="heartbeat",
    openapi="renewSession",
)
CLOSE_SESSION = Operation(
    name="close-session",
    permission="sessions",
    read_limit="unaffected",
    writes=True,
    audit_subject=("session",),
    openapi="closeSession",
)
WATCH_SESSION = Operation(
    name="watch-session", permission="sessions", read_limit="applied", waits=True, openapi="watchSession"
)

# Locks

LIST_LOCKS = Operation(name="list-locks", permission="locks", read_limit="applied", openapi="listLocks")
ACQUIRE_LOCK = Operation(
    name="acquire-lock",
    permission="locks",
    read_limit="applied",
    writes=True,
    waits=True,
    audit_subject=("lock",),
    openapi="acquireLock",
)
RELEASE_LOCK = Operation(
    name="release-lock",
    permission="locks",
    read_limit="applied",
    writes=True,
    audit_subject=("lock",),
    openapi="releaseLock",
)
DETACH_LOCK = Operation(
    name="detach-lock",
    permission="locks",
    read_limit="applied",
    writes=True,
    audit_subject=("lock",),
    openapi="detachLock",
)
REVOKE_LOCK = Operation(
    name="revoke-lock",
    permission="locks",
    read_limit="applied",
    writes=True,
    rate_limit="manage",
    audit_subject=("lock",),
    openapi="revokeLock",
)
GET_LOCK_HISTORY = Operation(name="lock-history", permission="locks", read_limit="applied", openapi="getLockHistory")

# Primaries


def _election_change(name: str, openapi: str) -> Operation:
    return Operation(
        name=name,
        permission="operate",
        read_limit="applied",
        per_service=True,
        writes=True,
        rate_limit="manage",
        audit_subject=("service_id",),
        openapi=openapi,
    )


LIST_PRIMARIES = Operation(name="list-primaries", permission="read", read_limit="applied", openapi="listPrimaries")
ENABLE_PRIMARY = _election_change("enable-primary", "enablePrimary")
DISABLE_PRIMARY = _election_change("disable-primary", "disablePrimary")
MOVE_PRIMARY = _election_change("move-primary", "movePrimary")

# Keys


def _key_write(name: str, openapi: str) -> Operation:
    subject = "keys", "deleted_keys", "deleted_prefixes"
    return Operation(
        name=name, permission="write-keys", read_limit="unaffected", writes=True, audit_subject=subject, openapi=openapi
    )


LIST_KEYS = Operation(name="list-keys", permission="read-keys", read_limit="unaffected", openapi="listKeys")
GET_KEY = Operation(name="get-key", permission="read-keys", read_limit="unaffected", openapi="getKey")
WATCH_KEYS = Operation(
    name="watch-keys", permission="read-keys", read_limit="unaffected", waits=True, openapi="watchKeys"
)
GET_KEY_HISTORY = Operation(
    name="key-history", permission="read-keys", read_limit="unaffected", openapi="getKeyHistory"
)
PUT_KEY = _key_write("put-key", "putKey")
DELETE_KEYS = _key_write("delete-keys", "deleteKeys")
WRITE_KEYS = _key_write("write-keys", "writeKeys")
PURGE_KEY = Operation(
    name="purge-key",
    permission="write-keys",
    read_limit="unaffected",
    writes=True,
    audit_subject=("keys", "prefixes"),
    openapi="purgeKey",
)
UNDO_KEYS = Operation(
    name="undo-keys",
    permission="write-keys",
    read_limit="unaffected",
    writes=True,
    audit_subject=("undone_revision",),
    openapi="undoKeys",
)
RESTORE_KEYS = Operation(
    name="restore-keys",
    permission="write-keys",
    read_limit="unaffected",
    writes=True,
    audit_subject=("prefixes", "to_revision"),
    openapi="restoreKeys",
)
GET_KEY_QUOTA = Operation(name="get-key-quota", permission="write-keys", read_limit="unaffected", openapi="getKeyQuota")
GET_KEY_VERSION = Operation(
    name="get-key-version", permission="write-keys", read_limit="unaffected", openapi="getKeyVersion"
)
PREVIEW_KEY_DELETION = Operation(
    name="preview-key-deletion", permission="write-keys", read_limit="unaffected", openapi="previewKeyDeletion"
)
PREVIEW_KEY_UNDO = Operation(
    name="preview-key-undo", permission="write-keys", read_limit="unaffected", openapi="previewKeyUndo"
)
PREVIEW_KEY_RESTORE = Operation(
    name="preview-key-restore", permission="write-keys", read_limit="unaffected", openapi="previewKeyRestore"
)
PREVIEW_KEY_PURGE = Operation(
    name="preview-key-purge", permission="write-keys", read_limit="unaffected", openapi="previewKeyPurge"
)
