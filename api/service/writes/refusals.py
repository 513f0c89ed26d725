"""Turns the refusals of the state machine into errors that name their cause."""

from __future__ import annotations

from artemis.access.issuers import ISSUERS_MAX, PutIssuer
from artemis.access.tokens import TOKENS_MAX, PutToken
from artemis.api.common.errors import (
    BelowMinimum,
    ClaimConflict,
    Irreversible,
    PermissionDenied,
    QuotaExceeded,
    SessionNotFound,
    StaleAttempt,
    StateConflict,
)
from artemis.api.common.text import QUOTA_NOUNS, counted, share_text, shown, team_text
from artemis.apply.ownership import NOTES_BYTES_MAX, OWNERSHIP_BYTES_MAX, SET_OBJECTS_MAX
from artemis.checks.definitions import CLUSTER_CHECKS_MAX, CLUSTER_PROBES_PER_SECOND_MAX
from artemis.checks.table import RATE_UNIT
from artemis.common.overrides import with_advice
from artemis.coordination.commands import Acquire, MovePrimary, OpenSession, SetElection
from artemis.coordination.model import SESSION_CLAIMS_MAX, WAITERS_MAX, elected_service
from artemis.coordination.primaries import ELECTIONS_MAX
from artemis.errors import ArtemisError, InvalidInput, RequestIdReused, Unavailable
from artemis.keys.model import SESSION_KEYS_MAX
from artemis.keys.versions import PURGE_VERSIONS_MAX, UNDO_KEYS_MAX, PurgeKey
from artemis.outcomes import FullShare, Overlap, Refused, Shortfall
from artemis.part import Command
from artemis.regions.commands import IMPORTS_MAX, POLICIES_MAX, DeleteImport, PutImport, SetFailover
from artemis.registry import Registry
from artemis.teams.model import NAMES_MAX, TEAMS_MAX
from artemis.traffic.edits import Manage, ManageWithMinimum
from artemis.traffic.minimum import WORK_MAX
from artemis.traffic.part import SIZE_BYTES_MAX
from artemis.transactions import Transaction

SERVICES_SHOWN = 20


