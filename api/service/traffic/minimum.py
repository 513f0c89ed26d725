"""Predicts whether a pull-out (drain) would leave each service at least ``min_available`` available instances.

The state machine decides when it applies the command (``artemis.management.minimum``). The prediction runs the same
count, yielding to the event loop between batches. It serves dry runs, and keeps the repeated attempts of waiting
clients out of the Raft log.
"""

from __future__ import annotations

from collections.abc import Sequence

from artemis.api.service.endpoints import endpoint_of
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer
from artemis.api.service.traffic.availability import Availability
from artemis.api.service.writes.refusals import error_for
from artemis.management.edits import ManageWithMinimum
from artemis.management.minimum import MinimumCheck
from artemis.weights import own_weight


async def check_minimum(node: ReplicatedRegistry, command: ManageWithMinimum) -> None:
    """Raise the error that ``command`` would get in the applied state, such as ``BelowMinimum``."""
    registry = node.registry
    check = MinimumCheck(registry.management, registry, command.target, command.min_available)
    slicer = Slicer(MEDIUM_BATCH_SIZE)
    for work in check.steps():
        await slicer.spend(work)
    if refusal := check.refusal(registry.revision):
        raise error_for(refusal, command, registry)


class ServingAddresses:
    """Counts the distinct addresses (host and port) of a service's available instances with a weight above 0.

    The minimum itself counts instances, because workers and virtual IPs share addresses on purpose. Counting stops at
    ``enough``. As for the minimum, logical instances count only in a service without registered ones.
    """

    def __init__(self, enough: int) -> None:
        self._enough = enough
        self._has_registered = False
        self._addresses: set[object] = set()

    def add(self, instances: Sequence[Availability]) -> None:
        """Add a batch. Registered instances must come before logical ones."""
        for each in instances:
            if len(self._addresses) >= self._enough:
                return
            if each.record is not None:
                self._has_registered = True
            elif self._has_registered:
                return
            if each.available and own_weight(each.instance):
                if endpoint := endpoint_of(each.instance):
                    host, _, port, _ = endpoint
                    self._addresses.add((host, port))
                else:
                    self._addresses.add(each.instance.key)  # nothing shows that it shares an address

    @property
    def count(self) -> int:
        return len(self._addresses)
