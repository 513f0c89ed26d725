"""The exporting side of a link between regions: the changes, or all instances, that an export token may read.

An export has the instances that were registered in this cluster and that lookups list. Instances from other regions are
never exported again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Literal, NamedTuple
from weakref import finalize

import msgspec

from artemis.access.actor import Actor
from artemis.access.tokens import Token
from artemis.api.common.errors import Unauthenticated
from artemis.api.common.foreign.eureka import PROTOCOL as EUREKA
from artemis.api.common.text import whole_number
from artemis.api.config.settings import HttpSettings
from artemis.api.load.processes import Usage
from artemis.api.service.context import Deadline, read_barrier
from artemis.api.service.discovery.consistency import is_current
from artemis.api.service.discovery.feed import ChangeFeed
from artemis.api.service.regions.marks import Marks
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.api.service.waiters import TIMER_S
from artemis.catalog.services import ServiceView
from artemis.changes import OWN, Change, Compacted, InstanceChange
from artemis.errors import InvalidInput, Unavailable
from artemis.model import InstanceKey, Record, canonical
from artemis.regions.commands import Mark, join_mark

NOW = "now"
"""The cursor of the current revision. It tests a token without reading any instance."""
PAGE_CHANGES_MAX = 1_000
PAGE_MARKS_MAX = 2_000
PAGE_BYTES_MAX = 256 * 1024
"""Size of the encoded instances in one page or chunk. An instance that alone is larger is not exported."""
KEY_CHARACTERS_MAX = 16 * 1024
"""An instance with longer ids is not exported, because even its removal might not fit into a page."""
WHOLE_EXPORTS_MAX = 2
"""Most full exports that a node sends at once. Each keeps the old version of everything that changes while it is
sent."""
URLS_MAX = 16

ResyncReason = Literal["history", "scope", "compacted"]


class Cursor(NamedTuple):
    """A position in the changes of one export. Importers treat its text as opaque."""

    history: str
    """The cluster id. A restore or recovery generates a new id, because revision numbers may then be reused."""
    scope: str
    """A checksum of the exported prefixes."""
    revision: int

    def __str__(self) -> str:
        return f"{self.history}.{self.scope}.{self.revision}"

    @classmethod
    def parse(cls, text: str) -> Cursor | None:
        """The cursor with this text, or None if no cluster of this version can have made it."""
        parts = text.split(".")
        revision = whole_number(parts[-1])
        return cls(parts[0], parts[1], revision) if len(parts) == 3 and revision is not None else None


class Position(NamedTuple):
    """What every response tells about the exporter and about the state that it describes."""

    region: str
    cursor: Cursor
    current_ms: int
    """Freshness: the state includes every write acknowledged before the request's arrival plus ``current_ms``. Negative
    if the node lags."""
    urls: list[str]


class Exported(NamedTuple):
    """An instance as it is stored."""

    encoded: bytes
    eureka: bytes | None
    """The instance's Eureka registration. Consul registrations are never exported: their checks may hold secrets."""

    @classmethod
    def of(cls, source: Record | InstanceChange) -> Exported:
        foreign = source.foreign
        return cls(source.encoded, foreign.data if foreign is not None and foreign.protocol == EUREKA else None)

    @property
    def size(self) -> int:
        return len(self.encoded) + len(self.eureka or b"")


class ExportedChange(NamedTuple):
    key: InstanceKey
    put: Exported | None
    """The instance, or None if it is no longer exported."""
    skipped: bool = False
    """The instance is still listed, but has become too large to export."""


class Page(NamedTuple):
    """All exported changes after the cursor of the request, up to that of ``position``."""

    position: Position
    changes: list[ExportedChange]
    more: bool
    marks_digest: str


class MarksPage(NamedTuple):
    """A page of the exported instances that have a mark (``marks.py``)."""

    digest: str
    marks: list[tuple[InstanceKey, Mark | None]]
    next: int | None
    """The lease id after which the next page starts. None on the last."""


