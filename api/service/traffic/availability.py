"""Which instances of a service are available to clients, before and after an operator's change, and why not.

A target is an instance, machine, zone or group that an operator can pull out (drain). A logical instance is a static
entry without a lease, added by an operator. An instance is held while self-preservation keeps it listed. A failover
record is another region's instance, listed in a local service.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Container, Iterator, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from artemis.api.common.text import shown
from artemis.api.service.checks.text import verdict_text
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.slicing import HEAVY_BATCH_SIZE, SlowlyFreedList, slices
from artemis.api.service.work import hold
from artemis.model import HIDING_VERDICTS, Instance, Record, canonical, is_serving
from artemis.registry import Registry
from artemis.traffic.model import Target

ROW_BYTES = 512
"""Memory for an ``Availability``, in addition to about twice the encoded size of its instance."""

Assumed = Mapping[Target, bool]
"""Canonical targets that count as pulled out (True) or not (False), whatever the applied state says."""


class Availability(Struct, frozen=True, gc=False):
    """Everything that decides whether clients get one instance."""

    instance: Instance
    record: Record | None
    """None for a logical instance."""
    targets: tuple[Target, ...]
    """The canonical targets that cover the instance."""
    pull_outs: tuple[Target, ...]
    """The covering targets that are pulled out."""
    held: bool
    listed: bool
    """Lookups that ignore the status list the instance."""
    available: bool
    filtered: bool = False
    """A discovery filter hides it."""

    @property
    def serving(self) -> bool:
        """Whether clients send requests to the instance, which they also do while it is held."""
        return self.listed and is_serving(self.instance)

    @property
    def is_failover(self) -> bool:
        return self.record is not None and self.record.source == "failover"

    def obstacles(self) -> Iterator[str]:
        """Each reason why the instance is not available, as a clause."""
        for target in dict.fromkeys(replace(each, region_id="") for each in self.pull_outs):
            is_own = target.kind == "instance" and target.name == canonical(self.instance.instance_id)
            yield "it is pulled out itself" if is_own else f"{describe(target)} is pulled out"
        if self.record is not None and self.record.drained:
            yield "its own registration takes it out of traffic (a status override or maintenance mode)"
        if self.record is not None and self.record.node_verdict == "failing":
            yield "its Consul node has a critical check or is in maintenance mode"
        if self.record is not None and self.record.health:
            for check in self.record.health.checks:
                if check.verdict in HIDING_VERDICTS:
                    yield f"its check is {check.verdict}: {verdict_text(check)}"
        if not is_serving(self.instance):
            yield f"its status is {shown(self.instance.status)}"
        if self.held:
            yield "its lease is overdue or its check fails, and only protection keeps it listed"
        if self.filtered:
            yield "a discovery filter hides it"


def describe(target: Target) -> str:
    """Name a target in a sentence, such as ``zone 'a' of 'orders'``."""
    service = shown(target.service_id)
    match target.kind:
        case "server":
            return f"machine {shown(target.name)}"
        case "instance":
            return f"instance {shown(target.name)} of {service}"
        case "zone":
            return f"zone {shown(target.zone_id)} of {'all services' if target.is_whole_zone else service}"
        case "group":
            return f"group {shown(target.name)} of {service} in zone {shown(target.zone_id)}"
        case "whole-group":
            return f"group {shown(target.name)} of {service}"


async def availability_of(
    registry: Registry, filters: DiscoveryFilters | None, service_id: str, assumed: Assumed, *, may_refuse: bool
) -> list[Availability]:
    """The availability of a service's registered, failover and logical instances, with ``assumed`` applied.

    ``may_refuse``: raise ``LimitReached`` if memory is short. Pass False once the request has proposed its write,
    because it is then too late to refuse the request.
    """
    rows = SlowlyFreedList[Availability]()
    async for (batch,) in availability_batches(registry, filters, service_id, assumed, with_failover=True):
        size = sum([ROW_BYTES + (0 if each.record is None else 2 * len(each.record.encoded)) for each in batch])
        hold(size, is_input=may_refuse)
        rows += batch
    return rows


async def availability_batches(
    registry: Registry,
    filters: DiscoveryFilters | None,
    service_id: str,
    *assumptions: Assumed,
    with_failover: bool = False,
    only: Sequence[Record] | None = None,
) -> AsyncIterator[list[list[Availability]]]:
    """Yield the availability of a service's instances in batches. Each batch has one list per assumption.

    Other tasks run between batches. A caller that only counts should not keep the batches: freeing 100,000 rows at once
    takes about 50 ms.

    ``only``: the records to examine, in place of all. Discovery filters would then see only these.
    """
    traffic, view = registry.traffic, registry.whole_service(service_id)
    assumptions = tuple(
        {alias: is_out for target, is_out in assumed.items() for alias in traffic.aliases(target)}
        for assumed in assumptions
    )
    held = frozenset[int]() if view is None else view.held
    records = only
    if records is None:
        records = () if view is None else view.all_records
    if not with_failover:
        # Pull-outs apply to the imported service, not to its failover records.
        records = tuple([record for record in records if record.source != "failover"])
    logical = [row.instance.replace(status="up") for row in traffic.routing.logical.of_service(canonical(service_id))]
    members: list[Record | Instance] = [*records, *logical]
    hidden: list[set[int]] = [set() for _ in assumptions]
    if filters is not None and view is not None:
        # A filter gets the whole service at once, so this takes a pass of its own.
        listed: list[list[Record]] = [[] for _ in assumptions]
        async for batches in _unfiltered(registry, members, held, assumptions):
            for found, batch in zip(listed, batches, strict=True):
                found += [each.record for each in batch if each.record is not None and each.listed]
        hidden = [await _hidden_leases(filters, view.service_id, tuple(found)) for found in listed]
    async for batches in _unfiltered(registry, members, held, assumptions):
        yield [_filtered(batch, leases) if leases else batch for batch, leases in zip(batches, hidden, strict=True)]


async def _unfiltered(
    registry: Registry, members: Sequence[Record | Instance], held: Container[int], assumptions: Sequence[Assumed]
) -> AsyncIterator[list[list[Availability]]]:
    traffic = registry.traffic
    async for chunk in slices(members, HEAVY_BATCH_SIZE):
        results: list[list[Availability]] = [[] for _ in assumptions]
        for each in chunk:
            record, instance = (each, each.instance) if isinstance(each, Record) else (None, each)
            key = each.key
            targets = tuple(traffic.targets(instance, key))
            if registry.reserved.covers(key):
                targets = tuple(target for target in targets if traffic.applies_to(target, key))
            actual = [target for target in targets if target in traffic.operations and traffic.is_out(target)]
            is_held = record is not None and record.lease_id in held
            is_hidden = record is not None and (record.failing or record.drained)
            is_up = is_serving(instance) and not is_held
            for result, assumed in zip(results, assumptions, strict=True):
                out = _assuming(assumed, targets, actual)
                listed = not out and not is_hidden
                result.append(Availability(instance, record, targets, out, is_held, listed, listed and is_up))
        yield results


def _assuming(assumed: Assumed, targets: tuple[Target, ...], actual: list[Target]) -> tuple[Target, ...]:
    """Which of ``targets`` are pulled out under an assumption, given the ``actual`` pull-outs of the applied state."""
    if not actual and not any(assumed.values()):
        return ()
    return tuple([target for target in targets if assumed.get(target, target in actual)])


async def _hidden_leases(filters: DiscoveryFilters, service_id: str, listed: tuple[Record, ...]) -> set[int]:
    kept = {record.lease_id for record in await filters.apply(service_id, listed)}
    return {record.lease_id async for chunk in slices(listed) for record in chunk if record.lease_id not in kept}


def _filtered(instances: list[Availability], hidden: set[int]) -> list[Availability]:
    return [
        replace(each, listed=False, available=False, filtered=True)
        if each.record and each.record.lease_id in hidden
        else each
        for each in instances
    ]


class AvailableCount:
    """Counts the instances of one service.

    Most clients ignore logical instances, so these count as available only if the service has no registered instance.
    """

    def __init__(self) -> None:
        self.instances = self._registered = self._registered_available = self._all_available = 0

    def add(self, instances: Sequence[Availability]) -> None:
        registered = [each.available for each in instances if each.record is not None]
        self.instances += len(instances)
        self._registered += len(registered)
        self._registered_available += sum(registered)
        self._all_available += sum(each.available for each in instances)

    def add_registered(self, count: int, available: int) -> None:
        """Count registered instances that were not examined one by one."""
        self.instances += count
        self._registered += count
        self._registered_available += available
        self._all_available += available

    @property
    def available(self) -> int:
        return self._registered_available if self._registered else self._all_available


async def count_available(instances: Sequence[Availability]) -> int:
    """The number of available instances of one service in this region, as ``AvailableCount`` defines it."""
    count = AvailableCount()
    async for chunk in slices(instances):
        count.add([each for each in chunk if not each.is_failover])
    return count.available
