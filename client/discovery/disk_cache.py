"""On-disk cache of followed services, for processes that start during an outage."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Mapping
from weakref import WeakKeyDictionary

import msgspec

from artemis.client.cache_files import CacheFile
from artemis.client.connection import wire
from artemis.client.discovery.balancer import Balancer
from artemis.client.discovery.service_cache import CachedService
from artemis.client.results import RoutedGroup
from artemis.model import key_of

logger = logging.getLogger("artemis.client")


class _Content(msgspec.Struct):
    service: str
    revision: int
    instances: list[wire.WireInstance]
    routes: Mapping[str, tuple[RoutedGroup, ...]] = {}
    failover_regions: frozenset[str] = frozenset()


class DiskCache:
    """One cache directory. Processes may share it if they use the same registry."""

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        self._directory = directory
        self._written = WeakKeyDictionary[CachedService, tuple[Balancer, object]]()
        """The instances and the routes in the file of each service that is still cached."""
        self._is_failing = False

    def load(self, cached: CachedService, now: float) -> None:
        """Fill a newly followed service from its file. A corrupt or foreign file is logged and ignored."""
        file = CacheFile(self._directory, cached.name)
        try:
            data, age_s = file.read()
            content = _decode(data, cached.name)
        except FileNotFoundError:
            return
        except (OSError, ValueError, msgspec.DecodeError) as exc:
            logger.warning("ignored the cached instances of %r in %s: %s", cached.service_id, file.path, exc)
            return
        instances = {key_of(instance): instance for instance in map(wire.from_wire, content.instances)}
        if cached.revision is None:  # unless a node has responded meanwhile
            cached.add_failover_regions(content.failover_regions)
            cached.set_routes(content.routes)
            cached.replace_instances(instances, content.revision, now - age_s)

    def save(self, services: Iterable[CachedService]) -> None:
        """Write the services that have changed, and touch the files of the others."""
        try:
            for cached in services:
                balancer, routes = cached.balancer, cached.routes
                file = CacheFile(self._directory, cached.name)
                if self._written.get(cached) == (balancer, routes):
                    file.touch()
                else:
                    file.write(_encode(cached, balancer))
                    self._written[cached] = balancer, routes
        except OSError as exc:
            self._written.clear()
            if not self._is_failing:
                logger.warning("cannot write the service cache to disk: %s", exc)
            self._is_failing = True
        else:
            self._is_failing = False


def _encode(cached: CachedService, balancer: Balancer) -> bytes:
    instances = [wire.to_wire(instance) for instance in balancer.by_key.values()]
    content = _Content(cached.name, cached.revision or 0, instances, cached.routes, cached.failover_regions)
    return msgspec.json.encode(content)


def _decode(data: bytes, name: str) -> _Content:
    content = msgspec.json.decode(data, type=_Content)
    if content.service != name:
        raise ValueError(f"it is of service {content.service!r}")
    return content
