"""Traffic management: pull-outs, groups and route rules.

A pull-out names a target: an instance, a machine, or a zone or group of a service. It also covers instances that
register later, and it does not affect leases. Each call is one command, so all of its edits take effect or none does.

``request`` arguments are the decoded request. They tell a retry from a different request with the same request id.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from time import monotonic
from typing import Annotated

from msgspec import Meta, Struct

from artemis.api.service.clock import WallClock
from artemis.api.service.consistency import ReadConsistency, ReadOptions
from artemis.api.service.context import CallContext
from artemis.api.service.edit_limits import bounded_edits, check_cost
from artemis.api.service.proposals import idempotency_key, propose
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.catalog.services import ServiceView
from artemis.errors import InvalidInput, Unavailable
from artemis.management.edits import Begin, Edit, End, Manage, PutGroup, ReleaseLink
from artemis.management.model import Author, GroupKey, Link, Operations, RouteRule, Target, targets_of
from artemis.management.routes import ACTIVE, fixed_weight, is_active
from artemis.management.routing import Routing, ScopedName
from artemis.model import canonical
from artemis.outcomes import Managed

PULL_OUT = "pull-out"
"""Name of a pull-out in the operation log, unless the protocol has its own."""
UNTIL_MS_MAX = 366 * 86_400_000
SWEEP_POLL_S = 0.005


class CoveredService(Struct, frozen=True):
    """The effect of a pull-out or bring-back on one service."""

    service_id: str
    instances: Annotated[int, Meta(description="Registered instances that the target covers.")]
    registered: int
    in_traffic: Annotated[int, Meta(description="Instances that lookups list afterwards.")]


class RoutedGroup(Struct, frozen=True, kw_only=True):
    """The part of the requests that a route rule sends to one group."""

    region_id: str | None = None
    zone_id: str | None = None
    group_id: str
    share: Annotated[float, Meta(ge=0, le=1)]
    weight: int | None = None
    new_weight: Annotated[int | None, Meta(description="A changed weight that takes effect after `release`.")] = None


class TrafficService:
    """The writes of operators. They raise ``ArtemisError``, and return once lookups on this node show the change."""

    def __init__(self, node: ReplicatedRegistry, consistency: ReadConsistency, clock: WallClock) -> None:
        self._node = node
        self._consistency = consistency
        self._clock = clock
        self._editing = asyncio.Lock()

    def author(self, call: CallContext, operator: str = "", reason: str | None = None, label: str = "create") -> Author:
        """Describe the origin of a change for the operation log."""
        return Author(operator, "", label, reason, address=call.address or "", at_ms=self._clock.now_ms())

    def duration_until(self, until_ms: int) -> int:
        """The duration of a pull-out that ends at a wall clock time. Raises ``InvalidInput``."""
        duration_ms = until_ms - self._clock.now_ms()
        if not 0 < duration_ms <= UNTIL_MS_MAX:
            raise InvalidInput("until", f"must be a time within the next 366 days, in milliseconds, not {until_ms}")
        return duration_ms

    async def pull_out(
        self,
        call: CallContext,
        target: Target,
        by: Author,
        *,
        operation: str = PULL_OUT,
        duration_ms: int | None = None,
        request: object = None,
    ) -> int:
        """Take a target out of traffic, and return the revision. A pull-out is never rejected for its cost."""
        edits: list[Edit] = [Begin(target, operation, duration_ms)]
        if target.kind == "group":
            # Operations apply only to groups that exist.
            key = GroupKey(target.service_id, target.region_id, target.zone_id, target.name)
            edits.insert(0, PutGroup(key, "", None, ACTIVE, create_only=True))
        return await self._commit(call, Manage(tuple(edits), by), request)

    async def bring_back(
        self, call: CallContext, target: Target, by: Author, *, operation: str | None = None, request: object = None
    ) -> int:
        """End one ``operation`` on a target, or all of them whoever began them, and return the revision."""
        return await self._commit(call, Manage((End(target, operation),), by), request)

    async def release(
        self,
        call: CallContext,
        options: ReadOptions,
        name: ScopedName,
        by: Author,
        *,
        dry_run: bool,
        request: object = None,
    ) -> RouteRule | None:
        """Activate the changed weights of a route rule. Returns the rule afterwards, or None if it does not exist."""
        await self._consistency.wait(options)
        rule = self._rule(name)
        if rule is not None and not dry_run:
            edits = tuple(ReleaseLink(rule.name, link.group) for link in rule.links if _is_unreleased(link))
            if edits:
                await self._commit(call, Manage(edits, by), request)
        return self._rule(name)

    async def routing(self, call: CallContext, *, linearizable: bool) -> Routing:
        """The groups and rules from which to build edits. Resolving row ids requires a ``linearizable`` read."""
        if linearizable:
            await self._node.barrier(timeout_ms=call.deadline.remaining_ms())
        return self._node.registry.management.routing

    async def apply(self, call: CallContext, edits: Iterable[Edit], by: Author, request: object = None) -> int:
        """Apply arbitrary edits, and return the revision. Raises ``Rejected`` if they are too many or too costly."""
        command = Manage(bounded_edits(edits), by)
        # One at a time: concurrent commands would be checked against the same state, and applied in the same entry.
        try:
            async with asyncio.timeout(call.deadline.remaining_ms() / 1000):
                await self._editing.acquire()
        except TimeoutError:
            message = "the deadline passed while waiting for other management changes"
            raise Unavailable(message, definite=True) from None
        try:
            check_cost(command, self._node.registry.management)
            return await self._commit(call, command, request)
        finally:
            self._editing.release()

    async def impact(self, target: Target, *, pulled_out: bool) -> list[CoveredService]:
        """The effect of pulling ``target`` out or bringing it back. The result is the same before and afterwards."""
        registry, target = self._node.registry, target.canonical
        views: dict[str, ServiceView] = {}
        instances, gained = Counter[str](), Counter[str]()
        async for chunk in slices(registry.candidates(target), MEDIUM_BATCH_SIZE):
            for record in chunk:
                instance, key = record.instance, record.key
                view = views.get(key.service_id) or registry.whole_service(key.service_id)
                if view is None or (current := view.find(key)) is None or target not in targets_of(instance, key):
                    continue
                views[key.service_id] = view.frozen()
                instances[key.service_id] += 1
                if pulled_out:
                    gained[key.service_id] -= current.lease_id not in view.hidden
                elif current.lease_id in view.hidden and not (current.failing or current.drained):
                    # It returns only if no other target covers it.
                    covering = registry.management.hiding(instance, key)
                    gained[key.service_id] += all(each.target.canonical == target for each in covering)
        return [
            CoveredService(view.service_id, instances[name], len(view), len(view) - len(view.hidden) + gained[name])
            for name, view in sorted(views.items())
        ]

    def pull_outs(self, service_id: str) -> list[Operations]:
        """Targets out of traffic, oldest first. A canonical ``service_id`` selects its own and all machines."""
        found = self._node.registry.management.out_of_traffic()
        return [each for each in found if not service_id or canonical(each.target.service_id) in ("", service_id)]

    def rules(self, service_id: str) -> list[RouteRule]:
        """The route rules of a canonical ``service_id``, or all if it is empty."""
        rules = self._node.registry.management.routing.rules
        return [rule for rule in (rules.of_service(service_id) if service_id else rules.values()) if not rule.deleted]

    def shares(self, rule: RouteRule) -> list[RoutedGroup]:
        """How a rule divides requests among its groups. Inactive rules and groups get none."""
        groups = self._node.registry.management.routing.groups
        linked = [(link, group) for link in rule.links if (group := groups.get(link.group)) and not group.deleted]
        weights = [
            fixed_weight(link.weight) if is_active(rule.status) and is_active(group.status) else 0
            for link, group in linked
        ]
        total = sum(weights) or 1
        return [
            RoutedGroup(
                region_id=group.key.region_id or None,
                zone_id=group.key.zone_id or None,
                group_id=group.key.name,
                share=weight / total,
                weight=link.weight,
                new_weight=link.unreleased_weight if _is_unreleased(link) else None,
            )
            for (link, group), weight in zip(linked, weights, strict=True)
        ]

    def _rule(self, name: ScopedName) -> RouteRule | None:
        rule = self._node.registry.management.routing.rules.get(name)
        return None if rule is None or rule.deleted else rule

    async def _commit(self, call: CallContext, command: Manage, request: object) -> int:
        node, timeout_ms = self._node, call.deadline.remaining_ms()
        deadline = monotonic() + timeout_ms / 1000
        await propose(node, command, Managed, timeout_ms, call.address, idempotency_key(call.request_id, request))
        # A change that covers many instances reaches them over several log entries (``artemis.management.sweep``).
        queued = node.registry.sweep.queued
        while node.registry.sweep.finished < queued:
            if monotonic() >= deadline:
                raise Unavailable(
                    "the change is stored, but has not been applied to all of its instances yet", definite=False
                )
            await asyncio.sleep(SWEEP_POLL_S)
        return node.registry.revision


def _is_unreleased(link: Link) -> bool:
    return link.weight != link.unreleased_weight
