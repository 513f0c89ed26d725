"""Replicates instance marks from another region's cluster (the *exporter*) to the local *copy* of its instances.

A *mark* is ``held`` (the lease is overdue, but protected from eviction) or ``warning`` (a health check warns), and
may add ``no-share`` (the exporter's canary rule gives the instance no requests). Marks are not part of the change
stream. Each page of changes carries a digest of all marks, and the importer reads the marks again when the digest
differs. The exporting side is ``api/service/regions/marks.py``.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from artemis import formats
from artemis.api.jobs.imports.changes import over_quota
from artemis.api.jobs.imports.client import ExporterClient, LinkError
from artemis.api.jobs.imports.wire import Head, key_of
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, slices
from artemis.catalog.copies import is_without_share, mark_of
from artemis.model import InstanceKey, Record
from artemis.regions.commands import IMPORT_BYTES_MAX, HealthMark, Mark, RemoteMark, join_mark
from artemis.regions.ids import exported_key, imported_key

READ_INTERVAL_S = 1.0
"""Minimum time between two reads of all marks. In a mass failure they change with every log entry."""
BATCH_MARKS_MAX = 250
BATCH_CHARACTERS_MAX = 64 * 1024
PAGES_MAX = 1_000


class MarkFollower:
    """The exporter's marks as one polling member knows them. Keys are the exporter's, without ``@region``."""

    def __init__(self, node: ReplicatedRegistry, region: str) -> None:
        self._node = node
        self._region = region
        self._marks: dict[InstanceKey, Mark] = {}
        self._digest: str | None = None
        """The exporter's digest of ``_marks``. None if it is unknown."""
        self._stores_shares = False
        """Whether the log format could store ``no-share`` when ``_marks`` were read. If not, they lack it."""
        self._read_s = -inf
        self._unchecked: set[InstanceKey] = set()
        """The instances whose mark in the copy may differ from ``_marks``."""
        self.is_outdated = False
        """The exporter's digest differs from ``_digest``, but ``READ_INTERVAL_S`` does not allow another read yet."""

    @property
    def has_work(self) -> bool:
        return bool(self._unchecked)

    async def follow(self, head: Head, client: ExporterClient, url: str, instances_max: int, now_s: float) -> None:
        """Process a committed page of changes, and read the marks again if their digest differs.

        Raises ``LinkError``.
        """
        if self._marks:  # a put replaces the record, and so drops its mark
            self._unchecked.update(self._marks.keys() & [key_of(change.instance) for change in head.changes])
        stores_shares = self._node.registry.log_format >= formats.WEIGHTED_FAILOVER
        if stores_shares != self._stores_shares:
            self._stores_shares = stores_shares
            self._digest = None
        self.is_outdated = head.marks != self._digest
        if not self.is_outdated or (head.marks and now_s < self._read_s + READ_INTERVAL_S):
            return
        if head.marks:
            self._read_s = now_s
            self._marks, self._digest = await _read(client, url, instances_max, with_shares=stores_shares)
        else:
            self._marks, self._digest = {}, ""
        self.is_outdated = False
        self._unchecked = set(self._marks)
        async for some in slices(self._node.registry.imports.marked(self._region)):
            self._unchecked.update([exported_key(record.key) for record in some])

    async def next_batch(self) -> list[RemoteMark]:
        """Return the next batch of marks that the copy has wrong.

        They are not returned again, so the caller must commit them or discard this object.
        """
        batch: list[RemoteMark] = []
        slicer, characters = Slicer(MEDIUM_BATCH_SIZE), 0
        while self._unchecked and len(batch) < BATCH_MARKS_MAX and characters < BATCH_CHARACTERS_MAX:
            key = self._unchecked.pop()
            record, mark = self._node.registry.find_any(imported_key(key, self._region)), self._marks.get(key)
            if record is not None and _stored_mark(record) != mark:
                batch.append(RemoteMark(key, mark))
                characters += _characters([key])
            await slicer.spend()
        return batch


def _stored_mark(record: Record) -> Mark | None:
    verdict = mark_of(record)
    return join_mark(verdict if verdict in ("held", "warning") else None, is_without_share(record))


async def _read(
    client: ExporterClient, url: str, instances_max: int, *, with_shares: bool
) -> tuple[dict[InstanceKey, Mark], str | None]:
    """Read all marks and their digest. The digest is None if the marks changed between two pages."""
    marks: dict[InstanceKey, Mark] = {}
    digests: set[str] = set()
    after = characters = 0
    for _ in range(PAGES_MAX):
        page = await client.marks(url, after)
        digests.add(page.digest)
        health: dict[InstanceKey, HealthMark] = dict.fromkeys(map(key_of, page.warning), "warning")
        health.update(dict.fromkeys(map(key_of, page.held), "held"))
        no_share = set(map(key_of, page.no_share if with_shares else ()))
        keys = no_share.union(health)
        for key in keys:
            if mark := join_mark(health.get(key), key in no_share):
                marks[key] = mark
        characters += _characters(keys)
        # The exporter also sends the marks of instances that it hides from lookups, which are not in the copy. So allow
        # more marks than ``instances_max``.
        if len(marks) > 2 * instances_max + BATCH_MARKS_MAX or characters > IMPORT_BYTES_MAX:
            raise over_quota(instances_max)
        if page.next is None:
            return marks, digests.pop() if len(digests) == 1 else None
        after = page.next
    raise LinkError("malformed", f"{url}: the marks have more than {PAGES_MAX} pages")


def _characters(keys: Iterable[InstanceKey]) -> int:
    return sum(len(key.region_id) + len(key.service_id) + len(key.instance_id) for key in keys)
