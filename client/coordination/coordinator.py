"""What the sessions, locks, campaigns and key views of one client share.

Closing never releases a lock under which work may still run. It releases the locks of its caller and of finished tasks,
and those of a finished thread only if the application has no other thread and does not use gevent. At exit, the
blocking client releases the rest, except those of running daemon threads. A closed client with a custom ``transport``
cannot.
"""

from __future__ import annotations

import logging
import os
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

from artemis.client.connection.connection import Connection
from artemis.client.runtime.base import CLOSE_STEP_S, Runtime
from artemis.model import InstanceKey

logger = logging.getLogger("artemis.client")

CONCURRENT_RELEASES_MAX = 16
RELEASE_S_EACH = 0.005
"""Time that each further session adds to the ``CLOSE_STEP_S`` in which a closing client releases its locks."""
RELEASE_S_MAX = 3.0

Release = Callable[[float], Awaitable[None]]
"""Ends a session in the cluster, within the given number of seconds. A failure is only logged."""


class OwnedResource(Protocol):
    """A session or a campaign, which the client gives up when it closes."""

    instance_key: InstanceKey | None
    """The instance whose unregistration also ends this resource."""

    def give_up(self) -> Release | None:
        """Stop using the resource, or tell the application's code that uses it to stop.

        Return the request that frees it in the cluster, unless somebody else will send that.
        """

    async def wait_released(self, budget_s: float) -> None:
        """After ``give_up``, wait up to ``budget_s`` seconds until that code has stopped."""


class GivenUp(NamedTuple):
    """Resources that have ended in this process, and the requests that are still to be sent for them."""

    resources: Sequence[OwnedResource]
    releases: Sequence[Release]


class Coordinator:
    """Gives sessions, locks, campaigns and key views their connection, and tracks what to release on close."""

    def __init__(self, connection: Connection, cache_dir: str | os.PathLike[str] | None) -> None:
        self.cache_dir = cache_dir
        self.connection = connection
        self.factory = connection.factory
        self.runtime = connection.runtime
        self.key_views: dict[str, list[Any]] = {}
        """The open ``KeyView`` objects of each followed prefix, one for each callback."""
        self._owned = set[OwnedResource]()
        self.runtime.on_reset(self._reset)

    def _reset(self, *, is_fork: bool) -> None:
        # The tracked resources belong to the parent process, or have ended with their event loop.
        self._owned = set()

    def track(self, resource: OwnedResource) -> None:
        """Give ``resource`` up when the client closes. Raises ``ClientClosed`` if that has begun."""
        with self.runtime.lock:
            self.runtime.check_usable()
            self._owned.add(resource)

    def forget(self, resource: OwnedResource) -> None:
        """Stop tracking ``resource``. The caller becomes responsible for releasing it."""
        with self.runtime.lock:
            self._owned.discard(resource)

    async def end_campaigns(self, instance: InstanceKey) -> None:
        """End the campaigns of an instance.

        Otherwise they could win an election on behalf of the next process that registers the same instance.
        """
        with self.runtime.lock:
            campaigns = [each for each in self._owned if each.instance_key == instance]
        await self.release(self.give_up(campaigns))

    @property
    def resources(self) -> tuple[OwnedResource, ...]:
        """The open sessions and campaigns. Once the client is closed, only those that the application still used."""
        with self.runtime.lock:
            return tuple(self._owned)

    def give_up(self, resources: Sequence[OwnedResource]) -> GivenUp:
        """End sessions and campaigns in this process. The caller has to pass the result to ``release``."""
        # One lock acquisition for all: the tasks of hundreds of sessions would compete for each further one.
        with self.runtime.lock:
            return GivenUp(resources, [release for each in resources if (release := each.give_up()) is not None])

    async def release(self, given_up: GivenUp) -> None:
        """Close the sessions in the cluster, and give the holders of the other locks time to release them."""
        clock = self.runtime.clock
        deadline = clock() + release_budget_s(len(given_up.resources))
        await self.send(given_up.releases, deadline)
        for resource in given_up.resources:
            await resource.wait_released(max(0.0, deadline - clock()))

    async def send(self, releases: Sequence[Release], deadline: float) -> None:
        """Send ``releases`` concurrently, until a time on the client's clock."""
        if releases:
            await _ReleaseQueue(self.runtime, releases, deadline).run()


def release_budget_s(count: int) -> float:
    """Return how long a closing client may take to release ``count`` sessions and campaigns."""
    return min(RELEASE_S_MAX, CLOSE_STEP_S + RELEASE_S_EACH * max(0, count - 1))


class _ReleaseQueue:
    """Sends releases concurrently, so that they share round trips and log entries."""

    def __init__(self, runtime: Runtime, releases: Sequence[Release], deadline: float) -> None:
        self._runtime = runtime
        self._deadline = deadline
        self._unsent = deque(releases)
        self._in_flight = 0
        self._finished = runtime.new_event()

    async def run(self) -> None:
        """Return when all are sent and have their responses, or at the deadline."""
        runtime = self._runtime
        # The caller sends too, so this also works if no thread can be started, as during interpreter exit.
        with suppress(RuntimeError):
            for _ in range(min(CONCURRENT_RELEASES_MAX, len(self._unsent)) - 1):
                runtime.start("release", self._send_in_background)
        await self._send_all()
        if self._in_flight:
            await runtime.wait(self._finished, max(0.0, self._deadline - runtime.clock()))
        if self._unsent:
            logger.warning(
                "%d sessions were not closed in time, so they will expire after their TTL", len(self._unsent)
            )

    async def _send_in_background(self) -> None:
        # The application's transport may raise anything. That must not keep the other sessions open.
        while (error := await self._runtime.attempt(self._send_all())) is not None:
            logger.warning("a session could not be closed, so it will expire after its TTL: %r", error)

    async def _send_all(self) -> None:
        runtime = self._runtime
        while True:
            # A signal handler may close the client while its thread holds this lock. Other threads must then not take
            # a release, because they could not send it.
            with runtime.lock:
                budget_s = self._deadline - runtime.clock()
                if not self._unsent or budget_s <= 0:
                    return
                release = self._unsent.popleft()
                self._in_flight += 1
            try:
                await release(budget_s)
            finally:
                with runtime.lock:
                    self._in_flight -= 1
                    if not self._in_flight and not self._unsent:
                        self._finished.set()
