"""Keeps instances listed while a member is too slow to serve their heartbeats.

A member reports what it may have missed (``artemis.leases.evidence``): certain leases and TTL checks, those
registered from certain addresses, or all. These are *held*, that is kept from expiring, as if a heartbeat had renewed
them when the report ended. Unlike protection against mass eviction (``protection.py``) this has no threshold, but it
follows the same settings ``protection`` and ``protection_hold_ms``. Sessions are never held.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import ClassVar, Literal, NamedTuple

from artemis.leases.protection import ProtectionSettings
from artemis.model import DEADLINE_MS_MAX
from artemis.outcomes import Configured
from artemis.part import Command, Part, Section, SectionReader, State

REPORT_MS = 3_000
"""How long a report stays in effect. An overloaded member repeats its report every second, but may be late."""
RETENTION_MS = 3_600_000
SUBJECTS_MAX = 100_000
"""Reports are kept for ``RETENTION_MS``. With more subjects than this, the oldest are dropped earlier."""

Cause = Literal["cpu", "load", "lag", "throttled", "unknown"]
"""``throttled`` is load that affects only a few addresses. Reports of log format 8 have the cause ``unknown``."""
Subject = tuple[Literal["lease", "check", "origin", "all"], int | None]
"""What a report keeps from expiring: a lease id, a check id, all instances registered from one client address
(``Record.origin``), or ``ALL``."""
ALL: Subject = ("all", None)


class ReportOverload(Command, frozen=True, tag=150):
    """Record that a member may just have missed any heartbeat. Log format 9 has ``ReportMissed`` instead."""

    since_format: ClassVar[int] = 8
    is_renewal: ClassVar[bool] = True

    member: str


class ReportMissed(Command, frozen=True, tag=151):
    """Record that a member may just have missed the heartbeats of ``subjects``."""

    since_format: ClassVar[int] = 9
    is_renewal: ClassVar[bool] = True

    member: str
    cause: Cause
    subjects: tuple[Subject, ...]


class Reporter(NamedTuple):
    """A member that has reported an overload, and the cause that it gave."""

    member: str
    cause: Cause


class Overload(Part):
    """The part that remembers which heartbeats members may have missed. All times are on the lease clock."""

    name = "overload"
    since_format = ReportOverload.since_format
    commands = (ReportOverload, ReportMissed)

    def __init__(self, state: State) -> None:
        self._reports: dict[str, int] = {}
        """When each member's latest report expires. Expired reports are removed; the lease clock must keep running
        while any remain."""
        self._until_ms: int | None = None
        """The end of the latest ``ReportOverload``, which may be long past."""
        self._clear()

    def _clear(self) -> None:
        # In log format 8, the next three fields are only for diagnostics. They affect no hold, and are in no snapshot
        # or digest.
        self._missed = OrderedDict[tuple[Reporter, Subject], int]()
        """The end of the latest report of each subject, the earliest first."""
        self._reporting: dict[Reporter, int] = {}
        """The end of each reporter's latest report."""
        self._holding: dict[Reporter, int] = {}
        """The end of the longest hold that each reporter has caused."""

    def reporters(self, state: State, held_since_ms: int | None) -> list[Reporter]:
        """The reporters that are overloaded now, or that caused a hold which lasted beyond ``held_since_ms``.

        Pass None for ``held_since_ms`` if nothing is held.
        """
        found = []
        for reporter, end_ms in self._reporting.items():
            # Throttling a client is normal operation, so it is listed only if it has caused a hold.
            is_overloaded = end_ms > state.clock_ms and reporter.cause != "throttled"
            is_holding = held_since_ms is not None and self._holding.get(reporter, 0) > max(0, held_since_ms)
            if is_overloaded or is_holding:
                found.append(reporter)
        return found

    def hold(
        self, subject: Subject, origin: int | None, deadline_ms: int, ttl_ms: int, settings: ProtectionSettings
    ) -> int:
        """Return until when an overdue lease or TTL check must be kept, and note whose reports require that.

        The result is in the past if no report applies.
        """
        if not settings.enabled:
            return 0
        limit_ms = min(deadline_ms + settings.hold_ms, DEADLINE_MS_MAX)
        longest_ms = 0 if self._until_ms is None else min(self._until_ms + ttl_ms, limit_ms)
        matching: tuple[Subject, ...] = (subject, ("origin", origin), ALL)
        for reporter in self._reporting:
            for each in matching:
                if (end_ms := self._missed.get((reporter, each))) is not None:
                    until_ms = min(end_ms + ttl_ms, limit_ms)
                    self._holding[reporter] = max(self._holding.get(reporter, 0), until_ms)
                    longest_ms = max(longest_ms, until_ms)
        return longest_ms

    def execute(self, command: ReportOverload | ReportMissed, state: State) -> Configured:
        end_ms = min(state.clock_ms + REPORT_MS, DEADLINE_MS_MAX)
        if isinstance(command, ReportOverload):
            self._until_ms = end_ms
            command = ReportMissed(command.member, "unknown", (ALL,))
        reporter = Reporter(command.member, command.cause)
        self._reports[command.member] = end_ms
        self._reporting[reporter] = end_ms
        for subject in command.subjects:
            self._missed[reporter, subject] = end_ms
            self._missed.move_to_end((reporter, subject))
        return Configured(state.revision)

    def advance(self, state: State) -> None:
        if self._reports:
            self._reports = {member: end_ms for member, end_ms in self._reports.items() if end_ms > state.clock_ms}
        if state.format_before_entry == ReportOverload.since_format < state.log_format:
            self._clear()  # format 8 snapshots lack these fields, so members may differ until all clear them
        while self._missed:
            oldest_ms = next(iter(self._missed.values()))
            if len(self._missed) <= SUBJECTS_MAX and state.clock_ms < oldest_ms + RETENTION_MS:
                break
            self._missed.popitem(last=False)
            if not self._missed:
                self._clear()

    def needs_clock(self) -> bool:
        return bool(self._reports)

    def digest(self, state: State) -> Mapping[str, object]:
        values: dict[str, object] = {"overload": (self._until_ms, self._reports)}
        if state.log_format >= ReportMissed.since_format:
            values["missed"] = (len(self._missed), self._reporting, self._holding)
        return values

    def freeze(self, state: State) -> Section:
        rows: list[object] = [(self._until_ms, self._reports.copy())]
        if state.log_format >= ReportMissed.since_format:
            rows.append((list(self._reporting.items()), list(self._holding.items()), len(self._missed)))
            rows += self._missed.items()
        return Section(rows)

    def restore(self, reader: SectionReader, state: State) -> None:
        self._until_ms, self._reports = reader.row(tuple[int | None, dict[str, int]])
        if state.log_format >= ReportMissed.since_format:
            reporting, holding, count = reader.row(tuple[list[tuple[Reporter, int]], list[tuple[Reporter, int]], int])
            self._reporting = dict(reporting)
            self._holding = dict(holding)
            self._missed.update(reader.row(tuple[tuple[Reporter, Subject], int]) for _ in range(count))

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        self._reports = {}
        self._until_ms = None
        self._clear()
