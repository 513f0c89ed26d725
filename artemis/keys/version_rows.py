"""The rows of a ``VersionTable`` in a snapshot."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain

import msgspec

from artemis.access.actor import Actor
from artemis.keys.gaps import Gaps
from artemis.keys.version_table import Version, VersionTable, Write
from artemis.part import SectionReader


def counts(table: VersionTable) -> tuple[int, int, int]:
    """The numbers of writes, versions and gaps, which the section's first row stores."""
    return len(table.writes), table.version_count, len(table.gaps.by_prefix)


def format_10_head(table: VersionTable) -> tuple[int | None, int, int]:
    """The values that log format 10 adds to digests and snapshots."""
    return table.aging_since_ms, len(table.session_gaps.by_prefix), len(table.repeat_gaps.by_prefix)


def freeze(table: VersionTable, *, is_format_10: bool) -> Iterable[object]:
    """Copy the table. The rows are made lazily, by the thread that encodes them."""
    writes = map(_write_row, list(table.writes.values()))
    versions = chain.from_iterable(list(table.by_key.values()))
    gaps = [sorted(each.by_prefix.items()) for each in (table.gaps, table.session_gaps, table.repeat_gaps)]
    if is_format_10:
        return chain([format_10_head(table)], writes, versions, *gaps)
    # Format 9 lacks the last two fields of write rows and of version rows.
    rows = chain(writes, map(msgspec.structs.astuple, versions))
    return chain((row[:-2] for row in rows), gaps[0])


def restore(
    reader: SectionReader, write_count: int, version_count: int, gap_count: int, *, is_format_10: bool
) -> VersionTable:
    """Read the rows of ``freeze``, given the table's ``counts``."""
    table = VersionTable()
    session_gap_count = repeat_gap_count = 0
    if is_format_10:
        aging_since_ms, session_gap_count, repeat_gap_count = reader.row(tuple[int | None, int, int])
        if aging_since_ms is not None:
            table.use_lease_clock(aging_since_ms)
    for _ in range(write_count):
        if is_format_10:
            row = reader.row(tuple[int, int, str | None, Actor | None, str, int, int, int, int])
            table.add_write(Write(*row[:-2], {}, *row[-2:]))
        else:
            fields = reader.row(tuple[int, int, str | None, Actor | None, str, int, int])
            table.add_write(Write(*fields, {}))
    for _ in range(version_count):
        version = reader.row(Version)
        if version.revision not in table.writes:
            raise ValueError(f"has a version of revision {version.revision} without its write")
        table.add(table.writes[version.revision], [version])
    table.gaps, table.session_gaps, table.repeat_gaps = (
        Gaps([reader.row(tuple[str, tuple[int, int]]) for _ in range(count)])
        for count in (gap_count, session_gap_count, repeat_gap_count)
    )
    return table


def _write_row(write: Write) -> tuple[object, ...]:
    fields = write.revision, write.at_ms, write.address, write.actor, write.account, write.key_count, write.size
    return *fields, write.clock_ms, write.repeat_count
