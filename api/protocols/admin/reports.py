"""The reports for operators: ``GET …/api/services``, ``…/instances``, ``…/machines`` and ``…/why``.

The first three are paginated: ``next`` in a response is the ``after`` parameter of the next request.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import cast, get_args

import msgspec
from msgspec.structs import asdict

from artemis.api.common.text import is_blank, shown
from artemis.api.http.auth import credentials_of
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_number, read_parameters
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.checks import check_state
from artemis.api.protocols.admin.common import encode_cursor, read_cursor, read_flag, report, wait_for_read
from artemis.api.protocols.common.bodies import Fields, to_fields
from artemis.api.protocols.common.deployment import Deployment
from artemis.api.protocols.dialects import DataMap
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.reports.diagnosis import FINDINGS_MAX, Finding
from artemis.api.service.reports.inventory import (
    INSTANCE_COLUMNS,
    ROWS_MAX,
    SERVICE_COLUMNS,
    Health,
    InstanceFilter,
    InstanceState,
    InventoryQuery,
    plain_tags,
)
from artemis.api.service.reports.machines import MACHINE_COLUMNS
from artemis.api.service.sorting import Sort
from artemis.catalog.machines import canonical_address, machine_of
from artemis.model import Instance, canonical

DEFAULT_LIMIT = 100
FILTERS = ("region", "zone", "group", "machine", "tag", "metadata", "health", "team")
REPEATED = ("tag", "metadata")
REPEATS_MAX = 20


async def services(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List the services whose id contains ``text``, with their instance counts."""
    wanted = inventory_query(deps, request, SERVICE_COLUMNS, "from", *FILTERS)

    read = await wait_for_read(deps, request)
    page, cursor = await deps.layer.inventory.services(wanted)
    hints = {} if page else await _hints(deps, wanted, text_is_service=True)
    return report(request, read, {"services": list(map(to_fields, page)), "next": encode_cursor(cursor), **hints})


