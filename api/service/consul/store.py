"""Commits the writes of Consul's API. Each is one transaction, whose conditions are what it has read."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from artemis.access.scopes import ServiceScope
from artemis.api.common.errors import PermissionDenied
from artemis.api.config.settings import HttpSettings
from artemis.api.service.checks.service import TTL_BATCH_MAX
from artemis.api.service.consul.draft import Draft, Write
from artemis.api.service.consul.reading import Reading
from artemis.api.service.consul.shared import SharedServices
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.pacing import max_delay_s
from artemis.api.service.registration.batching import Batcher
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.traffic.sweeps import wait_for_sweep
from artemis.api.service.writes.commit import Outdated, commit, update
from artemis.api.service.writes.retries import earlier_result
from artemis.checks.commands import TtlVerdict
from artemis.checks.table import Check
from artemis.consul.model import CheckReport, DeclareHost, DeleteNode, EditNode, ReportChecks
from artemis.outcomes import Reported, Transacted

_node_sweep = attrgetter("consul_nodes.sweep")

Plan = Callable[[Draft], Awaitable[None]]
"""Reads the state through a draft, and adds the steps of a write to it."""


class Written(NamedTuple):
    """The result of a write."""

    revision: int
    """A read at this revision shows all effects of the write."""
    outcome: Transacted | None = None
    """None if nothing was committed: the write had nothing to do, or was a retry."""


class RegistrationStore:
    """What the agent API and the catalog API share. Writes raise ``ArtemisError``."""

    def __init__(self, node: ReplicatedRegistry, services: SharedServices, settings: HttpSettings) -> None:
        self._node = node
        self._services = services
        self._settings = settings
        self._reports = Batcher[CheckReport, Reported](
            node, services.clock.now_ms, lambda reports, _: ReportChecks(reports), Reported, TTL_BATCH_MAX
        )

    def reading(self, scope: ServiceScope | None) -> Reading:
        """Queries on the state that this node has applied."""
        return Reading(self._node, scope)

    def read_scope(self, call: CallContext) -> ServiceScope | None:
        """The services that the caller may read."""
        return self._services.authorizer.read_scope(call.principal)

    def draft(self, write: Write) -> Draft:
        """An empty attempt at ``write``, on the state that this node has applied."""
        return Draft(self._node, self._services, self._settings, write)

    def require_writable(self, *ids: str) -> None:
        """Raise ``PermissionDenied`` if one of these service names or ids belongs to an imported region."""
        self._services.validator.require_writable(*ids)

    async def update(self, write: Write, plan: Plan) -> Written:
        """Let ``plan`` fill a draft from the current state, and commit it. Retries if a concurrent write conflicts."""
        return await update(self._node, write.call, partial(self._attempt, write, plan))

    async def _attempt(self, write: Write, plan: Plan) -> Written:
        """Plan a write once, and commit it. Raises ``Outdated`` if what the plan has read is no longer true."""
        node = self._node
        call = write.call
        # Catch up first. The state machine detects stale reads, but most errors and no-op writes never reach it.
        await read_barrier(node, call.deadline)
        if earlier_result(node, write.key) is not None:
            return Written(await wait_for_sweep(node, call.deadline, _node_sweep))

        draft = self.draft(write)
        call.describe = draft.audit_details
        await plan(draft)
        transaction = draft.transaction()
        if not transaction.steps and write.key is None:  # with a request id, even an empty write has to be remembered
            if node.registry.failed_condition(transaction) is not None:
                raise Outdated
            return Written(node.registry.revision)

        outcome = await commit(node, call, transaction, Transacted, write.key)
        # Later log entries propagate a node's change to its instances. Wait for them, so the client reads its write.
        if any(isinstance(step, EditNode | DeleteNode | DeclareHost | ReportChecks) for step in transaction.steps):
            return Written(await wait_for_sweep(node, call.deadline, _node_sweep), outcome)
        return Written(outcome.revision, outcome)

    async def report(self, call: CallContext, check: Check, verdict: TtlVerdict, note: str) -> int | None:
        """Report to a service's TTL check, batched with other reports.

        Returns the revision, or None if the check is gone.
        """
        registry = self._node.registry
        if denial := self._services.authorizer.service_denial(call.principal, check.key.service_id):
            raise PermissionDenied(denial)
        # A report that changes the verdict is not delayed for batching.
        due_ms = registry.checks.timers.due_ms.get(check.id, 0) if check.verdict == verdict else 0
        left = call.deadline.remaining(self._node)
        max_delay = max_delay_s(call.idle_s, left.timeout_ms, max(0, due_ms - registry.clock_ms))
        outcome, position = await self._reports.commit([CheckReport(check.id, verdict, note)], left, max_delay)
        return None if position in outcome.skipped else outcome.revision
