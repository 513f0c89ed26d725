"""Who gets traffic, as the manual states it. This module imports nothing from Artemis, and knows no protocol."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace

SERVING = ("up", "warning", "held")
LISTED = (*SERVING, "down")
AVAILABLE = ("up", "warning")
FAILBACK_S = 30
NAMED_MACHINE = 4


@dataclass
class Instance:
    """What an owner has said about its instance."""

    kind: str
    """A key of ``owners.OWNERS``."""
    region: str
    service: str
    number: int
    port: int = 80
    group: str = "default"
    zone: str = ""
    weight: int = 1
    tag: str = "blue"
    is_up: bool = True
    check: str | None = None
    is_drained: bool = False
    """Its own protocol has taken it out of traffic."""
    is_silent: bool = False

    @property
    def id(self):
        """The same in both regions."""
        return f"{self.service}-{self.number}"

    @property
    def ip(self):
        """Instances with the same number share a machine."""
        return machine(self.region, self.number)

    @property
    def has_host_name(self):
        return self.number == NAMED_MACHINE

    @property
    def address(self):
        return f"{self.ip}:{self.port}"


def machine(region, number):
    """The address of a machine. That of ``NAMED_MACHINE`` is a host name."""
    return f"host.{region}.example" if number == NAMED_MACHINE else f"10.{('us', 'eu').index(region) + 1}.0.{number}"


@dataclass(frozen=True)
class Row:
    """An instance as one service of one region has it."""

    instance: Instance
    state: str
    is_remote: bool = False
    share: float = 0.0
    """Its part of the requests, among callers that follow the canary rule."""
    group: str | None = None
    """The group in which the canary rule counts it. None without that rule."""
    is_primary: bool = False
    is_last_resort: bool = False
    """It is imported, and the canary rule of its own region gives its group no weight."""

    @property
    def weight(self):
        return 0 if self.is_last_resort else self.instance.weight

    @property
    def id(self):
        return f"{self.instance.id}@{self.instance.region}" if self.is_remote else self.instance.id

    @property
    def address(self):
        return self.instance.address


@dataclass
class Region:
    name: str
    protects: bool
    other: Region = field(default=None, repr=False)
    instances: dict[tuple[str, int], Instance] = field(default_factory=dict)
    pull_outs: set[tuple[str, ...]] = field(default_factory=set)
    nodes: dict[str, str] = field(default_factory=dict)
    """By address: the status of a Consul node's check."""
    in_maintenance: set[str] = field(default_factory=set)
    canaries: dict[str, dict[str, float]] = field(default_factory=dict)
    """By service: the weight of each group."""
    rollbacks: set[tuple[str, ...]] = field(default_factory=set)
    """Those of ``pull_outs`` that a rollback has begun."""
    policies: dict[str, int | None] = field(default_factory=dict)
    """By service: ``min_up``, or None for always."""
    failed_over: set[str] = field(default_factory=set)
    primaries: dict[str, str | None] = field(default_factory=dict)
    """By service with an election: the id of its primary."""
    stale_copy: list[Row] | None = None
    """While the link is cut: what the other region exported last."""

    def has_failing_node(self, instance):
        return self.nodes.get(instance.ip) == "critical" or instance.ip in self.in_maintenance

    def state(self, instance):
        service, node = instance.service, self.nodes.get(instance.ip)
        targets = {
            ("instance", service, instance.id),
            ("machine", instance.ip),
            ("zone", service, instance.zone),
            ("group", service, instance.zone, instance.group),
            ("whole-group", service, instance.group),
        }
        if instance.is_drained or targets & self.pull_outs:
            return "pulled-out"
        if instance.check == "failing" or self.has_failing_node(instance):
            return "failing"
        if instance.check == "starting":
            return "starting"
        if not instance.is_up:
            return "down"
        if instance.is_silent:
            return "held"
        return "warning" if "warning" in (instance.check, node) else "up"

    def own(self, service):
        return [
            Row(each, self.state(each), is_primary=self.primaries.get(service) == each.id)
            for each in self.instances.values()
            if each.service == service
        ]

    def export(self):
        rows = [row for service in {key[0] for key in self.instances} for row in self.own(service)]
        return [
            replace(row, instance=replace(row.instance), is_remote=True, is_last_resort=not self.has_weight(row))
            for row in rows
            if row.state in LISTED
        ]

    def has_weight(self, row):
        """Whether the canary rule, if there is one, gives the group of an own instance a weight."""
        canary = self.canaries.get(row.instance.service)
        return canary is None or bool(canary.get(row.instance.group))

    def imported(self, service):
        rows = []
        for row in self.other.export() if self.stale_copy is None else self.stale_copy:
            if row.instance.service != service:
                continue
            if ("instance", f"{service}@{self.other.name}", row.id) in self.pull_outs:
                rows.append(replace(row, state="pulled-out"))
            else:
                rows.append(replace(row, state="held") if self.stale_copy and row.state in SERVING else row)
        return rows

    def needs_failover(self, service):
        if service not in self.policies or not any(row.state in SERVING for row in self.imported(service)):
            return False
        available = sum(row.state in AVAILABLE and self.has_weight(row) for row in self.own(service))
        min_up = self.policies[service]
        if self.stale_copy is not None:
            return not available
        return min_up is None or available < min_up

    def table(self, name, *, with_canary=True):
        """The rows of ``orders``, or of ``orders@eu``."""
        service, is_import, _ = name.partition("@")
        if is_import:
            return with_shares(self.imported(service), None)
        rows = self.own(service)
        if service in self.failed_over:
            rows += [replace(row, is_primary=False) for row in self.imported(service) if row.state in SERVING]
        return with_shares(rows, self.canaries.get(service) if with_canary else None)


