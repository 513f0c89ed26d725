"""``GET …/api/history``, ``…/history/availability`` and ``…/outages``: what happened, and what served meanwhile."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import cast

from msgspec import UNSET, UnsetType
from msgspec.structs import asdict

from artemis.api.common.integers import INT64_MAX
from artemis.api.common.text import is_blank, shown
from artemis.api.http.auth import credentials_of
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_number, read_parameters
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.common import read_flag, report, wait_for_read
from artemis.api.protocols.admin.reports import DEFAULT_LIMIT
from artemis.api.protocols.admin.schemas import HistoryGap
from artemis.api.protocols.common.bodies import Fields, to_fields
from artemis.api.protocols.dialects.parsing import DialectRequest
from artemis.api.service.event_filters import EventFilter, Position, format_position, parse_position
from artemis.api.service.history.chart import PERIODS
from artemis.api.service.history.matching import HistoryQuery
from artemis.api.service.history.model import (
    NO_FLAGS,
    OPTIONAL_CATEGORIES,
    POSITION_LENGTH,
    FieldChange,
    Flag,
    Gap,
    InstanceEvent,
    OperatorEvent,
    Row,
)
from artemis.api.service.history.outages.model import Outage
from artemis.api.service.outages.listing import OutageQuery
from artemis.api.service.reports.inventory import ROWS_MAX
from artemis.api.service.reports.services_down import count_services_down
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, slices
from artemis.api.service.traffic.target_fields import target_fields
from artemis.errors import InvalidInput
from artemis.model import canonical
from artemis.outages.dismissals import Dismissal

_OMITTED_IF_NONE = ("actor", "detail", "port", "serving", "url", "service_id")
"""Fields that are absent when they have no value. Others are null in camelCase."""


async def history(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List what happened, newest first."""
    filters = ("service", "instance", "since", "until", "actor", "by", "key-text")
    given = read_parameters(request.query, (*filters, "before", "limit", "collapse", "include", *READ_PARAMETERS))
    if "instance" in given and not given.get("service"):
        raise bad_request("service: is required with instance")
    since_ms, until_ms = _read_times(given)
    limit = read_number(given, "limit", DEFAULT_LIMIT, range(ROWS_MAX + 1))
    service_id, instance_id = canonical(given.get("service")), canonical(given.get("instance"))
    before = _read_position(given)
    collapse, included = read_flag(given, "collapse"), _parse_included(given)
    if given.get("key-text") and not included & Flag.KEYS:
        raise bad_request("key_text: requires include=keys or include=all")

    authorizer = deps.layer.authorizer
    key_prefixes = authorizer.visible_prefixes(request.principal, "read-keys")
    forbidden = NO_FLAGS if key_prefixes else Flag.KEYS
    if included & Flag.TOKENS and not authorizer.is_admin(credentials_of(request.scope)):
        forbidden |= Flag.TOKENS
    wanted = HistoryQuery(
        service_id=service_id,
        instance_id=instance_id,
        since_ms=since_ms,
        limit=limit,
        collapse=collapse,
        filter=EventFilter(until_ms, given.get("actor", ""), before, given.get("by", "")),
        scope=deps.layer.discovery.read_scope(request.principal, service_id),
        optional_categories=included & ~forbidden,
        key_prefixes=key_prefixes,
        key_text=canonical(given.get("key-text")),
    )

    read = await wait_for_read(deps, request)
    found = await deps.layer.history.page(wanted)
    events = [_event_fields(row, collapse=collapse) for row in found.rows]
    optional = {
        "older": format_position(found.older),
        "gaps": _gaps(found.gaps),
        "degraded": found.problem or UNSET,
        "not_permitted": [name for name, flag in OPTIONAL_CATEGORIES.items() if flag & included & forbidden] or UNSET,
    }
    fields = {"completeSince": found.complete_since_ms, "events": events, "truncated": found.truncated}
    return report(request, read, fields | to_fields(optional))


