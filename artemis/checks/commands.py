"""Commands that register instances with checks, change their checks, and report results.

A *foreign registration* is a registration in the format of the protocol that received it, such as Consul or Eureka.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from artemis.catalog.commands import Condition, Registration
from artemis.checks.definitions import CheckDefinition, ProbeReason
from artemis.model import ForeignRegistration, InstanceKey
from artemis.part import Command

RESULTS_MAX = 1_000
"""Maximum number of results in one ``Report`` or ``ReportTtl``. The proposer enforces it."""

ResultKind = Literal["pass", "warn", "fail", "remove"]
TtlVerdict = Literal["passing", "warning", "failing"]


class CheckedRegistration(Registration, frozen=True):
    """An instance to register, with what a plain ``Registration`` cannot carry. ``ttl_ms`` 0 makes it permanent."""

    checks: tuple[CheckDefinition, ...] = ()
    foreign: ForeignRegistration | None = None
    keep_listed: bool = True
    """If the instance is listed at the same address, its new checks begin as ``passing`` whatever their ``initial``."""


class RegisterChecked(Command, frozen=True, tag=17):
    """Register instances as ``Register`` does. A check keeps its id and verdict while its definition and address stay.

    A plain ``Register`` drops the checks and the foreign registration of the instance that it replaces.
    """

    since_format = 6
    items: tuple[CheckedRegistration, ...]
    conditions: tuple[Condition, ...] = ()

    def work(self) -> int:
        return sum(1 + len(item.checks) for item in self.items)


class CheckResult(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The result of one member's probes of a check. Ignored if the check's change counter no longer equals ``step``."""

    id: int
    step: int
    kind: ResultKind
    """``remove``: a probe failed, and the check has been failing for ``remove_after_ms``."""
    reason: ProbeReason | None = None
    code: int = 0


class Report(Command, frozen=True, tag=18):
    """Results of one member's probes. Even an empty report marks the member as an active prober for a while."""

    since_format = 6
    is_renewal = True
    member: str
    results: tuple[CheckResult, ...] = ()
    alone: bool = False
    """Whether the member is the only voter, so that the failures it reports need no confirmation by a second member."""


class SetChecks(Command, frozen=True, tag=19):
    """Replace the checks and the foreign registration of an instance, which keeps its lease and epoch.

    The outcome is ``Registered``, with a conflict unless the record still has ``revision``. An edit gives the record a
    new revision, so concurrent edits cannot undo each other. A change of a check's verdict does not change the record's
    revision.
    """

    since_format = 6
    key: InstanceKey
    revision: int
    checks: tuple[CheckDefinition, ...]
    foreign: ForeignRegistration | None
    keep_listed: bool = True
    """As in ``CheckedRegistration``."""


class TtlResult(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """An instance's report for its TTL check with this name. Without a name, it is for all its TTL checks."""

    key: InstanceKey
    name: str | None
    verdict: TtlVerdict
    note: str = ""


class ReportTtl(Command, frozen=True, tag=20):
    """Set the verdicts of TTL checks and restart their TTL."""

    since_format = 6
    is_renewal = True
    results: tuple[TtlResult, ...]

    def work(self) -> int:
        return len(self.results)
