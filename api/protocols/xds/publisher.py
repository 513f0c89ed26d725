"""Runs in the node, and sends the xDS process the endpoints of the resource names that its streams subscribe to.

gRPC ignores the weights of endpoints, so it gets one weighted locality for each combination of region, zone, group and
instance weight. Envoy gets one for each region and zone. Instances with the same address and port become one endpoint,
with the sum of their weights.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from hashlib import blake2b
from ipaddress import IPv6Address
from typing import NoReturn

import msgspec

from artemis.api.protocols.common.views import View, Views
from artemis.api.protocols.xds.messages import ALL_SERVICES, NAMES_MAX, Target, Update, is_resource_name
from artemis.api.protocols.xds.names import Selector, selectors_of
from artemis.api.service.discovery.feed import Behind
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.discovery.omissions import Requirement
from artemis.api.service.discovery.routing import ANY_SHARE, Endpoint
from artemis.api.service.layer import ServiceLayer
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer, joined, slices
from artemis.catalog.roles import PRIMARY_TAG
from artemis.changes import ALL_SOURCES
from artemis.model import canonical
from artemis.regions.ids import plain_id
from artemis.traffic.weights import DEFAULT_GROUP, group_name, own_weight

LOCALITY_CHARACTERS_MAX = 64
"""Regions and zones are truncated to this, so that a few instances cannot make a response too large."""
SWEEP_S = 1.0
SWEEP_NAMES = 2_000
"""The sweep checks all watched names for changes every ``SWEEP_S``, but at most this many per second on average.
It is needed because the change feed does not report a new failover policy or a region that has become stale."""
NAME_WORK = 5
"""Publishing a name takes about as long as encoding this many instances."""
PAUSE_FACTOR = 3
PAUSE_S_MAX = 1.0
"""Upper bound of the pause after each publishing pass. The pause is ``PAUSE_FACTOR`` times the duration of the pass,
which leaves the node most of its time."""
LINGER_S = 600.0
"""How long a service stays in the list of all services after its last instance, so that Envoy keeps its cluster."""


def _primary_line(endpoint: Endpoint) -> bytes:
    if PRIMARY_TAG not in map(canonical, endpoint.tags):
        return b""
    return _line(endpoint)


def _line(endpoint: Endpoint) -> bytes:
    host = endpoint.host
    if host.startswith("::ffff:"):
        host = str(IPv6Address(host).ipv4_mapped or host)  # Envoy cannot connect to an IPv4-mapped address
    region = endpoint.region[:LOCALITY_CHARACTERS_MAX]
    zone = (endpoint.instance.zone_id or "")[:LOCALITY_CHARACTERS_MAX]
    return (
        msgspec.json.encode(Target(host, endpoint.port, endpoint.weight, region, zone, _weight_class(endpoint))) + b"\n"
    )


def _weight_class(endpoint: Endpoint) -> str:
    """Return a stable label for the inputs of an instance's effective weight: its registered weight, and its pools.

    A pool is a set of instances that a route rule gives a share of the traffic.
    """
    # Default to the group's name, which a canary rule usually uses as the pool. Setting or deleting that rule then does
    # not change the label.
    pools: tuple[str, ...] = (group_name(endpoint.instance),)
    if endpoint.share is not None and endpoint.share.pools:
        pools = endpoint.share.pools
    weight = own_weight(endpoint.instance)
    if pools == (DEFAULT_GROUP,):
        return str(weight)
    return f"{weight}/{blake2b(msgspec.json.encode(pools), digest_size=8).hexdigest()}"  # names may be long


VIEW = View("xds", _line, Requirement.IP_AND_PORT)
PRIMARY_VIEW = VIEW._replace(line=_primary_line)


class Publisher:
    """Sends an ``Update`` whenever the content of a watched name may have changed."""

    def __init__(
        self,
        layer: ServiceLayer,
        views: Views,
        filters: DiscoveryFilters | None,
        send: Callable[[Update], Awaitable[None]],
    ) -> None:
        self._layer = layer
        self._views = views
        self._filters = filters
        self._send = send
        self._versions: dict[str, Hashable] = {}
        """The watched names, each with the version that was last sent, or None."""
        self._names_by_service: dict[str, set[str]] = {}
        """The watched names that may stand for each service."""
        self._due: dict[str, None] = {}
        """The names to check for changes in the next publishing pass, as an ordered set."""
        self._has_due = asyncio.Event()
        self._last_seen: dict[str, float] = {}
        """The services listed under ``ALL_SERVICES``, by canonical id, each with the time at which it last existed."""

    def watch(self, name: str) -> None:
        """Send the content of a canonical name soon, and then its changes."""
        self._versions[name] = None
        for selector in selectors_of(name):
            self._names_by_service.setdefault(selector.service_id, set()).add(name)
        self._mark_due(name)

    def unwatch(self, name: str) -> None:
        del self._versions[name]
        for service_id in {selector.service_id for selector in selectors_of(name)}:
            self._names_by_service[service_id].remove(name)
            if not self._names_by_service[service_id]:
                del self._names_by_service[service_id]
        self._due.pop(name, None)

    def jobs(self) -> list[Awaitable[NoReturn]]:
        """Return the coroutines that must run for as long as updates are wanted."""
        return [self._follow_changes(), self._sweep(), self._publish()]

    def _mark_due(self, name: str) -> None:
        if name in self._versions:
            self._due[name] = None
            self._has_due.set()

    def _mark_service_due(self, service_id: str) -> None:
        for name in self._names_by_service.get(service_id, ()):
            self._mark_due(name)

    async def _follow_changes(self) -> NoReturn:
        feed = self._layer.feed
        with feed.subscribe(sources=ALL_SOURCES) as subscription:
            subscription.is_internal = True
            while True:
                batch = await subscription.next()
                if isinstance(batch, Behind):
                    subscription.seek(feed.revision)
                    for name in self._versions:
                        self._mark_due(name)
                    continue
                for service_id in {change.service_id for change in batch.changes}:
                    self._mark_service_due(service_id)
                    if "@" in service_id:
                        # An imported service such as ``orders@eu`` may be a failover priority of the local ``orders``.
                        self._mark_service_due(plain_id(service_id))
                    elif service_id not in self._last_seen:
                        self._mark_due(ALL_SERVICES)
                await asyncio.sleep(0)  # ``next`` does not yield while there is a backlog

    async def _sweep(self) -> NoReturn:
        while True:
            await asyncio.sleep(SWEEP_S * max(1, len(self._versions) / SWEEP_NAMES))
            async for names in slices(list(self._versions), HEAVY_BATCH_SIZE):
                for name in names:
                    if name == ALL_SERVICES or self._version_of(name) != self._versions.get(name):
                        self._mark_due(name)

    async def _publish(self) -> NoReturn:
        clock = asyncio.get_running_loop().time
        while True:
            await self._has_due.wait()
            self._has_due.clear()
            began = clock()
            slicer = Slicer(HEAVY_BATCH_SIZE)
            for name in list(self._due):
                self._due.pop(name, None)
                work = NAME_WORK
                if (update := await self._update_of(name)) is not None:
                    await self._send(update)
                    work += sum(part.count(b"\n") for part in update.content)
                await slicer.spend(work)
            await asyncio.sleep(min(PAUSE_FACTOR * (clock() - began), PAUSE_S_MAX))

    async def _update_of(self, name: str) -> Update | None:
        """Return the content of a name, or None if there is nothing to send."""
        # The state of a node that is not ready may be empty or wrong. The sweep tries again.
        if name not in self._versions or not self._layer.consistency.is_ready:
            return None
        revision = self._layer.catalog.revision
        version = self._service_ids() if name == ALL_SERVICES else self._version_of(name)
        if version == self._versions[name]:
            return None
        self._versions[name] = version
        if name == ALL_SERVICES:
            return Update(name, revision, [service_id.encode() for service_id in self._last_seen])
        selector = self._resolve(name)
        return Update(name, revision, await self._priorities(selector), selector.service_id)

    def _resolve(self, name: str) -> Selector:
        """Return the most literal interpretation of ``name`` that matches a service, or else the least literal."""
        selectors = selectors_of(name)
        for selector in selectors[:-1]:
            if self._layer.catalog.whole_service(selector.service_id) is not None:
                return selector
        return selectors[-1]

    def _version_of(self, name: str) -> Hashable:
        """Return a value that changes whenever the endpoints of ``name`` do. Not for ``ALL_SERVICES``."""
        service_ids = self._layer.imports.by_priority(self._resolve(name).service_id)
        services = map(self._layer.catalog.service, service_ids)
        revisions = [None if service is None else service.revision for service in services]
        return *service_ids, *revisions, self._filters and self._filters.generation

    async def _priorities(self, selector: Selector) -> list[bytes]:
        service_id, only_primary = selector
        if not only_primary:
            tiers = (await self._views.lines_by_priority(VIEW, [service_id]))[service_id]
        else:
            # No lower priorities: a caller that cannot reach the primary must not write to that of another region.
            tiers = (await self._views.lines_by_priority(PRIMARY_VIEW, [service_id], ANY_SHARE))[service_id][:1]
        return [await joined(tier) for tier in tiers]

    def _service_ids(self) -> frozenset[str]:
        """Update the list of all services, and return it."""
        catalog = self._layer.catalog
        now = asyncio.get_running_loop().time()
        present: dict[str, float] = {}
        for service_id in catalog.service_ids(None):
            if service_id in self._last_seen or is_resource_name(service_id):
                present[service_id] = now
            elif (service := catalog.service(service_id)) is not None:
                instances = (record.instance for record in service.records[:HEAVY_BATCH_SIZE])
                self._views.skipped.add(VIEW.name, "service-id", instances)
        listed = {each: seen for each, seen in self._last_seen.items() if now - seen < LINGER_S} | present
        self._last_seen = listed if len(listed) <= NAMES_MAX else present
        return frozenset(self._last_seen)
