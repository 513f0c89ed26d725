"""Writes: register, heartbeat and unregister (``java-http.md`` 4.2 and 4.4, ``rust-http.md`` 1.2).

Each request becomes at most one command, so its changes appear together. Heartbeats share commands, and may need a
second one for leases that this node knew and the log no longer has. ``propose`` in ``writes`` hands commands to the
node, which forwards them to the leader (``consensus/proposals.py``).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from artemis.api.http.context import HandlerContext
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import NOT_APPLIED, ApiResponse, Headers, Refusal
from artemis.api.protocols.artemis.dialects import Dialect, Failure, Kind
from artemis.api.protocols.artemis.dialects.bodies import WriteBody
from artemis.api.protocols.artemis.dialects.shapes import SentInstance
from artemis.api.protocols.artemis.registry.heartbeats import Heartbeats
from artemis.api.protocols.artemis.registry.instances import key_of_sent, name_write, to_instance
from artemis.api.protocols.artemis.registry.lease_ttl import LeaseTtl
from artemis.api.protocols.artemis.registry.writes import (
    NOTHING_SENT,
    Places,
    Written,
    audited,
    conditions_of,
    conflicts,
    nothing_accepted,
    propose,
    record_headers,
)
from artemis.api.server.arrivals import budget_left
from artemis.commands import Register, Registration, Unregister
from artemis.outcomes import Conflict, Registered, Unregistered


class RegistryRoutes:
    """Handlers of writes. They raise ``HTTPException`` for requests that cannot be read."""

    def __init__(self, context: HandlerContext, places: Places) -> None:
        self._context = context
        self._node = context.node
        self._ttl = LeaseTtl(context.settings)
        self._places = places
        self._heartbeats = Heartbeats(context.node, places)

    async def register(self, request: ApiRequest) -> ApiResponse:
        """Register instances, all in one command."""
        options = self._context.options.write(request)
        body = await self._context.written(request)
        dialect = request.dialect
        if not body.instances:
            return self._nothing_sent("register", dialect, body)
        failures: list[Failure] = []
        items: list[Registration] = []
        accepted: list[SentInstance] = []
        for sent in filter(None, body.instances):
            if (failure := self._places.failure(sent, dialect, request.caller)) is not None:
                failures.append(failure)
            elif isinstance(ttl_ms := self._ttl.of(sent, strict=dialect.strict), str):
                failures.append(Failure(sent, "bad-request", ttl_ms))
            else:
                items.append(Registration(to_instance(sent), ttl_ms))
                accepted.append(sent)
        request.audit_fields = partial(audited, accepted, failures)
        conditions = conditions_of(accepted, body, options.expected_revision)
        if not items:
            return self._answer("register", dialect, body, nothing_accepted(self._node, failures))
        name = name_write(options.request_id, "register", body.instances, (), options.expected_revision)
        command = Register(tuple(items), conditions)
        left_ms = budget_left(request.scope, options.timeout_ms)
        outcome = await propose(self._node, command, Registered, name, left_ms, request.address)
        if outcome.refused:
            failures += conflicts(accepted, outcome.refused)
            headers = _present(outcome.refused, len(items))
        else:
            headers = record_headers(outcome.revision, outcome.lease_ids[0])
            if len(items) > 1:  # no ETag, which would name a single one
                headers = headers[1:]
        written = Written(failures, outcome.revision, len(items) - len(outcome.refused))
        return self._answer("register", dialect, body, written, headers)

    async def unregister(self, request: ApiRequest) -> ApiResponse:
        """Remove instances, all in one command."""
        options = self._context.options.write(request)
        body = await self._context.written(request)
        dialect = request.dialect
        if not body.instances and not body.keys:
            return self._nothing_sent("unregister", dialect, body)
        accepted, failures = self._places.sort(body, dialect, request.caller)
        request.audit_fields = partial(audited, accepted, failures)
        conditions = conditions_of(accepted, body, options.expected_revision)
        if not accepted:
            return self._answer("unregister", dialect, body, nothing_accepted(self._node, failures))
        name = name_write(
            options.request_id, "unregister", body.instances or (), body.keys or (), options.expected_revision
        )
        command = Unregister(tuple(map(key_of_sent, accepted)), conditions)
        left_ms = budget_left(request.scope, options.timeout_ms)
        outcome = await propose(self._node, command, Unregistered, name, left_ms, request.address)
        failures += conflicts(accepted, outcome.refused)
        # Missing instances are a success too: every Java registration begins with an unregister.
        written = Written(failures, outcome.revision, len(accepted) - len(outcome.refused))
        return self._answer("unregister", dialect, body, written, _present(outcome.refused, len(accepted)))

    async def heartbeat(self, request: ApiRequest) -> ApiResponse:
        """Renew the leases of instances."""
        options = self._context.options.write(request)
        body = await self._context.written(request)
        dialect = request.dialect
        if not body.instances and not body.keys:
            return self._nothing_sent("heartbeat", dialect, body)
        left_ms = budget_left(request.scope, options.timeout_ms)
        written = await self._heartbeats.beat(body, dialect, left_ms, request.caller, options.expected_revision)
        return self._answer("heartbeat", dialect, body, written)

    def _nothing_sent(self, kind: Kind, dialect: Dialect, body: WriteBody) -> ApiResponse:
        # An empty list of keys belongs to the snake_case contract, in either spelling.
        if body.keys is not None or (body.instances is not None and dialect.strict):
            return self._answer(kind, dialect, body, Written((), self._node.registry.revision, 0, ordered=False))
        raise Refusal("bad-request", NOTHING_SENT)

    def _answer(
        self, kind: Kind, dialect: Dialect, body: WriteBody, done: Written, headers: Sequence[tuple[bytes, bytes]] = ()
    ) -> ApiResponse:
        return ApiResponse(
            dialect.written(kind, done.failures, by_key=bool(body.keys)),
            "partial_fail" if done.failures else "success",
            self._node.status(),
            done.revision,
            "linearizable" if done.ordered else None,
            (*NOT_APPLIED, *headers) if done.failures and not done.applied else headers,
        )


def _present(refused: Sequence[Conflict], proposed: int) -> Headers:
    """Headers with the present record, if the only instance was refused."""
    return record_headers(refused[0].revision, refused[0].epoch) if proposed == 1 and refused else []