class WholeExport:
    """All exported instances at one revision. Later writes do not change it."""

    def __init__(self, position: Position, services: list[ServiceView]) -> None:
        self.position = position
        self.skipped = 0
        """Instances that ``chunks`` has left out so far, because they are too large."""
        self.services = services

    def chunks(self) -> Iterator[list[Exported]]:
        """The instances, in chunks of a few milliseconds of work. A chunk may be empty."""
        chunk: list[Exported] = []
        seen = size = 0
        for service in self.services:
            for record in service.all_records:
                exported = Exported.of(record)
                if seen == MEDIUM_BATCH_SIZE or size + exported.size > PAGE_BYTES_MAX:
                    yield chunk
                    chunk, seen, size = [], 0, 0
                seen += 1
                if record.source != "own" or record.lease_id in service.hidden:
                    continue
                if exported.size > PAGE_BYTES_MAX or _characters(record.key) > KEY_CHARACTERS_MAX:
                    self.skipped += 1
                else:
                    chunk.append(exported)
                    size += exported.size
        yield chunk


class ExportService:
    """Serves importers. The methods raise ``Unavailable`` if another node should be asked."""

    def __init__(self, node: ReplicatedRegistry, settings: HttpSettings, feed: ChangeFeed, sending: Usage) -> None:
        """``sending``: counts the whole exports in progress in all processes of the node, by token id."""
        self._node = node
        self._region = canonical(settings.region_id)
        self._feed = feed
        self._sending = sending
        self._marks = Marks(node)

    async def changes(self, token: Token, cursor_text: str, wait_ms: int, deadline: Deadline) -> Page | ResyncReason:
        """The changes after a cursor, or why the importer must resync. Waits up to ``wait_ms`` for a change."""
        if not cursor_text:
            raise InvalidInput("cursor", "must not be empty")
        loop = asyncio.get_running_loop()
        started = loop.time()
        current = self._cursor(token)
        cursor = current if cursor_text == NOW else Cursor.parse(cursor_text)
        if cursor is None or cursor.history != current.history:
            return "history"
        if cursor.revision > current.revision or cursor.scope != current.scope:
            # Either this node lags, or the cursor does not fit. Only a barrier tells which.
            await read_barrier(self._node, deadline)
            token = self._renewed(token)
            current = self._cursor(token)
            if cursor.revision > current.revision:
                return "history"
            if cursor.scope != current.scope:
                return "scope"
        found = await self._next_changes(cursor.revision, token, started + wait_ms / 1000)
        current = self._cursor(self._renewed(token))
        if cursor.scope != current.scope:
            return "scope"
        if found is None:
            return "compacted"
        page = _first_page(found)
        more = len(page) < len(found)
        reached = current._replace(revision=found[len(page) - 1].revision) if more else current
        current_ms = int((loop.time() - started) * 1000) - self._node.status().apply_lag_ms
        position = Position(self._region, reached, current_ms, member_urls(self._node))
        return Page(position, page, more, await self._marks.digest())

    async def marks(self, token: Token, after: int) -> MarksPage:
        """The marks of the exported instances whose lease ids follow ``after``."""
        self._cursor(token)
        digest, health, no_share = await self._marks.current()
        prefixes = self._renewed(token).services
        page: list[tuple[InstanceKey, Mark | None]] = []
        size = 0
        async for some in slices(sorted(filter(after.__lt__, no_share.union(health))), MEDIUM_BATCH_SIZE):
            for lease_id in some:
                record = self._node.registry.with_lease_id(lease_id)
                if record is None or not _covers(prefixes, record.service_id):
                    continue
                if (characters := _characters(record.key)) <= KEY_CHARACTERS_MAX:
                    page.append((record.key, join_mark(health.get(lease_id), lease_id in no_share)))
                    size += characters
                if len(page) == PAGE_MARKS_MAX or size > PAGE_BYTES_MAX:
                    return MarksPage(digest, page, lease_id)
        return MarksPage(digest, page, None)

    async def whole(self, token: Token, deadline: Deadline) -> WholeExport:
        """Every exported instance. The read is linearizable, so no importer has seen a later revision."""
        self._cursor(token)
        await read_barrier(self._node, deadline)
        token = self._renewed(token)
        if self._sending.of(token.id.encode()) or self._sending.total() >= WHOLE_EXPORTS_MAX:
            raise Unavailable("this node is busy with another whole export", definite=True)
        position = Position(self._region, self._cursor(token), 0, member_urls(self._node))
        export = WholeExport(position, [])
        self._sending.add(token.id.encode(), 1)
        # Release the slot when the export object is freed, whether its response completes or fails.
        finalize(export, self._sending.add, token.id.encode(), -1)
        async for chunk in slices(self._node.registry.frozen_services()):
            export.services += [each for each in chunk if _covers(token.services, canonical(each.service_id))]
        return export

    async def _next_changes(self, revision: int, token: Token, deadline: float) -> list[InstanceChange] | None:
        """All exported changes from ``revision`` to the applied state, once there are any. None: compacted.

        A change of a route rule ends the wait too, because it may have changed marks.
        """
        loop = asyncio.get_running_loop()
        while True:
            registry = self._node.registry
            changes = registry.changes_since(revision, sources=OWN)
            if isinstance(changes, Compacted):
                return None
            found, revision = _exported(changes, token.services), registry.revision
            has_reload = any(each.type == "reload" and _covers(token.services, each.service_id) for each in changes)
            if found or has_reload or self._feed.draining or deadline - loop.time() < TIMER_S:
                return found
            with self._feed.subscribe(revision, reloads=True, actor=Actor(token.id)) as subscription:
                await subscription.next(deadline - loop.time())

    def _cursor(self, token: Token) -> Cursor:
        """The cursor of the applied state."""
        status = self._node.status()
        if not is_current(status) or not status.cluster_id:
            raise Unavailable("this node is not current", definite=True)
        scope = blake2b(msgspec.msgpack.encode(sorted(token.services)), digest_size=8).hexdigest()
        return Cursor(status.cluster_id, scope, self._node.registry.revision)

    def _renewed(self, token: Token) -> Token:
        """The token as it is after a wait, during which an operator may have changed or deleted it."""
        found = self._node.registry.tokens.get(token.id)
        if found is None or found.right != token.right or token.digest not in found.digests:
            raise Unauthenticated(f"token {token.id} was deleted or replaced")
        # Of the two secrets during a rotation, keep the caller's.
        return msgspec.structs.replace(found, digest=token.digest)


