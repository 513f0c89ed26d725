"""The transitions of health checks: confirmation by a second member, TTL reports, protection and removal.

=========== ============================================== =====================================================
result      state                                          becomes
=========== ============================================== =====================================================
fail        not ``failing``, no suspect                    the member is ``suspect``. No revision
fail        another member is ``suspect``, or ``alone``    ``failing``, or ``held`` if protection applies
fail        ``failing`` for another reason or code         the same, with that reason. So does ``warning`` by warn
fail        ``held``, and the reason is silence            unchanged
pass, warn  any                                            ``passing``, ``warning``. Another suspect is ``doubted``
remove      ``failing`` for ``remove_after_ms``            the instance is removed, unless removal is suspended
=========== ============================================== =====================================================

*Silence* is a check failure without any response or TTL report, which the registry's own network may have caused. If
more instances fall silent than ``Protection`` (self-preservation) allows, their checks become ``held`` and they stay
listed. Probed and TTL checks share one ``Protection``, which uses the lease protection settings with a longer window. A
TTL check has a timer: for its TTL while it is not failing or held, and for its removal while it is failing.
"""

from __future__ import annotations

from msgspec.structs import replace

from artemis import formats
from artemis.catalog.part import Catalog
from artemis.checks.census import Census, is_silence
from artemis.checks.commands import CheckResult, TtlResult
from artemis.checks.table import Check, CheckTable, Timers
from artemis.leases.overload import Overload
from artemis.leases.protection import Protection
from artemis.leases.table import deadline_after
from artemis.model import DEADLINE_MS_MAX, HIDING_VERDICTS, CheckStatus, Record, Verdict
from artemis.part import State

WINDOW_MS_MIN = 60_000
"""Shortest window of protection. Probes are spread over their interval, so one fault is noticed over many seconds."""

TRANSITIONS_MAX = 1_000
"""Maximum number of expired timers and holds handled per log entry. The next entry handles the rest."""

REMOVAL_RETRY_MS = 60_000
"""Delay of the next attempt when the removal for an expired TTL check is suspended."""

DOUBTED_MAX = 8


