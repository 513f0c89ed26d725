"""What each error code of the native API means, for the manual. The OpenAPI document only enumerates them."""

REGISTRY_CODES = {
    "bad-request": (
        "The request is invalid; the message says why. In snake_case, `response_status` also has this code in place "
        "of `no-permission`, `data-not-found`, `condition-failed`, `request-id-reused` and `partial_fail`."
    ),
    "partial_fail": "Some instances of a write have failed. `failed_instances` has the code of each.",
    "no-permission": "The caller lacks the permission, or the node does not serve this region or zone.",
    "data-not-found": (
        "The instance, service or check does not exist, or the requested changes are no longer "
        "retained. If a heartbeat gets this code, register again."
    ),
    "condition-failed": "`expected_revision` or `expected_epoch` did not match.",
    "request-id-reused": "The request id belongs to another, earlier request. Nothing was changed.",
    "rate-limited": "The caller has sent too many requests. Wait for the time in `Retry-After`.",
    "service-unavailable": (
        "The node has no leader, is not ready or is overloaded, or the request has timed out. Try another node. "
        "`x-artemis-outcome` says whether a write may still be applied."
    ),
    "internal-error": "The node has failed unexpectedly. Its log has the cause.",
    "internal-service-error": "The Java dialect's name for `internal-error`, and its code for an invalid instance.",
}

PULL_OUT_CODES = {
    "below-minimum": "A service would keep fewer available instances than `min_available`. Nothing was changed.",
}

COORDINATION_CODES = {
    "session-not-found": "The session has expired or was closed, so its locks are lost. Create a new one.",
    "stale-attempt": "The session has already made or cancelled this attempt to acquire a lock, or a later one.",
    "quota": "The write would exceed a quota of keys, sessions or locks.",
    "conflict": "The current state does not allow the request; the message says why.",
    "compacted": "The requested changes are no longer retained. Read the current state, and watch from its revision.",
    "not-retained": "An earlier value of a key is gone, or was never retained; the message says why.",
    "irreversible": "The deletion of a prefix is too large to undo. Set force to delete the keys anyway.",
    "not-found": "A purge has found neither a key nor an earlier value.",
}
