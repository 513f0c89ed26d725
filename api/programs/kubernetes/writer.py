"""Writes Services and EndpointSlices without ever touching somebody else's.

Server-side apply would merge our fields into a foreign object of the same name. So a new object is created with POST,
which fails if the name is taken. An update or deletion carries the ``resourceVersion`` at which the object was seen to
be ours.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from lightkube.resources.discovery_v1 import EndpointSlice

from artemis.api.programs.kubernetes.api_server import ApiError, ApiServer, R
from artemis.api.programs.kubernetes.informer import Informer
from artemis.api.programs.kubernetes.labels import Resource, meta_of, name_of
from artemis.api.programs.kubernetes.status import Status

logger = logging.getLogger("artemis.kubernetes")

CONCURRENCY = 8
"""Writes of one operation and kind that are sent at a time."""
SLOW_S = 1.0
"""After this time a write no longer counts against ``CONCURRENCY``.

The request timeout still bounds how many slow writes can pile up.
"""


class Writer:
    """Writes to one namespace, and updates ``informer`` at once. Methods raise one of ``API_ERRORS``."""

    def __init__(
        self, server: ApiServer, namespace: str, status: Status, check_leadership: Callable[[], object]
    ) -> None:
        """``check_leadership`` runs right before each request, and raises ``LockLost`` to prevent it."""
        self._server = server
        self._namespace = namespace
        self._status = status
        self._check_leadership = check_leadership
        # One semaphore per operation and kind, so that a slow admission webhook for one pair does not block the others.
        self._slots: dict[tuple[str, type], asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(CONCURRENCY))
        self.progress_at = time.monotonic()
        """When a write last began or ended."""

    async def create(self, informer: Informer[R], resource: R) -> R:
        async with self._slot("create", resource):
            created = await self._server.create(self._namespace, resource)
        informer.store(created)
        self._record("create", created)
        return created

    async def update(self, informer: Informer[R], resource: R) -> R:
        async with self._slot("update", resource):
            updated = await self._server.replace(self._namespace, resource)
        informer.store(updated)
        self._record("update", updated)
        return updated

    async def delete(self, informer: Informer[R], resource: R) -> None:
        try:
            async with self._slot("delete", resource):
                await self._server.delete(self._namespace, resource)
            self._record("delete", resource)
        except ApiError as exc:
            if exc.code != 404:
                raise
        if informer.objects.get(name_of(resource)) is resource:
            del informer.objects[name_of(resource)]

    @asynccontextmanager
    async def _slot(self, operation: str, resource: Resource) -> AsyncIterator[None]:
        """Wait until one request may be sent."""
        slots = self._slots[operation, type(resource)]
        await slots.acquire()
        has_slot = True

        def release() -> None:
            nonlocal has_slot
            if has_slot:
                has_slot = False
                slots.release()

        try:
            await self._server.wait_while_paused()
            self._check_leadership()
            asyncio.get_running_loop().call_later(SLOW_S, release)
            self.progress_at = time.monotonic()
            yield
        finally:
            self.progress_at = time.monotonic()
            release()

    def _record(self, operation: str, resource: Resource) -> None:
        self._status.writes.labels("export", operation).inc()
        level = logging.DEBUG if isinstance(resource, EndpointSlice) else logging.INFO
        logger.log(level, "export: %s", self._describe(operation, resource))

    def _describe(self, operation: str, resource: Resource) -> str:
        meta = meta_of(resource)
        text = f"{operation} {type(resource).__name__} {self._namespace}/{meta.name or f'{meta.generateName}*'}"
        if isinstance(resource, EndpointSlice) and operation != "delete":
            text += " " + ",".join(endpoint.addresses[0] for endpoint in resource.endpoints or ())
        return text


class DryRunWriter(Writer):
    """Only describes its writes."""

    def __init__(self, server: ApiServer, namespace: str, status: Status, show: Callable[[str], None]) -> None:
        super().__init__(server, namespace, status, lambda: None)
        self._show = show

    async def create(self, informer: Informer[R], resource: R) -> R:
        self._show(self._describe("create", resource))
        return resource

    async def update(self, informer: Informer[R], resource: R) -> R:
        self._show(self._describe("update", resource))
        return resource

    async def delete(self, informer: Informer[R], resource: R) -> None:
        self._show(self._describe("delete", resource))
