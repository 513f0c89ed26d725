"""The findings from which ``artemis status``, the console's overview and the metric ``artemis_finding`` are made.

The findings in this module follow from a node's status and state, and are computed on demand. Background jobs add what
has to be measured over time. ``Deployment.findings`` returns the whole list.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import permutations
from math import ceil
from typing import Literal

import msgspec

from artemis.api.common.text import counted
from artemis.api.service.access.jwts import CLOCK_SKEW_MS
from artemis.cluster.upgrade_hold import capped_format, release_of, too_late
from artemis.commands import LOG_FORMAT
from artemis.consensus.status import ClockOffset, MemberList, NodeStatus

SYNC_MS_MAX = 2_000
"""A quorum that depends on a slower disk may fail to elect a leader or to commit in time."""
ROUND_TRIP_MS_MAX = 2_200
"""The slowest acceptable round trip between members.

A member needs two round trips to bound its staleness, so on a slower link it may exceed ``BEHIND_S`` and count as
lagging.
"""
CERTIFICATE_WARNING_S = 14 * 86_400

Severity = Literal["critical", "error", "warning"]


class HealthFinding(msgspec.Struct, frozen=True):
    """Something that needs an operator. Only the severity `critical` makes it unsafe to stop a member."""

    code: str
    severity: Severity
    message: str
    member: str | None = None
    service: str | None = None


def slow_links(status: NodeStatus) -> Iterator[tuple[str, str, int]]:
    """Yield the two members and the round trip of each slow link. The member with more slow links comes first."""
    counts = Counter(name for link in status.slow_links for name in (link.one, link.other))
    for link in status.slow_links:
        member, other = sorted((link.one, link.other), key=lambda name: -counts[name])
        yield member, other, link.round_trip_ms


def member_findings(status: NodeStatus, members: MemberList) -> Iterator[HealthFinding]:
    """Yield the problems of this node, of its peers, and of the connections between any two of them."""
    own = status.node_id
    for reason in status.reasons:
        yield HealthFinding("not-ready", "critical", reason, own)
    for warning in status.warnings:
        yield HealthFinding("membership", "warning", warning, own)
    yield from upgrade_findings(status)
    yield from clock_findings(status)

    voters = {member.node_id for member in members.members if member.votes}
    yield from _latency_findings(status, voters)
    yield from _peer_findings(status, voters)


def _severity(voters: set[str], *involved: str) -> Severity:
    """A problem is critical only if all members involved are voters, because the quorum does not depend on learners."""
    return "critical" if voters.issuperset(involved) else "error"


def _latency_findings(status: NodeStatus, voters: set[str]) -> Iterator[HealthFinding]:
    """Yield a finding for each disk, and each connection between members, that is too slow for a quorum."""
    syncs_ms = {status.node_id: status.sync_ms} | {peer.node_id: peer.sync_ms or 0 for peer in status.peers}
    for name, sync_ms in syncs_ms.items():
        if sync_ms > SYNC_MS_MAX:
            yield HealthFinding(
                "disk-stalled", _severity(voters, name), f"a write to its disk took {sync_ms:,} ms", name
            )
    for member, other, round_trip_ms in slow_links(status):
        if round_trip_ms > ROUND_TRIP_MS_MAX:
            text = f"its link to {other} is too slow for a quorum: a round trip takes {round_trip_ms:,} ms"
            yield HealthFinding("link-stalled", _severity(voters, member, other), text, member)


def _peer_findings(status: NodeStatus, voters: set[str]) -> Iterator[HealthFinding]:
    """Yield a finding for each peer that is unreachable, silent, behind, not ready or cut off from another member."""
    own = status.node_id
    heard = {own, *(peer.node_id for peer in status.peers if peer.connected and peer.serves)}
    for peer in status.peers:
        name = peer.node_id
        if not peer.connected:
            text = f"{own} cannot connect to it: it is down, or the link is broken"
            yield HealthFinding("member-unreachable", _severity(voters, own, name), text, name)
        elif not status.known_leader:
            continue  # members report only while they have a leader
        elif peer.serves is None:
            text = f"{own} hears nothing from it: it is frozen, its disk hangs or has failed, or a link is broken"
            yield HealthFinding("member-silent", _severity(voters, own, name), text, name)
        elif not peer.serves:
            text = f"its state is far behind that of {own}, or differs from it"
            yield HealthFinding("member-behind", _severity(voters, own, name), text, name)
        else:
            if peer.refuses_clients:
                text = (
                    "it reports that it cannot serve clients: it is not ready, its DNS or xDS process is down, or its"
                    " certificate has expired or lacks its address"
                )
                yield HealthFinding("not-ready", "critical", text, name)
            # Two followers use the connection between them only in an election, so its failure has no other symptom.
            for other in sorted(heard.intersection(peer.unheard)):
                text = f"it hears nothing from {other}, which is running: their link is broken"
                yield HealthFinding("link-broken", _severity(voters, name, other), text, name)


def upgrade_findings(status: NodeStatus) -> Iterator[HealthFinding]:
    """Yield the findings about the setting ``upgrade_hold``, which keeps the data readable by an earlier release.

    They name the release to which a rollback is possible, and each member whose hold was set after the data format had
    already advanced.
    """
    holds = status.upgrade_holds
    for member, hold in sorted(holds.items()):
        if warning := too_late(hold, status.stored_format):
            yield HealthFinding("upgrade-hold-late", "warning", warning, member)
    # A node that is cut off or catching up may not know that the others have finalized the upgrade.
    if status.reasons or capped_format(min(holds.values(), default=None), status.stored_format) == LOG_FORMAT:
        return
    text = (
        f"the upgrade is held, so you can roll back to {release_of(status.stored_format)}. To finalize it, remove"
        f" upgrade_hold from {', '.join(sorted(holds))}, and reload or restart"
    )
    yield HealthFinding("upgrade-held", "warning", text)


def clock_findings(status: NodeStatus) -> Iterator[HealthFinding]:
    """Yield the members whose wall clocks differ from others by more than the verification of JWTs tolerates."""
    offsets = {peer.node_id: peer.clock_offset for peer in status.peers if peer.clock_offset is not None}
    offsets[status.node_id] = ClockOffset(0, 0)
    # ahead_ms[a][b]: the least by which a's clock is ahead of b's (negative: behind). Only pairs beyond the tolerance.
    ahead_ms: dict[str, dict[str, int]] = {name: {} for name in sorted(offsets)}
    for one, other in permutations(ahead_ms, 2):
        difference_ms = offsets[one].least_ms - offsets[other].most_ms
        if difference_ms > CLOCK_SKEW_MS:
            ahead_ms[one][other] = difference_ms
            ahead_ms[other][one] = -difference_ms

    # Of two members that differ, name the one that differs from more members. In a tie, either may be wrong.
    for member, differences in ahead_ms.items():
        if not differences:
            continue
        other = min(differences, key=lambda name: (len(ahead_ms[name]), name))
        if len(differences) >= len(ahead_ms[other]):
            direction = "ahead of" if differences[other] > 0 else "behind"
            text = (
                f"its clock is {abs(differences[other]) / 1000:,.0f} s {direction} that of {other}, so they disagree on"
                " when tokens and JWTs are valid; check the time synchronization"
            )
            yield HealthFinding("clock-skew", "warning", text, member)


def expiry_findings(member: str, remaining_s: float) -> Iterator[HealthFinding]:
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
        # Skip readiness and regions, which the response reports in other fields, and xDS client problems, whose text
        # may name a service.
        if finding.service is not None or finding.code in ("not-ready", "import-stale", "failover", "xds-client"):
            continue
        # Skip these too: they name tokens or JWT subjects, which are usually named after services.
        if finding.code in ("token-expiring", "token-rotated", "issuer-keys", "jwt-expired"):
            continue
        if finding.member in (None, node_id):
            texts.append(finding.message)
    return texts
