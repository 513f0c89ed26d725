"""Which local instances are or were at an address.

No source knows them all. The retained changes have whole instances, but soon forget them. Tombstones last longer, but
have only a host. The history has the addresses that each instance has left, for as long as it keeps those events.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from heapq import nlargest
from typing import NamedTuple

from artemis.access.scopes import ServiceScope
from artemis.api.service.access.read_limits import may_read, readable
from artemis.api.service.clock import WallClock, time_of
from artemis.api.service.history.conversion import public_addresses
from artemis.api.service.history.model import InstanceEvent
from artemis.api.service.history.queries import AddressSelection, StoredRemoval
from artemis.api.service.history.reads import StoredHistory
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, MEDIUM_BATCH_SIZE, Slicer, slices, weight
from artemis.catalog.machines import canonical_address, machine_of
from artemis.catalog.tombstones import Tombstone
from artemis.changes import OWN, InstanceChange
from artemis.common.text import url_host
from artemis.model import Instance, InstanceKey, Record, identity
from artemis.registry import Registry

_HOST_AND_PORT = re.compile(r"([^:]+|\[.+\]):([0-9]{0,5})")


class Address(NamedTuple):
    """An address that is searched for. Without a port, it stands for every port of its host."""

    text: str
    """As in ``public_addresses``."""
    host: str
    """As in ``machine_of``."""

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse ``host``, ``host:port``, ``[IPv6]:port`` or a URL, whose path does not matter."""
        text = text.strip()
        if "://" in text:
            instance = _instance_at(url=text)
        elif match := _HOST_AND_PORT.fullmatch(text):
            instance = _instance_at(match[1], int(match[2] or 0))
        else:
            instance = _instance_at(text)
        return cls(next(iter(public_addresses(instance)), text), machine_of(instance))

    @property
    def is_whole_host(self) -> bool:
        return self.text == url_host(self.host.removesuffix("."))

    def is_among(self, addresses: Iterable[str]) -> bool:
        return any(each == self.text or each.startswith(f"{self.text}:") for each in addresses)

    def is_of(self, stored: Record | InstanceChange) -> bool:
        """Whether an instance is at this address, by its IP and port or by its URL."""
        # Searching the encoded form spares decoding nearly all instances. The spellings of an IPv6 address share its
        # last group, unless they end in an IPv4 address.
        part, encoded = self.host.rpartition(":")[2].removesuffix("."), stored.encoded.lower()
        if part.isascii() and part.encode() not in encoded and b"ffff:" not in encoded:
            return False
        return self.is_among(public_addresses(stored.instance))


class Departure(NamedTuple):
    """The last time that an instance left an address, by a removal or by a move."""

    revision: int
    at_ms: int
    key: InstanceKey
    event: InstanceEvent | None = None
    """Only if the history has it."""


class Occupants(NamedTuple):
    """The instances of an address."""

    current: list[InstanceKey]
    former: list[Departure]
    """The latest first. These instances are gone, or registered at another address."""
    unknown_ports: int
    """How many further removed instances had the host, with a port that is not recorded."""
    problem: str | None
    """Why the history may have missed some."""


