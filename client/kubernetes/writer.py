"""Writes Services and EndpointSlices without ever touching somebody else's.

Server-side apply would merge our fields into a foreign object of the same name. So a new object is created with POST,
which fails if the name is taken, and an update carries the ``resourceVersion`` at which the object was seen to be ours.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from lightkube import ApiError, AsyncClient
from lightkube.resources.discovery_v1 import EndpointSlice

from artemis.client.kubernetes.informer import Informer, R
from artemis.client.kubernetes.labels import Resource, meta_of
from artemis.client.kubernetes.status import Status

logger = logging.getLogger("artemis.kubernetes")


class Writer:
    """Writes to the namespace of its client, and updates ``informer`` at once. Methods raise one of ``API_ERRORS``."""

    def __init__(self, client: AsyncClient, status: Status) -> None:
        self._client = client
        self._status = status

    async def create(self, informer: Informer[R], resource: R) -> R:
        created = await self._client.create(resource)
        informer.store(created)
        self._record("create", created)
        return created

    async def update(self, informer: Informer[R], resource: R) -> R:
        updated = await self._client.replace(resource)
        informer.store(updated)
        self._record("update", updated)
        return updated

    async def delete(self, informer: Informer[R], resource: R) -> None:
        name = meta_of(resource).name or ""
        try:
            # The library sends no preconditions with a deletion, so check that the cached object is still the current.
            current = await self._client.get(type(resource), name)
            if meta_of(current).resourceVersion != meta_of(resource).resourceVersion:
                return  # its event starts another pass
            await self._client.delete(type(resource), name)
            self._record("delete", resource)
        except ApiError as exc:
            if exc.status.code != 404:
                raise
        if informer.objects.get(name) is resource:
            del informer.objects[name]

    def _record(self, operation: str, resource: Resource) -> None:
        self._status.writes.labels("export", operation).inc()
        level = logging.DEBUG if isinstance(resource, EndpointSlice) else logging.INFO
        logger.log(level, "export: %s", self._describe(operation, resource))

    def _describe(self, operation: str, resource: Resource) -> str:
        meta = meta_of(resource)
        text = f"{operation} {type(resource).__name__} {self._client.namespace}/{meta.name or f'{meta.generateName}*'}"
        if isinstance(resource, EndpointSlice) and operation != "delete":
            text += " " + ",".join(endpoint.addresses[0] for endpoint in resource.endpoints or ())
        return text


class DryRunWriter(Writer):
    """Only describes its writes."""

    def __init__(self, client: AsyncClient, status: Status, show: Callable[[str], None]) -> None:
        super().__init__(client, status)
        self._show = show

    async def create(self, informer: Informer[R], resource: R) -> R:
        self._show(self._describe("create", resource))
        return resource

    async def update(self, informer: Informer[R], resource: R) -> R:
        self._show(self._describe("update", resource))
        return resource

    async def delete(self, informer: Informer[R], resource: R) -> None:
        self._show(self._describe("delete", resource))
