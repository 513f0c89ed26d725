"""Lists the writes of keys, without their values, and finds the revision that a prefix had at some time.

Recent writes come from the ring buffer ``keys.changes``. Older writes come from the *versions*, the retained earlier
values of keys. A *gap* records the last write of a key or prefix whose version is missing.
"""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple

from artemis.api.service.coordination.views import EventActor, KeyEvent, ReplacedState, VersionsSince
from artemis.api.service.coordination.wakeups import Topic
from artemis.api.service.event_filters import EventFilter, Position
from artemis.api.service.slicing import Slicer
from artemis.errors import InvalidInput
from artemis.keys.gaps import BEGINNING, Gaps, Moment
from artemis.keys.model import KeysChanged
from artemis.keys.past import PastKeys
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
                replaced=await _replaced_state(registry, write.revision, key, slicer),
                actor=EventActor.of(write.actor),
            )
            found.append(event)
            oldest = write.revision, position
        await slicer.spend()

    # Read the gaps after the search, so that they include versions that were dropped while it yielded.
    since = None
    if registry.key_versions.is_enabled:
        gap_of = Gaps.of_key if topic.kind == "key" else Gaps.of_prefix
        gap = repeat_gap = BEGINNING
        for name in readable:
            gap = max(gap, gap_of(table.gaps, name), gap_of(table.session_gaps, name))
            repeat_gap = max(repeat_gap, gap_of(table.repeat_gaps, name))
            await slicer.spend(_gap_search_work(table))
        since = VersionsSince(gap.revision, gap.at_ms)
        complete_after = min(complete_after, max(gap, repeat_gap).revision)
    return KeyHistoryPage(found[::-1], older, complete_after, since)


async def revision_at(registry: Registry, prefix: str, at_ms: int) -> int:
    """The last revision up to a wall time that has changed a key with ``prefix``, or 0.

    If versions after that time were dropped, the result is lower than the revision of their gap, so a restore to it
    detects that they are missing.
    """
    table = registry.key_versions.table
    moments: set[Moment] = set()
    slicer = Slicer()
    for key in list(table.by_key):
        versions = table.by_key.get(key, ()) if key.startswith(prefix) else ()
        for version in versions:
            if not version.is_repeat:
                moments.add(Moment(version.revision, table.writes[version.revision].at_ms))
        await slicer.spend(1 + len(versions))
    # Read the gaps after the search, so that they include versions that were dropped while it yielded.
    moments.update(gap for gaps in (table.gaps, table.session_gaps) for _, _, gap in gaps.overlapping(prefix))
    last = max([each.revision for each in moments if each.at_ms <= at_ms], default=0)
    if any(each.revision < last and each.at_ms > at_ms for each in moments):
        raise InvalidInput("at", "is ambiguous, because a leader's clock went back over it; give a revision instead")
    return last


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


async def _replaced_state(registry: Registry, revision: int, key: str, slicer: Slicer) -> ReplacedState:
    table = registry.key_versions.table
    write = table.writes.get(revision)
    version = None if write is None else write.versions.get(key)
    if version is None:
        return "dropped"
    if version.replaced is None:
        return "absent"
    if not version.value_at:
        return version.withheld or "retained"
    found, _ = PastKeys(registry.keys.by_name, table, revision - 1).find(key)
    await slicer.spend(_gap_search_work(table))
    return found if isinstance(found, str) else "retained"


def _gap_search_work(table: VersionTable) -> int:
    return sum(len(each.by_prefix) for each in (table.gaps, table.session_gaps, table.repeat_gaps)) // 10