class Verdicts:
    """Applies results and time to the checks, and keeps the records in the catalog in step with them."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self.table = CheckTable()
        self.timers = Timers()
        self.census = Census()
        self.protection = Protection(self.census)
        self.next_id = 1
        self.changed_nodes: dict[str, None] = {}
        """Consul nodes with a check transition that ``artemis.consul`` has not processed yet. Empty between log
        entries."""

    def new_id(self) -> int:
        """The id for a new check."""
        self.next_id += 1
        return self.next_id - 1

    def add(self, check: Check, state: State) -> None:
        """Store a new check. The caller must add the check's status to the instance's record."""
        self.table.put(check)
        if check.definition.type == "ttl":
            self.restart_timer(check, state)

    def drop(self, check: Check) -> None:
        """Remove a check. The caller must remove the check's status from the instance's record."""
        check_id = check.status.id
        self.table.remove(check_id)
        if check_id in self.timers.due_ms:
            self.timers.cancel(check_id)
        if check_id in self.census.held.until_ms_by_id:
            self.census.held.discard(check_id, check.key.service_id)

    def restart_timer(self, check: Check, state: State) -> None:
        """Set a TTL check's timer: to its removal time (if any) if failing, to none if held, else to a full TTL."""
        definition = check.definition
        if definition.type != "ttl":
            return
        if check.status.verdict not in ("failing", "held"):
            self.timers.set(check.status.id, deadline_after(state.clock_ms, max(definition.ttl_ms or 0, 0)))
        elif check.verdict == "failing" and definition.remove_after_ms is not None:
            self.timers.set(check.id, min(check.since_ms + definition.remove_after_ms, DEADLINE_MS_MAX))
        else:
            self.timers.cancel(check.id)

    def restart_removal(self, check: Check, state: State) -> None:
        """Restart a failing check's ``remove_after_ms`` countdown, so that a restarted application can recover."""
        if state.log_format < formats.REGISTRATION_DELAYS_REMOVAL:
            return
        if check.verdict == "failing" and check.definition.remove_after_ms is not None:
            check = replace(check, since_ms=state.clock_ms)
            self.table.put(check)
            self.restart_timer(check, state)

    @property
    def removal_suspended(self) -> bool:
        """Whether silent instances are exempt from removal.

        True if more instances are silent than protection allows, and at least one of their checks has been held.
        Applications that rely on checks do not register again, so instances removed during a long network fault would
        stay missing. Instances that died one by one were never held and do not suspend removal; otherwise they could
        accumulate and never be removed.
        """
        census, settings = self.census, self.protection.settings
        return settings.enabled and self.table.outage_count > 0 and census.silent > settings.allowance(census.checked)

    # Results

    def apply_probe(self, check: Check, result: CheckResult, member: str, state: State, *, alone: bool) -> None:
        if result.kind == "remove":
            self._remove_if_due(check, result, state)
        elif _has_other_reason(check, result) and state.log_format >= formats.LATEST_REASONS:
            # The verdict keeps its time.
            status = replace(check.status, reason=result.reason, code=result.code, seen_by=(member,))
            self._transition(check, status, state)
        elif result.kind == "fail":
            self._suspect_or_confirm(check, result, member, state, alone=alone)
        else:
            self._pass(check, result, member, state)

    def apply_ttl(self, check: Check, result: TtlResult, state: State) -> None:
        if not check.reported:
            check = replace(check, reported=True)
            self.table.put(check)
        reason = None if result.verdict == "passing" else "reported"
        if (check.verdict, check.status.reason) == (result.verdict, reason):
            self.restart_timer(check, state)
        else:
            self._transition(check, _status(check, result.verdict, state, reason, note=result.note), state)

    def _pass(self, check: Check, result: CheckResult, member: str, state: State) -> None:
        if check.suspect not in (None, member):
            others = [each for each in check.doubted if each != check.suspect]
            check = replace(check, doubted=(*others, check.suspect)[-DOUBTED_MAX:])
        verdict: Verdict = "warning" if result.kind == "warn" else "passing"
        if verdict != check.verdict:
            reason, code = (result.reason or "status", result.code) if result.kind == "warn" else (None, 0)
            self._transition(check, _status(check, verdict, state, reason, code, (member,)), state)
        elif check.suspect is not None:
            self.table.put(replace(check, suspect=None, step=check.step + 1))

    def _suspect_or_confirm(self, check: Check, result: CheckResult, member: str, state: State, *, alone: bool) -> None:
        if check.verdict == "failing" or (check.verdict == "held" and is_silence(result.reason)):
            return
        if check.suspect is not None and check.suspect != member:
            seen_by: tuple[str, ...] = (check.suspect, member)
        elif alone:
            seen_by = (member,)
        else:
            if check.suspect is None:
                self.table.put(replace(check, suspect=member, step=check.step + 1))
            return
        verdict = self._verdict_of_silence(check, state) if is_silence(result.reason) else "failing"
        status = _status(check, verdict, state, result.reason, result.code, seen_by)
        self._transition(replace(check, doubted=()), status, state)

    def _remove_if_due(self, check: Check, result: CheckResult, state: State) -> None:
        after_ms = check.definition.remove_after_ms
        if check.verdict != "failing" or after_ms is None or state.clock_ms < check.since_ms + after_ms:
            return
        if not (is_silence(result.reason) and self.removal_suspended):
            self._catalog.remove(self._record(check), "check-removed", state)

    # Time

    def may_expire(self, expiry_clock_ms: int) -> bool:
        return self.timers.may_be_due(expiry_clock_ms) or self.census.held.may_be_due(expiry_clock_ms)

    def advance(self, state: State) -> None:
        """End holds, expire TTL checks, and remove the instances whose TTL check has failed for long enough."""
        clock_ms, held = state.clock_ms, self.census.held
        self._follow_settings(state)
        for service_id in self.protection.review(clock_ms):
            held.release(service_id, clock_ms)
        for _ in range(min(TRANSITIONS_MAX, state.limits.evictions_max)):
            if ended := held.due(state.expiry_clock_ms, 1):
                self._on_hold_ended(self.table.by_id[ended[0]], state)
            elif (check_id := self.timers.take(state.expiry_clock_ms)) is not None:
                self._on_timer(self.table.by_id[check_id], state)
            else:
                return
            state.work += 1

    def _on_hold_ended(self, check: Check, state: State) -> None:
        until_ms = self._overload_until_ms(check, check.since_ms, state)
        if until_ms > state.expiry_clock_ms:
            self.census.held.add(check.id, check.key.service_id, until_ms)
        else:
            self._transition(check, replace(check.status, verdict="failing", at_ms=state.at_ms), state)

    def _on_timer(self, check: Check, state: State) -> None:
        if check.verdict == "failing":
            self._on_removal_due(check, state)
            return
        # A check that never got a report does not count towards protection. Otherwise anyone could start protection by
        # registering many instances and never reporting.
        verdict = self._verdict_of_silence(check, state) if check.reported else "failing"
        until_ms = self._overload_until_ms(check, state.expiry_clock_ms, state)
        if verdict == "failing" and until_ms > state.expiry_clock_ms and check.verdict not in HIDING_VERDICTS:
            self._transition(check, _status(check, "held", state, "expired"), state)
            self.census.held.add(check.id, check.key.service_id, until_ms)
        else:
            self._transition(check, _status(check, verdict, state, "expired"), state)

    def _on_removal_due(self, check: Check, state: State) -> None:
        due_ms = check.since_ms + (check.definition.remove_after_ms or 0)
        until_ms = self._overload_until_ms(check, due_ms, state)
        if until_ms > state.expiry_clock_ms:
            self.timers.set(check.id, until_ms)  # the report of its recovery may have been missed
        elif is_silence(check.status.reason) and self.removal_suspended:
            if state.clock_ms < DEADLINE_MS_MAX - REMOVAL_RETRY_MS:
                self.timers.set(check.id, state.clock_ms + REMOVAL_RETRY_MS)
        else:
            self._catalog.remove(self._record(check), "check-removed", state)

    # Protection

    def _overload_until_ms(self, check: Check, deadline_ms: int, state: State) -> int:
        """The time until which a missing TTL report is excused, because an overloaded member may have dropped it."""
        if check.definition.is_probed:
            return 0
        origin = self._record(check).origin if check.node_name is None else None
        ttl_ms = check.definition.ttl_ms or 0
        return state.part(Overload).hold(("check", check.id), origin, deadline_ms, ttl_ms, self.protection.settings)

    def _verdict_of_silence(self, check: Check, state: State) -> Verdict:
        """The verdict for a silent check: ``held`` if protection applies, else ``failing``.

        Protection never applies to an instance that a check already hides.
        """
        is_hidden = self._record(check).failing if check.node_name is None else check.verdict in HIDING_VERDICTS
        if is_hidden:
            return "failing"
        self._follow_settings(state)
        lost = {check.key.service_id: 1}
        self.protection.protect_if_needed(lost, state.clock_ms)
        if self.protection.protects(check.key.service_id):
            return "held"
        self.protection.on_expired(lost, state.clock_ms)
        return "failing"

    def _follow_settings(self, state: State) -> None:
        settings = self._catalog.leases.protection.settings
        settings = replace(settings, window_ms=max(settings.window_ms, WINDOW_MS_MIN))
        if settings == self.protection.settings:
            return
        self.protection.configure(settings)
        if not settings.enabled:
            for service_id in self.census.held.services:
                self.census.held.release(service_id, state.clock_ms)

    # Records

    def _transition(self, check: Check, status: CheckStatus, state: State) -> None:
        """Give a check a new status, and publish it at one revision."""
        former = check
        check = replace(
            check,
            status=status,
            since_ms=check.since_ms if status.verdict == check.verdict else state.clock_ms,
            step=check.step + 1,
            suspect=None,
            in_outage=status.verdict == "held" or (check.in_outage and is_silence(status.reason)),
        )
        self.table.put(check)
        self.restart_timer(check, state)
        self.census.held.discard(check.id, check.key.service_id)
        if status.verdict == "held":
            until_ms = min(state.expiry_clock_ms + self.protection.settings.hold_ms, DEADLINE_MS_MAX)
            self.census.held.add(check.id, check.key.service_id, until_ms)
        if check.node_name is not None:
            self.census.count_node_check(former, -1)
            self.census.count_node_check(check, 1)
            self.changed_nodes[check.node_name] = None
            return
        record = self._record(check)
        statuses = tuple([each.status for each in self.checks_of(record)])
        self.census.remove(record)
        self.census.add(self._catalog.set_verdicts(record, statuses, state))

    def checks_of(self, record: Record | None) -> list[Check]:
        """The checks of a stored record, in the order of their definitions. A copy from another region has none."""
        if record is None or record.health is None or record.source != "own":
            return []
        return [self.table.by_id[status.id] for status in record.health.checks]

    def _record(self, check: Check) -> Record:
        record = self._catalog.index.find(check.key)
        if record is None:
            raise RuntimeError(f"check {check.id} has outlived its instance")
        return record


def _has_other_reason(check: Check, result: CheckResult) -> bool:
    """Whether a result only says that the check has its verdict for another reason now."""
    if (check.verdict, result.kind) not in (("failing", "fail"), ("warning", "warn")) or check.suspect is not None:
        return False
    return result.reason is not None and (result.reason, result.code) != (check.status.reason, check.status.code)


def _status(
    check: Check,
    verdict: Verdict,
    state: State,
    reason: str | None = None,
    code: int = 0,
    seen_by: tuple[str, ...] = (),
    note: str = "",
) -> CheckStatus:
    return replace(
        check.status, verdict=verdict, at_ms=state.at_ms, reason=reason, code=code, seen_by=seen_by, note=note
    )
