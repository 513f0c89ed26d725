"""Renews leases, combining the heartbeats of all protocols into few commands.

Heartbeats are proposed by lease id, which is far smaller than an instance key. But this node may lag and know an
outdated id. So if any id of a heartbeat is gone, none of its leases is renewed, and the heartbeat is proposed again by
key.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec import Struct

from artemis.api.common.foreign.java import COPY_PROTOCOL
from artemis.api.service.context import CallContext, Deadline
from artemis.api.service.pacing import max_delay_s
from artemis.api.service.registration.batching import Batch, Batcher
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.commit import commit
from artemis.catalog.commands import Condition, Renew, RenewGroups
from artemis.model import DEADLINE_MS_MAX, InstanceKey, Record
from artemis.outcomes import Conflict, Renewed

BATCH_LEASES_MAX = 1_000
"""A batch with this many leases, about 9 kB, accepts no more heartbeats."""


class RenewedLeases(NamedTuple):
    """The leases of a successful heartbeat. While they exist, an identical heartbeat can just renew these ids."""

    ids: tuple[int, ...]
    service_ids: tuple[str, ...]
    ttl_ms: int
    """The shortest of their TTLs."""


class RenewalResult(Struct, frozen=True, gc=False):
    """The result of one heartbeat. Instances in neither ``missing`` nor ``refused`` were renewed."""

    revision: int
    missing: Sequence[int] = ()
    """The sorted positions of the instances that do not exist."""
    refused: Sequence[Conflict] = ()
    """The instances that did not meet their condition."""
    leases: RenewedLeases | None = None
    """Set with ``may_repeat``, if an identical heartbeat would do nothing but renew these leases."""


class RenewalBatcher:
    """The heartbeat batcher of a node. Its methods raise ``ArtemisError``.

    Their argument ``left`` is the time that the request has left, from ``Deadline.remaining``.
    """

    def __init__(self, node: ReplicatedRegistry, now_ms: Callable[[], int]) -> None:
        self._node = node
        self._batcher = Batcher[int, Renewed](node, now_ms, self._shared_command, Renewed, BATCH_LEASES_MAX)
        self.pacer = self._batcher.pacer

    async def renew(
        self,
        keys: list[InstanceKey],
        conditions: Sequence[Condition],
        left: Deadline,
        idle_s: float = 0.0,
        *,
        may_repeat: bool = False,
    ) -> RenewalResult:
        """Renew the leases of instances.

        ``idle_s``: how long the client's connection was idle, which limits the delay for batching. ``may_repeat``: fill
        in ``RenewalResult.leases``, so that the server can cache the heartbeat.

        Renewals have no request id. Renewing twice is harmless, but a cached outcome would acknowledge a renewal that
        did not extend the lease.
        """
        registry = self._node.registry
        records = self._renewable_by_id(keys, conditions)
        if records is None:
            return await self._renew_by_key(keys, conditions, left)

        leases = _leases_of(records) if may_repeat else None
        lease_ids = [record.lease_id for record in records]
        expires_at_ms = min([record.deadline_ms for record in records])
        max_delay = max_delay_s(idle_s, left.timeout_ms, expires_at_ms - registry.clock_ms)
        loop = asyncio.get_running_loop()
        started = loop.time()
        outcome, first = await self._batcher.commit(lease_ids, left, max_delay)
        if all_renewed(outcome, first, len(lease_ids)):
            return RenewalResult(outcome.revision, leases=leases)

        # A lease id is gone. This node may only have been behind: an instance that has registered again at another
        # node has a new one. The key says whether the instance still exists.
        deadline = Deadline(left.timeout_ms, lambda: loop.time() - started, left.extension_ms_max)
        return await self._renew_by_key(keys, conditions, deadline)

    async def renew_session(self, lease_id: int, expires_at_ms: int, left: Deadline, idle_s: float = 0.0) -> bool:
        """Renew a session's lease, and return whether the session still exists.

        A session's lease id never changes, so no retry by key is needed.
        """
        max_delay = max_delay_s(idle_s, left.timeout_ms, expires_at_ms - self._node.registry.clock_ms)
        # Batch sessions separately from instances, whose command may be RenewGroups, which cannot renew sessions.
        outcome, position = await self._batcher.commit([lease_id], left, max_delay, kind="sessions")
        return all_renewed(outcome, position, 1)

    def open_batch(self, left: Deadline, loop: asyncio.AbstractEventLoop) -> Batch[int, Renewed]:
        """Return a batch with room. Deferred heartbeats (``Pacer.defer``) join it just before it is proposed."""
        return self._batcher.open_batch(left, loop)

    def _shared_command(self, lease_ids: tuple[int, ...], sizes: list[int]) -> Renew | RenewGroups:
        """The command of a batch. ``sizes``: how many of the leases belong to each heartbeat."""
        if len(sizes) < len(lease_ids):
            return RenewGroups(lease_ids, tuple(sizes))
        return Renew(lease_ids)

    def _renewable_by_id(self, keys: list[InstanceKey], conditions: Sequence[Condition]) -> list[Record] | None:
        """The records of ``keys``, or None if renewing their lease ids would not be the same as the heartbeat."""
        registry = self._node.registry
        conditional = {condition.position for condition in conditions} if conditions else ()
        records: list[Record] = []
        for position, key in enumerate(keys):
            record = registry.find(key)
            if record is None:
                return None
            if _is_copy(record) and position not in conditional:
                return None
            records.append(record)
        # An epoch is a lease id, so renewing that lease implies the condition. Other conditions need the key.
        for condition in conditions:
            if condition.revision is not None or condition.epoch != records[condition.position].lease_id:
                return None
        return records

    async def _renew_by_key(
        self, keys: list[InstanceKey], conditions: Sequence[Condition], deadline: Deadline
    ) -> RenewalResult:
        """Renew instances in a command of their own, which tells exactly which of them are missing."""
        # A copy renewed without a condition counts as missing. Give each such copy the condition ``epoch=0`` ("must not
        # exist"), which fails, so that it is not renewed.
        copies = {position for position, key in enumerate(keys) if _is_copy(self._node.registry.find(key))}
        copies -= {condition.position for condition in conditions}
        absent = [Condition(position, epoch=0) for position in sorted(copies)]
        command = Renew(keys=tuple(keys), conditions=(*conditions, *absent))
        outcome = await commit(self._node, CallContext(deadline), command, Renewed)
        refused = [conflict for conflict in outcome.refused if conflict.position not in copies]
        return RenewalResult(outcome.revision, sorted(copies.union(outcome.missing_keys)), refused)


def all_renewed(outcome: Renewed, first: int, count: int) -> bool:
    """Whether a shared command has renewed the ``count`` leases from position ``first`` on."""
    missing = outcome.missing_leases  # sorted
    return not missing or bisect_left(missing, first) == bisect_left(missing, first + count)


def _leases_of(records: Sequence[Record]) -> RenewedLeases:
    ttls_ms = [record.ttl_ms for record in records if not record.permanent]
    return RenewedLeases(
        ids=tuple([record.lease_id for record in records]),
        service_ids=tuple({record.service_id for record in records}),
        ttl_ms=min(ttls_ms, default=DEADLINE_MS_MAX),
    )


def _is_copy(record: Record | None) -> bool:
    return record is not None and record.foreign is not None and record.foreign.protocol == COPY_PROTOCOL
