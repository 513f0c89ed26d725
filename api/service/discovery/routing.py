"""The routing table: which instances of a service get traffic, and how much.

All protocols, reports and explanations read this table, so that they agree.

The state machine has already decided whatever has to change at the same revision on all nodes: pull-outs (drains), the
verdicts of checks and Consul nodes, protection (Eureka's self-preservation), and the regions of a failover. The table
combines those with an instance's own status into one ``State``, and applies the route rule to the instances that get
traffic. The Python client applies the rule with the same code, ``artemis.traffic.weights``. Without a rule, the table
still decides whether the instances of weight 0 get traffic: only if no other instance serves.

Rows are computed on demand, because views cache what they have encoded and rarely need the table at all.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from functools import partial
from itertools import filterfalse
from sys import getsizeof
from typing import NamedTuple

import msgspec

from artemis.api.common.endpoints import Scheme, address_of, endpoint_of
from artemis.api.common.foreign.consul import decode
from artemis.api.common.foreign.metadata import metadata_of, tags_of
from artemis.api.common.instance_states import State
from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES, BoundedCache
from artemis.api.service.discovery.filters import DiscoveryFilters
from artemis.api.service.discovery.omissions import Requirement
from artemis.api.service.slicing import MEDIUM_BATCH_SIZE, slices
from artemis.catalog.roles import is_primary_tag
from artemis.catalog.services import ServiceView
from artemis.model import Instance, Record, canonical, is_serving
from artemis.traffic.weights import (
    CANARY,
    NO_RULE,
    WEIGHT_MAX,
    Pools,
    Rule,
    TrafficSplit,
    applied_rule,
    integer_weights,
    own_weight,
)

# Requests cannot name the next two, because the names in requests are converted to lower case.
ANY_SHARE = "ANY SHARE"
"""In place of a rule name: every serving instance gets traffic, even at the weight 0. See ``rule_for``."""
OWN_WEIGHTS = "OWN WEIGHTS"
"""In place of a rule name: no rule applies but, unlike with ``NO_RULE``, instances of weight 0 are excluded."""
SHARES_BYTES_MAX = 16 * 1024 * 1024
"""Caches the shares of about 200,000 instances."""


class Share(NamedTuple):
    """The part of a service's traffic that one instance gets."""

    weight: int
    """An integer up to ``WEIGHT_MAX``, proportional to ``fraction``. It is 0 only if ``fraction`` is 0."""
    fraction: float
    """Its part of the service's requests."""
    pools: Pools = ()
    """The weighted groups of the rule that contain the instance. Instances with the same pools and own weight have the
    same share."""


class Endpoint(msgspec.Struct, frozen=True, gc=False):
    """A row of the routing table: an instance with a usable host."""

    record: Record
    instance: Instance
    host: str
    """An IP address in its shortest spelling, IPv6 without brackets, or a host name."""
    is_name: bool
    port: int
    """0 if the instance has none."""
    scheme: Scheme
    state: State
    share: Share | None
    """None if the instance's own weight applies, or if it is not serving."""

    @property
    def gets_traffic(self) -> bool:
        """Whether clients should send requests to this instance."""
        return self.state.is_serving and (self.share is None or self.share.weight > 0)

    @property
    def weight(self) -> int:
        """The effective weight: that of the route rule, or else the instance's own."""
        return own_weight(self.instance) if self.share is None else self.share.weight

    @property
    def region(self) -> str:
        """The region that the instance is imported from, or else the one that it has registered with."""
        return self.record.imported_from or self.instance.region_id or ""

    @property
    def address(self) -> str:
        """``host:port``, with IPv6 in brackets."""
        return address_of(self.host, self.port)

    @property
    def metadata(self) -> dict[str, str]:
        return metadata_of(self.instance)

    @property
    def tags(self) -> list[str]:
        return tags_of(self.instance)


