"""The two ways to write: ``commit`` proposes a command, and ``update`` runs a read-modify-write with retries.

The applied state of a node may lag, so a write that is computed from it uses optimistic concurrency. It commits one
transaction whose conditions describe what it has read. If another write came in between, the transaction changes
nothing, and ``update`` computes it again. By then this node has applied the other write.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.errors import NotFound, PreconditionFailed, Rejected
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.refusals import error_for
from artemis.api.service.writes.upgrade import step_by_step, wait_for_log_format
from artemis.deduplication import RequestId
from artemis.errors import Unavailable
from artemis.outcomes import Aborted, Outcome, Stored, Transacted
from artemis.part import LOG_FORMAT_0_1, Command, Precondition
from artemis.transactions import WORK_MAX, Transaction

ATTEMPTS_MAX = 64
"""Most attempts of an optimistic write. In each round at least one of the conflicting writes succeeds. The deadline
also bounds the attempts."""

T = TypeVar("T")


class Outdated(Exception):
    """What a plan has read is no longer true. Nothing was written."""


async def commit(
    node: ReplicatedRegistry,
    call: CallContext,
    command: Command,
    expected: type[T] | tuple[type[T], ...],
    key: RequestId | None = None,
) -> T:
    """Commit ``command``, and return its outcome once this node has applied it.

    ``key`` makes a retry return the outcome of the first attempt. Raises ``Outdated`` if a condition of an
    ``optimistic`` transaction fails, and ``ArtemisError`` for any other outcome that has no ``expected`` type.
    """
    if isinstance(command, Transaction) and command.optimistic:
        outcome = await _commit_optimistic(node, call, command, key)
    else:
        # Wait until this node knows the cluster's log format, in two cases. A command of a newer format would be
        # refused needlessly. And a node without log entries assumes the oldest format, which cannot store the actor
        # (the caller's identity), although a caller can already authenticate with the node's own admin token.
        loses_actor = node.registry.log_format == LOG_FORMAT_0_1 and call.actor_of(command) is not None
        if loses_actor or node.registry.log_format < command.required_format():
            await wait_for_log_format(node, call.deadline)
        outcome = await _propose(node, call, command, key)
    if isinstance(outcome, expected):
        return outcome
    raise error_for(outcome, command, node.registry)


async def update(
    node: ReplicatedRegistry, call: CallContext, plan: Callable[[], Awaitable[T]], *, any_format: bool = False
) -> T:
    """Run ``plan``, which reads the state and commits, and return its result. Retry while it raises ``Outdated``.

    ``NotFound`` and ``PreconditionFailed`` come from the local state, which may be stale. So if the first attempt
    raises one of them, it is repeated after a read barrier.

    ``any_format``: the write is stored in the same way in every log format, so it need not wait to learn the cluster's.
    """
    if not any_format:
        await wait_for_log_format(node, call.deadline)
    is_current = False
    for _ in range(ATTEMPTS_MAX):
        try:
            return await plan()
        except Outdated:
            pass
        except (NotFound, PreconditionFailed):
            if is_current:
                raise
            await read_barrier(node, call.deadline)
        is_current = True
    raise Unavailable("other clients keep changing the same data; nothing was written", definite=True)


def optimistic(steps: Iterable[Command], conditions: Iterable[Precondition] = ()) -> Transaction:
    """The transaction that performs ``steps`` if the state is still as ``conditions`` describe it."""
    return Transaction(tuple(conditions), tuple(steps), optimistic=True)


def existed(outcome: Transacted) -> bool:
    """Whether the token, import, failover policy or team that a transaction has put or deleted was there before."""
    (stored,) = outcome.outcomes
    assert isinstance(stored, Stored)
    return stored.existed


async def _commit_optimistic(
    node: ReplicatedRegistry, call: CallContext, transaction: Transaction, key: RequestId | None
) -> Outcome:
    await wait_for_log_format(node, call.deadline)
    outcome: Outcome
    if node.registry.log_format < Transaction.since_format:
        outcome = await step_by_step(node, call, transaction, key)
    elif transaction.work() > WORK_MAX:
        raise Rejected(f"the request is too large: one write may test and change {WORK_MAX} items")
    else:
        outcome = await _propose(node, call, transaction, key)
    if isinstance(outcome, Aborted):
        raise Outdated
    return outcome


def _propose(
    node: ReplicatedRegistry, call: CallContext, command: Command, key: RequestId | None
) -> Awaitable[Outcome]:
    left = call.deadline.remaining(node)
    return node.propose(
        command,
        request=key,
        timeout_ms=left.timeout_ms,
        extension_ms_max=left.extension_ms_max,
        address=call.address,
        actor=call.actor_of(command),
    )
