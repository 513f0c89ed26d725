"""What a pull-out or bring-back does to the pull-outs that its target already has, and where a machine is."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from artemis.api.common.errors import Rejected
from artemis.api.common.text import shown
from artemis.api.service.event_filters import actor_suffix
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.api.service.traffic.availability import describe
from artemis.api.service.traffic.effects import TrafficWarning
from artemis.catalog.machines import canonical_address, machine_of
from artemis.consul.migration import NODE_MAINTENANCE
from artemis.consul.sweep import SERVICE_MAINTENANCE
from artemis.model import canonical
from artemis.registry import Registry
from artemis.traffic.edits import End
from artemis.traffic.model import PULL_OUT, Author, Target, TrafficOperation
from artemis.traffic.operations import is_selected
from artemis.traffic.part import owner_of

PULL_OUTS_MAX = 100
"""How many authors may have a pull-out of one target."""
REGIONS_SHOWN = 10
_MAINTENANCE = frozenset({SERVICE_MAINTENANCE, NODE_MAINTENANCE})
"""Names of the pull-outs that store Consul's maintenance mode."""


def operations_on(registry: Registry, target: Target) -> list[TrafficOperation]:
    """The pull-outs of the target itself, of every protocol."""
    return [each for row in registry.traffic.operations_on(target.canonical) for each in row.operations]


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


def plan_bring_back(
    target: Target, standing: Sequence[TrafficOperation], by: Author
) -> tuple[tuple[End, ...], list[TrafficOperation]]:
    """The edits of a bring-back, and the ``standing`` pull-outs that it leaves."""
    if any(each.is_pull_out_by(by.operator_id) for each in standing):
        return (End(target, PULL_OUT),), [each for each in standing if not each.is_pull_out_by(by.operator_id)]
    names = {each.name for each in standing}
    if names & _MAINTENANCE and names - _MAINTENANCE:
        # Undoing an operator's pull-out must not end the maintenance that the instance's owner has begun.
        ends = tuple(End(target, name) for name in sorted(names - _MAINTENANCE))
        return ends, [each for each in standing if each.name in _MAINTENANCE]
    return (End(target),), []


def still_out(target: Target, staying: Sequence[TrafficOperation]) -> Iterator[TrafficWarning]:
    """A warning for each pull-out that a bring-back has left."""
    for each in staying:
        if each.name in _MAINTENANCE:
            cause = "it is in Consul's maintenance mode"
        else:
            cause = f"{_author(each)} has pulled it out for {_reason(each)}"
        yield TrafficWarning("still-out", f"The {describe(target)} is still out: {cause}.")


def ended_for_others(standing: Sequence[TrafficOperation], by: Author) -> list[TrafficWarning]:
    """A warning for each of the ``standing`` pull-outs, all of which a bring-back ends, that is not its author's."""
    return [
        TrafficWarning("ended", f"This ends the pull-out by {_author(each)} for {_reason(each)}.")
        for each in standing
        if canonical(each.by.operator_id) != canonical(by.operator_id)
    ]


def _author(operation: TrafficOperation) -> str:
    by = operation.by
    return (shown(by.operator_id) if by.operator_id else "somebody") + actor_suffix(by.actor)


def _reason(operation: TrafficOperation) -> str:
    return shown(operation.by.reason or operation.name)


async def locate_machine(
    registry: Registry, target: Target, *, out: bool, names_region: bool, is_retry: bool
) -> Target:
    """The machine as it is stored, and in its own region unless the request ``names_region``.

    Raises ``Rejected`` if there are several such regions. They may be different machines with the same private address.
    """
    address = canonical_address(target.name)
    if not names_region:
        regions = await _regions_of_machine(registry, address, out=out)
        if len(regions) == 1:
            target = replace(target, region_id=regions[0])
        elif regions and not is_retry:
            names = ", ".join(map(shown, regions[:REGIONS_SHOWN]))
            raise Rejected(
                f"The {describe(target)} is in the regions {names}. Nothing was changed. Name each region in turn."
            )
    # An earlier pull-out may be stored under another spelling of an IPv6 address.
    is_stored = ":" not in target.name or operations_on(registry, target)
    return target if is_stored else replace(target, name=address)


async def _regions_of_machine(registry: Registry, address: str, *, out: bool) -> list[str]:
    """The regions of the instances at an address, or else of its pull-outs. A bring-back prefers the latter."""
    traffic, stored, registered = registry.traffic, set[str](), set[str]()
    async for chunk in slices(list(traffic.operations.regions)):
        stored.update(each for each in chunk if Target("server", each, name=address) in traffic.operations)
    async for records in slices(registry.candidates(Target("server", "", name=address)), MEDIUM_BATCH_SIZE):
        own = [each for each in records if each.source == "own" and machine_of(each.instance) == address]
        registered.update(each.key.region_id for each in own)
    regions = (registered or stored) if out else (stored or registered)
    if "" in regions and len(traffic.home_regions) == 1:  # a missing region is that of the members
        regions = {each or traffic.home_regions[0] for each in regions}
    return sorted(regions)
