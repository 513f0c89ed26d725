"""Deduplication: each proposal is applied once, and a retried request gets the outcome of its first attempt."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import msgspec

from artemis import formats
from artemis.errors import DataDamaged
from artemis.outcomes import KeysRestored, Outcome, Refused, Registered, Renewed, Transacted, Unregistered, VerbsApplied
from artemis.part import Part, Section, SectionReader, State

WEIGHT_MAX = 1_000_000
"""Limit for the total ``weight`` of cached outcomes, about 50 MB. Part of the log format since 3."""


class RequestId(NamedTuple):
    """The idempotency key that a client gave a write, by which any node recognizes a retry."""

    id: str
    fingerprint: bytes
    """An 8-byte hash of the request, to detect an id that is reused for another request."""


class LastProposal(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The newest applied proposal of one node. Older proposals that are still missing will never be applied."""

    incarnation: int
    seq: int


class CachedOutcome(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The outcome of a request, with the lease-clock time of its log entry."""

    id: str
    fingerprint: bytes
    clock_ms: int
    outcome: Outcome


def weight(outcome: Outcome) -> int:
    """The size of an outcome in units of about 50 bytes: one per instance, and three per conflict."""
    match outcome:
        case Registered():
            return 1 + len(outcome.lease_ids) + 3 * len(outcome.refused)
        case Renewed():
            return 1 + len(outcome.missing_leases) + len(outcome.missing_keys) + 3 * len(outcome.refused)
        case Unregistered():
            return 1 + len(outcome.existed) + 3 * len(outcome.refused)
        case VerbsApplied():
            return 1 + 3 * len(outcome.versions)
        case KeysRestored():
            return 1 + sum(1 + len(key) // 50 for key in outcome.session_keys)
        case Transacted():
            return 1 + sum(map(weight, outcome.outcomes))
        case _:
            return 1


class Deduplication(Part):
    """The part that holds the last proposal of each node, and recent outcomes within ``StateLimits``."""

    name = "sessions"
    """Cannot be renamed: the snapshots and digests of released versions use this name."""

    def __init__(self, state: State) -> None:
        self.by_origin: dict[str, LastProposal] = {}
        self._limits = state.limits
        self._by_id: dict[str, CachedOutcome] = {}
        # A dict is ordered too, but finding its first key after many deletions is slow.
        self._oldest_first: deque[CachedOutcome] = deque()
        self._weight = 0

    def outcome_of(self, request: RequestId, revision: int) -> Outcome | None:
        """The cached outcome of a request, or None.

        If a different request used the same id, a refusal at ``revision``.
        """
        cached = self._by_id.get(request.id)
        if cached is None:
            return None
        if cached.fingerprint != request.fingerprint:
            return Refused(revision, "request-id-reused")
        return cached.outcome

    def remember(self, request: RequestId, outcome: Outcome, state: State) -> None:
        """Cache the outcome of a request with a new id."""
        self._add(CachedOutcome(request.id, request.fingerprint, state.clock_ms, outcome))
        if len(self._oldest_first) > self._limits.requests_max:
            self._drop_oldest()
        while self._weight > WEIGHT_MAX and state.log_format >= formats.BOUNDED_OUTCOMES:
            self._drop_oldest()

    def expire(self, clock_ms: int) -> None:
        """Drop the outcomes that are older than the request window at ``clock_ms`` on the lease clock."""
        while self._oldest_first and self._oldest_first[0].clock_ms + self._limits.request_window_ms < clock_ms:
            self._drop_oldest()

    def _add(self, cached: CachedOutcome) -> None:
        self._by_id[cached.id] = cached
        self._oldest_first.append(cached)
        self._weight += weight(cached.outcome)

    def _drop_oldest(self) -> None:
        self._weight -= weight(self._by_id.pop(self._oldest_first.popleft().id).outcome)

    def digest(self, state: State) -> Mapping[str, object]:
        proposals = sorted((origin, last.incarnation, last.seq) for origin, last in self.by_origin.items())
        return {"sessions": proposals, "request_count": len(self._by_id)}

    def freeze(self, state: State) -> Section:
        # Sorted, so that the bytes do not depend on the order in which nodes appeared.
        header = {"sessions": dict(sorted(self.by_origin.items())), "request_count": len(self._by_id)}
        return Section(_drain(self._oldest_first.copy()), header)

    def restore(self, reader: SectionReader, state: State) -> None:
        self.by_origin = reader.header("sessions", dict[str, LastProposal])
        for _ in range(reader.header("request_count", int)):
            self._add(reader.row(CachedOutcome))
        if len(self._by_id) != len(self._oldest_first):
            raise DataDamaged("snapshot: holds a request id twice")

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        self.by_origin.clear()


def _drain(outcomes: deque[CachedOutcome]) -> Iterator[CachedOutcome]:
    """Yield the outcomes and free them one by one (see ``snapshot.encode``)."""
    while outcomes:
        yield outcomes.popleft()
