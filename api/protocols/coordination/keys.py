"""``…/api/keys``. A put and a delete are transactions of one operation."""

from __future__ import annotations

from msgspec import UNSET

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.common.responses import basis_of
from artemis.api.protocols.coordination import schemas
from artemis.api.protocols.coordination.codec import Codec, parse_since, parse_topic
from artemis.api.service.event_filters import EventFilter, format_position, parse_position
from artemis.api.service.keys.service import KeyCondition, KeyResult
from artemis.coordination.commands import HoldsLock
from artemis.keys.model import DeleteKey, DeletePrefix, KeyHasRevision, KeyOperation, PutKey


class KeyRoutes:
    def __init__(self, deps: Dependencies, codec: Codec) -> None:
        self._deps = deps
        self._keys = deps.layer.keys
        self._quotas = deps.layer.key_quotas
        self._codec = codec

    async def put(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.KeyPut)
        conditions = [] if body.expected_revision is None else [KeyHasRevision(body.key, body.expected_revision)]
        operation = PutKey(body.key, body.value, body.flags, body.session)
        return self._written(await self._keys.write(call, conditions, [operation], name_lists=False))

    async def delete(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.KeyDelete)
        operation = parse_deletion(body.key, body.prefix, "")
        conditions = deletion_conditions(body.key, body.expected_revision)
        return self._written(await self._keys.write(call, conditions, [operation], name_lists=False, force=body.force))

    async def transaction(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.KeyTransaction)
        conditions = [_condition(each, f"conditions[{position}]") for position, each in enumerate(body.conditions)]
        operations = [_operation(each, f"operations[{position}].") for position, each in enumerate(body.operations)]
        return self._written(await self._keys.write(call, conditions, operations, force=body.force))

    def _written(self, result: KeyResult) -> ApiResponse:
        index = result.failed_condition
        failed = [] if index is None else [schemas.FailedCondition(index, result.actual_revision)]
        body = schemas.KeyWriteResponse(result.revision, not failed, failed, result.deleted)
        if result.deleted:
            body.undoable = self._keys.undoable(result.revision)
        response = self._codec.respond(body)
        if failed:
            response.outcome = "condition-failed"
        return response

    async def get(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.KeyQuery)
        entry = self._keys.get(request.principal, query.key)
        response = self._codec.respond(schemas.KeyResponse(read.revision, entry), read.level)
        # The body has the revision. A change of the key's session takes one too.
        catalog = self._deps.layer.catalog
        response.basis = basis_of(self._deps, self._codec.read_options(request), read, lambda: catalog.revision)
        return response

    async def page(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.KeysQuery)
        selection = request.principal, query.prefix, query.after, query.limit
        if not (query.locked or query.session):
            page = self._keys.page(*selection, values=query.values, separator=query.separator, partial=query.partial)
        elif query.separator:
            raise bad_request("separator: cannot be combined with locked or session")
        else:
            page = await self._keys.session_page(
                *selection, values=query.values, partial=query.partial, locked=query.locked, session_id=query.session
            )
        body = schemas.KeysResponse(
            read.revision, page.entries, page.prefixes, page.next is not None, page.next, page.limited_to or UNSET
        )
        return self._codec.respond(body, read.level)

    async def quota(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.KeyQuotaQuery)
        page = await self._quotas.room(request.principal, query.after)
        return self._codec.respond(schemas.KeyQuotaResponse(read.revision, *page), read.level)

    async def watch(self, request: ApiRequest) -> ApiResponse:
        call, query = self._codec.watch(request, schemas.KeyWatchQuery)
        topic, wait = parse_topic(query.prefix, "key", query.key), self._codec.wait(request, query.wait_ms)
        changes, revision = await self._keys.watch(call, topic, parse_since(query.since), wait)
        return await self._codec.respond_changes(schemas.KeyChangesResponse(revision, changes))

    async def history(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.KeyHistoryQuery)
        topic = parse_topic(query.prefix, "key", query.key)
        wanted = EventFilter(query.until, query.actor, parse_position(query.before, length=2))
        page = await self._keys.history(request.principal, topic, query.limit, wanted, partial=query.partial)
        body = schemas.KeyHistoryResponse(
            read.revision, page.events, page.complete_after, page.versions_since, format_position(page.older)
        )
        return self._codec.respond(body, read.level)


def _condition(sent: schemas.TransactionCondition, path: str) -> KeyCondition:
    match sent:
        case schemas.TransactionCondition(key=str(key), revision=int(revision), lock=None, token=None):
            return KeyHasRevision(key, revision)
        case schemas.TransactionCondition(key=None, revision=None, lock=str(lock), token=int(token)):
            return HoldsLock(lock, token)
    raise bad_request(f"{path}: must have either key and revision, or lock and token")


def _operation(sent: schemas.TransactionOperation, path: str) -> KeyOperation:
    forbidden = ("prefix",) if sent.op == "put" else ("value", "flags", "session")
    for field in forbidden:
        if getattr(sent, field) is not None:
            raise bad_request(f"{path}{field}: is not a field of {sent.op}")
    if sent.op == "delete":
        return parse_deletion(sent.key, sent.prefix, path)
    if sent.key is None or sent.value is None:
        raise bad_request(f"{path}{'key' if sent.key is None else 'value'}: is required")
    return PutKey(sent.key, sent.value, sent.flags or 0, sent.session)


def deletion_conditions(key: str | None, expected_revision: int | None) -> list[KeyHasRevision]:
    if expected_revision is None:
        return []
    if key is None:
        raise bad_request("expected_revision: cannot be combined with prefix")
    return [KeyHasRevision(key, expected_revision)]


def parse_deletion(key: str | None, prefix: str | None, path: str) -> DeleteKey | DeletePrefix:
    if key is not None and prefix is None:
        return DeleteKey(key)
    if prefix is not None and key is None:
        return DeletePrefix(prefix)
    raise bad_request(f"{path}key: either this or prefix is required, but not both")
