"""Writes to a cluster that may not use the newest log format: a new cluster, or one in a rolling upgrade.

How a write is stored depends on the format: before format 6, for example, a Consul TTL check has to become a lease. An
empty state has the oldest format, and a node learns of its leader before it has applied the entry that names a newer
one. A format-dependent write therefore first waits until this node knows the cluster's format. If that format has no
transactions, the steps of a transaction are proposed one by one.
"""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from artemis.api.service.context import CallContext, Deadline, read_barrier
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.refusals import error_for
from artemis.api.service.writes.retries import earlier_result, has_conflict
from artemis.auth.tokens import DeleteToken, PutToken
from artemis.catalog.commands import Condition, InstanceIs, Register, Unregister
from artemis.commands import LOG_FORMAT
from artemis.deduplication import RequestId
from artemis.errors import ArtemisError, Unavailable
from artemis.health.commands import RegisterChecked
from artemis.model import InstanceKey
from artemis.outcomes import Aborted, Refused, Shortfall, StepOutcome, Stored, Transacted
from artemis.part import Command
from artemis.regions.commands import DeleteImport, PutImport, SetFailover
from artemis.registry import Registry
from artemis.transactions import Transaction

NEW_CLUSTER_WAIT_S = 2.0
"""How long the first writes of a new cluster wait for its remaining members."""
POLL_S = 0.01


async def wait_for_log_format(node: ReplicatedRegistry, deadline: Deadline) -> None:
    """Return when ``registry.log_format`` is that of the cluster. Raises ``Unavailable`` (definite).

    Returns at once if the cluster uses the newest format, or the newest that the setting ``upgrade_hold`` allows.
    Otherwise it costs a read barrier.
    """
    if _is_format_settled(node):
        return
    await read_barrier(node, deadline)
    # A new cluster has a leader as soon as a quorum runs, but a format only when every member has reported its version.
    # The wait is bounded, because an absent member must not block writes. Writes use the oldest format until that
    # member starts.
    clock = asyncio.get_running_loop().time
    give_up_at = clock() + min(NEW_CLUSTER_WAIT_S, deadline.remaining_ms(node) / 2_000)
    while _is_forming(node) and clock() < give_up_at:  # noqa: ASYNC110 (the state has no events)
        await asyncio.sleep(POLL_S)


def _is_format_settled(node: ReplicatedRegistry) -> bool:
    """Whether the applied state has the newest log format that the cluster may use."""
    if node.registry.log_format >= LOG_FORMAT:
        return True
    # A node that is catching up may yet find that the cluster has moved past the format of its ``upgrade_hold``.
    status = node.serving_status()
    return status.ready and node.registry.log_format >= status.format_cap


def _is_forming(node: ReplicatedRegistry) -> bool:
    """Whether the cluster is new: nothing was written yet, and some member has not announced its address.

    A member announces its address only after reporting its version, so once all addresses are known, all versions are
    too.
    """
    registry = node.registry
    if _is_format_settled(node) or registry.revision > 0:
        return False
    return any(member.node_id not in registry.members for member in node.members().members)


async def step_by_step(
    node: ReplicatedRegistry, call: CallContext, transaction: Transaction, key: RequestId | None
) -> Transacted | Aborted:
    """Propose each step of a transaction as a separate command. The cluster's log format must support every step.

    All conditions are tested against the local state. A condition on an instance is also attached to the first step
    that writes the instance. The request id goes with the last step, so a retry is recognized only when the write is
    complete.
    """
    registry = node.registry
    stored = _stored_outcomes(registry, transaction)
    if (revision := earlier_result(node, key)) is not None:
        return Transacted(revision, stored)
    if key is not None and registry.outcome_of(key) is not None:
        key = None  # reusing the request id would return the cached conflict of an earlier attempt
    if (position := registry.failed_condition(transaction)) is not None:
        return Aborted(registry.revision, position)
    # Check the format of all steps first, so that an unsupported step cannot leave the write half applied.
    if any(step.required_format() > registry.log_format for step in transaction.steps):
        raise Unavailable(
            "not all members are known to support this: one runs an older version",
            definite=True,
            reason_code="older-member",
        )

    untested = {each.key: each for each in transaction.conditions if isinstance(each, InstanceIs)}
    outcomes: list[StepOutcome] = []
    for number, step in enumerate(transaction.steps, 1):
        is_last = number == len(transaction.steps)
        try:
            left = call.deadline.remaining(node)
            outcome = await node.propose(
                _with_conditions(step, untested),
                request=key if is_last else None,
                timeout_ms=left.timeout_ms,
                extension_ms_max=left.extension_ms_max,
                address=call.address,
                actor=call.actor_of(step),
            )
            if isinstance(outcome, Refused | Transacted | Aborted | Shortfall):
                raise error_for(outcome, step, node.registry)
        except ArtemisError as exc:
            if outcomes:
                raise _partial(exc.message) from exc
            raise
        if has_conflict(outcome):
            if outcomes:
                raise _partial("another write came in between")
            return Aborted(outcome.revision, node.registry.failed_condition(transaction) or 0)
        outcomes.append(outcome)
    revision = outcomes[-1].revision if outcomes else node.registry.revision
    return Transacted(revision, stored or tuple(outcomes))


def _with_conditions(step: Command, untested: dict[InstanceKey, InstanceIs]) -> Command:
    """Move the conditions on the instances of ``step`` from ``untested`` into the step."""
    if isinstance(step, Unregister):
        keys = list(step.keys)
    elif isinstance(step, Register | RegisterChecked):
        keys = [item.instance.key for item in step.items]
    else:
        return step
    conditions = []
    for position, key in enumerate(keys):
        if (wanted := untested.pop(key, None)) is not None:
            conditions.append(Condition(position, wanted.revision, wanted.epoch))
    return replace(step, conditions=tuple(conditions))


def _stored_outcomes(registry: Registry, transaction: Transaction) -> tuple[Stored, ...]:
    """The outcome of a transaction that only puts or deletes a token, an import or a failover policy.

    As commands, these do not report whether their subject existed, so that is read from the state beforehand.
    """
    match transaction.steps:
        case (PutToken(token=token),):
            existed = registry.tokens.get(token.id) is not None
        case (DeleteToken(token_id=token_id),):
            existed = registry.tokens.get(token_id) is not None
        case (PutImport(name=name),) | (DeleteImport(name=name),):
            existed = name in registry.imports.by_name
        case (SetFailover(service_id=service_id),):
            existed = service_id in registry.failover.policies
        case _:
            return ()
    return (Stored(registry.revision, existed),)


def _partial(cause: str) -> Unavailable:
    message = f"the write was applied only in part, because the cluster is being upgraded; repeat it. Cause: {cause}"
    return Unavailable(message, definite=False)
