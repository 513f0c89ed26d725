"""Checks a run's history with the linearizability search and the log certificate of jepsen-lite.

``contradictions`` uses only what clients observed. For each service it finds a linearization or shows that none exists.
``uncertified`` replays the committed log through the sequential specification and compares every response with it,
across all services. ``history.check`` is faster but detects only specific anomalies; these two checks are complete.
"""

from __future__ import annotations

from artemis.catalog.commands import Unregister
from artemis.commands import decode_entry
from artemis.deduplication import RequestId
from artemis.part import Command
from jepsen_lite.linearizability import certificate
from jepsen_lite.linearizability.certificate import Applied, Read, Write
from jepsen_lite.linearizability.check import check_all
from jepsen_lite.linearizability.instance_set import InstanceSet
from jepsen_lite.linearizability.operations import Op
from tests.simulation.harness.clients import FOREVER_MS, key, register
from tests.simulation.harness.history import History, Operation
from tests.simulation.harness.invariants import Invariants

STEPS_MAX = 200_000


def contradictions(history: History, steps_max: int = STEPS_MAX) -> list[str]:
    """Search for a linearization of each service's history, and return the violations.

    A service that is undecided after its share of ``steps_max`` is reported too, because it has not been verified.
    """
    services: dict[str, list[Op]] = {}
    for operation in history.operations:
        op = as_op(operation)
        if op is not None:
            services.setdefault(operation.service, []).append(op)
    return list(check_all(services, InstanceSet(), steps_max=steps_max).reasons)


def as_op(operation: Operation) -> Op | None:
    """Convert an operation for the ``InstanceSet`` model. Failures and stale reads constrain nothing, and give None."""
    if operation.outcome == "fail" or operation.kind == "stale-read":
        return None
    ret = operation.returned_at if operation.outcome == "ok" else None
    if operation.kind == "read":
        return Op(operation.client, "read", None, operation.seen, operation.called_at, ret)
    there = frozenset(operation.elements) - frozenset(operation.missing) if operation.kind == "remove" else None
    return Op(operation.client, operation.kind, operation.elements, there, operation.called_at, ret)


def uncertified(history: History, watch: Invariants) -> list[str]:
    """Return the conflicts between the committed log and the responses. Empty if the log is a linearization."""
    log = [Applied(index, term, payload) for index, (term, payload) in sorted(watch.committed.items())]
    named = _request_ids(log)
    writes, reads = [], []
    for operation in history.operations:
        if operation.kind in ("add", "remove"):
            writes.append(_as_write(operation, named))
        elif operation.outcome == "ok":
            reads.append(_as_read(operation))
    first_index = log[0].index if log else 1
    found = certificate.check({"the committed log": log}, writes, reads, first_index=first_index)
    return [f"{anomaly.kind}: {anomaly.detail}" for anomaly in found.anomalies]


def _as_write(operation: Operation, named: dict[str, RequestId]) -> Write:
    command: Command
    if operation.command is not None:
        command = operation.command
    elif operation.kind == "add":
        command = register(operation.service, operation.elements, FOREVER_MS)
    else:
        command = Unregister(tuple(key(operation.service, element) for element in operation.elements))
    known = None if operation.outcome == "info" else operation.returned_at
    revision = operation.revision if operation.outcome == "ok" else None
    request = named.get(f"{operation.client}/{operation.number}")
    return Write(operation.client, command, request, revision, operation.called_at, known)


def _as_read(operation: Operation) -> Read:
    return Read(
        operation.client,
        operation.service,
        operation.seen,
        operation.revision,
        operation.kind == "read",
        operation.called_at,
        operation.returned_at,
    )


def _request_ids(log: list[Applied]) -> dict[str, RequestId]:
    """Collect the request ids in the log by id string, because the history does not record which writes had one."""
    requests = (
        proposal.request for record in log if record.payload for proposal in decode_entry(record.payload).proposals
    )
    return {request.id: request for request in requests if request is not None}
