"""The IP addresses at which a member may be listening: those of its configured name, and those learned at run time.

A container or pod returns with a new address, while DNS may keep the old one for half a minute. So a node also dials
the source address of a member's authenticated connection, and the address at which another member reports reaching it.
A learned address is only a candidate: the handshake decides who listens there. It never enters the log or changes
the membership. The port is always the configured one.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from collections.abc import Callable

LEARNED_S = 60.0
"""How long a learned address is dialed. After that it may belong to an unrelated machine."""

LEARNED_MAX = 4


def parse_ip(text: str) -> str | None:
    """Return an IP address in canonical form, or None if ``text`` is not one."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    return str(getattr(address, "ipv4_mapped", None) or address)  # a dual-stack listener sees IPv4 peers as IPv6


async def resolve(host: str, port: int) -> list[str]:
    """Return the IP addresses of ``host``. Raises ``OSError``.

    ``create_connection`` could resolve the name too, but uvloop logs an unretrieved exception if it is cancelled then.
    """
    if (address := parse_ip(host)) is not None:
        return [address]
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(entry[4][0]) for entry in found))


class PeerAddresses:
    """The candidate IP addresses of one member, in the order in which to dial them."""

    def __init__(self, host: str, port: int, clock: Callable[[], float], on_resolved: Callable[[], None]) -> None:
        self.host = host
        self.port = port
        literal = parse_ip(host)
        self.resolved: list[str] = [] if literal is None else [literal]
        """The result of the last lookup. Empty if it failed."""
        self.lookup_error: str | None = None
        self._is_name = literal is None
        self._clock = clock
        self._on_resolved = on_resolved
        self._lookup: asyncio.Task[None] | None = None
        self._learned: dict[str, float] = {}
        """Learned addresses with their expiry times, oldest first."""
        self._rejected: list[str] = []
        """Addresses at which a handshake was refused, oldest refusal first."""

    @property
    def is_resolving(self) -> bool:
        return self._lookup is not None

    def start_lookup(self) -> None:
        """Look the name up, unless a lookup is under way. Each pending lookup blocks a thread, so only one may run."""
        if self._is_name and self._lookup is None:
            self._lookup = asyncio.create_task(self._look_up(), name=f"lookup of {self.host}")

    async def _look_up(self) -> None:
        try:
            self.resolved, self.lookup_error = await resolve(self.host, self.port), None
        except OSError as exc:
            self.resolved, self.lookup_error = [], exc.strerror or str(exc)
        self._lookup = None
        self._on_resolved()

    async def close(self) -> None:
        """Cancel the lookup, and wait for its task."""
        if self._lookup is not None:
            self._lookup.cancel()
            await asyncio.gather(self._lookup, return_exceptions=True)

    def learn(self, address: str) -> bool:
        """Add a candidate, or extend its life. Returns whether it is new."""
        now = self._clock()
        is_new = self._learned.pop(address, now) <= now
        self._learned[address] = now + LEARNED_S
        if len(self._learned) > LEARNED_MAX:
            del self._learned[next(iter(self._learned))]
        return is_new

    def demote(self, address: str) -> None:
        """Dial ``address`` last, so that a wrong node that responds quickly does not hide the right one."""
        self._rejected = [*(each for each in self.candidates() if each in self._rejected and each != address), address]

    def candidates(self) -> list[str]:
        """Return the configured addresses, then the learned ones, newest first. Demoted ones come last."""
        now = self._clock()
        learned = [address for address, until in reversed(self._learned.items()) if until > now]
        found = dict.fromkeys((*self.resolved, *learned))
        return [*(each for each in found if each not in self._rejected), *(e for e in self._rejected if e in found)]
