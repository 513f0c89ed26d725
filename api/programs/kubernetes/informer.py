"""A local copy of the Services or EndpointSlices of one namespace, kept current by listing and watching."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import aclosing
from typing import Generic

from lightkube.resources.discovery_v1 import EndpointSlice

from artemis.api.programs.kubernetes.api_server import (
    API_ERRORS,
    ApiError,
    ApiServer,
    R,
    describe_error,
    requested_pause_s,
)
from artemis.api.programs.kubernetes.labels import SERVICE_NAME_LABEL, label_of, meta_of, name_of
from artemis.api.programs.kubernetes.ownership import foreign_managers
from artemis.api.programs.kubernetes.settings import Direction
from artemis.api.programs.kubernetes.status import Problem, Status
from artemis.api.programs.mirror.backoff import Backoff

WATCH_S_MIN = 1.0
"""If the server ends a watch sooner than this, the informer backs off and lists again before the next watch."""
WATCH_LIMIT_S = 40.0
"""Client-side timeout of a watch. The server should end it earlier, so a timeout suggests a dead connection."""
RELIST_S = 300.0
"""Interval between lists.

Periodic lists are needed because, after a restore of etcd, a watch from a ``resourceVersion`` newer than the backup
would stay silent forever.
"""
BACKOFF_S_MIN = 0.25
BACKOFF_S_MAX = 5.0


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
        server: ApiServer,
        namespace: str,
        kind: type[R],
        status: Status,
        direction: Direction,
        on_change: Callable[[], None],
        labels: Mapping[str, str] | None = None,
    ) -> None:
        """Follow the objects with ``labels`` in ``namespace``."""
        self._server = server
        self.namespace = namespace
        self._kind: type[R] = kind
        self._status = status
        self._direction: Direction = direction
        self._on_change = on_change
        self._query = {"labelSelector": ",".join(map("=".join, labels.items()))} if labels else {}
        self._subject = f"{kind.__name__}s in namespace {namespace}"
        self._backoff = Backoff(BACKOFF_S_MIN, BACKOFF_S_MAX)
        self._version = ""
        """The ``resourceVersion`` of the last list or event."""
        self._watch_limit: asyncio.Timeout | None = None
        self._lists_requested = self._lists_served = 0
        self.objects: dict[str, R] = {}
        self.is_listed = False
        self.is_forbidden = False
        """Whether the last failure was a 403. That is how a deleted namespace looks, because its Roles are gone too."""
        self.failing_since: float | None = None

    @property
    def is_current(self) -> bool:
        """Whether ``objects`` follows the API server, as far as is known."""
        return self.is_listed and self.failing_since is None and self._lists_served == self._lists_requested

    @property
    def outage_s(self) -> float:
        """Seconds since the API server began to fail, or 0."""
        return 0.0 if self.failing_since is None else time.monotonic() - self.failing_since

    def invalidate(self) -> None:
        """End the watch and list again. ``is_current`` is false until that list succeeds.

        Call this when ``objects`` may be stale: a dead connection looks like a watch without events at first.
        """
        self._lists_requested += 1
        if self._watch_limit is not None and not self._watch_limit.expired():
            self._watch_limit.reschedule(0)

    def store(self, resource: R) -> None:
        """Cache the result of a write before its watch event arrives, unless the watch has reached its version."""
        version = meta_of(resource).resourceVersion or ""
        if not (version.isdecimal() and self._version.isdecimal()) or int(version) > int(self._version):
            self.objects[name_of(resource)] = _trimmed(resource)

    async def run(self) -> None:
        """Keep ``objects`` current until cancelled."""
        while True:
            pause_s = 0.0
            try:
                await self._list()
                if await self._watch_until_a_list_is_due():
                    continue
            except API_ERRORS as exc:
                pause_s = requested_pause_s(exc)
                # 410 Gone: the server no longer has the missed events. That is routine, and the next list covers it.
                if not (isinstance(exc, ApiError) and exc.code == 410):
                    self._on_failure(exc)
            await self._backoff.sleep(pause_s)

    async def list_once(self) -> None:
        """Fill ``objects``, or report why that failed."""
        try:
            await self._list()
        except API_ERRORS as exc:
            self._on_failure(exc)

    def _on_failure(self, error: Exception) -> None:
        if self.failing_since is None:
            self.failing_since = time.monotonic()
        self.is_forbidden = isinstance(error, ApiError) and error.code == 403
        message = f"cannot list and watch {self._subject}: {describe_error(error)}"
        if self.is_forbidden:
            problem = Problem("forbidden", f"{message}; the namespace or the sync's Role in it may be missing")
        else:
            problem = Problem("api-server", message)
        self._status.report(self._direction, self._subject, [problem])
        self._on_change()

    async def _list(self) -> None:
        requested, version = self._lists_requested, ""
        objects: dict[str, R] = {}
        async for items, version in self._server.pages(self._kind, self.namespace, self._query):  # noqa: B007
            objects |= {name_of(each): _trimmed(each) for each in items}
        self.objects, self._version, self._lists_served = objects, version, requested
        self.is_listed, self.is_forbidden, self.failing_since = True, False, None
        self._status.report(self._direction, self._subject)
        self._on_change()

    async def _watch_until_a_list_is_due(self) -> bool:
        """Apply events. Return False if the server has ended a watch too early."""
        relist_at = time.monotonic() + RELIST_S
        while self.is_current and (started := time.monotonic()) < relist_at:
            try:
                await self._watch()
                if time.monotonic() - started < WATCH_S_MIN:
                    return False
            except TimeoutError:
                if self.is_current:
                    # Find out whether the server hangs. This request has a timeout, and matches no object.
                    async for _ in self._server.pages(self._kind, self.namespace, {"fieldSelector": "metadata.name=-"}):
                        pass
            self._backoff.reset()
        return True

    async def _watch(self) -> None:
        watch = self._server.watch(self._kind, self.namespace, self._query, self._version)
        async with aclosing(watch) as events, asyncio.timeout(WATCH_LIMIT_S) as self._watch_limit:
            try:
                async for event, resource in events:
                    self._apply(event, resource)
            finally:
                self._watch_limit = None

    def _apply(self, event: str, resource: R) -> None:
        self._version = meta_of(resource).resourceVersion or self._version
        if event == "DELETED":
            self.objects.pop(name_of(resource), None)
        elif event in ("ADDED", "MODIFIED"):
            self.objects[name_of(resource)] = _trimmed(resource)
        else:
            return  # a bookmark
        self._on_change()


def _trimmed(resource: R) -> R:
    """Drop ``managedFields`` to save memory, except entries that show another manager editing an exported Service.

    This is safe for updates: the API server keeps the stored entries if an update has none.
    """
    meta_of(resource).managedFields = foreign_managers(resource) or None
    return resource
