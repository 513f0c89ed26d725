"""Eureka's lists of applications: the full list, and the delta of the last minutes.

Clients cache all applications and fetch the delta every 30 s. The delta carries a hash of the full list, which counts
instances by status (``DOWN_1_UP_12_``), and a client whose cache has another hash fetches everything. Missing changes
may leave those counts equal, so an incomplete delta is never sent: the client gets the hash ``RESYNC`` instead.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from typing import NamedTuple

import orjson

from artemis.access.scopes import ServiceScope
from artemis.api.common.foreign.eureka import PROTOCOL, STATUSES, address_list, virtual_addresses_of
from artemis.api.http.cache import EncodeRows, ServiceEncoder
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.streaming import Piece
from artemis.api.protocols.common.lists import LineBatch, ServiceFrame, join_list
from artemis.api.protocols.common.selection import encode_lines
from artemis.api.protocols.common.targets import JSON_LINE, SEPARATOR, without_region
from artemis.api.protocols.common.views import Views
from artemis.api.protocols.eureka import xml
from artemis.api.protocols.eureka.instances import Action, Json, ListedInstance, describe, listed
from artemis.api.protocols.eureka.regions import Regions, is_merged, merged_lines
from artemis.api.service.discovery.catalog import RecentChanges
from artemis.api.service.discovery.routing import EMPTY_TABLE, RoutingTable
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, LIGHT_BATCH_SIZE, Slicer, slices
from artemis.api.service.work import hold
from artemis.catalog.services import ServiceView
from artemis.changes import ALL_SOURCES, LOCAL, Change, InstanceChange
from artemis.model import InstanceKey, Record, canonical
from artemis.regions.ids import plain_id
from artemis.traffic.weights import CANARY

DELTA_MS = 180_000
DELTA_CACHE_S = 1.0
"""How long a delta is cached. Thousands of clients poll it, and building it scans all recent changes."""
RESYNC = "RESYNC_1_"
"""A hash that matches no list, so that clients fetch everything."""

Filter = Callable[[ListedInstance], bool]


class WireFormat(NamedTuple):
    """How lists and instances are encoded in JSON or XML."""

    media_type: bytes
    instance: Callable[[Json], bytes]
    """Encodes an instance as one line."""
    separator: bytes
    """The suffix of each line that is removed from the last line of a list. Empty for XML."""
    application: ServiceFrame
    head: Callable[[int, str], bytes]
    """Encodes the start of a list from its revision and hash."""
    tail: bytes
    alone: Callable[[str], tuple[bytes, bytes]]
    """Returns the bytes around a document that consists of one element with the given name."""

    def one(self, name: str, line: bytes) -> bytes:
        """Encode a document that consists of one element."""
        before, after = self.alone(name)
        return before + line.removesuffix(self.separator) + after


JSON = WireFormat(
    b"application/json",
    lambda fields: JSON_LINE % orjson.dumps(fields),
    SEPARATOR,
    lambda name: (b'{"name":%b,"instance":[' % orjson.dumps(name.upper()), b"]}"),
    lambda revision, hashed: (
        b'{"applications":{"versions__delta":"%d","apps__hashcode":"%b","application":[' % (revision, hashed.encode())
    ),
    b"]}}",
    lambda name: (b'{"%b":' % name.encode(), b"}"),
)
XML = WireFormat(
    b"application/xml",
    lambda fields: xml.element("instance", fields).encode() + b"\n",
    b"",
    lambda name: (b"<application>%b\n" % xml.element("name", name.upper()).encode(), b"</application>\n"),
    lambda revision, hashed: (
        b"<applications><versions__delta>%d</versions__delta><apps__hashcode>%b</apps__hashcode>\n"
        % (revision, hashed.encode())
    ),
    b"</applications>",
    lambda _: (b"", b""),
)


class Applications:
    """Builds the lists of one node in one format."""

    def __init__(self, deps: Dependencies, views: Views, wire_format: WireFormat) -> None:
        self._deps = deps
        self._catalog = deps.layer.catalog
        self._views = views
        self.wire_format = wire_format
        self.lines = _encoder(self._lines)
        """Encodes the instances of a service, one per line."""
        self._codes = _encoder(self._status_codes)
        """Encodes each instance as one byte, the index of its status, for the hash."""
        self._merged_lines = _encoder(self._lines_of_plain_service)

    def _listed(
        self, records: Iterable[Record], table: RoutingTable, wanted: Filter | None
    ) -> Iterable[ListedInstance]:
        return filter(wanted, listed(records, table, self._views.skipped))

    def _lines(self, records: Iterable[Record], table: RoutingTable, wanted: Filter | None = None) -> bytes:
        return b"".join([self._line(each) for each in self._listed(records, table, wanted)])

    def _lines_of_plain_service(self, records: Iterable[Record], table: RoutingTable) -> bytes:
        plain = [without_region(each, in_instance_id=False) if each.source == "import" else each for each in records]
        return self._lines(plain, table)

    def _line(self, shown: ListedInstance, action: Action | None = None) -> bytes:
        registered_ms = self._deps.layer.clock.past_ms(shown.record.granted_ms)
        return self.wire_format.instance(describe(shown, registered_ms, action))

    def joined(self, before: bytes, batches: AsyncIterator[LineBatch], after: bytes) -> AsyncIterator[Piece]:
        return join_list(before, batches, self.wire_format.application, after, separator=self.wire_format.separator)

    async def all(self, regions: Regions, scope: ServiceScope | None) -> AsyncIterator[Piece]:
        """Produce the full list, at the revision at which iteration starts."""
        revision = self._catalog.newest_revision(ALL_SOURCES if regions else LOCAL)
        services = await self._deps.layer.discovery.services_with_pulled_out(regions, scope=scope, with_local=True)
        head = self.wire_format.head(revision, await self._hash(services, regions))
        lines = self._encode(self._merged_lines if regions else self.lines, services, regions)
        async for piece in self.joined(head, lines, self.wire_format.tail):
            yield piece

    def _encode(
        self, encoder: ServiceEncoder, services: Sequence[ServiceView], regions: Regions
    ) -> AsyncIterator[LineBatch]:
        if regions:
            return merged_lines(self._views.line_cache, encoder, services, regions)
        return encode_lines(self._views.line_cache, encoder, services)

    async def with_address(self, name: str, scope: ServiceScope | None, *, secure: bool) -> AsyncIterator[Piece]:
        """Produce the list of the instances that have the virtual address ``name``, given in canonical form. The hash
        covers only this list and, as in Eureka, the version is -1.

        Usually all instances of a service have the address or none has, so the service's cached encoding can be used.
        Only services in which just some instances match are encoded anew.
        """
        services = await self._deps.layer.discovery.services_with_pulled_out(scope=scope)
        with_it, without_it = set[str](), set[str]()
        # Each line is a comma-separated list, so a name with a comma could match two adjacent addresses. For such a
        # name, search for a line break, which never matches.
        entry = _address_key(address_list(name)) if name and "," not in name else b"\n"
        async for batch in encode_lines(self._views.line_cache, _ADDRESSES[secure], services):
            for service_id, lines in batch:
                for line in lines.split(b"\n")[:-1]:
                    (with_it if entry in line else without_it).add(service_id)
        whole = [each for each in services if each.service_id in with_it and each.service_id not in without_it]
        mixed = [each for each in services if each.service_id in with_it and each.service_id in without_it]

        def wanted(shown: ListedInstance) -> bool:
            return address_list(name) in shown.fields.virtual_addresses(secure=secure)

        async def batches(cached: ServiceEncoder, rows: EncodeRows) -> AsyncIterator[LineBatch]:
            async for batch in encode_lines(self._views.line_cache, cached, whole):
                yield [each for each in batch if each[1]]
            # Passing a filter keeps the results of this one-off encoder out of the cache. The encoder is constructed
            # directly, because ``with_rule`` would create a reference cycle.
            one_off = ServiceEncoder(rows, lists_hidden=True, rule=CANARY)
            async for batch in encode_lines(self._views.line_cache, one_off, mixed, lambda _: True):
                yield [each for each in batch if each[1]]

        counts = await _count_statuses(batches(self._codes, partial(self._status_codes, wanted=wanted)))
        found = batches(self.lines, partial(self._lines, wanted=wanted))
        async for piece in self.joined(self.wire_format.head(-1, _hash_of(counts)), found, self.wire_format.tail):
            yield piece

    async def changed(self, regions: Regions, scope: ServiceScope | None) -> AsyncIterator[Piece]:
        """Produce the delta: the current state of each instance that changed in the last minutes."""
        sources = ALL_SOURCES if regions else LOCAL
        revision, recent = self._catalog.newest_revision(sources), self._catalog.recent_changes(sources, DELTA_MS)
        services = await self._deps.layer.discovery.services_with_pulled_out(regions, scope=scope, with_local=True)
        if scope is not None:
            changes = [each async for some in slices(recent.changes) for each in some if scope.covers(each.service_id)]
            recent = recent._replace(changes=changes)
        head = self.wire_format.head(revision, await self._hash(services, regions) if recent.is_complete else RESYNC)
        async for piece in self.joined(head, self._delta_lines(recent, services, regions), self.wire_format.tail):
            yield piece

    async def _delta_lines(
        self, recent: RecentChanges, services: Sequence[ServiceView], regions: Regions
    ) -> AsyncIterator[LineBatch]:
        """The last change of each instance, by service.

        If a service has a canary rule or an instance of weight 0, a change of the rule or of one instance may move any
        other instance's traffic share to or from 0, which changes its Eureka status. So all its instances are sent.
        """
        changes, whole = await self._last_changes(recent, regions)
        lines: defaultdict[str, list[bytes]] = defaultdict(list)
        # Eureka's ids have no region, so a removed instance may have the id of a present one. Removals come first, so
        # that a client that applies the delta in order keeps the present instance.
        for removed in (True, False):
            async for some in slices(changes, HEAVY_BATCH_SIZE):
                for change in some:
                    if change.removed == removed and (removed or change.service_id not in whole):
                        name = plain_id(change.service_id) if change.source == "import" else change.service_id
                        lines[name].append(self._views.delta_cache.one(self._change, change))
        if whole:
            resent = [each async for some in slices(services) for each in some if canonical(each.service_id) in whole]
            async for batch in self._encode(self._merged_lines if regions else self.lines, resent, regions):
                for name, part in batch:
                    lines[canonical(name)].append(part)
                    hold(len(part))
        yield [(name, part) for name, parts in lines.items() for part in parts if part]

    async def _last_changes(self, recent: RecentChanges, regions: Regions) -> tuple[list[InstanceChange], set[str]]:
        """The last change of each instance, and the services whose traffic shares may have changed."""
        last: dict[InstanceKey, InstanceChange] = {}
        whole: set[str] = set()
        seen: set[str] = set()
        slicer = Slicer(LIGHT_BATCH_SIZE)
        for change in reversed(recent.changes if recent.is_complete else ()):
            if change.clock_ms < recent.since_ms:
                break
            service_id = change.service_id
            if isinstance(change, InstanceChange) and is_merged(change, regions):
                last.setdefault(change.key, change)
            has_shares = service_id not in seen and self._catalog.has_shares(service_id)
            seen.add(service_id)
            if has_shares or (change.type == "reload" and self._catalog.had_canary(service_id)):
                whole.add(service_id)
            await slicer.spend()
        return list(last.values()), whole

    def _change(self, change: Change) -> bytes:
        """Encode one change for the delta. Empty for an instance that the lists skip."""
        assert isinstance(change, InstanceChange)
        key = change.key
        service = None if change.removed else self._catalog.whole_service(key.service_id)
        record = None if service is None else service.find(key)
        if service is not None and record is not None:
            table, action = RoutingTable(service), _action_of(change)
        else:
            record, table, action = _removed_record(change), EMPTY_TABLE, "DELETED"
        if change.source == "import":
            record = without_region(record, in_instance_id=False)
        return b"".join([self._line(each, action) for each in self._listed((record,), table, None)])

    async def _hash(self, services: Sequence[ServiceView], regions: Regions) -> str:
        """Compute ``apps__hashcode`` for ``services``."""
        return _hash_of(await _count_statuses(self._encode(self._codes, services, regions)))

    def _status_codes(self, records: Iterable[Record], table: RoutingTable, wanted: Filter | None = None) -> bytes:
        return bytes([STATUSES.index(each.status) for each in self._listed(records, table, wanted)])


def _encoder(rows: EncodeRows) -> ServiceEncoder:
    return ServiceEncoder(rows, lists_hidden=True).with_rule(CANARY)


def _address_lines(records: Iterable[Record], _table: RoutingTable, *, secure: bool) -> bytes:
    """Encode each distinct list of virtual addresses among ``records`` as one line."""
    distinct = {virtual_addresses_of(record, secure=secure) for record in records}
    return b"".join([_address_key(addresses) + b"\n" for addresses in distinct])


def _address_key(addresses: str) -> bytes:
    """Encode virtual addresses as one line, replacing line breaks with 0xFF, which never occurs in UTF-8."""
    return addresses.encode(errors="surrogatepass").replace(b"\n", b"\xff")


_ADDRESSES = {
    secure: ServiceEncoder(partial(_address_lines, secure=secure), lists_hidden=True) for secure in (False, True)
}


async def _count_statuses(batches: AsyncIterator[LineBatch]) -> Counter[int]:
    """Count instances by the index of their status. ``batches`` has that index as one byte for each instance."""
    counts = Counter[int]()
    async for batch in batches:
        codes = b"".join([each for _, each in batch])
        counts.update({code: codes.count(code) for code in range(len(STATUSES))})
    return counts


def _hash_of(counts: Counter[int]) -> str:
    """``apps__hashcode`` for the number of instances by the index of their status."""
    return "".join([f"{status}_{counts[code]}_" for code, status in enumerate(STATUSES) if counts[code]])


def _removed_record(change: InstanceChange) -> Record:
    """The record of an instance that is gone. It has no lease, and shows the time of the change as its last write."""
    return Record(
        change.encoded,
        change.key,
        change.key.instance_id,
        lease_id=0,
        revision=change.revision,
        ttl_ms=0,
        granted_ms=change.clock_ms,
        deadline_ms=0,
        foreign=change.foreign,
        health=change.health,
    )


def _action_of(change: InstanceChange) -> Action | None:
    """The ``actionType`` for a change of an instance that is still registered.

    None for an instance that was registered through Eureka, whose last Eureka write determines the action.
    """
    if change.foreign is not None and change.foreign.protocol == PROTOCOL:
        return None
    return "ADDED" if change.type == "new" else "MODIFIED"
