"""Serves repeated reads without their handlers. ``repeats.py`` says what a repeat is.

A plan has the response, or its key in the response cache, and the version of the state that it shows. The linearizable
reads that arrive together share a read barrier, which begins after all of them have arrived. Version and token are
checked after it. If either has changed, or the barrier fails, the repeat is passed to its handler.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from contextvars import Context
from functools import partial
from math import inf
from typing import Final

from artemis.api.http.compression import GZIP_HEADERS
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, ReadBasis, ResponseHeaders, header_lines
from artemis.api.http.routing import ApiRoute
from artemis.api.server.extensions import CONNECTION
from artemis.api.server.plans import Plan, WaitingConnection
from artemis.api.service.access.guard import DENIALS
from artemis.api.service.access.principal import Principal
from artemis.errors import ArtemisError

BODY_BYTES_MAX: Final = 64 * 1024
"""A longer body is left to the handler, which sends it without a copy, and accounts for it while it is unread."""
BARRIER_MS: Final = 200
"""How long repeated reads wait for their barrier. Then their handlers take over, for the rest of their timeouts."""
TIMEOUT_MS_MIN: Final = 5 * BARRIER_MS
"""A linearizable read with a shorter timeout gets no shortcut, because ``BARRIER_MS`` would take too much of it."""
COLLECTING_ITERATIONS_MAX: Final = 4
"""For how many event-loop iterations a barrier may wait for further reads."""
BARRIER_PAUSE_S: Final = 2.0
"""For this long after a failed barrier, reads go straight to their handlers, and do not wait twice."""


class RepeatedRead(Plan):
    """The plan of a read."""

    __slots__ = (
        "_repeater",
        "basis",
        "body",
        "checked_index",
        "headers",
        "is_compressed",
        "kind",
        "later_headers",
        "media_type",
        "operation",
        "original",
        "policy_version",
        "principal",
        "status_code",
        "version",
    )

    def __init__(
        self, repeater: ReadRepeater, route: ApiRoute, request: ApiRequest, response: ApiResponse, basis: ReadBasis
    ) -> None:
        self._repeater = repeater
        self.operation = route.operation
        self.kind = route.operation.kind
        self.original = request
        """The request that the handler has served."""
        self.principal = request.principal
        self.policy_version = repeater.policy_version()
        """The version of the tokens and access settings under which the response was built."""
        self.basis = basis
        self.version = repeater.version_of(basis)
        self.checked_index = basis.applied_index
        """The last applied index at which the state had that version."""
        self.status_code = response.status_code
        self.media_type = response.content_type
        self.is_compressed = GZIP_HEADERS[0] in response.raw_headers
        self.body = response.body if basis.content is None else b""
        self.headers = header_lines(response.raw_headers)
        self.later_headers = b""
        """The handler's headers before and after those of ``ReadBasis.status_headers``."""
        if basis.status_headers is not None:
            self.headers, _, self.later_headers = self.headers.partition(basis.status_headers(response.node_status))

    def start(self, connection: WaitingConnection, now: float, idle_s: float) -> bool:
        return self._repeater.start(self, connection, now)


