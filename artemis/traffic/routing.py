"""Groups, route rules and logical instances of all services, and how edits change them.

A deleted group or rule keeps its id, tags, members and links, and comes back with them when it is created again, as in
the Java and Rust servers, unless ``retention`` has forgotten it.

A *logical instance* is a static instance that an operator has added.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import NamedTuple, TypeVar

from msgspec.structs import replace

from artemis.catalog.machines import machine_of
from artemis.model import Instance, canonical
from artemis.traffic.edits import (
    DeleteGroup,
    DeleteLink,
    DeleteLogical,
    DeleteMembers,
    DeleteRule,
    DeleteTags,
    PutGroup,
    PutLink,
    PutLogical,
    PutMembers,
    PutMemory,
    PutRule,
    PutTags,
    ReleaseLink,
)
from artemis.traffic.model import (
    Author,
    Group,
    GroupKey,
    Link,
    LinkChange,
    LogicalInstance,
    MemberChange,
    RememberedRule,
    RouteRule,
    RuleMemory,
    StaticMember,
)
from artemis.traffic.operation_log import OperationLog
from artemis.traffic.routes import Routes, is_by_name, routes_of
from artemis.traffic.table import Table, TableWithDeletions

GroupEdit = PutGroup | DeleteGroup | PutTags | DeleteTags | PutMembers | DeleteMembers
LinkEdit = PutLink | ReleaseLink | DeleteLink
RuleEdit = PutRule | DeleteRule | PutMemory | LinkEdit
LogicalEdit = PutLogical | DeleteLogical
RoutingEdit = GroupEdit | RuleEdit | LogicalEdit

R = TypeVar("R", Group, RouteRule)


class ScopedName(NamedTuple):
    """Identity of a rule or a logical instance, in canonical form."""

    service_id: str
    name: str
    """Name of the rule, or id of the instance."""


class Routing:
    """The tables of groups, route rules and logical instances, in order of creation.

    Only ``edit`` and ``Retention`` change them.
    """

    __slots__ = ("_log", "groups", "logical", "memories", "next_ids", "rules")

    def __init__(self, log: OperationLog, next_ids: Mapping[str, int]) -> None:
        self._log = log
        self.groups = TableWithDeletions[GroupKey, Group]()
        self.rules = TableWithDeletions[ScopedName, RouteRule]()
        self.memories: Table[ScopedName, RememberedRule] = Table()
        self.logical: Table[ScopedName, LogicalInstance] = Table()
        self.next_ids = dict(next_ids)
        """The next id of each kind of row."""

    @property
    def size_bytes(self) -> int:
        """Size of all encoded rows."""
        return self.groups.size_bytes + self.rules.size_bytes + self.memories.size_bytes + self.logical.size_bytes

    @property
    def digest(self) -> int:
        """Sum of the checksums of all rows."""
        return self.groups.digest + self.rules.digest + self.memories.digest + self.logical.digest

    def checksum_of(self, service_id: str) -> int:
        """Sum of the checksums of the rows of one service (canonical id)."""
        tables = self.groups, self.rules, self.memories, self.logical
        return sum(table.service_digests.get(service_id, 0) for table in tables)

    def memory_of(self, rule: RouteRule) -> RuleMemory | None:
        """The stored memory of a rule. None if it is deleted, or has not changed since ``formats.RULE_MEMORY``."""
        row = self.memories.get(key_of_rule(rule))
        return None if row is None else row.memory

    def is_by_name(self, rule: RouteRule) -> bool:
        return is_by_name(rule, self.memory_of(rule))

    def routes(self, rules: Iterable[RouteRule], logical: Iterable[Instance] = ()) -> Routes:
        """The routes that these rules and logical instances of one service give."""
        return routes_of(rules, self.groups, logical, self.memory_of)

    def services(self) -> list[str]:
        """Canonical ids of all services that have a row, counting groups and rules marked as deleted."""
        return list(dict.fromkeys((*self.groups.services, *self.rules.services, *self.logical.services)))

    def services_at(self, ips: Set[str]) -> list[str]:
        """The service of each logical instance at one of these addresses. All in canonical form."""
        if not ips:
            return []
        return [
            key.service_id
            for key, row in self.logical.items()
            if (ip := canonical(row.instance.ip)) in ips or (":" in ip and machine_of(row.instance) in ips)
        ]

    def services_in(self, zone_id: str) -> list[str]:
        """The service of each logical instance in a zone. All in canonical form."""
        return [key.service_id for key, row in self.logical.items() if canonical(row.instance.zone_id) == zone_id]

    def edit(self, edit: RoutingEdit, by: Author) -> str:
        """Make one edit and log it. Returns the canonical id of its service."""
        match edit:
            case PutGroup():
                return self._put_group(edit, by)
            case DeleteGroup() | PutTags() | DeleteTags() | PutMembers() | DeleteMembers():
                return self._edit_group(edit, by)
            case PutRule():
                return self._put_rule(edit, by)
            case DeleteRule():
                return self._delete_rule(edit, by)
            case PutMemory():
                return self._put_memory(edit)
            case PutLink() | ReleaseLink() | DeleteLink():
                return self._edit_link(edit, by)
            case PutLogical() | DeleteLogical():
                return self._edit_logical(edit, by)

    def _put_group(self, edit: PutGroup, by: Author) -> str:
        key = edit.key.canonical
        group = self.groups.get(key)
        if group is None:
            group = Group(self._next_id("group"), edit.key, edit.app_id, edit.description, edit.status)
        else:
            group = _put_again(group, edit, app_id=edit.app_id, description=edit.description, status=edit.status)
        if group is not self.groups.get(key):
            self.groups.put(key, group)
            self._log.write(group, by.operation, by)
        return key.service_id

    def _edit_group(self, edit: DeleteGroup | PutTags | DeleteTags | PutMembers | DeleteMembers, by: Author) -> str:
        key = (edit.key if isinstance(edit, DeleteGroup) else edit.group).canonical
        group = self.groups.get(key)
        if group is None:
            return key.service_id
        if isinstance(edit, DeleteGroup):
            if not group.deleted:
                self._log.write(group, by.operation, by)
                group = replace(group, deleted=True)
        elif isinstance(edit, PutTags):
            group = replace(group, tags={**group.tags, **edit.tags})
        elif isinstance(edit, DeleteTags):
            group = replace(group, tags={tag: value for tag, value in group.tags.items() if tag not in edit.names})
        else:
            group = self._with_members(group, edit, by)
        self.groups.put(key, group)
        return key.service_id

    def _with_members(self, group: Group, edit: PutMembers | DeleteMembers, by: Author) -> Group:
        named = dict.fromkeys(edit.instance_ids)
        present = dict.fromkeys(member.instance_id for member in group.members)
        if isinstance(edit, DeleteMembers):
            new, gone = [], [each for each in present if each in named]
        else:
            new = [each for each in named if each not in present]
            gone = [each for each in present if each not in named] if edit.exact else []
        for instance_id in (*new, *gone):
            self._log.write(MemberChange(group.id, instance_id), by.operation, by)
        dropped = set(gone)
        kept = [member for member in group.members if member.instance_id not in dropped]
        return replace(group, members=(*kept, *(StaticMember(self._next_id("member"), each) for each in new)))

    def _put_rule(self, edit: PutRule, by: Author) -> str:
        key = ScopedName(canonical(edit.service_id), canonical(edit.name))
        rule = self.rules.get(key)
        if rule is None:
            number = self._next_id("rule")
            rule = RouteRule(number, edit.service_id, edit.name, edit.description, edit.status, edit.strategy)
        else:
            rule = _put_again(rule, edit, description=edit.description, status=edit.status, strategy=edit.strategy)
        if rule is not self.rules.get(key):
            self.rules.put(key, rule)
            self._log.write(rule, by.operation, by)
        return key.service_id

    def _delete_rule(self, edit: DeleteRule, by: Author) -> str:
        key = ScopedName(canonical(edit.service_id), canonical(edit.name))
        rule = self.rules.get(key)
        if rule is not None and not rule.deleted:
            self._log.write(rule, by.operation, by)
            self.rules.put(key, replace(rule, deleted=True))
            self.memories.drop(key)
        return key.service_id

    def _put_memory(self, edit: PutMemory) -> str:
        key = ScopedName(canonical(edit.service_id), canonical(edit.name))
        rule = self.rules.get(key)
        if rule is not None and not rule.deleted:
            self.memories.put(key, RememberedRule(key.service_id, key.name, edit.memory))
        return key.service_id

    def _edit_link(self, edit: LinkEdit, by: Author) -> str:
        group_key = edit.group.canonical
        key = ScopedName(group_key.service_id, canonical(edit.rule))
        rule, group = self.rules.get(key), self.groups.get(group_key)
        if rule is None or group is None:
            return key.service_id
        links = {link.group: link for link in rule.links}
        link = links.get(group_key)
        weight = None
        if isinstance(edit, PutLink):
            if link is not None and edit.create_only:
                return key.service_id
            weight = edit.unreleased_weight
            link = Link(self._next_id("link"), group_key, None, None) if link is None else link
            links[group_key] = replace(link, unreleased_weight=weight)
        elif link is None:
            return key.service_id
        elif isinstance(edit, ReleaseLink):
            links[group_key] = replace(link, weight=link.unreleased_weight)
        else:
            weight = links.pop(group_key).unreleased_weight
        self.rules.put(key, replace(rule, links=tuple(links.values())))
        self._log.write(LinkChange(rule.id, group.id, weight), by.operation, by)
        return key.service_id

    def _edit_logical(self, edit: LogicalEdit, by: Author) -> str:
        named = edit.instance if isinstance(edit, PutLogical) else edit
        key = ScopedName(canonical(named.service_id), canonical(named.instance_id))
        row = self.logical.get(key)
        if isinstance(edit, PutLogical):
            number = self._next_id("logical") if row is None else row.id
            row = LogicalInstance(number, edit.instance, edit.description)
            self.logical.put(key, row)
        else:
            self.logical.drop(key)
        if row is not None:
            self._log.write(row, by.operation, by)
        return key.service_id

    def _next_id(self, kind: str) -> int:
        number = self.next_ids.get(kind, 1)
        self.next_ids[kind] = number + 1
        return number


def key_of_rule(rule: RouteRule) -> ScopedName:
    return ScopedName(canonical(rule.service_id), canonical(rule.name))


def row_key_of(edit: GroupEdit | RuleEdit) -> GroupKey | ScopedName:
    """The canonical key of the group or the rule that an edit changes. A link is a part of its rule."""
    match edit:
        case PutRule() | DeleteRule() | PutMemory():
            return ScopedName(canonical(edit.service_id), canonical(edit.name))
        case PutLink() | ReleaseLink() | DeleteLink():
            return ScopedName(canonical(edit.group.service_id), canonical(edit.rule))
        case PutGroup() | DeleteGroup():
            return edit.key.canonical
        case _:
            return edit.group.canonical


def _put_again(row: R, edit: PutGroup | PutRule, **fields: str | None) -> R:
    """An existing group or rule after another ``PutGroup`` or ``PutRule``, which also undeletes it."""
    if not edit.create_only:
        return replace(row, deleted=False, **fields)
    return replace(row, deleted=False) if row.deleted else row
