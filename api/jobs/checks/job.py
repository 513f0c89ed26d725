"""The node's job for health checks: follows the applied state, assigns probes, and proposes reports.

A failure that one member reports is a *suspicion* until a second member confirms or overrules it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from typing import NoReturn

from artemis import formats
from artemis.api.common.checks.targets import CheckTarget, resolve_target
from artemis.api.jobs.checks.coordinator import ClusterFacts, Coordinator
from artemis.api.jobs.checks.process import ProbingProcess
from artemis.api.service.discovery.consistency import is_current
from artemis.api.service.replicated_registry import JOB_EXTENSION_MS_MAX, ReplicatedRegistry
from artemis.checks.commands import Report
from artemis.checks.table import Check, CheckTable
from artemis.errors import InvalidInput, Unavailable
from artemis.outcomes import Reported

logger = logging.getLogger(__name__)

TICK_S = 0.05
REPORT_S = 2.0
"""Maximum interval between two reports. A member counts as a prober for three such intervals after its last report."""
REPORT_TIMEOUT_MS = 2_000
REVIEW_BATCH_SIZE = 200
"""Checks reviewed in one event-loop iteration. A new assignment takes some tens of microseconds."""


class CheckJob:
    """Makes this node a prober while it is an up-to-date voter with ``check_networks`` and a live probing process."""

    def __init__(self, node: ReplicatedRegistry, process: ProbingProcess) -> None:
        self.process = process
        self.overruled: Counter[str] = Counter()
        """The number of suspicions that this node has overruled, by the member that raised them."""
        self._node = node
        self._node_id = node.status().node_id
        self._coordinator = Coordinator(self._node_id, self._target_of)
        self._generation = process.generation
        self._table: CheckTable | None = None
        """The table that was last reviewed, at ``_version``.

        Installing a snapshot replaces the registry's table object, which triggers a full review.
        """
        self._version = 0
        self._probers: list[str] = []
        self._changed: set[int] = set()
        """Ids of changed checks.

        They are reviewed before ``_backlog``, because a suspicion may be waiting for confirmation.
        """
        self._backlog: list[int] = []
        """Ids of the checks that a full review of the table has yet to visit."""
        self._reporting: asyncio.Task[None] | None = None
        self._reported_at = -math.inf
        self._has_checks = asyncio.Event()
        process.on_observation = self._coordinator.observe
        node.on_applied(self._on_applied)

    @property
    def probers(self) -> list[str]:
        """The members that probe, according to the applied state."""
        registry = self._node.registry
        return registry.checks.probers(registry.expiry_clock_ms) if registry.checks.table.probed_count else []

    @property
    def probers_required(self) -> int:
        """The number of members that must see a failure before a check fails. 0 while no check needs probes."""
        return min(2, len(self._voters())) if self._node.registry.checks.table.probed_count else 0

    async def run(self) -> NoReturn:
        """Run until cancelled. Without checks it sleeps, and the probing process is not started."""
        try:
            await self._follow_checks()
        except Exception:
            logger.exception("this member no longer probes health checks; restart it")
            raise

    async def _follow_checks(self) -> NoReturn:
        while True:
            if not self._node.registry.checks.table.probed_count:
                self._stand_down()
                self._has_checks.clear()
                await self._has_checks.wait()
            has_more = self._tick()
            await asyncio.sleep(0 if has_more else TICK_S)

    def _on_applied(self, _index: int) -> None:
        if self._node.registry.checks.table.probed_count:
            self._has_checks.set()

    def _tick(self) -> bool:
        """Review a batch of checks, and report if that is due. Returns whether more checks wait for their review."""
        voters = self._voters()
        may_probe = self.process.is_enabled and self._node_id in voters
        if may_probe:
            self.process.start()
        is_ready = may_probe and self.process.is_responsive and is_current(self._node.status())
        if not is_ready or self._generation != self.process.generation:
            self._stand_down()
            return False
        has_more = not self.process.is_congested and self._review()
        self._report_if_due(alone=len(voters) == 1)
        return has_more

    def _voters(self) -> list[str]:
        return [member.node_id for member in self._node.members().members if member.votes]

    def _stand_down(self) -> None:
        """Stop probing, and discard all results, which may date from a time when this member was partitioned."""
        self.process.send(self._coordinator.release_all())
        self._generation, self._table = self.process.generation, None
        self._changed, self._backlog = set(), []

    def _review(self) -> bool:
        table, probers, assigned = self._node.registry.checks.table, self.probers, self._coordinator.assigned
        changed = table.changed_since(self._version) if table is self._table else None
        self._changed.update(changed or ())
        if changed is None or probers != self._probers:
            self._backlog = [*table.by_id, *(assigned.keys() - table.by_id.keys())]
        self._table, self._version, self._probers = table, table.version, probers
        instructions = []
        for _ in range(min(REVIEW_BATCH_SIZE, len(self._changed) + len(self._backlog))):
            check_id = self._changed.pop() if self._changed else self._backlog.pop()
            if instruction := self._coordinator.review(check_id, table.by_id.get(check_id), probers):
                instructions.append(instruction)
        self.process.send(instructions)
        return bool(self._changed or self._backlog)

    def _target_of(self, check: Check) -> CheckTarget | None:
        instance = self._node.registry.subject_of(check)
        try:
            return None if instance is None else resolve_target(check.definition, instance)
        except InvalidInput as exc:  # a node of another version accepted a definition that is invalid here
            logger.warning("a check of instance %r cannot be probed: %s", check.key.instance_id, exc)
            return None

    def _report_if_due(self, *, alone: bool) -> None:
        if self._reporting is not None and not self._reporting.done():
            return
        registry, now = self._node.registry, asyncio.get_running_loop().time()
        updates_reasons = registry.log_format >= formats.LATEST_REASONS
        facts = ClusterFacts(registry.clock_ms, alone, registry.checks.removal_suspended, updates_reasons)
        results = self._coordinator.take_results(facts)
        if results or now + TICK_S > self._reported_at + REPORT_S:
            suspects = [self._coordinator.assigned[result.id].check.suspect for result in results]
            self._reported_at = now
            self._reporting = asyncio.create_task(self._propose(Report(self._node_id, tuple(results), alone), suspects))

    async def _propose(self, report: Report, suspects: list[str | None]) -> None:
        try:
            outcome = await self._node.propose(
                report, timeout_ms=REPORT_TIMEOUT_MS, extension_ms_max=JOB_EXTENSION_MS_MAX
            )
        except Unavailable as exc:
            logger.debug("the results of checks are not reported yet: %s", exc)
            outcome = None
        if not isinstance(outcome, Reported):
            self._coordinator.retry(report.results)
            self._reported_at = -math.inf
            return
        skipped = set(outcome.skipped)
        for position, (result, suspect) in enumerate(zip(report.results, suspects, strict=True)):
            overrules = result.kind in ("pass", "warn") and position not in skipped
            if overrules and suspect is not None and suspect != self._node_id:
                self.overruled[suspect] += 1
