"""The cache of followed services, and the next request that keeps it current. No IO: the caller passes the time.

Each cached service has its own revision. One long poll, or the stream that it turns into, serves them all: it requests
the changes after the lowest revision, and each service skips those it already has. A service is read in full when it is
new, after an outage, and when the missed changes have been compacted.

The poll names its services in the URL. Proxies limit the length of that, and refuse a longer one with 400, 403, 404,
413, 414 or 431. So a refused poll is followed by a *probe*, a poll of one service. If that is accepted, half of the
services move to another cache.

Another cluster id, or a revision below the cached one, means that the registry was rebuilt or restored. Cached
instances are then kept for a grace period, in which their owners register again.

A service that the token may not read is left out of the shared requests, because it would make them fail, and is
retried alone.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from artemis.client.connection.call import is_other_cluster
from artemis.client.connection.cursor import REQUEST_INTERVAL_S_MIN, WAIT_S, Cursor, WatchRequest
from artemis.client.connection.responses import Compacted, WatchResult
from artemis.client.discovery.balancer import Balancer, RouteBalancer
from artemis.client.discovery.calls import SERVICES_PARAMETER, ServiceCalls, watched_characters
from artemis.client.discovery.outliers import FailureTracker
from artemis.client.discovery.usage import ServiceUsage
from artemis.client.errors import Refused, ServiceDenied
from artemis.client.results import Consistency, RoutedGroup, Service, Services, WatchChanges, WatchedChange
from artemis.client.runtime.base import Event
from artemis.errors import InvalidInput
from artemis.model import Instance, InstanceKey, canonical, key_of
from artemis.regions.ids import suffix_of
from artemis.traffic.weights import applied_rule

logger = logging.getLogger("artemis.client")

REBUILD_GRACE_S = 60.0
"""How long cached instances outlive a registry's data loss: three default TTLs."""
DENIED_RETRY_S = 30.0
"""Interval of the reads of a service that the token may not read. An operator may permit it at any time."""
FIRST_WAIT_S = 1.0
"""Duration of the first long poll. Each further poll doubles it, up to ``WAIT_S``."""