class RoutingTable:
    """The routing of one service at one revision. It is valid as long as its view is.

    ``RoutingTable(view)`` applies no route rule, which suffices for states. ``Router.table`` applies one.
    """

    __slots__ = ("has_rule", "service", "shares")

    def __init__(
        self, service: ServiceView, shares: Mapping[int, Share] | None = None, *, has_rule: bool = False
    ) -> None:
        self.service = service
        self.has_rule = has_rule
        self.shares = shares or {}
        """The share of each serving instance that the view can represent, by lease id.

        Without a route rule, it has only the instances of weight 0. The others keep their own weights.
        """

    def state(self, record: Record, instance: Instance) -> State:
        """The state of a record of this service. ``instance`` is ``record.instance``, which callers have decoded."""
        service, health = self.service, record.health
        if service.is_pulled_out(record):
            return State.PULLED_OUT
        if health is not None and health.failing:
            return State.STARTING if health.verdict == "starting" else State.FAILING
        if not is_serving(instance):
            return State.DOWN
        if record.lease_id in service.held:
            return State.HELD
        return State.WARNING if warns(record) else State.UP

    def share(self, record: Record) -> Share | None:
        """The instance's share. None if its own weight applies, or if it is not serving."""
        return self.shares.get(record.lease_id)

    def excludes(self, record: Record) -> bool:
        """Whether a serving instance has a share of 0. Formats without weights omit such instances."""
        share = self.shares.get(record.lease_id)
        return share is not None and not share.weight

    def without_excluded(self, records: Iterable[Record]) -> Iterable[Record]:
        """Omit the serving instances that get no traffic, for clients that ignore weights."""
        return filterfalse(self.excludes, records) if self.shares else records

    def endpoint(self, record: Record) -> Endpoint | None:
        """The row of a record of this service. None if the instance has no usable host."""
        instance = record.instance
        address = endpoint_of(instance)
        if address is None:
            return None
        return Endpoint(record, instance, *address, self.state(record, instance), self.share(record))


EMPTY_TABLE = RoutingTable(ServiceView("", 0).frozen())
"""For records outside their service, such as removed ones. Nothing in it is hidden or held."""


class Router:
    """Makes the routing tables of one process, and caches the shares, which depend on all instances of a service."""

    def __init__(self, filters: DiscoveryFilters | None = None) -> None:
        self._filters = filters
        self._shares: BoundedCache[tuple[Hashable, ...], tuple[Hashable, Mapping[int, Share]]] = BoundedCache(
            SHARES_BYTES_MAX, lambda key, entry: sum(map(getsizeof, (*key, entry[1]))) + ENTRY_OVERHEAD_BYTES
        )

    async def table(
        self, service: ServiceView, rule_name: str = CANARY, requirement: Requirement = Requirement.NOTHING
    ) -> RoutingTable:
        """The table of a service for a caller that asks for the rule with this canonical name.

        The shares hold among the instances that meet ``requirement``. This yields to the event loop only if a rule
        applies or an instance has the weight 0, and then freezes the view.
        """
        if (rule := rule_of(service, rule_name)) is not None:
            return await self.table_under(service, rule, requirement)
        if not service.weightless_count or rule_name == NO_RULE:
            return RoutingTable(service)
        service = service.frozen()
        any_share = rule_name == ANY_SHARE
        compute = partial(_shares_of_weightless, RoutingTable(service), any_share=any_share)
        return RoutingTable(service, await self._cached(service, (any_share,), None, compute))

    async def table_under(
        self, service: ServiceView, rule: Rule, requirement: Requirement, standby_for: str | None = None
    ) -> RoutingTable:
        """The table of a service under a rule. It freezes the view.

        ``standby_for``: the id of the local service that owns ``rule``, if ``service`` is imported from another region.
        The shares are then computed as if that local service had failed over to this import alone.
        """
        service = service.frozen()
        compute = partial(_shares_of, rule, RoutingTable(service), requirement=requirement, standby_for=standby_for)
        # The revision misses changes of a rule that belongs to ``standby_for``.
        shares = await self._cached(service, (rule.name, requirement, standby_for), standby_for and rule, compute)
        return RoutingTable(service, shares, has_rule=True)

    async def _cached(
        self,
        service: ServiceView,
        variant: tuple[Hashable, ...],
        other_input: Hashable,
        compute: Callable[[Sequence[Record]], Awaitable[Mapping[int, Share]]],
    ) -> Mapping[int, Share]:
        """The shares of the listed records of a frozen view. They are computed again if ``other_input`` changes too."""
        key = service.service_id, *variant
        # Holding an instance changes no share, so it is harmless that the revision misses it.
        version = service.revision, self._filters and self._filters.generation, other_input
        entry = self._shares.get(key)
        if entry is None or entry[0] != version:
            records = service.records
            if self._filters is not None:
                records = await self._filters.apply(service.service_id, records)
            entry = version, await compute(records)
            self._shares.put(key, entry)
        return entry[1]


