"""The routes below ``…/api/keys`` that read, restore and purge earlier values."""

from __future__ import annotations

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.coordination import schemas
from artemis.api.protocols.coordination.codec import Codec
from artemis.api.protocols.coordination.keys import parse_deletion
from artemis.api.service.coordination.limits import PAGE_ROWS_MAX
from artemis.key_versions import PurgeKey, UndoKeys
from artemis.keys.model import DeleteKey


class KeyVersionRoutes:
    def __init__(self, deps: Dependencies, codec: Codec) -> None:
        self._versions = deps.layer.key_versions
        self._codec = codec

    async def get(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.KeyVersionQuery)
        entry = self._versions.get(request.principal, query.key, query.revision)
        return self._codec.respond(schemas.KeyResponse(read.revision, entry), read.level)

    async def preview_deletion(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.KeyDeletionQuery)
        deletion = parse_deletion(query.key, query.prefix, "")
        deleted, undoable = await self._versions.preview_deletion(request.principal, request.address, deletion)
        return self._codec.respond(schemas.KeyDeletionPreview(read.revision, deleted, undoable), read.level)

    async def preview_undo(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.KeyUndo)
        command = UndoKeys(query.revision, query.prefix, query.partial)
        plan = await self._versions.preview_undo(request.principal, command)
        done = plan.outcome(read.revision)
        steps = sorted(plan.steps, key=lambda step: step.action != "skip")[:PAGE_ROWS_MAX]
        body = schemas.KeyUndoPreview(done.revision, done.restored, done.deleted, done.skipped, steps)
        return self._codec.respond(body, read.level)

    async def undo(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.KeyUndo)
        done = await self._versions.undo(call, UndoKeys(body.revision, body.prefix, body.partial))
        return self._codec.respond(schemas.KeyUndoResponse(done.revision, done.restored, done.deleted, done.skipped))

    async def purge(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.KeyPurge)
        target = parse_deletion(body.key, body.prefix, "")
        command = PurgeKey(target.key) if isinstance(target, DeleteKey) else PurgeKey(target.prefix, is_prefix=True)
        done = await self._versions.purge(call, command)
        return self._codec.respond(schemas.KeyPurgeResponse(done.revision, done.purged, done.exists))
