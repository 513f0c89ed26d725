"""The history of client operations, and fast checks for linearizability violations in it.

The workload is sets of unique elements: each instance id is registered by exactly one operation. Lost, duplicated and
phantom writes and stale reads are then visible in the results of reads, without a search.

Outcomes follow Jepsen: ``ok`` took effect, ``fail`` did not and never will, and ``info`` may take effect at any time
after its invocation. Operations whose intervals share an endpoint count as concurrent.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Literal

from artemis.part import Command

Kind = Literal["add", "remove", "read", "stale-read"]
Outcome = Literal["ok", "fail", "info"]


@dataclass(slots=True)
class Operation:
    number: int
    client: str
    kind: Kind
    service: str
    called_at: float
    elements: tuple[str, ...] = ()
    """The elements that the operation adds or removes atomically."""
    returned_at: float = float("inf")
    outcome: Outcome = "info"
    revision: int = 0
    """Revision of the state that the response was computed from."""
    seen: frozenset[str] = frozenset()
    missing: tuple[str, ...] = ()
    """For a remove, the elements that were not found."""
    node: str = ""
    attempts: int = 0
    command: Command | None = None
    """The command proposed for this operation, if it differs from what a direct (non-HTTP) client would send."""

    def __str__(self) -> str:
        what = ",".join(self.elements)
        return (
            f"#{self.number} {self.client} {self.kind} {self.service} {what} [{self.called_at:.4f} .. "
            f"{self.returned_at:.4f}] {self.outcome} at revision {self.revision} by {self.node}"
        )


@dataclass(slots=True)
class History:
    operations: list[Operation] = field(default_factory=list)

    def call(self, client: str, kind: Kind, service: str, now: float, elements: tuple[str, ...] = ()) -> Operation:
        operation = Operation(len(self.operations), client, kind, service, now, elements)
        self.operations.append(operation)
        return operation

    def ok(self, kind: Kind) -> int:
        return sum(1 for operation in self.operations if operation.kind == kind and operation.outcome == "ok")


@dataclass(slots=True)
class _Element:
    added: Operation
    removed: Operation | None = None


def check(history: History) -> list[str]:
    """Return a description of each anomaly in the history."""
    return [*_real_time(history), *_one_state_per_revision(history), *_elements(history)]


def _real_time(history: History) -> Iterator[str]:
    """Check real-time order: an operation invoked after another one returned must not see an older revision."""
    answered = sorted((o for o in history.operations if o.outcome == "ok"), key=lambda o: o.returned_at)
    called = sorted((o for o in answered if o.kind in ("add", "remove", "read")), key=lambda o: (o.called_at, o.number))
    latest: Operation | None = None
    position = 0
    for operation in called:
        while position < len(answered) and answered[position].returned_at < operation.called_at:
            candidate = answered[position]
            if candidate.kind != "stale-read" and (latest is None or candidate.revision > latest.revision):
                latest = candidate
            position += 1
        # This holds for retried writes too: they return the first outcome, which cannot predate their invocation.
        if latest is not None and operation.revision < latest.revision:
            yield f"{operation} is older than {latest}"


def _one_state_per_revision(history: History) -> Iterator[str]:
    """Check that all reads of a service at the same revision agree, whether linearizable or not."""
    first: dict[tuple[str, int], Operation] = {}
    for operation in history.operations:
        if operation.outcome == "ok" and operation.kind in ("read", "stale-read"):
            other = first.setdefault((operation.service, operation.revision), operation)
            if other.seen != operation.seen:
                difference = sorted(other.seen ^ operation.seen)
                yield f"{operation} and {other} differ at one revision in {difference}"


def _elements(history: History) -> Iterator[str]:
    by_service: dict[str, dict[str, _Element]] = {}
    several: set[str] = set()
    for operation in history.operations:
        elements = by_service.setdefault(operation.service, {})
        for element in operation.elements:
            if operation.kind == "add":
                elements[element] = _Element(operation)
                if len(operation.elements) > 1:
                    several.add(element)
            elif operation.outcome != "fail":
                elements[element].removed = operation
    for operation in history.operations:
        elements = by_service[operation.service]
        if operation.missing and operation.outcome == "ok":
            # Elements are removed once, by a client that saw them acknowledged.
            yield f"{operation} did not find {operation.missing}"
        if operation.outcome == "ok" and operation.kind in ("read", "stale-read"):
            yield from _invented(operation, elements)
            if operation.kind == "read":
                yield from _lost(operation, elements)
            yield from _torn(operation, elements, several)


def _invented(read: Operation, elements: dict[str, _Element]) -> Iterator[str]:
    for name in sorted(read.seen):
        element = elements.get(name)
        if element is None:
            yield f"{read} sees {name}, which nobody added"
        elif element.added.outcome == "fail":
            yield f"{read} sees {name}, but {element.added} definitely failed"
        elif element.added.called_at > read.returned_at:
            yield f"{read} sees {name} before {element.added} was called"
        elif read.kind == "read" and element.removed is not None:
            removed = element.removed
            if removed.outcome == "ok" and removed.returned_at < read.called_at:
                yield f"{read} sees {name} after {removed}"


def _lost(read: Operation, elements: dict[str, _Element]) -> Iterator[str]:
    for name in sorted(elements.keys() - read.seen):
        added, removed = elements[name].added, elements[name].removed
        acknowledged = added.outcome == "ok" and added.returned_at < read.called_at
        if acknowledged and (removed is None or removed.called_at > read.returned_at):
            yield f"{read} lacks {name}, acknowledged by {added}"


def _torn(read: Operation, elements: dict[str, _Element], several: set[str]) -> Iterator[str]:
    """Check atomicity: a read sees all elements of an add or none, except for those being removed.

    ``several`` holds the elements of all multi-element adds.
    """
    for name in sorted(read.seen & several):
        missing = [other for other in elements[name].added.elements if other not in read.seen]
        untouched = [other for other in missing if elements[other].removed is None]
        if untouched:
            yield f"{read} sees {name} without {untouched} of the same request"


def violations_text(found: Iterable[str], limit: int = 5) -> str:
    lines = list(found)
    more = f"\n... and {len(lines) - limit} more" if len(lines) > limit else ""
    return "\n".join(lines[:limit]) + more
