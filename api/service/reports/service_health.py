"""The health of every local service: the rows of ``/metrics/services``, and the finding ``service-unavailable``.

An instance *serves* if its state in the routing table is ``up``, ``warning`` or ``held``. So do the instances that a
failover adds from other regions. The caller must first wait for its read consistency.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection
from heapq import nsmallest
from itertools import chain
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.api.common.instance_states import State
from artemis.api.common.text import counted, shown
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.findings import HealthFinding
from artemis.api.service.outages.lost_services import LossService
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.reports.counts import NO_INSTANCES, SERVING_STATES, ServiceCounter, StateCounts, is_dismissed
from artemis.api.service.slicing import LIGHT_BATCH_SIZE, Slicer, slices
from artemis.api.service.teams.usage import owner_of
from artemis.api.service.work import pause
from artemis.teams.fairness import fair_shares

SERVICES_MAX = 20_000
"""Maximum number of services in one scrape, not counting the required ones."""
UNAVAILABLE_SERVICES_MAX = 50
"""Maximum number of findings ``service-unavailable`` in a status report."""
SEARCH_TIMEOUT_S = 0.2
"""``artemis status`` counts a member as down if its report takes 0.67 s, so the search ends much earlier."""


class ServiceHealth(Struct, frozen=True, gc=False):
    """The health of one service."""

    service_id: str
    """In canonical form, because members may know different spellings, and a registration can change them."""
    own: tuple[int, ...]
    """The number of instances that are registered in this cluster, in the order of ``State``."""
    failover: int | None = None
    """The number of serving instances from other regions. None if the service lists no such instance."""
    always_fails_over: bool = False
    """Whether its failover policy uses the other regions regardless of its own instances."""
    is_lost: bool = False
    is_interrupted: bool = False
    is_required: bool = False


class HealthPage(NamedTuple):
    """The services of one scrape."""

    services: list[ServiceHealth]
    omitted: int
    """The number of readable services beyond ``SERVICES_MAX``."""


class ServiceHealthReport:
    """Reports the health of services from their counts, and the recorded losses and interruptions."""

    def __init__(self, node: ReplicatedRegistry, counter: ServiceCounter, losses: LossService) -> None:
        self._node = node
        self._counter = counter
        self._losses = losses

    async def page(self, scope: ServiceScope | None, required: Collection[str]) -> HealthPage:
        """The services in ``scope`` that have instances or routes, or are lost or interrupted.

        ``required``: canonical ids that are included even if no such service exists. Of the others, those that nothing
        serves are omitted last, and healthy ones first. Within a class, the team with the most services loses its
        newest ones, so that a job which invents service ids displaces neither other teams nor established services.
        """
        table = await self._counter.all()
        # Take all four in one step, so that a service which is just being lost is in at least one of them.
        counts_by_id = table.by_service.copy()
        lost = dict.fromkeys(loss.key.service_id for loss in self._losses.current())
        interrupted = dict.fromkeys(each.key.service_id for each in self._losses.interruptions())
        service_ids = dict.fromkeys(chain(required, self._node.registry.service_ids(), lost, interrupted))

        pinned: list[ServiceHealth] = []
        unserved: list[ServiceHealth] = []
        degraded: list[ServiceHealth] = []
        healthy: list[ServiceHealth] = []
        for number, service_id in enumerate(service_ids, 1):
            if number % LIGHT_BATCH_SIZE == 0:
                await pause()
            if not may_read(scope, service_id):
                continue
            counts = counts_by_id.get(service_id)
            is_lost = service_id in lost
            is_interrupted = service_id in interrupted
            is_required = service_id in required
            if is_required or is_lost or is_interrupted:
                health = self._health(service_id, counts)
                health = replace(health, is_lost=is_lost, is_interrupted=is_interrupted, is_required=is_required)
                (pinned if is_required else unserved).append(health)
            elif counts is not None and counts.is_unserved:
                unserved.append(self._health(service_id, counts))
            elif counts is None:
                continue  # it has registered since the count
            elif counts.failover_by_state or service_id in table.not_all_up:
                degraded.append(self._health(service_id, counts))
            elif counts.by_state != NO_INSTANCES or self._has_routes(service_id):
                healthy.append(ServiceHealth(service_id, counts.by_state))
        others: list[ServiceHealth] = []
        for services in (unserved, degraded, healthy):
            others += await self._fitting(services, SERVICES_MAX - len(others))
        return HealthPage(pinned + others, len(unserved) + len(degraded) + len(healthy) - len(others))

    async def _fitting(self, services: list[ServiceHealth], room: int) -> list[ServiceHealth]:
        """At most ``room`` of ``services``, in order, without the last ones of the teams that have most."""
        registry = self._node.registry
        if len(services) <= room or room == 0 or registry.accounts is None:
            return services[:room]
        teams: list[str] = []
        async for chunk in slices(services):
            teams += [owner_of(registry, service.service_id) for service in chunk]
        shares = fair_shares(Counter(teams), room)
        fitting: list[ServiceHealth] = []
        for number, (service, team) in enumerate(zip(services, teams, strict=True), 1):
            if number % LIGHT_BATCH_SIZE == 0:
                await pause()
            if shares[team]:
                shares[team] -= 1
                fitting.append(service)
        return fitting

    def _health(self, service_id: str, counts: StateCounts | None) -> ServiceHealth:
        if counts is None:
            return ServiceHealth(service_id, NO_INSTANCES)
        if not counts.failover_by_state:
            return ServiceHealth(service_id, counts.by_state)
        failover = dict(zip(State, counts.failover_by_state, strict=True))
        policy = self._node.registry.failover.policy_of(service_id)
        return ServiceHealth(
            service_id,
            own=tuple([counts.of(state) - failover[state] for state in State]),
            failover=sum([failover[state] for state in SERVING_STATES]),
            always_fails_over=policy is not None and policy.min_up is None,
        )

    def _has_routes(self, service_id: str) -> bool:
        """Whether a service without instances has more than deleted rules."""
        registry = self._node.registry
        view = registry.whole_service(service_id)
        return view is not None and not registry.is_remnant(view)

    async def findings(self, scope: ServiceScope | None) -> list[HealthFinding]:
        """The findings about services in ``scope`` that have instances, of which none serves.

        Lost services are left out, because they have a finding of their own, and so are dismissed ones.
        """
        unserved: list[tuple[str, StateCounts]] = []
        is_complete = True
        try:
            async with asyncio.timeout(SEARCH_TIMEOUT_S):
                async for found in self._counter.unserved(lambda service_id: may_read(scope, service_id)):
                    unserved.append(found)  # a timeout must keep what was found
        except TimeoutError:
            is_complete = False

        lost = {loss.key.service_id for loss in self._losses.current()} if unserved else set()
        # Failures come before services that are only pulled out or starting.
        listed: list[tuple[bool, str, StateCounts]] = []
        total, slicer = 0, Slicer()
        for service_id, counts in unserved:
            if service_id not in lost and not is_dismissed(self._node.registry, counts):
                total += 1
                listed.append((not counts.is_faulty, service_id, counts))
            if await slicer.spend():
                listed = nsmallest(UNAVAILABLE_SERVICES_MAX, listed)
        listed = nsmallest(UNAVAILABLE_SERVICES_MAX, listed)

        findings = [_finding(service_id, counts) for _, service_id, counts in listed]
        advice = "'artemis services --health unavailable' includes them"
        if not is_complete:
            text = f"the services are still being counted, so some without a serving instance may be missing; {advice}"
            findings.append(HealthFinding("more-services-unavailable", "warning", text))
        elif total > len(listed):
            text = f"nothing serves {counted(total - len(listed), 'more service')}; {advice}"
            findings.append(HealthFinding("more-services-unavailable", "warning", text))
        return findings


def _finding(service_id: str, counts: StateCounts) -> HealthFinding:
    states = [f"{counts.of(state):,} {state.replace('-', ' ')}" for state in State if counts.of(state)]
    text = f"service {shown(service_id)} has no serving instance: {', '.join(states)}"
    return HealthFinding("service-unavailable", "warning", text, service=service_id)