class CachedService:
    """The cached instances and route rules of one service."""

    def __init__(self, service_id: str) -> None:
        self.service_id = service_id
        self.name = canonical(service_id)
        self.balancer = Balancer({})
        """Holds the instances. Replaced atomically, so that other threads read it without a lock."""
        self.rules: Mapping[str, RouteBalancer] = {}
        """The balancer of each route rule. Replaced atomically."""
        self.routes: Mapping[str, tuple[RoutedGroup, ...]] = {}
        self.failover_regions = frozenset[str]()
        """The regions whose instances the service has listed in a failover.

        An instance id that ends in ``@`` and one of these regions is never that of a local instance.
        """
        self.revision: int | None = None
        """Revision of the cached instances; None until something is known."""
        self.cluster_id: str | None = None
        """The cluster that ``revision`` belongs to, if a node has reported its id."""
        self.confirmed_at = -math.inf
        """When a node last confirmed the instances."""
        self.read_at = -math.inf
        """When the next full read is due."""
        self.rechecked_at = -math.inf
        """When the service was last read because calls to all its instances had failed."""
        self.denial: str | None = None
        """Why the token may not read the service, until a read succeeds."""
        self.failures = FailureTracker()
        self.usage = ServiceUsage()
        self.shard_index = 0
        """Which of the client's watches covers the service."""
        self.is_initialized = False
        """True after the first attempt to read the service, even if it failed."""
        self.first_read: Event | None = None
        """While the first read is in progress, an event that is set when it ends."""
        self._grace_ends_at = -math.inf
        self._is_inherited = False
        """The instances come from the parent process, and no read has confirmed them since."""

    def on_fork(self) -> None:
        """Prepare the entry for its first use in a forked child."""
        self._is_inherited = True
        self.failures.on_fork()
        self.usage.calls.clear()
        # Restart round robin at a random position. Otherwise all short-lived workers would pick the same instance.
        self.balancer.reset_rotations()
        self._build_rules()

    def replace_instances(self, instances: Mapping[InstanceKey, Instance], revision: int, confirmed_at: float) -> None:
        known = self.balancer.by_key, self.balancer.failover_regions
        if self.revision is None or (instances, self.failover_regions) != known:
            self.balancer = Balancer(instances, self.failover_regions)
            self.failures.retain(instances.values())
            self._build_rules()
        self.revision = revision
        self.confirmed_at = confirmed_at

    def note_cluster(self, cluster_id: str | None) -> None:
        """Record the cluster id of a response that is being applied. The Java and Rust servers send none."""
        if cluster_id is not None:
            self.cluster_id = cluster_id

    def add_failover_regions(self, regions: Iterable[str | None]) -> None:
        """Note the regions of imported instances, before ``replace_instances`` gets the instances."""
        # In the imported service ``orders@eu``, instances from ``eu`` are not failover instances.
        self.failover_regions |= {each for each in regions if each and each != suffix_of(self.name)}

    def set_routes(self, routes: Mapping[str, tuple[RoutedGroup, ...]]) -> None:
        if routes != self.routes:
            self.routes = routes
            self._build_rules()

    def balancer_for(self, rule: str | None) -> Balancer | RouteBalancer:
        """The balancer for a caller that asks for this route rule."""
        rules = self.rules
        name = applied_rule(canonical(rule), rules)
        return self.balancer if name is None else rules[name]

    def _build_rules(self) -> None:
        self.rules = {name: RouteBalancer(name, groups, self.balancer) for name, groups in self.routes.items()}

    def apply_read(
        self,
        read: Service | None,
        revision: int,
        requested_revision: int | None,
        now: float,
        cluster_id: str | None = None,
    ) -> None:
        """Apply a linearizable full read. ``requested_revision`` is the cached revision when the read began."""
        found, routes = (_by_key(read.instances), read.routes) if read else ({}, {})
        if revision < (self.revision or 0) or is_other_cluster(self.cluster_id, cluster_id):
            if self.revision != requested_revision:
                return  # a later read has already been applied
            # A cache inherited through a fork may be days old, so live instances may have registered again long ago.
            # Such a cache gets a grace period only if the service now has no instances.
            if not self._is_inherited or not found:
                self._grace_ends_at = now + REBUILD_GRACE_S
        self.denial = None
        self._is_inherited = False
        self.note_cluster(cluster_id)
        self.read_at = math.inf
        if now < self._grace_ends_at:
            found, routes = {**self.balancer.by_key, **found}, {**self.routes, **routes}
            self.read_at = self._grace_ends_at
        self.add_failover_regions(read.imports if read else ())
        self.set_routes(routes)  # first, so that no other thread picks a new instance without its rule
        self.replace_instances(found, revision, now)

    def apply_changes(self, changes: Sequence[WatchedChange], revision: int, now: float) -> None:
        """Apply this service's changes up to ``revision``, skipping those that a read has already delivered."""
        known = self.revision or 0
        if revision < known:
            self.read_at = now  # a slow node, or a registry that lost its data
            return
        if not changes and self.revision is not None and self.failover_regions == self.balancer.failover_regions:
            # Every response of the shared watch comes here, so do not copy and compare a service that it only confirms.
            self.revision = revision
            self.confirmed_at = now
            return
        found = dict(self.balancer.by_key)
        for change in changes:
            if change.revision <= known:
                continue
            if change.type == "reload":
                if change.because != "zones":  # the balancer divides the share of a group among its zones itself
                    self.read_at = now
                continue
            if change.type == "delete":
                found.pop(key_of(change.instance), None)
            else:
                if self._may_outdate_routes(found.get(key_of(change.instance)), change.instance):
                    self.read_at = now
                found[key_of(change.instance)] = change.instance
                if change.because == "failover":
                    self.add_failover_regions([suffix_of(canonical(change.instance.instance_id))])
        self.replace_instances(found, revision, now)

    def _may_outdate_routes(self, former: Instance | None, instance: Instance) -> bool:
        """Whether a route rule lists ``instance`` by id, and the instance is new or has changed its ``group_id``.

        The rules must then be read again, because that listing may depend on ``group_id``: if a rule does not cover a
        failover instance's own group, nodes list the instance by id in the group with the highest weight.
        """
        if former is not None and former.group_id == instance.group_id:
            return False
        return any(instance.instance_id in group.instance_ids for groups in self.routes.values() for group in groups)


@dataclass(frozen=True, slots=True)
class CacheRequest(WatchRequest):
    """A poll or full read on behalf of some cached services."""

    services: Mapping[CachedService, int | None]
    """The services, each with its revision when the call began."""
    is_probe: bool = False
    """Only whether the request is accepted matters. It does not count as a poll, so it never opens a stream."""


