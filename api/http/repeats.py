"""Serves heartbeats that repeat the previous request of their connection byte for byte.

Such *repeats* are nearly all requests to a node, and the same bytes always decode to the same renewal. So after a
complete success, the connection keeps the lease ids and the response body. The repeats of all connections wait in one
list, are committed together, and share one encoded response.

Only the decoding is reused. Each repeat passes the usual ``Admission`` checks, and gets its response only after the
commit. If a check fails or a lease is gone, the repeat is passed to the normal handler, which responds.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace
from starlette.exceptions import HTTPException

from artemis.api.http.admission import Admission
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, ResponseHeaders, header_lines
from artemis.api.http.routing import ApiRoute
from artemis.api.load.limits import ResourceLimits
from artemis.api.load.queue import ITEMS_PER_STEP, Account
from artemis.api.server.cadence import WaitingConnection
from artemis.api.server.extensions import CONNECTION
from artemis.api.server.request_age import CADENCE
from artemis.api.service.access.guard import Guard
from artemis.api.service.context import Deadline
from artemis.api.service.pacing import patience_s
from artemis.api.service.registration.batching import Batch
from artemis.api.service.registration.missed import MissedRenewals
from artemis.api.service.registration.renewals import BATCH_LEASES_MAX, RenewalBatcher, RenewedLeases, all_renewed
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import ArtemisError
from artemis.evidence import Renewal
from artemis.outcomes import Renewed


class RepeatedHeartbeat:
    """The heartbeat that one connection is expected to send again."""

    __slots__ = (
        "_repeater",
        "arrived_at",
        "body",
        "connection",
        "deadline",
        "first",
        "leases",
        "request",
        "route",
        "waited_s",
    )

    def __init__(
        self, repeater: Repeater, route: ApiRoute, request: ApiRequest, body: bytes, leases: RenewedLeases
    ) -> None:
        assert request.call is not None
        self._repeater = repeater
        self.route = route
        self.request = request
        self.deadline = replace(request.call.deadline, elapsed=None)
        """The deadline of the request, measured from ``arrived_at``."""
        self.leases = leases
        self.body = body
        """The body of the response to a success."""
        self.connection: WaitingConnection | None = None
        """The connection that awaits the response. None while no repeat is pending."""
        self.arrived_at = 0.0
        """When the waiting heartbeat arrived, on the clock of the event loop."""
        self.waited_s = 0.0
        """The age of the heartbeat when it joined a batch."""
        self.first = 0
        """The position of its first lease in the batch that it has joined."""

    def start(self, connection: WaitingConnection, now: float, idle_s: float) -> None:
        """Queue a repeat that arrived after ``idle_s`` of silence on ``connection``. Implements ``cadence.Repeat``."""
        self.connection = connection
        self.arrived_at = now
        # The previous renewal was committed just before the connection became idle.
        expires_in_ms = self.leases.ttl_ms - int(idle_s * 1000)
        self._repeater.wait(self, patience_s(idle_s, self.deadline.timeout_ms, expires_in_ms))

    def take_connection(self) -> WaitingConnection:
        """Mark the repeat as no longer pending, and return its connection, on which the caller must respond."""
        connection = self.connection
        assert connection is not None
        self.connection = None
        self._repeater.unanswered.pop(self, None)
        return connection


class Repeater:
    """The repeated heartbeats of one process."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        renewals: RenewalBatcher,
        guard: Guard,
        resources: ResourceLimits,
        observe: Callable[[str, str, float], None],
    ) -> None:
        """``observe`` gets the operation, the outcome and the seconds of each request."""
        self._node = node
        self._renewals = renewals
        self._authorizer = guard.authorizer
        self._admission = Admission(guard, resources)
        self._missed = MissedRenewals(node, resources)
        self._account = Account(resources.queue, "renewal")
        self._observe = observe
        self._headers = ResponseHeaders(node)
        self._waiting: list[RepeatedHeartbeat] = []
        self.unanswered: dict[RepeatedHeartbeat, None] = {}
        """The repeats that have no response yet, as an ordered set, oldest first."""
        self._loop: asyncio.AbstractEventLoop
        self.is_behind: Callable[[], bool] = lambda: False
        """Returns whether this process lags behind its node, so that its access tokens may be outdated."""

    def remember(self, route: ApiRoute, request: ApiRequest, response: ApiResponse, leases: RenewedLeases) -> None:
        """Store a successful heartbeat on its connection, so that repeats can skip the handler.

        Does nothing if the response needs extra headers, from the handler or from the CORS middleware.
        """
        scope = request.scope
        cadence = scope.get(CADENCE)
        if cadence is None or not cadence.request or response.raw_headers or request.summary.is_from_browser:
            return
        self._loop = scope[CONNECTION].loop
        cadence.repeat = RepeatedHeartbeat(self, route, request, response.body, leases)

    def wait(self, heartbeat: RepeatedHeartbeat, patience: float) -> None:
        """Queue a heartbeat for the next Raft proposal, which may be delayed by up to ``patience`` seconds.

        A full queue is proposed at once, which bounds the work per proposal.
        """
        if self._account.queue.cpu_share.is_scarce and self._is_beyond_capacity(heartbeat):
            heartbeat.take_connection().shed_repeat()
            return
        self.unanswered[heartbeat] = None
        self._waiting.append(heartbeat)
        is_full = len(self._waiting) >= BATCH_LEASES_MAX
        self._renewals.pacer.defer(self._join, 0.0 if is_full else patience, self._loop)

    def _is_beyond_capacity(self, heartbeat: RepeatedHeartbeat) -> bool:
        """Whether to shed a heartbeat, because the backlog is so long that otherwise all heartbeats would time out."""
        if heartbeat.deadline.extension_ms_max or len(self.unanswered) <= self._account.queue.clients_max:
            return False  # a client that names no timeout may wait for much longer
        backlog_s = heartbeat.arrived_at - next(iter(self.unanswered)).arrived_at
        return 1000 * backlog_s > heartbeat.deadline.timeout_ms * 3 / 4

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
        permission = heartbeat.route.operation.permission
        if permission is not None and self._authorizer.checks(permission) and self.is_behind():
            return False  # the handler first waits until this process knows the current tokens
        try:
            return self._admission.admit(heartbeat.route, heartbeat.request, self._loop, heartbeat.leases.service_ids)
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
        responses: dict[bytes, ApiResponse] = {}
        for start in range(0, len(heartbeats), ITEMS_PER_STEP):
            group = heartbeats[start : start + ITEMS_PER_STEP]
            self._account.run_or_queue(partial(self._respond, batch, group, responses))

    def _respond(
        self, batch: Batch[int, Renewed], heartbeats: list[RepeatedHeartbeat], responses: dict[bytes, ApiResponse]
    ) -> None:
        """Respond to some heartbeats of a finished batch.

        ``responses`` caches the responses built for this batch. Its key is a heartbeat's success body, which identifies
        the client's API dialect.
        """
        try:
            outcome = batch.result()
        except ArtemisError as exc:
            # Error responses are shared too: on an overloaded node, failing must not cost more than serving.
            for heartbeat in heartbeats:
                self._record_failure(heartbeat)
                if heartbeat.body not in responses:
                    responses[heartbeat.body] = self._completed(heartbeat.route.on_refusal(heartbeat.request, exc))
                self._send(heartbeat, responses[heartbeat.body])
            return
        for heartbeat in heartbeats:
            if not all_renewed(outcome, heartbeat.first, len(heartbeat.leases.ids)):
                heartbeat.request.scope[CADENCE].is_counted = True
                heartbeat.take_connection().serve_repeat()
                continue
            if heartbeat.body not in responses:
                status = self._node.serving_status()
                success = ApiResponse(heartbeat.body, "success", status, outcome.revision, "linearizable")
                responses[heartbeat.body] = self._completed(success)
            self._send(heartbeat, responses[heartbeat.body])

    def _record_failure(self, heartbeat: RepeatedHeartbeat) -> None:
        assert heartbeat.request.call is not None
        records = filter(None, map(self._node.registry.with_lease_id, heartbeat.leases.ids))
        self._missed.record(heartbeat.request.call, [Renewal(record.key) for record in records], heartbeat.waited_s)

    def _completed(self, response: ApiResponse) -> ApiResponse:
        """Encode all headers of ``response`` into its ``node_headers``."""
        self._headers.add_to(response)
        response.node_headers += header_lines(response.raw_headers)
        return response

    def _send(self, heartbeat: RepeatedHeartbeat, response: ApiResponse) -> None:
        self._observe(heartbeat.route.operation.name, response.outcome, self._loop.time() - heartbeat.arrived_at)
        heartbeat.take_connection().answer_repeat(response.status_code, response.node_headers, response.body)
