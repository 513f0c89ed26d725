"""Traffic management: pull-outs, and edits of the management plane.

A pull-out drains a target: an instance, a machine, a zone, or a group of a service. It also covers instances that
register later, and it does not affect leases. Each call is one command, so all of its edits take effect or none does.

``request`` arguments are the decoded request. They tell a retry from a different request with the same request id.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from typing import NamedTuple

from msgspec.structs import replace

from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.read_limits import machines_in
from artemis.api.service.clock import WallClock
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.discovery.consistency import ReadConsistency, ReadOptions
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.errors import PermissionDenied, Rejected
from artemis.api.service.history import actor_suffix
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import slices
from artemis.api.service.text import shown
from artemis.api.service.traffic.availability import describe
from artemis.api.service.traffic.edit_audit import audit_details
from artemis.api.service.traffic.edit_limits import bounded_edits, check_cost, services_of
from artemis.api.service.traffic.effects import Effect, TrafficWarning, bounded, measure
from artemis.api.service.traffic.minimum import check_minimum
from artemis.api.service.traffic.sweeps import wait_for_sweep
from artemis.api.service.validation import WriteValidator
from artemis.api.service.writes.commit import commit, optimistic, update
from artemis.api.service.writes.retries import earlier_result, idempotency_key
from artemis.auth.scopes import ServiceScope
from artemis.errors import InvalidInput, Unavailable
from artemis.machines import canonical_address
from artemis.management.edits import Begin, Edit, End, Manage, ManageWithMinimum, PutGroup, PutLogical, RoutesAre
from artemis.management.model import Author, GroupKey, Operations, Target
from artemis.management.routes import ACTIVE
from artemis.management.routing import Routing
from artemis.model import canonical
from artemis.nodes.migration import NODE_MAINTENANCE
from artemis.nodes.sweep import SERVICE_MAINTENANCE
from artemis.outcomes import Managed, Transacted

PULL_OUT = "pull-out"
"""Name of a pull-out in the operation log, unless the protocol has its own."""
UNTIL_MS_MAX = 366 * 86_400_000
_MAINTENANCE = frozenset({SERVICE_MAINTENANCE, NODE_MAINTENANCE})
"""Names of the pull-outs that store Consul's maintenance mode."""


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
        target: Target,
        by: Author,
        *,
        operation: str = PULL_OUT,
        duration_ms: int | None = None,
        request: object = None,
    ) -> int:
        """Take a target out of traffic, and return the revision. A pull-out is never rejected for its cost."""
        return await self._commit(call, _pull_out_command(target, by, operation, duration_ms), request)

    async def bring_back(
        self, call: CallContext, target: Target, by: Author, *, operation: str | None = None, request: object = None
    ) -> int:
        """End the target's pull-out named ``operation``, or all its pull-outs if None, and return the revision."""
        return await self._commit(call, Manage((End(target, operation),), by), request)

    async def change(
        self,
        call: CallContext,
        target: Target,
        intent: Intent,
        *,
        out: bool,
        duration_ms: int | None = None,
        min_available: int | None = None,
    ) -> Effect:
        """Pull a target out or bring it back, and report what that changes for clients.

        A pull-out raises ``BelowMinimum`` if a service would lose an instance and keep fewer than ``min_available``.
        """
        self._authorize_target(call, target)  # also in a dry run
        await self.prepare(call, intent)
        registry = self._node.registry
        if out:
            self._reject_failover_target(target.canonical)  # also in a dry run
        if target.kind == "server":
            # An earlier pull-out may be stored under another spelling of an IPv6 address.
            stored = ":" not in target.name or registry.management.operations_on(target.canonical)
            target = target if stored else replace(target, name=canonical_address(target.name))
        # A retry reports the effect of the first attempt.
        is_retry = self.is_retry(call, intent)
        standing = registry.management.operations_on(target.canonical)
        was_out = not out if is_retry else bool(standing)
        replaced = list(_time_limit_warnings(standing, duration_ms)) if out and not is_retry else []
        # Undoing an operator's pull-out must not end the maintenance that the instance's owner has begun.
        names = {operation.name for row in standing for operation in row.operations}
        keeps_maintenance = not out and bool(names & _MAINTENANCE) and (is_retry or bool(names - _MAINTENANCE))

        async def effect() -> Effect:
            state = self._node.registry  # a snapshot may have replaced the registry
            if keeps_maintenance:
                measured = await measure(state, self._filters, target, self.read_scope(call), was_out=True, is_out=True)
                text = f"The {describe(target)} is still out: it is in Consul's maintenance mode."
                return replace(measured, warnings=[TrafficWarning("still-out", text)])
            measured = await measure(
                state,
                self._filters,
                target,
                self.read_scope(call),
                was_out=was_out,
                is_out=out,
                min_available=min_available or 0,
            )
            return replace(measured, warnings=bounded([*replaced, *measured.warnings]))

        conditional = None
        if min_available is not None:
            pull_out = _pull_out_command(target, intent.by, PULL_OUT, duration_ms)
            conditional = ManageWithMinimum(pull_out, target, min_available)
            if not is_retry:
                await check_minimum(self._node, conditional)
        if intent.dry_run or intent.strict:
            expected = await effect()
            self.check_strict(call, intent, expected.warnings)
            if intent.dry_run:
                return expected
        if conditional is not None:
            await self._commit_with_minimum(call, conditional, intent.request)
        elif out:
            await self.pull_out(call, target, intent.by, duration_ms=duration_ms, request=intent.request)
        elif keeps_maintenance:
            ends = tuple(End(target, name) for name in sorted(names - _MAINTENANCE))
            await self._commit(call, Manage(ends, intent.by), intent.request)
        else:
            await self.bring_back(call, target, intent.by, request=intent.request)
        return await effect()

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
        for service_id in services_of(edits, self._node.registry.management):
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
            await self.catch_up(call)

    async def catch_up(self, call: CallContext) -> None:
        """Wait until this node has applied every acknowledged write."""
        await read_barrier(self._node, call.deadline)

    def is_retry(self, call: CallContext, intent: Intent) -> bool:
        """Whether an earlier attempt of this request has been applied."""
        key = idempotency_key(call.request_id, intent.request)
        return key is not None and isinstance(self._node.registry.outcome_of(key), Managed | Transacted)

    def check_strict(self, call: CallContext, intent: Intent, warnings: Iterable[TrafficWarning]) -> None:
        """Raise ``Rejected`` if a strict request names something that does not exist."""
        unmatched = [each.text for each in warnings if each.code == "no-match"]
        if unmatched and intent.strict and not self.is_retry(call, intent):
            raise Rejected(f"{' '.join(unmatched)} Nothing was changed.")

    def routes_now(self, service_id: str) -> RoutesAre:
        """The condition that the routes of a service (canonical id) are still as this node has them now."""
        return RoutesAre(service_id, self._node.registry.management.routing.checksum_of(service_id))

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
            await self.catch_up(call)

        async def attempt() -> int:
            async with self._editing_lock(call):
                management = self._node.registry.management
                edits = bounded_edits(plan(management.routing))
                call.describe = lambda: audit_details(edits, by)
                expected = [self.routes_now(each) for each in services_of(edits, management)] if reads_rows else None
                return await self._apply(call, edits, by, request, expected)

        return await update(self._node, call, attempt)

    async def apply(
        self,
        call: CallContext,
        edits: Iterable[Edit],
        by: Author,
        request: object = None,
        expected: Sequence[RoutesAre] | None = None,
    ) -> int:
        """Apply arbitrary edits, and return the revision.

        Raises ``Rejected`` if they are too many or too costly, and ``Outdated`` unless all of ``expected`` hold.
        """
        async with self._editing_lock(call):
            return await self._apply(call, edits, by, request, expected)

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

    async def _apply(
        self,
        call: CallContext,
        edits: Iterable[Edit],
        by: Author,
        request: object,
        expected: Sequence[RoutesAre] | None,
    ) -> int:
        command = Manage(bounded_edits(edits), by)
        check_cost(command, self._node.registry.management)
        return await self._commit(call, command, request, expected)

    async def pull_outs(self, service_id: str, scope: ServiceScope | None) -> list[Operations]:
        """Targets out of traffic, oldest first.

        A canonical ``service_id`` selects the targets that can affect that service.
        """
        registry = self._node.registry
        policy = registry.failover.policy_of(service_id)
        wanted = {"", service_id}
        if policy:
            wanted.update(f"{service_id}@{region}" for region in policy.regions)
        found = registry.management.out_of_traffic()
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
        return self._node.registry.management.home_regions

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
        self, call: CallContext, command: Manage, request: object, expected: Sequence[RoutesAre] | None = None
    ) -> int:
        if call.principal is not None and call.principal.has_write_limit:
            self._authorize_edits(call, command.edits)
        node, key = self._node, idempotency_key(call.request_id, request)
        if node.registry.imports.by_name:
            for edit in command.edits:
                if isinstance(edit, Begin):
                    self._reject_failover_target(edit.target.canonical)
        if expected is None:
            await commit(node, call, command, Managed, key)
        elif earlier_result(node, key) is None:
            await commit(node, call, optimistic([command], expected), Transacted, key)
        return await wait_for_sweep(node, call.deadline)


def _pull_out_command(target: Target, by: Author, operation: str, duration_ms: int | None) -> Manage:
    edits: list[Edit] = [Begin(target, operation, duration_ms)]
    if target.kind == "group":
        # A group can be pulled out only if it exists, so create it if necessary.
        key = GroupKey(target.service_id, target.region_id, target.zone_id, target.name)
        edits.insert(0, PutGroup(key, "", None, ACTIVE, create_only=True))
    return Manage(tuple(edits), by)


def _time_limit_warnings(standing: Iterable[Operations], duration_ms: int | None) -> Iterator[TrafficWarning]:
    """Warn if the new pull-out replaces an earlier one on the same target, and so changes when that one expires."""
    for earlier in (operation for row in standing for operation in row.operations):
        if earlier.name == PULL_OUT and (earlier.until_ms, duration_ms) != (None, None):
            had = "no time limit" if earlier.until_ms is None else "a time limit"
            now = "lasts until it is brought back" if duration_ms is None else "expires at the new time"
            who = shown(earlier.by.operator_id) + actor_suffix(earlier.by.actor)
            text = f"This replaces the pull-out by {who}, which had {had}. It now {now}."
            yield TrafficWarning("replaced", text)
