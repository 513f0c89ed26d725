"""Serves *repeats*, the requests that their connection has sent before, from the plans of ``server/plans.py``.

Repeats are nearly all requests to a node, and the same bytes always decode to the same call. So after a success, the
connection keeps a plan with what the handler has found out:

- *Heartbeats:* the lease ids and the response body. The repeats of all connections wait in one list, are committed
  together, and share one encoded response.
- *Reads:* the response, or its key in the response cache, and the version of the state that it shows. The linearizable
  reads that arrive together share a read barrier, which begins after all of them have arrived.

No decision is reused. Each repeat is authorized, counted against its rate limit, charged to its client, and counted in
the metrics. It gets its response only after the commit or the barrier. If a check fails, a lease is gone, or the state
has changed, the repeat is passed to the normal handler, which responds.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Hashable
from contextvars import Context
from functools import partial
from math import inf
from operator import attrgetter
from typing import Final

from msgspec.structs import replace
from starlette.exceptions import HTTPException

from artemis.api.http.admission import Admission
from artemis.api.http.compression import GZIP_HEADERS
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, ReadBasis, ResponseHeaders, header_lines
from artemis.api.http.routing import ApiRoute
from artemis.api.load.queue import ITEMS_PER_STEP, OVERDUE_S, Account
from artemis.api.server.extensions import CONNECTION, PLANS
from artemis.api.server.plans import REPEAT_IDLE_S_MIN, ConnectionPlans, Plan, WaitingConnection
from artemis.api.service.access.guard import DENIALS
from artemis.api.service.access.principal import Principal
from artemis.api.service.context import Deadline
from artemis.api.service.pacing import GROUP_INTERVAL_MS, max_delay_s
from artemis.api.service.registration.batching import Batch
from artemis.api.service.registration.missed import MissedRenewals
from artemis.api.service.registration.renewals import BATCH_LEASES_MAX, RenewedLeases, all_renewed
from artemis.errors import ArtemisError
from artemis.leases.evidence import Renewal
from artemis.outcomes import Renewed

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

_PLAN_BYTES: Final = 4_500
_FIELD_BYTES: Final = 250
"""Estimated memory of a plan, and of each header or parameter of its request, without their text."""


class RepeatedHeartbeat(Plan):
    """The plan of a heartbeat."""

    __slots__ = (
        "_repeater",
        "answered_at",
        "arrived_at",
        "beat_header",
        "body",
        "connection",
        "deadline",
        "first",
        "is_renewable",
        "leases",
        "original",
        "respond_by",
        "route",
        "waited_s",
    )

    def __init__(
        self, repeater: Repeater, route: ApiRoute, request: ApiRequest, response: ApiResponse, leases: RenewedLeases
    ) -> None:
        assert request.call is not None
        self._repeater = repeater
        self.route = route
        self.original = request
        """The request that the handler has served."""
        self.deadline = replace(request.call.deadline, elapsed=None)
        """The deadline of the request, measured from ``arrived_at``."""
        self.leases = leases
        self.is_renewable = response.is_renewable
        self.beat_header = response.beat_header
        self.body = response.body
        """The body of the response to a success."""
        self.connection: WaitingConnection | None = None
        """The connection that awaits the response. None while no repeat is pending."""
        self.arrived_at = 0.0
        """When the waiting heartbeat arrived, on the clock of the event loop."""
        self.answered_at: float = request.scope[CONNECTION].loop.time()
        """When the previous one got its response, on the same clock."""
        self.respond_by = 0.0
        """When the waiting heartbeat reaches its maximum delay, on the same clock."""
        self.waited_s = 0.0
        """The age of the heartbeat when it joined a batch."""
        self.first = 0
        """The position of its first lease in the batch that it has joined."""

    def start(self, connection: WaitingConnection, now: float, idle_s: float) -> bool:
        if idle_s < REPEAT_IDLE_S_MIN:
            return False
        # Eureka's clients wait for long, and are never shed. Their backlog would delay each commit until sessions and
        # other clients with short timeouts fail, so the work queue has to hold them back.
        if self.is_renewable is not None and self._repeater.backlog_s(now) > OVERDUE_S:
            return False
        self.connection = connection
        self.arrived_at = now
        # The previous renewal was committed just before its response. Other requests may have followed it.
        expires_in_ms = self.leases.ttl_ms - int(max(idle_s, now - self.answered_at) * 1000)
        max_delay = max_delay_s(idle_s, self.deadline.timeout_ms, expires_in_ms)
        self.respond_by = now + max_delay
        self._repeater.wait(self, max_delay)
        return True

    def take_connection(self) -> WaitingConnection:
        """Mark the repeat as no longer pending, and return its connection, on which the caller must respond."""
        connection = self.connection
        assert connection is not None
        self.connection = None
        self._repeater.unanswered.pop(self, None)
        return connection


class RepeatedRead(Plan):
    """The plan of a read."""

    __slots__ = (
        "_repeater",
        "arrived_at",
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
        self, repeater: Repeater, route: ApiRoute, request: ApiRequest, response: ApiResponse, basis: ReadBasis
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
        self.arrived_at = 0.0
        """When the latest repeat arrived, on the clock of the event loop."""

    def start(self, connection: WaitingConnection, now: float, idle_s: float) -> bool:
        self.arrived_at = now
        return self._repeater.start_read(self, connection)


class Repeater:
    """Makes the plans of one process, and serves their repeats."""

    def __init__(self, deps: Dependencies, observe: Callable[[str, str, float], None]) -> None:
        """``observe`` gets the operation, the outcome and the seconds of each request."""
        self._node = deps.node
        self._renewals = deps.layer.registration.renewals
        self._guard = deps.layer.guard
        self._authorizer = deps.layer.authorizer
        self.policy_version = self._authorizer.policy_version
        self._admission = Admission(self._guard, deps.resources)
        self._missed = MissedRenewals(deps.node, deps.resources)
        self._account = Account(deps.resources.queue, "renewal")
        self._responses = deps.responses
        self._has_filters = deps.filters is not None
        self._observe = observe
        self._headers = ResponseHeaders(deps.node)
        self._waiting: list[RepeatedHeartbeat] = []
        self.unanswered: dict[RepeatedHeartbeat, None] = {}
        """The heartbeats that have no response yet, as an ordered set, oldest first."""
        self._reads: list[tuple[RepeatedRead, WaitingConnection]] = []
        """The reads for the next barrier, which has not begun yet."""
        self._barriers: set[asyncio.Task[None]] = set()
        self._barriers_paused_until = -inf
        self._loop: asyncio.AbstractEventLoop
        self.is_behind: Callable[[], bool] = lambda: False
        """Returns whether this process lags behind its node, so that its state and its tokens may be outdated."""

    # Making plans

    def remember(
        self, route: ApiRoute, request: ApiRequest, response: ApiResponse, principal: Principal | None
    ) -> None:
        """Store a plan for the request on its connection, if its repeats can gain from one.

        ``principal``: the caller as it was identified before the handler ran.
        """
        plans: ConnectionPlans | None = request.scope.get(PLANS)
        if plans is None:
            return
        if response.stream is not None:
            plans.clear()  # a watch keeps the connection for good, so the lookups before it do not come again
        if response.basis is None and route.operation.kind != "renewal":
            return
        if not plans.request or request.summary.is_from_browser:  # browsers need the CORS middleware
            return
        self._loop = request.scope[CONNECTION].loop
        size = _size_of(request, plans.request)
        plan: Plan
        if response.renewed is not None and not response.raw_headers:
            self._drop_former_heartbeats(plans, response.renewed)
            plan = RepeatedHeartbeat(self, route, request, response, response.renewed)
            request.detach()
        elif response.basis is not None and self._may_plan_read(route, response, response.basis, principal):
            plan = read = RepeatedRead(self, route, request, response, response.basis)
            size += 2 * len(read.body)  # a version may be as large as the body that it describes
            request.detach()
        elif not request.summary.length and plans.request not in plans.by_request:
            plan = Plan()
        else:
            return
        plans.put(plan, size)

    def _drop_former_heartbeats(self, plans: ConnectionPlans, leases: RenewedLeases) -> None:
        """Drop the plans that a heartbeat for ``leases`` replaces. Otherwise each change would leave one."""
        exists = self._node.registry.with_lease_id
        for plan in list(plans.by_request.values()):
            if isinstance(plan, RepeatedHeartbeat):
                ids = plan.leases.ids
                if ids == leases.ids or not all(map(exists, ids)):
                    plans.discard(plan.request)

    def _may_plan_read(
        self, route: ApiRoute, response: ApiResponse, basis: ReadBasis, principal: Principal | None
    ) -> bool:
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

    # Reads

    def start_read(self, read: RepeatedRead, connection: WaitingConnection) -> bool:
        """Respond to a stale read, or queue a linearizable one for the next barrier. False if it needs its handler."""
        if self.is_behind():
            return False
        if read.basis.options.consistency == "stale":
            account = connection.accounts[read.kind]
            if account.must_wait:
                return False
            began = account.queue.clock()
            is_served = self._node.serving_status().ready and self._try_respond(read, connection)
            account.queue.charge(account, began)
            return is_served
        if read.arrived_at < self._barriers_paused_until:
            return False
        # Check the state before the barrier too. Otherwise the first read after each change would wait for two.
        is_unchanged = read.basis.content is None and read.checked_index == self._node.registry.applied_index
        if not is_unchanged and self._current_body(read) is None:
            return False
        if not self._reads:
            # The task starts in the next event-loop iteration. It must not inherit the context of a request.
            task = self._loop.create_task(self._confirm_reads(), context=Context())
            self._barriers.add(task)
            task.add_done_callback(self._barriers.discard)
        self._reads.append((read, connection))
        return True

    async def _confirm_reads(self) -> None:
        """Serve the waiting reads after a barrier. Reads that arrive from now on need a later one."""
        # A barrier costs as much as several reads, so let it wait while each event-loop iteration brings more of them.
        for _ in range(COLLECTING_ITERATIONS_MAX):
            count = len(self._reads)
            await asyncio.sleep(0)
            if len(self._reads) == count or self._account.queue.is_congested:
                break
        reads = self._reads
        self._reads = []
        try:
            await self._node.barrier(timeout_ms=BARRIER_MS)
        except ArtemisError:
            self._barriers_paused_until = self._loop.time() + BARRIER_PAUSE_S
            for read, connection in reads:
                read.original.scope[PLANS].waited_ms = int(1000 * (self._loop.time() - read.arrived_at))
                connection.accounts[read.kind].run_or_queue(connection.serve_repeat)
            return
        for read, connection in reads:
            account = connection.accounts[read.kind]
            if account.must_wait:
                account.start_later(partial(self._finish_read, read, connection))
            else:  # as ``account.run``, whose call is too costly here
                began = account.queue.clock()
                self._finish_read(read, connection)
                account.queue.charge(account, began)

    def _finish_read(self, read: RepeatedRead, connection: WaitingConnection) -> None:
        if not self._try_respond(read, connection):
            connection.serve_repeat()

    def _try_respond(self, read: RepeatedRead, connection: WaitingConnection) -> bool:
        """Respond from the current state. Returns False if the plan no longer applies."""
        found = self._current_body(read)
        if found is None:
            return False
        if read.principal is not None:
            try:
                # The permission is unchanged, but this also records the use of the token, and of a rotated secret.
                self._guard.authorize(read.operation, read.principal.credentials, read.original.scope["path"])
            except DENIALS:
                return False
        body, revision = found
        basis = read.basis
        status = self._node.serving_status()
        head = self._headers.encode(status, revision, basis.options.consistency, read.media_type, len(body))
        head += read.headers
        if basis.status_headers is not None:
            head += basis.status_headers(status) + read.later_headers
        if basis.record is not None:
            basis.record()
        self._observe(read.operation.name, "success", self._loop.time() - read.arrived_at)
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

    # Heartbeats

    def wait(self, heartbeat: RepeatedHeartbeat, max_delay: float) -> None:
        """Queue a heartbeat for the next Raft proposal, which may be delayed by up to ``max_delay`` seconds.

        A full queue is proposed at once, which bounds the work per proposal.
        """
        if self._account.queue.cpu_share.is_scarce and self._is_beyond_capacity(heartbeat):
            heartbeat.take_connection().shed_repeat(heartbeat.original.scope["path"])
            return
        self.unanswered[heartbeat] = None
        self._waiting.append(heartbeat)
        is_full = len(self._waiting) >= BATCH_LEASES_MAX
        self._renewals.pacer.defer(self._join, 0.0 if is_full else max_delay, self._loop)

    def _is_beyond_capacity(self, heartbeat: RepeatedHeartbeat) -> bool:
        """Whether to shed a heartbeat, because the backlog is so long that otherwise all heartbeats would time out."""
        if heartbeat.deadline.extension_ms_max or len(self.unanswered) <= self._account.queue.clients_max:
            return False  # a client that names no timeout may wait for much longer
        return 1000 * self.backlog_s(heartbeat.arrived_at) > heartbeat.deadline.timeout_ms * 3 / 4

    def backlog_s(self, now: float) -> float:
        """For how long the oldest heartbeat without a response has waited."""
        return now - next(iter(self.unanswered)).arrived_at if self.unanswered else 0.0

    def _join(self) -> None:
        """Add the waiting heartbeats to the proposal that the pacer is about to make."""
        waiting = self._waiting
        self._waiting = []
        now = self._loop.time()
        # A batch times out at the earliest deadline of its heartbeats. After a stall, an old heartbeat must not fail
        # the new ones, so they are grouped by their timeout and by how many thirds of it have passed.
        groups = defaultdict[tuple[Deadline, int], list[RepeatedHeartbeat]](list)
        lacks_cpu = self._account.queue.cpu_share.is_scarce
        for heartbeat in waiting:
            if not self._admits(heartbeat):
                heartbeat.take_connection().serve_repeat()
                continue
            timeout_s = heartbeat.deadline.timeout_ms / 1000
            heartbeat.waited_s = now - heartbeat.arrived_at
            if lacks_cpu and heartbeat.waited_s < timeout_s:
                heartbeat.waited_s = 0.0  # as for any heartbeat, a wait for the CPU does not count against its timeout
            groups[heartbeat.deadline, int(3 * heartbeat.waited_s / timeout_s)].append(heartbeat)
        for (deadline, _), group in groups.items():
            waited_ms = int(1000 * group[0].waited_s)
            self._join_batches(group, replace(deadline, timeout_ms=deadline.timeout_ms - waited_ms))

    def _admits(self, heartbeat: RepeatedHeartbeat) -> bool:
        """Whether a repeat may skip its handler. Otherwise the normal path repeats these checks and responds."""
        if not all(map(self._node.registry.with_lease_id, heartbeat.leases.ids)):
            return False  # checked before the rate limit, or the normal path would count the request twice
        if heartbeat.is_renewable is not None and not heartbeat.is_renewable():
            return False
        permission = heartbeat.route.operation.permission
        if permission is not None and self._authorizer.checks(permission) and self.is_behind():
            return False  # the handler first waits until this process knows the current tokens
        try:
            return self._admission.admit(heartbeat.route, heartbeat.original, self._loop, heartbeat.leases.service_ids)
        except HTTPException:
            return False

    def _join_batches(self, heartbeats: list[RepeatedHeartbeat], left: Deadline) -> None:
        """Add heartbeats to as many batches as needed. When a batch finishes, its heartbeats get their responses."""
        batch = None
        members: list[RepeatedHeartbeat] = []
        for heartbeat in heartbeats:
            if batch is None or len(batch.items) >= BATCH_LEASES_MAX:
                batch = self._renewals.open_batch(left, self._loop)
                members = []
                batch.on_finished.append(partial(self._on_finished, batch, members))
            heartbeat.first = batch.add(heartbeat.leases.ids)
            members.append(heartbeat)

    def _on_finished(self, batch: Batch[int, Renewed], heartbeats: list[RepeatedHeartbeat]) -> None:
        responses: dict[tuple[str, bytes], ApiResponse] = {}
        # Respond to a large batch group by group, so that it holds up no other work, but within each one's maximum
        # delay. A process that is short of CPU would wake up too late, and leaves the order to its work queue.
        may_pause = not self._account.queue.cpu_share.is_scarce
        heartbeats.sort(key=attrgetter("respond_by"))
        now = self._loop.time()
        for number, start in enumerate(range(0, len(heartbeats), ITEMS_PER_STEP)):
            group = heartbeats[start : start + ITEMS_PER_STEP]
            step = partial(self._respond, batch, group, responses)
            at = min(now + number * GROUP_INTERVAL_MS / 1000, group[0].respond_by)
            if may_pause and at > now:
                self._loop.call_at(at, self._account.run_or_queue, step)
            else:
                self._account.run_or_queue(step)

    def _respond(
        self,
        batch: Batch[int, Renewed],
        heartbeats: list[RepeatedHeartbeat],
        responses: dict[tuple[str, bytes], ApiResponse],
    ) -> None:
        """Respond to some heartbeats of a finished batch.

        ``responses`` caches the responses built for this batch. Its key has a heartbeat's success body, which
        identifies the client's API dialect, and for an error also the path, which Eureka's errors show.
        """
        try:
            outcome = batch.result()
        except ArtemisError as exc:
            # Error responses are shared too: on an overloaded node, failing must not cost more than serving.
            for heartbeat in heartbeats:
                self._record_failure(heartbeat)
                key = heartbeat.original.scope["path"], heartbeat.body
                if key not in responses:
                    responses[key] = self._completed(heartbeat.route.on_refusal(heartbeat.original, exc))
                self._send(heartbeat, responses[key])
            return
        for heartbeat in heartbeats:
            if not all_renewed(outcome, heartbeat.first, len(heartbeat.leases.ids)):
                heartbeat.original.scope[PLANS].is_counted = True
                heartbeat.take_connection().serve_repeat()
                continue
            key = "", heartbeat.body
            if key not in responses:
                status = self._node.serving_status()
                success = ApiResponse(heartbeat.body, "success", status, outcome.revision, "linearizable")
                responses[key] = self._completed(success)
            self._send(heartbeat, responses[key])

    def _record_failure(self, heartbeat: RepeatedHeartbeat) -> None:
        assert heartbeat.original.call is not None
        records = filter(None, map(self._node.registry.with_lease_id, heartbeat.leases.ids))
        self._missed.record(heartbeat.original.call, [Renewal(record.key) for record in records], heartbeat.waited_s)

    def _completed(self, response: ApiResponse) -> ApiResponse:
        """Encode all headers of ``response`` into its ``node_headers``."""
        self._headers.add_to(response)
        response.node_headers += header_lines(response.raw_headers)
        return response

    def _send(self, heartbeat: RepeatedHeartbeat, response: ApiResponse) -> None:
        heartbeat.answered_at = self._loop.time()
        age_s = heartbeat.answered_at - heartbeat.arrived_at
        self._observe(heartbeat.route.operation.name, response.outcome, age_s)
        head = response.node_headers
        if heartbeat.beat_header is not None and response.outcome == "success":
            head += heartbeat.beat_header(age_s)
        connection = heartbeat.take_connection()
        account = connection.accounts["renewal"]
        account.run(connection.answer_repeat, response.status_code, head, response.body)


def _size_of(request: ApiRequest, sent: bytes) -> int:
    """Estimate the memory of a plan without a read's body. It holds the request as ``sent``, parsed, and decoded."""
    query: bytes = request.scope["query_string"]
    fields = len(request.scope["headers"]) + query.count(b"&") + query.count(b",") + query.count(b"%")
    return _PLAN_BYTES + _FIELD_BYTES * fields + 3 * len(sent) + 3 * len(query)
