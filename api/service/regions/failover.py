"""Sets and lists failover policies, and tells what a policy would do."""

from __future__ import annotations

from collections.abc import Sequence
from heapq import nsmallest
from itertools import chain
from typing import NamedTuple

from artemis.access.scopes import ServiceScope
from artemis.api.common.text import shown
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer
from artemis.api.service.writes.commit import commit, existed, optimistic
from artemis.api.service.writes.retries import idempotency_key
from artemis.errors import InvalidInput
from artemis.model import canonical
from artemis.outcomes import Transacted
from artemis.regions.commands import ALL_SERVICES, POLICY_REGIONS_MAX, SetFailover
from artemis.regions.failover import Policy, RegionInUse
from artemis.regions.ids import plain_id
from artemis.traffic.model import Author


class FailoverEffect(NamedTuple):
    """What a policy means for the services as they are now."""

    needed: dict[str, list[str]]
    """For each service that would fail over, the regions that it would use, by canonical service id."""
    offered: int
    """How many services that the policy covers are exported by at least one of its regions."""
    replaced: bool = False
    """There was a policy with this id before."""


class FailoverService:
    """Failover administration. The methods raise ``ArtemisError``."""

    def __init__(self, node: ReplicatedRegistry, authorizer: Authorizer) -> None:
        self._node = node
        self._authorizer = authorizer

    async def set_policy(
        self,
        call: CallContext,
        service_id: str,
        regions: Sequence[str],
        min_up: int | None,
        by: Author,
        *,
        dry_run: bool = False,
    ) -> FailoverEffect:
        """Store the policy of a service, or the default policy ``*``.

        Empty ``regions`` delete the policy. The regions are used while fewer than ``min_up`` instances are up, or
        always if it is None.
        """
        service_id, names = canonical(service_id), tuple(map(canonical, regions))
        if service_id == ALL_SERVICES:
            self._authorizer.require_all_services(call.principal, f"change the failover policy {ALL_SERVICES}")
        else:
            self._authorizer.require_service(call.principal, service_id)
        await read_barrier(self._node, call.deadline)
        if names:
            self.check_policy(service_id, names)
        if dry_run:
            replaced = service_id in self._node.registry.failover.policies
        else:
            key = idempotency_key(call.request_id, ("failover", service_id, names, min_up, by.reason))
            step = SetFailover(service_id, names, min_up, by)
            replaced = existed(await commit(self._node, call, optimistic([step]), Transacted, key))
        fallback = self._node.registry.failover.policies.get(ALL_SERVICES)
        if not names and service_id != ALL_SERVICES and fallback is not None:
            names, min_up = fallback.regions, fallback.min_up
        return (await self._effect(service_id, names, min_up))._replace(replaced=replaced)

    def policy_of(self, service_id: str) -> Policy | None:
        """The policy stored under this canonical service id, or else the default policy if that applies."""
        failover = self._node.registry.failover
        return failover.policies.get(service_id) or failover.policy_of(service_id)

    def regions_in_use(self, service_id: str) -> tuple[RegionInUse, ...]:
        """The regions that a service (canonical id) has failed over to."""
        return self._node.registry.failover.in_use.get(service_id, ())

    def count_in_failover(self, scope: ServiceScope | None = None) -> int:
        """The number of services in ``scope`` that have failed over."""
        in_use = self._node.registry.failover.in_use
        return len(in_use) if scope is None else sum(map(scope.covers, in_use))

    def service_ids(self, after: str, count: int, scope: ServiceScope | None) -> list[str]:
        """The next ids, in order, of the services that have a policy of their own or are in failover."""
        failover = self._node.registry.failover
        in_use_only = (service_id for service_id in failover.in_use if service_id not in failover.policies)
        later = filter(after.__lt__, chain(failover.policies, in_use_only))
        return nsmallest(count, (each for each in later if each == ALL_SERVICES or may_read(scope, each)))

    def check_policy(self, service_id: str, regions: Sequence[str]) -> None:
        """Raise ``InvalidInput`` unless a service can fail over to these regions. All ids are canonical."""
        registry = self._node.registry
        if len(regions) > POLICY_REGIONS_MAX or len(set(regions)) < len(regions):
            raise InvalidInput("regions", f"must be at most {POLICY_REGIONS_MAX} different regions")
        imported = [name for name, each in registry.imports.by_name.items() if not each.removing]
        for region in regions:
            if region not in imported:
                known = f"the imports are {', '.join(imported)}" if imported else "this cluster imports no region"
                raise InvalidInput("regions", f"{shown(region)} is not imported; {known}")
        if registry.reserved.region_of(service_id):
            raise InvalidInput("service_id", f"an import cannot fail over; did you mean {shown(plain_id(service_id))}?")
        if service_id != ALL_SERVICES and service_id.endswith("*"):
            raise InvalidInput("service_id", "must be one service, or * alone for all; a policy has no patterns")

    async def _effect(self, service_id: str, regions: Sequence[str], min_up: int | None) -> FailoverEffect:
        registry, slicer = self._node.registry, Slicer(HEAVY_BATCH_SIZE)
        if service_id == ALL_SERVICES:
            present = [region for region in regions if region in registry.imports.by_name]
            imported = list(chain.from_iterable(map(registry.imports.service_ids, present)))
        else:
            imported = [f"{service_id}@{region}" for region in regions if registry.service(f"{service_id}@{region}")]
        needs: dict[str, list[str]] = {}
        for each in map(plain_id, imported):
            await slicer.spend()
            registry = self._node.registry
            is_covered = each == service_id or each not in registry.failover.policies
            if is_covered and each not in needs and not registry.reserved.region_of(each):
                needs[each] = registry.failover.needed_regions(each, regions, min_up)
        return FailoverEffect({each: needed for each, needed in needs.items() if needed}, len(needs))
