"""Makes the plans (``server/plans.py``) that serve *repeats*, the requests that their connection has sent before.

Repeats are nearly all requests to a node, and the same bytes always decode to the same call. So after a success, the
connection keeps a plan with what the handler has found out. ``repeated_heartbeats.py`` and ``repeated_reads.py`` serve
the two kinds.

No decision is reused. Each repeat is authorized, counted against its rate limit, charged to its client, and counted in
the metrics. It gets its response only after the commit or the barrier. If a check fails, a lease is gone, or the state
has changed, the repeat is passed to the normal handler, which responds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.repeated_heartbeats import HeartbeatRepeater
from artemis.api.http.repeated_reads import ReadRepeater
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse, ResponseHeaders
from artemis.api.http.routing import ApiRoute
from artemis.api.server.extensions import PLANS
from artemis.api.server.plans import ConnectionPlans, Plan
from artemis.api.service.access.principal import Principal

_PLAN_BYTES: Final = 4_500
_FIELD_BYTES: Final = 250
"""Estimated memory of a plan, and of each header or parameter of its request, without their text."""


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
        if plans.skips_request():
            return
        size = _size_of(request, plans.request)
        plan: Plan
        if response.renewed is not None and not response.raw_headers:
            plan = self.heartbeats.plan(route, request, response, response.renewed)
            request.detach()
        elif response.basis is not None and self.reads.may_plan(route, response, response.basis, principal):
            plan = read = self.reads.plan(route, request, response, response.basis)
            size += 2 * len(read.body)  # a version may be as large as the body that it describes
            request.detach()
        elif not request.summary.length and plans.request not in plans.by_request:
            plan = Plan()
        else:
            return
        plans.put(plan, size)


def _size_of(request: ApiRequest, sent: bytes) -> int:
    """Estimate the memory of a plan without a read's body. It holds the request as ``sent``, parsed, and decoded."""
    query: bytes = request.scope["query_string"]
    fields = len(request.scope["headers"]) + query.count(b"&") + query.count(b",") + query.count(b"%")
    return _PLAN_BYTES + _FIELD_BYTES * fields + 3 * len(sent) + 3 * len(query)
