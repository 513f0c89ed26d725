"""The clients that have recently read instances from this process over HTTP.

Every lookup is recorded, so ``record`` only appends to a list. The reads of each ``SLOT_S`` are then moved into the
table of readers in one batch, which is much cheaper than an update per request (``benchmarks/readers.py``).

A full table drops new readers and keeps the known ones. Evicting the least recently used would drop exactly the slow
pollers, which matter most: a removed instance gets traffic until the slowest poller has read again.

A reader's interval is the longest gap between its last ``READS_KEPT`` reads. Clients with the same address, request,
token and ``User-Agent`` count as one reader.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from math import inf
from time import monotonic
from typing import Literal

from msgspec import Struct

from artemis.access.scopes import ServiceScope
from artemis.api.http.auth import PRINCIPAL
from artemis.api.http.requests import ApiRequest
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer
from artemis.model import canonical

WINDOW_S = 600
"""How long a reader is listed after its last read."""
BYTES_MAX = 8 * 1024 * 1024
ADDRESS_BYTES_MAX = BYTES_MAX // 4
"""The share of one address, so that a client that scans all services leaves room for the others."""
ROW_BYTES = 680
"""Memory of a row without its service ids."""
SERVICE_BYTES = 88
"""Memory of a service id without its characters."""
READS_KEPT = 6
SLOT_S = 0.1
"""Reads within this time count as one, such as those of several threads whose shared cache has expired."""
POLL_GRACE_MS = 5_000
"""A poller counts as stopped this long after it has missed two polls."""
EXPIRY_INTERVAL_S = 60
SERVICES_SHOWN = 20
SERVICE_CHARACTERS_MAX = 256

ReaderProtocol = Literal["artemis", "eureka", "consul", "envoy", "traefik", "prometheus"]


class ReaderIdentity(Struct, frozen=True, array_like=True, gc=False):
    """The fields that identify a reader. Clients that are equal in all fields appear as one reader."""

    address: str | None
    token: str | None
    subject: str | None
    user_agent: str
    protocol: ReaderProtocol
    watching: bool
    """The reader watches or long-polls, so the gaps between its reads do not delay its view of changes."""
    passing: bool | None
    """For Consul's instance lists: whether the reader asks only for passing instances."""
    services: tuple[str, ...] | None
    """Up to ``SERVICES_SHOWN`` canonical ids of the services read. None if the reader lists all services."""
    service_count: int | None


class ReaderSample(Struct, gc=False):
    """A reader with the ages of its last reads. Timestamps would not be comparable, because members' clocks differ."""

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
        # These two protocols are also used for occasional lookups, so a single long gap does not indicate polling.
        # Require a second gap of at least half that length.
        return len([gap_ms for gap_ms in self._gaps_ms() if 2 * gap_ms >= interval_ms]) >= 2


_Key = tuple[
    str | None,  # address
    tuple[str | None, str | None] | None,  # token and subject
    bytes,  # user agent
    ReaderProtocol,
    bool,  # watching
    bool | None,  # passing
    tuple[str, ...] | ServiceScope | None,  # the named services; for a list of all, those the reader may read
]
"""The raw fields of a ``ReaderIdentity``. A plain tuple is the cheapest key to build."""


