"""The management queries: the source of their rows and their filters (``management.md`` 3.2, 4.3, 5 and 7)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from heapq import merge
from operator import itemgetter
from typing import NamedTuple

from artemis.api.common.errors import Rejected
from artemis.api.protocols.artemis.management.bodies import instance, integer, text
from artemis.api.protocols.artemis.management.rows import (
    KEYS,
    Row,
    group_operations_row,
    group_row,
    link_rows,
    log_row,
    logical_row,
    member_rows,
    operations_row,
    rule_row,
    tags_row,
)
from artemis.api.protocols.dialects.lenient_json import JsonObject
from artemis.model import canonical
from artemis.traffic.model import Group, LogKind, Target, TargetKind
from artemis.traffic.part import Traffic

Rows = Callable[[JsonObject, Traffic], Iterable[Row | None]]
"""Returns the rows of a list in id order, with None for each row to skip. The rows are consumed across event-loop
iterations, while the state may change, so the function must iterate over a copy."""


class ValueQuery(NamedTuple):
    """A management path that returns one value."""

    path: str
    field: str
    """Name of the value in the response."""
    value: Callable[[JsonObject, Traffic], object]
    otherwise: object = None
    """The value in error responses."""


class ListQuery(NamedTuple):
    """A management path that returns a list."""

    path: str
    field: str
    rows: Rows
    filters: tuple[str, ...] = ()
    """Fields that must equal those of the request, ignoring case. A missing value matches every row."""
    get: bool = False
    """Whether GET is allowed besides POST."""
    limited_as: str | None = None
    """Name of the rate limit that applies to this query."""


def _target(kind: TargetKind, body: JsonObject) -> Target | None:
    """The target that the request names, in canonical form."""
    name, parts = KEYS[kind]
    key = body.child(name)
    if key is None:
        return None
    return Target(kind, **{attribute: text(key, part) for part, attribute in parts.items()}).canonical


def _operations_of(kind: TargetKind, body: JsonObject, traffic: Traffic) -> Row | None:
    target = _target(kind, body)
    if target is None:
        raise Rejected(f"request.{KEYS[kind][0]} is null")
    stored = traffic.operations.get(target)
    return None if stored is None else operations_row(stored)


def _operations(
    kind: TargetKind, compared: Callable[[str], str], body: JsonObject, traffic: Traffic
) -> Iterable[Row | None]:
    """The operations on all targets of one kind, filtered by the key parts that the request names."""
    wanted = [(attribute, compared(text(body, part))) for part, attribute in KEYS[kind][1].items() if text(body, part)]
    return (
        operations_row(stored)
        if stored.target.kind == kind
        and all(compared(getattr(stored.target, attribute)) == value for attribute, value in wanted)
        else None
        for stored in list(traffic.operations.values())
    )


def _instance_down(body: JsonObject, traffic: Traffic) -> bool:
    sent = body.child("instance")
    if sent is None:
        raise Rejected("request.instance is null")
    named = instance(sent)
    return traffic.hides(named, named.key)


def _server_down(body: JsonObject, traffic: Traffic) -> bool:
    target = _target("server", body)
    if target is None:
        raise Rejected("request.serverKey null")
    return bool(traffic.operations_on(target))


def _zone_down(body: JsonObject, traffic: Traffic) -> bool:
    target = _target("zone", body)
    return target is not None and bool(traffic.operations_on(target))


def _group(body: JsonObject, traffic: Traffic) -> Group | None:
    group_id = integer(body, "groupId")
    return next((group for group in traffic.routing.groups.values() if group.id == group_id), None)


def _group_tags(body: JsonObject, traffic: Traffic) -> Row | None:
    group = _group(body, traffic)
    return None if group is None else tags_row(group)


def _group_operations(body: JsonObject, traffic: Traffic) -> Row | None:
    group = _group(body, traffic)
    return None if group is None else _with_operations(group, traffic)


def _with_operations(group: Group, traffic: Traffic) -> Row | None:
    target = group.key.canonical.target
    return group_operations_row(group, traffic.operations.get(target), *traffic.operations_on(target.in_all_zones))


def _groups(shown: Callable[[Group], Row | None]) -> Rows:
    return lambda _, traffic: map(shown, list(traffic.routing.groups.values()))


def _all_group_operations(_: JsonObject, traffic: Traffic) -> Iterable[Row | None]:
    return [_with_operations(group, traffic) for group in traffic.routing.groups.values()]


def _members(_: JsonObject, traffic: Traffic) -> Iterable[Row]:
    return merge(*map(member_rows, traffic.routing.groups.values()), key=itemgetter("id"))


def _rules(_: JsonObject, traffic: Traffic) -> Iterable[Row | None]:
    return map(rule_row, list(traffic.routing.rules.values()))


def _links(_: JsonObject, traffic: Traffic) -> Iterable[Row]:
    ids = {key: group.id for key, group in traffic.routing.groups.items()}
    return merge(*(link_rows(rule, ids) for rule in traffic.routing.rules.values()), key=itemgetter("routeRuleGroupId"))


def _logical(_: JsonObject, traffic: Traffic) -> Iterable[Row]:
    return map(logical_row, list(traffic.routing.logical.values()))


def _log(name: LogKind, *filters: str) -> ListQuery:
    def rows(_: JsonObject, traffic: Traffic) -> Iterable[Row | None]:
        return (log_row(row, name) for row in traffic.log.rows())

    return ListQuery(f"log/{name}-logs", "logs", rows, (*filters, "operation", "operatorId"), limited_as="get-logs")


QUERIES = (
    ValueQuery("instance-operations", "operations", partial(_operations_of, "instance")),
    ValueQuery("server-operations", "operations", partial(_operations_of, "server")),
    ValueQuery("instance-down", "down", _instance_down, otherwise=False),
    ValueQuery("server-down", "down", _server_down, otherwise=False),
    ValueQuery("group/get-group-tags", "groupTags", _group_tags),
    ValueQuery("group/get-group-operations", "groupOperations", _group_operations),
    ValueQuery("zone/get-zone-operations", "operations", partial(_operations_of, "zone")),
    ValueQuery("zone/is-zone-down", "down", _zone_down, otherwise=False),
)

_GROUP_FILTERS = ("groupId", "serviceId", "regionId", "zoneId", "name", "appId", "status")
_LINK_FILTERS = ("routeRuleGroupId", "routeRuleId", "groupId")

LIST_QUERIES = (
    # Unlike the other queries, these two compare their filters, such as the region, case-sensitively.
    ListQuery("all-instance-operations", "allInstanceOperations", partial(_operations, "instance", str), get=True),
    ListQuery("all-server-operations", "allServerOperations", partial(_operations, "server", str), get=True),
    ListQuery("group/get-groups", "groups", _groups(group_row), _GROUP_FILTERS, limited_as="get-groups"),
    ListQuery("group/get-all-groups", "groups", _groups(group_row), ("regionId",)),
    ListQuery("group/get-all-group-tags", "allGroupTags", _groups(tags_row)),
    ListQuery("group/get-all-group-operations", "allGroupOperations", _all_group_operations),
    ListQuery("group/get-group-instances", "groupInstances", _members, ("groupId", "instanceId")),
    ListQuery(
        "group/get-route-rules",
        "routeRules",
        _rules,
        ("routeRuleId", "serviceId", "name", "status"),
        limited_as="get-route-rules",
    ),
    ListQuery("group/get-all-route-rules", "routeRules", _rules),
    ListQuery(
        "group/get-route-rule-groups", "routeRuleGroups", _links, _LINK_FILTERS, limited_as="get-route-rule-groups"
    ),
    ListQuery("group/get-all-route-rule-groups", "routeRuleGroups", _links),
    ListQuery("group/get-service-instances", "serviceInstances", _logical, ("serviceId", "instanceId")),
    ListQuery("zone/get-all-zone-operations", "allZoneOperations", partial(_operations, "zone", canonical)),
    ListQuery("zone/get-zone-operations-list", "zoneOperationsList", partial(_operations, "zone", canonical)),
    _log("instance-operation", "regionId", "serviceId", "instanceId", "complete"),
    _log("server-operation", "regionId", "serverId", "complete"),
    _log("zone-operation", "regionId", "serviceId", "zoneId", "complete"),
    _log("group-operation", "groupId", "complete"),
    _log("group", "serviceId", "regionId", "zoneId", "name", "appId"),
    _log("route-rule", "serviceId", "name"),
    _log("route-rule-group", "routeRuleId", "groupId"),
    _log("group-instance", "groupId", "instanceId"),
    _log("service-instance", "serviceId", "instanceId"),
)
