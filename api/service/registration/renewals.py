"""Renews leases, combining the heartbeats of all protocols into few commands.

A lease id is far smaller than a key, but this node may lag and know an outdated one. So the ids are the condition
of the heartbeat: if one is gone, the command renews none of them, and the heartbeat is proposed again by key.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import NamedTuple

from artemis.api.service.pacing import patience_s
from artemis.api.service.proposals import propose
from artemis.api.service.registration.batching import Batch, Batcher
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.catalog.commands import Condition, Renew, RenewGroups
from artemis.errors import Unavailable
from artemis.model import DEADLINE_MS_MAX, InstanceKey, Record
from artemis.outcomes import Conflict, Renewed

BATCH_LEASES_MAX = 1_000
"""A batch with this many leases, about 9 kB, accepts no more heartbeats."""
COPY_PROTOCOL = "copy"
"""The protocol of the native registration that marks a bridge's copy of an instance from the Java or Rust server.

Their clients register only when a heartbeat fails. An application that has moved here must therefore not be able to
renew its copy: it would never register, and disappear with the copy. The bridge's own renewals are conditional.
"""


class RenewedLeases(NamedTuple):
    """The leases of a successful heartbeat. While they exist, renewing their ids is the same as sending it again."""

    ids: tuple[int, ...]
    service_ids: tuple[str, ...]
    ttl_ms: int
    """The shortest."""


class RenewalBatcher:
    """The heartbeat batcher of a node."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._batcher = Batcher[int, Renewed](node, self._shared_command, Renewed, BATCH_LEASES_MAX)
        self.pacer = self._batcher.pacer

    def _shared_command(self, lease_ids: tuple[int, ...], sizes: list[int]) -> Renew | RenewGroups:
        if len(sizes) == len(lease_ids) or not self._has_groups:
            return Renew(lease_ids)
        return RenewGroups(lease_ids, tuple(sizes))

    @property
    def _has_groups(self) -> bool:
        return self._node.registry.log_format >= RenewGroups.since_format

    async def renew(
        self,
        keys: list[InstanceKey],
        conditions: Sequence[Condition],
        timeout_ms: int,
        idle_s: float = 0.0,
        on_renewed: Callable[[RenewedLeases], None] | None = None,
    ) -> tuple[list[int], list[Conflict], int]:
        """Renew leases. Returns the sorted positions of missing ``keys``, the failed conditions, and the revision.

        ``idle_s``: see ``CallContext``. ``on_renewed`` is called after a success that ``join_again`` can repeat.
        Renewals have no request id. Renewing twice is harmless, but a cached outcome would acknowledge a renewal that
        did not extend the lease.
        """
        registry = self._node.registry
        expires_ms = ttl_ms = DEADLINE_MS_MAX
        lease_ids: list[int] = []
        copies: list[int] = []
        for key in keys:
            record = registry.find(key)
            if record is None:
                return await self._by_key(keys, conditions, timeout_ms)
            if record.native is not None and record.native.protocol == COPY_PROTOCOL:
                copies.append(len(lease_ids))
            lease_ids.append(record.lease_id)
            if record.deadline_ms < expires_ms:
                expires_ms = record.deadline_ms
            if on_renewed is not None and not record.permanent:
                ttl_ms = min(ttl_ms, record.ttl_ms)
        # An epoch is a lease id, so renewing that lease implies the condition. Other conditions need the key.
        for condition in conditions:
            if condition.revision is not None or condition.epoch != lease_ids[condition.position]:
                return await self._by_key(keys, conditions, timeout_ms)
        if copies and not {condition.position for condition in conditions}.issuperset(copies):
            return await self._by_key(keys, conditions, timeout_ms)

        is_atomic = len(keys) == 1 or self._has_groups
        patience = patience_s(idle_s, timeout_ms, expires_ms - registry.clock_ms)
        batch, first, done = self._batcher.join(lease_ids, timeout_ms, patience)
        loop = done.get_loop()  # get_running_loop is a system call in Python 3.11
        started = loop.time()
        await done
        outcome = batch.result()
        missing = outcome.missing_leases
        if not missing or bisect_left(missing, first) == bisect_left(missing, first + len(keys)):
            if on_renewed is not None and is_atomic:
                on_renewed(RenewedLeases(tuple(lease_ids), tuple({key.service_id: 0 for key in keys}), ttl_ms))
            return [], [], outcome.revision

        # This node was behind: register on n1, register again on n2, heartbeat on n1 finds the first lease id
        # here and the second one in the log. The key says whether the instance still exists.
        remaining_ms = max(1, timeout_ms - int((loop.time() - started) * 1000))
        try:
            return await self._by_key(keys, conditions, remaining_ms)
        except Unavailable as exc:
            if is_atomic:
                raise
            # During an upgrade, the other leases of the heartbeat are renewed already.
            raise Unavailable(exc.message, definite=False) from exc

    def join_again(
        self, heartbeats: Sequence[RenewedLeases], timeout_ms: int
    ) -> list[tuple[Batch[int, Renewed], list[tuple[int, int]]]]:
        """Add heartbeats to the proposal that the pacer is about to make. Each renews all of its leases, or none.

        Returns their batches, each with the index of its heartbeats and the position of their first lease.
        """
        loop, batch = asyncio.get_running_loop(), None
        joined: list[tuple[Batch[int, Renewed], list[tuple[int, int]]]] = []
        for index, leases in enumerate(heartbeats):
            if batch is None or len(batch.items) >= BATCH_LEASES_MAX:
                batch = self._batcher.open_batch(timeout_ms, loop)
                joined.append((batch, []))
            joined[-1][1].append((index, len(batch.items)))
            batch.items += leases.ids
            batch.sizes.append(len(leases.ids))
        return joined

    async def renew_lease(self, lease_id: int, expires_ms: int, timeout_ms: int, idle_s: float = 0.0) -> bool:
        """Renew the lease of a session, which never gets another id. Returns whether it still exists."""
        patience = patience_s(idle_s, timeout_ms, expires_ms - self._node.registry.clock_ms)
        batch, position, done = self._batcher.join([lease_id], timeout_ms, patience)
        await done
        missing = batch.result().missing_leases
        return bisect_left(missing, position) == bisect_left(missing, position + 1)

    async def _by_key(
        self, keys: list[InstanceKey], conditions: Sequence[Condition], timeout_ms: int
    ) -> tuple[list[int], list[Conflict], int]:
        copies = {position for position, key in enumerate(keys) if _is_copy(self._node.registry.find(key))}
        copies -= {condition.position for condition in conditions}
        # A copy counts as missing. With this condition it is not renewed, and the log still has the last word.
        all_conditions = (*conditions, *(Condition(position, epoch=0) for position in sorted(copies)))
        outcome = await propose(self._node, Renew((), tuple(keys), all_conditions), Renewed, timeout_ms)
        refused = [conflict for conflict in outcome.refused if conflict.position not in copies]
        return sorted(copies.union(outcome.missing_keys)), refused, outcome.revision


def _is_copy(record: Record | None) -> bool:
    return record is not None and record.native is not None and record.native.protocol == COPY_PROTOCOL
