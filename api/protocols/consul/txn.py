"""``/v1/txn``: Consul's transaction API."""

from __future__ import annotations

import binascii
from base64 import b64decode
from collections.abc import AsyncIterator, Iterator, Sequence
from http import HTTPStatus

import orjson

from artemis.api.common.coordination.limits import OPERATIONS_MAX
from artemis.api.common.foreign.consul import CatalogNode, Check, Service
from artemis.api.common.text import is_blank
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request, too_many
from artemis.api.http.json_bounds import bounded
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import NOT_APPLIED, ApiResponse, split_headers
from artemis.api.protocols.common.warning_list import WarningList
from artemis.api.protocols.common.warnings import warning_header, warning_headers
from artemis.api.protocols.consul import decoding
from artemis.api.protocols.consul.coordination import Coordination
from artemis.api.protocols.consul.encoding import Json, encode_check, encode_node, encode_service
from artemis.api.protocols.consul.fields import Fields
from artemis.api.protocols.consul.kv import UINT64_MAX, canonical_session, encode_key, invalid_session
from artemis.api.protocols.consul.queries import Queries, status_headers
from artemis.api.protocols.consul.rows import Lines, joined
from artemis.api.protocols.dialects.lenient_json import parse
from artemis.api.service.consul.catalog_verbs import CatalogResult, CatalogVerb
from artemis.api.service.consul.txn import KeyFailure, KeyResult, TransactionFailed, Verb, writes
from artemis.api.service.slicing import Slicer
from artemis.keys.model import KeyVerb

BODY_BYTES_MAX = 512 * 1024
VALUES_PER_OPERATION = 100
_KINDS = ("KV", "Node", "Service", "Check")
_PARTIAL_RESULTS = (
    "The transaction was applied by an earlier request with this id. "
    "Results omits get, get-tree, get-or-empty, and operations on nodes, services and checks."
)


