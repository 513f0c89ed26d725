"""An in-process member that records its history in a directory, and can be killed, restarted or given a snapshot."""

from __future__ import annotations

import asyncio

from artemis import snapshot
from artemis.api.load.processes import Processes
from artemis.api.service.clock import WallClock
from artemis.api.service.event_filters import EventFilter
from artemis.api.service.history.chart import ChartService
from artemis.api.service.history.disk import FILE_NAME
from artemis.api.service.history.matching import HistoryQuery
from artemis.api.service.history.reads import StoredHistory
from artemis.api.service.history.recorder import Recorder
from artemis.api.service.history.search import HistorySearch
from artemis.api.service.history.store import Store
from artemis.api.service.outages.listing import OutageList, OutageQuery
from artemis.registry import Registry
from tests.support.loopback import EPOCH_MS, LoopbackNode
from tests.support.replica import frozen_bytes

MIB = 1024 * 1024


class RecordingMember:
    """Follows the log of a ``LoopbackCluster`` when it is told to. Use it within one event loop."""

    def __init__(self, cluster, directory, size_bytes=64 * MIB, limits=None):
        directory.mkdir(exist_ok=True)
        self.cluster, self.directory, self.size_bytes, self.limits = cluster, directory, size_bytes, limits
        self.path = directory / FILE_NAME
        self.snapshot = None
        self.clock_error_ms = 0
        self.store = None
        self.start()

    def now_ms(self):
        return EPOCH_MS + self.cluster.clock_ms + self.clock_error_ms

    def start(self, *, records=True):
        """Start from the last snapshot. What the former process had not written is lost."""
        self.close()
        self.node = LoopbackNode(self.cluster, "n1", self.limits)
        self.node._registry = Registry(self.limits) if self.snapshot is None else snapshot.decode(self.snapshot)
        self.store = Store(self.directory, self.size_bytes) if records else None
        self.recorder = Recorder(self.node, self.now_ms, self.store)
        self.set_timeout(None)  # a busy machine must not turn a read into a degraded one
        clock = WallClock(self.node, self.now_ms)
        self.search = HistorySearch(self.node, clock, StoredHistory(self.recorder, Processes()))
        self.charts = ChartService(self.node, clock, self.search)
        self.outage_list = OutageList(self.node, clock, self.search.stored)
        self.node.catch_up()

    def set_timeout(self, seconds):
        """Set how long a read waits for the queue to be written."""
        self.recorder._threads = self.recorder._threads._replace(timeout_s=seconds)

    def close(self):
        if self.store is not None:
            self.store.close()

    def save_snapshot(self):
        self.snapshot = frozen_bytes(self.node.registry)

    def install_snapshot(self, registry):
        self.snapshot = frozen_bytes(registry)
        self.node._registry = snapshot.decode(self.snapshot)
        for listener in self.node._listeners:
            listener(registry.applied_index)

    async def sync(self):
        self.node.catch_up()
        return await self.recorder.flush()

    async def page(self, service_id="", instance_id="", limit=1_000, **fields):
        self.node.catch_up()
        return await self.search.page(HistoryQuery(service_id, instance_id, fields.pop("since_ms", 0), limit, **fields))

    async def rows(self, service_id="", limit=1_000, **fields):
        """All pages of a history."""
        rows, before = [], None
        while True:
            page = await self.page(service_id, limit=limit, filter=EventFilter(before=before), **fields)
            rows += page.rows
            if (before := page.older) is None:
                return rows
            await asyncio.sleep(0)

    async def outage_page(self, limit=1_000, **fields):
        self.node.catch_up()
        return await self.outage_list.page(OutageQuery(limit, **fields))

    async def outages(self, limit=1_000, **fields):
        """All pages of a list of outages."""
        page = await self.outage_page(limit, **fields)
        outages = list(page.outages)
        while page.older is not None:
            page = await self.outage_page(limit, before=page.older, **fields)
            outages += page.outages
        return outages

    def disk_bytes(self):
        return sum(path.stat().st_size for path in self.directory.iterdir())
