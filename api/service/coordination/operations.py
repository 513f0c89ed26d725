"""The operations on sessions, locks, primaries and keys.

The permission check here admits a token that has any key or lock prefix for that permission. The service layer then
checks the names in the request against those prefixes.
"""

from __future__ import annotations

from functools import partial

from artemis.api.service.operations import Operation, service_change, service_read

# Kinds of operations

_session_write = partial(Operation, permission="sessions", read_limit="unaffected", writes=True)
_lock_write = partial(Operation, permission="locks", read_limit="applied", writes=True, audit_subject=("lock",))
_key_read = partial(Operation, permission="read-keys", read_limit="unaffected")
_key_write = partial(Operation, permission="write-keys", read_limit="unaffected", writes=True)
_writers_read = partial(Operation, permission="write-keys", read_limit="unaffected")
"""A read that requires the permission to write the keys, such as that of an earlier value."""

# Sessions

LIST_SESSIONS = Operation(name="list-sessions", permission="sessions", read_limit="applied", openapi="listSessions")
CREATE_SESSION = _session_write(name="create-session", audit_subject=("session",), openapi="createSession")
RENEW_SESSION = _session_write(name="renew-session", is_heartbeat=True, rate_limit="heartbeat", openapi="renewSession")
CLOSE_SESSION = _session_write(name="close-session", audit_subject=("session",), openapi="closeSession")
WATCH_SESSION = Operation(
    name="watch-session", permission="sessions", read_limit="applied", waits=True, openapi="watchSession"
)

# Locks

LIST_LOCKS = Operation(name="list-locks", permission="locks", read_limit="applied", openapi="listLocks")
ACQUIRE_LOCK = _lock_write(name="acquire-lock", waits=True, openapi="acquireLock")
RELEASE_LOCK = _lock_write(name="release-lock", openapi="releaseLock")
DETACH_LOCK = _lock_write(name="detach-lock", openapi="detachLock")
HOLD_LOCK = _lock_write(name="hold-lock", openapi="holdLock")
REVOKE_LOCK = _lock_write(name="revoke-lock", rate_limit="manage", openapi="revokeLock")
GET_LOCK_HISTORY = Operation(name="lock-history", permission="locks", read_limit="applied", openapi="getLockHistory")

# Primaries

LIST_PRIMARIES = service_read(name="list-primaries", openapi="listPrimaries")
ENABLE_PRIMARY = service_change(name="enable-primary", audit_subject=("service_id",), openapi="enablePrimary")
DISABLE_PRIMARY = service_change(name="disable-primary", audit_subject=("service_id",), openapi="disablePrimary")
MOVE_PRIMARY = service_change(name="move-primary", audit_subject=("service_id",), openapi="movePrimary")

# Keys

_KEYS = ("keys", "deleted_keys", "deleted_prefixes")
LIST_KEYS = _key_read(name="list-keys", openapi="listKeys")
GET_KEY = _key_read(name="get-key", openapi="getKey")
WATCH_KEYS = _key_read(name="watch-keys", waits=True, openapi="watchKeys")
GET_KEY_HISTORY = _key_read(name="key-history", openapi="getKeyHistory")
PUT_KEY = _key_write(name="put-key", audit_subject=_KEYS, openapi="putKey")
DELETE_KEYS = _key_write(name="delete-keys", audit_subject=_KEYS, openapi="deleteKeys")
WRITE_KEYS = _key_write(name="write-keys", audit_subject=_KEYS, openapi="writeKeys")
PURGE_KEY = _key_write(name="purge-key", audit_subject=("keys", "prefixes"), openapi="purgeKey")
UNDO_KEYS = _key_write(name="undo-keys", audit_subject=("undone_revision",), openapi="undoKeys")
RESTORE_KEYS = _key_write(name="restore-keys", audit_subject=("prefixes", "to_revision"), openapi="restoreKeys")
GET_KEY_QUOTA = _writers_read(name="get-key-quota", openapi="getKeyQuota")
GET_KEY_VERSION = _writers_read(name="get-key-version", openapi="getKeyVersion")
PREVIEW_KEY_DELETION = _writers_read(name="preview-key-deletion", openapi="previewKeyDeletion")
PREVIEW_KEY_UNDO = _writers_read(name="preview-key-undo", openapi="previewKeyUndo")
PREVIEW_KEY_RESTORE = _writers_read(name="preview-key-restore", openapi="previewKeyRestore")
PREVIEW_KEY_PURGE = _writers_read(name="preview-key-purge", openapi="previewKeyPurge")