class ServiceCache(Cursor[CacheRequest, Sequence[CachedService]]):
    """The followed services that share one watch. Its events are the services that a node has confirmed."""

    def __init__(self, calls: ServiceCalls, split: Callable[[], bool] = lambda: False) -> None:
        """``split`` moves some of the services to another cache, or returns False if there can be no other."""
        super().__init__()
        self._calls = calls
        self._split = split
        self._services: dict[str, CachedService] = {}
        self.url_characters = len(SERVICES_PARAMETER) - 1  # the first service has no separator
        self._wait_s = FIRST_WAIT_S
        self.poll_deadline = -math.inf
        """When the current long poll ends. Until then it misses changes to newly followed services."""
        self._last_read_was_stale = False
        """During an outage, stale reads alternate with linearizable ones."""
        self._poll_refusal: Exception | None = None
        """Why the latest poll was refused, until a read shows whether reads are refused too."""
        self._unprobed_refusal: Exception | None = None
        """Why the latest poll was refused, until a probe shows whether its length was the cause."""
        self._is_reading_instead = False
        """Polls are refused but reads work, and that has been logged."""

    def __len__(self) -> int:
        return len(self._services)

    def services(self) -> list[CachedService]:
        return list(self._services.values())

    def add(self, cached: CachedService) -> None:
        self._services[cached.name] = cached
        self.url_characters += watched_characters(cached.name)

    def remove(self, cached: CachedService) -> None:
        del self._services[cached.name]
        self.url_characters -= watched_characters(cached.name)

    def reset_poll_wait(self, now: float) -> None:
        """Return to short polls: applications often follow several services in a row, and a pending poll covers only
        the earlier ones."""
        self._wait_s = FIRST_WAIT_S
        self.poll_deadline = now

    def restart(self, now: float) -> None:
        super().restart(now)
        self._unprobed_refusal = None
        self._invalidate_all(now)

    def on_reset(self, *, is_fork: bool) -> None:
        """Drop the state that belongs to the previous process or event loop."""
        for cached in self._services.values():
            cached.first_read = None
            if is_fork:
                cached.on_fork()

    def is_served_by(self, request: CacheRequest, now: float) -> bool:
        """Whether the stream that ``request`` has opened is all it takes to keep every service current."""
        for cached in self._services.values():
            if cached.read_at <= now or (cached not in request.services and cached.denial is None):
                return False
        return not request.call.has_moved

    def _permitted(self) -> list[CachedService]:
        return [cached for cached in self._services.values() if cached.denial is None]

    def _invalidate_all(self, now: float) -> None:
        """Schedule a full read of every service that the token may read."""
        for cached in self._permitted():
            cached.read_at = min(cached.read_at, now)

    def next_request(self, now: float) -> CacheRequest:
        self.postpone(now, REQUEST_INTERVAL_S_MIN)
        services = self._permitted()
        if self._unprobed_refusal is not None and services:
            shortest = min(services, key=lambda cached: watched_characters(cached.name))
            call = self._calls.poll([shortest.name], shortest.revision or 0, 1)
            return CacheRequest(call, is_poll=False, services={shortest: shortest.revision}, is_probe=True)
        unread = [cached for cached in services if cached.read_at <= now]
        if unread:
            unknown = [cached for cached in unread if cached.revision is None]
            self._last_read_was_stale = self.last_error is not None and bool(unknown) and not self._last_read_was_stale
            return self.read_request(unknown, "stale") if self._last_read_was_stale else self.read_request(unread)
        if denied := [cached for cached in self._services.values() if cached.denial is not None]:
            first = min(denied, key=lambda cached: cached.read_at)
            if first.read_at <= now or not services:
                first.read_at = now + DENIED_RETRY_S
                return self.read_request([first])
        since = min(cached.revision or 0 for cached in services)
        wait_ms = max(1, int(self._wait_s * 1000))
        call = self._calls.poll([cached.name for cached in services], since, wait_ms, reloads=True)
        self.poll_deadline = now + self._wait_s
        self._wait_s = min(WAIT_S, 2 * self._wait_s)
        return CacheRequest(call, is_poll=True, services={cached: cached.revision for cached in services})

    def read_request(
        self, services: Iterable[CachedService], consistency: Consistency = "linearizable"
    ) -> CacheRequest:
        """Build a full read of ``services``. Without a quorum nodes serve only ``stale`` reads, whose results are used
        just for services with nothing cached."""
        revisions = {cached: cached.revision for cached in services}
        call = self._calls.read([cached.name for cached in revisions], consistency)
        return CacheRequest(call, is_poll=False, services=revisions)

    def on_response(self, request: CacheRequest, result: WatchResult, now: float) -> Sequence[CachedService] | None:
        if request.is_probe:
            refusal = self._unprobed_refusal
            self._unprobed_refusal = None
            if not self._split():
                self._poll_refusal = refusal
            return None
        cluster_id = request.call.cluster_id
        if isinstance(result, Services) and result.consistency == "stale":
            self._apply_stale_read(request, result, cluster_id, now)
            return None
        self.last_error = None
        if isinstance(result, Services):
            found = {canonical(service.service_id): service for service in result}
            for cached, requested_revision in request.services.items():
                cached.apply_read(found.get(cached.name), result.revision or 0, requested_revision, now, cluster_id)
            self._pause_if_polls_are_refused(now)
            return tuple(request.services)
        self._is_reading_instead = False
        was_rebuilt = any(is_other_cluster(cached.cluster_id, cluster_id) for cached in request.services)
        if was_rebuilt or isinstance(result, Compacted):
            self._invalidate_all(now)
            return None
        changes: dict[str, list[WatchedChange]] = {}
        for change in result.changes:
            changes.setdefault(canonical(change.instance.service_id), []).append(change)
        for cached in request.services:
            cached.note_cluster(cluster_id)
            cached.apply_changes(changes.get(cached.name, ()), result.revision, now)
        return tuple(request.services)

    def _apply_stale_read(self, request: CacheRequest, result: Services, cluster_id: str | None, now: float) -> None:
        age_s = math.inf if result.age_ms is None else result.age_ms / 1000
        requested = _by_name(request)
        for service in result:
            cached = requested.get(canonical(service.service_id))
            if cached is not None and cached.revision is None and service.instances:
                cached.note_cluster(cluster_id)
                cached.add_failover_regions(service.imports)
                cached.set_routes(service.routes)
                cached.replace_instances(_by_key(service.instances), result.revision or 0, now - age_s)

    def _pause_if_polls_are_refused(self, now: float) -> None:
        """Read at intervals behind a proxy that blocks watches, and from a Java or Rust server, which has no watch
        API."""
        if self._poll_refusal is None:
            return
        if not self._is_reading_instead:
            logger.warning(
                "followed services are read every %g s, because their watch is refused: %s", WAIT_S, self._poll_refusal
            )
        self._is_reading_instead = True
        self._poll_refusal = None
        self.postpone(now, WAIT_S)

    def on_line(self, request: CacheRequest, line: bytes, now: float) -> Sequence[CachedService] | None:
        """Apply a further line of the stream that ``request`` has opened. Return None if it ends the stream."""
        result = request.call.on_line(line, now)
        if result is None:
            return None
        if isinstance(result, WatchChanges):
            session = self._calls.factory.session
            session.revision = max(session.revision, result.revision)
        return self.on_response(request, result, now)

    def on_error(self, request: CacheRequest, error: Exception, now: float) -> bool:
        if isinstance(error, ServiceDenied) and (cached := _by_name(request).get(canonical(error.service_id))):
            if cached.denial is None:
                logger.warning("service %r is not kept up to date: %s", cached.service_id, error)
            cached.denial = str(error)
            cached.read_at = now + DENIED_RETRY_S
            if self._permitted():
                return False
            self.last_error = None  # a node has responded, so the next service that is followed is read at once
            self.postpone(now, self._calls.factory.pause_s())
            return True
        # Read everything again: the cluster may have lost its data and reached the cached revision again, and a
        # response without a cluster id would not reveal this.
        self._invalidate_all(now)
        if request.is_probe:
            self._unprobed_refusal = None
        if (request.is_poll or request.is_probe) and isinstance(error, Refused | InvalidInput):
            if len(request.services) > 1:
                self._unprobed_refusal = error
            else:
                self._poll_refusal = error
            return False
        self._poll_refusal = None
        self.postpone(now, self._calls.factory.pause_s())
        self.last_error = error
        return True


def _by_name(request: CacheRequest) -> dict[str, CachedService]:
    """The services of a request. They may have left the cache that has made it."""
    return {cached.name: cached for cached in request.services}


def _by_key(instances: Iterable[Instance]) -> dict[InstanceKey, Instance]:
    return {key_of(instance): instance for instance in instances}
