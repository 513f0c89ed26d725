"""The asyncio client: the shared operations on asyncio IO, with tasks for its background work."""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable
from functools import partial

import httpx

from artemis.client.connection.options import HttpOptions
from artemis.client.connection.pool import AsyncPool
from artemis.client.coordination.campaigns import AsyncCampaign
from artemis.client.coordination.keys import AsyncKeys
from artemis.client.coordination.locks import AsyncLock, AsyncSession
from artemis.client.operations import ClientOperations
from artemis.client.registration.registrations import AsyncRegistration
from artemis.client.runtime.base import Environment
from artemis.client.runtime.event_loop import EventLoopRuntime


class AsyncArtemisClient(
    ClientOperations[httpx.AsyncBaseTransport, AsyncRegistration, AsyncLock, AsyncCampaign, AsyncKeys, AsyncSession]
):
    """An asyncio client for one cluster.

    It belongs to the event loop that first uses it. If that loop has been closed, another one may use it. A client that
    has been used does not work in a forked child; create a new one there.
    """

    _registration_type = AsyncRegistration
    _lock_type = AsyncLock
    _campaign_type = AsyncCampaign
    _keys_type = AsyncKeys
    _session_type = AsyncSession

    @staticmethod
    def _new_runtime(
        environment: Environment, options: HttpOptions
    ) -> tuple[EventLoopRuntime, Callable[[], AsyncPool]]:
        runtime = EventLoopRuntime(environment)
        return runtime, partial(AsyncPool, runtime, options)

    async def __aenter__(self) -> AsyncArtemisClient:
        self._reopen_if_closed()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def __del__(self) -> None:
        if not hasattr(self, "_parts"):  # the constructor has failed
            return
        runtime = self._parts.runtime
        was_used = isinstance(runtime, EventLoopRuntime) and runtime.was_used
        if was_used and not runtime.is_closed and runtime.pid == os.getpid():
            warnings.warn("an AsyncArtemisClient was not closed", ResourceWarning, stacklevel=2, source=self)
