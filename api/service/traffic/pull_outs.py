"""The guards of a pull-out or bring-back, and what it does to the pull-outs that its target already has."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import aclosing

from msgspec.structs import replace

from artemis.api.common.errors import Rejected, guard_refusal
from artemis.api.common.foreign.metadata import BRIDGE_METADATA
from artemis.api.common.text import shown
from artemis.api.service.event_filters import actor_suffix
from artemis.api.service.traffic.availability import describe
from artemis.api.service.traffic.coverage import candidates
from artemis.api.service.traffic.effects import TrafficWarning
from artemis.consul.migration import NODE_MAINTENANCE
from artemis.consul.sweep import SERVICE_MAINTENANCE
from artemis.model import Record, is_serving
from artemis.registry import Registry
from artemis.traffic.edits import End
from artemis.traffic.model import PULL_OUT, Author, Target, TrafficOperation
from artemis.traffic.operations import is_selected
from artemis.traffic.part import owner_of

PULL_OUTS_MAX = 100
"""How many authors may have a pull-out of one target."""
AUTHORS_SHOWN = 10
_MAINTENANCE = frozenset({SERVICE_MAINTENANCE, NODE_MAINTENANCE})
"""Names of the pull-outs that store Consul's maintenance mode."""


def operations_on(registry: Registry, target: Target) -> list[TrafficOperation]:
    """The pull-outs of the target itself, of every protocol."""
    return [each for row in registry.traffic.operations_on(target.canonical) for each in row.operations]


def pulled_out_parts(registry: Registry, target: Target) -> list[Target]:
    """The targets whose pull-outs a bring-back of ``target`` may end: itself, and the zones of a whole group."""
    traffic, key = registry.traffic, target.canonical
    parts = [target]
    if key.kind == "whole-group":
        groups = (group.key.canonical for group in traffic.routing.groups.of_service(key.service_id))
        zone_ids = dict.fromkeys(each.zone_id for each in groups if each.name == key.name)
        parts += [replace(target, kind="group", zone_id=zone_id) for zone_id in zone_ids]
    return [each for each in parts if operations_on(registry, each)]


def refuse_one_zone(registry: Registry, target: Target, operation: str | None = None) -> None:
    """Raise ``Rejected`` if a bring-back names one zone of a group, but only a pull-out in all zones keeps that out.

    ``operation``: the name of the pull-out that is to end, if the request has one.
    """

    def is_out(each: Target) -> bool:
        return any(operation in (None, standing.name) for standing in operations_on(registry, each))

    if target.kind == "group" and is_out(target.in_all_zones) and not is_out(target):
        command = shlex.join(("artemis", "bring-back", target.service_id, "--group", target.name))
        raise Rejected(
            f"The group {shown(target.name)} of {shown(target.service_id)} is pulled out in all zones at once, so zone"
            f" {shown(target.zone_id)} cannot return alone. To bring back all its zones, run with 0.11.0 or later:"
            f" {command}"
        )


def check_replacement(registry: Registry, target: Target, by: Author, duration_ms: int | None) -> list[TrafficWarning]:
    """Warn if a new pull-out changes the time limit of an earlier one. Raises ``Rejected`` if there are too many."""
    standing = [each for each in operations_on(registry, target) if each.name == PULL_OUT]
    replaced = [each for each in standing if is_selected(each, PULL_OUT, owner_of(PULL_OUT, by, registry))]
    if not replaced and len(standing) >= PULL_OUTS_MAX:
        raise Rejected(f"The {describe(target)} is already pulled out by {PULL_OUTS_MAX} authors, which is the limit.")
    warnings = []
    for earlier in replaced:
        if (earlier.until_ms, duration_ms) != (None, None):
            had = "no time limit" if earlier.until_ms is None else "a time limit"
            now = "lasts until it is brought back" if duration_ms is None else "expires at the new time"
            text = f"This replaces the pull-out by {_author(earlier)}, which had {had}. It now {now}."
            warnings.append(TrafficWarning("replaced", text))
    return warnings


