"""Clears the ``service-lost`` finding when a client unregisters an instance that is already gone.

A service is *lost* if its last instance was removed without being unregistered. An ``Unregister`` command clears that,
but the Eureka and Consul APIs otherwise propose no command for a missing instance.
"""

from __future__ import annotations

from collections.abc import Iterable

from artemis.api.service.context import CallContext
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.commit import commit
from artemis.catalog.commands import Condition, Unregister
from artemis.model import InstanceKey
from artemis.outcomes import Unregistered


async def dismiss_loss_of(node: ReplicatedRegistry, call: CallContext, keys: Iterable[InstanceKey]) -> None:
    """Unregister those of ``keys`` that were the last instance of a lost service. The caller has authorized them."""
    lost = tuple(filter(node.registry.losses.is_last_removed, keys))
    if lost:
        call.describe = lambda: {"instances": [f"{key.region_id}/{key.service_id}/{key.instance_id}" for key in lost]}
        # An instance that has registered again meanwhile must stay.
        still_missing = tuple(Condition(position, revision=0) for position in range(len(lost)))
        await commit(node, call, Unregister(lost, still_missing), Unregistered)