class TransactionRoutes:
    """The handler of transactions. It raises ``HTTPException`` and ``ArtemisError``."""

    def __init__(self, deps: Dependencies, queries: Queries, coordination: Coordination) -> None:
        self._deps = deps
        self._queries = queries
        self._coordination = coordination
        self._transactions = deps.layer.consul.transactions

    async def run(self, request: ApiRequest) -> ApiResponse:
        body, warnings = await request.read_body(BODY_BYTES_MAX), WarningList()
        verbs = self._decode(parse(bounded(body, OPERATIONS_MAX, VALUES_PER_OPERATION)), warnings)
        write, headers = self._coordination.write(request, body), warning_headers(self._deps, warnings)
        meta: Json = {}
        if not writes(verbs):
            status = (await self._coordination.read(request)).status
            meta = {"Index": 0, "LastContact": status.apply_lag_ms * 10**6, "KnownLeader": status.known_leader}
            meta["ConsistencyLevel"] = ""
            headers += split_headers(status_headers(status))
        try:
            results, is_partial = await self._coordination.retrying(
                write.call.deadline, lambda: self._transactions.run(write, verbs)
            )
        except TransactionFailed as exc:
            errors = [{"OpIndex": position, "What": _message(each)} for position, each in exc.failures.items()]
            failure = orjson.dumps({"Results": None, "Errors": errors, **meta})
            response = self._coordination.respond(failure, headers + NOT_APPLIED)
            response.status_code, response.outcome = HTTPStatus.CONFLICT, "condition-failed"
            return response
        headers += warning_headers(self._deps, self._deps.layer.hiding_nodes.warnings(_registered(verbs)))
        if is_partial:
            headers.append(warning_header(_PARTIAL_RESULTS))
        response = self._coordination.respond(b"", headers)
        pieces = joined(self._rows(results), b'{"Results":[', b"]," + orjson.dumps({"Errors": None, **meta})[1:])
        if sum(len(each.value) + 256 if isinstance(each, KeyResult) else 4096 for each in results) > BODY_BYTES_MAX:
            response.stream = pieces
        else:
            response.body = b"".join([piece async for piece in pieces])
        return response

    async def _rows(self, results: Sequence[KeyResult | CatalogResult]) -> AsyncIterator[Lines]:
        slicer = Slicer()
        for result in results:
            line = orjson.dumps(self._encode(result))
            yield [line]
            await slicer.spend(4 + len(line) // 256)

    def _encode(self, result: KeyResult | CatalogResult) -> Json:
        if isinstance(result, KeyResult):
            return {"KV": encode_key(*result)}
        if isinstance(result.subject, CatalogNode):
            node = encode_node(result.subject, self._queries.datacenter, result.revision)
            return {"Node": node | {"Meta": node["Meta"] | self._deps.layer.consul.nodes.member_meta(result.node)}}
        if isinstance(result.subject, Service):
            return {"Service": encode_service(result.subject, result.revision)}
        return {"Check": encode_check(result.node, result.subject, result.service, result.revision)}

    def _decode(self, body: object, warnings: WarningList) -> list[Verb]:
        if body is not None and not isinstance(body, list):
            raise bad_request("body: must be a list of operations")
        if len(body or ()) > OPERATIONS_MAX:
            raise too_many("body", OPERATIONS_MAX, len(body or ()))
        verbs: list[Verb] = []
        for position, each in enumerate(body or ()):
            operation = Fields(each, f"[{position}]", warnings)
            given = [(kind, child) for kind in _KINDS if (child := operation.child(kind)) is not None]
            if len(given) != 1:
                raise bad_request(f"[{position}]: must have exactly one of {', '.join(_KINDS)}")
            kind, fields = given[0]
            verbs.append(_key_verb(fields) if kind == "KV" else self._catalog_verb(kind, fields))
            fields.finish()
            operation.finish()
        return verbs

    def _catalog_verb(self, kind: str, operation: Fields) -> CatalogVerb:
        verb, node = operation.text("Verb"), operation.text("Node") if kind == "Service" else ""
        fields, stores = operation.child(kind) or Fields({}, operation.path(kind)), verb in ("set", "cas")
        index, service_id = fields.integer("ModifyIndex", 0, UINT64_MAX), ""
        self._queries.require_writable(fields.text("Datacenter"))
        node = node if kind == "Service" else str(fields.peek("Node") or "")
        if is_blank(node):
            raise bad_request(f"{(operation if kind == 'Service' else fields).path('Node')}: must not be blank")
        subject: CatalogNode | Service | Check
        if kind == "Node":
            subject = decoding.transaction_node(fields) if stores else CatalogNode(node, "")
        elif kind == "Service":
            subject = decoding.catalog_service(fields) if stores else Service(fields.text("ID"), "")
        else:
            service_id, subject = (
                decoding.catalog_check(fields, node) if stores else ("", Check(fields.text("CheckID")))
            )
        return CatalogVerb(verb, node, subject, index, service_id)


def _key_verb(fields: Fields) -> KeyVerb:
    decoding.require_default_namespace(fields)
    try:
        value = b64decode(fields.text("Value").replace("\n", "").replace("\r", ""), validate=True)
    except (binascii.Error, ValueError):
        raise bad_request(f"{fields.path('Value')}: must be base64") from None
    flags, index = fields.integer("Flags", 0, UINT64_MAX), fields.integer("Index", 0, UINT64_MAX)
    verb = KeyVerb(
        fields.text("Verb"), fields.text("Key"), value, flags, index, canonical_session(fields.text("Session"))
    )
    return verb if verb.stores else KeyVerb(verb.verb, verb.key, index=index, session_id=verb.session_id)


def _quoted(text: str | None) -> str:
    return orjson.dumps(text or "").decode()


def _message(failed: KeyFailure | str) -> str:
    """Why a verb has failed, in Consul's words."""
    if isinstance(failed, str):
        return failed
    verb, failure, entry = failed
    key, holder, revision = _quoted(verb.key), entry and entry.session_id, entry and entry.revision
    specific = {
        ("cas", "stale"): f"failed to set key {key}, index is stale",
        ("delete-cas", "stale"): f"failed to delete key {key}, index is stale",
        ("check-index", "stale"): f"failed index check for key {key}, current modify index {revision} != {verb.index}",
        ("check-index", "missing"): f"failed to check index, key {key} doesn't exist",
        ("check-session", "missing"): f"failed to check session, key {key} doesn't exist",
        ("check-session", "not-held"): (
            f"failed session check for key {key}, current session {_quoted(holder or '')} != {_quoted(verb.session_id)}"
        ),
    }
    general = {
        "no-key": "Must provide key",
        "missing": f"key {key} doesn't exist",
        "exists": f"key {key} exists",
        "held": f"failed to lock key {key}, lock is already held",
        "not-held": f"failed to unlock key {key}, lock isn't held, or is held by another session",
        "no-session": invalid_session(verb.session_id),
        "lock-delay": f"failed to lock key {key} due to lock delay",
        "unknown": f"unknown KV verb {_quoted(verb.verb[:64])}",
    }
    return specific.get((verb.verb, failure)) or general[failure]


def _registered(verbs: Sequence[Verb]) -> Iterator[tuple[str, str]]:
    """The node and the name of each service that the verbs store."""
    for verb in verbs:
        if isinstance(verb, CatalogVerb) and verb.stores and isinstance(verb.subject, Service):
            yield verb.node, verb.subject.name
