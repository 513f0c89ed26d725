"""The memory, CPU and open files that a node may use, and the default limits that follow from them."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from artemis.api.config.settings import CONNECTIONS_MAX, HELD_BYTES_MAX

KIB = 1024
MIB = 1024 * KIB

RESERVED_FILES = 200
"""File descriptors of each process for listeners, peers, journal segments and refused connections, with a margin."""
PROCESS_BYTES = 64 * MIB
"""Memory of a process that has no clients and an empty registry."""
CONNECTION_BYTES = 32 * KIB
"""Memory of a connection with its watch, including the kernel's socket."""
TLS_CONNECTION_BYTES = 64 * KIB
HELD_BYTES_PER_CONNECTION = 8 * KIB
"""Default ``held_bytes_max`` per connection: enough for an application with two connections to watch 30 services."""
DERIVED_CONNECTIONS_MAX = 250_000
"""Cap on the derived ``connections_max``. On a larger machine, CPU is the limit long before memory is."""
LINES_BYTES_MIN = 16 * MIB
LINES_BYTES_MAX = 512 * MIB
LINES_SHARE = 16
"""The memory is this many times the caches of encoded lines in the processes that serve HTTP, within those limits."""


class Machine(NamedTuple):
    """What the operating system allows a node."""

    memory_bytes: int
    """The memory limit for all processes of the node together."""
    open_files: int
    """The limit on open files of each process."""

    def connections_max(self, *, readers: int, tls: bool) -> int:
        """The default of ``connections_max``: what fits into both the memory and the open files.

        The result is at least ``CONNECTIONS_MAX``. If the open-file limit is too low for that many, the node lowers the
        value at startup, with a warning.
        """
        by_files = (self.open_files - RESERVED_FILES) * max(1, readers)
        return max(CONNECTIONS_MAX, min(by_files, self._connections_by_memory(readers, tls)))

    def held_bytes_max(self, connections_max: int, *, readers: int, tls: bool) -> int:
        """The default of ``held_bytes_max``, which has to hold the subscriptions of all connections."""
        connections = min(connections_max, self._connections_by_memory(readers, tls))
        return max(HELD_BYTES_MAX, connections * HELD_BYTES_PER_CONNECTION)

    def lines_bytes_max(self, *, readers: int) -> int:
        """The size of each process's cache of encoded lines. A Eureka instance takes about 1 kB of it."""
        return max(LINES_BYTES_MIN, min(LINES_BYTES_MAX, self.memory_bytes // LINES_SHARE // max(1, readers)))

    def _connections_by_memory(self, readers: int, tls: bool) -> int:
        # Connections get half of the free memory. The rest is for the registry, the caches and held_bytes_max.
        available = (self.memory_bytes - (1 + readers) * PROCESS_BYTES) // 2
        return min(DERIVED_CONNECTIONS_MAX, available // (TLS_CONNECTION_BYTES if tls else CONNECTION_BYTES))


@cache
def this_machine() -> Machine:
    """Measure the machine once, so that a reload derives the same defaults as the start did."""
    import resource  # not at the top, because artemis.client.testing imports this module on Windows too

    physical = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if hard == resource.RLIM_INFINITY:
        # macOS reports no hard limit, but may refuse a soft limit above 10,240.
        hard = CONNECTIONS_MAX + RESERVED_FILES
    return Machine(min([physical, *cgroup_memory_limits()]), hard)


def cgroup_memory_limits(root: Path = Path("/")) -> Iterator[int]:
    """Yield the memory limits of this process's cgroup and of its ancestors, for cgroups v1 and v2."""
    for directory in _cgroup_directories(root, "memory"):
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # no such file, or "max"
                yield int((directory / name).read_text())


def cpu_cores(root: Path = Path("/")) -> float:
    """The cores that all processes of the node can use together, by their affinity and their cgroup's quota."""
    cores: float = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for directory in _cgroup_directories(root, "cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):  # no such file, or "max"
                quota, period = [int(word) for name in names for word in (directory / name).read_text().split()]
                if quota > 0:
                    cores = min(cores, quota / period)
    return cores


def _cgroup_directories(root: Path, controller: str) -> Iterator[Path]:
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="surrogateescape").splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, group = line.partition(":")[2].partition(":")
        if not controllers:
            mount = root / "sys/fs/cgroup"
        elif controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / controller
        else:
            continue
        # A container may see the host's path of its cgroup, although the cgroup itself is mounted at the top.
        own = Path(group.lstrip("/"))
        for directory in (own, *own.parents):
            yield mount / directory
