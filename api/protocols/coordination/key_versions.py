"""The routes below ``…/api/keys`` that read, restore and purge earlier values."""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import asdict

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.coordination import schemas
from artemis.api.protocols.coordination.codec import Codec
from artemis.api.protocols.coordination.keys import deletion_conditions, parse_deletion
from artemis.api.service.keys.reversals import RestoreRequest, steps_of
from artemis.keys.model import DeleteKey
from artemis.keys.versions import PurgeKey, UndoKeys, restore_outcome


class KeyVersionRoutes:
    def __init__(self, deps: Dependencies, codec: Codec) -> None:
        self._versions = deps.layer.key_versions
        self._reversals = deps.layer.key_reversals
        self._codec = codec

    async def get(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.KeyVersionQuery)
        entry = self._versions.get(request.principal, query.key, query.revision)
        return self._codec.respond(schemas.KeyResponse(read.revision, entry), read.level)

    async def preview_deletion(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.KeyDeletionQuery)
        deletion = parse_deletion(query.key, query.prefix, "")
        conditions = deletion_conditions(query.key, query.expected_revision)
        principal, address = request.principal, request.address
        deleted, undoable = await self._versions.preview_deletion(principal, address, deletion, force=query.force)
        room_bytes = self._versions.room_bytes(principal, address, query.key or query.prefix or "")
        body = schemas.KeyDeletionPreview(read.revision, deleted, undoable, room_bytes)
        if conditions and (actual := self._versions.conflicting_revision(conditions[0])) is not None:
            body.deleted = 0
            body.failed = [schemas.FailedCondition(0, actual)]
        return self._codec.respond(body, read.level)

    async def preview_undo(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.KeyUndo)
        command = UndoKeys(query.revision, query.prefix, query.partial)
        plan = await self._reversals.preview_undo(request.principal, command)
        counts = len(plan.puts), len(plan.deletions), len(plan.skipped) + plan.dropped
        return self._codec.respond(schemas.KeyUndoPreview(read.revision, *counts, steps_of(plan)), read.level)

    async def undo(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.KeyUndo)
        done = await self._reversals.undo(call, UndoKeys(body.revision, body.prefix, body.partial))
        return self._codec.respond(schemas.KeyUndoResponse(done.revision, done.restored, done.deleted, done.skipped))

    async def preview_restore(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.KeyRestore)
        wanted = RestoreRequest(query.prefix, query.revision, query.at, query.unchanged_since, query.force)
        preview = await self._reversals.preview_restore(request.principal, request.address, wanted)
        body = schemas.KeyRestorePreview(
            **asdict(restore_outcome(preview.plan, read.revision)),
            undoable=preview.undoable,
            same_second=preview.same_second or UNSET,
            steps=preview.steps,
            writers=preview.writers,
            writer_count=preview.writer_count,
        )
        return self._codec.respond(body, read.level)

    async def restore(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.KeyRestore)
        wanted = RestoreRequest(body.prefix, body.revision, body.at, body.unchanged_since, body.force)
        done, undoable, kept = await self._reversals.restore(call, wanted)
        response = schemas.KeyRestoreResponse(**asdict(done), undoable=undoable, same_second=kept or UNSET)
        return self._codec.respond(response)

    async def preview_purge(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.KeyPurgeQuery)
        command = _parse_purge(query.key, query.prefix)
        preview = await self._versions.preview_purge(request.principal, command, force=query.force)
        body = schemas.KeyPurgePreview(read.revision, preview.purged, preview.exists, preview.values)
        return self._codec.respond(body, read.level)

    async def purge(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.KeyPurge)
        done = await self._versions.purge(call, _parse_purge(body.key, body.prefix), force=body.force)
        return self._codec.respond(schemas.KeyPurgeResponse(done.revision, done.purged, done.exists))


def _parse_purge(key: str | None, prefix: str | None) -> PurgeKey:
    target = parse_deletion(key, prefix, "")
    return PurgeKey(target.key) if isinstance(target, DeleteKey) else PurgeKey(target.prefix, is_prefix=True)
