"""The clients that have recently read instances from this process over HTTP.

Every lookup records itself here, so that costs one dictionary access. All other work waits until someone asks.

A full table drops new readers and keeps the known ones. Evicting the least recently used would drop exactly the slow
pollers, which decide how long an instance must drain.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from sys import getsizeof
from time import monotonic
from typing import Any, Literal

from msgspec import Struct

from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer
from artemis.auth.scopes import ServiceScope
from artemis.model import canonical

WINDOW_S = 600
"""How long a reader is listed after its last read."""
BYTES_MAX = 8 * 1024 * 1024
ADDRESS_BYTES_MAX = BYTES_MAX // 4
"""The share of one address, so that a client that scans all services leaves room for the others."""
ROW_BYTES = 600
"""Memory of a row without its service ids."""
READS_KEPT = 6
BURST_S = 0.1
"""Reads within this time count as one, such as those of several threads whose shared cache has expired."""
POLL_GRACE_MS = 5_000
"""A poller counts as stopped this long after it has missed two polls."""
EXPIRY_INTERVAL_S = 60
USER_AGENT_BYTES_MAX = 80
SERVICES_SHOWN = 20
SERVICE_CHARACTERS_MAX = 256

ReaderProtocol = Literal["artemis", "eureka", "consul", "envoy", "traefik", "prometheus"]


class ReaderIdentity(Struct, frozen=True, array_like=True, gc=False):
    """What tells one reader from another. Programs that agree in all of it appear as one."""

    address: str | None
    token: str | None
    subject: str | None
    user_agent: str
    protocol: ReaderProtocol
    watching: bool
    """The reader waits for changes, so the gaps between its reads are no delay."""
    passing: bool | None
    """For Consul's lists of instances: whether the reader asks only for those that get traffic."""
    services: tuple[str, ...] | None
    """The first canonical ids. None for a list of all services."""
    service_count: int | None


class ReaderSample(Struct, gc=False):
    """A reader with its last reads. They are ages and not times, because the clocks of members differ."""

    identity: ReaderIdentity
    ages_ms: list[int]
    """The newest first."""

    @property
    def interval_ms(self) -> int | None:
        """The longest gap between the reads. None after a single read, and for a reader that waits for changes."""
        if self.identity.watching:
            return None
        return max(self._gaps_ms(), default=None)

    def _gaps_ms(self) -> list[int]:
        return [older - newer for newer, older in pairwise(self.ages_ms)]

    @property
    def is_polling(self) -> bool:
        """Whether the reader has read regularly, and has not stopped."""
        interval_ms = self.interval_ms
        if interval_ms is None or self.ages_ms[0] > 2 * interval_ms + POLL_GRACE_MS:
            return False
        if self.identity.protocol not in ("artemis", "consul"):
            return True
        # People and programs also use these two protocols for occasional lookups, so a single long gap says little.
        return len([gap_ms for gap_ms in self._gaps_ms() if 2 * gap_ms >= interval_ms]) >= 2


class _Row(Struct, gc=False):
    times: array[float]
    """Of the last reads, the oldest first."""
    size: int
    scope: ServiceScope | None = None
    """For a list of all services: those that the reader's token lets it see."""