def member_urls(node: ReplicatedRegistry) -> list[str]:
    """The URLs that the current members have announced, in the order of their ids."""
    announced = node.registry.members
    node_ids = sorted(member.node_id for member in node.members().members)
    return [announced[node_id].url for node_id in node_ids if node_id in announced][:URLS_MAX]


def _covers(prefixes: tuple[str, ...], service_id: str) -> bool:
    return not prefixes or service_id.startswith(prefixes)


def _characters(key: InstanceKey) -> int:
    return len(key.region_id) + len(key.service_id) + len(key.instance_id)


def _exported(changes: Iterable[Change], prefixes: tuple[str, ...]) -> list[InstanceChange]:
    return [
        change
        for change in changes
        if isinstance(change, InstanceChange)
        and _covers(prefixes, change.key.service_id)
        and _characters(change.key) <= KEY_CHARACTERS_MAX
    ]


def _first_page(changes: Sequence[InstanceChange]) -> list[ExportedChange]:
    """As many of ``changes`` as fit into a page.

    If possible, the page ends at a log entry boundary, so that the importer applies the changes of an entry together.
    """
    page: list[ExportedChange] = []
    size = entry_start = 0
    for position, change in enumerate(changes):
        if position and change.clock_ms != changes[position - 1].clock_ms:
            entry_start = position
        exported = Exported.of(change)
        is_put = change.type != "delete" and exported.size <= PAGE_BYTES_MAX
        size += exported.size if is_put else 4 * _characters(change.key)  # at most 4 bytes of UTF-8 each
        if position == PAGE_CHANGES_MAX or size > PAGE_BYTES_MAX:
            return page[: entry_start or position]
        skipped = not is_put and change.type != "delete"
        page.append(ExportedChange(change.key, exported if is_put else None, skipped))
    return page