class AddressSearch:
    """One search of the services in ``scope``. It finds up to ``limit`` current and ``limit`` former instances."""

    def __init__(
        self,
        registry: Registry,
        clock: WallClock,
        history: StoredHistory,
        address: Address,
        scope: ServiceScope | None,
        limit: int,
    ) -> None:
        self._registry = registry
        self._clock = clock
        self._history = history
        self._address = address
        self._scope = scope
        self._limit = limit
        self._departures: dict[InstanceKey, Departure] = {}

    async def run(self) -> Occupants:
        current = await self._current()
        removed = await self._search_changes()
        tombstones = await self._tombstones_of_host(without=removed)
        if self._address.is_whole_host:
            async for chunk in slices(tombstones):
                for each in chunk:
                    self._add(Departure(each.revision, each.at_ms, each.key))
            tombstones = []

        selection = AddressSelection(
            address=self._address.text,
            scope=self._scope,
            # Those that have returned since are among the results, and must not displace the others.
            limit=self._limit + len(current),
            removals=[(each.key.service_id, each.at_ms, each.revision) for each in tombstones],
        )
        stored = await self._history.departures(selection)
        unknown_ports = len(tombstones)
        if stored.found is not None:
            for row in stored.found.rows:
                if isinstance(event := row.event, InstanceEvent):
                    key = identity(event.region_id, event.service_id, event.instance_id)
                    self._add(Departure(row.number, row.at, key, event))
            unknown_ports = await self._match_ports(tombstones, stored.found.removals)
        return Occupants(current, await self._former(), unknown_ports, stored.problem)

    def _add(self, departure: Departure) -> None:
        known = self._departures.get(departure.key)
        if known is None or departure.revision >= known.revision:
            self._departures[departure.key] = departure

    async def _current(self) -> list[InstanceKey]:
        # The index of machines would not do: it lacks the host of a URL if the instance also has an IP.
        keys: list[InstanceKey] = []
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        for view in await readable(self._scope, self._registry.frozen_services()):
            for record in view.all_records:
                if record.source == "own" and self._address.is_of(record):
                    keys.append(record.key)
                    if len(keys) == self._limit:
                        return keys
                await slicer.spend(weight(record))
        return keys

    async def _search_changes(self) -> set[InstanceKey]:
        """Add the departures among the retained changes. Returns the instances whose removal is retained."""
        present: set[InstanceKey] = set()
        removed: set[InstanceKey] = set()
        offset_ms = self._clock.offset_ms()
        async for chunk in slices(self._registry.history(OWN), MEDIUM_BATCH_SIZE):
            for change in chunk:
                if not isinstance(change, InstanceChange) or not may_read(self._scope, change.service_id):
                    continue
                if change.removed:
                    removed.add(change.key)
                is_here = self._address.is_of(change)
                if is_here and not change.removed:
                    present.add(change.key)
                elif is_here or change.key in present:
                    present.discard(change.key)
                    self._add(Departure(change.revision, time_of(change, offset_ms), change.key))
        return removed

    async def _tombstones_of_host(self, without: set[InstanceKey]) -> list[Tombstone]:
        host = self._address.host.removesuffix(".")
        return [
            each
            async for chunk in slices(list(self._registry.tombstones.by_key.values()), MEDIUM_BATCH_SIZE)
            for each in chunk
            if each.ip
            and canonical_address(each.ip).removesuffix(".") == host
            and each.key not in without
            and may_read(self._scope, each.key.service_id)
        ]

    async def _match_ports(self, tombstones: list[Tombstone], removals: dict[int, StoredRemoval]) -> int:
        """Add the removals that the history has not indexed by address. Returns for how many it has no port either."""
        unknown = 0
        async for chunk in slices(tombstones, HEAVY_BATCH_SIZE):
            for each in chunk:
                removal = removals.get(each.revision)
                if removal is not None and removal.is_indexed:
                    continue
                if removal is None or not (removal.port or removal.url):
                    unknown += 1
                elif self._address.is_among(public_addresses(_instance_at(each.ip, removal.port or 0, removal.url))):
                    self._add(Departure(each.revision, each.at_ms, each.key))
        return unknown

    async def _former(self) -> list[Departure]:
        """The latest departures, without those of instances that have returned."""
        latest: list[Departure] = []
        async for chunk in slices(list(self._departures.values()), MEDIUM_BATCH_SIZE):
            records = [(each, self._registry.find(each.key)) for each in chunk]
            away = [each for each, record in records if record is None or not self._address.is_of(record)]
            latest = nlargest(self._limit, latest + away, key=lambda each: (each.revision, each.at_ms))
        return latest


def _instance_at(ip: str | None = None, port: int = 0, url: str | None = None) -> Instance:
    return Instance(service_id="", instance_id="", ip=ip, port=port, url=url)
