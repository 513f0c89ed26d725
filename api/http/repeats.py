"""Makes the plans (``server/plans.py``) that serve *repeats*, the requests that their client has sent before.

Repeats are nearly all requests to a node, and the same bytes always decode to the same call. So after a success, the
server keeps a plan with what the handler has found out. ``repeated_heartbeats.py`` and ``repeated_reads.py`` serve
the two kinds.

No decision is reused. Each repeat is authorized, counted against its rate limit, charged to its client, and counted in
the metrics. It gets its response only after the commit or the barrier. If a check fails, a lease is gone, or the state
has changed, the repeat is passed to the normal handler, which responds.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.repeated_heartbeats import HeartbeatRepeater, RepeatedHeartbeat
from artemis.api.http.repeated_reads import ReadRepeater
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, ResponseHeaders
from artemis.api.http.routing import ApiRoute
from artemis.api.server.extensions import CONNECTION, PLANS
from artemis.api.server.plans import ConnectionPlans, Plan, PlanSize
from artemis.api.service.access.principal import Principal

_PLAN_BYTES: Final = 2_400
_READ_BYTES: Final = 1_000
_HEAD_BYTES: Final = 2_100
_FIELD_BYTES: Final = 250
"""Estimated memory, without text: any plan, what a read adds, a parsed head, and each header or parameter."""


class Repeater:
    """Decides which requests of one process get a plan, and of which kind."""

    def __init__(self, deps: Dependencies, observe: Callable[[str, str, float], None]) -> None:
        """``observe`` gets the operation, the outcome and the seconds of each request."""
        headers = ResponseHeaders(deps.node)
        self.heartbeats = HeartbeatRepeater(deps, headers, observe)
        self.reads = ReadRepeater(deps, headers, observe)

    @property
    def is_behind(self) -> Callable[[], bool]:
        """Returns whether this process lags behind its node, so that its state and its tokens may be outdated."""
        return self.reads.is_behind

    @is_behind.setter
    def is_behind(self, test: Callable[[], bool]) -> None:
        self.heartbeats.is_behind = self.reads.is_behind = test

    def remember(
        self, route: ApiRoute, request: ApiRequest, response: ApiResponse, principal: Principal | None
    ) -> None:
        """Store a plan for the request, if its repeats can gain from one.

        ``principal``: the caller as it was identified before the handler ran.
        """
        plans: ConnectionPlans | None = request.scope.get(PLANS)
        if plans is None:
            return
        if response.stream is not None:
            plans.close()  # a watch keeps the connection for good, so the lookups before it do not come again
        basis = response.basis
        is_renewal = route.operation.is_heartbeat
        if basis is None and not is_renewal:
            return
        if not plans.request or request.summary.is_from_browser:  # browsers need the CORS middleware
            return
        # Renewals prefer their connection's table, so that a fleet leaves the shared one to proxies and pools.
        tables = (plans.own, plans.shared) if is_renewal else plans.tables_for_read()
        if not tables:
            return

        make: Callable[[], Plan]
        now = request.scope[CONNECTION].loop.time()
        rest_bytes = _PLAN_BYTES + len(plans.origin) + len(plans.request)
        if response.renewed is not None and not response.raw_headers:
            former = plans.find(plans.request)
            if isinstance(former, RepeatedHeartbeat) and former.leases == response.renewed:
                former.answered_at = now
                return  # the plan is still right, and a busy process should not make it again and again
            make = partial(self.heartbeats.plan, route, request, response, response.renewed)
        elif basis is not None and self.reads.may_plan(route, response, basis, principal):
            make = partial(self.reads.plan, route, request, response, basis)
            rest_bytes += _READ_BYTES + 2 * request.summary.length
            if basis.content is None:
                rest_bytes += 2 * len(response.body)  # a version may be as large as the body that it describes
        elif not request.summary.length and plans.find(plans.request) is None:
            make = Plan
        else:
            return
        size = PlanSize(_head_bytes(request, plans.request), rest_bytes)
        if (table := plans.make_room(tables, sum(size), now, is_renewal=is_renewal)) is None:
            return
        plan = make()
        plan.request = plans.request
        plan.head = plans.head
        plan.header_list = request.scope["headers"]
        plan.is_renewal = is_renewal
        plan.size = size
        plan.used_at = now
        table.add((plans.origin, plans.request), plan)
        request.detach()


def _head_bytes(request: ApiRequest, sent: bytes) -> int:
    """Estimate the memory of the head of the request ``sent``, parsed and decoded."""
    query: bytes = request.scope["query_string"]
    fields = len(request.scope["headers"]) + query.count(b"&") + query.count(b",") + query.count(b"%")
    return _HEAD_BYTES + _FIELD_BYTES * fields + 2 * (len(sent) - request.summary.length) + 3 * len(query)
