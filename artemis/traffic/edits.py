"""The commands of the management plane. ``Manage`` is a list of edits, which take effect in order and cannot fail.

Edits refer to rows by name, not by numeric id, so a command can use a group that it creates itself. An edit
of something that does not exist changes nothing.

A *pull-out* is an operator's drain: it hides instances from lookups. A *logical instance* is a static instance that an
operator has added.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from artemis import formats
from artemis.model import Instance
from artemis.part import Command, Precondition
from artemis.traffic.model import Author, GroupKey, LogBounds, RuleMemory, Target


class Begin(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=1):
    """Pull out ``target`` under the name ``operation``, until ``End`` or for ``for_ms`` on the lease clock.

    If the target already has an operation with this name, its author and time are replaced. Since format 13, a
    ``PULL_OUT`` replaces only one by the same operator, unless it comes through Java's API.
    """

    target: Target
    operation: str
    for_ms: int | None = None


class End(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=2):
    """End the operations with a name on ``target``, or all of them.

    Since format 13, if that includes a ``PULL_OUT`` by the command's operator, only this one ends, unless the command
    comes through Java's API.
    """

    target: Target
    operation: str | None = None


class PutGroup(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=3):
    """Create a group, or replace its fields. A deleted one comes back with its tags, members and operations."""

    key: GroupKey
    app_id: str
    description: str | None
    status: str
    create_only: bool = False
    """Leave the fields of an existing group as they are."""


class DeleteGroup(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=4):
    """Delete a group. It keeps its id, and what belongs to it, in case it is created again."""

    key: GroupKey


class PutTags(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=5):
    """Add tags to a group, or replace their values."""

    group: GroupKey
    tags: Mapping[str, str]


class DeleteTags(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=6):
    """Remove tags from a group."""

    group: GroupKey
    names: tuple[str, ...]


class PutMembers(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=7):
    """Add instances to a group by id."""

    group: GroupKey
    instance_ids: tuple[str, ...]
    exact: bool = False
    """Remove all other members."""


class DeleteMembers(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=8):
    """Remove instances that were added to a group by id."""

    group: GroupKey
    instance_ids: tuple[str, ...]


class PutRule(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=9):
    """Create a route rule, or replace its fields. A deleted one comes back with its links."""

    service_id: str
    name: str
    description: str | None
    status: str
    strategy: str
    create_only: bool = False
    """Leave the fields of an existing rule as they are."""


class DeleteRule(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=10):
    """Delete a route rule. It keeps its id and links, in case it is created again."""

    service_id: str
    name: str


class PutLink(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=11):
    """Link a group to a route rule of its service, or replace the link's staged weight (see ``ReleaseLink``)."""

    rule: str
    """Name of the rule."""
    group: GroupKey
    unreleased_weight: int | None
    create_only: bool = False


class ReleaseLink(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=12):
    """Make the unreleased weight of a link the effective one."""

    rule: str
    group: GroupKey


class DeleteLink(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=13):
    """Take a group out of a route rule."""

    rule: str
    group: GroupKey


class PutLogical(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=14):
    """Add a logical instance, or replace the one with its service and instance id."""

    instance: Instance
    description: str | None


class DeleteLogical(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=15):
    """Delete a logical instance."""

    service_id: str
    instance_id: str


class PutMemory(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=16):
    """Replace the memory of a route rule that is not deleted. Deleting the rule drops it. Since format 14."""

    service_id: str
    name: str
    memory: RuleMemory


class Widen(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True, tag=17):
    """Make an operation on a group in one zone apply to all its zones. It keeps its author. Since format 14.

    If the group already has an operation with this name in all zones, that one stays instead.
    """

    target: Target
    operation: str


Edit = (
    Begin
    | End
    | PutGroup
    | DeleteGroup
    | PutTags
    | DeleteTags
    | PutMembers
    | DeleteMembers
    | PutRule
    | DeleteRule
    | PutLink
    | ReleaseLink
    | DeleteLink
    | PutLogical
    | DeleteLogical
    | PutMemory
    | Widen
)


class Manage(Command, frozen=True, tag=7):
    """Change the management plane. All edits take effect, or none."""

    since_format = 4
    edits: tuple[Edit, ...]
    by: Author

    def required_format(self) -> int:
        return max([self.since_format, *map(_required_format, self.edits)])

    def work(self) -> int:
        return len(self.edits)


def _required_format(edit: Edit) -> int:
    match edit:
        case PutMemory():
            return formats.RULE_MEMORY
        case Widen() | Begin(target=Target(kind="whole-group")) | End(target=Target(kind="whole-group")):
            return formats.WHOLE_GROUPS
        case _:
            return Manage.since_format


class ManageWithMinimum(Command, frozen=True, tag=190):
    """Execute the ``pull_out`` of ``target`` if each service that loses an instance keeps ``min_available`` others."""

    since_format = 10
    pull_out: Manage
    target: Target
    min_available: int

    def required_format(self) -> int:
        return max(self.since_format, self.pull_out.required_format())

    def fans_out(self) -> bool:
        return True


class RoutesAre(Precondition, frozen=True, tag=62):
    """The condition that a service's groups, rules and logical instances match a ``Routing.checksum_of`` result."""

    service_id: str
    checksum: int


class OperationsAre(Precondition, frozen=True, tag=63):
    """The condition that ``Traffic.authors_on`` has this result for a canonical target."""

    since_format = formats.GUARDED_BRING_BACKS
    target: Target
    authors: tuple[tuple[str, str], ...]


class SetRetention(Command, frozen=True, tag=8):
    """Store the bounds of the operation log."""

    since_format = 4
    bounds: LogBounds


REMOVING = (End, DeleteGroup, DeleteTags, DeleteMembers, DeleteRule, ReleaseLink, DeleteLink, DeleteLogical)
"""Edits that are accepted when the management plane is full."""
_ROW_BYTES = 32
"""Upper bound of what a row stores besides the fields of its edit: an id, flags, a time or a second weight."""


def growth_max(edit: Edit, by: Author) -> int:
    """Upper bound of the bytes that ``edit`` adds to the management plane. Part of log format 6."""
    # A memory is about as large as its rule at most, and must not keep a full management plane from shrinking.
    if isinstance(edit, (*REMOVING, PutMemory, Widen)):
        return 0
    size = len(msgspec.msgpack.encode(edit)) + _ROW_BYTES
    match edit:
        case Begin():
            return size + len(msgspec.msgpack.encode(by))
        case PutMembers():
            return size + _ROW_BYTES * len(edit.instance_ids)
        case PutLink():
            return 2 * size  # a link stores its group in lower case, which can be longer in UTF-8
        case _:
            return size
