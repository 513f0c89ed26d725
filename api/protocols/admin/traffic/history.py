"""``GET …/api/history``: what happened to instances, the newest first.

Three records are read together:

- the changes of the registry, which soon make room for others (``artemis.changes``),
- the last end of each instance that is not registered now (``artemis.catalog.tombstones``),
- the orders of operators, which are kept for long (``artemis.management.operation_log``).

``complete_since`` is the time from which every change is known.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence, Set
from operator import itemgetter
from typing import NamedTuple, TypeVar

from artemis.api.http.cache import parts_of, weight
from artemis.api.http.context import HandlerContext
from artemis.api.http.errors import bad_request
from artemis.api.http.options import READ_PARAMETERS, read_number, read_parameters
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.admin.traffic.operations import PULL_OUT, target_fields
from artemis.api.protocols.artemis.dialects.shapes import INT64_MAX
from artemis.catalog.tombstones import Tombstone
from artemis.management.model import GroupOperation, LogRow, Target
from artemis.model import Change, InstanceKey, canonical
from artemis.registry import Registry

EVENTS = 100
EVENTS_MAX = 1_000
ROWS_AT_ONCE = 2_000
"""Rows looked at before other work gets its turn: some milliseconds."""

_PARAMETERS = ("service", "instance", "since", "limit")
_WITHOUT_CAUSE = {"new": "registered", "change": "changed", "delete": "removed"}
"""Event names of changes that have no cause. Before log format 4, expiry and unregistration were not told apart."""

Event = dict[str, object]
"""JSON fields. ``at`` is in milliseconds since 1970."""
R = TypeVar("R")


class Asked(NamedTuple):
    """What the client wants to see. Ids are canonical; an empty one admits all."""

    service_id: str
    instance_id: str
    since_ms: int
    limit: int

    def admits(self, service_id: str, instance_id: str) -> bool:
        """Whether an instance with these ids, in any case, was asked for."""
        return (not self.service_id or canonical(service_id) == self.service_id) and (
            not self.instance_id or canonical(instance_id) == self.instance_id
        )


async def history(context: HandlerContext, request: ApiRequest) -> ApiResponse:
    """The newest events. Raises ``HTTPException`` for parameters that cannot be read."""
    asked = _read(request)

    async def found() -> Event:
        registry, offset_ms = context.node.registry, context.epoch_offset_ms()
        changes = registry.history()
        complete_since = 0
        if registry.changes_oldest:
            complete_since = _time_of(changes[0], offset_ms) if changes else context.now_ms()
        events = await _events(asked, registry, changes, offset_ms)
        truncated = len(events) > asked.limit
        return {"completeSince": complete_since, "events": events[: asked.limit], "truncated": truncated}

    return await context.reported(request, found)


def _read(request: ApiRequest) -> Asked:
    given = read_parameters(request.query, (*_PARAMETERS, *READ_PARAMETERS))
    if "instance" in given and not given.get("service"):
        raise bad_request("service: is required with instance")
    since_ms = read_number(given, "since", 0, range(INT64_MAX + 1), " milliseconds since 1970")
    limit = read_number(given, "limit", EVENTS, range(EVENTS_MAX + 1))
    return Asked(canonical(given.get("service")), canonical(given.get("instance")), since_ms, limit)


async def _events(asked: Asked, registry: Registry, changes: Sequence[Change], offset_ms: int) -> list[Event]:
    """The newest ``limit`` events, and at least one more if there are others."""
    # The registry changes with every turn of the loop, these copies do not.
    ended, log = list(registry.tombstones.values()), registry.management.log.rows()
    view = registry.whole_service(asked.service_id) if asked.service_id else None
    records = () if view is None else view.all_records
    seen: set[InstanceKey] = set()
    ips: set[str] = set()
    async for some in parts_of(records):
        ips.update([canonical(each.instance.ip) for each in some if asked.instance_id in ("", each.instance_id)])

    def of_change(change: Change) -> Event | None:
        if change.type == "reload" or not asked.admits(change.key.service_id, change.key.instance_id):
            return None
        instance = change.instance
        seen.add(change.key)
        ips.add(canonical(instance.ip))
        return {
            "at": _time_of(change, offset_ms),
            "event": change.because or _WITHOUT_CAUSE[change.type],
            "regionId": instance.region_id,
            "zoneId": instance.zone_id,
            "serviceId": instance.service_id,
            "instanceId": instance.instance_id,
            "ip": instance.ip,
            "address": change.address,
            "inTraffic": change.type != "delete" and not change.hidden,
        }

    def of_end(row: Tombstone) -> Event | None:
        if not asked.admits(row.key.service_id, row.key.instance_id):
            return None
        ips.add(canonical(row.ip))
        # Otherwise its last change is this end.
        return None if row.key in seen else end_fields(row)

    found = await _newest(changes, of_change, asked)
    found += await _newest(ended, of_end, asked)
    found += await _newest(log, lambda row: _operation(row, asked, ips), asked)
    found.sort(key=itemgetter("at"), reverse=True)
    return found


async def _newest(rows: Sequence[R], event_of: Callable[[R], Event | None], asked: Asked) -> list[Event]:
    found: list[Event] = []
    work = 0
    for row in reversed(rows):
        event = event_of(row)
        if event is not None:
            at = event["at"]
            assert isinstance(at, int)
            if at < asked.since_ms or len(found) > asked.limit:
                break
            found.append(event)
        work += weight(row)
        if work >= ROWS_AT_ONCE:
            work = 0
            await asyncio.sleep(0)
    return found


def _operation(row: LogRow, asked: Asked, ips: Set[str]) -> Event | None:
    """The order of an operator, if it concerns what was asked for. ``ips``: addresses of the instances asked for."""
    target = row.subject.target if isinstance(row.subject, GroupOperation) else row.subject
    if not isinstance(target, Target):
        return None
    if asked.service_id:
        if target.kind == "server":
            if canonical(target.name) not in ips:
                return None
        elif not asked.admits(target.service_id, target.name if target.kind == "instance" else asked.instance_id):
            return None
    return {
        "at": row.by.at_ms,
        "event": "bring-back" if row.complete else "pull-out",
        **target_fields(target),
        "operation": None if row.operation == PULL_OUT else row.operation,
        "by": row.by.operator_id,
        "reason": row.by.reason,
        "address": row.by.address or None,
    }


def end_fields(row: Tombstone) -> Event:
    """The end of a registration that is known only by its row."""
    return {
        "at": row.at_ms,
        "event": row.because,
        "regionId": row.key.region_id,
        "serviceId": row.key.service_id,
        "instanceId": row.key.instance_id,
        "ip": row.ip,
        "address": row.address,
        "inTraffic": False,
    }


def _time_of(change: Change, offset_ms: int) -> int:
    """Members of earlier versions did not date the entries. Then the lease clock has to do."""
    return change.at_ms or change.clock_ms + offset_ms
