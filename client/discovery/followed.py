"""The followed services of a client, which share a background watch."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from artemis.client.connection.connection import Connection
from artemis.client.connection.cursor import REQUEST_INTERVAL_S_MIN, WAIT_S
from artemis.client.connection.watch import Watch
from artemis.client.discovery.calls import ServiceCalls
from artemis.client.discovery.disk_cache import DiskCache
from artemis.client.discovery.service_cache import FIRST_WAIT_S, CachedService, ServiceCache
from artemis.client.discovery.shards import Shards
from artemis.client.discovery.views import ServiceView
from artemis.client.results import Consistency
from artemis.client.runtime.signals import raised_by_signal_handler

FRESH_S = 1.0
"""A service that a node has confirmed this recently is not read again when its instances fail."""


class FollowedServices:
    """Implements ``follow``."""

    def __init__(self, connection: Connection, calls: ServiceCalls, disk_cache: DiskCache | None) -> None:
        self._connection = connection
        self._runtime = connection.runtime
        self._disk_cache = disk_cache
        self._shards = Shards(connection, calls, self._save)

    async def follow(self, service_id: str, *, any_status: bool, rule: str | None = None) -> ServiceView:
        """Return a view once a node has responded, or has failed to. Raises ``InvalidInput`` or ``ClientClosed``.

        The service is never evicted, unless an adapter takes the view over with ``ServiceView.release``.
        """
        runtime = self._runtime
        runtime.check_usable()
        with runtime.lock:
            is_first = not self._shards
            cached = self._shards.get_or_add(service_id)
            cached.usage.follow_count += 1
        try:
            await self._make_current(cached, is_first=is_first)
        except BaseException:
            self._release(cached)
            raise
        recheck, release = partial(self._recheck, cached), partial(self._release, cached)
        return ServiceView(
            cached, self._shards.of, recheck, any_status=any_status, rule=rule, clock=runtime.clock, release=release
        )

    def _release(self, cached: CachedService) -> None:
        with self._runtime.lock:
            cached.usage.follow_count -= 1

    async def _make_current(self, cached: CachedService, *, is_first: bool) -> None:
        """Read a service if necessary, and have the watch cover it."""
        runtime = self._runtime
        is_new = not cached.is_initialized
        while not cached.is_initialized:
            await self._initialize(cached)
        if is_new:
            with runtime.lock:
                now = runtime.clock()
                shard = self._shards.of(cached)
                if is_first and self._connection.can_stream:
                    # Applications follow several services in a row. Delay the stream, because each added service would
                    # have to reopen it.
                    shard.cursor.postpone(now, REQUEST_INTERVAL_S_MIN)
                shard.follower.refresh_request(may_wait=shard.cursor.poll_deadline <= now + FIRST_WAIT_S)
        await self._shards.of(cached).follower.catch_up()

    async def reload(self, connection: Connection) -> None:
        """Read all services now, through the ``connection`` of another client."""
        calls = ServiceCalls(connection.factory, None, None)
        for cached in self._shards.services():
            if cached.denial is not None:
                continue
            read = await connection.call(calls.lookup(cached.service_id, "linearizable", None, starts_watch=True))
            with self._runtime.lock:
                cached.apply_read(read, read.revision or 0, None, self._runtime.clock())

    async def _recheck(self, cached: CachedService) -> None:
        """Read a service again, unless the cache is fresh or a read has recently been tried.

        Called when all cached instances have failed. They may have been replaced unnoticed, because the watch detects a
        hung node only after ``WAIT_S``.
        """
        with self._runtime.lock:
            now = self._runtime.clock()
            is_due = now > cached.confirmed_at + FRESH_S and now > cached.rechecked_at + WAIT_S
            if is_due and self._shards.of(cached).cursor.last_error is None:
                cached.rechecked_at = now
                cached.is_initialized = False
        (await self.follow(cached.service_id, any_status=False)).release()

    async def _initialize(self, cached: CachedService) -> None:
        """Read a newly followed service, or wait for the caller that is already reading it: a thousand concurrent
        requests should cause one read."""
        runtime = self._runtime
        first_read = cached.first_read
        if first_read is not None:
            await runtime.wait(first_read, self._connection.factory.policy.budget_s)
            if cached.first_read is first_read:
                cached.first_read = None  # the first reader was interrupted
            return
        cached.first_read = first_read = runtime.new_event()
        try:
            if self._disk_cache is not None and cached.revision is None:
                await runtime.run_file_io(partial(self._disk_cache.load, cached, runtime.clock()))
            cursor = self._shards.of(cached).cursor
            if cursor.last_error is None:
                await self._read(cursor, cached, "linearizable")
            if cached.revision is None and cached.denial is None:
                await self._read(cursor, cached, "stale")
            cached.is_initialized = True
        finally:
            cached.first_read = None
            first_read.set()

    async def _read(self, cursor: ServiceCache, cached: CachedService, consistency: Consistency) -> None:
        request = cursor.read_request([cached], consistency)
        try:
            services = await Watch(self._connection, cursor).send(request)
        except Exception as exc:
            if raised_by_signal_handler(exc):
                raise
            return
        if services is not None:
            await self._save(services)

    async def _save(self, services: Sequence[CachedService]) -> None:
        if self._disk_cache is not None:
            await self._runtime.run_file_io(partial(self._disk_cache.save, services))