async def availability(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """The fewest serving instances of a service in each interval of a period, and the actions of operators in it."""
    given = read_parameters(request.query, ("service", "period", *READ_PARAMETERS))
    if is_blank(given.get("service")):
        raise bad_request("service: is required")
    period = PERIODS.get(given.get("period", "1h"))
    if period is None:
        raise bad_request(f"period: must be one of {', '.join(PERIODS)}, not {shown(given['period'])}")
    service_id = canonical(given["service"])
    deps.layer.discovery.read_scope(request.principal, service_id)

    read = await wait_for_read(deps, request)
    chart = await deps.layer.charts.chart(service_id, period)
    fields = to_fields({"since": chart.since_ms, "step_ms": chart.step_ms, "truncated": chart.has_more_actions})
    fields |= to_fields({"gaps": _gaps(chart.gaps), "degraded": chart.problem or UNSET})
    fields["serving"] = [-1 if count is None else count for count in chart.serving]
    fields["actions"] = [_event_fields(row, collapse=True) for row in chart.actions]
    return report(request, read, fields)


async def outages(deps: Dependencies, request: DialectRequest) -> ApiResponse:
    """List the periods in which nothing served a service, the latest start first."""
    names = ("service", "team", "since", "until", "orderly", "ongoing", "latest", "undismissed", "before", "limit")
    given = read_parameters(request.query, (*names, "count", *READ_PARAMETERS))
    since_ms, until_ms = _read_times(given)
    if since_ms > until_ms:
        raise bad_request("since: must not be after until")
    service_id = canonical(given.get("service"))
    wanted = OutageQuery(
        limit=read_number(given, "limit", DEFAULT_LIMIT, range(1, ROWS_MAX + 1)),
        service_id=service_id,
        team=canonical(given.get("team")),
        scope=deps.layer.discovery.read_scope(request.principal, service_id),
        since_ms=since_ms,
        until_ms=until_ms,
        has_orderly=read_flag(given, "orderly"),
        is_open_only=read_flag(given, "ongoing"),
        is_latest_only=read_flag(given, "latest"),
        has_dismissed=not read_flag(given, "undismissed"),
        before=_read_position(given),
    )
    with_count = read_flag(given, "count")

    read = await wait_for_read(deps, request)
    listing = deps.layer.outage_list
    services_down: int | UnsetType = UNSET
    if with_count:
        # Both wait for the history's database, so that a slow disk delays the response only once.
        counting = count_services_down(deps.layer.losses, deps.layer.counter, listing, wanted.scope)
        found, services_down = await asyncio.gather(listing.page(wanted), counting)
    else:
        found = await listing.page(wanted)
    rows = [
        _outage_fields(each, listing.team_of(each.service_id))
        async for chunk in slices(found.outages, HEAVY_BATCH_SIZE)
        for each in chunk
    ]
    optional = {
        "older": format_position(found.older),
        "gaps": _gaps(found.gaps),
        "degraded": found.problem or UNSET,
        "services_down": services_down,
    }
    fields = {"completeSince": found.complete_since_ms, "outages": rows, "truncated": found.older is not None}
    return report(request, read, fields | to_fields(optional))


def _outage_fields(outage: Outage, team: str | None) -> Fields:
    notes = outage.notes
    values = {
        "service_id": outage.service_id,
        "since": outage.since_ms,
        "until": UNSET if outage.until_ms is None else outage.until_ms,
        "orderly": outage.kind.is_orderly,
        "drain": notes.is_drain or UNSET,
        "by": notes.by or UNSET,
        "reason": notes.reason or UNSET,
        "dismissed": UNSET if notes.dismissal is None else _dismissal_fields(notes.dismissal),
        "start_unknown": outage.is_start_unknown or UNSET,
        "end_unknown": outage.is_end_unknown or UNSET,
        "team": team or UNSET,
        "event": UNSET if outage.event is None else _event_fields(outage.event, collapse=False),
    }
    return to_fields(values)


def _dismissal_fields(dismissal: Dismissal) -> Fields:
    return to_fields({"at": dismissal.at_ms, "address": dismissal.address or UNSET, "actor": dismissal.actor or UNSET})


def _read_times(given: Mapping[str, str]) -> tuple[int, int]:
    """The parameters ``since`` and ``until``. Raises ``HTTPException`` (400)."""
    allowed, unit = range(INT64_MAX + 1), " milliseconds since 1970"
    return read_number(given, "since", 0, allowed, unit), read_number(given, "until", INT64_MAX, allowed, unit)


def _read_position(given: Mapping[str, str]) -> Position | None:
    """The parameter ``before``. Raises ``HTTPException`` (400)."""
    try:
        return parse_position(given.get("before", ""), POSITION_LENGTH)
    except InvalidInput as exc:
        raise bad_request(exc.message) from exc


def _gaps(gaps: Sequence[Gap]) -> list[HistoryGap] | UnsetType:
    return [HistoryGap(gap.since_ms, gap.until_ms) for gap in gaps] or UNSET


def _parse_included(given: Mapping[str, str]) -> Flag:
    """The flags of the categories that the parameter ``include`` names. Raises ``HTTPException`` (400)."""
    if "include" not in given:
        return NO_FLAGS
    flags = NO_FLAGS
    for name in given["include"].split(","):
        if name == "all":
            flags |= Flag(sum(OPTIONAL_CATEGORIES.values()))
        elif name in OPTIONAL_CATEGORIES:
            flags |= OPTIONAL_CATEGORIES[name]
        else:
            raise bad_request(f"include: must list {', '.join(OPTIONAL_CATEGORIES)}, or be all, not {shown(name)}")
    return flags


def _event_fields(row: Row, *, collapse: bool) -> Fields:
    event = row.event
    values: dict[str, object] = {"at": row.at, **asdict(event)}
    for name in _OMITTED_IF_NONE:
        if values.get(name) is None:
            values.pop(name, None)
    if changes := values.pop("changes", None):
        values["changes"] = list(cast(tuple[FieldChange, ...], changes))
    if isinstance(event, InstanceEvent):
        del values["action"], values["deleted_token"], values["left"]
        if row.flags & Flag.TOMBSTONE:
            del values["zone_id"]
        if event.deleted_token is not None:
            # Not who deleted it, which requires the permission to list tokens.
            values |= {"deleted_token": event.deleted_token.name, "token_deleted_at": event.deleted_token.at_ms}
    if collapse and row.effects:
        values["instances"] = row.effects
        if row.serving is not None:
            values["serving"] = row.serving
    fields = to_fields(values)
    return fields | to_fields(target_fields(event.target)) if isinstance(event, OperatorEvent) else fields
