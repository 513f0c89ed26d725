"""Proposes commands to the replicated log, and turns refusals of the state machine into errors."""

from __future__ import annotations

import asyncio
from hashlib import blake2b
from typing import TypeVar

import msgspec

from artemis.api.service.context import Deadline
from artemis.api.service.errors import PermissionDenied, QuotaExceeded, StateConflict
from artemis.api.service.log_format import wait_for_log_format
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.auth.tokens import TOKENS_MAX, PutToken
from artemis.deduplication import RequestId
from artemis.errors import ArtemisError, InvalidInput, RequestIdReused, Unavailable
from artemis.health.definitions import CLUSTER_CHECKS_MAX, CLUSTER_PROBES_PER_SECOND_MAX
from artemis.keys.model import SESSION_KEYS_MAX
from artemis.management.edits import Manage
from artemis.management.part import SIZE_BYTES_MAX
from artemis.outcomes import Refused
from artemis.ownership import NOTES_BYTES_MAX, OWNERSHIP_BYTES_MAX, SET_OBJECTS_MAX
from artemis.part import Command
from artemis.regions.commands import IMPORTS_MAX, POLICIES_MAX, DeleteImport, PutImport, SetFailover
from artemis.registry import Registry
from artemis.transactions import Transaction

FINGERPRINT_BYTES = 8

T = TypeVar("T")
_canonical_encoder = msgspec.msgpack.Encoder(order="deterministic")


def idempotency_key(request_id: str | None, content: object) -> RequestId | None:
    """Combine a request id with a fingerprint of ``content``, which tells a retry from a different request.

    Fingerprints are stored in the log and compared across versions, so the ``content`` of a request must not change.
    """
    if request_id is None:
        return None
    digest = blake2b(_canonical_encoder.encode(content), digest_size=FINGERPRINT_BYTES).digest()
    return RequestId(request_id, digest)


async def propose(
    node: ReplicatedRegistry,
    command: Command,
    expected: type[T],
    timeout_ms: int,
    address: str | None = None,
    key: RequestId | None = None,
) -> T:
    """Commit ``command`` and return its outcome. Raises ``ArtemisError`` unless that has the type ``expected``."""
    if node.registry.log_format < command.required_format():
        clock = asyncio.get_running_loop().time
        started = clock()
        deadline = Deadline(timeout_ms, lambda: clock() - started)
        await wait_for_log_format(node, deadline)
        timeout_ms = deadline.remaining_ms()
    outcome = await node.propose(command, request=key, timeout_ms=timeout_ms, address=address)
    if isinstance(outcome, expected):
        return outcome
    raise error_for(outcome, command, node.registry)


def error_for(outcome: object, command: Command, registry: Registry) -> ArtemisError:
    """The error for an outcome that the caller did not expect."""
    # An outcome of another type means that the request id found a different kind of write despite the fingerprints.
    if not isinstance(outcome, Refused) or outcome.reason == "request-id-reused":
        return RequestIdReused("x-artemis-request-id: belongs to a different request")
    if isinstance(command, Transaction) and len(command.steps) == 1:
        command = command.steps[0]
    quota = registry.quota
    match outcome.reason, command:
        case "expired", _:
            return Unavailable("the deadline passed before the write was proposed", definite=True)
        case "instance-size", _:
            return InvalidInput("instance", f"must not exceed quota_instance_bytes = {quota.instance_bytes}")
        case "check-quota", _:
            limits = f"{CLUSTER_CHECKS_MAX} checks or {CLUSTER_PROBES_PER_SECOND_MAX} probes per second"
            return InvalidInput("checks", f"the quota is reached: the cluster would exceed {limits}")
        case ("quota", Manage()) | ("management-quota", _):
            return InvalidInput("operations", f"the management plane is full: it has {SIZE_BYTES_MAX} bytes")
        case "quota", PutToken():
            return StateConflict(f"there are {TOKENS_MAX} tokens; delete some first")
        case "quota", PutImport():
            return StateConflict(f"this cluster imports {IMPORTS_MAX} regions; remove one first")
        case "reserved", PutImport(name=name):
            return StateConflict(f"a local service or instance id ends in @{name}, which the import would reserve")
        case "conflict", PutImport(name=name):
            return StateConflict(f"the import of {name} is still being removed; try again shortly")
        case "in-use", DeleteImport(name=name):
            return StateConflict(f"a failover policy names {name}; see `artemis failover list`")
        case "quota", SetFailover():
            return StateConflict(f"there are {POLICIES_MAX} failover policies; delete some first")
        case _, SetFailover() if outcome.reason != "superseded":
            return StateConflict("the imports have changed while the policy was being set")
        case "key-quota", _:
            return QuotaExceeded(
                f"the write would exceed quota_keys = {registry.sessions.quota.keys}, "
                f"quota_key_bytes = {registry.sessions.quota.key_bytes}, or {SESSION_KEYS_MAX} keys for one session"
            )
        case "ownership-quota", _:
            return QuotaExceeded(
                f"a set may own {SET_OBJECTS_MAX} objects, and the records of all sets may take "
                f"{OWNERSHIP_BYTES_MAX} bytes, plus {NOTES_BYTES_MAX} for shared objects and variables; "
                "prune some first"
            )
        case "reserved", _:
            return PermissionDenied("an id is reserved: those that end in @ and an imported region are read-only")
        case "quota", _:
            limits = f"quota_instances = {quota.instances} or quota_bytes = {quota.bytes}"
            return InvalidInput("instances", f"the registry is full: new instances would exceed {limits}")
        case "conflict" | "invalid" | "too-large", _:
            return StateConflict(f"a step of the write was refused ({outcome.reason}); nothing was written")
        case _:
            return Unavailable("this node restarted after it accepted the write", definite=True)
