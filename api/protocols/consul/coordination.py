"""What the routes of keys, sessions and transactions share: waiting for a leader, blocking queries, error statuses.

Consul's clients treat almost any failure as a lost lock. So a request waits for a leader as long as it would in Consul.
If it still cannot be served, it gets HTTP 500, which those clients retry (``api.server.statuses``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Protocol, TypeVar

from msgspec.structs import replace
from starlette.exceptions import HTTPException

from artemis.api.common.errors import QuotaExceeded, StateConflict
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import call_context
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, Headers, write_failed
from artemis.api.http.routing import Handler
from artemis.api.protocols.common.long_poll import client_gone
from artemis.api.protocols.common.responses import http_error, refusal_for
from artemis.api.protocols.consul.queries import STALE, BlockingRead, Queries, known_index, reject_unsupported
from artemis.api.service.consul.draft import Write
from artemis.api.service.consul.keys import EMPTY_INDEX
from artemis.api.service.consul.sessions import SessionRefused
from artemis.api.service.context import Deadline
from artemis.api.service.coordination.wakeups import Topic, Wait
from artemis.api.service.discovery.consistency import ReadOptions, ReadResult
from artemis.api.service.writes.retries import idempotency_key
from artemis.errors import ArtemisError, Unavailable

LEADER_WAIT_MS = 7_000
"""How long a request waits for a leader, unless it names a timeout. It is Consul's ``rpc_hold_timeout``."""
LEADER_WAIT_MS_MIN = 500
RETRY_S = 0.05
LEADER_CHECK_S = 2.0
"""How often a ``consistent`` blocking query checks for a leader. Lock holders watch their lock with such queries."""
NO_LEADER = "No cluster leader"
_WRITE_PARAMETERS = ("acquire", "cas", "dc", "flags", "recurse", "release")
_NO_CHANGE = Topic("key", "")


class View(Protocol):
    """A result for which a query can block."""

    @property
    def consul_index(self) -> int: ...

    @property
    def topic(self) -> Topic | None: ...


T = TypeVar("T")
V = TypeVar("V", bound=View)


def internal_error(message: str) -> HTTPException:
    """HTTP 500, which Consul also returns for many invalid requests."""
    return HTTPException(HTTPStatus.INTERNAL_SERVER_ERROR, message)


