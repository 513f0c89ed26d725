"""The state machine: every node computes the same state from the log.

- ``apply`` is total. It raises for no entry that decodes, and a refusal is an outcome. An exception is a bug that may
  leave the state half changed, so the caller must stop the node.
- ``apply`` is deterministic. Time enters only through the entry. No order in the state comes from a set or a hash.
- A refused proposal changes nothing except the state that deduplicates proposals and requests.

One thread calls ``apply``, in log order and once per index, and reads the state between the calls. ``freeze`` makes a
copy for another thread.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from artemis import formats
from artemis.commands import Entry, Proposal
from artemis.deduplication import LastProposal
from artemis.history.observations import Observations, OperationObservation
from artemis.outcomes import Aborted, Outcome, RefusalReason, Refused, Shortfall
from artemis.part import Command, Plan, StateLimits
from artemis.state import RegistryState
from artemis.transactions import Transaction, Transactions

__all__ = ["RESTORE_GAP", "FrozenState", "Registry", "StateLimits"]

RESTORE_GAP = 1_000_000_000
"""How far revisions, lease ids and log indexes jump at a restore. More than a cluster uses between two backups."""

# The released formats fix the order of these values in the digest. Values of later parts follow them.
_DIGEST_COUNTERS = ("next_lease_id", "lease_count", "request_count")
_DIGEST_ORDER = ("records", "sessions", "members", "protection", "management", "hidden_count", "tokens")


class FrozenState(NamedTuple):
    """A copy of the whole state at one log index, which later entries do not change. It can be encoded once."""

    applied_index: int
    log_format: int
    header: dict[str, object]
    sections: dict[str, Iterable[object]]
    """The rows of each part, by the part's name."""


