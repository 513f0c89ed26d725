"""Composes a client from its parts, and closes them in order."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from artemis.client.connection.connection import Connection
from artemis.client.connection.factory import CallFactory
from artemis.client.connection.pool import HttpPool
from artemis.client.coordination.coordinator import Coordinator
from artemis.client.discovery.calls import ServiceCalls
from artemis.client.discovery.disk_cache import DiskCache
from artemis.client.discovery.followed import FollowedServices
from artemis.client.errors import ClientClosed
from artemis.client.registration.calls import RegistrationCalls
from artemis.client.registration.keepalive import LeaseKeeper
from artemis.client.runtime.base import CLOSE_STEP_S, Runtime


class ClientParts:
    """Everything that a client has between opening and closing."""

    def __init__(
        self,
        runtime: Runtime,
        factory: CallFactory,
        new_pool: Callable[[], HttpPool[Any]],
        *,
        region_id: str | None,
        zone_id: str | None,
        default_ttl_ms: int,
        cache_dir: str | os.PathLike[str] | None,
    ) -> None:
        """Raises ``InvalidInput``."""
        self.runtime = runtime
        self.factory = factory
        self.region_id = region_id
        self.connection = Connection(runtime, factory, new_pool)
        self.coordinator = Coordinator(self.connection, cache_dir)
        self.registration_calls = RegistrationCalls(factory, default_ttl_ms)
        self.leases = LeaseKeeper(self.connection, self.registration_calls, self.coordinator.end_campaigns)
        self.service_calls = ServiceCalls(factory, region_id, zone_id)
        disk_cache = None if cache_dir is None else DiskCache(cache_dir)
        self.followed = FollowedServices(self.connection, self.service_calls, disk_cache)

    async def close(self) -> None:
        """Release the locks, stop the background tasks, unregister the instances, and close the connections."""
        runtime = self.runtime
        try:
            runtime.check_context()
        except ClientClosed:  # only the process or event loop that owns the client may close it
            return
        with runtime.lock:
            if runtime.is_closed:
                return
            runtime.is_closed = True
            runtime.stopping.set()
            self.leases.stop()
            # Before the interruption, or the task of each session would retry its long poll until its turn comes.
            given_up = self.coordinator.give_up(self.coordinator.resources)
        self.connection.interrupt()
        try:
            await self.coordinator.release(given_up)
            deadline = runtime.clock() + CLOSE_STEP_S
            # Wait for a heartbeat in flight: it may re-register an instance, which must not happen after the
            # unregistration below.
            await runtime.join_all(CLOSE_STEP_S)
            await self.leases.close(deadline)
        finally:
            await self.connection.close()
            runtime.owner = None
