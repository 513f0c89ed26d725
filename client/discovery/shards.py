"""Divides the followed services of a client among its watches.

A *shard* is a cache of services with the watch that keeps it current. A client has one, and adds another only when the
URL of a watch becomes too long. No shard is ever empty once it has had a service, so none has to be stopped.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from artemis.client.connection.connection import Connection
from artemis.client.connection.follower import Follower
from artemis.client.connection.streams import StreamSuspension
from artemis.client.connection.watch import Watch
from artemis.client.discovery.calls import SERVICES_PARAMETER, WATCHED_CHARACTERS_MAX, ServiceCalls, watched_characters
from artemis.client.discovery.service_cache import CachedService, ServiceCache
from artemis.client.discovery.streamed_watch import StreamedWatch
from artemis.errors import InvalidInput
from artemis.model import canonical

logger = logging.getLogger("artemis.client")

FOLLOWED_SERVICES_MAX = 1_000
"""Matches the number of services that nodes accept in one watch."""
SHARDS_MAX = 64
"""Each costs a connection, and a thread or task. At the limit, a refused watch reads its services at intervals."""

OnConfirmed = Callable[[Sequence[CachedService]], Awaitable[None]]


class Shard:
    """Some followed services, and their background watch."""

    def __init__(
        self, connection: Connection, calls: ServiceCalls, on_confirmed: OnConfirmed, split: Callable[[Shard], bool]
    ) -> None:
        self._connection = connection
        self._suspension = StreamSuspension()
        self.cursor = ServiceCache(calls, partial(split, self))
        self.follower = Follower(
            connection,
            self.cursor,
            on_confirmed,
            name="feed",
            what="the watch of the followed services",
            new_watch=self._new_watch,
        )
        connection.runtime.on_reset(self.cursor.on_reset)

    def _new_watch(self) -> Watch[Sequence[CachedService]]:
        self.cursor.reset_poll_wait(self._connection.runtime.clock())
        if self._connection.can_stream:
            return StreamedWatch(self._connection, self.cursor, self._suspension)
        return Watch(self._connection, self.cursor)


class Shards:
    """All followed services of a client. Changing them requires the runtime's lock."""

    def __init__(self, connection: Connection, calls: ServiceCalls, on_confirmed: OnConfirmed) -> None:
        self._new_shard = partial(Shard, connection, calls, on_confirmed, self._split)
        self._shards = [self._new_shard()]
        self._services: dict[str, CachedService] = {}

    def __len__(self) -> int:
        return len(self._services)

    def services(self) -> list[CachedService]:
        return list(self._services.values())

    def of(self, cached: CachedService) -> Shard:
        """Return the shard that has a service now, or had it when it was evicted."""
        return self._shards[cached.shard_index]

    def get_or_add(self, service_id: str) -> CachedService:
        """Return the cache entry of a service, creating it if necessary. Raises ``InvalidInput``.

        At the limit, the least recently called service that nothing else needs makes room.
        """
        if not isinstance(service_id, str) or not service_id.strip() or "," in service_id:
            raise InvalidInput("service_id", f"must be a service ID without commas, not {service_id!r}")
        cached = self._services.get(canonical(service_id))
        if cached is not None:
            return cached

        cached = CachedService(service_id)
        room = WATCHED_CHARACTERS_MAX - watched_characters(cached.name)
        is_full = len(self._shards) >= SHARDS_MAX and self._shortest().cursor.url_characters > room
        if is_full or room < len(SERVICES_PARAMETER):
            raise InvalidInput("service_id", f"does not fit into the {WATCHED_CHARACTERS_MAX} characters of a watch")
        if len(self._services) >= FOLLOWED_SERVICES_MAX:
            self._evict_for(service_id)

        # If the eviction has emptied a shard, this fills it again.
        shard = self._shortest()
        if shard.cursor.url_characters > room:
            shard = self._add_shard()
        self._assign(cached, shard)
        self._services[cached.name] = cached
        return cached

    def _shortest(self) -> Shard:
        return min(self._shards, key=lambda shard: shard.cursor.url_characters)

    def _add_shard(self) -> Shard:
        self._shards.append(self._new_shard())
        return self._shards[-1]

    def _assign(self, cached: CachedService, shard: Shard) -> None:
        shard.cursor.add(cached)
        cached.shard_index = self._shards.index(shard)

    def _evict_for(self, service_id: str) -> None:
        evictable = (cached for cached in self._services.values() if cached.usage.is_evictable)
        evicted = min(evictable, key=lambda cached: cached.usage.last_use, default=None)
        if evicted is None:
            rule = f"{service_id!r} is one too many: a client follows up to {FOLLOWED_SERVICES_MAX}"
            raise InvalidInput("service_id", rule)
        evicted.usage.is_evicted = True
        self.of(evicted).cursor.remove(evicted)
        del self._services[evicted.name]

    def _split(self, shard: Shard) -> bool:
        """Move half of the services of ``shard``, whose URL is too long, to a new one. False if that is impossible."""
        if len(self._shards) >= SHARDS_MAX or len(shard.cursor) < 2:
            return False
        logger.info("a watch of %d services is refused as too long, and is split in two", len(shard.cursor))
        added = self._add_shard()
        moved = sorted(shard.cursor.services(), key=lambda cached: len(cached.name))[::2]
        for cached in moved:
            shard.cursor.remove(cached)
            self._assign(cached, added)
        added.follower.ensure_running()
        return True
