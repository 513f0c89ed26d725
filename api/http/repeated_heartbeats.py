"""Serves repeated heartbeats without their handlers. ``repeats.py`` says what a repeat is.

A plan has the lease ids and the response body. The repeats of all connections wait in one list, are committed together,
and share one encoded response. Each is authorized and counted against its rate limit before the commit, and gets its
response only after it. If a check fails or a lease is gone, the repeat is passed to its handler.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Hashable
from functools import partial
from operator import attrgetter
from typing import Final

from msgspec.structs import replace
from starlette.exceptions import HTTPException

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, ResponseHeaders, header_lines
from artemis.api.http.routing import ApiRoute
from artemis.api.load.queue import ITEMS_PER_STEP, OVERDUE_S, Account
from artemis.api.server.extensions import CONNECTION
from artemis.api.server.plans import Plan, WaitingConnection
from artemis.api.service.context import Deadline
from artemis.api.service.pacing import GROUP_INTERVAL_MS, max_delay_s
from artemis.api.service.registration.batching import Batch
from artemis.api.service.registration.missed import MissedRenewals
from artemis.api.service.registration.renewals import BATCH_LEASES_MAX, RenewedLeases, all_renewed
from artemis.errors import ArtemisError
from artemis.leases.evidence import Renewal
from artemis.outcomes import Renewed

PACED_IDLE_S_MIN: Final = 0.25
"""A heartbeat after this much idle time is *paced*. A connection has only a few per second, so they skip the work
queue (``load/queue.py``). The others are *back to back*, and may be a flood."""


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
        "is_paced",
        "is_renewable",
        "leases",
        "original",
        "respond_by",
        "route",
        "waited_s",
    )

    def __init__(
        self,
        repeater: HeartbeatRepeater,
        route: ApiRoute,
        request: ApiRequest,
        response: ApiResponse,
        leases: RenewedLeases,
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
        self.is_paced = True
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
        if self.connection is not None:
            return False  # the same heartbeat is pending on another connection
        self.is_paced = idle_s >= PACED_IDLE_S_MIN
        account = connection.accounts["renewal"]
        if not self.is_paced and (account.must_wait or account.queue.cpu_share.is_scarce):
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


class HeartbeatRepeater:
    """Batches the repeated heartbeats of one process, and responds to them."""

    def __init__(
        self, deps: Dependencies, headers: ResponseHeaders, observe: Callable[[str, str, float], None]
    ) -> None:
        self._node = deps.node
        self._renewals = deps.layer.registration.renewals
        self._authorizer = deps.layer.authorizer
        self._admission = deps.admission
        self._missed = MissedRenewals(deps.node, deps.resources)
        self._account = Account(deps.resources.queue, "renewal")
        self._headers = headers
        self._observe = observe
        self._waiting: list[RepeatedHeartbeat] = []
        self.unanswered: dict[RepeatedHeartbeat, None] = {}
        """The heartbeats that have no response yet, as an ordered set, oldest first."""
        self._loop: asyncio.AbstractEventLoop
        self.is_behind: Callable[[], bool] = lambda: False
        """See ``Repeater.is_behind``."""

    def plan(
        self, route: ApiRoute, request: ApiRequest, response: ApiResponse, leases: RenewedLeases
    ) -> RepeatedHeartbeat:
        """Make the plan of a heartbeat that has renewed ``leases``."""
        self._loop = request.scope[CONNECTION].loop
        return RepeatedHeartbeat(self, route, request, response, leases)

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
        if not heartbeat.is_paced:  # it takes part in group commit, as in its handler
            self._renewals.pacer.schedule(max_delay, heartbeat.deadline.timeout_ms, self._loop)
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
        queue = self._account.queue
        lacks_cpu = queue.cpu_share.is_scarce
        for heartbeat in waiting:
            began = queue.clock()
            is_admitted = self._admits(heartbeat)
            if not heartbeat.is_paced and heartbeat.connection is not None:  # so that a flood is soon throttled
                queue.charge(heartbeat.connection.accounts["renewal"], began)
            if not is_admitted:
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
        responses: dict[Hashable, ApiResponse] = {}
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
        responses: dict[Hashable, ApiResponse],
    ) -> None:
        """Respond to some heartbeats of a finished batch.

        ``responses`` caches the responses built for this batch. Its key has a heartbeat's success body, which
        identifies the client's API dialect. For an error it also has the path, which Eureka's errors show, and whether
        the client asks for an error status.
        """
        key: Hashable
        try:
            outcome = batch.result()
        except ArtemisError as exc:
            # Error responses are shared too: on an overloaded node, failing must not cost more than serving.
            for heartbeat in heartbeats:
                self._record_failure(heartbeat)
                request = heartbeat.original
                key = request.scope["path"], request.summary.wants_http_errors, heartbeat.body
                if key not in responses:
                    responses[key] = self._completed(heartbeat.route.on_refusal(request, exc))
                self._send(heartbeat, responses[key])
            return
        for heartbeat in heartbeats:
            if not all_renewed(outcome, heartbeat.first, len(heartbeat.leases.ids)):
                connection = heartbeat.take_connection()
                connection.plans.is_counted = True
                connection.serve_repeat()
                continue
            key = heartbeat.body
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
