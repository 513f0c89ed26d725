"""Keeps instances listed while a member is too slow to serve their heartbeats.

An overloaded member cannot tell whose heartbeats it has missed: they may wait in a socket, or behind a TLS handshake
that never began. So it only reports that it is overloaded, and the registry assumes the worst: that *every* instance
sent a heartbeat at the last moment of the overload. Leases and TTL checks are held until that heartbeat would have
expired. Unlike protection against mass eviction (``protection.py``) this has no threshold, but it follows the same
settings ``protection`` and ``protection_hold_ms``. Sessions are never held.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar

from artemis.leases.protection import ProtectionSettings
from artemis.model import DEADLINE_MS_MAX
from artemis.outcomes import Configured
from artemis.part import Command, Part, Section, SectionReader, State

REPORT_MS = 3_000
"""The lease time for which a report counts. A member repeats it every second, and may be late with that too."""


class ReportOverload(Command, frozen=True, tag=150):
    """Record that a member has just missed heartbeats because it was slow."""

    since_format: ClassVar[int] = 8
    is_renewal: ClassVar[bool] = True

    member: str


class Overload(Part):
    """The part that remembers until when members were overloaded."""

    name = "overload"
    since_format = ReportOverload.since_format
    commands = (ReportOverload,)

    def __init__(self, state: State) -> None:
        self._reports: dict[str, int] = {}
        """The members that are overloaded now, each with the lease time at which its report ends."""
        self._until_ms: int | None = None
        """The end of the latest report, which may be long past."""

    @property
    def members(self) -> list[str]:
        """The members that are overloaded now."""
        return sorted(self._reports)

    def hold_until_ms(self, deadline_ms: int, ttl_ms: int, settings: ProtectionSettings) -> int:
        """The lease time until which a lease or TTL check must be kept. It is in the past if no overload applies."""
        if self._until_ms is None or not settings.enabled:
            return 0
        return min(self._until_ms + ttl_ms, deadline_ms + settings.hold_ms, DEADLINE_MS_MAX)

    def execute(self, command: ReportOverload, state: State) -> Configured:
        self._until_ms = min(state.clock_ms + REPORT_MS, DEADLINE_MS_MAX)
        self._reports[command.member] = self._until_ms
        return Configured(state.revision)

    def advance(self, state: State) -> None:
        if self._reports:
            self._reports = {member: end_ms for member, end_ms in self._reports.items() if end_ms > state.clock_ms}

    def needs_clock(self) -> bool:
        return bool(self._reports)

    def digest(self, state: State) -> Mapping[str, object]:
        return {"overload": (self._until_ms, self._reports)}

    def freeze(self, state: State) -> Section:
        return Section([(self._until_ms, self._reports.copy())])

    def restore(self, reader: SectionReader, state: State) -> None:
        self._until_ms, self._reports = reader.row(tuple[int | None, dict[str, int]])

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        self._reports = {}
        self._until_ms = None
