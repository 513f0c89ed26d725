"""Applies a *set*: a named group of object definitions from the files of ``artemis apply``.

All definitions are validated first, and the whole result is compared with the quotas. Then the changes are committed as
one transaction, on the condition that neither their objects nor the set has changed meanwhile. Changes that do not fit
into the transaction are reported as pending, and the client repeats its request.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from artemis.api.common.apply.definitions import OBJECTS_MAX, SECTIONS
from artemis.api.common.apply.messages import ApplyRequest, ApplyResult, KeyDeletion, Problem
from artemis.api.service.access.guard import DENIALS
from artemis.api.service.access.principal import ClientCredentials
from artemis.api.service.apply.access import AccessPlanner, audit_line
from artemis.api.service.apply.planning import ObjectPlanner, Services
from artemis.api.service.apply.set_plan import ObjectOperation, SetPlan
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.commit import ATTEMPTS_MAX, Outdated, commit, update
from artemis.api.service.writes.retries import earlier_result, idempotency_key
from artemis.deduplication import RequestId
from artemis.errors import InvalidInput, Unavailable
from artemis.outcomes import KeysWritten, Transacted
from artemis.registry import Registry
from artemis.traffic.model import Author


class Caller(NamedTuple):
    by: Author
    credentials: ClientCredentials
    """They tell whether the caller is an admin, also in an access mode without ``CallContext.principal``."""
    is_preview: bool
    """It only wants a dry run, for which it is enough to be able to read the objects."""


class ApplyService:
    """Makes the cluster match the definitions of a set."""

    def __init__(self, node: ReplicatedRegistry, services: Services) -> None:
        self._node = node
        self._services = services

    async def apply(self, call: CallContext, request: ApplyRequest, caller: Caller) -> ApplyResult:
        """Validate, compare and commit. Problems with the definitions are returned; all other errors are raised."""
        node = self._node
        call.describe = lambda: {"set": request.set, "by": request.by, "dry_run": request.dry_run}
        if sum(len(getattr(request.objects, section)) for section in SECTIONS) > OBJECTS_MAX:
            raise InvalidInput("objects", f"a set may define {OBJECTS_MAX} objects")
        await read_barrier(node, call.deadline)
        # Stop the deadline from running down, because planning a large set can take longer than the timeout. Each later
        # step gets all the time that is left now.
        call.deadline = call.deadline.remaining(node)
        key = None if request.dry_run else idempotency_key(call.request_id, ("apply", msgspec.json.encode(request)))
        return await update(node, call, lambda: self._attempt(call, request, caller, key))

    async def _attempt(
        self, call: CallContext, request: ApplyRequest, caller: Caller, key: RequestId | None
    ) -> ApplyResult:
        registry = self._node.registry
        is_replay = earlier_result(self._node, key) is not None
        call.included_lines = ()
        services, force = self._services, request.force is True
        access = self._access_planner(call, request, caller.credentials)
        planner = ObjectPlanner(services, registry, call.principal, caller.by, access, force=force)
        plan = SetPlan(planner, registry, request, is_preview=caller.is_preview)
        await plan.compute()
        if planner.was_denied_admin and plan.result.problems:
            with contextlib.suppress(*DENIALS):  # logs and counts the denial, as for the routes that require admin
                services.authorizer.authorize(caller.credentials, "admin", "/api/apply")
        # Planning yields, so a concurrent apply of this set may have made the plan inconsistent. A dry run tolerates
        # that, because it only reports on each object separately.
        if self._node.registry is not registry or (plan.is_outdated() and not request.dry_run):
            raise Outdated
        result = plan.result
        if is_replay:
            if result.problems:
                raise Unavailable("an earlier attempt was applied, and the cluster has changed since", definite=False)
            result.replayed, result.more = True, bool(plan.operations or result.spared)
        elif result.spared and not (request.dry_run or result.problems or plan.operations):
            text = f"the prune is incomplete: {', '.join(result.spared)} must be pruned with another token"
            result.problems.append(Problem("", text))
        if result.problems and not caller.is_preview:  # the dry run that begins an apply is all there is of it
            call.describe = lambda: {"set": request.set, "by": request.by, "dry_run": False}
        if is_replay or request.dry_run or result.problems or not plan.operations:
            return result

        batch = plan.first_batch()
        changes = [each.change for each in batch if each.change is not None]
        described = {**call.describe(), "changes": [f"{each.action} {each.object}" for each in changes]}
        call.describe = lambda: described
        lines = filter(None, (audit_line(each.step, registry) for each in batch))
        call.included_lines = [(name, {**fields, "set": request.set}) for name, fields in lines]
        for step in (await self._commit(call, registry, plan, batch, key)).outcomes:
            if isinstance(step, KeysWritten) and step.deleted:
                result.key_deletion = KeyDeletion(step.revision, self._services.keys.undoable(step.revision))
        for change in changes:
            change.applied = True
        # A prune that has spared something fails in a last request, because a failed one must change nothing.
        result.more = len(batch) < len(plan.operations) or bool(result.spared)
        return result

    def _access_planner(
        self, call: CallContext, request: ApplyRequest, credentials: ClientCredentials
    ) -> AccessPlanner | None:
        """The planner of tokens and issuers. None unless the caller is an admin."""
        services, authorizer = self._services, self._services.authorizer
        if not authorizer.is_admin(credentials):
            return None
        variables = request.variables or {}
        paths = {token.name: f"tokens[{position}].secret" for position, token in enumerate(request.objects.tokens)}
        return AccessPlanner(
            self._node.registry,
            authorizer.authenticator,
            services.issuers,
            call,
            authorizer.identify(credentials),
            {name: variables[path] for name, path in paths.items() if path in variables},
            now_ms=services.clock.now_ms(),
            force=request.force is True,
        )

    async def _commit(
        self,
        call: CallContext,
        registry: Registry,
        plan: SetPlan,
        batch: Sequence[ObjectOperation],
        key: RequestId | None,
    ) -> Transacted:
        """Commit a batch, or raise ``Outdated``.

        After a conflict with an apply of another set, the same plan is proposed again.
        """
        for _ in range(ATTEMPTS_MAX):
            if self._node.registry is not registry or plan.is_outdated(batch):
                break
            transaction = plan.transaction(batch)
            if registry.failed_condition(transaction) is not None:
                break
            with contextlib.suppress(Outdated):
                return await commit(self._node, call, transaction, Transacted, key)
        raise Outdated
