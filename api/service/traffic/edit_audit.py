"""Names the rows that management edits change, for the audit log."""

from __future__ import annotations

from collections.abc import Iterable

from artemis.traffic.edits import (
    Begin,
    DeleteGroup,
    DeleteLink,
    DeleteLogical,
    DeleteRule,
    Edit,
    End,
    PutGroup,
    PutLink,
    PutLogical,
    PutMemory,
    PutRule,
    ReleaseLink,
    Widen,
)
from artemis.traffic.model import Author


def audit_details(edits: Iterable[Edit], by: Author) -> dict[str, object]:
    """The audit fields of a management command. Each row is listed once, however many edits change it."""
    return {"edits": list(dict.fromkeys(map(_subject, edits))), "by": by.operator_id or None, "reason": by.reason}


def _subject(edit: Edit) -> str:
    """The kind of row that ``edit`` changes and its key, such as ``rule orders/canary``."""
    match edit:
        case Begin(target=target) | End(target=target) | Widen(target=target):
            parts = (target.service_id, target.region_id, target.zone_id, target.name)
            return f"{target.kind} {'/'.join(filter(None, parts))}"
        case PutGroup() | DeleteGroup():
            return f"group {edit.key.path}"
        case PutRule() | DeleteRule() | PutMemory():
            return f"rule {edit.service_id}/{edit.name}"
        case PutLink() | ReleaseLink() | DeleteLink():
            return f"group {edit.group.path} of rule {edit.rule}"
        case PutLogical(instance=instance):
            return f"logical instance {instance.service_id}/{instance.instance_id}"
        case DeleteLogical():
            return f"logical instance {edit.service_id}/{edit.instance_id}"
    return f"group {edit.group.path}"
