"""The probes ``/health``, ``/livez`` and ``/readyz``, and ``/metrics``.

``/health`` and ``/livez`` report that the consensus process responds. They ignore the cluster, because restarting a
node does not restore a lost quorum. ``/readyz`` reports whether the node should receive requests (``is_ready``).
``/readyz?stale`` reports whether it should receive stale reads (``serves_stale_reads``), which need no quorum.

An election does not make a node unready. It affects all nodes at once, so load balancers would drop every one of them,
whereas requests can simply wait for the new leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from copy import copy

from prometheus_client import Metric, generate_latest
from prometheus_client.exposition import CONTENT_TYPE_LATEST
from prometheus_client.registry import Collector
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.routing import ProtectedRoute
from artemis.api.jobs.supervisor import ChildState
from artemis.api.protocols.common.deployment import XDS_HEADER, Deployment
from artemis.api.service import operations
from artemis.api.service.findings import warning_texts
from artemis.consensus.status import NO_LEADER, UNKNOWN_MS, NodeStatus
from artemis.errors import Unavailable

SAMPLE_BATCH_SIZE = 500
"""Samples encoded per event-loop iteration: about 4 ms."""


def operation_routes(
    deps: Dependencies, scrape: Callable[[], Awaitable[Collector]], deployment: Deployment
) -> list[ProtectedRoute]:
    """Return the probe and metrics routes."""
    node, request_timeout_ms = deps.node, deps.settings.request_timeout_ms
    check_liveness = deps.processes.in_consensus("liveness", _do_nothing)

    async def health(_request: Request) -> Response:
        try:
            await check_liveness()
        except Unavailable as exc:
            return PlainTextResponse(exc.message, 503)
        return PlainTextResponse("OK")

    async def readyz(request: Request) -> Response:
        status = node.status()
        if _flag(request, "stale"):
            ready = serves_stale_reads(status, deployment.children)
        else:
            ready = is_ready(status, request_timeout_ms, deployment.children)
        if _flag(request, "verbose"):
            text = "".join(_report(status, ready, deps, deployment))
        else:
            text = "ok" if ready else "not ready"
        has_xds = any(child.name == "xds" for child in deployment.children)
        return PlainTextResponse(text, 200 if ready else 503, {XDS_HEADER: "on" if has_xds else "off"})

    async def metrics(request: Request) -> Response:
        try:
            collector = await scrape()
        except Unavailable as exc:
            return PlainTextResponse(exc.message, 503)
        probe_listen = deps.settings.probe_listen
        is_probe_port = probe_listen is not None and request.scope["server"][1] == probe_listen.port
        if is_probe_port and deps.layer.authorizer.mode == "enforce":
            collector = _WithoutServiceNames(collector)
        return Response(await render_metrics(collector), headers={"content-type": CONTENT_TYPE_LATEST})

    return [
        ProtectedRoute("/health", health, operation=operations.PROBE),
        ProtectedRoute("/livez", health, operation=operations.PROBE),
        ProtectedRoute("/readyz", readyz, operation=operations.PROBE),
        ProtectedRoute("/metrics", metrics, operation=operations.GET_METRICS),
    ]


def _flag(request: Request, name: str) -> bool:
    return request.query_params.get(name, "false").lower() not in ("false", "0")


async def _do_nothing() -> None:
    """Shows that a process responds."""


async def render_metrics(registry: Collector) -> bytes:
    """Encode all metrics in Prometheus's text format, yielding to the event loop between batches."""
    parts, pieces = _BatchedCollector(registry.collect()), list[bytes]()
    while piece := generate_latest(parts):
        if parts.continues_family:
            piece = piece.split(b"\n", 2)[2]  # drop the repeated HELP and TYPE lines
        pieces.append(piece)
        await asyncio.sleep(0)
    return b"".join(pieces)


class _WithoutServiceNames(Collector):
    """The metrics for callers who may not read services.

    Findings keep their series with an empty ``service``, so that their alerts fire. Other series of services are
    omitted.
    """

    def __init__(self, metrics: Collector) -> None:
        self._metrics = metrics

    def collect(self) -> Iterator[Metric]:
        for family in self._metrics.collect():
            if family.name == "artemis_finding":
                blanked = [each._replace(labels={**each.labels, "service": ""}) for each in family.samples]
                # Findings that differed only in their service are now the same series.
                family.samples = list({tuple(each.labels.values()): each for each in blanked}.values())
            elif family.samples and "service" in family.samples[0].labels:
                family.samples = []
            yield family


