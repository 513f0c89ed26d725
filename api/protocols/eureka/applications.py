"""Eureka's lists of applications: the full list, and the delta of the last minutes.

Clients cache all applications and fetch the delta every 30 s. It carries a hash of the full list, which counts
instances by status (``DOWN_1_UP_12_``), and a client whose cache has another hash fetches everything. Since the hash
only counts, an incomplete delta could go unnoticed, so it is never sent.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Sequence, Set
from typing import NamedTuple

import orjson

from artemis.api.http.cache import ServiceEncoder
from artemis.api.http.dependencies import Dependencies
from artemis.api.protocols.common.list_cache import LineBatch, Piece, ServiceFrame, join_list
from artemis.api.protocols.common.selection import encode_lines
from artemis.api.protocols.common.targets import JSON_LINE, SEPARATOR, DiscoveryTarget
from artemis.api.protocols.common.views import Views
from artemis.api.protocols.eureka import xml
from artemis.api.protocols.eureka.instances import STATUSES, Action, Json, describe, status_of
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer, weight
from artemis.catalog.services import ServiceView
from artemis.changes import Change, InstanceChange
from artemis.model import ChangeType, InstanceKey, Record

VIEW = "eureka"
DELTA_MS = 180_000
DELTA_CACHE_S = 1.0
"""How long a delta is cached. Thousands of clients poll it, and building it scans all recent changes."""
RESYNC = "RESYNC_1_"
"""A hash that matches no list, so that clients fetch everything."""

_ACTIONS: dict[ChangeType, Action] = {"new": "ADDED", "change": "MODIFIED", "delete": "DELETED"}


class WireFormat(NamedTuple):
    """How lists and instances are encoded in JSON or XML."""

    media_type: bytes
    instance: Callable[[Json], bytes]
    """Encodes an instance as one line."""
    separator: bytes
    """The line ending, if the last line of a list must not have it."""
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
        self._views = views
        self.wire_format = wire_format
        self._offset_ms: int | None = None
        self.lines = ServiceEncoder(self._lines, lists_hidden=True)
        """Encodes the instances of a service, one per line."""
        self._codes = ServiceEncoder(self._status_codes, lists_hidden=True)
        """Encodes each instance as one byte, the index of its status, for the hash."""

    def _lines(self, records: Iterable[Record], out: Set[int]) -> bytes:
        return b"".join([self._line(target, "ADDED") for target in self._views.skipped.targets(VIEW, records, out)])

    def _line(self, target: DiscoveryTarget, action: Action) -> bytes:
        if self._offset_ms is None:
            # Fixed once: the offset jitters, and equal states must produce equal responses.
            self._offset_ms = self._deps.layer.clock.offset_ms()
        return self.wire_format.instance(describe(target, target.record.granted_ms + self._offset_ms, action))

    def joined(self, before: bytes, batches: AsyncIterator[LineBatch], after: bytes) -> AsyncIterator[Piece]:
        return join_list(before, batches, self.wire_format.application, after, separator=self.wire_format.separator)

    async def all(self) -> AsyncIterator[Piece]:
        """Produce the full list, at the revision at which iteration starts."""
        revision, services = (
            self._deps.node.registry.revision,
            await self._deps.layer.discovery.services_with_pulled_out(),
        )
        head = self.wire_format.head(revision, await self._hash(services))
        async for piece in self.joined(
            head, encode_lines(self._views.line_cache, self.lines, services), self.wire_format.tail
        ):
            yield piece

    async def changed(self) -> AsyncIterator[Piece]:
        """Produce the delta: the current state of each instance that changed in the last minutes."""
        registry = self._deps.node.registry
        revision, changes, since_ms = registry.revision, registry.history(), registry.clock_ms - DELTA_MS
        is_complete = registry.changes_oldest == 0 or (bool(changes) and changes[0].clock_ms < since_ms)
        services = await self._deps.layer.discovery.services_with_pulled_out()
        head = self.wire_format.head(revision, await self._hash(services) if is_complete else RESYNC)
        async for piece in self.joined(
            head, self._last_of_each(changes if is_complete else (), since_ms), self.wire_format.tail
        ):
            yield piece

    async def _last_of_each(self, changes: Sequence[Change], since_ms: int) -> AsyncIterator[LineBatch]:
        """The last change of each instance after ``since_ms``, by service."""
        seen: set[InstanceKey] = set()
        lines: defaultdict[str, list[bytes]] = defaultdict(list)
        slicer = Slicer(HEAVY_BATCH_SIZE)
        for change in reversed(changes):
            if change.clock_ms < since_ms:
                break
            if change.type != "reload" and (key := change.key) not in seen:
                seen.add(key)
                lines[key.service_id].append(self._deps.change_cache.one(self._change, change))
            await slicer.spend(weight(change))
        yield [(name, b"".join(parts)) for name, parts in lines.items() if any(parts)]

    def _change(self, change: Change) -> bytes:
        """Encode one change for the delta. Empty for an instance that the lists skip."""
        assert isinstance(change, InstanceChange)
        key = change.key
        pulled_out, is_gone = change.pulled_out, change.removed
        record = None if is_gone else self._deps.node.registry.find(key)
        if record is None:
            record = Record(change.encoded, key, key.instance_id, 0, change.revision, 0, change.clock_ms, 0)
        action = _ACTIONS[change.type] if is_gone or not pulled_out else "MODIFIED"
        out = {record.lease_id} if pulled_out else frozenset[int]()
        return b"".join([self._line(each, action) for each in self._views.skipped.targets(VIEW, [record], out)])

    async def _hash(self, services: Sequence[ServiceView]) -> str:
        """Compute ``apps__hashcode`` for ``services``."""
        counts = [0] * len(STATUSES)
        async for batch in encode_lines(self._views.line_cache, self._codes, services):
            codes = b"".join([each for _, each in batch])
            counts = [count + codes.count(code) for code, count in enumerate(counts)]
        return "".join([f"{status}_{count}_" for status, count in zip(STATUSES, counts, strict=True) if count])

    def _status_codes(self, records: Iterable[Record], out: Set[int]) -> bytes:
        targets = self._views.skipped.targets(VIEW, records, out)
        return bytes([STATUSES.index(status_of(target.status)) for target in targets])
