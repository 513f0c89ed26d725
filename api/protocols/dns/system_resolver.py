"""A cache of the system resolver's results for the host names of instances.

``getaddrinfo`` blocks, has no timeout and returns no TTL. So each lookup runs in a thread of its own, and a result is
refreshed in the background when it is used after ``REFRESH_S``.
"""

from __future__ import annotations

import asyncio
import threading
from collections import OrderedDict
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from math import inf
from socket import gethostname
from time import monotonic

import dns.exception

from artemis.api.protocols.dns.host_lookup import HostLookup, LookupResult

NAMES_MAX = 10_000
UNUSED_S = 60.0
"""A full cache evicts only a name that was not queried for this long, so that new names cannot displace busy ones."""
REFRESH_S = 5.0
REFRESHES_PER_S = 200
"""With more than 1,000 names, the interval grows to keep the refreshes below this rate."""
THREADS_MAX = 768
"""Each lookup holds a socket. With the TCP connections, they fit into the usual limit of 1,024 open files.

A query to the name servers holds a second file. If there is none left, it counts as a failure, which keeps addresses.
"""
GROUP_THREADS_MAX = 256
"""For the names of one service, and for all names whose last lookup was slow. The rest is left to other names."""
SLOW_S = 1.0
STARTS_MAX = 32
START_S = 0.05
"""A group starts ``STARTS_MAX`` lookups at a time. One that takes longer than this lets the next one start."""
WARNING_INTERVAL_S = 10.0


@dataclass(slots=True)
class Resolution:
    """What is known about one host name. The times are monotonic."""

    result: LookupResult = field(default_factory=LookupResult)
    was_slow: bool = False
    """Whether the last lookup took over ``SLOW_S``, as one does that waits for the resolver's timeout."""
    used_at: float = -inf
    started_at: float = -inf
    finished_at: float = -inf
    lookup: asyncio.Task[None] | None = None
    """The lookup that is queued or running."""


class _Group:
    """The limits that some lookups share."""

    def __init__(self) -> None:
        self.threads = asyncio.Semaphore(GROUP_THREADS_MAX)
        self.starts = asyncio.Semaphore(STARTS_MAX)


class SystemResolver:
    """Looks up host names in the background, at most once at a time each."""

    def __init__(self, is_in_zone: Callable[[str], bool], *, has_remote_callers: bool) -> None:
        self._is_in_zone = is_in_zone
        self._has_remote_callers = has_remote_callers
        self._names = OrderedDict[str, Resolution]()
        """The least recently used first."""
        self._threads = asyncio.Semaphore(THREADS_MAX)
        self._slow_names = _Group()
        self._warnings: list[str] = []
        self._warned_at = -inf

    @property
    def refresh_s(self) -> float:
        return max(REFRESH_S, len(self._names) / REFRESHES_PER_S)

    def request(self, names: Collection[str]) -> dict[str, Resolution]:
        """Return the resolutions of the host names of one service, and start the lookups that are due."""
        now, refresh_s = monotonic(), self.refresh_s
        of_service = _Group()
        found = {}
        for name in names:
            resolution = self._entry(name, now)
            if resolution is None:
                self._warn(name, f"{NAMES_MAX:,} host names are in use, which is the limit")
                resolution = Resolution()
            elif resolution.lookup is None and now >= resolution.finished_at + refresh_s:
                group = self._slow_names if resolution.was_slow else of_service
                resolution.started_at = now
                resolution.lookup = asyncio.ensure_future(self._refresh(name, resolution, group))
            found[name] = resolution
        return found

    def take_warnings(self) -> list[str]:
        """Return the warnings since the last call, for the node's log."""
        warnings, self._warnings = self._warnings, []
        return warnings

    def close(self) -> None:
        """Abandon all lookups."""
        for resolution in self._names.values():
            if resolution.lookup is not None:
                resolution.lookup.cancel()

    def _entry(self, name: str, now: float) -> Resolution | None:
        """The cached resolution of a name, which is added if necessary. None if there is no room."""
        if name not in self._names:
            if len(self._names) >= NAMES_MAX:
                oldest = next(iter(self._names.values()))
                if oldest.lookup is not None or now < oldest.used_at + UNUSED_S:
                    return None
                self._names.popitem(last=False)
            self._names[name] = Resolution()
        self._names.move_to_end(name)
        resolution = self._names[name]
        resolution.used_at = now
        return resolution

    async def _refresh(self, name: str, resolution: Resolution, group: _Group) -> None:
        former = resolution.result
        try:
            async with group.threads, self._threads:
                async with group.starts:
                    thread = _LookupThread(HostLookup(name, former, self._is_in_zone), former)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(START_S):
                            await thread.done.wait()
                await thread.done.wait()
            resolution.was_slow = thread.duration_s > SLOW_S
            resolution.result = _for_other_machines(name, thread.result) if self._has_remote_callers else thread.result
        except RuntimeError as exc:  # the system refuses another thread
            resolution.result = former._replace(error=str(exc))
        finally:
            resolution.lookup, resolution.finished_at = None, monotonic()
        if resolution.result.error and not former.error:
            kept = "; its last addresses are still served" if resolution.result.addresses else ""
            self._warn(name, f"{resolution.result.error}{kept}")

    def _warn(self, name: str, reason: str) -> None:
        """Warn at a limited rate, because an outage of the resolver concerns every name."""
        if monotonic() >= self._warned_at + WARNING_INTERVAL_S:
            self._warned_at = monotonic()
            self._warnings.append(f"DNS cannot resolve the host name {name}: {reason}")


def _for_other_machines(name: str, found: LookupResult) -> LookupResult:
    """Remove the loopback addresses of this machine's own name, such as the 127.0.1.1 in Debian's hosts file.

    They would send each caller to itself.
    """
    label = name.partition(".")[0]
    if label == "localhost" or label != gethostname().lower().partition(".")[0] or not found.addresses:
        return found
    addresses = tuple(each for each in found.addresses if not ip_address(each).is_loopback)
    error = found.error if addresses else "it is the name of this machine, and resolves only to loopback here"
    return found._replace(addresses=addresses, error=error)


class _LookupThread:
    """Runs a lookup in a daemon thread. An executor's threads would delay the exit of the process."""

    def __init__(self, lookup: HostLookup, former: LookupResult) -> None:
        self.done = asyncio.Event()
        self.duration_s = 0.0
        self.result = former
        arguments = lookup, asyncio.get_running_loop()
        threading.Thread(target=self._run, args=arguments, name="getaddrinfo", daemon=True).start()

    def _run(self, lookup: HostLookup, loop: asyncio.AbstractEventLoop) -> None:
        began = monotonic()
        try:
            self.result = lookup.run()
        except (OSError, ValueError, dns.exception.DNSException) as exc:
            self.result = self.result._replace(error=str(exc))
        self.duration_s = monotonic() - began
        with suppress(RuntimeError):  # the event loop has closed
            loop.call_soon_threadsafe(self.done.set)
