"""Renews leases, combining the heartbeats of all protocols into few commands.

Heartbeats that arrive in the same event-loop iteration, or while the previous command is in flight, share one command.
Replicating and applying a command costs more than the renewal in it.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from artemis.api.service.proposals import propose
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.catalog.commands import Condition, Renew
from artemis.errors import ArtemisError, Unavailable
from artemis.model import InstanceKey
from artemis.outcomes import Conflict, Renewed

BATCH_LEASES_MAX = 1_000
"""A batch with this many leases, about 9 kB, accepts no more heartbeats."""
WAIT_S = 0.05
"""Longest time that a batch collects heartbeats while the previous one is in flight."""
SPREAD_S = 0.02
"""A batch expires this long before its first heartbeat does, so that heartbeats with earlier deadlines can join."""


class RenewalBatch:
    """One ``Renew`` command that collects heartbeats until it is proposed."""

    def __init__(self, node: ReplicatedRegistry, deadline: float, previous: RenewalBatch | None) -> None:
        """``deadline``: on the clock of the event loop."""
        self.lease_ids: list[int] = []
        self.deadline = deadline
        self.closed = False
        # A new task starts in the next event-loop iteration, so the heartbeats of this one can still join.
        self.outcome: asyncio.Future[Renewed | ArtemisError] = asyncio.ensure_future(
            self._propose(node, None if previous is None else previous.outcome)
        )
        self.waiters: list[asyncio.Future[None]] = []
        self.outcome.add_done_callback(self._wake_waiters)

    def _wake_waiters(self, _outcome: object) -> None:
        for waiter in self.waiters:
            if not waiter.cancelled():
                waiter.set_result(None)

    def accepts(self, deadline: float, timeout_s: float) -> bool:
        """Whether a heartbeat may join. It gives up at most a tenth of its timeout."""
        return (
            not self.closed
            and len(self.lease_ids) < BATCH_LEASES_MAX
            and self.deadline <= deadline <= self.deadline + timeout_s / 10
        )

    async def _propose(
        self, node: ReplicatedRegistry, previous: asyncio.Future[Renewed | ArtemisError] | None
    ) -> Renewed | ArtemisError:
        """Returns an error instead of raising it: asyncio would log it if all callers have been cancelled."""
        clock = asyncio.get_running_loop().time
        if previous is not None and not previous.done():
            await asyncio.wait((previous,), timeout=min(WAIT_S, (self.deadline - clock()) / 10))
        self.closed = True
        remaining_ms = int((self.deadline - clock()) * 1000)
        if remaining_ms <= 0:
            return Unavailable("the time budget ran out before the write was sent", definite=True)
        try:
            return await propose(node, Renew(tuple(self.lease_ids)), Renewed, remaining_ms)
        except ArtemisError as exc:
            return exc


class RenewalBatcher:
    """The heartbeat batcher of a node."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._newest: RenewalBatch | None = None

    async def renew(
        self, keys: list[InstanceKey], conditions: Sequence[Condition], timeout_ms: int
    ) -> tuple[list[int], list[Conflict], int]:
        """Renew leases. Returns the sorted positions of missing ``keys``, the failed conditions, and the revision.

        Renewals have no request id. Renewing twice is harmless, but a cached outcome would acknowledge a renewal that
        did not extend the lease.
        """
        loop = asyncio.get_running_loop()
        started = loop.time()
        find = self._node.registry.find
        lease_ids: list[int] = []
        leased: list[int] = []
        unleased: list[int] = []
        conditional = {condition.position: condition for condition in conditions}
        for position, key in enumerate(keys):
            record = find(key)
            if record is not None and _by_lease(conditional.get(position), record.lease_id):
                lease_ids.append(record.lease_id)
                leased.append(position)
            else:
                unleased.append(position)
        if unleased:
            command = _renewal(lease_ids, keys, unleased, conditional)
            outcome = await propose(self._node, command, Renewed, timeout_ms)
        else:
            outcome = await self._renew_leases(loop, lease_ids, timeout_ms)
            if not outcome.missing_leases:
                return [], [], outcome.revision
        missing = [unleased[index] for index in outcome.missing_keys]
        refused = [replace(conflict, position=unleased[conflict.position]) for conflict in outcome.refused]
        if outcome.missing_leases:
            # This node was behind: register on n1, register again on n2, heartbeat on n1 finds the first lease id
            # here and the second one in the log. The key says whether the instance still exists.
            again = [leased[index] for index in outcome.missing_leases]
            command = _renewal((), keys, again, conditional)
            remaining_ms = max(1, timeout_ms - int((loop.time() - started) * 1000))
            try:
                outcome = await propose(self._node, command, Renewed, remaining_ms)
            except Unavailable as exc:
                # The other leases are renewed already.
                raise Unavailable(exc.message, definite=False) from exc
            missing += [again[index] for index in outcome.missing_keys]
            missing.sort()
            refused += [replace(conflict, position=again[conflict.position]) for conflict in outcome.refused]
            refused.sort(key=lambda conflict: conflict.position)
        return missing, refused, outcome.revision

    async def _renew_leases(self, loop: asyncio.AbstractEventLoop, lease_ids: list[int], timeout_ms: int) -> Renewed:
        """Add ``lease_ids`` to the open batch, and return their part of its outcome."""
        timeout_s = timeout_ms / 1000
        deadline = loop.time() + timeout_s
        batch = self._newest
        if batch is None or not batch.accepts(deadline, timeout_s):
            batch = self._newest = RenewalBatch(self._node, deadline - min(SPREAD_S, timeout_s / 10), batch)
        first = len(batch.lease_ids)
        batch.lease_ids += lease_ids
        # A future of its own, so that a cancelled caller does not cancel the batch. asyncio.shield is slower.
        batch.waiters.append(waiter := loop.create_future())
        await waiter
        outcome = batch.outcome.result()
        if isinstance(outcome, ArtemisError):
            raise outcome.with_traceback(None)
        missing = outcome.missing_leases
        if not missing:
            return outcome
        own = missing[bisect_left(missing, first) : bisect_left(missing, first + len(lease_ids))]
        return Renewed(outcome.revision, tuple([position - first for position in own]))


def _by_lease(condition: Condition | None, lease_id: int) -> bool:
    """Whether renewing ``lease_id`` implies ``condition``. An epoch is a lease id, so it needs no separate check."""
    return condition is None or (condition.revision is None and condition.epoch == lease_id)


def _renewal(
    lease_ids: Sequence[int], keys: Sequence[InstanceKey], by_key: Sequence[int], conditional: Mapping[int, Condition]
) -> Renew:
    """Build a command for ``lease_ids`` and the ``keys`` at the positions ``by_key``, with their conditions."""
    conditions = [
        replace(conditional[position], position=index)
        for index, position in enumerate(by_key)
        if position in conditional
    ]
    return Renew(tuple(lease_ids), tuple([keys[position] for position in by_key]), tuple(conditions))
