"""``/v1/session``: Consul's session API.

A native session appears here with half its TTL, no node, and the behavior ``delete``.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Sequence
from http import HTTPStatus
from typing import NamedTuple

import orjson
from starlette.exceptions import HTTPException

from artemis.api.common.coordination.limits import SESSION_NAME_BYTES_MAX
from artemis.api.common.errors import SessionNotFound
from artemis.api.common.text import shown
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.json_bounds import bounded
from artemis.api.http.requests import ApiRequest
from artemis.api.http.response_cache import uncached
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.common.warning_list import WarningList
from artemis.api.protocols.common.warnings import warning_headers
from artemis.api.protocols.consul.coordination import Coordination, internal_error
from artemis.api.protocols.consul.decoding import UUID, require_default_namespace
from artemis.api.protocols.consul.encoding import Json
from artemis.api.protocols.consul.fields import Fields, nanoseconds_of, text_of
from artemis.api.protocols.consul.hosts import Hosts
from artemis.api.protocols.consul.queries import BlockingRead, Queries, path_name
from artemis.api.protocols.consul.rows import Lines, joined
from artemis.api.protocols.dialects.lenient_json import parse
from artemis.api.service.consul.sessions import AGENT_CHECK, TTL_FACTOR, SessionRequest
from artemis.api.service.coordination.wakeups import ANY_SESSION, Topic
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, slices
from artemis.coordination.model import Session, SessionTerms

SECOND_NS = 10**9
TTL_NS_MIN, TTL_NS_MAX = 10 * SECOND_NS, 86_400 * SECOND_NS
LOCK_DELAY_NS = 15 * SECOND_NS
BODY_BYTES_MAX = 64 * 1024
UNBOUNDED = "The session has no TTL, and serfHealth never fails here. It keeps its locks until it is destroyed, even if"
UNBOUNDED += " its client dies. Give it a TTL or a check."
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


class _SessionsView(NamedTuple):
    consul_index: int
    topic: Topic = ANY_SESSION


class SessionRoutes:
    """Handlers of the session API. They raise ``HTTPException`` and ``ArtemisError``."""

    def __init__(self, deps: Dependencies, queries: Queries, coordination: Coordination, hosts: Hosts) -> None:
        self._deps = deps
        self._queries = queries
        self._coordination = coordination
        self._hosts = hosts
        self._sessions = deps.layer.consul.sessions

    async def create(self, request: ApiRequest) -> ApiResponse:
        body, host, warnings = await request.read_body(BODY_BYTES_MAX), self._hosts.of(request), WarningList()
        sent = parse(bounded(body)) if body.strip() else None
        wanted = _decode(Fields({} if sent is None else sent, "", warnings))
        write = self._coordination.write(request, body, host.address)
        session_id = await self._coordination.retrying(
            write.call.deadline, lambda: self._sessions.create(write, host, wanted)
        )
        if (session := self._sessions.get(session_id)) is not None and session.is_unbounded:
            warnings.add(UNBOUNDED)
        return self._coordination.respond(orjson.dumps({"ID": session_id}), warning_headers(self._deps, warnings))

    async def renew(self, request: ApiRequest) -> ApiResponse:
        session_id, write = _session_id(request), self._coordination.write(request)
        try:
            await self._coordination.retrying(
                write.call.deadline, lambda: self._deps.layer.sessions.renew(write.call, session_id)
            )
            session = self._sessions.get(session_id)
        except SessionNotFound:
            session = None
        if session is None:
            raise HTTPException(HTTPStatus.NOT_FOUND, f"Session id '{session_id}' not found")
        return self._coordination.respond(orjson.dumps([_encode(session)]))

    async def destroy(self, request: ApiRequest) -> ApiResponse:
        session_id, write = _session_id(request), self._coordination.write(request)
        await self._coordination.retrying(
            write.call.deadline, lambda: self._deps.layer.sessions.close(write.call, session_id, is_consul_api=True)
        )
        return self._coordination.respond(b"true")

    async def info(self, request: ApiRequest) -> ApiResponse:
        session_id, result = _session_id(request), await self._blocking(request)
        session = self._sessions.get(session_id)
        return result.response(orjson.dumps([] if session is None else [_encode(session)]))

    async def all(self, request: ApiRequest) -> ApiResponse:
        return await self._list(request, None)

    async def of_node(self, request: ApiRequest) -> ApiResponse:
        return await self._list(request, path_name(request, "a node name"))

    async def _list(self, request: ApiRequest, node: str | None) -> ApiResponse:
        result = await self._blocking(request)
        sessions = await self._sessions.visible(self._deps.layer.authorizer.refreshed(request.principal), node)
        return result.response(await uncached(joined(_rows(sessions))))

    async def _blocking(self, request: ApiRequest) -> BlockingRead:
        self._queries.require_datacenter(request.parameters.get("dc"))
        return (await self._coordination.blocking(request, lambda: _SessionsView(self._sessions.consul_index)))[0]


def _session_id(request: ApiRequest) -> str:
    session_id = path_name(request, "a session id")
    if not UUID.fullmatch(session_id):
        raise internal_error(f"failed session lookup: the id must be a UUID, not {shown(session_id)}")
    return session_id.lower()


def _decode(fields: Fields) -> SessionRequest:
    """Decode ``session/create``. As in Consul, unknown fields are not errors."""
    require_default_namespace(fields)
    name, node, behavior, ttl = map(fields.text, ("Name", "Node", "Behavior", "TTL"))
    short_name = _CONTROL.sub(" ", name).encode()[:SESSION_NAME_BYTES_MAX].decode(errors="ignore")
    if short_name != name:  # `consul lock` puts its whole command line there
        fields.warnings.add(f"Name: was cut to {SESSION_NAME_BYTES_MAX} bytes, without control characters.")
    delay_ns = _lock_delay_ns(fields)
    has_checks, has_node_checks = "Checks" in fields, "NodeChecks" in fields
    checks, node_checks, service_checks = (_ids(fields, each) for each in ("Checks", "NodeChecks", "ServiceChecks"))
    if not has_node_checks:  # an empty ``Checks`` is how older clients opt out of the default node check
        node_checks = () if has_checks and not checks else (AGENT_CHECK,)
    if checks == (AGENT_CHECK,):  # the default of older clients, which Consul does not store
        checks = None
    fields.ignore("ID", "CreateIndex", "ModifyIndex")
    fields.finish(warn_only=True)
    if behavior not in ("", "release", "delete"):
        raise internal_error(f"Invalid Behavior setting '{behavior[:64]}'")
    terms = SessionTerms(
        node=node,
        releases_keys=behavior != "delete",
        lock_delay_ns=delay_ns,
        ttl=ttl,
        checks=checks,
        node_checks=node_checks,
        service_checks=service_checks,
    )
    return SessionRequest(short_name, -(-_ttl_ns(ttl) // 1_000_000), terms)


def _ids(fields: Fields, name: str) -> tuple[str, ...] | None:
    def read(value: object, path: str) -> str:
        return Fields(value, path).text("ID") if name == "ServiceChecks" else text_of(value, path)

    is_null, ids = fields.peek(name) is None, fields.items(name, read)
    return None if is_null else tuple(ids)


def _lock_delay_ns(fields: Fields) -> int:
    value = fields.peek("LockDelay")
    if value is None:
        return LOCK_DELAY_NS
    if value == "":
        raise bad_request("LockDelay: must be a duration such as 15s, not empty")
    delay_ns = fields.nanoseconds("LockDelay")
    return delay_ns * SECOND_NS if not isinstance(value, str) and 0 <= delay_ns < 1_000 else delay_ns


def _ttl_ns(text: str) -> int:
    try:
        ttl_ns = nanoseconds_of("TTL", text or "0")
    except HTTPException as exc:
        raise internal_error(f"Session TTL '{text[:64]}' invalid: {exc.detail}") from None
    if ttl_ns and not TTL_NS_MIN <= ttl_ns <= TTL_NS_MAX:  # Patroni takes the minimum from this message
        raise internal_error(f"Invalid Session TTL '{ttl_ns}', must be between [10s=24h0m0s]")
    return ttl_ns


def _encode(session: Session) -> Json:
    """Encode a session. One created through the native API has no Consul settings, and gets the closest equivalents."""
    terms = session.terms or SessionTerms(node="", releases_keys=False, ttl=f"{session.ttl_ms // TTL_FACTOR}ms")
    services = (
        None if terms.service_checks is None else [{"ID": each, "Namespace": ""} for each in terms.service_checks]
    )
    return {
        "ID": session.id,
        "Name": session.name,
        "Node": terms.node,
        "LockDelay": terms.lock_delay_ns,
        "Behavior": "release" if terms.releases_keys else "delete",
        "TTL": terms.ttl,
        "NodeChecks": terms.node_checks,
        "ServiceChecks": services,
        **({"Checks": terms.checks} if terms.checks else {}),
        "CreateIndex": session.revision,
        "ModifyIndex": session.revision,
    }


async def _rows(sessions: Sequence[Session]) -> AsyncIterator[Lines]:
    async for some in slices(sessions, HEAVY_BATCH_SIZE):
        yield [orjson.dumps(_encode(each)) for each in some]
