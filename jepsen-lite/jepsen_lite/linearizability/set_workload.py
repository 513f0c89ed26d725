"""Checks a history of unique adds to a set: by linearizability search, and against the revisions in the responses."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from jepsen_lite.history import Operation, by_set
from jepsen_lite.linearizability.check import Report, check_all
from jepsen_lite.linearizability.instance_set import InstanceSet
from jepsen_lite.linearizability.operations import set_operations

STEPS_MAX = 5_000_000


def search(operations: Sequence[Operation], steps_max: int = STEPS_MAX) -> Report:
    """Whether one order of all adds and linearizable reads explains the history."""
    sets = {f"set {key}": set_operations(part) for key, part in by_set(operations).items()}
    return check_all(sets, InstanceSet(), steps_max=steps_max)


def misplaced(operations: Sequence[Operation]) -> Iterator[str]:
    """Describe each read, at any consistency level, that contradicts the revision of an acknowledged add.

    Each add returns a unique revision, and a read at revision r must contain exactly the elements added up to r.
    Elements that were never acknowledged are left to ``search``.
    """
    revisions: dict[str, int] = {}
    taken: dict[int, str] = {}
    for operation in operations:
        done, element = operation.ok, operation.invoke.value
        if operation.invoke.f == "add" and done is not None and done.rev is not None and isinstance(element, str):
            revisions[element] = done.rev
            other = taken.setdefault(done.rev, element)
            if other != element:
                yield f"{element} and {other} were both added at revision {done.rev}"
    for part in by_set(operations).values():
        yield from _misread(part, revisions)


def _misread(operations: Sequence[Operation], revisions: dict[str, int]) -> Iterator[str]:
    acknowledged = revisions.keys() & {operation.invoke.value for operation in operations}
    in_order = sorted(acknowledged, key=revisions.__getitem__)
    below: set[str] = set()
    position = 0
    reads = [done for operation in operations if (done := operation.ok) and operation.invoke.f == "read"]
    for read in sorted(reads, key=lambda read: read.rev or 0):
        if read.rev is None or not isinstance(read.value, list):
            continue
        while position < len(in_order) and revisions[in_order[position]] <= read.rev:
            below.add(in_order[position])
            position += 1
        for element in sorted(acknowledged.intersection(read.value) ^ below):
            has = "has" if element in read.value else "lacks"
            yield f"read {read.op} of revision {read.rev} {has} {element}, added at revision {revisions[element]}"
