"""The two ways to write: ``commit`` proposes a command, and ``update`` runs a read-modify-write with retries.

The applied state of a node may lag, so a write that is computed from it uses optimistic concurrency. It commits one
transaction whose conditions describe what it has read. If another write came in between, the transaction changes
nothing, and ``update`` computes it again. By then this node has applied the other write.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from artemis.api.common.errors import NotFound, PreconditionFailed, Rejected
from artemis.api.service.context import CallContext, Deadline, read_barrier
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.refusals import error_for
from artemis.commands import LOG_FORMAT
from artemis.deduplication import RequestId
from artemis.errors import Unavailable
from artemis.outcomes import Aborted, Stored, Transacted
from artemis.part import Command, Precondition
from artemis.transactions import WORK_MAX, Transaction

ATTEMPTS_MAX = 64
"""Most attempts of an optimistic write. In each round at least one of the conflicting writes succeeds. The deadline
also bounds the attempts."""

T = TypeVar("T")


class Outdated(Exception):
    """What a plan has read is no longer true. Nothing was written."""


async def wait_for_log_format(node: ReplicatedRegistry, deadline: Deadline) -> None:
    """Return when ``registry.log_format`` is that of the cluster. Raises ``Unavailable`` (definite).

    An empty state has the oldest format, and a node that is starting may not have applied the entry that names a newer
    one. It would refuse commands of that format needlessly.
    """
    if node.registry.log_format < LOG_FORMAT and not node.serving_status().ready:
        await read_barrier(node, deadline)


async def commit(
    node: ReplicatedRegistry,
    call: CallContext,
    command: Command,
    expected: type[T] | tuple[type[T], ...],
    key: RequestId | None = None,
    *,
    linger_ms: int = 0,
) -> T:
    """Commit ``command``, and return its outcome once this node has applied it.

    ``key`` makes a retry return the outcome of the first attempt. Raises ``Outdated`` if a condition of an
    ``optimistic`` transaction fails, and ``ArtemisError`` for any other outcome that has no ``expected`` type.
    """
    await wait_for_log_format(node, call.deadline)
    is_optimistic = isinstance(command, Transaction) and command.optimistic
    if isinstance(command, Transaction) and is_optimistic and command.work() > WORK_MAX:
        raise Rejected(f"the request is too large: one write may test and change {WORK_MAX} items")
    left = call.deadline.remaining(node)
    outcome = await node.propose(
        command,
        request=key,
        timeout_ms=left.timeout_ms,
        extension_ms_max=left.extension_ms_max,
        address=call.address,
        actor=call.actor_of(command),
        linger_ms=linger_ms,
    )
    if is_optimistic and isinstance(outcome, Aborted):
        raise Outdated
    if isinstance(outcome, expected):
        return outcome
    raise error_for(outcome, command, node.registry)


async def update(node: ReplicatedRegistry, call: CallContext, plan: Callable[[], Awaitable[T]]) -> T:
    """Run ``plan``, which reads the state and commits, and return its result. Retry while it raises ``Outdated``.

    ``NotFound`` and ``PreconditionFailed`` come from the local state, which may be stale. So if the first attempt
    raises one of them, it is repeated after a read barrier.
    """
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