class RecentReaders:
    """The table of the clients that have read from this process within ``WINDOW_S``."""

    def __init__(self, authorizer: Authorizer) -> None:
        self._authorizer = authorizer
        self._rows: dict[_Key, list[float]] = {}
        """The times of each reader's last reads, the oldest first."""
        self._slot: list[_Key] = []
        """The reads that are not in the rows yet. They all get the time ``_slot_start``."""
        self._slot_start = self._slot_end = -inf
        self._size = 0
        self._size_by_address = Counter[str | None]()
        self._started_at = monotonic()
        self._expired_at = self._started_at
        self._dropped_at = -inf

    @property
    def observed_ms(self) -> int:
        """The period that the table covers."""
        return int(1000 * min(WINDOW_S, monotonic() - self._started_at))

    @property
    def is_full(self) -> bool:
        """Whether a reader was dropped for lack of space within the last ``WINDOW_S``."""
        return monotonic() - self._dropped_at < WINDOW_S

    def record(
        self,
        request: ApiRequest,
        protocol: ReaderProtocol,
        services: tuple[str, ...] | None,
        watching: bool = False,
        passing: bool | None = None,
    ) -> None:
        """Record an authorized read of ``services``, or of all. ``ReaderIdentity`` explains the other arguments."""
        if monotonic() >= self._slot_end:
            self._start_slot()
        # This bypasses the properties of the request, each of which would cost another call.
        scope = request.scope
        summary = request.summary
        client = scope.get("client")
        self._slot.append(
            (
                client and client[0],
                _caller(scope[PRINCIPAL]) if PRINCIPAL in scope else None,
                summary.user_agent,
                protocol,
                watching or summary.is_watching,
                passing,
                self._authorizer.read_scope(request.principal) if services is None else services,
            )
        )

    def _start_slot(self) -> None:
        self._store_slot()
        now = monotonic()
        self._slot_start = now
        self._slot_end = now + SLOT_S
        if now - self._expired_at > EXPIRY_INTERVAL_S:
            self._expire(now)

    def _store_slot(self) -> None:
        rows = self._rows
        at = self._slot_start
        has_room = self._size + ROW_BYTES <= BYTES_MAX  # with a full table, saves an ``_add`` call for each read
        for key in self._slot:
            times = rows.get(key)
            if times is None:
                if has_room:
                    self._add(key, at)
                else:
                    self._dropped_at = at
            elif times[-1] != at:
                del times[0]
                times.append(at)
        self._slot.clear()

    def _add(self, key: _Key, at: float) -> None:
        address = key[0]
        room = min(BYTES_MAX - self._size, ADDRESS_BYTES_MAX - self._size_by_address.get(address, 0))
        if room < ROW_BYTES or room < (size := _size_of(key)):
            self._dropped_at = at
            return
        self._size += size
        self._size_by_address[address] += size
        self._rows[key] = [-inf] * (READS_KEPT - 1) + [at]

    def _expire(self, now: float) -> None:
        self._expired_at = now
        for key in [key for key, times in self._rows.items() if now - times[-1] > WINDOW_S]:
            del self._rows[key]
            size = _size_of(key)
            self._size -= size
            self._size_by_address[key[0]] -= size
        self._size_by_address = +self._size_by_address  # drops the addresses without rows

    async def samples(self, service_ids: Sequence[str], scope: ServiceScope | None) -> list[ReaderSample]:
        """Return the readers of any of the canonical ``service_ids``, or of any service if none is given.

        Services outside the caller's ``scope`` are left out.
        """
        self._store_slot()
        wanted = frozenset(service_ids)
        samples: list[ReaderSample] = []
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        for key, times in self._rows.copy().items():
            address, caller, user_agent, protocol, watching, passing, services = key
            await slicer.spend(1 + len(services) // 10 if isinstance(services, tuple) else 1)
            shown = count = None
            if isinstance(services, tuple):
                visible = {canonical(each) for each in services if scope is None or scope.covers(each)}
                if not visible or (wanted and wanted.isdisjoint(visible)):
                    continue
                first = [*sorted(visible & wanted), *sorted(visible - wanted)][:SERVICES_SHOWN]
                shown = tuple([each[:SERVICE_CHARACTERS_MAX] for each in first])
                count = len(visible)
            elif not _list_concerns(services, wanted, scope):
                continue
            now = monotonic()
            if now - times[-1] <= WINDOW_S:
                token, subject = caller or (None, None)
                agent = user_agent.decode(errors="replace")
                identity = ReaderIdentity(address, token, subject, agent, protocol, watching, passing, shown, count)
                ages_ms = [round(1000 * (now - each)) for each in reversed(times) if each > -inf]
                samples.append(ReaderSample(identity, ages_ms))
        return samples


def _caller(principal: Principal | None) -> tuple[str | None, str | None] | None:
    """The names of a principal's token and subject."""
    if principal is None:
        return None
    token = principal.policies[0].token
    subject = principal.subject
    return None if token is None else token.id, None if subject is None else subject.name


def _size_of(key: _Key) -> int:
    """An upper bound of the memory of a row."""
    services = key[-1]
    if not isinstance(services, tuple):
        return ROW_BYTES
    return ROW_BYTES + SERVICE_BYTES * len(services) + 4 * sum(map(len, services))


def _list_concerns(reader: ServiceScope | None, wanted: frozenset[str], viewer: ServiceScope | None) -> bool:
    """Whether a reader that lists all services may have read a service that the viewer asks about.

    ``reader`` and ``viewer`` are the services that each may read; None means all. The viewer asks about ``wanted`` or,
    if that is empty, about its whole scope.
    """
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
