"""Runs calls against the cluster, and discovers its members."""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from artemis.client.connection.actions import AttemptResult, Done, SendRequest
from artemis.client.connection.call import Call
from artemis.client.connection.factory import CallFactory
from artemis.client.connection.failures import FailureLog
from artemis.client.connection.policy import RetryBudget
from artemis.client.connection.pool import HttpPool
from artemis.client.runtime.base import Event, Runtime
from artemis.errors import ArtemisError, Unavailable

logger = logging.getLogger("artemis.client")

T = TypeVar("T")
Exchange = Callable[[SendRequest], Awaitable[AttemptResult]]

DISCOVERY_BUDGET_S = 1.0
"""Timeout of member discovery. Short, because it delays an ordinary call."""

_inherited_pools: list[object] = []
"""Pools that a forked child inherited. They are never closed, because closing a TLS connection may write to the
parent's socket."""


class Connection:
    """A client's access to its cluster. Threads or tasks may share it."""

    def __init__(self, runtime: Runtime, factory: CallFactory, new_pool: Callable[[], HttpPool[Any]]) -> None:
        self.runtime = runtime
        self.factory = factory
        self._new_pool = new_pool
        self._pool = new_pool()
        factory.session.is_closing = False
        self.can_stream = self._pool.can_stream
        self.can_interrupt = self._pool.can_interrupt
        """Whether closing the client aborts long polls. With a custom blocking transport it does not."""
        runtime.on_reset(self._reset)

    def _reset(self, *, is_fork: bool) -> None:
        if is_fork:
            _inherited_pools.append(self._pool)
            self.factory.rng.seed()  # so that the child's jitter differs from the parent's
        self._pool = self._new_pool()
        self.factory.session.forget_outage()  # an outage seen before the reset may have ended unnoticed

    @property
    def is_in_outage(self) -> bool:
        """Whether the client has logged that the registry does not respond, and not yet that it does again."""
        return self.factory.session.outage_call is not None

    def failure_log(self, what: str) -> FailureLog:
        """Create the log of the background task ``what``."""
        return FailureLog(what, self.runtime.clock, lambda: self.is_in_outage)

    async def call(self, call: Call[T], interrupt: Event | None = None, exchange: Exchange | None = None) -> T:
        """Run ``call`` to completion. Setting ``interrupt`` fails it at its next backoff.

        ``exchange`` makes the attempts, in place of ``self.exchange``.
        """
        runtime = self.runtime
        result: AttemptResult | None = None
        while True:
            with runtime.lock:
                action = call.step(result, runtime.clock())
            match action:
                case Done():
                    return action.value
                case SendRequest():
                    result = await (exchange or self.exchange)(action)
                case pause_s:
                    result = None
                    await runtime.wait(interrupt or runtime.new_event(), pause_s)
                    if interrupt and interrupt.is_set():
                        raise call.error("the client is closing", runtime.clock())

    async def read(self, call: Call[T], interrupt: Event | None = None, exchange: Exchange | None = None) -> T:
        """Run a read-only call, then discover the members if that is due."""
        value = await self.call(call, interrupt, exchange)
        await self.discover_members()
        return value

    async def exchange(self, send: SendRequest) -> AttemptResult:
        """Make one attempt."""
        self.runtime.stop_if_inherited()
        self.runtime.check_context()  # a greenlet of the application may have begun the call before a fork
        try:
            return await self._pool.exchange(send)
        finally:
            self.runtime.stop_if_inherited()

    async def discover_members(self, budget_s: float = math.inf) -> bool:
        """Refresh the list of nodes from the cluster if that is due. Return whether a request was made."""
        runtime = self.runtime
        nodes = self.factory.nodes
        with runtime.lock:
            if runtime.is_closed or not nodes.discovery_is_due(runtime.clock()):
                return False
        no_retries = RetryBudget(burst=0.0, ratio=0.0, per_s=0.0)
        call = self.factory.members(min(budget_s, DISCOVERY_BUDGET_S), no_retries)
        try:
            members = await self.call(call, runtime.stopping)
        except ArtemisError as exc:
            logger.debug("the other nodes are not known yet: %s", exc)
            if isinstance(exc, Unavailable):
                with runtime.lock:
                    nodes.discovery_failed(runtime.clock())
        else:
            with runtime.lock:
                nodes.set_discovered(member.url for member in members)
        return True

    def interrupt(self) -> None:
        """Abort long polls, because the client closes."""
        self.factory.session.is_closing = True
        self._pool.interrupt()

    def interrupt_task(self, task: Any) -> None:
        """Abort the long poll of one thread or task, which is a result of ``Runtime.current_task``."""
        self._pool.interrupt_task(task)

    async def close_of_thread(self) -> None:
        """Close the connections that are tied to the current thread, because it ends."""
        await self._pool.close_of_thread()

    async def close(self) -> None:
        """Close the connections. Later calls still work, but close their connection when they end."""
        await self._pool.close()