class _BatchedCollector(Collector):
    """Returns the next batch of samples at each ``collect``, splitting large families."""

    def __init__(self, families: Iterable[Metric]) -> None:
        self._families = iter(families)
        self._rest: Metric | None = None
        self.continues_family = False
        """Whether the last batch began in the middle of a family."""

    def collect(self) -> Iterator[Metric]:
        left, self.continues_family = SAMPLE_BATCH_SIZE, self._rest is not None
        while left > 0 and (family := self._rest or next(self._families, None)) is not None:
            samples, self._rest = family.samples, None
            if len(samples) > left:
                self._rest = copy(family)
                self._rest.samples = samples[left:]
                family.samples = samples[:left]
            left -= len(family.samples)
            yield family


def is_ready(status: NodeStatus, request_timeout_ms: int, children: Sequence[ChildState] = ()) -> bool:
    """Whether the node can serve requests, or will be able to before they time out.

    ``status.reasons`` comes from ``consensus/readiness.py``. While there is no leader, ``apply_lag_ms`` tells how long
    ago the node last heard from a leader.
    """
    if child_reasons(children):
        return False
    if not status.ready or any(reason != NO_LEADER for reason in status.reasons):
        return False
    return status.known_leader or status.apply_lag_ms <= request_timeout_ms


def serves_stale_reads(status: NodeStatus, children: Sequence[ChildState] = ()) -> bool:
    """Whether the node has joined its cluster since it started, and still serves stale reads.

    A rolling restart that waits for this probe keeps the quorum. If the quorum is lost, the surviving members still
    pass the probe, and so stay in their load balancer. A node fails it again if it is quarantined, or if its disk, DNS
    process or xDS process fails.
    """
    return status.joined and status.ready and not child_reasons(children)


def summary(status: NodeStatus, children: Sequence[ChildState]) -> str:
    """Return the problems of the node, or else its role, in one line."""
    role = f"{status.role} in term {status.term}, leader {_leader(status)}"
    problems = [*status.reasons, *(_child_state(child) for child in children if child.problem)]
    return "; ".join(problems) or role


def child_reasons(children: Sequence[ChildState]) -> list[str]:
    """Describe the child processes whose absence makes the node unready."""
    return [_child_state(child) for child in children if child.required and child.problem]


def _child_state(child: ChildState) -> str:
    return f"the {child.name} process is " + (f"down, because {child.problem}" if child.problem else "running")


def _report(status: NodeStatus, ready: bool, deps: Dependencies, deployment: Deployment) -> list[str]:
    """Return the lines of ``/readyz?verbose``: one per check, as in etcd and Kubernetes."""
    lines = [
        f"[{'+' if status.ready else '-'}]caught up since start\n",
        f"[{'+' if status.known_leader else '-'}]leader known ({_leader(status)}, term {status.term})\n",
        f"[{'-' if status.quarantined else '+'}]state compared with the others' {_compared(status)}\n",
        *(f"[-]{reason}\n" for reason in status.reasons),
        *(f"[!]not yet connected in both directions with {peer}, which is running\n" for peer in status.unreached),
        *(f"[{_child_mark(child)}]{_child_state(child)}\n" for child in deployment.children),
        *(f"[!]{warning}\n" for warning in warning_texts(deployment.findings(deps, services=False), status.node_id)),
        f"role {status.role}, applied {status.applied_index} of {status.commit_index} committed, {_age(status)}\n",
        f"log format {deps.layer.reports.summary().log_format}\n",
    ]
    return [*lines, "readyz check passed\n" if ready else "readyz check failed\n"]


def _child_mark(child: ChildState) -> str:
    if child.problem is None:
        return "+"
    return "-" if child.required else "!"


def _leader(status: NodeStatus) -> str:
    if status.leader_id is None:
        return "none"
    return status.leader_id if status.known_leader else f"none; the last was {status.leader_id}"


def _compared(status: NodeStatus) -> str:
    found = f"(matched a quorum's at entry {status.verified_index})" if status.verified_index else "(not yet)"
    return f"{found}; {', '.join(status.differing)} differs from it" if status.differing else found


def _age(status: NodeStatus) -> str:
    if status.apply_lag_ms >= UNKNOWN_MS:
        return "of unknown age: no round trip with the leader yet"
    return f"at most {status.apply_lag_ms} ms old"
