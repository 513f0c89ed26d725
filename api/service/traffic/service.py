"""Traffic management: pull-outs, and edits of the management plane.

A pull-out drains a target: an instance, a machine, a zone, or a group of a service. It also covers instances that
register later, and it does not affect leases. Each call is one command, so all of its edits take effect or none does.

``request`` arguments are the decoded request. They tell a retry from a different request with the same request id.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from artemis import formats
from artemis.access.scopes import ServiceScope
from artemis.api.common.errors import PermissionDenied, Rejected, guard_refusal
from artemis.api.common.text import shown
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.read_limits import machines_in
from artemis.api.service.clock import WallClock
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.discovery.consistency import ReadConsistency, ReadOptions
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import slices
from artemis.api.service.traffic.coverage import covers_any
from artemis.api.service.traffic.edit_audit import audit_details
from artemis.api.service.traffic.edit_limits import bounded_edits, check_cost, services_of
from artemis.api.service.traffic.effects import Effect, TrafficWarning, Transition, bounded, measure
from artemis.api.service.traffic.locating import Wanted, locate, zones_of_group
from artemis.api.service.traffic.minimum import check_minimum
from artemis.api.service.traffic.pull_outs import (
    check_replacement,
    ended_for_others,
    operations_on,
    plan_bring_back,
    pulled_out_parts,
    refuse_bridged,
    refuse_one_zone,
    still_out,
)
from artemis.api.service.traffic.rule_memory import memory_edits
from artemis.api.service.traffic.sweeps import wait_for_sweep
from artemis.api.service.traffic.unmatched import explain_unmatched
from artemis.api.service.validation import WriteValidator
from artemis.api.service.writes.commit import commit, optimistic, update
from artemis.api.service.writes.retries import earlier_result, idempotency_key
from artemis.catalog.machines import canonical_address
from artemis.errors import InvalidInput, Unavailable
from artemis.model import canonical
from artemis.outcomes import Managed, Transacted
from artemis.part import Precondition
from artemis.traffic.edits import (
    Begin,
    Edit,
    End,
    Manage,
    ManageWithMinimum,
    OperationsAre,
    PutGroup,
    PutLogical,
    RoutesAre,
)
from artemis.traffic.model import PULL_OUT, Author, GroupKey, Operations, Target
from artemis.traffic.routes import ACTIVE
from artemis.traffic.routing import Routing

UNTIL_MS_MAX = 366 * 86_400_000


class Intent(NamedTuple):
    """Who asks for a change, and how it is to be made."""

    by: Author
    request: object = None
    dry_run: bool = False
    read: ReadOptions | None = None
    """How current the state of a dry run must be. By default, as current as for a change."""
    strict: bool = False
    """Reject the change if a name in it matches nothing."""


class TrafficService:
    """The writes of operators. They raise ``ArtemisError``, and return once lookups on this node show the change."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        consistency: ReadConsistency,
        clock: WallClock,
        filters: DiscoveryFilters | None,
        authorizer: Authorizer,
        validator: WriteValidator,
    ) -> None:
        self._node = node
        self._consistency = consistency
        self._filters = filters
        self._clock = clock
        self._authorizer = authorizer
        self._validator = validator
        self._editing = asyncio.Lock()

    def author(self, call: CallContext, operator: str = "", reason: str | None = None, label: str = "create") -> Author:
        """Describe the origin of a change for the operation log."""
        return Author(operator, "", label, reason, client=call.address or "", at_ms=self._clock.now_ms())

    def duration_until(self, until_ms: int) -> int:
        """The duration of a pull-out that ends at a wall clock time. Raises ``InvalidInput``."""
        duration_ms = until_ms - self._clock.now_ms()
        if not 0 < duration_ms <= UNTIL_MS_MAX:
            raise InvalidInput("until", f"must be a time within the next 366 days, in milliseconds, not {until_ms}")
        return duration_ms

    async def pull_out(
        self,
        call: CallContext,
        wanted: Wanted,
        intent: Intent,
        *,
        duration_ms: int | None = None,
        min_available: int | None = None,
    ) -> Effect:
        """Pull a target out, and report what that changes for clients.

        Raises ``BelowMinimum`` if a service would lose an instance and keep fewer than ``min_available``. A pull-out is
        never rejected for its cost.
        """
        self._authorize_target(call, wanted.target)  # also in a dry run
        await self.prepare(call, intent)
        registry, by = self._node.registry, intent.by
        self._reject_failover_target(wanted.target.canonical)  # also in a dry run
        target = await self._locate(call, wanted, intent, out=True)
        parts = [target]
        if target.kind == "whole-group" and registry.log_format < formats.WHOLE_GROUPS:
            parts = await zones_of_group(registry, target)
        command = _pull_out_command(parts, by, duration_ms)
        conditional = None
        if min_available is not None:
            conditional = ManageWithMinimum(command, parts[0] if len(parts) == 1 else target, min_available)

        # A retry reports the effect of the first attempt.
        were_out, warnings = dict.fromkeys(parts, False), []
        if not self.is_retry(call, intent):
            were_out = {part: bool(operations_on(registry, part)) for part in parts}
            warnings = [each for part in parts for each in check_replacement(registry, part, by, duration_ms)]
            if intent.strict:
                if not all(were_out.values()):
                    await self._require_match(call, target, out=True)
                await refuse_bridged(registry, target.canonical)
            if conditional is not None:
                await check_minimum(self._node, conditional)

        if not intent.dry_run:
            # While an upgrade is held, the state machine cannot check the minimum for several zones of a group.
            if conditional is None or len(parts) > 1:
                await self._commit(call, command, intent.request)
            else:
                await self._commit_with_minimum(call, conditional, intent.request)
        change = Transition(target, all(were_out.values()), True, were_out, dict.fromkeys(parts, True))
        effect = await self._measure(call, change, intent)
        return replace(effect, warnings=bounded([*dict.fromkeys(warnings), *effect.warnings]))

    async def bring_back(self, call: CallContext, wanted: Wanted, intent: Intent, *, ends_all: bool = False) -> Effect:
        """End the author's pull-out of a target, or all of them, and report what that changes for clients."""
        self._authorize_target(call, wanted.target)  # also in a dry run
        await self.prepare(call, intent)
        by = intent.by
        target = await self._locate(call, wanted, intent, out=False, author=None if ends_all else by.operator_id)
        if not self.is_retry(call, intent):
            refuse_one_zone(self._node.registry, target)
            if intent.strict and not pulled_out_parts(self._node.registry, target):
                await self._require_match(call, target, out=False)

        async def attempt() -> Effect:
            registry = self._node.registry
            parts = pulled_out_parts(registry, target) or [target]
            standing = {part: operations_on(registry, part) for part in parts}
            warnings: list[TrafficWarning] = []
            if is_retry := self.is_retry(call, intent):
                staying = standing
                await wait_for_sweep(self._node, call.deadline)
            else:
                ends, staying = plan_bring_back(target, standing, by, ends_all=ends_all)
                ended = [each for part in parts for each in standing[part] if each not in staying[part]]
                warnings = list(dict.fromkeys(ended_for_others(ended, by)))
                if not intent.dry_run:
                    await self._commit_bring_back(call, parts, ends, intent)
                    staying = {part: operations_on(self._node.registry, part) for part in parts}
            before = {part: is_retry or bool(standing[part]) for part in parts}
            after = {part: bool(staying[part]) for part in parts}
            change = Transition(target, any(before.values()), any(after.values()), before, after)
            effect = await self._measure(call, change, intent)
            warnings += still_out(staying) if change.is_out else effect.warnings
            return replace(effect, warnings=bounded(warnings))

        return await update(self._node, call, attempt)

    async def _commit_bring_back(
        self, call: CallContext, parts: Sequence[Target], ends: Sequence[End], intent: Intent
    ) -> None:
        registry = self._node.registry
        if registry.log_format < formats.WHOLE_GROUPS:  # no such pull-out can exist yet
            ends = [each for each in ends if each.target.kind != "whole-group"]
        conditions = None
        if registry.log_format >= formats.GUARDED_BRING_BACKS:
            # Without them, two bring-backs of one author at once would end the pull-outs of others.
            conditions = [OperationsAre(each.canonical, registry.traffic.authors_on(each.canonical)) for each in parts]
        await self._commit(call, Manage(bounded_edits(ends), intent.by), intent.request, conditions)

    async def _locate(
        self, call: CallContext, wanted: Wanted, intent: Intent, *, out: bool, author: str | None = None
    ) -> Target:
        try:
            return await locate(self._node.registry, wanted, out=out, author=author)
        except Rejected:
            if not self.is_retry(call, intent):
                raise
            # The target has become ambiguous since the first attempt. A retry needs it only for its report.
            return replace(wanted.target, region_id=wanted.target.region_id or wanted.default_region)

    async def _require_match(self, call: CallContext, target: Target, *, out: bool) -> None:
        """Raise ``Rejected`` unless ``target`` covers an instance."""
        registry = self._node.registry
        if not await covers_any(registry, target.canonical):
            text = await explain_unmatched(registry, target, self.read_scope(call), pulling_out=out)
            raise guard_refusal(f"{text} Nothing was changed", "no-match")

    async def _measure(self, call: CallContext, change: Transition, intent: Intent) -> Effect:
        registry = self._node.registry  # a snapshot may have replaced the registry
        effect = await measure(registry, self._filters, change, self.read_scope(call))
        return effect if intent.dry_run else replace(effect, existing=UNSET)

    def authorize(self, call: CallContext, service_id: str) -> None:
        """Raise ``PermissionDenied`` if the caller's token is limited to other services."""
        self._authorizer.require_service(call.principal, service_id)

    def _authorize_target(self, call: CallContext, target: Target) -> None:
        # A machine or a whole zone requires permission for all services, even if only the caller's services run there
        # now: the pull-out also covers instances that register later.
        if target.kind == "server":
            self._authorizer.require_all_services(call.principal, "pull out or bring back a machine")
        elif target.is_whole_zone:
            self._authorizer.require_all_services(call.principal, "pull out or bring back a whole zone")
        else:
            self.authorize(call, target.service_id)

    def _authorize_edits(self, call: CallContext, edits: Sequence[Edit]) -> None:
        """Authorize every service and target that ``edits`` change.

        The services cannot be read from the request: the Java API names rows by numeric id, or selects them across all
        services.
        """
        for edit in edits:
            if isinstance(edit, Begin | End):
                self._authorize_target(call, edit.target)
        for service_id in services_of(edits, self._node.registry.traffic):
            self.authorize(call, service_id)
        for instance in (edit.instance for edit in edits if isinstance(edit, PutLogical)):
            # A logical instance's metadata can claim the Eureka address of another service.
            if denial := self._validator.denial(call.principal, instance.service_id, instance.metadata):
                raise PermissionDenied(denial)

    async def prepare(self, call: CallContext, intent: Intent) -> None:
        """Wait until the applied state is current enough to plan a change."""
        if intent.dry_run and intent.read is not None:
            await self._consistency.wait(intent.read)
        else:
            await read_barrier(self._node, call.deadline)

    def is_retry(self, call: CallContext, intent: Intent) -> bool:
        """Whether an earlier attempt of this request has been applied."""
        key = idempotency_key(call.request_id, intent.request)
        return key is not None and isinstance(self._node.registry.outcome_of(key), Managed | Transacted)

    def check_strict(self, call: CallContext, intent: Intent, warnings: Iterable[TrafficWarning]) -> None:
        """Raise ``Rejected`` if a strict request names something that does not exist."""
        unmatched = [each.text for each in warnings if each.code == "no-match"]
        if unmatched and intent.strict and not self.is_retry(call, intent):
            raise guard_refusal(f"{' '.join(unmatched)} Nothing was changed", "no-match")

    def routes_now(self, service_id: str) -> RoutesAre:
        """The condition that the routes of a service (canonical id) are still as this node has them now."""
        return RoutesAre(service_id, self._node.registry.traffic.routing.checksum_of(service_id))

    async def edit(
        self,
        call: CallContext,
        plan: Callable[[Routing], Iterable[Edit]],
        by: Author,
        request: object,
        *,
        reads_rows: bool,
    ) -> int:
        """Apply the edits that ``plan`` computes from the groups and rules, and return the revision.

        ``reads_rows``: whether ``plan`` depends on the current groups and rules. If so, the edits commit only if the
        routes of their services have not changed since ``plan`` ran.
        """
        if reads_rows:
            await read_barrier(self._node, call.deadline)

        async def attempt() -> int:
            async with self._editing_lock(call):
                registry = self._node.registry
                edits = bounded_edits(plan(registry.traffic.routing))
                call.describe = lambda: audit_details(edits, by)
                check_cost(Manage(edits, by), registry.traffic)
                expected = {each: self.routes_now(each) for each in services_of(edits, registry.traffic)}
                if call.principal is not None and call.principal.has_write_limit:
                    self._authorize_edits(call, edits)  # before a refusal tells the caller about other services
                for edit in edits:
                    if isinstance(edit, End):
                        refuse_one_zone(registry, edit.target, edit.operation)
                # Java's API gives each zone its own weight.
                memories = await memory_edits(registry, edits, by, by_name=False)
                read = expected if reads_rows else services_of(memories, registry.traffic)
                conditions = [expected[each] for each in read] if reads_rows or memories else None
                return await self._commit(call, Manage((*edits, *memories), by), request, conditions)

        return await update(self._node, call, attempt)

    async def apply(
        self, call: CallContext, edits: Iterable[Edit], intent: Intent, expected: RoutesAre, memories: Iterable[Edit]
    ) -> int:
        """Apply edits with their ``memory_edits``, and return the revision.

        Raises ``Rejected`` if they are too many or too costly, and ``Outdated`` unless ``expected`` holds.
        """
        async with self._editing_lock(call):
            command = Manage(bounded_edits(edits), intent.by)
            check_cost(command, self._node.registry.traffic)
            return await self._commit(call, Manage((*command.edits, *memories), intent.by), intent.request, [expected])

    @asynccontextmanager
    async def _editing_lock(self, call: CallContext) -> AsyncIterator[None]:
        # Serialize management commands. Otherwise several could pass the cost check against the same state and be
        # batched into one log entry, whose total cost nothing has checked.
        deadline = call.deadline.started()
        is_acquired = False
        try:
            while not is_acquired:  # the deadline may have moved during the wait
                with suppress(TimeoutError):
                    async with asyncio.timeout(deadline.remaining_ms(self._node) / 1000):
                        is_acquired = await self._editing.acquire()
        except Unavailable:
            message = "the deadline passed while waiting for other management changes"
            raise Unavailable(message, definite=True) from None
        try:
            yield
        finally:
            self._editing.release()

    async def pull_outs(self, service_id: str, scope: ServiceScope | None) -> list[Operations]:
        """Targets out of traffic, oldest first.

        A canonical ``service_id`` selects the targets that can affect that service.
        """
        registry = self._node.registry
        policy = registry.failover.policy_of(service_id)
        wanted = {"", service_id}
        if policy:
            wanted.update(f"{service_id}@{region}" for region in policy.regions)
        found = registry.traffic.out_of_traffic()
        selected = [each for each in found if not service_id or canonical(each.target.service_id) in wanted]
        if scope is None or not selected:
            return selected
        machines = {machine async for _, machine in machines_in(registry, scope)}

        def concerns_scope(target: Target) -> bool:
            if target.kind == "server":
                return canonical_address(target.name) in machines
            return target.is_whole_zone or scope.covers(target.service_id)

        return [each async for some in slices(selected) for each in some if concerns_scope(each.target)]

    def read_scope(self, call: CallContext) -> ServiceScope | None:
        """The services that a warning or an error may suggest to the caller."""
        return self._authorizer.read_scope(call.principal)

    def home_regions(self) -> tuple[str, ...]:
        """The regions of the cluster's members. An instance or target without a region counts as being in them."""
        return self._node.registry.traffic.home_regions

    def imported_from(self, service_id: str) -> str | None:
        """The region that a service id such as ``orders@eu`` names, if that region is imported."""
        return self._node.registry.reserved.region_of(canonical(service_id))

    def _reject_failover_target(self, target: Target) -> None:
        """Raise ``InvalidInput`` if the target is another region's instance, named under the local service.

        Such a pull-out would have no effect: it has to name the imported service.
        """
        region_of = self._node.registry.reserved.region_of
        if target.kind == "instance" and (region := region_of(target.name)) and not region_of(target.service_id):
            source = shown(f"{target.service_id}@{region}")
            raise InvalidInput("instance", f"{shown(target.name)} is imported; pull it out of the service {source}")

    async def _commit_with_minimum(self, call: CallContext, command: ManageWithMinimum, request: object) -> None:
        # Checking the minimum for a whole zone is costly, so the lock keeps several such commands from being batched
        # into one log entry.
        async with self._editing_lock(call) if command.target.is_whole_zone else nullcontext():
            await commit(self._node, call, command, Managed, idempotency_key(call.request_id, request))
        await wait_for_sweep(self._node, call.deadline)

    async def _commit(
        self, call: CallContext, command: Manage, request: object, expected: Sequence[Precondition] | None = None
    ) -> int:
        if call.principal is not None and call.principal.has_write_limit:
            self._authorize_edits(call, command.edits)
        node, key = self._node, idempotency_key(call.request_id, request)
        if node.registry.imports.by_name:
            for edit in command.edits:
                if isinstance(edit, Begin):
                    self._reject_failover_target(edit.target.canonical)
        # An earlier attempt in an older log format may have had the other form.
        if expected is None:
            await commit(node, call, command, (Managed, Transacted), key)
        elif earlier_result(node, key) is None:
            await commit(node, call, optimistic([command], expected), (Managed, Transacted), key)
        return await wait_for_sweep(node, call.deadline)


def _pull_out_command(targets: Iterable[Target], by: Author, duration_ms: int | None) -> Manage:
    edits: list[Edit] = []
    for target in targets:
        if target.kind == "group":
            # A group can be pulled out only if it exists, so create it if necessary.
            key = GroupKey(target.service_id, target.region_id, target.zone_id, target.name)
            edits.append(PutGroup(key, "", None, ACTIVE, create_only=True))
        edits.append(Begin(target, PULL_OUT, duration_ms))
    return Manage(bounded_edits(edits), by)
