"""The routes of sessions, locks, primaries and keys."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from starlette.routing import BaseRoute, Mount

from artemis.api.http.routing import GET, POST, ApiRoute
from artemis.api.protocols.common.routing import RouteSpec, prefixes
from artemis.api.protocols.components import Components
from artemis.api.protocols.coordination.codec import Codec
from artemis.api.protocols.coordination.key_versions import KeyVersionRoutes
from artemis.api.protocols.coordination.keys import KeyRoutes
from artemis.api.protocols.coordination.locks import LockRoutes, PrimaryRoutes, SessionRoutes
from artemis.api.service.coordination import operations


def routes(components: Components) -> Iterator[BaseRoute]:
    deps = components.deps
    codec = Codec(deps)
    sessions, locks = SessionRoutes(deps, codec), LockRoutes(deps, codec)
    primaries, keys = PrimaryRoutes(deps, codec), KeyRoutes(deps, codec)
    versions = KeyVersionRoutes(deps, codec)
    specs = (
        RouteSpec(GET, "/sessions", sessions.page, operations.LIST_SESSIONS),
        RouteSpec(POST, "/sessions/create", sessions.create, operations.CREATE_SESSION),
        RouteSpec(POST, "/sessions/renew", sessions.renew, operations.RENEW_SESSION, fast=True),
        RouteSpec(POST, "/sessions/close", sessions.close, operations.CLOSE_SESSION),
        RouteSpec(GET, "/sessions/watch", sessions.watch, operations.WATCH_SESSION, fast=True),
        RouteSpec(GET, "/locks", locks.page, operations.LIST_LOCKS),
        RouteSpec(POST, "/locks/acquire", locks.acquire, operations.ACQUIRE_LOCK, fast=True),
        RouteSpec(POST, "/locks/release", locks.release, operations.RELEASE_LOCK, fast=True),
        RouteSpec(POST, "/locks/detach", locks.detach, operations.DETACH_LOCK),
        RouteSpec(POST, "/locks/hold", locks.hold, operations.HOLD_LOCK),
        RouteSpec(POST, "/locks/revoke", locks.revoke, operations.REVOKE_LOCK),
        RouteSpec(GET, "/locks/history", locks.history, operations.GET_LOCK_HISTORY),
        RouteSpec(GET, "/primaries", primaries.page, operations.LIST_PRIMARIES),
        RouteSpec(POST, "/primaries/enable", primaries.enable, operations.ENABLE_PRIMARY),
        RouteSpec(POST, "/primaries/disable", primaries.disable, operations.DISABLE_PRIMARY),
        RouteSpec(POST, "/primaries/move", primaries.move, operations.MOVE_PRIMARY),
        RouteSpec(GET, "/keys", keys.page, operations.LIST_KEYS),
        RouteSpec(GET, "/keys/get", keys.get, operations.GET_KEY, fast=True),
        RouteSpec(POST, "/keys/put", keys.put, operations.PUT_KEY, fast=True),
        RouteSpec(POST, "/keys/delete", keys.delete, operations.DELETE_KEYS),
        RouteSpec(POST, "/keys/transaction", keys.transaction, operations.WRITE_KEYS, fast=True),
        RouteSpec(GET, "/keys/watch", keys.watch, operations.WATCH_KEYS),
        RouteSpec(GET, "/keys/history", keys.history, operations.GET_KEY_HISTORY),
        RouteSpec(GET, "/keys/quota", keys.quota, operations.GET_KEY_QUOTA),
        RouteSpec(GET, "/keys/version", versions.get, operations.GET_KEY_VERSION),
        RouteSpec(GET, "/keys/preview-delete", versions.preview_deletion, operations.PREVIEW_KEY_DELETION),
        RouteSpec(GET, "/keys/preview-undo", versions.preview_undo, operations.PREVIEW_KEY_UNDO),
        RouteSpec(POST, "/keys/undo", versions.undo, operations.UNDO_KEYS),
        RouteSpec(GET, "/keys/preview-restore", versions.preview_restore, operations.PREVIEW_KEY_RESTORE),
        RouteSpec(POST, "/keys/restore", versions.restore, operations.RESTORE_KEYS),
        RouteSpec(GET, "/keys/preview-purge", versions.preview_purge, operations.PREVIEW_KEY_PURGE),
        RouteSpec(POST, "/keys/purge", versions.purge, operations.PURGE_KEY),
    )
    for prefix in prefixes(deps.settings):
        yield Mount(f"{prefix}/api", routes=[_route(spec, codec) for spec in specs])


def _route(spec: RouteSpec, codec: Codec) -> ApiRoute:
    on_refusal = partial(codec.refuse, spec.operation)
    return ApiRoute(
        spec.path, spec.handler, methods=spec.methods, operation=spec.operation, on_refusal=on_refusal, fast=spec.fast
    )
