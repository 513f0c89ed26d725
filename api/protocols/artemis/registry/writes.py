"""Steps that all writes share: conditions, refused instances, the proposal and its errors.

A write may depend on the present record of each instance. An instance or key may have ``expected_revision`` and
``expected_epoch`` (0: must not exist). A request with exactly one instance may use ``If-Match: "<revision>"`` or
``If-None-Match: *`` instead. The state machine checks the conditions.

The next values to expect are in the answers: ``ETag`` and ``x-artemis-lease-epoch`` for a single instance, the present
revision and epoch beside each refused instance, and both in look-ups with ``x-artemis-instance-revisions``. After a
registration of several instances, ``x-artemis-lease-epoch`` is that of the first one, and ``x-artemis-revision`` that
of the last one. Both go up by one with each instance.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from time import monotonic
from typing import TypeVar

import msgspec

from artemis.api.http.context import HandlerContext
from artemis.api.http.errors import bad_request
from artemis.api.http.responses import Headers
from artemis.api.protocols.artemis.dialects import Dialect, Failure
from artemis.api.protocols.artemis.dialects.bodies import WriteBody
from artemis.api.protocols.artemis.dialects.shapes import Sent, SentInstance
from artemis.api.protocols.artemis.registry.instances import other_names, rule_broken
from artemis.api.service.auth import Caller
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.commands import Command, Condition, Manage, RequestId
from artemis.errors import InvalidInput, RequestIdReused, Unavailable
from artemis.management.plane import SIZE_BYTES_MAX
from artemis.outcomes import Conflict, Managed, Refused, Registered, Renewed, Unregistered

NOTHING_SENT = "request.instances is null or empty."
T = TypeVar("T", Registered, Renewed, Unregistered, Managed)


def conditions_of(accepted: Sequence[Sent], body: WriteBody, expected_revision: int | None) -> tuple[Condition, ...]:
    """Conditions by position in ``accepted``, the instances and keys that are proposed.

    ``expected_revision`` comes from the header. Raises ``HTTPException`` (400) if the header does not fit the request.
    """
    if expected_revision is not None:
        named = sum(sent is not None for sent in body.instances or ()) + len(body.keys or ())
        return _of_header(accepted, named, expected_revision)
    return tuple(
        [
            Condition(position, sent.expected_revision, sent.expected_epoch)
            for position, sent in enumerate(accepted)
            if sent.expected_revision is not None or sent.expected_epoch is not None
        ]
    )


def _of_header(accepted: Sequence[Sent], named: int, expected_revision: int) -> tuple[Condition, ...]:
    if named != 1:
        raise bad_request(
            f"If-Match, If-None-Match: the request must name one instance, not {named}; set expected_revision in each "
            "instance instead"
        )
    if any(sent.expected_revision is not None or sent.expected_epoch is not None for sent in accepted):
        raise bad_request("If-Match, If-None-Match: cannot be combined with expected_revision or expected_epoch")
    return (Condition(0, revision=expected_revision),) if accepted else ()


def conflicts(sent: Sequence[Sent], refused: Iterable[Conflict]) -> Iterator[Failure]:
    """The elements of ``sent`` whose conditions did not hold."""
    for each in refused:
        found = f"has revision {each.revision} and epoch {each.epoch}" if each.epoch else "does not exist"
        yield Failure(sent[each.position], "condition-failed", f"condition failed: the instance {found}", each)


class Written(msgspec.Struct, frozen=True):
    """The result of a write."""

    failures: Sequence[Failure]
    revision: int
    applied: int
    """Number of instances."""
    ordered: bool = True
    """True if a log entry confirms the result. Without one the revision is only that of this node."""


def record_headers(revision: int, epoch: int) -> Headers:
    """Headers with revision and epoch of a single record; none if it does not exist."""
    if not epoch:
        return []
    return [(b"etag", b'"%d"' % revision), (b"x-artemis-lease-epoch", b"%d" % epoch)]


def audited(sent: Sequence[Sent], failures: Sequence[Failure]) -> dict[str, object]:
    """For the audit log: ``sent`` without what failed, and what failed. As region/service/instance."""
    failed = dict.fromkeys(_path(each.sent) for each in failures)
    return {"instances": [path for path in map(_path, sent) if path not in failed], "failed": list(failed) or None}


def _path(sent: Sent) -> str:
    return f"{sent.region_id or ''}/{sent.service_id}/{sent.instance_id}"


class Places:
    """Checks region and zone of the instances in a write, and whether the caller may write them."""

    def __init__(self, context: HandlerContext, *, zones: bool = True) -> None:
        """``zones`` False: only regions matter."""
        settings = context.settings
        self._refusal = context.door.refusal
        self._checks = not (settings.any_region and (settings.any_zone or not zones))
        self._misplaced = context.misplaced if zones else lambda region_id, _: context.misplaced_region(region_id)

    def failure(self, sent: Sent, dialect: Dialect, caller: Caller | None) -> Failure | None:
        """None if ``sent`` may be written."""
        misplaced = self._misplaced(sent.region_id, sent.zone_id) if self._checks else None
        if caller is not None and misplaced is None:
            names = (sent.service_id, *(other_names(sent.metadata) if isinstance(sent, SentInstance) else ()))
            misplaced = next(filter(None, [self._refusal(caller, name) for name in names]), None)
        if misplaced is not None:
            return Failure(sent, "no-permission", misplaced)
        broken = rule_broken(sent, strict=dialect.strict) if isinstance(sent, SentInstance) else None
        # The earlier servers used this code, not bad-request.
        return None if broken is None else Failure(sent, "internal-service-error", broken)

    def sort(self, body: WriteBody, dialect: Dialect, caller: Caller | None) -> tuple[list[Sent], list[Failure]]:
        """The instances and keys that may be touched, and those that were refused."""
        accepted: list[Sent] = []
        failures: list[Failure] = []
        named: tuple[Sent | None, ...] = (*(body.instances or ()), *(body.keys or ()))
        for sent in filter(None, named):
            failure = self.failure(sent, dialect, caller)
            if failure is None:
                accepted.append(sent)
            else:
                failures.append(failure)
        return accepted, failures


async def propose(
    node: ReplicatedRegistry,
    command: Command,
    expected: type[T],
    name: RequestId | None,
    timeout_ms: int,
    address: str | None = None,
) -> T:
    """Hand ``command`` to the node and return its outcome, which is of the type ``expected``.

    Raises ``ArtemisError`` for every other outcome. ``timeout_ms`` is the time budget, ``address`` that of the client.
    """
    began = monotonic()
    outcome = await node.propose(command, request=name, timeout_ms=timeout_ms, address=address)
    if type(outcome) is Managed:
        outcome = await _swept(node, began + timeout_ms / 1000)
    if isinstance(outcome, expected):
        return outcome
    if isinstance(outcome, Refused):
        if outcome.reason == "expired":
            raise Unavailable("the time budget ran out before the write was ordered", definite=True)
        if outcome.reason == "quota" and isinstance(command, Manage):
            raise InvalidInput("operations", f"the management plane is full: it has {SIZE_BYTES_MAX} bytes")
        quota = node.registry.quota
        if outcome.reason == "instance-size":
            raise InvalidInput("instance", f"must not exceed quota_instance_bytes = {quota.instance_bytes}")
        if outcome.reason == "quota":
            limits = f"quota_instances = {quota.instances} or quota_bytes = {quota.bytes}"
            raise InvalidInput("instances", f"the registry is full: new instances would exceed {limits}")
        if outcome.reason != "request-id-reused":
            raise Unavailable("this node restarted after it accepted the write", definite=True)
    # Else the request id found the outcome of another kind of write, although the fingerprints should differ.
    raise RequestIdReused("x-artemis-request-id: belongs to a different request")


async def _swept(node: ReplicatedRegistry, deadline: float) -> Managed:
    """Wait until look-ups show all orders so far (``artemis.management.sweep``). ``deadline``: in monotonic seconds."""
    queued = node.registry.sweep.queued
    while node.registry.sweep.finished < queued:
        if monotonic() >= deadline:
            raise Unavailable("the order is stored, but has not reached all of its instances yet", definite=False)
        await asyncio.sleep(0.005)
    return Managed(node.registry.revision)


def nothing_accepted(node: ReplicatedRegistry, failures: Sequence[Failure]) -> Written:
    """The result of a write with nothing to propose.

    Raises ``Unavailable``: a missing leader is reported before any error of the request (``java-http.md`` 4.2).
    """
    if not node.status().known_leader:
        raise Unavailable("no leader is known", definite=True)
    return Written(failures, node.registry.revision, 0, ordered=False)
