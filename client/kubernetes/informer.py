"""A local copy of the Services or EndpointSlices of one namespace, kept current by listing and watching."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import aclosing, suppress
from typing import Any, Generic, TypeVar, cast

import httpx2
import msgspec
from lightkube import ApiError, AsyncClient, ConfigError
from lightkube.resources.core_v1 import Service
from lightkube.resources.discovery_v1 import EndpointSlice

from artemis.client.kubernetes.labels import SERVICE_NAME_LABEL, label_of, meta_of, name_of
from artemis.client.kubernetes.settings import Direction
from artemis.client.kubernetes.status import Problem, Status

PAGE_SIZE = 100
WATCH_S = 30
"""The ``timeoutSeconds`` of a watch."""
WATCH_LIMIT_S = 40.0
"""After this long a watch is reopened. The library has no read timeout, so it would wait on a dead connection."""
RELIST_S = 300.0
"""Interval between lists. After a restore of etcd, a watch from a later version would stay silent forever."""
BACKOFF_MIN_S = 0.25
BACKOFF_MAX_S = 5.0

API_ERRORS = (httpx2.HTTPError, OSError, msgspec.MsgspecError, ConfigError)
"""Everything that a call to the API server raises. ``ConfigError`` comes from token files and credential plugins."""

R = TypeVar("R", Service, EndpointSlice)


def describe_error(error: Exception) -> str:
    """Return the cause of a failed call to the API server."""
    if isinstance(error, ApiError):
        return f"HTTP {error.status.code}: {error.status.message}"
    if isinstance(error, httpx2.HTTPStatusError):
        return f"HTTP {error.response.status_code} {error.response.reason_phrase}"
    return f"{type(error).__name__}: {error}".removesuffix(": ")


def by_service(slices: Iterable[EndpointSlice]) -> dict[str, list[EndpointSlice]]:
    """Group slices by the name of their Service. Each group is sorted by name."""
    groups: dict[str, list[EndpointSlice]] = {}
    for each in sorted(slices, key=name_of):
        groups.setdefault(label_of(each, SERVICE_NAME_LABEL), []).append(each)
    return groups


class Informer(Generic[R]):
    """``objects`` is replaced only by a complete list, and keeps its content while the API server fails."""

    def __init__(
        self,
        client: AsyncClient,
        kind: type[R],
        status: Status,
        direction: Direction,
        on_change: Callable[[], None],
        labels: Mapping[str, str] | None = None,
    ) -> None:
        """Follow the objects with ``labels`` in the namespace of ``client``."""
        self._client = client
        self._kind: type[R] = kind
        self._status = status
        self._direction: Direction = direction
        self._on_change = on_change
        self._labels: dict[str, Any] = dict(labels or {})
        self._subject = f"{kind.__name__}s in namespace {client.namespace}"
        self._backoff_s = BACKOFF_MIN_S
        self.objects: dict[str, R] = {}
        self.is_listed = False
        self.failing_since: float | None = None

    @property
    def is_pending(self) -> bool:
        """True until the first list has succeeded or failed."""
        return not self.is_listed and self.failing_since is None

    @property
    def outage_s(self) -> float:
        """Seconds since the API server began to fail, or 0."""
        return 0.0 if self.failing_since is None else time.monotonic() - self.failing_since

    def store(self, resource: R) -> None:
        """Add or replace an object. Writers call this too, so that they need not wait for their own event."""
        self.objects[name_of(resource)] = _trimmed(resource)

    async def run(self) -> None:
        """Keep ``objects`` current until cancelled."""
        while True:
            try:
                await self._watch(await self._list())
            except API_ERRORS as exc:
                # 410 Gone: the server no longer has the missed events. That is routine, and the next list covers it.
                if not (isinstance(exc, ApiError) and exc.status.code == 410):
                    self._on_failure(exc)
                await asyncio.sleep(self._backoff_s)
                self._backoff_s = min(2 * self._backoff_s, BACKOFF_MAX_S)

    async def list_once(self) -> None:
        """Fill ``objects``, or report why that failed."""
        try:
            await self._list()
        except API_ERRORS as exc:
            self._on_failure(exc)

    def _on_failure(self, error: Exception) -> None:
        if self.failing_since is None:
            self.failing_since = time.monotonic()
        problem = Problem("api-server", f"cannot list and watch {self._subject}: {describe_error(error)}")
        self._status.report(self._direction, self._subject, [problem])
        self._on_change()

    async def _list(self) -> str:
        """Read all pages, and return the version from which to watch."""
        listing = self._client.list(self._kind, chunk_size=PAGE_SIZE, labels=self._labels)
        self.objects = {name_of(each): _trimmed(each) async for each in listing}
        self.is_listed, self.failing_since = True, None
        self._status.report(self._direction, self._subject)
        self._on_change()
        return listing.resourceVersion

    async def _watch(self, version: str) -> None:
        """Apply events until the next list is due."""
        relist_at = time.monotonic() + RELIST_S
        while time.monotonic() < relist_at:
            watch = self._client.watch(
                self._kind, labels=self._labels, resource_version=version, server_timeout=WATCH_S
            )
            with suppress(TimeoutError):
                async with (
                    aclosing(cast(AsyncGenerator[tuple[str, R]], watch)) as events,
                    asyncio.timeout(WATCH_LIMIT_S),
                ):
                    async for event, resource in events:
                        version = meta_of(resource).resourceVersion or version
                        self._apply(event, resource)
            # A quiet watch looks like a server that hangs. This request has a timeout, and matches no object.
            async for _ in self._client.list(self._kind, fields={"metadata.name": "-"}):
                pass
            self._backoff_s = BACKOFF_MIN_S

    def _apply(self, event: str, resource: R) -> None:
        if event == "DELETED":
            self.objects.pop(name_of(resource), None)
        elif event in ("ADDED", "MODIFIED"):
            self.store(resource)
        self._on_change()


def _trimmed(resource: R) -> R:
    """Drop ``managedFields`` to save memory. An update without them leaves them as they are."""
    meta_of(resource).managedFields = None
    return resource
