"""Renews leases, combining the heartbeats of all protocols into few commands.

Heartbeats that arrive in the same event-loop iteration, or while the previous command is in flight, share one command.
Replicating and applying a command costs more than the renewal in it.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Generic, TypeVar

from msgspec.structs import replace

from artemis.api.service.proposals import propose
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.catalog.commands import Condition, Renew
from artemis.errors import ArtemisError, Unavailable
from artemis.model import InstanceKey
from artemis.outcomes import Conflict, Renewed
from artemis.part import Command

BATCH_LEASES_MAX = 1_000
"""A batch with this many leases, about 9 kB, accepts no more heartbeats."""
WAIT_S = 0.05
"""Longest time that a batch collects heartbeats while the previous one is in flight."""
SPREAD_S = 0.02
"""A batch expires this long before its first heartbeat does, so that heartbeats with earlier deadlines can join."""


Item = TypeVar("Item")
Result = TypeVar("Result")


class Batch(Generic[Item, Result]):
    """One command that collects heartbeats or TTL reports until it is proposed."""

    def __init__(
        self,
        send: Callable[[tuple[Item, ...], int], Awaitable[Result]],
        deadline: float,
        previous: Batch[Item, Result] | None,
    ) -> None:
        """``send`` proposes the items with a timeout in milliseconds. ``deadline``: on the clock of the event loop."""
        self.items: list[Item] = []
        self.deadline = deadline
        self.closed = False
        # A new task starts in the next event-loop iteration, so the heartbeats of this one can still join.
        self.outcome: asyncio.Future[Result | ArtemisError] = asyncio.ensure_future(
            self._propose(send, None if previous is None else previous.outcome)
        )
        self.waiters: list[asyncio.Future[None]] = []
        self.outcome.add_done_callback(self._wake_waiters)

    def result(self) -> Result:
        """The outcome of the finished batch. Raises its error."""
        outcome = self.outcome.result()
        if isinstance(outcome, ArtemisError):
            raise outcome.with_traceback(None)
        return outcome

    def _wake_waiters(self, _outcome: object) -> None:
        for waiter in self.waiters:
            if not waiter.cancelled():
                waiter.set_result(None)

    def accepts(self, deadline: float, timeout_s: float) -> bool:
        """Whether a heartbeat may join. It gives up at most a tenth of its timeout."""
        return not self.closed and self.deadline <= deadline <= self.deadline + timeout_s / 10

    async def _propose(
        self,
        send: Callable[[tuple[Item, ...], int], Awaitable[Result]],
        previous: asyncio.Future[Result | ArtemisError] | None,
    ) -> Result | ArtemisError:
        """Returns an error instead of raising it: asyncio would log it if all callers have been cancelled."""
        clock = asyncio.get_running_loop().time
        if previous is not None and not previous.done():
            await asyncio.wait((previous,), timeout=min(WAIT_S, (self.deadline - clock()) / 10))
        self.closed = True
        remaining_ms = int((self.deadline - clock()) * 1000)
        if remaining_ms <= 0:
            return Unavailable("the deadline passed before the write was sent", definite=True)
        try:
            return await send(tuple(self.items), remaining_ms)
        except ArtemisError as exc:
            return exc


class Batcher(Generic[Item, Result]):
    """Collects items into batches. A batch with ``items_max`` items accepts no more."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        command: Callable[[tuple[Item, ...]], Command],
        expected: type[Result],
        items_max: int,
    ) -> None:
        self._send = lambda items, timeout_ms: propose(node, command(items), expected, timeout_ms)
        self._items_max = items_max
        self._newest: Batch[Item, Result] | None = None

    def join(self, items: list[Item], timeout_ms: int) -> tuple[Batch[Item, Result], int, asyncio.Future[None]]:
        """Add ``items`` to the open batch. Returns it, the position of the first item, and a future for its end."""
        loop = asyncio.get_running_loop()
        timeout_s = timeout_ms / 1000
        deadline = loop.time() + timeout_s
        batch = self._newest
        if batch is None or len(batch.items) >= self._items_max or not batch.accepts(deadline, timeout_s):
            batch = self._newest = Batch(self._send, deadline - min(SPREAD_S, timeout_s / 10), batch)
        first = len(batch.items)
        batch.items += items
        # A future of its own, so that a cancelled caller does not cancel the batch. asyncio.shield is slower.
        batch.waiters.append(waiter := loop.create_future())
        return batch, first, waiter


class RenewalBatcher:
    """The heartbeat batcher of a node."""

    def __init__(self, node: ReplicatedRegistry) -> None:
        self._node = node
        self._batcher = Batcher[int, Renewed](node, Renew, Renewed, BATCH_LEASES_MAX)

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
            outcome = await self._renew_leases(lease_ids, timeout_ms)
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

    async def _renew_leases(self, lease_ids: list[int], timeout_ms: int) -> Renewed:
        """Add ``lease_ids`` to the open batch, and return their part of its outcome."""
        batch, first, done = self._batcher.join(lease_ids, timeout_ms)
        await done
        outcome = batch.result()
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
