"""Judges one direction of a link between regions, from what clients of the two clusters saw.

The exporter is the cluster that owns the services. The importer keeps a copy of them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple


class Event(NamedTuple):
    """A change in a watch, with the ids that it has at the exporter."""

    service_id: str
    instance_id: str
    write: str | None
    """The unique number of the registration, or None for a removal."""


class Acknowledged(NamedTuple):
    at: float
    """When the response arrived, on the monotonic clock of the harness."""
    revision: int
    event: Event


class Claim(NamedTuple):
    """The importer has said that its copy, at this revision of the exporter, has all writes from before ``at``."""

    at: float
    revision: int


@dataclass
class Observations:
    exported: list[Event] = field(default_factory=list)
    imported: list[Event] = field(default_factory=list)
    acknowledged: list[Acknowledged] = field(default_factory=list)
    claims: list[Claim] = field(default_factory=list)
    originals: set[Event] = field(default_factory=set)
    """What the exporter lists at the end."""
    copies: dict[str, set[Event]] = field(default_factory=dict)
    """What each member of the importer lists at the end."""


def violations(seen: Observations) -> Iterator[str]:
    """Describe each lost, duplicated or reordered change, diverged copy and understated age of the copy."""
    exported, imported = Counter(seen.exported), Counter(seen.imported)
    acknowledged = Counter(each.event for each in seen.acknowledged if each.event.write is not None)
    if lost := (exported | acknowledged) - imported:
        yield f"{lost.total()} changes are lost, such as {next(iter(lost))}"
    if extra := imported - exported:
        yield f"{extra.total()} changes are duplicated or invented, such as {next(iter(extra))}"
    if exported == imported and seen.exported != seen.imported:
        first = next(pair for pair in zip(seen.exported, seen.imported, strict=True) if pair[0] != pair[1])
        yield f"changes are reordered: {first[1]} came in place of {first[0]}"
    for node, copy in seen.copies.items():
        if copy != seen.originals:
            yield f"the copy at {node} differs in {len(copy ^ seen.originals)} instances at the end"
    yield from _false_ages(seen)


def _false_ages(seen: Observations) -> Iterator[str]:
    ordered = sorted(seen.acknowledged, key=lambda each: each.at)
    times = [each.at for each in ordered]
    newest = [0, *accumulate((each.revision for each in ordered), max)]
    for claim in seen.claims:
        required = newest[bisect_left(times, claim.at)]
        if claim.revision < required:
            yield f"a copy at revision {claim.revision} claimed an age for which it needs revision {required}"
            return
