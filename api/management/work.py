"""The bound on the work that one change of the management plane makes.

Each edit writes its whole row again, and a copy of who asked for it and why. So a small request could make every node
write gigabytes in one turn: a thousand operations on one zone, with a long reason.
"""

from __future__ import annotations

from collections.abc import Hashable

from msgspec.msgpack import encode

from artemis.api.management.bodies import Refused
from artemis.commands import Manage
from artemis.management.edits import (
    REMOVING,
    Begin,
    DeleteGroup,
    DeleteLink,
    DeleteLogical,
    DeleteMembers,
    DeleteRule,
    Edit,
    End,
    PutGroup,
    PutLink,
    PutLogical,
    PutMembers,
    PutRule,
    ReleaseLink,
)
from artemis.management.model import Group
from artemis.management.plane import Management
from artemis.management.routing import Name
from artemis.model import canonical

WRITTEN_BYTES_MAX = 2 * 1024 * 1024


def check_work(command: Manage, management: Management) -> None:
    """Raise ``Refused`` if ``command`` would write too much in this state. No row is too large to shrink."""
    author, written = len(encode(command.by)), 0
    sizes: dict[Hashable, int] = {}
    for edit in command.edits:
        key, row = _row_of(edit, management)
        if len(command.edits) == 1 and isinstance(edit, REMOVING):
            row = None
        before = sizes[key] if key in sizes else len(encode(row))
        sizes[key] = before + len(encode(edit)) + (author if isinstance(edit, Begin) else 0)
        logged = len(edit.instance_ids) if isinstance(edit, PutMembers | DeleteMembers) else 1
        if isinstance(edit, PutMembers) and edit.exact and isinstance(row, Group):
            logged += len(row.members)
        written += sizes[key] + author * logged
        if written > WRITTEN_BYTES_MAX:
            raise Refused(
                f"one request must not write more than {WRITTEN_BYTES_MAX} bytes, and each change writes the reason "
                "and its whole group, rule or list of operations; send fewer at once"
            )


def _row_of(edit: Edit, management: Management) -> tuple[Hashable, object]:
    """What identifies the row that ``edit`` changes, and what it keeps of it."""
    match edit:
        case Begin() | End():
            target = edit.target.canonical
            return target, management.operations.get(target)
        case PutLogical() | DeleteLogical():
            return object(), None
        case PutRule() | DeleteRule():
            rule = Name(canonical(edit.service_id), canonical(edit.name))
        case PutLink() | ReleaseLink() | DeleteLink():
            rule = Name(canonical(edit.group.service_id), canonical(edit.rule))
        case _:
            group = (edit.key if isinstance(edit, PutGroup | DeleteGroup) else edit.group).canonical
            return group, management.routing.groups.get(group)
    return rule, management.routing.rules.get(rule)
