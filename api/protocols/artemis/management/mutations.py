"""Translates each management request into edits (``management.md`` 3.1, 4.2, 5 and 6).

Clients name rows by numeric id, and edits name them by key. Ids are never reused, so a resolved id stays correct.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import groupby
from typing import NamedTuple, TypeVar

from artemis.api.common.errors import Rejected
from artemis.api.protocols.artemis.management.bodies import (
    children,
    ids,
    instance,
    integer,
    part_of,
    required,
    required_id,
    tags,
    text,
    texts,
)
from artemis.api.protocols.dialects.lenient_json import JsonObject
from artemis.model import canonical
from artemis.traffic.edits import (
    Begin,
    DeleteGroup,
    DeleteLink,
    DeleteLogical,
    DeleteMembers,
    DeleteRule,
    DeleteTags,
    Edit,
    End,
    PutGroup,
    PutLink,
    PutLogical,
    PutMembers,
    PutRule,
    PutTags,
    ReleaseLink,
)
from artemis.traffic.model import Group, GroupKey, LogicalInstance, RouteRule, Target
from artemis.traffic.routes import ACTIVE, CANARY_RULE, WEIGHT_UNSET, WEIGHTED
from artemis.traffic.routing import Routing

CANARY_ZONE = "canary"

R = TypeVar("R", Group, RouteRule, LogicalInstance)


class EditScope(NamedTuple):
    """The state in which the ids of a request are resolved, and the region of this node."""

    routing: Routing
    region_id: str


class Mutation(NamedTuple):
    """A management path that writes."""

    path: str
    edits: Callable[[JsonObject, EditScope], Iterable[Edit]]
    """Raises ``Rejected``, and ``HTTPException`` for wrong types."""
    by_id: bool = False
    """Whether ``edits`` looks up existing rows, usually by id, which requires a linearizable read."""
    audited: bool = True
    """Whether the client must name the operator, token and operation."""

    @property
    def failure(self) -> str:
        """The prefix of error messages, as on the Java server."""
        plane, _, name = self.path.rpartition("/")
        if plane == "canary":
            return "update canary ips: "
        return f"{name.replace('-', ' ', 1)} failed. " if plane else ""


def operate_instance(body: JsonObject, _: EditScope) -> Iterator[Edit]:
    key = body.child("instanceKey")
    if key is None:
        raise Rejected("request.instanceKey is null")
    region_id, service_id, instance_id = (part_of(key, name) for name in ("regionId", "serviceId", "instanceId"))
    yield from _checked(body, Target("instance", region_id, service_id, name=instance_id))


def operate_server(body: JsonObject, _: EditScope) -> Iterator[Edit]:
    key = body.child("serverKey")
    if key is None:
        raise Rejected("request.serverKey is null")
    region_id, server_id = (part_of(key, name) for name in ("regionId", "serverId"))
    yield from _checked(body, Target("server", region_id, name=server_id))


def operate_zones(body: JsonObject, _: EditScope) -> Iterator[Edit]:
    for item in children(body, "zoneOperationsList"):
        key = item.child("zoneKey")
        region_id, service_id, zone_id = (part_of(key, name) for name in ("regionId", "serviceId", "zoneId"))
        yield from _operate(body, Target("zone", region_id, service_id, zone_id), texts(item, "operations"))


def operate_groups(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    # Unlike other lists, this one may be empty.
    items = [item for item in body.children("groupOperationsList") or () if item is not None]
    groups = _by_id(scope.routing.groups.values(), {required_id(item, "groupId") for item in items})
    for item in items:
        yield from _operate(body, _named(groups, item, "groupId").key.target, texts(item, "operations"))


def operate_group(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    key = _group_key(body)
    group = scope.routing.groups.get(key.canonical)
    if group is None or group.deleted:
        yield _put_group(body, create_only=True)
    yield from _operate(body, key.target, [required(body, "operation")])


def _checked(body: JsonObject, target: Target) -> Iterator[Edit]:
    operation, _ = part_of(body, "operation"), part_of(body, "operatorId")
    return _operate(body, target, [operation])


def _operate(body: JsonObject, target: Target, operations: Iterable[str]) -> Iterator[Edit]:
    """Start the named operations, which take ``target`` out of traffic, or end them if ``operationComplete`` is set."""
    edit = End if body.flag("operationComplete") else Begin
    return (edit(target, operation) for operation in operations)


def put_groups(body: JsonObject, _: EditScope) -> Iterator[Edit]:
    return (_put_group(item) for item in children(body, "groups"))


def _put_group(fields: JsonObject, *, create_only: bool = False) -> Edit:
    app_id, status = required(fields, "appId"), required(fields, "status")
    return PutGroup(_group_key(fields), app_id, fields.text("description"), status, create_only)


def _group_key(fields: JsonObject) -> GroupKey:
    return GroupKey(*(required(fields, name) for name in ("serviceId", "regionId", "zoneId", "name")))


def delete_groups(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    groups = _by_id(scope.routing.groups.values(), ids(body, "groupIds"))
    return (DeleteGroup(group.key) for group in groups.values())


def put_tags(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    for group, items in _items_of_groups(body, scope, "groupTagsList"):
        yield PutTags(group.key, {name: value for item in items for name, value in tags(item).items()})


def delete_tags(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    group_id, tag, value = integer(body, "groupId"), text(body, "tag"), text(body, "value")
    if group_id is None and not tag and not value:
        raise Rejected("groupId, tag and value are null or empty")
    for group in scope.routing.groups.values():
        if group_id in (None, group.id):
            names = tuple(name for name, stored in group.tags.items() if tag in ("", name) and value in ("", stored))
            if names:
                yield DeleteTags(group.key, names)


def put_members(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    for group, items in _items_of_groups(body, scope, "groupInstances"):
        yield PutMembers(group.key, tuple(required(item, "instanceId") for item in items))


def delete_members(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    wanted = ids(body, "groupInstanceIds")
    for group in scope.routing.groups.values():
        named = tuple(member.instance_id for member in group.members if member.id in wanted)
        if named:
            yield DeleteMembers(group.key, named)


def put_rules(body: JsonObject, _: EditScope) -> Iterator[Edit]:
    return (_put_rule(item) for item in children(body, "routeRules"))


def _put_rule(fields: JsonObject, *, create_only: bool = False) -> PutRule:
    service_id, name, status, strategy = (
        required(fields, name) for name in ("serviceId", "name", "status", "strategy")
    )
    return PutRule(service_id, name, fields.text("description"), status, strategy, create_only)


def delete_rules(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    rules = _by_id(scope.routing.rules.values(), ids(body, "routeRuleIds"))
    return (DeleteRule(rule.service_id, rule.name) for rule in rules.values())


def put_links(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    for item, rule, group in _links(body, scope):
        yield PutLink(rule.name, group.key, integer(item, "unreleasedWeight"))


def release_links(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    return (ReleaseLink(rule.name, group.key) for _, rule, group in _links(body, scope))


def _links(body: JsonObject, scope: EditScope) -> Iterator[tuple[JsonObject, RouteRule, Group]]:
    items = children(body, "routeRuleGroups")
    rules = _by_id(scope.routing.rules.values(), {required_id(item, "routeRuleId") for item in items})
    groups = _by_id(scope.routing.groups.values(), {required_id(item, "groupId") for item in items})
    for item in items:
        rule, group = _named(rules, item, "routeRuleId"), _named(groups, item, "groupId")
        if canonical(group.key.service_id) != canonical(rule.service_id):
            raise Rejected(f"{item.path('groupId')} must be a group of {rule.service_id}, the service of the rule")
        yield item, rule, group


def delete_links(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    wanted = ids(body, "routeRuleGroupIds")
    for rule in scope.routing.rules.values():
        for link in rule.links:
            if link.id in wanted:
                yield DeleteLink(rule.name, link.group)


def create_rule(body: JsonObject, _: EditScope) -> Iterator[Edit]:
    """Create a rule, its groups and the links between them. An existing rule or group keeps its fields."""
    sent = body.child("routeRule")
    if sent is None:
        raise Rejected("routeRule is null")
    rule = _put_rule(sent, create_only=True)
    yield rule
    for item in children(body, "groups"):
        group, weight = _group_key(item), integer(item, "weight")
        if canonical(group.service_id) != canonical(rule.service_id):
            raise Rejected(f"{item.path('serviceId')} must be {rule.service_id}, the service of the rule")
        if weight is None:
            raise Rejected(f"{item.path('weight')} is null")
        yield _put_group(item, create_only=True)
        yield PutLink(rule.name, group, weight)


def put_logical(body: JsonObject, _: EditScope) -> Iterator[Edit]:
    for item in children(body, "serviceInstances"):
        for name in ("serviceId", "instanceId", "url", "ip", "machineName", "protocol", "regionId", "zoneId"):
            required(item, name)
        for name in ("healthCheckUrl", "groupId"):
            required(item, name)
        if item.get("metadata") is None:
            raise Rejected(f"{item.path('metadata')} is null")
        yield PutLogical(instance(item), item.text("description"))


def delete_logical(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    rows = _by_id(scope.routing.logical.values(), ids(body, "serviceInstanceIds"))
    return (DeleteLogical(row.instance.service_id, row.instance.instance_id) for row in rows.values())


def update_canary_ips(body: JsonObject, scope: EditScope) -> Iterator[Edit]:
    """Set the members of a canary group, creating the group and its rule if necessary."""
    service_id, app_id = required(body, "serviceId"), required(body, "appId")
    if body.get("canaryIps") is None:
        raise Rejected("canaryIps is null")
    group = GroupKey(service_id, scope.region_id, CANARY_ZONE, app_id)
    yield PutRule(service_id, CANARY_RULE, None, ACTIVE, WEIGHTED, create_only=True)
    yield PutGroup(group, app_id, None, ACTIVE, create_only=True)
    yield PutLink(CANARY_RULE, group, WEIGHT_UNSET, create_only=True)
    yield PutMembers(group, tuple(texts(body, "canaryIps")), exact=True)


def _items_of_groups(body: JsonObject, scope: EditScope, name: str) -> Iterator[tuple[Group, Iterable[JsonObject]]]:
    """Batch consecutive items with the same group id, for fewer edits: applying an edit copies the whole group."""
    items = children(body, name)
    groups = _by_id(scope.routing.groups.values(), {required_id(item, "groupId") for item in items})
    for group_id, of_group in groupby(items, lambda item: _named(groups, item, "groupId").id):
        yield groups[group_id], of_group


def _by_id(rows: Iterable[R], wanted: Collection[int]) -> dict[int, R]:
    return {row.id: row for row in rows if row.id in wanted}


def _named(found: Mapping[int, R], item: JsonObject, name: str) -> R:
    """The row whose id ``item`` has in the field ``name``. Raises ``Rejected`` if there is none."""
    number = required_id(item, name)
    if number not in found:
        raise Rejected(f"{item.path(name)}: nothing has the id {number}")
    return found[number]


MUTATIONS = (
    Mutation("operate-instance", operate_instance, audited=False),
    Mutation("operate-server", operate_server, audited=False),
    Mutation("group/insert-groups", put_groups),
    Mutation("group/update-groups", put_groups),
    Mutation("group/delete-groups", delete_groups, by_id=True),
    Mutation("group/insert-group-tags", put_tags, by_id=True, audited=False),
    Mutation("group/update-group-tags", put_tags, by_id=True, audited=False),
    Mutation("group/delete-group-tags", delete_tags, by_id=True, audited=False),
    Mutation("group/insert-group-instances", put_members, by_id=True),
    Mutation("group/delete-group-instances", delete_members, by_id=True),
    Mutation("group/operate-group-operations", operate_groups, by_id=True),
    Mutation("group/operate-group-operation", operate_group, by_id=True),
    Mutation("group/insert-route-rules", put_rules),
    Mutation("group/update-route-rules", put_rules),
    Mutation("group/delete-route-rules", delete_rules, by_id=True),
    Mutation("group/insert-route-rule-groups", put_links, by_id=True),
    Mutation("group/update-route-rule-groups", put_links, by_id=True),
    Mutation("group/release-route-rule-groups", release_links, by_id=True),
    Mutation("group/delete-route-rule-groups", delete_links, by_id=True),
    Mutation("group/create-route-rule", create_rule),
    Mutation("group/insert-service-instances", put_logical),
    Mutation("group/delete-service-instances", delete_logical, by_id=True),
    Mutation("zone/operate-zone-operations", operate_zones, audited=False),
    Mutation("canary/update-canary-ips", update_canary_ips),
)