class Coordination:
    """Request handling common to keys, sessions and transactions. The methods raise ``HTTPException``."""

    def __init__(self, deps: Dependencies, queries: Queries) -> None:
        self._deps = deps
        self._queries = queries
        self._predates_restore = deps.layer.consul.keys.predates_restore

    async def serve(self, handler: Handler, request: ApiRequest) -> ApiResponse:
        """Run a handler, and give its domain errors the statuses that Consul's clients expect."""
        try:
            return await handler(request)
        except Unavailable as exc:
            message = refusal_for(self._deps, exc).message
            message = message if self._deps.node.status().known_leader else f"{NO_LEADER}: {message}"
            raise write_failed(HTTPStatus.INTERNAL_SERVER_ERROR, message, definite=exc.definite) from None
        except SessionRefused as exc:
            raise internal_error(exc.message) from None
        except QuotaExceeded as exc:
            raise HTTPException(HTTPStatus.INSUFFICIENT_STORAGE, exc.message) from None
        except StateConflict as exc:  # clients parse every 409 as the result of a transaction
            raise bad_request(exc.message) from None
        except ArtemisError as exc:
            raise http_error(exc) from None

    # Waiting for a leader

    def has_default_timeout(self, request: ApiRequest) -> bool:
        return request.parsed(self._deps.options.named_timeout_ms) is None

    def _deadline(self, request: ApiRequest, elapsed: Callable[[], float] | None = None) -> Deadline:
        named_ms = request.parsed(self._deps.options.named_timeout_ms)
        if named_ms is not None:
            return Deadline(named_ms, elapsed).started()
        settings, status = self._deps.settings, self._deps.node.serving_status()
        leader_wait_ms = max(settings.request_timeout_ms, min(LEADER_WAIT_MS, settings.request_timeout_ms_max))
        # Subtract the time since the leader was lost. A lock holder that uses a partitioned member then exhausts its
        # retries, and stops, before the rest of the cluster can give its lock to another client.
        spent_ms = status.apply_lag_ms if status.ready and not status.known_leader else 0
        timeout_ms = max(leader_wait_ms - spent_ms, LEADER_WAIT_MS_MIN)
        return Deadline.default(timeout_ms, settings.request_timeout_ms_max, elapsed).started()

    async def retrying(self, deadline: Deadline, attempt: Callable[[], Awaitable[T]]) -> T:
        """Retry ``attempt`` until the deadline while it raises ``Unavailable`` without having taken effect, as when
        there is no leader. Give up at once if the node is stopping."""
        clock = asyncio.get_running_loop().time
        started_at = clock()
        left = deadline.remaining(self._deps.node)
        while True:
            try:
                return await attempt()
            except Unavailable as exc:
                last_attempt_at = started_at + left.extended_ms(self._deps.node) / 1000 - 2 * RETRY_S
                if not exc.definite or self._deps.layer.wakeups.is_draining or clock() >= last_attempt_at:
                    raise
            await asyncio.sleep(RETRY_S)

    # Writes

    def write(self, request: ApiRequest, body: bytes = b"", host: str = "") -> Write:
        """Parse what all writes have in common."""
        reject_unsupported(request)
        self._queries.require_writable(request.parameters.get("dc"))
        options = self._deps.options.write(request)
        key = None
        if options.expected_revision is not None:
            raise bad_request("If-Match: is not supported here, nor is If-None-Match; use cas")
        if options.request_id is not None:
            parameters = sorted(pair for pair in request.query if pair[0] in _WRITE_PARAMETERS)
            owner = None if request.principal is None else request.principal.owner
            content = "consul", request.method, request.scope["raw_path"], parameters, body, host, owner
            key = idempotency_key(options.request_id, content)
        call = call_context(request, options)
        call = request.call = replace(call, deadline=self._deadline(request, call.deadline.elapsed))
        return Write(call, key)

    def respond(self, body: bytes, headers: Headers | None = None, revision: int | None = None) -> ApiResponse:
        """The response to a write."""
        revision = self._deps.layer.catalog.revision if revision is None else revision
        return ApiResponse(body, "success", self._deps.node.status(), revision, "linearizable", headers or ())

    # Reads

    async def read(self, request: ApiRequest, seen_revision: int = 0, *, may_fall_back: bool = False) -> ReadResult:
        """Wait until the state is as current as the request asks for, and as ``seen_revision``.

        ``may_fall_back``: without a quorum, serve a request that names no consistency mode from the local state.
        """
        options, deadline = self._queries.read_options_after(request, seen_revision), self._deadline(request)
        falls_back = may_fall_back and options.may_fall_back

        async def attempt() -> ReadResult:
            left = options.deadline if falls_back else deadline.remaining(self._deps.node)
            wanted = ReadOptions(options.consistency, 0, None, left, falls_back)
            return await self._deps.layer.consistency.wait(wanted)

        return await self.retrying(deadline, attempt)

    async def blocking(
        self, request: ApiRequest, look: Callable[[], V], *, may_fall_back: bool = False
    ) -> tuple[BlockingRead, V]:
        """Return the result of ``look`` once its index exceeds that of the request, or the wait is over."""
        query = request.parameters
        known, wait_s = known_index(query), self._queries.wait_ms(query) / 1000
        read = await self.read(request, 0 if known == EMPTY_INDEX else known, may_fall_back=may_fall_back)
        view = look()
        # Return at once if the client's index is outdated, or predates a restore from backup: the client may then have
        # seen writes that the backup lacks.
        if known < view.consul_index or (known > view.consul_index > 1 and self._predates_restore(known)):
            return BlockingRead(read, view.consul_index), view
        wakeups, clock = self._deps.layer.wakeups, asyncio.get_running_loop().time
        ends_at, step_s = clock() + wait_s, LEADER_CHECK_S if "consistent" in query else wait_s
        gone = asyncio.ensure_future(client_gone(request))
        try:
            while True:
                wait = Wait(round(min(step_s, ends_at - clock()) * 1000), lambda: asyncio.shield(gone))
                topic, revision = view.topic or _NO_CHANGE, self._deps.layer.catalog.revision
                has_changed = await wakeups.wait(topic, wait) < self._deps.layer.catalog.revision
                # Without a leader, this node may be missing changes, so repeat the consistency check.
                if read.level != "stale" and not self._deps.node.status().known_leader and not gone.done():
                    read = await self.read(request, may_fall_back=may_fall_back)
                    has_changed = has_changed or revision != read.revision
                is_over = gone.done() or wakeups.is_draining or clock() >= ends_at - RETRY_S / 5
                if has_changed or is_over:
                    view = look()
                    # No topic means that the caller may read no key, perhaps because its token was changed meanwhile.
                    if is_over or view.consul_index > known or view.topic is None:
                        break
        finally:
            gone.cancel()
        now = await self._deps.layer.consistency.wait(STALE)  # never suspends, so ``view`` is still current
        return BlockingRead(replace(now, level=read.level), view.consul_index), view
