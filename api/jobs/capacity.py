"""Compares the members' load, warns if the cluster could not absorb the loss of a member, and rebalances connections.

Members piggyback their resource usage on the state digests that they exchange, so this costs no log entries.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from random import Random
from typing import NamedTuple
from urllib.parse import quote

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from artemis.api.jobs.rebalancing import Peer, plan_move
from artemis.api.jobs.slowness import SlowMembers
from artemis.api.jobs.supervisor import ChildState
from artemis.api.load.grid import periodic_delay
from artemis.api.load.limits import MoveRequest, ProcessLoad, ResourceLimits
from artemis.api.load.verdict import CAUSES, CpuUsage, OverloadReporter
from artemis.api.service.discovery.consistency import is_current
from artemis.api.service.findings import HealthFinding, Severity
from artemis.consensus.messages import MemberLoad
from artemis.consensus.node import ConsensusNode
from artemis.leases.overload import Reporter

INTERVAL_S = 1.0
WARN_FROM = 0.9
"""Warn above this fraction of a limit. Clients do not spread exactly evenly, so 100 % would be too late."""
MEMORY_SAMPLES = 10
"""One large response can fill ``held_bytes_max`` for a moment, so the lowest of this many samples is reported."""
PER_CLIENT = " per client"
"""Suffix that names the per-address quota of a limit. The reported usage is that of the largest client."""


class Projection(NamedTuple):
    """The usage of one limit at one member, now or after another member is lost."""

    limit: str
    member: str
    lost: str | None
    used: int
    capacity: int

    @property
    def ratio(self) -> float:
        return self.used / self.capacity

    def warning(self) -> str:
        setting = self.limit.removesuffix(PER_CLIENT)
        if self.lost is None:
            usage = f"{self.member} uses {self.used:,}"
        else:
            usage = f"if {self.lost} is lost, {self.member} needs about {self.used:,}"
        if setting == self.limit:
            limit = f"{setting} = {self.capacity:,}; raise it, with the memory and open files it needs, or add members"
        else:
            limit = (
                f"the {self.capacity:,} of {setting} that one client address may use; "
                "add load balancers to client_percent_exempt"
            )
        return f"capacity: {usage} of {limit}"


def project(loads: Mapping[str, MemberLoad | None], voters: Collection[str]) -> Iterator[Projection]:
    """Yield the usage of every limit at every member: as it is, and after each loss that leaves a quorum.

    ``loads`` has the members that serve clients. One that reports no load has None, and is assumed to have the
    mean load. The clients of a lost member are assumed to spread evenly over the remaining voters only, because they
    may not know the learners.
    """
    known = {member: load.limits for member, load in loads.items() if load is not None}
    for member, limits in known.items():
        for limit, (used, capacity) in limits.items():
            yield Projection(limit, member, None, used, capacity)
    for lost in loads:
        survivors = [member for member in loads if member != lost and member in voters]
        if len(survivors) <= len(voters) // 2:
            continue
        sources = [known[lost]] if lost in known else list(known.values())
        for member in survivors:
            for limit, (used, capacity) in known.get(member, {}).items():
                displaced = sum(each[limit][0] for each in sources if limit in each) / len(sources)
                yield Projection(limit, member, lost, used + round(displaced / len(survivors)), capacity)


def worst(projections: Sequence[Projection]) -> list[Projection]:
    """Return the projection with the highest ratio for each limit."""
    by_limit: dict[str, Projection] = {}
    for each in projections:
        if each.limit not in by_limit or each.ratio > by_limit[each.limit].ratio:
            by_limit[each.limit] = each
    return list(by_limit.values())


class CapacityJob:
    """Samples the load, reports capacity problems and plans rebalancing. Runs in the node's consensus process."""

    def __init__(
        self,
        node: ConsensusNode,
        resources: ResourceLimits,
        children: Sequence[ChildState],
        rng: Random,
        clock: Callable[[], float] = time.monotonic,
        *,
        has_unusable_certificate: Callable[[], bool] = lambda: False,
    ) -> None:
        self._node = node
        self._node_id = node.status().node_id
        self._resources = resources
        self._children = children
        self._rng = rng
        self._clock = clock
        self._samples = deque[dict[str, tuple[int, int]]](maxlen=MEMORY_SAMPLES)
        self._limits: dict[str, tuple[int, int]] = {}
        self._is_serving = False
        self._last_not_serving = clock()
        self._projections: list[Projection] = []
        self._request: MoveRequest | None = None
        self._moved = 0
        self._has_unusable_certificate = has_unusable_certificate
        self._cpu = CpuUsage()
        self._slow_members = SlowMembers()
        self._findings: list[HealthFinding] = []
        """The health problems that the last ``step`` found."""
        self.overload = OverloadReporter(node)
        node.report_load(self._own_load)

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await asyncio.sleep(periodic_delay(INTERVAL_S))
            await self.step()

    async def step(self) -> None:
        """Move the connections that the previous step planned to move, measure the load, and plan the next move."""
        processes = await self._resources.rebalance_and_measure(self._request)
        self._moved += sum(process.moved for process in processes)
        self._sample(processes)
        pressures = [process.pressure for process in processes]
        self.overload.on_sample(pressures)
        has_workers_down = any(child.required and child.problem for child in self._children)
        status = self._node.status()
        self._cpu.on_sample(pressures)
        self._slow_members.on_sample(status)
        self._is_serving = is_current(status) and not has_workers_down and not self._has_unusable_certificate()
        if not self._is_serving:
            self._last_not_serving = self._clock()

        voters = {member.node_id for member in self._node.members().members if member.votes}
        loads = self._node.peer_loads()
        self._projections = list(project({self._node_id: self._own_load(), **loads}, voters))
        # Project no extra load if losing a member would lose the quorum, or if this node is a learner. In neither case
        # would clients fail over to this node.
        survivors = len(voters.intersection(loads))
        if self._node_id not in voters or survivors <= len(voters) // 2:
            survivors = 0
        self._findings = list(self._find(survivors))

        # A learner is often meant for particular clients, so voters and learners are balanced separately.
        announced = self._node.registry.members
        peers = [
            Peer(quote(announced[member].url, safe="%/:[]@"), load)
            for member, load in loads.items()
            if load is not None and member in announced and (member in voters) == (self._node_id in voters)
        ]
        connections = self._limits.get("connections_max", (0, 0))[0]
        self._request = plan_move(connections, sum(process.pending for process in processes), peers, self._rng)

    @property
    def findings(self) -> list[HealthFinding]:
        """The health problems from the last ``step``, plus one for each overloaded member.

        A member that has recovered is still listed while the cluster extends the leases whose heartbeats it missed.
        """
        reporters = self._node.registry.overloaded
        if self.overload.cause is not None:  # a node that lags has not applied its own report
            reporters.append(Reporter(self._node_id, self.overload.cause))
        overloads = []
        for member in sorted({each.member for each in reporters}):
            cause = next(each for each in CAUSES if (member, each) in reporters)
            severity: Severity = "warning" if cause == "throttled" else "error"
            text = f"it is or was overloaded, and missed heartbeats: {CAUSES[cause]}"
            overloads.append(HealthFinding("overloaded", severity, text, member))
        return overloads + self._findings

    def _find(self, survivors: int) -> Iterator[HealthFinding]:
        yield from self._slow_members.findings
        for each in worst(self._projections):
            if each.ratio > WARN_FROM:
                yield HealthFinding("capacity", "warning", each.warning())
        cpu = self._cpu.projected(survivors)
        if cpu > WARN_FROM:
            usage = "if another member is lost, it needs" if survivors else "it uses"
            text = f"{usage} about {cpu:.0%} of the CPU that it can get; add CPU, workers (readers) or members"
            yield HealthFinding("cpu-headroom", "warning", text, self._node_id)

    def metrics(self) -> Iterator[Metric]:
        """The projections for this node, and the progress of rebalancing."""
        text = "Fraction of a node-wide or per-client limit that this node would use after the loss of another member."
        ratios = GaugeMetricFamily("artemis_limit_projected_ratio", text, labels=("setting", "of"))
        for each in worst([each for each in self._projections if each.member == self._node_id]):
            setting = each.limit.removesuffix(PER_CLIENT)
            ratios.add_metric((setting, "node" if setting == each.limit else "client"), each.ratio)
        yield ratios
        text = "Client connections that were closed so that their clients move to a less loaded member."
        yield CounterMetricFamily("artemis_connections_rebalanced", text, self._moved)
        text = "1 while this node misses heartbeats because it is slow. The affected leases and TTL checks are held."
        overloaded = GaugeMetricFamily("artemis_overloaded", text, labels=("cause",))
        current = "load" if self.overload.cause == "throttled" else self.overload.cause
        for cause in ("cpu", "load", "lag"):
            overloaded.add_metric((cause,), cause == current)
        yield overloaded

    def _sample(self, processes: Sequence[ProcessLoad]) -> None:
        sample = {}
        for limit in self._resources.all:
            if limit.capacity:
                sample[limit.setting] = limit.used, limit.capacity
            if limit.client_capacity < limit.capacity:
                largest = max(process.largest_client.get(limit.setting, 0) for process in processes)
                sample[limit.setting + PER_CLIENT] = largest, limit.client_capacity
        self._samples.append(sample)
        self._limits = dict(sample)
        for name in sample:
            if name.startswith(self._resources.memory.setting):
                self._limits[name] = min(each[name] for each in self._samples)

    def _own_load(self) -> MemberLoad | None:
        if "connections_max" not in self._limits:
            return None  # the HTTP server has not started yet
        serving_s = self._clock() - self._last_not_serving if self._is_serving else 0
        return MemberLoad(self._limits, int(serving_s * 1000))