async def instances(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List the instances whose id, address, machine or URL contains ``text``, in one service or in all."""
    wanted = inventory_query(deps, request, INSTANCE_COLUMNS, "service", "instance", "workers", "from", *FILTERS)
    if wanted.instance_id and not wanted.service_id:
        raise bad_request("service: is required with instance")

    read = await wait_for_read(deps, request)
    page, cursor = await deps.layer.inventory.instances_with_traffic(wanted)
    rows = [_instance_fields(*row) for row in page]
    hints = {} if page else await _hints(deps, wanted)
    return report(request, read, {"instances": rows, "next": encode_cursor(cursor), **hints})


async def machines(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List the machines whose address or name contains ``text``, with their instance counts."""
    wanted = inventory_query(deps, request, MACHINE_COLUMNS, "zone")

    read = await wait_for_read(deps, request)
    page, cursor = await deps.layer.reports.machines(wanted)
    hints = {} if page else await _hints(deps, wanted)
    return report(request, read, {"machines": list(map(to_fields, page)), "next": encode_cursor(cursor), **hints})


async def _hints(deps: Dependencies, wanted: InventoryQuery, *, text_is_service: bool = False) -> Fields:
    """The field ``hints`` of an empty list, if the request asks for it."""
    if not wanted.explains:
        return {}
    return {"hints": await deps.layer.reports.filter_hints(wanted, text_is_service=text_is_service)}


async def why(deps: Dependencies, deployment: Deployment, request: DialectRequest) -> ApiResponse:
    """Explain the state of a ``service``, of an ``instance`` of it or of any service, or of those at an ``ip``.

    ``region`` and ``zone`` are the location of the client whose lookups miss the instance.
    """
    given = read_parameters(request.query, ("service", "instance", "ip", "region", "zone", *READ_PARAMETERS))
    service, instance, ip = (
        None if is_blank(given.get(name)) else given[name] for name in ("service", "instance", "ip")
    )
    if bool(service or instance) == bool(ip):
        raise bad_request("query: must have either service, instance or both, or else ip")
    scope = deps.layer.discovery.read_scope(request.principal, service)

    read = await wait_for_read(deps, request)
    diagnosis = deps.layer.reports.diagnosis(
        given.get("region"), given.get("zone"), scope, dns_resolves_hosts=deployment.dns_resolves_hosts
    )
    if ip is not None:
        findings = await diagnosis.of_address(ip)
    elif service is None:
        findings = await diagnosis.of_instance_id(given["instance"])
    elif instance is None:
        findings = await diagnosis.of_service(service)
    else:
        findings = await diagnosis.of_instance(service, instance)
    is_admin = deps.layer.authorizer.is_admin(credentials_of(request.scope))
    findings = await deps.layer.outages.complete(findings, service, instance, may_list_tokens=is_admin)
    if service is not None:
        findings = [*deps.layer.reports.region_findings(service), *findings]
        if warning := deps.layer.teams.warning_about(service, request.principal):
            findings.append(Finding("team-share", f"{warning[0].upper()}{warning[1:]}."))
    reasons = [
        {"code": code, "text": text, **(to_fields(key) if key else {})} for code, text, key in findings[:FINDINGS_MAX]
    ]
    return report(request, read, {"reasons": reasons, "truncated": len(findings) > FINDINGS_MAX})


def inventory_query(
    deps: Dependencies, request: DialectRequest, columns: Sequence[str], *filters: str
) -> InventoryQuery:
    names = ("text", "trouble", "warnings", "explain", "after", "limit", "sort", *filters)
    repeated = [(name, value) for name, value in request.query if name in REPEATED and name in names]
    if len(repeated) > REPEATS_MAX:
        raise bad_request(f"{', '.join(REPEATED)}: must be given at most {REPEATS_MAX} times")
    given = read_parameters((each for each in request.query if each not in repeated), (*names, *READ_PARAMETERS))
    repeated += [(name, given[name]) for name in REPEATED if name in given]  # names that were not in lower case
    limit = read_number(given, "limit", DEFAULT_LIMIT, range(1, ROWS_MAX + 1))
    after = read_cursor(given)
    text, service_id, instance_id = (canonical(given.get(name)) for name in ("text", "service", "instance"))
    wanted = _instance_filter(given, repeated)
    sort, region = _sort(given.get("sort", ""), columns), canonical(given.get("from"))
    trouble, warnings = read_flag(given, "trouble"), read_flag(given, "warnings")
    scope = deps.layer.discovery.read_scope(request.principal, service_id)
    team, workers = canonical(given.get("team")), read_flag(given, "workers")
    query = InventoryQuery(
        limit, after, text, service_id, instance_id, trouble, wanted, sort, region, warnings, scope, team, workers
    )
    return query._replace(explains=read_flag(given, "explain"))


def _sort(text: str, columns: Sequence[str]) -> Sort | None:
    column = canonical(text).removeprefix("-")
    if text and column not in columns:
        raise bad_request(f"sort: must be one of {', '.join(columns)}, with - in front to reverse, not {shown(text)}")
    return Sort(column, descending=text.startswith("-")) if text else None


def _instance_filter(given: Mapping[str, str], repeated: Sequence[tuple[str, str]]) -> InstanceFilter:
    health = canonical(given.get("health")) or None
    if health not in (None, *get_args(Health)):
        raise bad_request(f"health: must be one of {', '.join(get_args(Health))}, not {shown(health)}")
    # Accept both key:value, as the other discovery endpoints do, and key=value. A key alone matches any value.
    pairs = [value.split("=" if "=" in value else ":", 1) for name, value in repeated if name == "metadata" and value]
    return InstanceFilter(
        region_id=canonical(given.get("region")) or None,
        zone_id=canonical(given.get("zone")) or None,
        group_id=canonical(given.get("group")) or None,
        machine=canonical_address(given.get("machine", "")) or None,
        tags=frozenset(canonical(value) for name, value in repeated if name == "tag" and value),
        metadata=tuple((key, next(iter(value), None)) for key, *value in pairs),
        health=cast(Health | None, health),
    )


def _instance_fields(instance: Instance, state: InstanceState) -> Fields:
    metadata = None if instance.metadata is None else DataMap(instance.metadata)
    fields = {**asdict(instance), "metadata": metadata, **state._asdict()}
    fields |= {"machine": machine_of(instance) or None, "tags": plain_tags(instance)}
    if health := fields.pop("health"):
        fields |= {"verdict": health.verdict, "pulled_out": health.pulled_out}
        fields["checks"] = list(map(check_state, health.checks))
    return to_fields(fields | {"permanent": state.permanent or msgspec.UNSET})
