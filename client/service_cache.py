"""What a client knows of the services it follows, and what it asks next. Pure: the caller passes the time.

Each table has the revision of its instances. One long poll serves all tables: it asks for the changes after the lowest
revision, and a table ignores those it has. A service is read as a whole when it is new, after an outage, and when the
nodes no longer keep the missed changes.

A revision below the known one shows that the registry lost its data, and that its services are registering again. A
table then keeps its instances until they have had the time to do so.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from artemis.client.balancer import Balancer, FailureTracker, RouteBalancer
from artemis.client.call import Call
from artemis.client.core import ClientCore
from artemis.client.errors import Refused
from artemis.client.responses import Compacted, WatchResult
from artemis.client.results import Consistency, RoutedGroup, Services, WatchChanges, WatchedChange
from artemis.client.watch_cursor import WAIT_S
from artemis.errors import InvalidInput
from artemis.model import Instance, InstanceKey, canonical, key_of

logger = logging.getLogger("artemis.client")

FOLLOWED_SERVICES_MAX = 1_000
"""Services that one client can follow. Nodes accept as many in a watch."""
REBUILD_GRACE_S = 60.0
"""Time for all services to register again with a registry that lost its data: three default TTLs."""
FIRST_WAIT_S = 1.0
"""Duration of the first long poll in seconds. Each further one takes twice as long, up to the default of a watch."""
REQUEST_INTERVAL_S_MIN = 0.1
"""Shortest time between two calls in seconds. It limits the load by a service that changes all the time."""


class CachedService:
    """What is known of one service."""

    def __init__(self, service_id: str) -> None:
        self.service_id = service_id
        self.name = canonical(service_id)
        self.balancer = Balancer({})
        """Replaced as a whole, so that other threads read it without a lock."""
        self.groups: Mapping[str, RouteBalancer] = {}
        """Instances by route rule. Replaced as a whole too."""
        self._routes: Mapping[str, tuple[RoutedGroup, ...]] = {}
        self.revision: int | None = None
        """Revision of the instances. None: nothing is known."""
        self.confirmed_at = -math.inf
        """When a node last confirmed the instances."""
        self.read_at = -math.inf
        """When the service is to be read as a whole."""
        self.failures = FailureTracker()
        self.is_initialized = False
        """True after the first attempt to read it."""
        self.first_read: Any = None
        """Event that ends the first attempt."""
        self._grace_ends_at = -math.inf

    def replace_instances(self, instances: Mapping[InstanceKey, Instance], revision: int, confirmed_at: float) -> None:
        """Replace the instances."""
        if self.revision is None or instances != self.balancer.by_key:
            self.balancer = Balancer(instances)
            self.failures.retain(instances.keys())
            self.set_routes(self._routes)
        self.revision = revision
        self.confirmed_at = confirmed_at

    def set_routes(self, routes: Mapping[str, tuple[RoutedGroup, ...]]) -> None:
        """Divide the instances by these routes."""
        self._routes = routes
        self.groups = {rule: RouteBalancer(groups, self.balancer.by_key) for rule, groups in routes.items()}

    def apply_read(
        self, instances: Iterable[Instance], revision: int, requested_revision: int | None, now: float
    ) -> None:
        """Apply the answer to a linearizable read. ``requested_revision``: the table's revision when the read began."""
        if self.revision is not None and revision < self.revision:
            if self.revision != requested_revision:
                return  # a later read was faster
            self._grace_ends_at = now + REBUILD_GRACE_S
        found = _by_key(instances)
        self.read_at = math.inf
        if now < self._grace_ends_at:
            found = {**self.balancer.by_key, **found}
            self.read_at = self._grace_ends_at
        self.replace_instances(found, revision, now)

    def apply_changes(self, changes: Iterable[WatchedChange], revision: int, now: float) -> None:
        """Apply the changes of this service up to ``revision``, except those that a read has shown already."""
        known = self.revision or 0
        if revision < known:
            self.read_at = now  # a slow node, or a registry that lost its data
            return
        found = dict(self.balancer.by_key)
        for change in changes:
            if change.revision <= known:
                continue
            if change.type == "reload":
                self.read_at = now
                continue
            if change.type == "delete":
                found.pop(key_of(change.instance), None)
            else:
                found[key_of(change.instance)] = change.instance
        self.replace_instances(found, revision, now)


@dataclass(frozen=True, slots=True)
class CacheRequest:
    """A call for some tables."""

    call: Call[WatchResult]
    services: Mapping[CachedService, int | None]
    """The tables with their revisions when the call began."""
    is_poll: bool


