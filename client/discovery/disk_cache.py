"""On-disk cache of followed services, for processes that start during an outage.

Each service has one file: a checksum line followed by JSON. Files are replaced atomically. The modification time
records when a node last confirmed the content.
"""

from __future__ import annotations

import logging
import os
import threading
import time
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

import msgspec

from artemis.client.connection import wire
from artemis.client.discovery.balancer import Balancer
from artemis.client.discovery.service_cache import CachedService
from artemis.client.results import RoutedGroup
from artemis.model import key_of

logger = logging.getLogger("artemis.client")

SUFFIX = ".artemis"
DIRECTORY_BYTES_MAX = 64 * 1024 * 1024
"""Limit on the total size of the cache files. The oldest are evicted."""


class _CacheFile(msgspec.Struct):
    service: str
    revision: int
    instances: list[wire.WireInstance]
    routes: Mapping[str, tuple[RoutedGroup, ...]] = {}
    failover_regions: frozenset[str] = frozenset()


class DiskCache:
    """One cache directory. Processes may share it if they use the same registry."""

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        self._directory = Path(directory)
        self._written: dict[str, tuple[Balancer, object]] = {}
        """The instances and the routes in the file of each service."""
        self._is_failing = False

    def load(self, cached: CachedService, now: float) -> None:
        """Fill a newly followed service from its file. A corrupt or foreign file is logged and ignored."""
        path = self._path(cached.name)
        try:
            with path.open("rb") as file:
                found = os.fstat(file.fileno())
                content = _decode(file.read(DIRECTORY_BYTES_MAX), cached.name)
        except FileNotFoundError:
            return
        except (OSError, ValueError, msgspec.DecodeError) as exc:
            logger.warning("ignored the cached instances of %r in %s: %s", cached.service_id, path, exc)
            return
        age_s = max(0.0, time.time() - found.st_mtime)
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
                if self._written.get(cached.name) == (balancer, routes):
                    with suppress(FileNotFoundError):  # evicted, or deleted from outside
                        os.utime(self._path(cached.name))
                else:
                    self._write(self._path(cached.name), _encode(cached, balancer))
                    self._written[cached.name] = balancer, routes
        except OSError as exc:
            self._written.clear()
            if not self._is_failing:
                logger.warning("cannot write the service cache to disk: %s", exc)
            self._is_failing = True
        else:
            self._is_failing = False

    def _write(self, path: Path, data: bytes) -> None:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        temporary = path.with_name(f"{path.stem}-{os.getpid()}-{threading.get_ident()}{SUFFIX}")
        temporary.write_bytes(data)
        temporary.replace(path)
        self._remove_oldest()

    def _remove_oldest(self) -> None:
        with suppress(FileNotFoundError):  # another process removed it first
            files = [(path.stat(), path) for path in self._directory.glob("*" + SUFFIX)]
            remaining_bytes = DIRECTORY_BYTES_MAX
            for found, path in sorted(files, key=lambda file: file[0].st_mtime, reverse=True):
                remaining_bytes -= found.st_size
                if remaining_bytes < 0:
                    path.unlink()

    def _path(self, name: str) -> Path:
        """Return a service's file. Long names are truncated, and a checksum keeps them distinct."""
        return self._directory / f"{quote(name, safe='')[:100]}-{zlib.crc32(name.encode()):08x}{SUFFIX}"


def _encode(cached: CachedService, balancer: Balancer) -> bytes:
    instances = [wire.to_wire(instance) for instance in balancer.by_key.values()]
    content = _CacheFile(cached.name, cached.revision or 0, instances, cached.routes, cached.failover_regions)
    data = msgspec.json.encode(content)
    return b"%08x\n%b" % (zlib.crc32(data), data)


def _decode(data: bytes, name: str) -> _CacheFile:
    checksum, _, rest = data.partition(b"\n")
    if checksum != b"%08x" % zlib.crc32(rest):
        raise ValueError("wrong checksum")
    content = msgspec.json.decode(rest, type=_CacheFile)
    if content.service != name:
        raise ValueError(f"it is of service {content.service!r}")
    return content
