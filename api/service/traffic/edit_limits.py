"""Bounds the work that one management command causes on every node.

Each edit rewrites its whole row and logs a copy of the author and the reason, so a small request could make every node
write gigabytes without yielding: a thousand operations on one zone, with a long reason. The routes of each affected
service are rebuilt too, with a copy of a group for each rule that uses it. A later pull-out of a machine rebuilds the
routes of all services with a logical instance on it. A pull-out must never be rejected, so that cost is charged in
advance, whenever one of those services changes.

A pull-out, also called an operation, drains instances. A logical instance is a static entry without a lease. A link is
the membership of a group in a route rule.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator
from itertools import accumulate

from msgspec.msgpack import encode

from artemis.api.common.errors import Rejected
from artemis.model import canonical
from artemis.traffic.edits import (
    REMOVING,
    Begin,
    DeleteLink,
    DeleteLogical,
    DeleteMembers,
    Edit,
    End,
    Manage,
    PutLink,
    PutLogical,
    PutMembers,
    ReleaseLink,
    Widen,
)
from artemis.traffic.model import Group, GroupKey, RouteRule, Target
from artemis.traffic.part import Traffic
from artemis.traffic.routing import ScopedName, row_key_of

ITEMS_MAX = 1_000
"""Rows that one request may change. Every node applies them without yielding, which takes up to 40 ms."""
WRITTEN_BYTES_MAX = 2 * 1024 * 1024
RULE_BYTES_MAX = 4 * WRITTEN_BYTES_MAX
"""What the commands of Artemis may write to roll a rule back, or to change it without growth. A rule grows only within
``WRITTEN_BYTES_MAX``, so it never becomes too large for that."""
ROUTED_BYTES = 400
"""Fixed cost of each rule, link and logical instance in the routes, in addition to its size."""
LOGICAL_MAX = 50_000
"""Maximum number of logical instances over all services. A pull-out of a machine visits each of them."""


def bounded_edits(edits: Iterable[Edit]) -> tuple[Edit, ...]:
    """Collect ``edits``. Raises ``Rejected`` as soon as they change too many rows."""
    found: list[Edit] = []
    things = 0
    for edit in edits:
        things += len(edit.instance_ids) if isinstance(edit, PutMembers | DeleteMembers) else 1
        if things > ITEMS_MAX:
            raise Rejected(f"one request must not make more than {ITEMS_MAX} changes")
        found.append(edit)
    return tuple(found)


def check_cost(command: Manage, traffic: Traffic) -> None:
    """Raise ``Rejected`` if ``command`` would write too much in the current state.

    Also rejects logical instances beyond ``LOGICAL_MAX``. A single removal is not charged for its row or its service's
    routes.
    """
    logical = traffic.routing.logical
    put = [edit for edit in command.edits if isinstance(edit, PutLogical)]
    added = sum(_row_of(edit, traffic)[0] not in logical for edit in put)
    if added and len(logical) + added > LOGICAL_MAX:
        raise Rejected(f"serviceInstances: the registry has room for {LOGICAL_MAX} logical instances")
    if _is_change_of_weights(command):
        _check_change_of_weights(command, traffic)
    elif _exceeds(WRITTEN_BYTES_MAX, command, traffic):
        raise Rejected(
            f"one request must not write more than {WRITTEN_BYTES_MAX} bytes, and each change writes the reason, its "
            "whole group, rule or list of operations, and the routes of its service and of all that have logical "
            "instances at the same addresses; send fewer at once"
        )


def _exceeds(bytes_max: int, command: Manage, traffic: Traffic) -> bool:
    return any(written > bytes_max for written in accumulate(_written(command, traffic)))


def _is_change_of_weights(command: Manage) -> bool:
    """Whether a command of Artemis sets or releases weights."""
    return not command.by.is_java and any(isinstance(edit, PutLink | ReleaseLink) for edit in command.edits)


def _check_change_of_weights(command: Manage, traffic: Traffic) -> None:
    """Raise ``Rejected`` if a change of one rule's weights writes too much. One that adds links has the lower limit."""
    puts = [edit for edit in command.edits if isinstance(edit, PutLink)]
    added = {edit.group.canonical for edit in puts}
    if puts and isinstance(rule := _row_of(puts[0], traffic)[1], RouteRule):
        added -= {link.group for link in rule.links}
    others = tuple([edit for edit in command.edits if not isinstance(edit, DeleteLink)])
    is_rollback = any(isinstance(edit, Begin) for edit in others)
    removed_count = len(command.edits) - len(others)
    grows = len(added) > removed_count and not is_rollback
    if grows and _exceeds(WRITTEN_BYTES_MAX, Manage(others, command.by), traffic):
        bytes_max = WRITTEN_BYTES_MAX
    elif _exceeds(RULE_BYTES_MAX, command, traffic):
        bytes_max = RULE_BYTES_MAX
    else:
        return
    raise Rejected(
        f"one request must not write more than {bytes_max} bytes, and the weight of each group in each zone writes the "
        "reason and the whole rule; name fewer groups, or bring back the groups that were rolled back, so that they "
        "can leave the rule"
    )


