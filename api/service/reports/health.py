"""The findings from which ``artemis status``, the console's overview and the metric ``artemis_finding`` are made.

Those here follow from a node's status and state, and are computed on demand. Background jobs add what has to be
measured over time. ``Deployment.findings`` returns the whole list.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import nlargest
from itertools import islice
from math import ceil
from typing import Literal

import msgspec

from artemis.api.service.text import counted, shown
from artemis.catalog.tombstones import Loss
from artemis.consensus.status import MemberList, NodeStatus
from artemis.health.table import NODES
from artemis.registry import Registry

LOST_SERVICE_MS = 3_600_000
"""How long a service is reported after it has lost its last instance."""
LOST_SERVICES_MAX = 50
SYNC_MS_MAX = 2_000
"""A quorum that depends on a slower disk may fail to elect a leader or to commit in time."""
CERTIFICATE_WARNING_S = 14 * 86_400

Severity = Literal["critical", "error", "warning"]


class HealthFinding(msgspec.Struct, frozen=True):
    """Something that needs an operator. Only the severity `critical` makes it unsafe to stop a member."""

    code: str
    severity: Severity
    message: str
    member: str | None = None
    service: str | None = None


def member_findings(status: NodeStatus, members: MemberList) -> Iterator[HealthFinding]:
    """Yield the problems of this node, of its peers, and of the connections between any two of them."""
    own = status.node_id
    for reason in status.reasons:
        yield HealthFinding("not-ready", "critical", reason, own)
    for warning in status.warnings:
        yield HealthFinding("membership", "warning", warning, own)

    voters = {member.node_id for member in members.members if member.votes}

    def severity(*involved: str) -> Severity:
        return "critical" if voters.issuperset(involved) else "error"

    syncs_ms = {own: status.sync_ms} | {peer.node_id: peer.sync_ms or 0 for peer in status.peers}
    for name, sync_ms in syncs_ms.items():
        if sync_ms > SYNC_MS_MAX:
            yield HealthFinding("disk-stalled", severity(name), f"a write to its disk took {sync_ms:,} ms", name)

    heard = {own, *(peer.node_id for peer in status.peers if peer.connected and peer.serves)}
    for peer in status.peers:
        name = peer.node_id
        if not peer.connected:
            text = f"{own} cannot connect to it: it is down, or the link is broken"
            yield HealthFinding("member-unreachable", severity(own, name), text, name)
        elif not status.known_leader:
            continue  # members report only while they have a leader
        elif peer.serves is None:
            text = f"{own} hears nothing from it: it is frozen, its disk hangs or has failed, or a link is broken"
            yield HealthFinding("member-silent", severity(own, name), text, name)
        elif not peer.serves:
            text = f"its state is far behind that of {own}, or differs from it"
            yield HealthFinding("member-behind", severity(own, name), text, name)
        else:
            if peer.refuses_clients:
                text = "it reports that it cannot serve clients: it is not ready, or its certificate has expired"
                yield HealthFinding("not-ready", "critical", text, name)
            # Followers need their link only for the next election, so nothing else shows that it is broken.
            for other in sorted(heard.intersection(peer.unheard)):
                text = f"it hears nothing from {other}, which is running: their link is broken"
                yield HealthFinding("link-broken", severity(name, other), text, name)


def lost_services(registry: Registry, now_ms: int) -> list[Loss]:
    """The services whose last instance has recently expired or was removed by a check, the latest first."""

    def losses() -> Iterator[Loss]:
        for service_id, loss in reversed(registry.tombstones.losses.items()):
            is_recent = now_ms - loss.tombstone.at_ms < LOST_SERVICE_MS
            if not is_recent:
                return
            if service_id != NODES and registry.whole_service(service_id) is None:
                yield loss

    return list(islice(losses(), LOST_SERVICES_MAX))


def _expired_services(registry: Registry, now_ms: int) -> list[str]:
    """The services whose instances are all hidden by expired TTL checks, as those of Consul are, the latest first."""
    found = []
    for service_id, expired in registry.health.census.expired.items():
        if now_ms - expired.at_ms < LOST_SERVICE_MS:
            service = registry.whole_service(service_id)
            if service is not None and len(service) == expired.number:
                found.append((expired.at_ms, service_id))
    return [service_id for _, service_id in nlargest(LOST_SERVICES_MAX, found)]


def service_findings(registry: Registry, now_ms: int) -> Iterator[HealthFinding]:
    """Yield a finding for each of the ``lost_services``, and for each service whose TTL checks have all expired."""
    for loss in lost_services(registry, now_ms):
        service_id = loss.tombstone.key.service_id
        how = "expired" if loss.tombstone.because == "expired" else "was removed by a failing check"
        text = f"service {shown(service_id)} has no instances: the last one {how}"
        yield HealthFinding("service-lost", "error", text, service=service_id)
    for service_id in _expired_services(registry, now_ms):
        text = f"service {shown(service_id)} has no listed instances: the TTL checks of all of them have expired"
        yield HealthFinding("service-lost", "error", text, service=service_id)


def certificate_findings(member: str, remaining_s: float) -> Iterator[HealthFinding]:
    """Yield a finding if the certificate of ``member``, or its CA, expires soon or has expired."""
    if remaining_s <= 0:
        # Established connections keep working, so the cluster looks healthy until a member restarts.
        text = "its certificate or CA has expired, so new connections fail; renew it before any restart"
        yield HealthFinding("certificate-expired", "critical", text, member)
    elif remaining_s < CERTIFICATE_WARNING_S:
        text = f"its certificate or CA expires within {counted(ceil(remaining_s / 86_400), 'day')}"
        yield HealthFinding("certificate-expiring", "warning", text, member)


def warning_texts(findings: list[HealthFinding], node_id: str) -> list[str]:
    """The findings as the plain warnings of one node. They name no service, because ``/readyz`` needs no token."""
    texts = []
    for finding in findings:
        # Readiness and regions have fields of their own.
        if finding.service is not None or finding.code in ("not-ready", "import-stale", "failover"):
            continue
        if finding.member in (None, node_id):
            texts.append(finding.message)
    return texts
