"""Which groups of a service are rolled back.

A rollback is a pull-out of a group in all zones. It is the only record of the rollback, and outlives the rule.

A group may instead have such a pull-out for each zone: if it was rolled back before ``formats.WHOLE_GROUPS``, or if an
operator has since given it a weight in some zones only. It counts as rolled back as a whole unless it has such a
weight, so it cannot return through a zone in which it has started since.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from artemis import formats
from artemis.model import canonical
from artemis.registry import Registry
from artemis.traffic.edits import Begin, Edit, End, PutGroup, Widen
from artemis.traffic.model import ROLLBACK, GroupKey, Target
from artemis.traffic.routes import ACTIVE

UPKEEP_EDITS_MAX = 240
"""How many edits one change spends on the pull-outs of groups that it does not name. Later changes do the rest."""


class Rollbacks:
    """The rollbacks of one service at one moment. Names are canonical, and have no white space around them."""

    def __init__(self, registry: Registry, service_id: str) -> None:
        traffic, service_id = registry.traffic, canonical(service_id)
        self._covers_all_zones = registry.log_format >= formats.WHOLE_GROUPS
        self._groups = dict.fromkeys(group.key.canonical for group in traffic.routing.groups.of_service(service_id))
        self.began_ms: dict[str, int] = {}
        """For each group that has a rollback in any zone, the ``Author.at_ms`` of the latest."""
        self._targets: dict[str, list[Target]] = {}
        for row in traffic.operations.of_service(service_id):
            if row.target.kind not in ("group", "whole-group"):
                continue
            for operation in row.operations:
                if operation.name == ROLLBACK:
                    name = canonical(row.target.name).strip()
                    self._targets.setdefault(name, []).append(row.target.canonical)
                    self.began_ms[name] = max(operation.by.at_ms, self.began_ms.get(name, 0))

        in_effect = {alias for each in self._targets.values() for target in each for alias in traffic.aliases(target)}
        self.zones_out = dict.fromkeys(key for key in self._groups if key.target in in_effect)
        """The groups that have a rollback for one zone. An ordered set."""
        self._whole = {target.name.strip() for target in in_effect if target.kind == "whole-group"}
        resumed = {
            link.group.name.strip()
            for rule in traffic.routing.rules.of_service(service_id)
            for link in rule.links
            if link.weight and not rule.deleted and link.group not in self.zones_out
        }
        self.names = self._whole | (self._targets.keys() - resumed)
        """The groups that are rolled back as a whole."""

    def excludes(self, key: GroupKey) -> bool:
        """Whether a group must not get a weight in this zone unless a request names it."""
        return key in self.zones_out or key.name.strip() in self.names

    def begin(self, keys: Iterable[GroupKey]) -> list[Edit]:
        """The edits that pull out the groups of ``keys`` in all zones."""
        named = dict.fromkeys(keys)
        names = {key.name for key in named}
        named |= dict.fromkeys(key for key in self._groups if key.name in names)
        if not self._covers_all_zones:
            return [Begin(key.target, ROLLBACK) for key in named]
        edits: list[Edit] = [Widen(key.target, ROLLBACK) for key in named if key in self.zones_out]
        return edits + [Begin(target, ROLLBACK) for target in dict.fromkeys(key.target.in_all_zones for key in named)]

    def end(self, names: Iterable[str], staying: Iterable[GroupKey] = ()) -> list[Edit]:
        """The edits that end the rollbacks of these groups, except in the zones of ``staying``."""
        names = dict.fromkeys(name for name in names if name in self._targets)
        staying = [key for key in staying if key.name.strip() in names and self.excludes(key)]
        kept = {_without_region(key.target) for key in staying}
        edits: list[Edit] = [
            End(target, ROLLBACK)
            for name in names
            for target in self._targets[name]
            if target.kind == "whole-group" or _without_region(target) not in kept
        ]
        for key in staying:
            if key not in self.zones_out:
                edits += _in_one_zone(key)
        return edits

    def end_unused(self, in_use: Container[str], room: int) -> list[Edit]:
        """At most ``room`` edits that end the rollbacks of all groups but those named in ``in_use``."""
        edits: list[Edit] = []
        for name, targets in self._targets.items():
            if name not in in_use and len(edits) + len(targets) <= min(room, UPKEEP_EDITS_MAX):
                edits += self.end([name])
        return edits

    def extend(self, names: Iterable[str], registered: Iterable[GroupKey], room: int) -> list[Edit]:
        """At most ``room`` edits that extend the rollbacks for single zones of these groups to their new zones.

        A zone that is known but not pulled out has been brought back by an operator, and stays as it is.
        """
        names = self.names.intersection(names) - self._whole
        partial = {key.name.strip() for key in self._groups if key not in self.zones_out}
        widened = names - partial if self._covers_all_zones else set[str]()
        room = max(0, min(room, UPKEEP_EDITS_MAX))
        zones = [key for key in self.zones_out if key.name.strip() in widened]
        edits: list[Edit] = [Widen(key.target, ROLLBACK) for key in zones[:room]]
        names -= widened
        new = [key for key in registered if key.name.strip() in names and key not in self._groups]
        for key in new[: (room - len(edits)) // 2]:
            edits += _in_one_zone(key)
        return edits


def _in_one_zone(key: GroupKey) -> list[Edit]:
    """The edits that roll a group back in one zone. Only a group that exists can be pulled out."""
    return [PutGroup(key, "", None, ACTIVE, create_only=True), Begin(key.target, ROLLBACK)]


def _without_region(target: Target) -> tuple[str, str]:
    """Identifies a zone of a group whether or not its instances name their region."""
    return target.zone_id, target.name
