"""DNS resolution with a timeout.

``getaddrinfo`` has none: with an unresponsive DNS server it blocks for 15 s or more, longer than many leases. So each
lookup runs in its own thread, one per name at a time, and the last good addresses serve as a fallback.
"""

from __future__ import annotations

import _thread
import asyncio
import socket
import time
from collections.abc import Callable, Iterator, Sequence

from artemis.client.local_instances import is_ip
from artemis.client.runtime.greenlets import new_event

Resolve = Callable[[str], Sequence[str]]
"""Returns the addresses of a host name. Raises ``OSError``."""
POLL_S = 0.005


def system_addresses(host: str) -> Sequence[str]:
    """Resolve ``host`` with the system resolver, in its order of preference."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return tuple(dict.fromkeys(str(address[0]) for *_, address in found))


class _Lookup:
    """One DNS lookup, running in its own thread."""

    def __init__(self) -> None:
        self.done = new_event()
        self.addresses: Sequence[str] = ()
        self.error: OSError | None = None

    def run(self, host: str, resolve: Resolve) -> None:
        try:
            self.addresses = resolve(host)
        except (OSError, UnicodeError) as exc:  # UnicodeError: a label is too long
            self.error = exc if isinstance(exc, OSError) else OSError(str(exc))
        finally:
            self.done.set()


class Resolver:
    """Resolves host names with a timeout. Threads and event loops may share it."""

    def __init__(self, resolve: Resolve = system_addresses) -> None:
        self._resolve = resolve
        self._running: dict[str, _Lookup] = {}
        self._last_good: dict[str, Sequence[str]] = {}
        """The last successful result for each host. Bounded by the number of nodes."""

    def addresses(self, host: str, timeout_s: float) -> Sequence[str]:
        """Resolve ``host``, falling back to its last good addresses after a failure or ``timeout_s`` seconds.

        Raises ``OSError`` if there are none.
        """
        if is_ip(host):
            return (host,)
        lookup = self._start_lookup(host)
        lookup.done.wait(timeout_s)
        return self._result(host, lookup)

    async def addresses_async(self, host: str, timeout_s: float) -> Sequence[str]:
        """Resolve ``host`` like ``addresses``, without blocking the event loop."""
        if is_ip(host):
            return (host,)
        lookup = self._start_lookup(host)
        deadline = time.monotonic() + timeout_s
        while not lookup.done.is_set() and time.monotonic() < deadline:  # noqa: ASYNC110 - asyncio.Event is tied to one loop
            await asyncio.sleep(POLL_S)
        return self._result(host, lookup)

    def _start_lookup(self, host: str) -> _Lookup:
        running = self._running.get(host)
        if running is None or running.done.is_set():
            running = _Lookup()
            try:
                # Avoid ``Thread.start``: it waits on a lock, which an exception from a signal handler could leave held.
                _thread.start_new_thread(running.run, (host, self._resolve))
            except RuntimeError as exc:  # the OS refuses another thread
                running.error = OSError(str(exc))
                running.done.set()
            self._running[host] = running
        return running

    def _result(self, host: str, lookup: _Lookup) -> Sequence[str]:
        if lookup.addresses:
            self._last_good[host] = lookup.addresses
        known = self._last_good.get(host)
        if known:
            return known
        raise lookup.error or TimeoutError(f"no address of {host} was found in time")


def split_timeout(addresses: Sequence[str], deadline: float) -> Iterator[tuple[str, float, bool]]:
    """Yield each address, its share in seconds of the time until ``deadline``, and whether it is the last."""
    for number, address in enumerate(addresses):
        left = len(addresses) - number
        yield address, max(0.001, (deadline - time.monotonic()) / left), left == 1