def with_shares(rows, canary):
    """Groups divide the requests by the canary's weights, and the instances of a group by their own."""

    def group_of(row):
        if canary is None:
            return None
        if row.is_remote and row.instance.group not in canary:
            return max(sorted(canary), key=canary.get)
        return row.instance.group

    serving = [row for row in rows if row.state in SERVING]
    has_own_weights = any(row.weight for row in serving)

    def size_of(row):
        return row.weight if has_own_weights else 1

    groups = map(group_of, filter(size_of, serving))
    weights = {group: canary[group] for group in groups if group in (canary or ())}
    if not any(weights.values()):  # some instance is better than none
        weights = dict.fromkeys(weights, 1)
    sizes = Counter()
    for row in serving:
        sizes[group_of(row)] += size_of(row)

    def share_of(row):
        if row.state not in SERVING or not size_of(row):
            return 0.0
        if not weights:
            return size_of(row) / sizes.total()
        group = group_of(row)
        return weights.get(group, 0) / sum(weights.values()) * size_of(row) / sizes[group]

    return [replace(row, share=share_of(row), group=group_of(row)) for row in rows]


def canary_weights(region, service, group, percent):
    """The other running groups divide the rest as before, or else by their sizes.

    None if the node refuses the change, or if it depends on the past of the rule, which ``rollout_model.py`` covers.
    """
    if service not in region.canaries and not region.own(service):
        return None
    weights = region.canaries.get(service, {})
    excluded = {group} | {target[-1] for target in region.rollbacks if target[1] == service}
    running = Counter(row.instance.group for row in region.own(service) if row.instance.group not in excluded)
    weighted = {name: weight for name, weight in weights.items() if weight and name not in excluded}
    listed = {row.instance.group for row in region.table(service)}  # also through a failover
    others = {name: weight for name, weight in weighted.items() if name in listed}
    if not others and len(running) > 1:
        is_all_available = all(row.state in AVAILABLE for row in region.own(service))
        if weights or not is_all_available:
            return None
    others = others or running or weighted
    if not others and percent < 100:
        return None
    rest = {name: (100 - percent) * size / sum(others.values()) for name, size in others.items()}
    return dict.fromkeys(region.canaries.get(service, ()), 0) | rest | {group: percent}
