"""Serves heartbeats that repeat the previous request of their connection byte for byte.

They are nearly all requests of a fleet, and the same bytes always decode to the same renewal. So after a complete
success, the connection keeps the lease ids and the response body. The repeats of all connections wait in one list, are
committed together, and share one encoded response.

Only the decoding is reused. Permission and rate limit are checked for each repeat, and the response follows the commit.
A repeat that is refused, or whose lease is gone, has changed nothing, and is passed to its handler after all.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from functools import partial

from artemis.api.http.auth import credentials_of
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, ResponseHeaders, header_lines
from artemis.api.http.routing import ApiRoute
from artemis.api.server.cadence import WaitingConnection
from artemis.api.server.extensions import CONNECTION
from artemis.api.server.request_age import CADENCE
from artemis.api.service.access.guard import DENIALS, Guard
from artemis.api.service.limits import Client, ResourceLimits
from artemis.api.service.pacing import patience_s
from artemis.api.service.registration.batching import Batch
from artemis.api.service.registration.renewals import BATCH_LEASES_MAX, RenewalBatcher, RenewedLeases
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import ArtemisError
from artemis.outcomes import Renewed

ANSWERED_PER_ITERATION = 8
"""Responses that are written in one event-loop iteration, so that a change does not wait for all of them."""


class RepeatedHeartbeat:
    """The heartbeat that one connection is expected to send again."""

    __slots__ = ("_repeater", "arrived_at", "body", "client", "connection", "leases", "request", "route", "timeout_ms")

    def __init__(
        self,
        repeater: Repeater,
        route: ApiRoute,
        request: ApiRequest,
        body: bytes,
        leases: RenewedLeases,
        client: Client,
    ) -> None:
        assert request.call is not None
        self._repeater = repeater
        self.route, self.request, self.body, self.leases, self.client = route, request, body, leases, client
        self.timeout_ms = request.call.deadline.timeout_ms
        self.connection: WaitingConnection | None = None
        """None unless the heartbeat waits."""
        self.arrived_at = 0.0

    def start(self, connection: WaitingConnection, now: float, idle_s: float) -> None:
        self.connection, self.arrived_at = connection, now
        # The previous renewal was committed just before the connection became idle.
        expires_in_ms = self.leases.ttl_ms - int(idle_s * 1000)
        self._repeater.wait(self, patience_s(idle_s, self.timeout_ms, expires_in_ms))

    def take_connection(self) -> WaitingConnection:
        """End the wait. The caller owes the connection a response."""
        connection, self.connection = self.connection, None
        assert connection is not None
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
        self._guard = guard
        self._resources = resources
        self._observe = observe
        self._headers = ResponseHeaders(node)
        self._waiting: list[RepeatedHeartbeat] = []
        self._loop: asyncio.AbstractEventLoop
        self.is_behind: Callable[[], bool] = bool
        """Whether another process of this node may know newer tokens."""

    def remember(self, route: ApiRoute, request: ApiRequest, response: ApiResponse, leases: RenewedLeases) -> None:
        """Expect a successful heartbeat again, unless middleware or further headers take part in its response."""
        scope = request.scope
        cadence = scope.get(CADENCE)
        if cadence is None or not cadence.request or response.raw_headers or request.summary.is_from_browser:
            return
        self._loop = scope[CONNECTION].loop
        cadence.repeat = RepeatedHeartbeat(
            self, route, request, response.body, leases, self._resources.client_of(scope)
        )

    def wait(self, heartbeat: RepeatedHeartbeat, patience: float) -> None:
        """Add a heartbeat to the next proposal. A long list is proposed at once, which bounds the work for it."""
        self._waiting.append(heartbeat)
        is_full = len(self._waiting) >= BATCH_LEASES_MAX
        self._renewals.pacer.defer(self._join, 0.0 if is_full else patience, self._loop)

    def _join(self) -> None:
        waiting, self._waiting, now = self._waiting, [], self._loop.time()
        groups = defaultdict[tuple[int, int], list[RepeatedHeartbeat]](list)
        for each in waiting:
            if self._admits(each):
                # A group ends at its earliest deadline. After a stall, an old heartbeat must not fail the new ones.
                thirds_used = int(3000 * (now - each.arrived_at) / each.timeout_ms)
                groups[each.timeout_ms, thirds_used].append(each)
            else:
                each.take_connection().serve_repeat()
        for (timeout_ms, _), group in groups.items():
            left_ms = max(0, timeout_ms - int(1000 * (now - group[0].arrived_at)))
            for batch, members in self._renewals.join_again([each.leases for each in group], left_ms):
                group_slice = [(group[index], position) for index, position in members]
                batch.on_finished(partial(self._answer, batch, group_slice, 0, {}))

    def _admits(self, heartbeat: RepeatedHeartbeat) -> bool:
        guard, operation = self._guard, heartbeat.route.operation
        if not all(map(self._node.registry.with_lease_id, heartbeat.leases.ids)):
            return False  # before the rate limit, which its handler would charge a second time
        if operation.permission is not None and guard.authorizer.checks(operation.permission):
            if self.is_behind():
                return False
            scope = heartbeat.request.scope
            try:
                principal = guard.authorize(operation, credentials_of(scope), scope["path"])
            except DENIALS:
                return False
            if any(guard.authorizer.service_denial(principal, each) for each in heartbeat.leases.service_ids):
                return False
        return guard.admits(operation, heartbeat.client, self._loop)

    def _answer(
        self,
        batch: Batch[int, Renewed],
        members: list[tuple[RepeatedHeartbeat, int]],
        start: int,
        responses: dict[bytes, ApiResponse],
    ) -> None:
        """``members``: heartbeats, each with the position of its first lease in the batch.

        ``responses``: those built so far, by the body of a success, which identifies the dialect.
        """
        end = start + ANSWERED_PER_ITERATION
        if end < len(members):
            self._loop.call_soon(self._answer, batch, members, end, responses)
        try:
            outcome = batch.result()
        except ArtemisError as exc:
            # Shared like a success: on an overloaded node, failing must not cost more than serving.
            for each, _ in members[start:end]:
                self._resources.pressure.on_heartbeat_failed(each.timeout_ms)
                if each.body not in responses:
                    responses[each.body] = self._completed(each.route.on_refusal(each.request, exc))
                self._send(each, responses[each.body])
            return
        missing = set(outcome.missing_leases)
        for each, first in members[start:end]:
            if missing and not missing.isdisjoint(range(first, first + len(each.leases.ids))):
                each.take_connection().serve_repeat()
                continue
            if (response := responses.get(each.body)) is None:
                success = ApiResponse(
                    each.body, "success", self._node.serving_status(), outcome.revision, "linearizable"
                )
                response = responses[each.body] = self._completed(success)
            self._send(each, response)

    def _completed(self, response: ApiResponse) -> ApiResponse:
        self._headers.add_to(response)
        response.node_headers += header_lines(response.raw_headers)
        return response

    def _send(self, heartbeat: RepeatedHeartbeat, response: ApiResponse) -> None:
        self._observe(heartbeat.route.operation.name, response.outcome, self._loop.time() - heartbeat.arrived_at)
        heartbeat.take_connection().answer_repeat(response.status_code, response.node_headers, response.body)