async def refuse_bridged(registry: Registry, target: Target) -> None:
    """Raise ``Rejected`` if a canonical target covers the copy of an instance that serves in an old registry."""
    marker = BRIDGE_METADATA.encode()
    async with aclosing(candidates(registry, target)) as batches:
        async for batch in batches:
            for record in batch:
                # Searching the encoded form spares decoding all the other instances.
                if not isinstance(record, Record) or record.source != "own" or marker not in record.encoded:
                    continue
                instance = record.instance
                bridge = (instance.metadata or {}).get(BRIDGE_METADATA)
                if bridge and is_serving(instance) and registry.traffic.covers(target, instance, record.key):
                    raise guard_refusal(
                        f"Instance {shown(instance.instance_id)} of {shown(instance.service_id)} is a copy from the"
                        f" old registry {shown(bridge)}, whose callers would still get it. Drain it there."
                        " Nothing was changed",
                        "bridged-instance",
                    )


def plan_bring_back(
    target: Target, standing: Mapping[Target, Sequence[TrafficOperation]], by: Author, *, ends_all: bool
) -> tuple[tuple[End, ...], dict[Target, list[TrafficOperation]]]:
    """The edits of a bring-back, and the pull-outs that it leaves of those ``standing`` on each part of its target.

    Raises ``Rejected`` if it would end none of them, because they are those of other authors.
    """
    edits: list[End] = []
    staying: dict[Target, list[TrafficOperation]] = {}
    for part, operations in standing.items():
        ends, staying[part] = _plan_for_part(part, operations, by, ends_all=ends_all)
        edits += ends
    if not edits and (causes := list(dict.fromkeys(_cause(each) for left in staying.values() for each in left))):
        text = "; ".join(causes[:AUTHORS_SHOWN])
        if len(causes) > AUTHORS_SHOWN:
            text += f"; and {len(causes) - AUTHORS_SHOWN} more"
        # The node may have found the region, and it need not be the one that the author has in mind.
        where = f" in region {shown(target.region_id)}" if target.region_id else ""
        cause = f"{shown(by.operator_id)} has no pull-out of the {describe(target)}{where}, which stays out: {text}"
        raise guard_refusal(f"{cause}. Nothing was changed", "other-author")
    return tuple(edits), staying


def _plan_for_part(
    target: Target, standing: Sequence[TrafficOperation], by: Author, *, ends_all: bool
) -> tuple[list[End], list[TrafficOperation]]:
    own = [each for each in standing if each.is_pull_out_by(by.operator_id)]
    ends = [End(target, PULL_OUT)] if own else []
    others = [each for each in standing if each not in own]
    if ends_all:
        names = {each.name for each in standing}
        # An ``End`` selects its author's pull-out if there is one, so those of others need a second.
        if not (names & _MAINTENANCE and names - _MAINTENANCE):
            return [*ends, End(target)], []
        # Undoing an operator's pull-out must not end the maintenance that the instance's owner has begun.
        ends += [End(target, name) for name in sorted({each.name for each in others} - _MAINTENANCE)]
        return ends, [each for each in others if each.name in _MAINTENANCE]
    if not own:
        # The author may have rolled the group back, or have used Java's management API. These end by their names.
        foreign = {each.name for each in standing if not each.is_by(by.operator_id)}
        ends = [End(target, name) for name in sorted({each.name for each in standing} - foreign)]
        others = [each for each in standing if each.name in foreign]
    return ends, others


def still_out(staying: Mapping[Target, Sequence[TrafficOperation]]) -> Iterator[TrafficWarning]:
    """A warning for each pull-out that a bring-back has left."""
    for target, operations in staying.items():
        for each in operations:
            yield TrafficWarning("still-out", f"The {describe(target)} is still out: {_cause(each)}.")


def _cause(operation: TrafficOperation) -> str:
    if operation.name in _MAINTENANCE:
        return "it is in Consul's maintenance mode"
    return f"{_author(operation)} has pulled it out for {_reason(operation)}"


def ended_for_others(standing: Sequence[TrafficOperation], by: Author) -> list[TrafficWarning]:
    """A warning for each of the ``standing`` pull-outs, all of which a bring-back ends, that is not its author's."""
    return [
        TrafficWarning("ended", f"This ends the pull-out by {_author(each)} for {_reason(each)}.")
        for each in standing
        if not each.is_by(by.operator_id)
    ]


def _author(operation: TrafficOperation) -> str:
    by = operation.by
    return (shown(by.operator_id) if by.operator_id else "somebody") + actor_suffix(by.actor)


def _reason(operation: TrafficOperation) -> str:
    return shown(operation.by.reason or operation.name)