def rule_for(tags: Iterable[str], rule_name: str) -> str:
    """The rule for a query that selects instances by ``tags``.

    A query for the primary ignores shares and weights, because no other instance can take its requests.
    """
    return ANY_SHARE if any(map(is_primary_tag, tags)) else rule_name


def rule_of(service: ServiceView, name: str = CANARY) -> Rule | None:
    """The active route rule that applies to a caller who asks for the one with this canonical name."""
    if service.routes is None or name in (NO_RULE, ANY_SHARE, OWN_WEIGHTS):
        return None
    rules = {canonical(rule.name): rule for rule in service.routes.rules}
    applied = applied_rule(name, rules)
    return None if applied is None else rules[applied].weighted


async def _shares_of_weightless(table: RoutingTable, records: Sequence[Record], *, any_share: bool) -> dict[int, Share]:
    """The shares of the serving instances of weight 0, in a service without a rule."""
    split = TrafficSplit(None)
    lease_ids: list[int] = []
    async for some in slices(records, MEDIUM_BATCH_SIZE):
        for record in some:
            instance = record.instance
            if table.state(record, instance).is_serving:
                weight = own_weight(instance)
                if not weight:
                    lease_ids.append(record.lease_id)
                if not weight or not any_share:  # with ``any_share``, the others do not compete with them
                    split.add_to((), weight, 1)
    if not lease_ids:
        return {}
    fraction = split.share((), 0)
    return dict.fromkeys(lease_ids, Share(1 if fraction else 0, fraction))


async def _shares_of(
    rule: Rule, table: RoutingTable, records: Sequence[Record], requirement: Requirement, standby_for: str | None
) -> dict[int, Share]:
    split = TrafficSplit(rule)
    # Instances with the same pools and own weight have the same share, and a service has few such classes.
    classes: dict[tuple[Pools, int], list[int]] = {}
    async for some in slices(records, MEDIUM_BATCH_SIZE):
        for record in some:
            instance = record.instance
            if table.state(record, instance).is_serving:
                weight = own_weight(instance)
                if standby_for is not None:
                    instance = instance.replace(service_id=standby_for)
                pools = split.add(instance, weight, is_failover=standby_for is not None or record.source == "failover")
                if requirement.is_met_by(record, instance):
                    classes.setdefault((pools, weight), []).append(record.lease_id)

    # Split again without the instances that fail ``requirement``, so that their traffic stays in their group. Leave out
    # instances whose share was 0: they must not get requests just because all others are omitted.
    shown = TrafficSplit(rule)
    with_share: list[tuple[Pools, int]] = []
    async for keys in slices(list(classes)):
        for pools, weight in keys:
            if split.share(pools, weight):
                shown.add_to(pools, weight, len(classes[pools, weight]))
                with_share.append((pools, weight))
    fractions = {key: shown.share(*key) async for keys in slices(with_share) for key in keys}

    weights = integer_weights([0.0, *fractions.values()], WEIGHT_MAX)
    shares: dict[int, Share] = {}
    for (pools, weight), lease_ids in classes.items():
        fraction = fractions.get((pools, weight), 0.0)
        shares |= dict.fromkeys(lease_ids, Share(weights[fraction], fraction, pools))
    return shares


def warns(record: Record) -> bool:
    """Whether a check of an instance warns: one that members run, or one that was written to Consul's catalog."""
    if record.health is not None and record.health.verdict == "warning":
        return True
    if record.foreign is None or b"warning" not in record.foreign.data:  # saves decoding nearly all registrations
        return False
    registration = decode(record.foreign)
    return registration is not None and any(check.status == "warning" for check in registration.checks)
