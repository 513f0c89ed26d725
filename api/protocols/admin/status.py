"""``…/api/status/report``, ``debug`` and ``reload``: the state and the settings of the responding node.

They never wait for a leader, because they are needed most when the cluster is unhealthy.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import Counter
from collections.abc import Iterator
from http import HTTPStatus
from importlib.metadata import version
from itertools import chain, islice
from pathlib import PurePath
from types import FrameType
from typing import Any

from starlette.exceptions import HTTPException

from artemis.api.config.sources import ReloadResult
from artemis.api.config.table import ConfigError
from artemis.api.http.auth import credentials_of
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.hiding_nodes import hiding_node_findings
from artemis.api.protocols.admin.members import members_of
from artemis.api.protocols.admin.probes import child_reasons, is_ready
from artemis.api.protocols.admin.schemas import Report
from artemis.api.protocols.common.bodies import to_fields
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.protocols.common.responses import respond
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.server.logs import RECENT_LINES, recent
from artemis.api.service.cluster import healthy_peers
from artemis.api.service.findings import HealthFinding, warning_texts
from artemis.cluster.upgrade_hold import hold_for
from artemis.consensus.status import UNKNOWN_MS

VERSION = version("artemis-registry")

TASKS_MAX = 2_000
"""Maximum number of tasks that the debug report inspects, which takes a few milliseconds."""
DEPTH_MAX = 20
RELOAD_S = 60.0


class NodeRoutes:
    """The handlers that concern one node. They raise ``HTTPException``."""

    def __init__(self, deps: Dependencies, deployment: Deployment) -> None:
        self._deps = deps
        self._deployment = deployment
        self._reload_node = deps.processes.in_consensus("reload", self._reload, RELOAD_S)
        self._debug_all = deps.processes.in_all("debug", _log_and_stacks)

    async def report(self, request: DialectRequest) -> ApiResponse:
        """The machine-readable form of ``/readyz?verbose``, for ``artemis status``."""
        layer = self._deps.layer
        scope = layer.discovery.read_scope(request.principal)
        # A node that has not caught up would report outages of the past.
        of_services: list[HealthFinding] = []
        if layer.consistency.is_ready:
            of_services = await layer.service_health.findings(scope) + await hiding_node_findings(self._deps, scope)
        if scope is None:
            key_prefixes = layer.authorizer.visible_prefixes(request.principal, "read-keys")
            is_admin = layer.authorizer.is_admin(credentials_of(request.scope))
            findings = self._deployment.findings(self._deps)
            findings = await layer.reports.quota_users.explain(findings, key_prefixes, is_admin=is_admin)
            state = layer.reports.status_summary()
        else:
            state, findings = await layer.reports.status_within(scope, layer.teams.visibility(request.principal))
        status, children = self._deps.node.status(), self._deployment.children
        warnings = warning_texts(findings, status.node_id)
        findings += [HealthFinding("not-ready", "critical", text, status.node_id) for text in child_reasons(children)]
        report = Report(
            node_id=status.node_id,
            cluster=self._deps.cluster_name,
            cluster_id=status.cluster_id or None,
            version=VERSION,
            ready=is_ready(status, self._deps.settings.request_timeout_ms, children),
            reasons=[*status.reasons, *child_reasons(children)],
            warnings=warnings,
            bootstrap_warnings=[warning for warning in warnings if warning in status.bootstrap_warnings],
            findings=findings + of_services,
            healthy_peers=healthy_peers(status),
            role=status.role,
            leader_id=status.leader_id if status.known_leader else None,
            term=status.term,
            state_age_ms=None if status.apply_lag_ms >= UNKNOWN_MS else status.apply_lag_ms,
            applied_index=status.applied_index,
            committed_index=status.commit_index,
            revision=state.revision,
            log_format=state.log_format,
            rollback_version=hold_for(status.stored_format),
            upgrade_hold_members=sorted(status.upgrade_holds),
            services=state.service_count,
            instances=state.instance_count,
            differing=status.differing,
            protection=state.protection,
        )
        if (certificates := self._deployment.certificates) is not None:
            report.certificate_expires_ms = int(certificates.current.not_after * 1000)
        if state.stale_imports is not None:
            report.stale_imports = state.stale_imports
            report.failover_count, report.failover_services = state.failover_count, state.failover_services
        return respond(self._deps.node, request, to_fields(report) | members_of(self._deps.node), "stale")

    async def debug(self, request: DialectRequest) -> ApiResponse:
        """Report the latest log lines of this node and the stacks of its tasks."""
        logs, stacks = zip(*await self._debug_all(), strict=True)
        log = list(heapq.merge(*logs))[-RECENT_LINES:]  # every line begins with its time
        counted = Counter(chain.from_iterable(stacks)).most_common()
        tasks = [{"count": count, "stack": list(stack)} for stack, count in counted]
        return respond(self._deps.node, request, {"log": log, "tasks": tasks}, "stale")

    async def reload(self, request: DialectRequest) -> ApiResponse:
        """Reread the settings and apply those that need no restart."""
        try:
            reloaded = await self._reload_node()
        except ConfigError as exc:
            raise bad_request(f"the settings are unchanged: {exc}") from exc
        fields = reloaded._asdict()
        if reloaded.warning is None:
            del fields["warning"]
        if not reloaded.staying:
            del fields["staying"]
        request.audit_fields = fields.copy
        return respond(self._deps.node, request, fields, "stale")

    async def _reload(self) -> ReloadResult:
        if self._deployment.reload is None:
            raise HTTPException(HTTPStatus.NOT_IMPLEMENTED, "this registry has no settings to reload")
        return await self._deployment.reload()


def _log_and_stacks() -> tuple[list[str], list[tuple[str, ...]]]:
    """The latest log lines of this process, and the stack of each of its tasks."""
    return list(recent), [tuple(_stack(task.get_coro())) for task in islice(asyncio.all_tasks(), TASKS_MAX)]


def _stack(awaited: Any) -> Iterator[str]:
    """List ``routes.py:120 debug`` for each coroutine in a chain of awaits, the outermost first."""
    for _ in range(DEPTH_MAX):
        frame: FrameType | None = getattr(awaited, "cr_frame", None)
        if frame is None:
            return
        code = frame.f_code
        yield f"{PurePath(code.co_filename).name}:{frame.f_lineno} {code.co_name}"
        awaited = awaited.cr_await