class ReadRepeater:
    """Responds to the repeated reads of one process, and runs their barriers."""

    def __init__(
        self, deps: Dependencies, headers: ResponseHeaders, observe: Callable[[str, str, float], None]
    ) -> None:
        self._node = deps.node
        self._guard = deps.layer.guard
        self._authorizer = deps.layer.authorizer
        self.policy_version = self._authorizer.policy_version
        self._queue = deps.resources.queue
        self._responses = deps.responses
        self._has_filters = deps.filters is not None
        self._headers = headers
        self._observe = observe
        self._reads: list[tuple[RepeatedRead, WaitingConnection, float]] = []
        """The reads for the next barrier, which has not begun yet, each with the event-loop time of its arrival."""
        self._barriers: set[asyncio.Task[None]] = set()
        self._barriers_paused_until = -inf
        self._loop: asyncio.AbstractEventLoop
        self.is_behind: Callable[[], bool] = lambda: False
        """See ``Repeater.is_behind``."""

    def plan(self, route: ApiRoute, request: ApiRequest, response: ApiResponse, basis: ReadBasis) -> RepeatedRead:
        """Make the plan of a read that has passed ``may_plan``."""
        self._loop = request.scope[CONNECTION].loop
        return RepeatedRead(self, route, request, response, basis)

    def may_plan(self, route: ApiRoute, response: ApiResponse, basis: ReadBasis, principal: Principal | None) -> bool:
        """Whether a response to a read stays right for as long as its basis and the access policy are unchanged."""
        if route.operation.is_audited or route.operation.rate_limit is not None:
            return False  # no frequent read has either rule, so only the dispatcher applies them to reads
        if response.rest:
            return False
        if basis.content is None and len(response.body) > BODY_BYTES_MAX:
            return False
        # The result of a discovery filter also depends on the time, and mode ``warn`` has handlers log denials.
        if self._has_filters or self._authorizer.mode == "warn":
            return False

        options = basis.options
        if options.min_revision or options.max_stale_ms is not None or response.consistency != options.consistency:
            return False
        is_linearizable = options.consistency == "linearizable" and options.deadline.timeout_ms >= TIMEOUT_MS_MIN
        if not is_linearizable and options.consistency != "stale":
            return False

        # Neither the state nor the caller's permissions may have changed while the handler built the response.
        if basis.applied_index != self._node.registry.applied_index:
            return False
        return self._authorizer.mode == "off" if principal is None else self._authorizer.is_current(principal)

    def version_of(self, basis: ReadBasis) -> Hashable:
        """The version of a read in the current state.

        It includes the names of the regions, which decide what an id like ``orders@eu`` means, and who may read it.
        """
        registry = self._node.registry
        return basis.version(), tuple(registry.imports.by_name), frozenset(registry.reserved.regions)

    def start(self, read: RepeatedRead, connection: WaitingConnection, arrived_at: float) -> bool:
        """Respond to a stale read, or queue a linearizable one for the next barrier. False if it needs its handler."""
        if self.is_behind():
            return False
        # Check the state before any wait too. Otherwise the first read after each change would wait twice.
        is_unchanged = read.basis.content is None and read.checked_index == self._node.registry.applied_index
        if read.basis.options.consistency == "stale":
            account = connection.accounts[read.kind]
            if not account.must_wait:
                began = account.queue.clock()
                is_served = self._try_respond(read, connection, arrived_at)
                account.queue.charge(account, began)
                return is_served
            if not is_unchanged and self._current_body(read) is None:
                return False
            connection.queue_repeat(account, partial(self._finish_read, read, connection, arrived_at))
            return True
        if arrived_at < self._barriers_paused_until or (not is_unchanged and self._current_body(read) is None):
            return False
        if not self._reads:
            # The task starts in the next event-loop iteration. It must not inherit the context of a request.
            task = self._loop.create_task(self._confirm_reads(), context=Context())
            self._barriers.add(task)
            task.add_done_callback(self._barriers.discard)
        self._reads.append((read, connection, arrived_at))
        return True

    async def _confirm_reads(self) -> None:
        """Serve the waiting reads after a barrier. Reads that arrive from now on need a later one."""
        # A barrier costs as much as several reads, so let it wait while each event-loop iteration brings more of them.
        for _ in range(COLLECTING_ITERATIONS_MAX):
            count = len(self._reads)
            await asyncio.sleep(0)
            if len(self._reads) == count or self._queue.is_congested:
                break
        reads = self._reads
        self._reads = []
        try:
            await self._node.barrier(timeout_ms=BARRIER_MS)
        except ArtemisError:
            self._barriers_paused_until = self._loop.time() + BARRIER_PAUSE_S
            for read, connection, arrived_at in reads:
                connection.plans.waited_ms = int(1000 * (self._loop.time() - arrived_at))
                connection.accounts[read.kind].run_or_queue(connection.serve_repeat)
            return
        for read, connection, arrived_at in reads:
            account = connection.accounts[read.kind]
            if account.must_wait:
                connection.queue_repeat(account, partial(self._finish_read, read, connection, arrived_at))
            else:  # as ``account.run``, whose call is too costly here
                began = account.queue.clock()
                self._finish_read(read, connection, arrived_at)
                account.queue.charge(account, began)

    def _finish_read(self, read: RepeatedRead, connection: WaitingConnection, arrived_at: float) -> None:
        if not self._try_respond(read, connection, arrived_at):
            connection.serve_repeat()

    def _try_respond(self, read: RepeatedRead, connection: WaitingConnection, arrived_at: float) -> bool:
        """Respond from the current state. Returns False if the plan no longer applies."""
        status = self._node.serving_status()
        found = self._current_body(read)
        if found is None or (not status.ready and read.basis.options.consistency == "stale"):
            return False
        if read.principal is not None:
            try:
                # The permission is unchanged, but this also records the use of the token, and of a rotated secret.
                self._guard.authorize(read.operation, read.principal.credentials, read.original.scope["path"])
            except DENIALS:
                return False
        body, revision = found
        basis = read.basis
        head = self._headers.encode(status, revision, basis.options.consistency, read.media_type, len(body))
        head += read.headers
        if basis.status_headers is not None:
            head += basis.status_headers(status) + read.later_headers
        if basis.record is not None:
            basis.record()
        self._observe(read.operation.name, "success", self._loop.time() - arrived_at)
        connection.answer_repeat(read.status_code, head, body)
        return True

    def _current_body(self, read: RepeatedRead) -> tuple[bytes, int] | None:
        """The body that the handler would send now, and its revision. None if the plan cannot tell."""
        if self.policy_version() != read.policy_version:
            return None
        if read.principal is not None and self._authorizer.now_ms() >= read.principal.expires_at_ms:
            return None
        registry = self._node.registry
        basis = read.basis
        if registry.applied_index != read.checked_index:
            if self.version_of(basis) != read.version:
                return None
            read.checked_index = registry.applied_index
        if basis.content is None:
            return read.body, registry.revision
        cached = self._responses.peek(basis.content, gzip=read.original.summary.accepts_gzip)
        if cached is None or cached.imports or cached.is_compressed != read.is_compressed:
            return None  # the response would have other headers
        if len(cached.body) > BODY_BYTES_MAX:
            return None
        return cached.body, registry.revision if cached.revision is None else cached.revision
