"""The JSON rows of the management API (``management.md`` 3.2, 4.1, 5 and 7).

A function returns None for a row that must not be listed. An *operation* is a named reason for which an operator has
taken a target out of traffic. A *logical instance* is defined through this API instead of being registered.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import orjson

from artemis.api.protocols.dialects.java import instance_fields
from artemis.model import Instance
from artemis.traffic.model import (
    FailoverChange,
    Group,
    GroupKey,
    GroupOperation,
    LinkChange,
    LogicalInstance,
    LogKind,
    LogRow,
    MemberChange,
    Operations,
    RouteRule,
    Target,
    TargetKind,
)

Row = dict[str, object]

KEYS: Mapping[TargetKind, tuple[str, Mapping[str, str]]] = {
    "instance": ("instanceKey", {"regionId": "region_id", "serviceId": "service_id", "instanceId": "name"}),
    "server": ("serverKey", {"regionId": "region_id", "serverId": "name"}),
    "zone": ("zoneKey", {"regionId": "region_id", "serviceId": "service_id", "zoneId": "zone_id"}),
}
"""For each kind of target, the JSON field of its key and the ``Target`` attribute for each part of the key."""


def operations_row(stored: Operations) -> Row:
    """The operations on an instance, a server or a zone."""
    return {KEYS[stored.target.kind][0]: _key(stored.target), "operations": _names(stored)}


def _key(target: Target) -> Row:
    return {part: getattr(target, attribute) for part, attribute in KEYS[target.kind][1].items()}


def _names(stored: Operations) -> list[str]:
    return list(dict.fromkeys(operation.name for operation in stored.operations))


def group_operations_row(group: Group, *stored: Operations | None) -> Row | None:
    """The operations on a group, in its zone and in all zones."""
    names = [name for each in stored if each is not None for name in _names(each)]
    return {"groupId": group.id, "operations": list(dict.fromkeys(names))} if names else None


def group_row(group: Group) -> Row | None:
    """A group that is not deleted."""
    if group.deleted:
        return None
    return {
        **_group_key_fields(group.key),
        "appId": group.app_id,
        "description": group.description,
        "groupId": group.id,
        "groupKey": group.key.path,
        "metadata": None,
        "status": group.status,
    }


def _group_key_fields(key: GroupKey) -> Row:
    return {"name": key.name, "regionId": key.region_id, "serviceId": key.service_id, "zoneId": key.zone_id}


def routed_group(group: Group) -> Row | None:
    """A group as lookups show it, but without a weight."""
    if group.deleted:
        return None
    return {
        "groupKey": group.key.path,
        "instanceIds": [member.instance_id for member in group.members],
        "instances": None,
        "metadata": group.tags or None,
        "weight": None,
    }


def tags_row(group: Group) -> Row | None:
    """The row with a group's tags, or None if the group has no tags."""
    return {"groupId": group.id, "tags": group.tags} if group.tags else None


def member_rows(group: Group) -> Iterator[Row]:
    """One row for each instance id that was explicitly added to ``group``."""
    return ({"groupId": group.id, "id": each.id, "instanceId": each.instance_id} for each in group.members)


def rule_row(rule: RouteRule) -> Row | None:
    """A rule that is not deleted."""
    if rule.deleted:
        return None
    return {
        "description": rule.description,
        "name": rule.name,
        "routeRuleId": rule.id,
        "serviceId": rule.service_id,
        "status": rule.status,
        "strategy": rule.strategy,
    }


def link_rows(rule: RouteRule, group_ids: Mapping[GroupKey, int]) -> Iterator[Row]:
    """The links from a rule to its groups. ``group_ids`` has the ids of all groups."""
    return (
        {
            "groupId": group_ids[link.group],
            "routeRuleGroupId": link.id,
            "routeRuleId": rule.id,
            "unreleasedWeight": link.unreleased_weight,
            "weight": link.weight,
        }
        for link in rule.links
    )


def logical_row(row: LogicalInstance) -> Row:
    return {**_instance(row.instance), "description": row.description, "id": row.id}


def _instance(instance: Instance) -> Row:
    """The fields of a logical instance, which has no status."""
    return {name: value for name, value in instance_fields(instance).items() if name != "status"}


def log_row(row: LogRow, kind: LogKind) -> Row | None:
    """A row of the operation log, unless it belongs to another ``kind`` of log."""
    if row.kind != kind:
        return None
    shown: Row = {
        **_subject(row),
        "createTime": row.by.at_ms,
        "id": row.id,
        "operation": row.operation,
        "operatorId": row.by.operator_id,
        "token": row.by.token,
        "updateTime": row.by.at_ms,
    }
    if kind not in ("zone-operation", "group-instance", "service-instance"):
        shown["extensions"] = row.by.extensions
    if kind not in ("instance-operation", "server-operation", "zone-operation", "service-instance"):
        shown["reason"] = row.by.reason
    return shown


def _subject(row: LogRow) -> Row:
    match row.subject:
        case Target(kind="whole-group"):
            return {"complete": row.complete, "groupId": None}  # an id names a group in one zone
        case Target() as target:
            return {**_key(target), "complete": row.complete}
        case GroupOperation(group_id=group_id):
            return {"complete": row.complete, "groupId": group_id}
        case Group() as group:
            return {**_group_key_fields(group.key), "appId": group.app_id, "status": group.status}
        case RouteRule() as rule:
            return {"complete": False, "name": rule.name, "serviceId": rule.service_id, "status": rule.status}
        case LinkChange() as link:
            return {"groupId": link.group_id, "routeRuleId": link.rule_id, "weight": link.weight}
        case MemberChange() as member:
            return {"groupId": member.group_id, "instanceId": member.instance_id}
        case LogicalInstance(instance=instance):
            return {**_instance(instance), "metadata": orjson.dumps(instance.metadata).decode()}
        case FailoverChange() as policy:
            return {"serviceId": policy.service_id}
