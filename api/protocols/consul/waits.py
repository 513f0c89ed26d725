"""The wait of a blocking query for services, nodes or checks.

The index rises with every change of a service or of the catalog, but most changes do not affect a body that is filtered
by ``?passing`` or ``?tag=``, or the list of service names. So a wait continues while the body stays the same.

Nothing here outlasts the query's deadline, except by the rounding to ``GRID_S``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.response_cache import Content
from artemis.api.protocols.common.long_poll import next_changes
from artemis.api.protocols.consul.service_names import ServiceNames
from artemis.api.service.discovery.feed import NodeTopic, Subscription
from artemis.api.service.waiters import TIMER_S

GRID_S = 0.1
GRID_WAIT_S_MIN = 2.0
"""Waits of at least this length end at a multiple of ``GRID_S``, because responses cost far less when they are sent
together. Clients allow for that: Consul adds up to a sixteenth of the wait."""


class Wait:
    """One request's wait, from its arrival until its deadline."""

    def __init__(self, deps: Dependencies, request: ApiRequest, wait_ms: int) -> None:
        self._deps = deps
        self._request = request
        self._clock = asyncio.get_running_loop().time
        self._began = self._clock()
        self.wait_s = wait_ms / 1000

    def restart(self) -> None:
        self._began = self._clock()

    @property
    def left_s(self) -> float:
        return max(0.0, self._began + self.wait_s - self._clock())

    @property
    def has_expired(self) -> bool:
        return self.left_s < TIMER_S

    async def for_change(
        self, services: Sequence[str] | None, region: str | None = None, nodes: NodeTopic | None = None
    ) -> bool:
        """Wait for a change of ``services``, and return whether there was one.

        None means all local services, or all that are imported from ``region``. Changes of instances that lookups hide
        count too. ``nodes``: which changes of nodes also end the wait.
        """
        with self._subscribe(services, region) as subscription:
            if nodes is not None:
                subscription.interrupt_on_nodes(nodes)
            found = await next_changes(subscription, self._request, round(1000 * self.left_s))
            return bool(getattr(found, "changes", True))

    async def for_other_body(
        self,
        services: Sequence[str] | None,
        region: str | None,
        nodes: NodeTopic | None,
        index: Callable[[], int],
        bodies: Callable[[], Sequence[Content]],
    ) -> None:
        """Wait until ``index()`` has risen, and the digest of one of the ``bodies()`` differs.

        Comparing is only an optimization: without bodies or without their digests, any change ends the wait. The first
        three arguments are those of ``for_change``.
        """
        seen = index()
        before = await self._digests(bodies())
        if index() != seen:
            before = None  # the body may mix several states
        while True:
            if index() == seen:  # else the state has changed while a digest was computed
                has_changes = await self.for_change(services, region, nodes)
                if not has_changes and index() == seen:
                    break
            seen = index()
            if before is None or self.has_expired or await self._digests(bodies()) != before:
                break

    async def _digests(self, bodies: Sequence[Content]) -> list[bytes] | None:
        digests: list[bytes] = []
        for content in bodies:
            if (digest := await self._deps.responses.digest(content, self.left_s)) is None:
                return None
            digests.append(digest)
        return digests or None

    async def for_other_names(self, names: ServiceNames, region: str | None) -> None:
        """Wait until the list of services differs from that of its last update."""
        grant = self._request.grant
        # The query has a subscription of its own only for its timer, and to appear in the list of watchers.
        with self._subscribe(None, region) as subscription:
            subscription.is_passive = True
            # With another read limit, the client's body is unknown, so any change of the catalog ends the wait.
            grant.on_scope_change = lambda _before, _after: subscription.activate()
            names.add_waiter(subscription, grant.read_scope)
            try:
                await next_changes(subscription, self._request, round(1000 * self.left_s))
            finally:
                names.remove_waiter(subscription)
                grant.on_scope_change = None

    async def for_expiry(self, content: Content) -> None:
        """Wait until a large list may be built again, so that its watchers do not cause a build for every change."""
        delay_s = min(self.left_s, self._deps.responses.expires_at(content) - self._clock())
        if delay_s > 0:
            await asyncio.sleep(delay_s)

    def _subscribe(self, services: Sequence[str] | None, region: str | None) -> Subscription:
        request = self._request
        client = self._deps.resources.client_of(request.scope)
        regions = () if region is None else (region,)
        subscription = self._deps.layer.feed.subscribe(
            None, services, client, hidden=True, regions=regions, actor=request.grant.actor
        )
        if self.wait_s >= GRID_WAIT_S_MIN:
            subscription.grid_s = GRID_S
        return subscription
