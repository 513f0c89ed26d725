"""Recognizes the retry of a write by its request id."""

from __future__ import annotations

from hashlib import blake2b

import msgspec

from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.writes.refusals import error_for
from artemis.deduplication import RequestId
from artemis.outcomes import Aborted, Outcome, Refused
from artemis.transactions import Transaction

FINGERPRINT_BYTES = 8

_canonical_encoder = msgspec.msgpack.Encoder(order="deterministic")


def idempotency_key(request_id: str | None, content: object) -> RequestId | None:
    """Combine a request id with a fingerprint of ``content``, which tells a retry from a different request.

    Fingerprints are stored in the log and compared across versions, so every release must build the same ``content``
    for the same request.
    """
    if request_id is None:
        return None
    digest = blake2b(_canonical_encoder.encode(content), digest_size=FINGERPRINT_BYTES).digest()
    return RequestId(request_id, digest)


async def is_first_attempt(node: ReplicatedRegistry, call: CallContext, key: RequestId | None) -> bool:
    """Bring this node's state up to date, and return whether the request has no outcome yet.

    A guard outside the state machine must let any other request through, so that it gets its first outcome.
    """
    await read_barrier(node, call.deadline)
    return key is None or node.registry.outcome_of(key) is None


def earlier_result(node: ReplicatedRegistry, key: RequestId | None) -> int | None:
    """The revision at which an earlier attempt of a request was applied, or None. Raises if that attempt was refused.

    A read-modify-write calls this first, because the effect of the earlier attempt may make the retry look invalid.
    """
    if key is None:
        return None
    outcome = node.registry.outcome_of(key)
    if isinstance(outcome, Refused):
        raise error_for(outcome, Transaction((), ()), node.registry)
    if outcome is None or isinstance(outcome, Aborted) or _has_conflict(outcome):
        return None
    return outcome.revision


def _has_conflict(outcome: Outcome) -> bool:
    """Whether a registration, renewal or removal has skipped an instance because its condition failed."""
    return bool(getattr(outcome, "refused", ()))