def written_bytes(command: Manage, traffic: Traffic) -> int:
    """The bytes that ``check_cost`` charges for a command. Unlike that function, this does not stop at a limit."""
    return sum(_written(command, traffic))


def services_of(edits: Iterable[Edit], traffic: Traffic) -> list[str]:
    """Canonical ids of the services whose rows ``edits`` change, each once."""
    return list(dict.fromkeys(_row_of(edit, traffic)[0].service_id for edit in edits))


def _written(command: Manage, traffic: Traffic) -> Iterator[int]:
    """Estimate the bytes that ``command`` writes, lazily, so that the caller can stop at the limit."""
    author, routing = len(encode(command.by)), traffic.routing
    sizes: dict[Hashable, int] = {}
    services = set[str]()
    for edit in command.edits:
        key, row = _row_of(edit, traffic)
        if len(command.edits) == 1 and isinstance(edit, REMOVING):
            row = None
        elif isinstance(key, ScopedName | GroupKey):
            services.add(key.service_id)
        before = sizes.get(key) or len(encode(row))
        sizes[key] = before + len(encode(edit)) + (author if isinstance(edit, Begin) else 0)
        logged = len(edit.instance_ids) if isinstance(edit, PutMembers | DeleteMembers) else 1
        if isinstance(edit, PutMembers) and edit.exact and isinstance(row, Group):
            logged += len(row.members)
        yield sizes[key] + author * logged

    def linked(group: GroupKey) -> int:
        return ROUTED_BYTES + (sizes.get(group) or len(encode(routing.groups.get(group))))

    yield from (linked(edit.group.canonical) for edit in command.edits if isinstance(edit, PutLink))
    hosted = [edit.instance for edit in command.edits if isinstance(edit, PutLogical)]
    hosted += (row.instance for service_id in services for row in routing.logical.of_service(service_id))
    services.update(routing.services_at({canonical(each.ip) for each in hosted} - {""}))
    for service_id in services:
        yield from (ROUTED_BYTES + len(encode(row)) for row in routing.logical.of_service(service_id))
        for rule in routing.rules.of_service(service_id):
            if not rule.deleted or ScopedName(service_id, canonical(rule.name)) in sizes:
                yield ROUTED_BYTES
                yield from (linked(link.group) for link in rule.links)


def _row_of(edit: Edit, traffic: Traffic) -> tuple[Target | ScopedName | GroupKey, object]:
    """The key of the row that ``edit`` changes, and the current row if the edit rewrites it."""
    match edit:
        case Begin() | End() | Widen():
            target = edit.target.canonical
            return target, traffic.operations.get(target)
        case PutLogical() | DeleteLogical():
            named = edit.instance if isinstance(edit, PutLogical) else edit
            return ScopedName(canonical(named.service_id), canonical(named.instance_id)), None
    key = row_key_of(edit)
    if isinstance(key, GroupKey):
        return key, traffic.routing.groups.get(key)
    return key, traffic.routing.rules.get(key)
