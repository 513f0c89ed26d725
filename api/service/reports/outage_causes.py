"""What ``artemis why`` learns from the history: since when nothing serves a service, and what preceded an expiry.

These findings state recorded facts. They never choose a cause because it was near in time.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import astuple

from artemis.api.common.text import change_text, shown
from artemis.api.service.event_filters import EventFilter, actor_suffix
from artemis.api.service.history.matching import HistoryQuery
from artemis.api.service.history.model import (
    LOG_ROW,
    REVISION,
    DeletedToken,
    Flag,
    InstanceEvent,
    OperatorEvent,
    Row,
    RuleEvent,
)
from artemis.api.service.history.search import HistorySearch
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.reports.diagnosis import FINDINGS_MAX, Finding, count_finding, format_time, removal_finding
from artemis.model import InstanceKey, canonical

_CAUSES = {
    "expired": "expired",
    "unregistered": "was unregistered",
    "removed": "was removed",
    "check-removed": "was removed by a failing check",
    "check-failed": "failed a check",
    "pulled-out": "was taken out of traffic",
    "replaced": "was registered with another address",
    "changed": "was registered again",
    "failback": "left with the end of a failover",
    "unlinked": "left with the link to its region",
}


class OutageReport:
    """Adds to a ``Diagnosis``. The caller must be allowed to read the services of its findings."""

    def __init__(self, node: ReplicatedRegistry, history: HistorySearch) -> None:
        self._node = node
        self._history = history

    async def complete(
        self, findings: list[Finding], service: str | None, instance: str | None, *, may_list_tokens: bool
    ) -> list[Finding]:
        """Add what only the history knows to the findings about a service, an instance or a machine."""
        findings = await self._with_deleted_tokens(findings, may_list_tokens=may_list_tokens)
        if service is None:
            return findings
        # The state retains a limited number of removals, and then takes the name for one that it has never seen.
        if findings[0].code in ("never-seen", "other-spelling"):
            removals = await self._recorded_removals(service, instance, may_list_tokens=may_list_tokens)
            if removals:
                findings[:1] = removals if instance else [count_finding(service, 0, 0), *removals]
        if findings[0].code == "service" and (outage := await self._outage(service)):
            findings.insert(1, outage)
        return findings

    async def _recorded_removals(self, service: str, instance: str | None, *, may_list_tokens: bool) -> list[Finding]:
        """A finding for each instance whose latest event is its removal, the most recent first."""
        findings: list[Finding] = []
        seen: set[InstanceKey] = set()
        for row in await self._latest_rows(canonical(service), canonical(instance)):
            event = row.event
            if not isinstance(event, InstanceEvent) or event.event == "crashed" or (key := _key_of(event)) in seen:
                continue
            seen.add(key)
            if event.event in ("expired", "unregistered", "check-removed"):
                finding = removal_finding(key, event.event, row.at, event.address, event.actor, detail=event.detail)
                findings.append(_with_deletion(finding, event.deleted_token, may_list_tokens=may_list_tokens))
        return findings

    async def _latest_rows(self, service_id: str, instance_id: str) -> list[Row]:
        """The latest events of a service or an instance in the order of the log, because a clock may have erred."""
        limit = 10 * FINDINGS_MAX
        # The page has what only the replicated state retains, too.
        rows = list((await self._history.page(HistoryQuery(service_id, instance_id, 0, limit))).rows)
        if (found := (await self._history.stored.latest(service_id, instance_id, limit)).found) is not None:
            rows += [row for row in found.rows if instance_id in ("", _instance_id_of(row))]
        # Only removals before log format 9 have no revision. They stay in the order of their times.
        return sorted(rows, key=lambda row: row.number if row.source == REVISION else 0, reverse=True)

    async def _outage(self, service: str) -> Finding | None:
        """Since when a service has had no serving instance, and what began that. None if one serves."""
        service_id = canonical(service)
        if self._node.registry.serving_count(service_id):
            return None
        stored = await self._history.stored.outage_start(service_id)
        if stored.problem or stored.found is None:
            return Finding("outage", f"This member cannot tell when the last one served, because {stored.problem}.")
        extent = stored.found.extent
        for row in stored.found.rows:
            if isinstance(row.event, InstanceEvent) and not any(gap.ends_after(row) for gap in extent.gaps):
                cause = await self._cause(service_id, row.event)
                text = f"None has served since {format_time(row.at)}, when {cause}"
                return Finding("outage", text + await self._later_crash(service_id, row.at))
        if not extent.detailed_since_ms:
            return Finding("outage", "None has ever served.")
        return Finding(
            "outage",
            f"None has served since {format_time(extent.detailed_since_ms)} or earlier. This member's history"
            " is incomplete before then; another member may know more." + await self._later_crash(service_id, 0),
        )

    async def _later_crash(self, service_id: str, since_ms: int) -> str:
        """A further sentence if the service pages for a crash after its outage began, or else nothing."""
        found = self._node.registry.interruptions.find(service_id)
        if found is None or found.because != "crashed" or found.at_ms <= since_ms:
            return ""
        how = "crashed"
        stored = (await self._history.stored.latest(service_id, found.key.instance_id, FINDINGS_MAX)).found
        rows = stored.rows if stored else []
        for row in rows:
            if row.at == found.at_ms and isinstance(row.event, InstanceEvent) and row.event.detail:
                how = row.event.detail
        return f" At {format_time(found.at_ms)}, {shown(found.key.instance_id)} {how}."

    async def _cause(self, service_id: str, event: InstanceEvent) -> str:
        text = f"the last one, {shown(event.instance_id)}, {_CAUSES.get(event.event, 'changed')}"
        if (action := await self._action(service_id, event)) is not None:
            who = (action.by or "somebody") + actor_suffix(action.actor)
            text = f"the last one, {shown(event.instance_id)}, was pulled out by {who}"
            return f"{text}: {action.reason}" if action.reason else f"{text}."
        if event.event != "check-failed" and (event.address or event.actor):
            text += f" by {event.address or 'a client'}{actor_suffix(event.actor)}"
        changes = [change_text(*astuple(change)) for change in event.changes if change.field != "health"]
        details = ", ".join(changes) or event.detail
        return f"{text}: {details}." if details else f"{text}."

    async def _action(self, service_id: str, event: InstanceEvent) -> OperatorEvent | RuleEvent | None:
        if event.action is None:
            return None
        at_ms, number = event.action
        just_it = EventFilter(before=(at_ms, LOG_ROW, number + 1))
        found = await self._history.page(HistoryQuery(service_id, "", at_ms, 1, True, just_it, has_instances=False))
        for row in found.rows:
            if row.number == number and isinstance(row.event, OperatorEvent | RuleEvent):
                return row.event
        return None

    async def _with_deleted_tokens(self, findings: Sequence[Finding], *, may_list_tokens: bool) -> list[Finding]:
        """Add to each finding about an expiry that the instance's token had been deleted, if it had."""
        tombstones = self._node.registry.tombstones.by_key
        expired_at = {
            each.key: tombstones[each.key].at_ms
            for each in findings[:FINDINGS_MAX]
            if each.code == "expired" and each.key is not None and each.key in tombstones
        }
        if not expired_at:
            return list(findings)
        service_ids = {key.service_id for key in expired_at}
        query = HistoryQuery(
            service_id=service_ids.pop() if len(service_ids) == 1 else "",
            instance_id="",
            since_ms=min(expired_at.values()),
            limit=10 * FINDINGS_MAX,
            filter=EventFilter(until_ms=max(expired_at.values())),
            required_flag=Flag.AFTER_TOKEN_DELETION,
        )
        if len(expired_at) == 1:
            query = query._replace(instance_id=next(iter(expired_at)).instance_id)
        deletions: dict[InstanceKey | None, DeletedToken] = {}
        for row in (await self._history.page(query)).rows:
            if isinstance(event := row.event, InstanceEvent) and event.deleted_token is not None:
                key = _key_of(event)
                if expired_at.get(key) == row.at:
                    deletions[key] = event.deleted_token
        return [
            _with_deletion(each, deletions.get(each.key), may_list_tokens=may_list_tokens)
            if each.code == "expired"
            else each
            for each in findings
        ]


def _instance_id_of(row: Row) -> str:
    return canonical(row.event.instance_id) if isinstance(row.event, InstanceEvent) else ""


def _key_of(event: InstanceEvent) -> InstanceKey:
    return InstanceKey(*map(canonical, (event.region_id, event.service_id, event.instance_id)))


def _with_deletion(finding: Finding, deletion: DeletedToken | None, *, may_list_tokens: bool) -> Finding:
    """Add to a finding about an expiry that the instance's token had been deleted, if it had."""
    if deletion is None:
        return finding
    text = f"It had registered with the token {shown(deletion.name)}, which was deleted at "
    text += format_time(deletion.at_ms)
    if may_list_tokens and deletion.actor is not None:
        text += f" by {deletion.actor.subject or deletion.actor.token}"
    return finding._replace(text=f"{finding.text} {text}.")