class Registry(RegistryState):
    """The state machine of one node."""

    def __init__(self, limits: StateLimits | None = None) -> None:
        super().__init__(StateLimits() if limits is None else limits)
        self._owners = {command: part for part in self._parts.values() for command in part.commands}
        self._transactions = Transactions(list(self._parts.values()))
        self._advancing_parts = self._overriding("advance")

    def apply(self, index: int, entry: Entry) -> list[Outcome | None]:
        """Apply one log entry: move the lease clock, execute the proposals in order, then let the parts advance.

        Returns one outcome per proposal, or None for a proposal that was applied before. Leases expire after the
        proposals, so a renewal in the entry that reaches the deadline still counts.

        Raises ``RuntimeError`` and changes nothing if ``index`` is not above ``applied_index``.
        """
        if index <= self.applied_index:
            raise RuntimeError(f"entry {index} came after entry {self.applied_index} was applied")
        self.applied_index = index
        clock_advances = entry.clock_ms > self.clock_ms
        if clock_advances:
            self.clock_ms = entry.clock_ms
            self._deduplication.expire(self.clock_ms)
        self.at_ms = entry.at_ms
        self.grace_ms = max(0, entry.grace_ms) if entry.format >= formats.EXPIRY_GRACE else 0
        self.work = 0
        self._leases.table.hold_changes.clear()
        self.format_before_entry = self.log_format
        if entry.format > self.log_format:
            if self.log_format < self.tombstones.since_format <= entry.format and self.revision:
                self.tombstones.complete_since_ms = entry.at_ms
            self.log_format = entry.format
        if clock_advances:
            self.wall_times.on_clock_advanced(self)
        self.revision_before_entry = self.revision
        if self.restored:
            self._rebase()
        outcomes = [self._apply_proposal(proposal) for proposal in entry.proposals]
        self.address = self.actor = None
        for part in self._advancing_parts:
            part.advance(self)
        if self.observer is not None:
            self.observer.end_entry(index, self.at_ms, is_sweeping=bool(self.sweep))
        return outcomes

    def observe(self) -> list[object]:
        """Return a new list to which ``apply`` adds what it changes. The caller must keep emptying it."""
        self.observer = observations = Observations(self._copies, self.traffic)
        noted = observations.noted
        self.traffic.log.on_written = lambda number, row: noted.append(OperationObservation(number, row))
        return noted

    def stop_observing(self) -> None:
        self.observer = self.traffic.log.on_written = None

    def _apply_proposal(self, proposal: Proposal) -> Outcome | None:
        deduplication = self._deduplication
        last = deduplication.by_origin.get(proposal.origin)
        if last is not None:
            if proposal.incarnation < last.incarnation:
                return Refused(self.revision, "superseded")
            if proposal.incarnation == last.incarnation and proposal.seq <= last.seq:
                return None
        deduplication.by_origin[proposal.origin] = LastProposal(proposal.incarnation, proposal.seq)
        request = proposal.request
        # Check for a retry before the deadline. If the first attempt was applied and its response lost, "expired"
        # would wrongly tell the client that the write did not happen.
        if request is not None and (cached := deduplication.outcome_of(request, self.revision)) is not None:
            return cached
        if self.clock_ms > proposal.expires_at_ms:
            # Not cached, because the client may retry the same request with a new deadline.
            return Refused(self.revision, "expired")
        self.address = proposal.address
        self.actor = proposal.actor if self.log_format >= formats.ACTORS else None
        command = proposal.command
        outcome: Outcome
        if type(command) is Transaction:
            outcome = self._transactions.execute(command, self)
            if command.optimistic and isinstance(outcome, Aborted):
                return outcome
        else:
            outcome = self._owners[type(command)].execute(command, self)  # type: ignore[arg-type]
        # A ``Shortfall`` (a drain would leave too few instances) is not cached, because the client retries the same
        # request until enough instances are available.
        if request is not None and type(outcome) is not Shortfall:
            deduplication.remember(request, outcome, self)
        return outcome

    def failed_condition(self, transaction: Transaction) -> int | None:
        """The position of the first condition of a transaction that does not hold now, or None."""
        return self._transactions.failed_condition(transaction, self)

    def refusal(self, transaction: Transaction) -> RefusalReason | None:
        """Why a step or a quota would refuse a transaction now, whatever its size and conditions. Changes nothing."""
        return self._transactions.refusal(transaction, self)

    def plan(self, step: Command, plan: Plan) -> RefusalReason | None:
        """One step of ``refusal``, for callers that yield between steps. ``Plan.refusal`` then checks the quotas."""
        return self._transactions.plan(step, plan, self)

    def start_new_cluster(self, saved_at_ms: int) -> None:
        """Turn the state of a backup into the initial state of a new cluster (``artemis.cluster.backup``)."""
        self.restored = True
        self.applied_index += RESTORE_GAP
        self.revision_before_entry = self.revision
        self.revision += RESTORE_GAP
        self._leases.next_id += RESTORE_GAP
        for part in self.active_parts():
            part.on_new_cluster(saved_at_ms, self)

    def _rebase(self) -> None:
        """Move revisions and lease ids to a range that no other restore of the same backup has used.

        Members restore separately, so the wall clock of the first entry is the first input that they share and that
        differs between restores. No cluster uses a million revisions or lease ids per second, so that time in
        microseconds exceeds every value that an earlier cluster reached. If the clock is wrong, it still serves as a
        random offset.
        """
        wall_us = self.at_ms * 1000 % 2**52  # revisions must stay below 2**53 to be exact as JSON numbers
        self.revision = max(wall_us, self.revision + 1 + wall_us % RESTORE_GAP)
        self._leases.next_id = max(wall_us, self._leases.next_id + wall_us % RESTORE_GAP)
        self._history.clear(self)
        for index in (self._index, *self._copies.indexes.values()):
            index.rebase(self.revision)
        self.restored = False
        self.revision_before_entry = self.revision
        for part in self.active_parts():
            part.on_first_entry(self)

    def state_digest(self) -> int:
        """A 64-bit digest for comparing nodes at the same applied index. A change of it needs a new log format."""
        values = {name: value for part in self.active_parts() for name, value in part.digest(self).items()}
        counters = [self.revision, self.clock_ms, *map(values.pop, _DIGEST_COUNTERS)]
        ordered = [values.pop(name) for name in _DIGEST_ORDER if name in values]
        encoded = msgspec.msgpack.encode([counters, *ordered, *values.values()])
        return int.from_bytes(blake2b(encoded, digest_size=8).digest())

    def freeze(self) -> FrozenState:
        """Copy the whole state for a snapshot."""
        header: dict[str, object] = {
            "limits": self.limits,
            "applied_index": self.applied_index,
            "revision": self.revision,
            "clock_ms": self.clock_ms,
            "log_format": self.log_format,
            "restored": self.restored,
        }
        sections: dict[str, Iterable[object]] = {}
        for part in self.active_parts():
            sections[part.name], values = part.freeze(self)
            header |= values
        return FrozenState(self.applied_index, self.log_format, header, sections)

    def __eq__(self, other: object) -> bool:
        """Whether readers and later entries see the same in both states. Copies both, so it is only for tests."""
        if not isinstance(other, Registry):
            return NotImplemented
        mine, theirs = self.freeze(), other.freeze()
        return (
            mine.header == theirs.header
            and all(list(rows) == list(theirs.sections[name]) for name, rows in mine.sections.items())
            and self.stored_services() == other.stored_services()
        )

    __hash__ = None  # type: ignore[assignment]