class RecentReaders:
    """The table of one process."""

    def __init__(self, authorizer: Authorizer) -> None:
        self._authorizer = authorizer
        self._rows: dict[tuple[Any, ...], _Row] = {}
        """By the raw fields of a ``ReaderIdentity``. A plain tuple is the cheapest key to build."""
        self._size = 0
        self._size_by_address = Counter[str | None]()
        self._started_at = monotonic()
        self._expired_at = self._started_at
        self._dropped_at: float | None = None

    @property
    def observed_ms(self) -> int:
        """The period that the table covers."""
        return int(1000 * min(WINDOW_S, monotonic() - self._started_at))

    @property
    def is_full(self) -> bool:
        """Whether a reader was dropped that would still be listed."""
        return self._dropped_at is not None and monotonic() - self._dropped_at < WINDOW_S

    def record(
        self,
        address: str | None,
        principal: Principal | None,
        user_agent: bytes,
        protocol: ReaderProtocol,
        services: tuple[str, ...] | None,
        watching: bool = False,
        passing: bool | None = None,
    ) -> None:
        """Record an authorized read of ``services``, or of all. The arguments are those of ``ReaderIdentity``."""
        token = subject = None
        if principal is not None:
            if (used := principal.token) is not None:
                token = used.id
            if principal.subject is not None:
                subject = principal.subject.name
        if len(user_agent) > USER_AGENT_BYTES_MAX:
            user_agent = user_agent[:USER_AGENT_BYTES_MAX]
        key = (address, token, subject, user_agent, protocol, watching, passing, services)
        now = monotonic()
        row = self._rows.get(key)
        if row is None:
            row = self._add(key, address, services, now)
        elif (gap_s := now - row.times[-1]) < BURST_S:
            return
        else:
            times = row.times
            if gap_s > WINDOW_S:  # the row has expired, but was not removed yet
                del times[:]
            elif len(times) == READS_KEPT:
                del times[0]
            times.append(now)
        if services is None and row is not None:
            row.scope = self._authorizer.read_scope(principal)

    def _add(
        self, key: tuple[Any, ...], address: str | None, services: tuple[str, ...] | None, now: float
    ) -> _Row | None:
        if now - self._expired_at > EXPIRY_INTERVAL_S:
            self._expire(now)
        room = min(BYTES_MAX - self._size, ADDRESS_BYTES_MAX - self._size_by_address[address])
        size = ROW_BYTES
        if services and size <= room:
            size += getsizeof(services) + sum(map(getsizeof, services))
        if size > room:
            self._dropped_at = now
            return None
        self._size += size
        self._size_by_address[address] += size
        row = self._rows[key] = _Row(array("d", [now]), size)
        return row

    def _expire(self, now: float) -> None:
        self._expired_at = now
        for key in [key for key, row in self._rows.items() if now - row.times[-1] > WINDOW_S]:
            size = self._rows.pop(key).size
            self._size -= size
            self._size_by_address[key[0]] -= size
        self._size_by_address = +self._size_by_address  # drops the addresses without rows

    async def samples(self, service_ids: Sequence[str], scope: ServiceScope | None) -> list[ReaderSample]:
        """The readers of any of these canonical ids, or of any service, as a caller with ``scope`` may see them."""
        wanted = frozenset(service_ids)
        samples: list[ReaderSample] = []
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        for key, row in self._rows.copy().items():
            address, token, subject, user_agent, protocol, watching, passing, services = key
            await slicer.spend(1 + len(services or ()) // 10)
            now = monotonic()
            if now - row.times[-1] > WINDOW_S:
                continue
            shown = count = None
            if services is None:
                if not _list_concerns(row.scope, wanted, scope):
                    continue
            else:
                visible = {canonical(each) for each in services if scope is None or scope.covers(each)}
                if not visible or (wanted and wanted.isdisjoint(visible)):
                    continue
                first = [*sorted(visible & wanted), *sorted(visible - wanted)][:SERVICES_SHOWN]
                shown = tuple([each[:SERVICE_CHARACTERS_MAX] for each in first])
                count = len(visible)
            agent = user_agent.decode(errors="replace")
            identity = ReaderIdentity(address, token, subject, agent, protocol, watching, passing, shown, count)
            samples.append(ReaderSample(identity, [round(1000 * (now - each)) for each in reversed(row.times)]))
        return samples


def _list_concerns(reader: ServiceScope | None, wanted: frozenset[str], viewer: ServiceScope | None) -> bool:
    """Whether a list of all services in the scope of ``reader`` may contain one that the viewer asks about."""
    if reader is None:
        return True
    if wanted:
        return any(map(reader.covers, wanted))
    if viewer is None:
        return True
    # Two scopes overlap if one covers a prefix or an id of the other.
    return any(map(reader.covers, viewer.prefixes + viewer.exact)) or any(
        map(viewer.covers, reader.prefixes + reader.exact)
    )
