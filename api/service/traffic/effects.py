"""The effect of a pull-out (drain) or bring-back (undrain) on clients, as the CLI, console and client show it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import aclosing
from itertools import chain, islice
from typing import Annotated, Literal, NamedTuple

from msgspec import UNSET, Meta, Struct, UnsetType

from artemis.access.scopes import ServiceScope
from artemis.api.common.text import counted, shown
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.event_filters import ActorInfo
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, Slicer
from artemis.api.service.traffic.availability import Availability, AvailableCount, availability_batches, describe
from artemis.api.service.traffic.coverage import Coverage, Remainder, remainder_of
from artemis.api.service.traffic.target_fields import TargetFields, target_fields
from artemis.api.service.traffic.unmatched import explain_unmatched
from artemis.catalog.part import Catalog
from artemis.catalog.worker_ids import configured_id
from artemis.coordination.primaries import Primaries
from artemis.model import Instance, canonical
from artemis.regions.ids import plain_id
from artemis.registry import Registry
from artemis.traffic.model import Target
from artemis.traffic.weights import Pools, TrafficSplit, own_weight
from artemis.traffic.zone_shares import ZoneShares

SUMMARY_SERVICES_MAX = 10
SERVICES_MAX = 1_000
WARNINGS_MAX = 20
PULL_OUTS_SHOWN = 100

WarningCode = Literal[
    "no-match",
    "none-available",
    "still-out",
    "already-out",
    "replaced",
    "ended",
    "not-out",
    "empty-group",
    "unrouted",
    "pooled",
    "one-worker",
    "unchanged",
    "more",
]


class TrafficWarning(Struct, frozen=True):
    """Something about a change that the operator may not expect. `code` is for programs, `text` for people."""

    code: WarningCode
    text: str


class CoveredService(Struct, frozen=True):
    """The effect of a pull-out or bring-back on one service."""

    service_id: str
    instances: Annotated[int, Meta(description="Registered instances that the target covers.")]
    registered: int
    in_traffic: Annotated[int, Meta(description="Instances that lookups list afterwards, whatever their status.")]
    changed: Annotated[int, Meta(description="Instances that leave lookups, or that become available.")]
    available_before: Annotated[int, Meta(description="Available instances before the change.")]
    available: Annotated[int, Meta(description="Available instances afterwards.")]

    @property
    def loses_all(self) -> bool:
        """Whether the change takes away the last instance that clients can use, or the last that they can see."""
        return not self.available and bool(self.available_before or (self.changed and not self.in_traffic))


class ExistingPullOut(Struct, frozen=True):
    """A pull-out of the target of a dry run, or one that covers some of its instances."""

    target: Annotated[str, Meta(description="For people, such as `machine '10.0.0.1'`.")]
    by: str | None
    reason: str | None
    at: Annotated[int, Meta(description="Milliseconds since 1970-01-01 UTC.", extra_json_schema={"format": "int64"})]
    actor: ActorInfo | UnsetType = UNSET
    other_target: Annotated[
        TargetFields | UnsetType, Meta(description="Its target, unless that is the target of the request.")
    ] = UNSET


class Effect(Struct, frozen=True):
    """What a pull-out or bring-back changes for clients."""

    summary: Annotated[str, Meta(description="The instances that change, such as `1 of 2 instances of orders`.")]
    services: Annotated[
        list[CoveredService], Meta(description="At most 1,000. Services left without an available instance come first.")
    ]
    warnings: list[TrafficWarning]
    needs_confirmation: Annotated[bool, Meta(description="A service loses its last available instance.")]
    existing: Annotated[
        list[ExistingPullOut] | UnsetType,
        Meta(description="In a dry run, if there are any: the first 100, beginning with those of the target itself."),
    ] = UNSET


_RoutingKind = tuple[tuple[Pools, ...], bool]
"""The pools of an instance in each route rule, and whether it has a weight. The kinds of a service's available
instances decide which groups have a share, however many instances there are of each."""


class _ServiceTally:
    """Adds up the effect on one service, batch by batch."""

    def __init__(self, registry: Registry, service_id: str, target: Target, *, is_out: bool) -> None:
        view, routing = registry.whole_service(service_id), registry.traffic.routing
        self._service_id = service_id if view is None else view.service_id
        self._target, self._is_out = target, is_out
        self._covered = self._changed = self._listed = 0
        self._before, self._after = AvailableCount(), AvailableCount()
        rules = routing.routes(routing.rules.of_service(canonical(service_id))[:WARNINGS_MAX]).rules
        self._routed = [(rule, ZoneShares(rule), ZoneShares(rule)) for rule in rules]
        """Each route rule, with the available instances of its groups before and after the change."""
        self._splits = [TrafficSplit(rule.weighted) for rule in rules]
        self._lost_kinds = set[_RoutingKind]()
        self.unchanged: list[TrafficWarning] = []
        """Warnings for the first covered instances that were out anyway, or that stay out."""
        self.one_worker: list[TrafficWarning] = []
        """A warning if the target is a single worker process, whose id changes when it restarts."""
        self.pulled_out: dict[Target, None] = {}
        """The first targets whose pull-outs cover some of the same instances, as an ordered set."""

    def add(self, before: list[Availability], after: list[Availability]) -> None:
        covered = [(old, new) for old, new in zip(before, after, strict=True) if self._target in new.targets]
        self._covered += len(covered)
        if len(self.pulled_out) < PULL_OUTS_SHOWN:
            self.pulled_out |= dict.fromkeys(target for old, _ in covered for target in old.pull_outs)
        self._changed += sum(
            (old.listed and not new.listed) or (new.available and not old.available) for old, new in covered
        )
        if self._target.kind == "instance":
            self.one_worker += _one_worker(self._target, (new for _, new in covered))
        self._listed += sum(each.listed for each in after)
        self._before.add(before)
        self._after.add(after)
        for _, old_shares, new_shares in self._routed:
            for shares, instances in ((old_shares, before), (new_shares, after)):
                for each in instances:
                    if each.available:
                        shares.add(each.instance, is_failover=each.is_failover)
        if self._routed:
            self._lost_kinds.update(self._kind_of(old.instance) for old, _ in covered if old.available)
        self.unchanged += islice(_unchanged(covered, is_out=self._is_out), WARNINGS_MAX + 1 - len(self.unchanged))

    def add_remainder(self, remainder: Remainder) -> None:
        """Count the instances that the change does not concern. ``add_routed_remainder`` has to put them in groups."""
        self._listed += remainder.listed
        self._before.add_registered(remainder.registered, remainder.available)
        self._after.add_registered(remainder.registered, remainder.available)

    async def add_routed_remainder(self, registry: Registry, remainder: Remainder) -> None:
        """Add enough of the remainder for ``emptied_groups``: one instance of each kind.

        The search ends once each kind that the change takes away has been found, because no group is emptied then.
        """
        if not self._lost_kinds:
            return
        found = set[_RoutingKind]()
        async with aclosing(remainder.available_instances(registry)) as instances:
            async for instance in instances:
                if (kind := self._kind_of(instance)) in found:
                    continue
                found.add(kind)
                for _, old_shares, new_shares in self._routed:
                    old_shares.add(instance)
                    new_shares.add(instance)
                if self._lost_kinds <= found:
                    return

    def _kind_of(self, instance: Instance) -> _RoutingKind:
        return tuple([split.pools_of(instance) for split in self._splits]), own_weight(instance) > 0

    def result(self) -> CoveredService:
        return CoveredService(
            self._service_id,
            instances=self._covered,
            registered=self._after.instances,
            in_traffic=self._listed,
            changed=self._changed,
            available_before=self._before.available,
            available=self._after.available,
        )

    def emptied_groups(self) -> Iterator[TrafficWarning]:
        """A warning for each group that loses its last available instance while a route rule sends requests to it."""
        for rule, before, after in self._routed:
            names = {group.key.name for group in rule.groups if group.weight}
            names &= {key.name for key, share in before.shares().items() if share}
            names -= {key.name for key, share in after.shares().items() if share}
            for name in sorted(names):
                subject = f"Group {shown(name)} of rule {shown(rule.name)} of {shown(self._service_id)}"
                text = f"{subject} loses its last available instance, so other instances get its share."
                yield TrafficWarning("empty-group", text)


class _CoveredServices:
    """Keeps as many services as a response can show, and counts the others."""

    def __init__(self) -> None:
        self.losing_all: list[CoveredService] = []
        self._others: list[CoveredService] = []
        self._named: list[CoveredService] = []
        self.count = self._unnamed_changes = 0

    def add(self, service: CoveredService) -> None:
        self.count += 1
        if len(kept := self.losing_all if service.loses_all else self._others) < SERVICES_MAX:
            kept.append(service)
        if len(self._named) < SUMMARY_SERVICES_MAX:
            self._named.append(service)
        else:
            self._unnamed_changes += service.changed

    def first(self) -> list[CoveredService]:
        return [*self.losing_all, *self._others][:SERVICES_MAX]

    def summary(self) -> str:
        """A phrase such as "3 of 5 instances of orders"."""
        parts = [f"{each.changed} of {each.registered} instances of {each.service_id}" for each in self._named]
        if unnamed := self.count - len(self._named):
            parts.append(f"and {counted(self._unnamed_changes, 'instance')} of {counted(unnamed, 'other service')}")
        return ", ".join(parts) or "no registered instance"


class Transition(NamedTuple):
    """What a pull-out or a bring-back does to its target."""

    target: Target
    was_out: bool
    is_out: bool
    before: Mapping[Target, bool]
    after: Mapping[Target, bool]
    """Whether each part of the target is out. That is the target itself, or the zones of a whole group."""


async def measure(
    registry: Registry, filters: DiscoveryFilters | None, change: Transition, scope: ServiceScope | None
) -> Effect:
    """Compare what clients get with a target in its old and its new state, and all else as it is now."""
    target, was_out, is_out = change.target, change.was_out, change.is_out
    assumptions = [{part.canonical: out for part, out in parts.items()} for parts in (change.before, change.after)]
    key = target.canonical
    services = _CoveredServices()
    urgent: list[TrafficWarning] = []
    others: list[TrafficWarning] = []
    pulled_out = {key: None}
    slicer = Slicer(HEAVY_BATCH_SIZE)
    coverage = Coverage(registry, key)
    for service_id in await coverage.services():
        tally = _ServiceTally(registry, service_id, key, is_out=is_out)
        # A discovery filter may hide any instance because of another, so it needs the whole service.
        records = coverage.records(service_id) if filters is None else None
        remainder = None if records is None else remainder_of(registry, service_id, records)
        if remainder is None:
            records = None
        else:
            tally.add_remainder(remainder)
        batches = availability_batches(registry, filters, service_id, *assumptions, only=records)
        async for before, after in batches:
            tally.add(before, after)
        service = tally.result()
        await slicer.spend(1 + service.registered)
        if not service.instances:
            continue
        services.add(service)
        if len(pulled_out) < PULL_OUTS_SHOWN:
            pulled_out |= tally.pulled_out
        if is_out and not service.available:
            urgent.append(none_available(registry, service.service_id, key))
        elif is_out and not was_out:
            if remainder is not None:
                await tally.add_routed_remainder(registry, remainder)
            others += tally.emptied_groups()
        if is_out:
            others += tally.one_worker
        if not (is_out and was_out):
            others += tally.unchanged
        del urgent[WARNINGS_MAX + 1 :], others[WARNINGS_MAX + 1 :]
    if not services.count and not was_out:
        urgent.append(TrafficWarning("no-match", await explain_unmatched(registry, target, scope, pulling_out=is_out)))
    elif was_out and is_out:
        urgent.append(TrafficWarning("already-out", f"The {describe(target)} was already pulled out."))
    elif not was_out and not is_out:
        urgent.append(TrafficWarning("not-out", f"The {describe(target)} had no pull-out of its own."))
    existing = list(islice(_existing(registry, key, pulled_out), PULL_OUTS_SHOWN))
    warnings = bounded(chain(urgent, others))
    return Effect(services.summary(), services.first(), warnings, bool(services.losing_all), existing or UNSET)


def _existing(registry: Registry, requested: Target, targets: Iterable[Target]) -> Iterator[ExistingPullOut]:
    # Several targets may be aliases of one stored row, because an instance need not name its region.
    rows = {row.target: row for target in targets for row in registry.traffic.operations_on(target)}
    aliases = registry.traffic.aliases(requested)
    for row in rows.values():
        other = UNSET if row.target.canonical in aliases else target_fields(row.target)
        for each in row.operations:
            by, actor = each.by, ActorInfo.of(each.by.actor)
            yield ExistingPullOut(describe(row.target), by.operator_id, by.reason, by.at_ms, actor, other)


def none_available(registry: Registry, service_id: str, pulled_out: Target | None = None) -> TrafficWarning:
    """The warning for a service that is left without an available instance.

    ``pulled_out`` is the target whose pull-out causes this, if there is one.
    """
    text = f"This leaves {service_id} without an available instance"
    if pulled_out is not None and (successor := _next_primary(registry, canonical(service_id), pulled_out)):
        return TrafficWarning("none-available", f"{text} until {shown(successor)} has started as its primary.")
    return TrafficWarning("none-available", f"{text}{_failover_clause(registry, canonical(service_id))}.")


def _next_primary(registry: Registry, service_id: str, pulled_out: Target) -> str | None:
    """The id of the standby instance that takes over from the primary when a canonical target is pulled out."""
    primaries, catalog = registry.part(Primaries), registry.part(Catalog)
    election = primaries.elections.get(service_id)
    if election is None or election.kind != "lock":
        return None
    # Include the current primary: if the pull-out is already applied, the successor may hold the lock by now.
    candidates = primaries.candidates(service_id, registry)
    for key in islice(chain([election.primary], candidates), HEAVY_BATCH_SIZE):
        record = None if key is None else catalog.find_own(key)
        if record is None or catalog.is_pulled_out(record):
            continue
        if pulled_out not in registry.traffic.targets(record.instance, record.key):
            return record.instance.instance_id
    return None


def _failover_clause(registry: Registry, service_id: str) -> str:
    """What the loss of a service's last instance means for failover, as the end of a sentence."""
    failover = registry.failover
    if region := registry.reserved.region_of(service_id):
        local = plain_id(service_id)
        is_used = region in failover.regions_of(local)
        return f". {local} has failed over to {region}, and loses those instances too" if is_used else ""
    if failover.policy_of(service_id) is None:
        return ""
    offering = failover.offering_regions(service_id)
    if not offering:
        return ", and no region of its failover policy has one"
    current = [each for each in offering if not registry.imports.by_name[each].stale]
    destination = current[0] if current else f"{offering[0]}, whose link is stale"
    return f" in this region, so it fails over to {destination}"


