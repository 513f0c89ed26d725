"""Operations on the health checks of registered instances: report to TTL checks, and probe the others."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from artemis.api.common.checks.targets import CheckTarget, describe_target, resolve_target
from artemis.api.common.errors import NotFound, PermissionDenied
from artemis.api.common.text import shown
from artemis.api.service.checks.ranking import active_probers
from artemis.api.service.checks.results import ProbeResult
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.pacing import max_delay_s
from artemis.api.service.registration.batching import Batcher
from artemis.api.service.registration.missed import MissedRenewals
from artemis.api.service.registration.service import not_registered
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.validation import WriteValidator
from artemis.api.service.writes.commit import commit
from artemis.checks.commands import ReportTtl, TtlResult, TtlVerdict
from artemis.checks.table import Check
from artemis.errors import InvalidInput
from artemis.leases.evidence import Renewal
from artemis.model import Instance, InstanceKey, Record
from artemis.outcomes import Reported

NOTE_BYTES_MAX = 256
TTL_BATCH_MAX = 250
"""Reports in one command. Each names its instance and may have a note."""
SHARED_KEY_CHARACTERS_MAX = 512
"""A report for an instance with longer ids has a command of its own. A full batch of shorter ones fits into a log
entry, even if each character takes four bytes."""

Probe = Callable[[CheckTarget], Awaitable[ProbeResult]]


class CheckView(NamedTuple):
    """A check as operators see it. Show ``target``, never the URL or the headers of the definition."""

    instance: Instance
    check: Check
    target: str
    probers: list[str]


class CheckService:
    """The operations on checks. Writes raise ``ArtemisError`` if they fail, and return the revision."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        validator: WriteValidator,
        missed: MissedRenewals,
        now_ms: Callable[[], int],
    ) -> None:
        self._node = node
        self._validator = validator
        self._missed = missed
        self._reports = Batcher[TtlResult, Reported](
            node, now_ms, lambda results, _: ReportTtl(results), Reported, TTL_BATCH_MAX
        )

    # TTL checks

    async def report(
        self, call: CallContext, key: InstanceKey, name: str | None, verdict: TtlVerdict, note: str = ""
    ) -> int:
        """Report to the TTL check with this name, or to all TTL checks of the instance. Raises ``NotFound``.

        Like heartbeats, reports are batched into shared commands and have no request id.
        """
        if denial := self._validator.denial(call.principal, key.service_id, None):
            raise PermissionDenied(denial)
        if len(note.encode(errors="replace")) > NOTE_BYTES_MAX:
            raise InvalidInput("note", f"must not exceed {NOTE_BYTES_MAX} bytes")
        # Record a report that cannot be committed as a missed renewal, unless it is "failing": that would not have kept
        # the instance listed anyway.
        renewals = [] if verdict == "failing" else [Renewal(key, lease=False, checks=True, check_name=name)]
        with self._missed.recording(call, lambda: renewals):
            return await self._commit_report(call, key, name, TtlResult(key, name, verdict, note))

    async def _commit_report(self, call: CallContext, key: InstanceKey, name: str | None, result: TtlResult) -> int:
        if (record := self._node.registry.find(key)) is None or not _has_ttl_check(record, name):
            # Confirm that the check exists before batching: an unknown name could be oversized and fail the batch.
            await read_barrier(self._node, call.deadline)
            if (record := self._node.registry.find(key)) is None or not _has_ttl_check(record, name):
                raise self._no_ttl_check(key, name)
        if len(key.region_id) + len(key.service_id) + len(key.instance_id) > SHARED_KEY_CHARACTERS_MAX:
            outcome = await commit(self._node, call, ReportTtl((result,)), Reported)
            position = 0
        else:
            left = call.deadline.remaining(self._node)
            max_delay = max_delay_s(call.idle_s, left.timeout_ms, self._unchanged_for_ms(record, result))
            outcome, position = await self._reports.commit([result], left, max_delay)
        if position in outcome.skipped:
            raise self._no_ttl_check(key, name)
        return outcome.revision

    def _unchanged_for_ms(self, record: Record, result: TtlResult) -> int:
        """Milliseconds until the first of the reported TTL checks is due; 0 if the report changes a verdict."""
        registry = self._node.registry
        assert record.health is not None  # the caller has found a TTL check
        due_ms = [
            registry.checks.timers.due_ms.get(status.id, 0) if status.verdict == result.verdict else 0
            for status in record.health.checks
            if status.type == "ttl" and result.name in (None, status.name)
        ]
        return max(0, min(due_ms) - registry.clock_ms)

    def _no_ttl_check(self, key: InstanceKey, name: str | None) -> NotFound:
        if self._node.registry.find(key) is None:
            return not_registered(key.service_id, key.instance_id)
        named = "" if name is None else f" {shown(name)}"
        return NotFound(f"{key.service_id}/{key.instance_id}: has no TTL check{named}")

    # Probing. The caller has waited for the consistency that it needs.

    async def run(self, records: Sequence[Record], probe: Probe) -> list[tuple[CheckView, ProbeResult]]:
        """Probe the checks of stored records once from this node. Changes nothing. TTL checks are left out."""
        registry = self._node.registry
        probers = registry.checks.probers(registry.clock_ms)
        views = [
            view_of(check, record.instance, probers)
            for record in records
            for check in registry.checks.checks_of(record)
            if check.definition.is_probed
        ]
        targets = [resolve_target(view.check.definition, view.instance) for view in views]
        return list(zip(views, await asyncio.gather(*map(probe, targets)), strict=True))


def truncated_note(text: str) -> str:
    """The longest start of ``text`` that is a valid note, for protocols whose clients send any length."""
    return text.encode(errors="replace")[:NOTE_BYTES_MAX].decode(errors="ignore")


def _has_ttl_check(record: Record, name: str | None) -> bool:
    statuses = () if record.health is None else record.health.checks
    return any(status.type == "ttl" and name in (None, status.name) for status in statuses)


def view_of(check: Check, instance: Instance, probers: Sequence[str]) -> CheckView:
    """A check as operators see it. ``probers``: the members that probe now."""
    return CheckView(instance, check, describe_target(check.definition, instance), active_probers(check, probers))