class ServiceCache:
    """All tables of a client. Repeat: wait for ``delay_s``, ``ask``, then ``answered`` or ``failed``."""

    def __init__(self, core: ClientCore) -> None:
        self._core = core
        self._services: dict[str, CachedService] = {}
        self._next_at = -math.inf
        self._wait_s = FIRST_WAIT_S
        self._wait_s_max = WAIT_S
        self.poll_deadline = -math.inf
        """When the latest long poll ends. Until then it misses the changes of newer tables."""
        self._last_read_was_stale = False
        """True if the latest read was ``stale``."""
        self.last_error: Exception | None = None
        """Why the latest call failed. None if it did not."""

    def get_or_add(self, service_id: str) -> CachedService:
        """The table of a service. It is added if nobody follows the service yet. Raises ``InvalidInput``."""
        if not isinstance(service_id, str) or not service_id.strip() or "," in service_id:
            raise InvalidInput("service_id", f"must be a service ID without commas, not {service_id!r}")
        cached = self._services.get(canonical(service_id))
        if cached is None:
            if len(self._services) >= FOLLOWED_SERVICES_MAX:
                raise InvalidInput(
                    "service_id", f"{service_id!r} is one too many: a client follows up to {FOLLOWED_SERVICES_MAX}"
                )
            cached = CachedService(service_id)
            self._core.poll((*self._services, cached.name), 0, 1)  # refuses more names than a URL can hold
            self._services[cached.name] = cached
        return cached

    def reset_poll_wait(self, now: float) -> None:
        """Start with short polls: services are often followed one after another, and a poll knows only the first."""
        self._wait_s = min(FIRST_WAIT_S, self._wait_s_max)
        self.poll_deadline = now

    def invalidate_all(self, now: float) -> None:
        """Read all services as a whole next."""
        for cached in self._services.values():
            cached.read_at = min(cached.read_at, now)

    def delay_s(self, now: float) -> float:
        """Seconds until the next call."""
        return max(0.0, self._next_at - now)

    def next_request(self, now: float) -> CacheRequest:
        """The next call."""
        self._next_at = now + REQUEST_INTERVAL_S_MIN
        services = tuple(self._services.values())
        unread = [cached for cached in services if cached.read_at <= now]
        if unread:
            unknown = [cached for cached in unread if cached.revision is None]
            self._last_read_was_stale = self.last_error is not None and bool(unknown) and not self._last_read_was_stale
            return self.read_request(unknown, "stale") if self._last_read_was_stale else self.read_request(unread)
        since = min(cached.revision or 0 for cached in services)
        wait_ms = max(1, int(self._wait_s * 1000))
        call = self._core.poll([cached.name for cached in services], since, wait_ms, reloads=True)
        self.poll_deadline = now + self._wait_s
        self._wait_s = min(self._wait_s_max, 2 * self._wait_s)
        return CacheRequest(call, {cached: cached.revision for cached in services}, is_poll=True)

    def read_request(
        self, services: Iterable[CachedService], consistency: Consistency = "linearizable"
    ) -> CacheRequest:
        """A call that reads services as a whole. Without a majority, nodes answer only ``stale`` reads. Their answers
        are taken for services of which nothing is known."""
        revisions = {cached: cached.revision for cached in services}
        call = self._core.read_services([cached.name for cached in revisions], consistency)
        return CacheRequest(call, revisions, is_poll=False)

    def on_response(self, request: CacheRequest, result: WatchResult, now: float) -> None:
        """Apply the answer to ``request``."""
        if isinstance(result, Services) and result.consistency == "stale":
            for service in result:
                cached = self._services[canonical(service.service_id)]
                if cached.revision is None and service.instances:
                    age_s = math.inf if result.age_ms is None else result.age_ms / 1000
                    cached.replace_instances(_by_key(service.instances), result.revision or 0, now - age_s)
            return
        if self.last_error is not None:
            logger.debug("the registry answers again, also about %d followed services", len(self._services))
            self.last_error = None
        match result:
            case Compacted():
                self.invalidate_all(now)
            case Services():
                found = {canonical(service.service_id): service for service in result}
                for cached, requested_revision in request.services.items():
                    read = found.get(cached.name)
                    cached.apply_read(read.instances if read else (), result.revision or 0, requested_revision, now)
                    cached.set_routes(read.routes if read else {})
            case WatchChanges():
                changes: dict[str, list[WatchedChange]] = {}
                for change in result.changes:
                    changes.setdefault(canonical(change.instance.service_id), []).append(change)
                for cached in request.services:
                    cached.apply_changes(changes.get(cached.name, ()), result.revision, now)

    def on_error(self, request: CacheRequest, error: Exception, now: float) -> None:
        """``request`` got no answer. All services are read as a whole next: the registry may have lost its data, and
        reached the known revision again since."""
        if isinstance(error, InvalidInput) and error.field == "wait" and self._wait_s_max > 0.001:
            self._wait_s = self._wait_s_max = self._wait_s_max / 2
            return
        self.invalidate_all(now)
        if request.is_poll and isinstance(error, Refused | InvalidInput):
            self._next_at = now + WAIT_S  # from an earlier Artemis server without a watch, or a proxy
            return
        self._next_at = now + self._core.pause_s()
        if self.last_error is None:
            logger.debug("%d followed services stay as last known: %s", len(self._services), error)
        self.last_error = error


def _by_key(instances: Iterable[Instance]) -> dict[InstanceKey, Instance]:
    return {key_of(instance): instance for instance in instances}
