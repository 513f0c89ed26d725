"""Lease renewal for heartbeats over HTTP (``routes``) and over WebSocket (``push.java_heartbeat``).

Heartbeats that arrive in one turn of the event loop, or while the command before theirs is under way, become one
command. Alone, each would be ordered, decoded and applied on all nodes, which costs more than the renewal.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from artemis.api.protocols.artemis.dialects import Dialect, Failure
from artemis.api.protocols.artemis.dialects.bodies import WriteBody
from artemis.api.protocols.artemis.registry.instances import key_of_sent
from artemis.api.protocols.artemis.registry.writes import (
    Places,
    Written,
    conditions_of,
    conflicts,
    nothing_accepted,
    propose,
)
from artemis.api.service.auth import Caller
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.commands import Condition, Renew
from artemis.errors import ArtemisError, Unavailable
from artemis.model import InstanceKey
from artemis.outcomes import Conflict, Renewed

RE_REGISTER = "Instance is not exising! Need re-register."
"""The text of the earlier servers, misspelled as theirs."""

SHARED_MAX = 1_000
"""Leases in a command to which no further heartbeat is added. About 9 kB."""

WAIT_S = 0.05
"""Longest time that heartbeats wait for the outcome of the command before theirs, so that more of them share one."""

SPREAD_S = 0.02
"""A command ends this long before the time budget of its first heartbeat, so that others may end a little earlier."""


class _Shared:
    """One command for several heartbeats. It takes those that arrive until it leaves."""

    def __init__(self, node: ReplicatedRegistry, deadline: float, former: _Shared | None) -> None:
        """``deadline``: in the time of the event loop."""
        self.lease_ids: list[int] = []
        self.deadline = deadline
        self.left = False
        self.outcome: asyncio.Future[Renewed | ArtemisError] = asyncio.ensure_future(
            self._renew(node, None if former is None else former.outcome)
        )

    def takes(self, deadline: float, timeout_s: float) -> bool:
        """Whether a heartbeat with this time budget may join. It loses at most a tenth of it."""
        return (
            not self.left
            and len(self.lease_ids) < SHARED_MAX
            and self.deadline <= deadline <= self.deadline + timeout_s / 10
        )

    async def _renew(
        self, node: ReplicatedRegistry, former: asyncio.Future[Renewed | ArtemisError] | None
    ) -> Renewed | ArtemisError:
        """Runs after the present turn, as every new task."""
        clock = asyncio.get_running_loop().time
        if former is not None and not former.done():
            await asyncio.wait((former,), timeout=min(WAIT_S, (self.deadline - clock()) / 10))
        self.left = True
        left_ms = int((self.deadline - clock()) * 1000)
        if left_ms <= 0:
            return Unavailable("the time budget ran out before the write was sent", definite=True)
        try:
            return await propose(node, Renew(tuple(self.lease_ids)), Renewed, None, left_ms)
        except ArtemisError as exc:
            return exc


class Heartbeats:
    """Renews leases."""

    def __init__(self, node: ReplicatedRegistry, places: Places) -> None:
        self._node = node
        self._places = places
        self._newest: _Shared | None = None

    async def beat(
        self,
        body: WriteBody,
        dialect: Dialect,
        timeout_ms: int,
        caller: Caller | None,
        expected_revision: int | None = None,
    ) -> Written:
        """Renew the leases of the instances in ``body``, which has at least one element.

        Raises ``ArtemisError``, and ``HTTPException`` if ``expected_revision`` (``If-Match``) does not fit the request.
        """
        accepted, failures = self._places.sort(body, dialect, caller)
        conditions = conditions_of(accepted, body, expected_revision)
        if not accepted:
            return nothing_accepted(self._node, failures)
        missing, refused, revision = await self.renew([key_of_sent(sent) for sent in accepted], conditions, timeout_ms)
        if missing or refused:
            failures += [Failure(accepted[position], "data-not-found", RE_REGISTER) for position in missing]
            failures += conflicts(accepted, refused)
        return Written(failures, revision, len(accepted) - len(missing) - len(refused))

    async def renew(
        self, keys: list[InstanceKey], conditions: Sequence[Condition], timeout_ms: int
    ) -> tuple[list[int], list[Conflict], int]:
        """Returns positions in ``keys`` of missing instances, ascending; conditions that did not hold; the revision.

        A request id is not passed on. Renewing twice is harmless, but a remembered answer is not: it would acknowledge
        a renewal that did not restart the lease.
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
            outcome = await propose(self._node, command, Renewed, None, timeout_ms)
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
            left_ms = max(1, timeout_ms - int((loop.time() - started) * 1000))
            try:
                outcome = await propose(self._node, command, Renewed, None, left_ms)
            except Unavailable as exc:
                # The other leases are renewed already.
                raise Unavailable(exc.message, definite=False) from exc
            missing += [again[index] for index in outcome.missing_keys]
            missing.sort()
            refused += [replace(conflict, position=again[conflict.position]) for conflict in outcome.refused]
            refused.sort(key=lambda conflict: conflict.position)
        return missing, refused, outcome.revision

    async def _renew_leases(self, loop: asyncio.AbstractEventLoop, lease_ids: list[int], timeout_ms: int) -> Renewed:
        """Renew leases in one command with other heartbeats."""
        timeout_s = timeout_ms / 1000
        deadline = loop.time() + timeout_s
        shared = self._newest
        if shared is None or not shared.takes(deadline, timeout_s):
            shared = self._newest = _Shared(self._node, deadline - min(SPREAD_S, timeout_s / 10), shared)
        first = len(shared.lease_ids)
        shared.lease_ids += lease_ids
        # The command goes on for the others if this caller is cancelled. Without a task it cannot be.
        outcome = await (asyncio.shield(shared.outcome) if asyncio.current_task(loop) else shared.outcome)
        if isinstance(outcome, ArtemisError):
            raise outcome.with_traceback(None)
        missing = outcome.missing_leases
        if not missing:
            return outcome
        own = missing[bisect_left(missing, first) : bisect_left(missing, first + len(lease_ids))]
        return Renewed(outcome.revision, tuple([position - first for position in own]))


def _by_lease(condition: Condition | None, lease_id: int) -> bool:
    """True if renewing ``lease_id`` does what was asked. An epoch is a lease id, so it needs no check in the log, which
    is dearer. Other conditions do."""
    return condition is None or (condition.revision is None and condition.epoch == lease_id)


def _renewal(
    lease_ids: Sequence[int], keys: Sequence[InstanceKey], by_key: Sequence[int], conditional: Mapping[int, Condition]
) -> Renew:
    """Renew ``lease_ids`` and the instances at the positions ``by_key``, with their conditions."""
    conditions = [
        replace(conditional[position], position=index)
        for index, position in enumerate(by_key)
        if position in conditional
    ]
    return Renew(tuple(lease_ids), tuple([keys[position] for position in by_key]), tuple(conditions))
