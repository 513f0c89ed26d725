"""The reports for operators: ``GET …/api/services``, ``…/instances``, ``…/history`` and ``…/why``.

The first two are paginated: ``next`` in a response is the ``after`` parameter of the next request.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import asdict

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_number, read_parameters
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.bodies import Fields, report, to_fields
from artemis.api.protocols.admin.checks import check_state
from artemis.api.protocols.admin.traffic import target_fields
from artemis.api.protocols.artemis.dialects import DataMap
from artemis.api.protocols.artemis.parsing import DialectRequest
from artemis.api.service.diagnosis import FINDINGS_MAX, Diagnosis
from artemis.api.service.history import HistoryQuery, InstanceEvent, OperatorEvent, read_history
from artemis.api.service.inventory import ROWS_MAX, Cursor, InstanceState, InventoryQuery
from artemis.api.service.text import is_blank, shown
from artemis.api.service.validation import INT64_MAX
from artemis.model import Instance, canonical

DEFAULT_LIMIT = 100


async def services(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List the services whose id contains ``text``, with their instance counts."""
    wanted = _inventory_query(request, "text", "trouble", "after", "limit")

    async def query() -> Fields:
        page, cursor = await deps.layer.inventory.services(wanted)
        return {"services": list(map(to_fields, page)), "next": _encode_cursor(cursor)}

    return await report(deps, request, query)


async def instances(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List the instances whose id, address, machine or URL contains ``text``, in one service or in all."""
    wanted = _inventory_query(request, "text", "service", "instance", "trouble", "after", "limit")
    if wanted.instance_id and not wanted.service_id:
        raise bad_request("service: is required with instance")

    async def query() -> Fields:
        page, cursor = await deps.layer.inventory.instances(wanted)
        return {"instances": [_instance_fields(*row) for row in page], "next": _encode_cursor(cursor)}

    return await report(deps, request, query)


async def history(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List what happened to instances, newest first."""
    given = read_parameters(request.query, ("service", "instance", "since", "limit", *READ_PARAMETERS))
    if "instance" in given and not given.get("service"):
        raise bad_request("service: is required with instance")
    since_ms = read_number(given, "since", 0, range(INT64_MAX + 1), " milliseconds since 1970")
    limit = read_number(given, "limit", DEFAULT_LIMIT, range(ROWS_MAX + 1))
    wanted = HistoryQuery(canonical(given.get("service")), canonical(given.get("instance")), since_ms, limit)

    async def query() -> Fields:
        found = await read_history(deps.node.registry, deps.layer.clock, wanted)
        events = list(map(_event_fields, found.events))
        return {"completeSince": found.complete_since_ms, "events": events, "truncated": found.truncated}

    return await report(deps, request, query)


async def why(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """Explain the state of an instance (``service`` and ``instance``) or of those on a machine (``ip``).

    ``region`` and ``zone`` are those of the client that does not find it.
    """
    given = read_parameters(request.query, ("service", "instance", "ip", "region", "zone", *READ_PARAMETERS))
    by_name = [not is_blank(given.get(name)) for name in ("service", "instance")]
    if is_blank(given.get("ip")) != all(by_name) or any(by_name) != all(by_name):
        raise bad_request("query: must have either service and instance, or ip")

    async def query() -> Fields:
        diagnosis = Diagnosis(deps.node.registry, deps.layer.clock, given.get("region"), given.get("zone"))
        findings = await (
            diagnosis.of_machine(given["ip"])
            if "ip" in given
            else diagnosis.of_instance(given["service"], given["instance"])
        )
        reasons = [
            {"code": code, "text": text, **(to_fields(key) if key else {})}
            for code, text, key in findings[:FINDINGS_MAX]
        ]
        return {"reasons": reasons, "truncated": len(findings) > FINDINGS_MAX}

    return await report(deps, request, query)


def _inventory_query(request: DialectRequest, *names: str) -> InventoryQuery:
    given = read_parameters(request.query, (*names, *READ_PARAMETERS))
    limit = read_number(given, "limit", DEFAULT_LIMIT, range(1, ROWS_MAX + 1))
    try:
        after = msgspec.json.decode(given.get("after", "[]"), type=tuple[str, ...])
    except msgspec.DecodeError as exc:
        raise bad_request("after: must be the next value of a previous response") from exc
    text, service_id, instance_id = (canonical(given.get(name)) for name in ("text", "service", "instance"))
    trouble = given.get("trouble", "false")
    if trouble not in ("true", "false"):
        raise bad_request(f"trouble: must be true or false, not {shown(trouble)}")
    return InventoryQuery(limit, after, text, service_id, instance_id, unhealthy_only=trouble == "true")


def _encode_cursor(cursor: Cursor | None) -> str | None:
    return None if cursor is None else msgspec.json.encode(cursor).decode()


def _instance_fields(instance: Instance, state: InstanceState) -> Fields:
    metadata = None if instance.metadata is None else DataMap(instance.metadata)
    fields = {**asdict(instance), "metadata": metadata, **state._asdict()}
    if health := fields.pop("health"):
        fields |= {"verdict": health.verdict, "pulled_out": health.pulled_out}
        fields["checks"] = list(map(check_state, health.checks))
    return to_fields(fields | {"permanent": state.permanent or msgspec.UNSET})


def _event_fields(event: InstanceEvent | OperatorEvent) -> Fields:
    fields = to_fields(event._asdict())
    return fields | to_fields(target_fields(event.target)) if isinstance(event, OperatorEvent) else fields
