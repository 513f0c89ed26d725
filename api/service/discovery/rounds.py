"""Quorum rounds that blocking queries share.

A linearizable read has to follow a quorum round (read barrier) that began after the read arrived. A blocking query
usually waits for seconds before it reads, so its round need not begin at once. All queries that arrive within
``DELAY_S`` share one round, which runs while they wait. The first of them that has to respond earlier starts the round
at once, so a change is delayed by one round at most.
"""

from __future__ import annotations

import asyncio
from contextvars import Context

from artemis.access.scopes import ServiceScope
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.discovery.consistency import ReadConsistency, ReadOptions, is_current
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import Unavailable

DELAY_S = 0.25
"""How long a round collects queries before it starts by itself."""
WAIT_S_MIN = 1.0
"""A query with a shorter wait has its own round first. A shared one might not end within the wait."""


class SharedRound:
    """One quorum round, which starts after all of its queries have joined it."""

    def __init__(self, consistency: ReadConsistency, options: ReadOptions) -> None:
        self._consistency = consistency
        self._options = options
        self._task: asyncio.Task[int | None] | None = None
        # An empty context, so that the round does not keep the request that has created it in memory.
        self._timer = asyncio.get_running_loop().call_later(DELAY_S, self._start, context=Context())

    @property
    def has_started(self) -> bool:
        return self._task is not None

    async def finish(self) -> int | None:
        """Start the round if necessary, and wait for it. Returns the revision at its end, or None if it failed."""
        task = self._start()
        return task.result() if task.done() else await asyncio.shield(task)

    def _start(self) -> asyncio.Task[int | None]:
        if self._task is None:
            self._timer.cancel()
            self._task = asyncio.create_task(self._run(), context=Context())
        return self._task

    async def _run(self) -> int | None:
        try:
            read = await self._consistency.wait(self._options)
        except Unavailable:
            return None
        # A fallback to the local state confirms nothing. A member that lags may catch up before its queries end.
        return read.revision if read.level == self._options.consistency else None


class SharedRounds:
    """Hands out the next round for reads with the same ``options``."""

    def __init__(self, node: ReplicatedRegistry, consistency: ReadConsistency, options: ReadOptions) -> None:
        self._node = node
        self._consistency = consistency
        self._options = options
        self._next: SharedRound | None = None

    def may_share(
        self,
        options: ReadOptions,
        wait_s: float,
        *,
        seen_revision: int,
        names_other_region: bool,
        service_id: str | None,
        scope: ServiceScope | None,
    ) -> bool:
        """Whether a query may begin to wait on the local state, and ``join`` a round instead of having its own first.

        It may not if the round could decide whether it is refused. A member without a leader may have to refuse at
        once. A lagging one may not know the revision that the client has seen, the region that it names, or that its
        read limit (``scope``) covers the service. ``service_id`` is None for a query of all services.
        """
        if options != self._options or wait_s < WAIT_S_MIN or names_other_region:
            return False
        status = self._node.serving_status()
        return (
            status.known_leader
            and is_current(status)
            and seen_revision <= self._node.registry.revision
            and (service_id is None or may_read(scope, service_id))
        )

    def join(self) -> SharedRound:
        """Return a round that has not started yet."""
        if self._next is None or self._next.has_started:
            self._next = SharedRound(self._consistency, self._options)
        return self._next
