"""Consul nodes whose maintenance mode or critical check hides instances that registered afterwards.

A node outlives its host. A new host that gets the same address inherits the node's state, which nobody then expects.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing
from itertools import chain
from typing import NamedTuple

from artemis.access.scopes import ServiceScope
from artemis.api.common.text import shown
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.registration.input_warnings import InputWarning
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer, weight
from artemis.catalog.alarms import node_name_of
from artemis.consul.model import NodeCheck, NodeEntry
from artemis.model import Instance, Record, canonical

FAILURES_MAX = 20
SEARCH_TIMEOUT_S = 0.1
"""With the search for unavailable services, a status report must stay well below the 0.67 s of ``artemis status``."""


class NodeFailure(NamedTuple):
    """The maintenance mode (no ``check``) or a critical check of a node, and the later registrations that it hides."""

    entry: NodeEntry
    check: NodeCheck | None
    hidden: list[Record]


class HidingNodes:
    """Warns those who register on such a node, and reports it to operators."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node

    @property
    def may_exist(self) -> bool:
        """False in most clusters, in which case registrations need no further work."""
        return bool(self._node.registry.consul_nodes.alarms)

    def warnings(self, registered: Iterable[tuple[str, str]]) -> list[InputWarning]:
        """A warning about the first hidden instance among pairs of a node name and a service id, if there is one."""
        if not self.may_exist:
            return []
        nodes = self._node.registry.consul_nodes
        for name, service_id in registered:
            entry = nodes.effective(name)
            if entry is not None and entry.hides(canonical(service_id)):
                state = "has a critical check" if entry.maintenance is None else "is in maintenance mode"
                text = f"The instance is hidden, because its Consul node {shown(name)} {state}. See artemis status."
                return [InputWarning("hidden", text)]
        return []

    async def warnings_about(self, instances: Iterable[Instance]) -> list[InputWarning]:
        """A warning about the first of these instances that its node hides, if there is one."""
        if not self.may_exist:
            return []
        slicer = Slicer(MEDIUM_BATCH_SIZE)
        for instance in instances:
            if found := self.warnings([(node_name_of(instance), instance.service_id)]):
                return found
            await slicer.spend()
        return []

    async def search(self, scope: ServiceScope | None) -> tuple[list[NodeFailure], bool]:
        """Up to ``FAILURES_MAX`` failures that hide later registrations in ``scope``, and whether that is all."""
        failures: list[NodeFailure] = []
        try:
            async with asyncio.timeout(SEARCH_TIMEOUT_S), aclosing(self._failures(scope)) as found:
                async for failure in found:
                    if len(failures) == FAILURES_MAX:
                        return failures, False
                    failures.append(failure)
        except TimeoutError:
            return failures, False
        return failures, True

    async def _failures(self, scope: ServiceScope | None) -> AsyncGenerator[NodeFailure, None]:
        nodes, slicer = self._node.registry.consul_nodes, Slicer(MEDIUM_BATCH_SIZE)
        for name in list(nodes.alarms):
            entry = nodes.get(name) or NodeEntry(name)
            first_lease_ids = nodes.first_hidden_lease_ids.get(name, {})
            address = nodes.hosts.address_by_name.get(name, name)
            at_address = nodes.get(address) or NodeEntry(address)
            for key, check in entry.failures().items():
                # A declared host also hides the instances at its address. A mirror of the failure reports them itself.
                names = [name] if key in at_address.failures() else [name, address]
                hidden: dict[int, Record] = {}
                for record in chain.from_iterable(map(nodes.candidates, names)):
                    if (
                        record.node_verdict == "failing"
                        and self._is_later(record, entry, check, first_lease_ids.get(key))
                        and (check is None or check.applies_to(record.service_id))
                        and may_read(scope, record.service_id)
                        and node_name_of(record.instance) in names
                    ):
                        hidden[record.lease_id] = record
                    await slicer.spend(weight(record))
                if hidden:
                    yield NodeFailure(entry, check, list(hidden.values()))
                await slicer.spend()
            await slicer.spend()

    def _is_later(self, record: Record, entry: NodeEntry, check: NodeCheck | None, first_lease_id: int | None) -> bool:
        """Whether an instance registered after a failure began."""
        if first_lease_id is not None:
            return record.lease_id >= first_lease_id
        # The failure began before ``formats.FAILURE_ORDER``, so its start can only be estimated.
        if check is not None and check.status is not None:
            running = self._node.registry.checks.table.by_id.get(check.status.id)
            return running is not None and record.granted_ms > running.since_ms
        return record.revision > entry.revision  # it began with the last edit of the node, or earlier