def error_for(outcome: object, command: Command, registry: Registry) -> ArtemisError:
    """The error for an outcome that the caller did not expect."""
    if isinstance(outcome, Shortfall) and isinstance(command, ManageWithMinimum):
        return _below_minimum(outcome, command.min_available)
    # An unexpected outcome type is the cached result of another write with the same request id and fingerprint.
    if not isinstance(outcome, Refused) or outcome.reason == "request-id-reused":
        return RequestIdReused("x-artemis-request-id: belongs to a different request")
    if isinstance(command, Transaction) and len(command.steps) == 1:
        command = command.steps[0]
    if error := _team_error(outcome) or _coordination_error(outcome, command, registry):
        return error
    quota = registry.quota
    match outcome.reason, command:
        case "expired", _:
            return Unavailable("the deadline passed before the write was proposed", definite=True)
        case "instance-size", _:
            return InvalidInput("instance", f"must not exceed quota_instance_bytes = {quota.instance_bytes}")
        case "check-quota", _:
            limits = f"{CLUSTER_CHECKS_MAX} checks or {CLUSTER_PROBES_PER_SECOND_MAX} probes per second"
            return InvalidInput("checks", f"the quota is reached: the cluster would exceed {limits}")
        case ("quota", Manage() | ManageWithMinimum()) | ("management-quota", _):
            return InvalidInput("operations", f"the management plane is full: it has {SIZE_BYTES_MAX} bytes")
        case "quota", PutToken():
            return StateConflict(f"there are {TOKENS_MAX} tokens; delete some first")
        case "quota", PutIssuer():
            return StateConflict(f"there are {ISSUERS_MAX} issuers; remove one first")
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
        case "irreversible", _:
            return irreversible_error()
        case "too-large", PurgeKey():
            return InvalidInput("prefix", f"covers over {PURGE_VERSIONS_MAX} versions; purge longer prefixes")
        case "too-large", ManageWithMinimum():
            rule = f"requires counting more than {WORK_MAX} instances; choose a smaller target or minimum"
            return InvalidInput("min_available", rule)
        case "ownership-quota", _:
            return QuotaExceeded(
                f"a set may own {SET_OBJECTS_MAX} objects, and the records of all sets may take "
                f"{OWNERSHIP_BYTES_MAX} bytes, plus {NOTES_BYTES_MAX} for shared objects and variables; "
                "prune some first"
            )
        case "declared-host", _:
            return StateConflict(
                "Address: the node is a declared host, so only `artemis host declare` can change its address"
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


def irreversible_error() -> Irreversible:
    """The error for a deletion of a prefix that is too large to undo."""
    cause = (
        f"the deletion could not be undone: it has over {UNDO_KEYS_MAX:,} keys, or exceeds your share of "
        "key_versions_bytes; nothing was changed. artemis kv export can save the keys"
    )
    return Irreversible(with_advice(cause, "irreversible", "http"), reason_code="irreversible")


def share_error(full: FullShare) -> ArtemisError:
    """The error for a full share. It has the class and the field of the error for the cluster's quota."""
    limit = f"{full.limit / RATE_UNIT:g}" if full.quota == "probes" else full.limit
    text = (
        f"the share of {team_text(full.team)} is full: the write would exceed its limit of {QUOTA_NOUNS[full.quota]},"
        f" which is {limit} ({share_text(full.share)} of the quota)"
    )
    if full.quota in ("keys", "key_bytes"):
        return QuotaExceeded(text)
    return InvalidInput("checks" if full.quota in ("checks", "probes") else "instances", text)


def _team_error(outcome: Refused) -> ArtemisError | None:
    """The error for a refusal that concerns a team. None for any other."""
    match outcome.reason:
        case FullShare() as full:
            return share_error(full)
        case Overlap(namespace, outer_team, outer, inner_team, inner):
            return StateConflict(
                f"a {namespace} can have only one team, but {shown(outer)} of {team_text(outer_team)} overlaps"
                f" {shown(inner)} of {team_text(inner_team)}"
            )
        case "team-quota":
            return StateConflict(f"there may be {TEAMS_MAX} teams with {NAMES_MAX} names in total; delete some first")
        case _:
            return None


def _below_minimum(shortfall: Shortfall, minimum: int) -> BelowMinimum:
    first = sorted(shortfall.remaining.items())[:SERVICES_SHOWN]
    services = ", ".join(f"{shown(service_id)} would keep {count}" for service_id, count in first)
    if shortfall.service_count > SERVICES_SHOWN:
        services += f", and {counted(shortfall.service_count - SERVICES_SHOWN, 'other service')} too few"
    message = (
        f"each service must keep {counted(minimum, 'available instance')}, but {services}; nothing was changed. "
        "Instances count once per host and port, and only with a weight and a share above 0"
    )
    return BelowMinimum(message, shortfall.remaining)


def _coordination_error(outcome: Refused, command: Command, registry: Registry) -> ArtemisError | None:
    """The error for a refusal that concerns a session, a lock or an election. None for any other."""
    quota = registry.sessions.quota
    match outcome.reason, command:
        case "no-session", _:
            return SessionNotFound()
        case "stale-attempt", _:
            return StaleAttempt("attempt: this or a later attempt of the session has ended; use a higher number")
        case "key-locked", _:
            return ClaimConflict("session: another session holds the key as a Consul lock")
        case "invalid", Acquire(session_id=session_id) if _is_from_consul(session_id, registry):
            return ClaimConflict("session: is a Consul session, which may end before its TTL and locks only keys")
        case "quota", OpenSession():
            return QuotaExceeded(f"there are too many sessions: quota_sessions = {quota.sessions}")
        case "quota", Acquire():
            return QuotaExceeded(
                f"the limit is {WAITERS_MAX} waiters for one lock, {SESSION_CLAIMS_MAX} locks for one session, "
                f"and quota_sessions = {quota.sessions} holders and waiters in total"
            )
        case "quota", SetElection():
            return QuotaExceeded(f"{ELECTIONS_MAX} services have an election; disable some first")
        case "conflict", Acquire() as acquire:
            return ClaimConflict(_acquire_conflict(acquire, registry))
        case "conflict", SetElection(service_id=service_id):
            return ClaimConflict(f"service_id: the instances of {shown(service_id)} elect their primary with a lock")
        case "conflict", MovePrimary(service_id=service_id) if service_id not in registry.primaries.elections:
            return ClaimConflict(f"service_id: {shown(service_id)} has no election")
        case "conflict", MovePrimary(to=None):
            return ClaimConflict("service_id: no other serving instance can become the primary")
        case "conflict", MovePrimary(to=to):
            return ClaimConflict(f"to: {shown(to)} is not a serving candidate")
        case _:
            return None


def _is_from_consul(session_id: str, registry: Registry) -> bool:
    session = registry.sessions.find(session_id)
    return session is not None and session.terms is not None


def _acquire_conflict(command: Acquire, registry: Registry) -> str:
    lock = registry.locks.by_name.get(command.lock)
    if lock is not None and lock.limit != command.limit:
        return f"limit: must be {lock.limit}, like that of the present holders and waiters"
    if lock is None and (service_id := elected_service(command.lock)) is not None:
        return f"name: the cluster chooses the primary of {shown(service_id)}; see `artemis primary disable`"
    return "instance: must be the one with which this session has already asked for the lock"
