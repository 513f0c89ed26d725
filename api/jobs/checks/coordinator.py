"""Decides which checks one member probes, and which of its results it reports. Does no IO and reads no clock.

A check fails in two stages. The first member that reports a failure is recorded in ``Check.suspect``. A second member
then probes too, and confirms or overrules that *suspicion*.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import count
from typing import NamedTuple

from artemis.api.common.checks.targets import CheckTarget
from artemis.api.jobs.checks.messages import Assign, Observation, Release
from artemis.api.service.checks.ranking import active_probers, is_healthy
from artemis.api.service.checks.results import ProbeResult
from artemis.checks.commands import RESULTS_MAX, CheckResult, ResultKind
from artemis.checks.definitions import SILENCE_REASONS
from artemis.checks.table import Check

REASON_PROBES_MIN, REASON_PROBES_MAX = 3, 96
"""How many probes in a row must contradict the stored reason of a verdict before the new one is reported. The number
doubles with each new reason, so that a server that answers at random causes few log entries."""


class ClusterFacts(NamedTuple):
    """The cluster state that, together with a check, determines whether reporting a result would change anything."""

    clock_ms: int
    alone: bool
    """This member is the only voter."""
    removal_suspended: bool
    updates_reasons: bool
    """The log format lets a result change the reason of a verdict."""


@dataclass(slots=True)
class Progress:
    """A check that this member probes, with its recent results."""

    check: Check
    token: int
    target: CheckTarget
    latest: ProbeResult | None = None
    streak: int = 0
    """Consecutive results that agree with ``latest`` on whether the probe failed."""
    is_fresh: bool = False
    """Whether ``latest`` arrived after the check's last change of state, such as the start of a suspicion."""
    is_first: bool = True
    """Whether this member ranks first. Only that one reports new reasons, because the two may see different ones."""
    contradictions: int = 0
    """Consecutive results whose reason is not the stored one, or that repeat the same other code."""
    contradictions_required: int = REASON_PROBES_MIN


