"""Checks that a pull-out (drain) leaves each service a minimum of available instances. Part of log format 10.

A service *loses* an instance if the pull-out's target covers an instance that gets traffic. It *keeps* the available
instances that the target does not cover. A held instance (timed out, but kept listed by self-preservation) can be lost,
because clients still call it, but does not count as kept, because it may be dead. While a service with a lock-based
election has no primary, any covered instance that is not yet pulled out counts as lost: it may be the next primary,
still starting.

Since format 13, the kept instances count once per address, and only with a weight above 0. An instance whose share of
the requests is 0 is neither kept nor lost. The shares are those of ``artemis.traffic.weights`` before the pull-out,
because afterwards a canary with the weight 0 would get the requests of the instances that have left.

The check reads the stored pull-outs and Consul node verdicts, not just the records' hidden flags. After a large change
those flags lag by several log entries (``sweep``), so a second pull-out could rely on instances that are about to be
hidden.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Protocol

from artemis.catalog.copies import is_held_copy
from artemis.catalog.machines import counted_address
from artemis.catalog.part import Catalog, machine_bucket
from artemis.catalog.services import ServiceView
from artemis.model import Instance, InstanceKey, Record, canonical, is_serving
from artemis.outcomes import Refused, Shortfall
from artemis.part import State
from artemis.traffic.model import Target
from artemis.traffic.routing import Routing
from artemis.traffic.sweep import Sweep, weight
from artemis.traffic.weights import Pools, Rule, TrafficSplit, own_weight

WORK_MAX = 100_000
"""Limit on the total decoding cost (``weight``) of the instances that one check examines."""
SERVICES_NAMED_MAX = 100


class PullOuts(Protocol):
    """The part of ``Traffic`` that ``MinimumCheck`` uses."""

    routing: Routing

    def covers(self, target: Target, instance: Instance, key: InstanceKey) -> bool: ...

    def hides(self, instance: Instance, key: InstanceKey) -> bool: ...


class _InstanceCount:
    """The serving instances that one service keeps and loses, before format 13."""

    def __init__(self) -> None:
        self.assured = 0
        """A lower bound of what the service keeps, whatever its further instances are."""
        self._loses_one = False

    def keep(self, instance: Instance) -> None:
        self.assured += 1

    def lose(self, instance: Instance) -> None:
        self._loses_one = True

    def result(self) -> tuple[int, bool]:
        """How many the service keeps, and whether it loses one."""
        return self.assured, self._loses_one


class _AddressCount(_InstanceCount):
    """The addresses that one service keeps. All its serving instances must be added, because shares depend on them."""

    def __init__(self, rule: Rule | None) -> None:
        super().__init__()
        self.split = TrafficSplit(rule)
        self._has_rule = rule is not None
        self._weighted = set[object]()
        self._fallback: dict[Pools, set[object]] = {}
        """The addresses in groups without a weight. They have a share only if no group with a weight serves."""
        self._lost = set[tuple[Pools, int]]()

    def keep(self, instance: Instance) -> None:
        weight = own_weight(instance)
        pools = self.split.add(instance, weight)
        if not weight:
            return
        if not self._has_rule or any(self.split.weights[pool] for pool in pools):
            self._weighted.add(counted_address(instance))
            self.assured = len(self._weighted)
        else:
            self._fallback.setdefault(pools, set()).add(counted_address(instance))

    def lose(self, instance: Instance) -> None:
        weight = own_weight(instance)
        self._lost.add((self.split.add(instance, weight), weight))

    def result(self) -> tuple[int, bool]:
        in_use = [addresses for pools, addresses in self._fallback.items() if self.split.share(pools, 1)]
        return len(self._weighted.union(*in_use)), any(self.split.share(*each) for each in self._lost)


class MinimumCheck:
    """Finds the services that the pull-out of a target would take below ``minimum``. Changes no state."""

    def __init__(self, pull_outs: PullOuts, state: State, target: Target, minimum: int, *, by_address: bool) -> None:
        self._by_address = by_address
        self._pull_outs = pull_outs
        self._catalog = state.part(Catalog)
        self._sweep = state.part(Sweep)
        self._target = target.canonical
        self._minimum = minimum
        self._remaining: dict[str, int] = {}
        self._short_services = 0
        self._work = 0

    def steps(self) -> Iterator[int]:
        """Count each service's remaining instances, and yield the work of each step.

        If the state changes between steps, the result is only an estimate.
        """
        for service_id in self._service_ids():
            for work in self._count_service(service_id):
                self._work += work
                if self._work > WORK_MAX:
                    return
                yield work

    def refusal(self, revision: int) -> Shortfall | Refused | None:
        """The result of ``steps``. None if every service keeps the minimum."""
        if self._work > WORK_MAX:
            return Refused(revision, "too-large")
        if not self._short_services:
            return None
        return Shortfall(revision, self._remaining, self._short_services)

    def _service_ids(self) -> list[str]:
        """The services that the target may cover, in the same order on all nodes."""
        target = self._target
        if target.is_whole_zone:
            return self._catalog.index.ids()
        if target.kind == "server":
            registered = {record.service_id for record in self._catalog.in_bucket(machine_bucket(target.name))}
            return sorted(registered.union(self._pull_outs.routing.services_at({target.name})))
        return [target.service_id]

    def _count_service(self, service_id: str) -> Iterator[int]:
        view = self._catalog.copies.service(service_id)
        if view is None:
            return
        election = self._catalog.roles.elections.get(service_id)
        is_between_primaries = election is not None and election.kind == "lock" and election.primary is None
        count = _InstanceCount()
        if self._by_address:
            rule = None if view.routes is None else view.routes.canary
            count = _AddressCount(rule)
            yield 0 if rule is None else len(rule.groups)
        loses_candidate = False
        held: list[Record] = []
        for member in self._counted_members(service_id, view):
            if isinstance(member, Record):
                record, instance = member, member.instance
            else:
                record, instance = None, member
            yield weight(record)
            if self._covers(member, instance):
                if is_between_primaries and not self._pull_outs.hides(instance, member.key):
                    loses_candidate = True
                if self._gets_traffic(view, record, instance):
                    count.lose(instance)
            elif record is not None and record.lease_id in view.hidden:
                continue  # after a large undrain, a record stays hidden until the sweep reaches it
            elif record is not None and self._is_held(record):
                held.append(record)
            elif self._gets_traffic(view, record, instance):
                count.keep(instance)
                if count.assured >= self._minimum:
                    return  # so the cost does not grow with the size of a healthy service
        if isinstance(count, _AddressCount):
            # Held instances and the copies of a failover are not kept, but they take their part of the requests.
            for record in [*held, *(each for each in view if each.source == "failover")]:
                yield weight(record)
                if self._gets_traffic(view, record, instance := record.instance):
                    count.split.add(instance, own_weight(instance), is_failover=record.source == "failover")
        kept, loses_one = count.result()
        if kept < self._minimum and (loses_candidate if is_between_primaries else loses_one):
            self._short_services += 1
            if len(self._remaining) < SERVICES_NAMED_MAX:
                self._remaining[view.service_id] = kept

    def _counted_members(self, service_id: str, view: ServiceView) -> Sequence[Record] | Sequence[Instance]:
        records: Sequence[Record] = view.all_records
        if service_id in self._catalog.copies.failover_counts:
            records = [record for record in records if record.source != "failover"]
        if records:
            return records
        # Most clients ignore logical (operator-defined) instances, so they count only if the service has no others.
        logical = self._pull_outs.routing.logical.of_service(service_id)
        return [row.instance.replace(status="up") for row in logical]

    def _covers(self, member: Record | Instance, instance: Instance) -> bool:
        target = self._target
        if target.kind in ("zone", "group") and canonical(instance.zone_id) != target.zone_id:
            return False  # fast path: skip the full test for instances in other zones
        return self._pull_outs.covers(target, instance, member.key)

    def _gets_traffic(self, view: ServiceView, record: Record | None, instance: Instance) -> bool:
        """Whether clients will call an instance once pending sweeps finish.

        ``record`` is None for a logical instance.
        """
        if record is not None:
            if record.failing or record.drained:
                return False
            alarms = self._catalog.alarms
            if alarms and record.source == "own" and alarms.verdict_of(instance, record.service_id) == "failing":
                return False
            if not self._sweep:  # no sweep is pending, so the record's flags are current, and much cheaper to test
                return is_serving(instance) and not view.is_pulled_out(record)
        return is_serving(instance) and not self._pull_outs.hides(instance, instance.key)

    def _is_held(self, record: Record) -> bool:
        if record.source != "own":
            return is_held_copy(record, self._catalog.copies.stale_regions)
        if record.lease_id in self._catalog.leases.table.held.until_ms_by_id:
            return True
        return record.health is not None and record.health.verdict == "held"
