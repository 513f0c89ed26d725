"""Runs the import and the export in one event loop, while this replica holds the lock.

Syncs share a lock if they have the same cluster and export namespace or, without an export, the same import namespaces.
The lock's TTL is a third of the leases' TTL, but between 2 and 10 s. Artemis refuses the writes of a replica that has
lost it; a late write to Kubernetes is repaired by the successor.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

from artemis.api.programs.kubernetes.api_server import ApiServer
from artemis.api.programs.kubernetes.exporter import Exporter
from artemis.api.programs.kubernetes.importer import Importer
from artemis.api.programs.kubernetes.informer import Informer
from artemis.api.programs.kubernetes.settings import Settings
from artemis.api.programs.kubernetes.status import Status
from artemis.api.programs.kubernetes.writer import DryRunWriter, Writer
from artemis.api.programs.mirror.leadership import Leadership
from artemis.api.programs.mirror.registry import DryRunRegistry, Registry
from artemis.api.programs.mirror.signals import stop_event
from artemis.client import AsyncArtemisClient

logger = logging.getLogger("artemis.kubernetes")

TICK_S = 1.0


def lock_name(settings: Settings) -> str:
    """Return the name of the Artemis lock with which the replicas of one sync elect their leader.

    The name includes namespaces, because syncs of different namespaces may share a cluster name and must not block each
    other. An exporting sync uses only its export namespace, into which no other sync may export. Its lock name thus
    stays the same when an upgrade changes the imported namespaces.
    """
    if settings.exports:
        return f"artemis-kubernetes/{settings.cluster}/export/{settings.export_namespace}"
    first, *others = sorted(settings.import_namespaces)
    digest = "+" + hashlib.sha256(",".join(others).encode()).hexdigest()[:12] if others else ""
    return f"artemis-kubernetes/{settings.cluster}/import/{first}{digest}"


class Sync:
    """One replica. Owns the API clients, and closes them when it stops."""

    def __init__(
        self,
        settings: Settings,
        artemis: AsyncArtemisClient,
        server: ApiServer,
        status: Status,
        show: Callable[[str], None] | None = None,
    ) -> None:
        """With ``show``, each write is passed to it instead of being made."""
        self._artemis = artemis
        self._server = server
        self._status = status
        self._leadership = Leadership(artemis, lock_name(settings), status, settings.ttl_s)
        registry = DryRunRegistry(artemis, show) if show else Registry(artemis, self._leadership)
        self._directions: list[Importer | Exporter] = []
        self._informers: list[Informer[Any]] = []
        if settings.import_namespaces:
            importer = Importer(settings, server, registry, status)
            self._directions.append(importer)
            for namespace in importer.namespaces.values():
                self._informers += namespace
        if settings.exports:
            name = settings.export_namespace
            if show:
                writer: Writer = DryRunWriter(server, name, status, show)
            else:
                writer = Writer(server, name, status, self._leadership.check)
            exporter = Exporter(settings, server, writer, registry, status)
            self._directions.append(exporter)
            self._informers += (exporter.services, exporter.slices)
        status.has_listed = lambda: any(each.is_listed and not each.is_forbidden for each in self._informers)

    async def run_until_signal(self) -> None:
        """Sync until SIGTERM or SIGINT."""
        stop = stop_event()
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(self.run())
            await stop.wait()
            logger.info("stopping; instances stay registered until their leases expire")
            running.cancel()

    async def run(self) -> None:
        """Sync until cancelled. Instances and Services then stay as they are."""
        # The informers and the Artemis watch run whether or not this replica leads. So a new leader knows how long an
        # outage has lasted, and whether Artemis has lost its data.
        async with self._closing(), asyncio.TaskGroup() as tasks:
            for direction in self._directions:
                tasks.create_task(direction.follow())
            tasks.create_task(self._tick())
            tasks.create_task(self._leadership.campaign(self._work, "the API server", self._is_cut_off))

    async def dry_run(self) -> None:
        """Make one pass, without the lock."""
        async with self._closing():
            for direction in self._directions:
                await direction.run_once()

    async def _work(self) -> None:
        # Relist on becoming leader. The caches may have gone stale unnoticed, and acting on them would undo the
        # previous leader's newer writes.
        for informer in self._informers:
            if informer.is_listed:
                informer.invalidate()
        async with asyncio.TaskGroup() as tasks:
            for direction in self._directions:
                tasks.create_task(direction.run())

    def _is_cut_off(self) -> bool:
        return all(each.failing_since is not None for each in self._informers)

    def _closing(self) -> AsyncExitStack:
        stack = AsyncExitStack()
        stack.push_async_callback(self._artemis.close)
        stack.push_async_callback(self._server.close)
        return stack

    async def _tick(self) -> None:
        """Show that the event loop runs, and update the metrics that grow with time."""
        while True:
            self._status.alive_at = time.monotonic()
            outages: dict[str, float] = {}
            for each in self._informers:
                outages[each.namespace] = max(each.outage_s, outages.get(each.namespace, 0.0))
            for namespace, outage_s in outages.items():
                self._status.outage_seconds.labels(namespace).set(outage_s)
            await asyncio.sleep(TICK_S)
