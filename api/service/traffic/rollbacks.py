"""Which groups of a service are rolled back.

A rollback pulls a group out in each zone that it has at the time. These pull-outs are the only record of it, and they
outlive the rule. A group counts as rolled back as a whole while any of its zones has one, so it cannot return through a
zone in which it has started since. The exception is a group that an operator has resumed in some zones only.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from artemis.model import canonical
from artemis.traffic.edits import Begin, Edit, End, PutGroup
from artemis.traffic.model import GroupKey
from artemis.traffic.part import Traffic
from artemis.traffic.routes import ACTIVE

ROLLBACK = "rollback"
"""Name of the pull-out that hides a canary after its rollback, and the label of rollbacks in the operation log."""
UPKEEP_EDITS_MAX = 240
"""How many edits one change spends on the pull-outs of groups that it does not name. Later changes do the rest."""


class Rollbacks:
    """The rollbacks of one service at one moment. Names are canonical, and have no white space around them."""

    def __init__(self, traffic: Traffic, service_id: str) -> None:
        routing, service_id = traffic.routing, canonical(service_id)
        self._groups = dict.fromkeys(group.key.canonical for group in routing.groups.of_service(service_id))
        self.pulled_out = dict.fromkeys(key for key in self._groups if _has_rollback(traffic, key))
        """The groups, zone by zone, that have the pull-out of a rollback. An ordered set."""
        resumed = {
            link.group.name.strip()
            for rule in routing.rules.of_service(service_id)
            for link in rule.links
            if link.weight and not rule.deleted and link.group not in self.pulled_out
        }
        self.names = {key.name.strip() for key in self.pulled_out} - resumed
        """The groups that are rolled back as a whole."""

    def excludes(self, key: GroupKey) -> bool:
        """Whether a group must not get a weight in this zone unless a request names it."""
        return key in self.pulled_out or key.name.strip() in self.names

    def begin(self, keys: Iterable[GroupKey]) -> list[Edit]:
        """The edits that pull out ``keys``, and the other zones in which any rule has these groups."""
        named = dict.fromkeys(keys)
        names = {key.name for key in named}
        named |= dict.fromkeys(key for key in self._groups if key.name in names)
        return [Begin(key.target, ROLLBACK) for key in named]

    def end(self, keys: Iterable[GroupKey]) -> list[Edit]:
        """The edits that end the rollback of ``keys``."""
        return [End(key.target, ROLLBACK) for key in keys if key in self.pulled_out]

    def end_unused(self, in_use: Container[str], room: int) -> list[Edit]:
        """At most ``room`` edits that end the rollbacks of all groups but those named in ``in_use``."""
        by_name: dict[str, list[GroupKey]] = {}
        for key in self.pulled_out:
            by_name.setdefault(key.name.strip(), []).append(key)
        edits: list[Edit] = []
        for name, keys in by_name.items():
            if name not in in_use and len(edits) + len(keys) <= min(room, UPKEEP_EDITS_MAX):
                edits += self.end(keys)
        return edits

    def extend(self, registered: Iterable[GroupKey], room: int) -> list[Edit]:
        """At most ``room`` edits that pull rolled-back groups out of the zones in which they have started since.

        A zone that is known but not pulled out has been brought back by an operator, and stays as it is.
        """
        new = [key for key in registered if key.name.strip() in self.names and key not in self._groups]
        edits: list[Edit] = []
        for key in new[: max(0, min(room, UPKEEP_EDITS_MAX)) // 2]:
            edits += [PutGroup(key, "", None, ACTIVE, create_only=True), Begin(key.target, ROLLBACK)]
        return edits


def _has_rollback(traffic: Traffic, key: GroupKey) -> bool:
    rows = filter(None, map(traffic.operations.get, traffic.aliases(key.target)))
    return any(operation.name == ROLLBACK for row in rows for operation in row.operations)
