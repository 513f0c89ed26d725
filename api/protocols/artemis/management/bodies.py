"""Parses management requests (``management.md`` 2).

Field names match in any case, unknown fields are ignored, and strings are trimmed. A missing required value raises
``Rejected``, and a wrong type raises ``HTTPException`` (400).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from artemis.api.common.errors import Rejected
from artemis.api.common.integers import INT32_MAX, INT32_MIN, INT64_MAX
from artemis.api.common.text import is_blank
from artemis.api.http.json_bounds import BoundedJson
from artemis.api.protocols.dialects.lenient_json import NAME_CHARACTERS_MAX, FieldName, JsonDocument, JsonObject, parse
from artemis.model import Instance
from artemis.traffic.model import Author

_NAMES = {
    name.lower(): name
    for name in (
        *("appId", "canaryIps", "complete", "description", "extensions", "groupId", "groupIds", "groupInstanceIds"),
        *("groupInstances", "groupOperationsList", "groupTagsList", "groups", "healthCheckUrl", "instance"),
        *("instanceId", "instanceKey", "ip", "limit", "machineName", "metadata", "name", "offset", "operation"),
        *("operationComplete", "operations", "operatorId", "port", "protocol", "reason", "regionId", "routeRule"),
        *("routeRuleGroupId", "routeRuleGroupIds", "routeRuleGroups", "routeRuleId", "routeRuleIds", "routeRules"),
        *("serverId", "serverKey", "serviceId", "serviceInstanceIds", "serviceInstances", "status", "strategy", "tag"),
        *("tags", "token", "unreleasedWeight", "url", "value", "weight", "zoneId", "zoneKey", "zoneOperationsList"),
    )
}


def read(body: BoundedJson) -> JsonObject:
    return JsonDocument(_recognise).fields(parse(body), "")


def read_query(query: Iterable[tuple[str, str]]) -> JsonObject:
    return JsonDocument(_recognise).fields(dict(query), "")


def _recognise(sent: str) -> FieldName | None:
    name = _NAMES.get(sent.lower()) if len(sent) <= NAME_CHARACTERS_MAX else None
    return None if name is None else FieldName(name, None)


def text(fields: JsonObject, name: str) -> str:
    """A trimmed string, empty if it is missing."""
    return (fields.text(name) or "").strip()


def required(fields: JsonObject, name: str) -> str:
    """A trimmed string that must not be blank."""
    found = text(fields, name)
    if not found:
        raise Rejected(f"{fields.path(name)} is null or empty")
    return found


def part_of(key: JsonObject | None, name: str) -> str:
    """A required part of a key. As on the Java server, the error names only the part, not its path."""
    found = "" if key is None else text(key, name)
    if not found:
        raise Rejected(f"{name} is null or empty")
    return found


def integer(fields: JsonObject, name: str) -> int | None:
    """A 64-bit integer."""
    return fields.integer(name, -INT64_MAX, INT64_MAX)


def required_id(fields: JsonObject, name: str) -> int:
    """A row id that must be present."""
    found = integer(fields, name)
    if found is None:
        raise Rejected(f"{fields.path(name)} is null")
    return found


def children(fields: JsonObject, name: str) -> list[JsonObject]:
    """A list of objects that must not be empty."""
    found = [child for child in fields.children(name) or () if child is not None]
    if not found:
        raise Rejected(f"{fields.path(name)} is null or empty")
    return found


def ids(fields: JsonObject, name: str) -> frozenset[int]:
    """A list of row ids that must not be empty."""
    found = fields.integers(name, -INT64_MAX, INT64_MAX)
    if not found:
        raise Rejected(f"{fields.path(name)} is null or empty")
    return frozenset(found)


def texts(fields: JsonObject, name: str) -> list[str]:
    """A list of trimmed strings, without the blank ones."""
    return [each.strip() for each in fields.plain_texts(name) if not is_blank(each)]


def instance(fields: JsonObject) -> Instance:
    """An instance with trimmed strings. Missing ids are empty, and other missing fields are None."""
    return Instance(
        service_id=text(fields, "serviceId"),
        instance_id=text(fields, "instanceId"),
        region_id=text(fields, "regionId") or None,
        zone_id=text(fields, "zoneId") or None,
        group_id=text(fields, "groupId") or None,
        machine_name=text(fields, "machineName") or None,
        ip=text(fields, "ip") or None,
        port=fields.integer("port", INT32_MIN, INT32_MAX) or 0,
        protocol=text(fields, "protocol") or None,
        url=text(fields, "url") or None,
        health_check_url=text(fields, "healthCheckUrl") or None,
        metadata=fields.texts("metadata"),
    )


def author(fields: JsonObject, address: str | None, at_ms: int, *, audited: bool) -> Author:
    """The author of a change, for the operation log. If ``audited``, operator, token and operation are required, and
    ``extensions`` must be absent or non-blank."""
    by = Author(
        text(fields, "operatorId"),
        text(fields, "token"),
        text(fields, "operation"),
        fields.text("reason"),
        "{}" if fields.text("extensions") is None else text(fields, "extensions"),
        address or "",
        at_ms,
    )
    if audited:
        for name, value in (
            ("operation", by.operation),
            ("extensions", by.extensions),
            ("operatorId", by.operator_id),
            ("token", by.token),
        ):
            if not value:
                raise Rejected(f"{name} is null or empty")
    return by


def tags(fields: JsonObject) -> Mapping[str, str]:
    """The tags of a group, without blank names and values. At least one is required."""
    found = {
        name.strip(): value.strip()
        for name, value in (fields.texts("tags") or {}).items()
        if value is not None and not is_blank(name) and not is_blank(value)
    }
    if not found:
        raise Rejected(f"{fields.path('tags')} is null or empty")
    return found
