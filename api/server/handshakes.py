"""The order of TLS handshakes. Each takes one to five milliseconds, and needs no token.

When a member stops, thousands of clients connect to the others at the same time. Together, their handshakes would keep
the event loop from its other work for longer than an election timeout. So at most one begins in each turn.

Three of four are the newest. In the order of arrival, each would begin as its client gives up and connects again, and
none would be completed. The fourth is the oldest, so that none waits for ever.

A client has one place in the line, however many connections it opens, and its handshakes count as its time (``turns``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

from artemis.api.server.scheduler import ClientAccount

ACCEPT_SECONDS: Final = 0.005
"""Longest pause between two handshakes. The loop accepts one connection in a turn, and must reach the newest."""

K = TypeVar("K")
V = TypeVar("V")


class Handshakes:
    """The handshakes that wait at one server."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[ClientAccount, dict[Callable[[], None], None]] = {}
        self._line: dict[ClientAccount, bool] = {}
        """Those of them that do not wait for a turn of their own, and whether it is for their first handshake."""
        self._goes_on = self._has_grown = False
        self._accepts_until = 0.0
        self._begun = 0

    def add(self, share: ClientAccount, begin: Callable[[], None]) -> Callable[[], None]:
        """Call ``begin`` in a later turn. Returns the function that cancels this."""
        if share not in self._waiting:
            self._enter(share, first=True)
        self._waiting.setdefault(share, {})[begin] = None
        self._has_grown = True
        return partial(self._cancel, share, begin)

    def _cancel(self, share: ClientAccount, begin: Callable[[], None]) -> None:
        del self._waiting[share][begin]
        if not self._waiting[share] and share in self._line:
            del self._waiting[share], self._line[share]

    def _enter(self, share: ClientAccount, *, first: bool) -> None:
        self._line[share] = first
        if not self._goes_on:
            self._goes_on = True
            self._loop.call_soon(self._next)

    def _next(self) -> None:
        self._goes_on = bool(self._line)
        if self._goes_on:
            has_grown, self._has_grown = self._has_grown, False
            if not has_grown or self._loop.time() >= self._accepts_until:
                share, first = self._take(self._line)
                # It may be that of a probe, which must not wait for the requests of a greedy client at its address.
                share.run_later(partial(self._begin, share), first=first)
            self._loop.call_soon(self._next)

    def _begin(self, share: ClientAccount) -> None:
        waiting = self._waiting[share]
        begin = self._take(waiting)[0] if waiting else None
        if waiting:
            self._enter(share, first=False)
        else:
            del self._waiting[share]
        if begin is not None:
            self._begun += 1
            begin()
            self._accepts_until = self._loop.time() + ACCEPT_SECONDS

    def _take(self, waiting: dict[K, V]) -> tuple[K, V]:
        key = next(iter(waiting) if self._begun % 4 == 3 else reversed(waiting))
        return key, waiting.pop(key)
