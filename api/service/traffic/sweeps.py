"""Waits for a sweep: a change that the state machine applies to many instances over several log entries.

Pull-outs (drains) and changes of a Consul node are applied in this way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from operator import attrgetter
from typing import Protocol

from artemis.api.service.context import Deadline
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import Unavailable
from artemis.registry import Registry

POLL_S = 0.005


class Sweep(Protocol):
    """A queue of work that the state machine does over several log entries."""

    @property
    def queued(self) -> int: ...

    @property
    def finished(self) -> int: ...


async def wait_for_sweep(
    node: ReplicatedRegistry, deadline: Deadline, sweep_of: Callable[[Registry], Sweep] = attrgetter("sweep")
) -> int:
    """Return the revision once lookups on this node show the changes that a sweep has queued.

    Raises ``Unavailable`` at the deadline. It has ``definite=False``, because the change is already committed.
    """
    queued = sweep_of(node.registry).queued
    deadline = deadline.started()
    try:
        while sweep_of(node.registry).finished < queued:  # noqa: ASYNC110 (the state has no events)
            await asyncio.sleep(min(POLL_S, deadline.remaining_ms(node) / 1000))
    except Unavailable:
        message = "the change is stored, but has not been applied to all of its instances yet"
        raise Unavailable(message, definite=False) from None
    return node.registry.revision
