"""Node checks from log format 6, whose writer is unknown. They apply to all services, and any token may update them.

A scope lists the service prefixes to which a token is limited, and ``EditNode`` stamps its scope on each check that it
writes. With the token's scope, the check would stop applying to other services. With the empty (unlimited) scope, the
token could not update it again. So these checks are edited in a separate step with the scope ``UNOWNED``.
"""

from __future__ import annotations

from msgspec.structs import replace

from artemis.catalog.alarms import Scope
from artemis.consul.model import EditNode, NodeCheck, NodeEntry
from artemis.model import canonical

UNOWNED: Scope = ("",)
"""The empty prefix covers every service, and no token has it."""


def is_unowned(check: NodeCheck) -> bool:
    return check.scope in (None, UNOWNED)


def split_edit(entry: NodeEntry, step: EditNode) -> list[EditNode]:
    """Return a scoped step without its edits of unowned checks, and a second step with those, if there are any."""
    unowned = {canonical(each.check.id): each for each in entry.checks if is_unowned(each)}
    own_checks: list[NodeCheck] = []
    updated: list[NodeCheck] = []
    for check in step.checks:
        former = unowned.get(canonical(check.check.id))
        if former is None:
            own_checks.append(check)
        elif (check.check, check.definition) != (former.check, former.definition):
            updated.append(check)
    own_dropped = tuple([each for each in step.dropped if canonical(each) not in unowned])
    dropped = tuple([each for each in step.dropped if canonical(each) in unowned])

    steps = [replace(step, checks=tuple(own_checks), dropped=own_dropped)]
    if updated or dropped:
        steps.append(EditNode(step.name, UNOWNED, checks=tuple(updated), dropped=dropped))
    return steps
