"""Lists the writes of keys, without their values.

The ring of changes has every recent write, also where no version is retained. Older writes come from the versions.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple

from artemis.api.service.coordination.views import EventActor, KeyEvent, ReplacedState, VersionsSince
from artemis.api.service.coordination.wakeups import Topic
from artemis.api.service.history import EventFilter, Position
from artemis.api.service.slicing import Slicer
from artemis.keys.gaps import BEGINNING
from artemis.keys.model import KeysChanged
from artemis.keys.version_table import VersionTable, Write
from artemis.registry import Registry


class KeyHistoryPage(NamedTuple):
    events: list[KeyEvent]
    """The oldest first."""
    older: Position | None
    """Where the page of older events starts, if there is one."""
    complete_after: int
    versions_since: VersionsSince | None


async def read_history(
    registry: Registry, topic: Topic, readable: tuple[str, ...], limit: int, wanted: EventFilter
) -> KeyHistoryPage:
    """The last ``limit`` retained writes that match ``topic`` and ``wanted``, below the prefixes ``readable``."""
    table = registry.key_versions.table
    complete_after = registry.keys.changes.oldest
    found: list[KeyEvent] = []
    oldest = older = None
    slicer = Slicer()
    for write, position, key, size in _newest_first(registry, topic):
        is_selected = topic.covers(key) and key.startswith(readable)
        if is_selected and wanted.matches((write.revision, position), write.at_ms, write.actor):
            if len(found) == limit:
                older = oldest
                break
            event = KeyEvent(
                revision=write.revision,
                at=write.at_ms,
                type="delete" if size is None else "put",
                key=key,
                size=size,
                address=write.address,
                replaced=_replaced_state(table, write.revision, key),
                actor=EventActor.of(write.actor),
            )
            found.append(event)
            oldest = write.revision, position
        await slicer.spend()

    # Only now, so that the gaps include the versions that were dropped during the search.
    since = None
    if registry.key_versions.is_enabled:
        gap_of = table.gaps.of_key if topic.kind == "key" else table.gaps.of_prefix
        gap = BEGINNING
        for name in readable:
            gap = max(gap, gap_of(name))
            await slicer.spend(len(table.gaps.by_prefix) // 10)
        since = VersionsSince(gap.revision, gap.at_ms)
        complete_after = min(complete_after, gap.revision)
    return KeyHistoryPage(found[::-1], older, complete_after, since)


def _newest_first(registry: Registry, topic: Topic) -> Iterator[tuple[KeysChanged | Write, int, str, int | None]]:
    """Yield writes with their position, key and size. The state may change between two of them."""
    table, ring_start = registry.key_versions.table, registry.keys.changes.oldest
    for change in reversed(registry.keys.changes.copy()):
        for position in reversed(range(len(change.writes))):
            entry = change.writes[position]
            if isinstance(entry, str):
                yield change, position, entry, None
            else:
                yield change, position, entry.key, entry.size - len(entry.key.encode())  # the value may be purged

    if topic.kind == "key":
        writes = [table.writes[version.revision] for version in table.by_key.get(topic.name, ())]
    else:
        writes = list(table.writes.values())
    for write in reversed(writes):
        if write.revision <= ring_start:
            for version in sorted(write.versions.values(), key=attrgetter("position"), reverse=True):
                yield write, version.position, version.key, version.written_bytes


def _replaced_state(table: VersionTable, revision: int, key: str) -> ReplacedState:
    write = table.writes.get(revision)
    version = None if write is None else write.versions.get(key)
    if version is None:
        return "dropped"
    if version.replaced is None:
        return "absent"
    return version.withheld or "retained"
