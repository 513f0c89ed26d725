"""What an operator should know besides the plan of a restore: whose writes it reverts, and which it narrowly keeps."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import nsmallest

from artemis.access.actor import Actor
from artemis.api.service.coordination.views import (
    EventActor,
    KeptWrite,
    KeyWriter,
    RestoreStep,
    RevertedWriter,
    SameSecond,
    UndoStep,
)
from artemis.api.service.slicing import Slicer
from artemis.keys.model import RECEIPTS
from artemis.keys.reversals import Restore
from artemis.keys.version_table import SESSIONS_ACCOUNT, VersionTable

NAMED_MAX = 20
NAMED_PER_KEY_MAX = 5


def _writers_since(table: VersionTable, key: str, revision: int) -> dict[Actor | str | None, KeyWriter]:
    """The writers of ``key`` after ``revision``, by actor or address, the latest first."""
    writers: dict[Actor | str | None, KeyWriter] = {}
    for version in reversed(table.by_key.get(key, ())):
        if version.revision <= revision or version.is_repeat:
            continue
        write = table.writes[version.revision]
        identity = write.actor or write.address
        if identity not in writers:
            writers[identity] = KeyWriter(write.address if write.actor is None else None, EventActor.of(write.actor))
    return writers


async def with_writers(table: VersionTable, steps: Iterable[UndoStep], revision: int) -> list[RestoreStep]:
    """Add to each step of a restore to ``revision`` whose changes it reverts."""
    found: list[RestoreStep] = []
    slicer = Slicer()
    for step in steps:
        writers = [] if step.action == "skip" else list(_writers_since(table, step.key, revision).values())
        found.append(RestoreStep(step.key, step.action, step.reason, writers[:NAMED_PER_KEY_MAX], len(writers)))
        await slicer.spend(1 + len(table.by_key.get(step.key, ())))
    return found


async def reverted_writers(table: VersionTable, plan: Restore) -> tuple[list[RevertedWriter], int]:
    """Return the first ``NAMED_MAX`` writers whose changes a restore reverts, and the number of all.

    Those with the fewest keys come first, because a colleague's single change is the easiest to overlook.
    """
    writers: dict[Actor | str | None, RevertedWriter] = {}
    slicer = Slicer()
    for key in plan.changed_keys():
        for identity, writer in _writers_since(table, key, plan.revision).items():
            if identity not in writers:
                writers[identity] = RevertedWriter(0, key, writer.address, writer.actor)
            writers[identity].keys += 1
        await slicer.spend(1 + len(table.by_key.get(key, ())))
    return nsmallest(NAMED_MAX, writers.values(), key=lambda each: each.keys), len(writers)


async def same_second(table: VersionTable, prefix: str, at_ms: int | None) -> SameSecond | None:
    """Return the changes that a restore of ``prefix`` to ``at_ms`` keeps although they were made in that second.

    Histories show whole seconds, so the time of a mistake is easily taken for the time before it.
    """
    if at_ms is None:
        return None
    start_ms = at_ms - at_ms % 1000
    writes: list[KeptWrite] = []
    slicer = Slicer()
    for key in list(table.by_key):
        versions = table.by_key.get(key, ()) if key.startswith(prefix) and not key.startswith(RECEIPTS) else ()
        for version in versions:
            write = table.writes[version.revision]
            if start_ms <= write.at_ms <= at_ms and not version.is_repeat and write.account != SESSIONS_ACCOUNT:
                writes.append(KeptWrite(write.revision, key, write.address, EventActor.of(write.actor)))
        await slicer.spend(1 + len(versions))
    if not writes:
        return None
    named = nsmallest(NAMED_MAX, writes, key=lambda each: (each.revision, each.key))
    # Earlier writes of that second may have lost their versions. A restore to before them then says so.
    dropped = [gap.revision for _, _, gap in table.gaps.overlapping(prefix) if start_ms <= gap.at_ms <= at_ms]
    return SameSecond(min([named[0].revision, *dropped]) - 1, len(writes), named)