class Coordinator:
    """Tracks the checks that one member probes.

    Streaks of results are not replicated, so they restart when a check moves to another member.
    """

    def __init__(self, node_id: str, resolve: Callable[[Check], CheckTarget | None]) -> None:
        self._node_id = node_id
        self._resolve = resolve
        self._tokens = count()
        self._to_consider: dict[int, None] = {}
        """Ids of the checks that may have something to report, oldest first."""
        self.assigned: dict[int, Progress] = {}
        """The checks that this member probes, by id. Callers must not modify the dictionary."""

    def review(self, check_id: int, check: Check | None, probers: Sequence[str]) -> Assign | Release | None:
        """Take note of a check's state, or of its removal. Returns the instruction for the probing process, if any."""
        progress = self.assigned.get(check_id)
        active = [] if check is None else active_probers(check, probers)
        if check is None or self._node_id not in active:
            self._to_consider.pop(check_id, None)
            return None if self.assigned.pop(check_id, None) is None else Release(check_id)
        if progress is None:
            target = self._resolve(check)
            if target is None:
                return None
            progress = Progress(check, next(self._tokens), target, is_first=active[0] == self._node_id)
            self.assigned[check_id] = progress
            return _assign(progress, immediately=check.verdict == "starting" or self._must_confirm(check))
        former, progress.check, progress.is_first = progress.check, check, active[0] == self._node_id
        if former.step == check.step:
            return None
        progress.contradictions = 0
        if former.verdict != check.verdict:
            progress.contradictions_required = REASON_PROBES_MIN
        elif former.status != check.status:
            progress.contradictions_required = min(2 * progress.contradictions_required, REASON_PROBES_MAX)
        if is_healthy(former) != is_healthy(check):
            # Discard earlier results: after another member saw a recovery, old failures would raise a new suspicion.
            progress.latest, progress.streak = None, 0
        progress.is_fresh = False
        self._to_consider[check_id] = None
        return _assign(progress, immediately=self._must_confirm(check))

    def release_all(self) -> list[Release]:
        """Give up all checks and forget their results."""
        released = [Release(check_id) for check_id in self.assigned]
        self.assigned.clear()
        self._to_consider.clear()
        return released

    def observe(self, observation: Observation) -> None:
        """Count a finished probe. A probe without a result neither extends nor ends a streak."""
        progress, result = self.assigned.get(observation.check_id), observation.result
        if progress is None or progress.token != observation.token or result is None:
            return
        agrees = progress.latest is not None and (progress.latest.outcome == "fail") == (result.outcome == "fail")
        progress.contradictions = _contradictions_after(progress, result)
        progress.latest, progress.streak, progress.is_fresh = result, progress.streak + 1 if agrees else 1, True
        self._to_consider[observation.check_id] = None

    def take_results(self, facts: ClusterFacts) -> list[CheckResult]:
        """Return the results for the next report: only those that would change the state, up to ``RESULTS_MAX``."""
        results: list[CheckResult] = []
        for check_id in list(self._to_consider):
            del self._to_consider[check_id]
            progress = self.assigned[check_id]
            latest = progress.latest
            if latest is not None and (
                kind := self._kind_to_report(progress, latest, facts) or _new_reason(progress, latest, facts)
            ):
                results.append(CheckResult(check_id, progress.check.step, kind, latest.reason, latest.code))
                if len(results) == RESULTS_MAX:
                    break
        return results

    def retry(self, results: Iterable[CheckResult]) -> None:
        """Consider these checks again, because their report may not have been applied."""
        self._to_consider.update({result.id: None for result in results if result.id in self.assigned})

    def _must_confirm(self, check: Check) -> bool:
        return check.suspect not in (None, self._node_id)

    def _kind_to_report(self, progress: Progress, latest: ProbeResult, facts: ClusterFacts) -> ResultKind | None:
        check = progress.check
        if latest.outcome != "fail":
            return latest.outcome if _reports_pass(progress, latest) else None
        is_silence = latest.reason in SILENCE_REASONS
        if check.verdict == "failing":
            after_ms = check.definition.remove_after_ms
            is_due = after_ms is not None and facts.clock_ms >= check.since_ms + after_ms
            return "remove" if is_due and not (is_silence and facts.removal_suspended) else None
        if check.verdict == "held" and is_silence:
            return None
        if self._must_confirm(check):
            return "fail" if progress.is_fresh else None
        if check.suspect is not None and not facts.alone:
            return None
        if progress.streak >= check.definition.failures:
            return "fail"
        warns_at = check.definition.warning_failures
        return "warn" if check.verdict == "passing" and warns_at is not None and progress.streak >= warns_at else None


def _contradictions_after(progress: Progress, result: ProbeResult) -> int:
    """Count a result towards a new reason. A status code that differs at every probe never gets that far."""
    stored = progress.check.status
    if result.outcome == "pass" or (result.reason, result.code) == (stored.reason, stored.code):
        return 0
    return progress.contradictions + 1 if result.reason != stored.reason or result == progress.latest else 1


def _new_reason(progress: Progress, latest: ProbeResult, facts: ClusterFacts) -> ResultKind | None:
    """The kind of result that replaces the reason of the check's verdict, if that is due."""
    if progress.contradictions < progress.contradictions_required or progress.check.suspect is not None:
        return None
    if not (facts.updates_reasons and progress.is_first):
        return None
    if progress.check.verdict == "warning":
        return "warn"
    return "fail" if progress.check.verdict == "failing" and latest.outcome == "fail" else None


def _reports_pass(progress: Progress, latest: ProbeResult) -> bool:
    check = progress.check
    if is_healthy(check) and check.suspect is not None:
        return progress.is_fresh
    verdict = "warning" if latest.outcome == "warn" else "passing"
    return verdict != check.verdict and progress.streak >= check.definition.passes


def _assign(progress: Progress, *, immediately: bool) -> Assign:
    check = progress.check
    return Assign(
        check.id, progress.token, progress.target, check.definition.interval_ms, is_healthy(check), immediately
    )
