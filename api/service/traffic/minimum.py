"""Predicts whether a pull-out (drain) would leave each service at least ``min_available`` available instances.

The state machine decides when it applies the command (``artemis.traffic.minimum``). The prediction runs the same
count, yielding to the event loop between batches. It serves dry runs, and keeps the repeated attempts of waiting
clients out of the Raft log. It counts addresses in every log format, so that it also protects a cluster whose upgrade
is not finalized, although not against concurrent pull-outs.
"""

from __future__ import annotations

from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, Slicer
from artemis.api.service.writes.refusals import error_for
from artemis.traffic.edits import ManageWithMinimum
from artemis.traffic.minimum import MinimumCheck


async def check_minimum(node: ReplicatedRegistry, command: ManageWithMinimum) -> None:
    """Raise the error that ``command`` would get in the applied state, such as ``BelowMinimum``."""
    registry = node.registry
    check = MinimumCheck(registry.traffic, registry, command.target, command.min_available, by_address=True)
    slicer = Slicer(MEDIUM_BATCH_SIZE)
    for work in check.steps():
        await slicer.spend(work)
    if refusal := check.refusal(registry.revision):
        raise error_for(refusal, command, registry)
