"""The status report's findings about Consul nodes that hide instances, each with the request that ends its cause."""

from __future__ import annotations

import json
import shlex

from artemis.access.scopes import ServiceScope
from artemis.api.common.text import counted, shown
from artemis.api.http.dependencies import Dependencies
from artemis.api.service.findings import HealthFinding
from artemis.api.service.reports.hiding_nodes import NodeFailure


async def hiding_node_findings(deps: Dependencies, scope: ServiceScope | None) -> list[HealthFinding]:
    """A finding for each failure of a node that hides a later registration in ``scope``."""
    failures, is_complete = await deps.layer.hiding_nodes.search(scope)
    member = deps.layer.catalog.members.get(deps.node.status().node_id)
    url = "" if member is None else member.url.rstrip("/")
    curl = 'curl -H "X-Consul-Token: $CONSUL_HTTP_TOKEN"' if deps.layer.authorizer.mode == "enforce" else "curl"
    findings = [HealthFinding("node-hides-instances", "warning", _describe(each, curl, url)) for each in failures]
    if not is_complete:
        text = "further Consul nodes may hide instances that registered later; see /v1/health/state/critical"
        findings.append(HealthFinding("more-nodes-hide-instances", "warning", text))
    return findings


def _describe(failure: NodeFailure, curl: str, url: str) -> str:
    entry, check, hidden = failure
    if check is None:
        state = "is in maintenance mode"
        advice = f"To end it: {shlex.join(['artemis', 'host', 'end-maintenance', entry.name])}"
    else:
        state = f"has the critical check {shown(check.check.id)}"
        body = json.dumps({"Node": entry.name, "CheckID": check.check.id})
        arguments = shlex.join(["-X", "PUT", "-d", body, f"{url}/v1/catalog/deregister"])
        advice = f"If the check is obsolete, remove it: {curl} {arguments}"
    first = hidden[0].instance
    example = f"{'' if len(hidden) == 1 else 'such as '}{shown(first.instance_id)} of {shown(first.service_id)}"
    instances = f"{counted(len(hidden), 'instance')} that registered afterwards ({example})"
    return f"the Consul node {shown(entry.name)} {state}, which hides {instances}. {advice}"
