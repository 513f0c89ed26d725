"""Describes how to restore a deleted route rule, or a disabled election of a primary."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from artemis.api.programs.cli.removals.instances import definitions_of
from artemis.api.programs.cli.removals.notice import Get, Loss, Row, Rows, Subject
from artemis.api.programs.cli.removals.quoting import Flag, command_line
from artemis.errors import ArtemisError
from artemis.model import canonical
from artemis.traffic.weights import CANARY

_GROUP_FIELDS = ("group_id", "weight", "zone_id")


def route_rule(service: str, name: str) -> Subject:
    """A route rule with its staged weights. Used only for deletions, since a change prints the old weights itself."""
    return Subject(partial(_read_rule, service, name), _rule_loss, service)


def _read_rule(service: str, name: str, get: Get) -> Rows:
    page = get("traffic", service=service)
    rules = [*page["rules"]]
    while "cursor" in page and len(rules) < page["rules_total"]:
        page = get("traffic", service=service, cursor=page["cursor"])
        rules += page["rules"]
    rule = next((each for each in rules if canonical(each["name"]) == canonical(name)), None)
    if rule is None:
        return {}
    linked = [group for group in rule["groups"] if group.get("weight") is not None]
    definition = None
    with suppress(ArtemisError):
        definitions = definitions_of(get, "rules", service)
        definition = next(
            (each for each in definitions if canonical(each.get("name", CANARY)) == canonical(name)), None
        )
    staged = [
        {**group, "weight": group.get("new_weight", group.get("weight"))}
        for group in rule["groups"]
        if "new_weight" in group or "weight" in group
    ]
    row = {
        "service_id": rule["service_id"],
        "name": rule["name"],
        # Prefer the exported definition. For a canary it names no zones, so it also covers a group's new zones.
        "groups": linked if definition is None else definition["groups"],
        "is_complete": definition is not None,
        "staged": staged if any("new_weight" in group for group in rule["groups"]) else [],
    }
    return {canonical(name): row}


def _rule_loss(old: Row, _new: Row | None) -> Loss:
    service, name, groups = old["service_id"], old["name"], old["groups"]
    what = f"the rule {name} of {service}"
    reason: Flag = ("reason", "restored")
    later = []
    if old["staged"]:
        later.append(command_line("rule set", [service, name, *_words(old["staged"])], [("stage", True), reason]))
    notes = []
    if not old["is_complete"]:
        notes.append("What the management API of the Java server has set, such as static members, is not included.")
    if _needs_document(groups):
        fields = [{name: group[name] for name in _GROUP_FIELDS if name in group} for group in groups]
        return Loss(what, later, {"rules": [{"service_id": service, "name": name, "groups": fields}]}, notes)
    return Loss(what, [command_line("rule set", [service, name, *_words(groups)], [reason]), *later], notes=notes)


def _place(group: Row) -> tuple[str, str]:
    return canonical(group["group_id"]), canonical(group.get("zone_id"))


def _needs_document(groups: Sequence[Row]) -> bool:
    """Whether ``GROUP@ZONE`` is ambiguous: a name has an @, or a group is partly in no zone."""
    places = list(map(_place, groups))
    zoned = {name for name, zone in places if zone}
    return any("@" in name or (not zone and name in zoned) for name, zone in places)


def _words(groups: Sequence[Row]) -> list[str]:
    return [f"{'@'.join(filter(None, (each['group_id'], each.get('zone_id'))))}={each['weight']}" for each in groups]


def election(service: str) -> Subject:
    """The election in which the cluster chooses the primary of a service."""

    def read(get: Get) -> Rows:
        rows = get("primaries", service_id=service)["primaries"]
        return {row["service_id"]: row for row in rows if row["kind"] == "cluster"}

    def loss(old: Row, _new: Row | None) -> Loss:
        notes = []
        if chosen := old.get("instance_id"):
            notes.append(f"The primary was {chosen}. A new election may choose another; see artemis primary move.")
        return Loss(f"the election of {service}", [command_line("primary enable", [service])], notes=notes)

    return Subject(read, loss, service)
