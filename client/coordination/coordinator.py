"""What the sessions, locks, campaigns and key views of one client share."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, Protocol

from artemis.client.connection.connection import Connection
from artemis.client.runtime.base import CLOSE_STEP_S
from artemis.model import InstanceKey


class OwnedResource(Protocol):
    """A session or a campaign, which the client gives up when it closes."""

    instance_key: InstanceKey | None
    """The instance whose unregistration also ends this resource."""

    async def give_up(self, budget_s: float) -> None:
        """Give the resource up within ``budget_s`` seconds, or tell the application's code that uses it to stop."""

    async def wait_released(self, budget_s: float) -> None:
        """After ``give_up``, wait up to ``budget_s`` seconds until that code has stopped."""


class Coordinator:
    """Gives sessions, locks, campaigns and key views their connection, and tracks what to release on close."""

    def __init__(self, connection: Connection, cache_dir: str | os.PathLike[str] | None = None) -> None:
        self.cache_dir = cache_dir
        self.connection = connection
        self.factory = connection.factory
        self.runtime = connection.runtime
        self.key_views: dict[str, Any] = {}
        """The ``KeyView`` of each followed prefix."""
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
        await self._give_up(campaigns)

    async def close(self) -> None:
        """Close all sessions and end all campaigns."""
        await self._give_up(self.resources)

    @property
    def resources(self) -> tuple[OwnedResource, ...]:
        """The open sessions and campaigns. After ``close``, only those that the application was still using."""
        with self.runtime.lock:
            return tuple(self._owned)

    async def _give_up(self, resources: Sequence[OwnedResource]) -> None:
        clock = self.runtime.clock
        deadline = clock() + CLOSE_STEP_S
        for resource in resources:
            await resource.give_up(max(0.001, deadline - clock()))
        for resource in resources:
            await resource.wait_released(max(0.0, deadline - clock()))
