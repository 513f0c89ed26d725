"""The routes of health checks: ``GET …/api/checks``, ``POST …/api/checks/report`` and ``…/run``."""

from __future__ import annotations

from typing import Annotated, get_args

import msgspec
from msgspec import Meta
from msgspec.structs import asdict

from artemis.api.common.checks.targets import CheckTarget
from artemis.api.common.errors import NotFound
from artemis.api.common.text import shown
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_number, read_parameters
from artemis.api.http.responses import ApiResponse, Refusal
from artemis.api.protocols.admin import schemas
from artemis.api.protocols.admin.common import encode_cursor, read_cursor, report, wait_for_read, write_context
from artemis.api.protocols.admin.traffic import Name
from artemis.api.protocols.common.bodies import Fields, parse_body, to_fields
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.protocols.dialects.schemas import in_camel
from artemis.api.service.checks.results import ProbeResult
from artemis.api.service.checks.service import NOTE_BYTES_MAX, CheckView
from artemis.api.service.checks.text import reason_text, status_code, status_text
from artemis.api.service.reports.checks import ROWS_MAX, CheckQuery
from artemis.checks.commands import TtlVerdict
from artemis.errors import Unavailable
from artemis.model import CheckStatus, Verdict, canonical, identity

PROBE_S = 120.0
"""Timeout of a probe that is delegated to the consensus process. It exceeds the timeout of any check."""
_VERDICTS: tuple[Verdict, ...] = get_args(Verdict)


class TtlReport(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """An instance's report for one of its TTL checks."""

    region_id: str
    service_id: Name
    instance_id: Name
    name: Annotated[str | None, Meta(description="The check. If absent, all TTL checks of the instance.")] = None
    verdict: TtlVerdict = "passing"
    note: Annotated[str, Meta(description=f"At most {NOTE_BYTES_MAX} bytes. Stored only with a new verdict.")] = ""


class RunChecks(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The instance to probe, in any region."""

    service_id: Name
    instance_id: Name


_CAMEL_REPORT, _CAMEL_RUN = in_camel(TtlReport), in_camel(RunChecks)


class CheckRoutes:
    """The handlers of checks. They raise ``HTTPException`` for malformed requests."""

    def __init__(self, deps: Dependencies, deployment: Deployment) -> None:
        self._deps = deps
        self._deployment = deployment
        self._checks = deps.layer.checks
        self._probe_from_node = deps.processes.in_consensus("probe", self._probe, PROBE_S)

    async def _probe(self, target: CheckTarget) -> ProbeResult:
        if self._deployment.probe is None:
            raise Unavailable("this node does not probe", definite=True)
        return await self._deployment.probe(target)

    async def checks(self, request: DialectRequest) -> ApiResponse:
        """List checks with their verdicts and the members that probe them."""
        names = ("service", "instance", "verdict", "text", "sort", "after", "limit")
        given = read_parameters(request.query, (*names, *READ_PARAMETERS))
        if "instance" in given and not given.get("service"):
            raise bad_request("service: is required with instance")
        verdict = given.get("verdict") or None
        if verdict not in (None, *_VERDICTS):
            raise bad_request(f"verdict: must be one of {', '.join(_VERDICTS)}, not {shown(verdict)}")
        limit = read_number(given, "limit", ROWS_MAX, range(1, ROWS_MAX + 1))
        sort = given.get("sort", "")
        if sort not in ("", "verdict"):
            raise bad_request(f"sort: must be verdict, not {shown(sort)}")
        wanted = CheckQuery(
            service_id=canonical(given.get("service")),
            instance_id=canonical(given.get("instance")),
            verdict=verdict,
            limit=limit,
            text=canonical(given.get("text")),
            worst_first=bool(sort),
            after=read_cursor(given),
            scope=self._deps.layer.discovery.read_scope(request.principal, given.get("service")),
        )

        read = await wait_for_read(self._deps, request)
        views, counts, following = await self._deps.layer.reports.checks(wanted)
        fields: Fields = {
            "checks": [to_fields(_listed(view)) for view in views],
            "counts": counts,
            "next": encode_cursor(following),
            "truncated": following is not None,
        }
        return report(request, read, fields)

    async def report(self, request: DialectRequest) -> ApiResponse:
        """Set the verdict of a TTL check and restart its TTL."""
        body = await parse_body(request, self._deps.settings, TtlReport, _CAMEL_REPORT)
        refusal = "If-Match, If-None-Match: must not be sent; a report has no conditions"
        call = write_context(self._deps, request, if_conditional=refusal)
        key = identity(body.region_id, body.service_id, body.instance_id)
        try:
            await self._checks.report(call, key, body.name, body.verdict, body.note)
        except NotFound as exc:
            raise Refusal("data-not-found", exc.message) from exc
        return respond(self._deps.node, request, {}, "linearizable")

    async def run(self, request: DialectRequest) -> ApiResponse:
        """Probe the checks of one instance from this node. No verdict changes."""
        deps = self._deps
        body = await parse_body(request, deps.settings, RunChecks, _CAMEL_RUN)
        request.audit_fields = lambda: asdict(body)
        deps.layer.authorizer.require_service(request.principal, body.service_id)
        # Read stale by default, so that an operator can also probe from a member that has lost its quorum.
        read = await deps.layer.consistency.wait(deps.options.read(request, default="stale"))
        view, instance_id = deps.layer.catalog.whole_service(body.service_id), canonical(body.instance_id)
        records = [] if view is None else [each for each in view.all_records if each.instance_id == instance_id]
        if not records:
            raise Refusal("data-not-found", f"{shown(body.service_id)} has no instance {shown(body.instance_id)}")
        results = await self._checks.run(records, self._probe_from_node)
        fields = {"nodeId": read.status.node_id, "results": [to_fields(_probed(*each)) for each in results]}
        return respond(deps.node, request, fields, read.level)


def check_state(status: CheckStatus) -> schemas.CheckState:
    """The public fields of a check's status."""
    return schemas.CheckState(
        type=status.type,
        name=status.name,
        verdict=status.verdict,
        since=status.at_ms,
        reason=status.reason,
        code=status_code(status.reason, status.code),
        seen_by=list(status.seen_by),
        note=status.note or None,
        summary=status_text(status),
    )


def _listed(view: CheckView) -> schemas.ListedCheck:
    instance, check, definition = view.instance, view.check, view.check.definition
    return schemas.ListedCheck(
        region_id=instance.region_id or "",
        service_id=instance.service_id,
        instance_id=instance.instance_id,
        **asdict(check_state(check.status)),
        target=view.target,
        interval_ms=definition.interval_ms if definition.is_probed else None,
        timeout_ms=definition.timeout_ms if definition.is_probed else None,
        ttl_ms=definition.ttl_ms,
        remove_after_ms=definition.remove_after_ms,
        probers=view.probers,
        suspected_by=check.suspect,
    )


def _probed(view: CheckView, result: ProbeResult) -> schemas.ProbedCheck:
    return schemas.ProbedCheck(
        region_id=view.instance.region_id or "",
        type=view.check.status.type,
        name=view.check.status.name,
        target=view.target,
        result=result.outcome,
        reason=result.reason,
        code=status_code(result.reason, result.code),
        summary=reason_text(result.reason, result.code),
    )