def bounded(warnings: Iterable[TrafficWarning]) -> list[TrafficWarning]:
    """The first ``WARNINGS_MAX`` warnings, followed by a ``more`` warning if any were left out."""
    first = list(islice(warnings, WARNINGS_MAX + 1))
    if len(first) > WARNINGS_MAX:
        first[-1] = TrafficWarning("more", "Further warnings are omitted.")
    return first


def _one_worker(target: Target, covered: Iterable[Availability]) -> Iterator[TrafficWarning]:
    """Warn if a canonical target is the id of one worker process, which does not survive a restart."""
    for each in covered:
        if each.record is None or each.record.instance_id != target.name:
            continue
        if configured := configured_id(each.instance, each.record.imported_from):
            text = f"Instance {shown(each.instance.instance_id)} is one worker, and gets another id when it restarts."
            yield TrafficWarning("one-worker", f"{text} Pull out {shown(configured)} to cover all workers.")


def _unchanged(covered: Iterable[tuple[Availability, Availability]], *, is_out: bool) -> Iterator[TrafficWarning]:
    """A warning for each covered instance that was out anyway, or that stays out."""
    for old, new in covered:
        if (is_out and old.listed) or (not is_out and new.available):
            continue
        name = f"Instance {shown(new.instance.instance_id)} of {shown(new.instance.service_id)}"
        if is_out:
            yield TrafficWarning("already-out", f"{name} was already out: {'; '.join(old.obstacles())}.")
        else:
            yield TrafficWarning("still-out", f"{name} is still out: {'; '.join(new.obstacles())}.")
