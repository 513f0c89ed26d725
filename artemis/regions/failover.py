"""Failover: a service with too few instances up also lists those of other regions, under its ordinary id.

An instance is *up* if it is listed, its status is ``up`` or empty, and it is not *held* (timed out, but kept listed by
self-preservation), here or in its own region. A region *offers* its instances that are up or held. A region is
*current* if its import was recently confirmed, otherwise *stale*. A policy needs:

1. no region while at least ``min_up`` of the service's own instances are up;
2. else the next current region that offers instances, and so on until ``min_up`` are up in all;
3. if none is up even then, also the first stale region that offers instances.

An instance without a weight, its own or that of its group in the canary rule of either region, does not count as up
there: it gets requests only as a last resort.

A region is in use from when it is needed until it has not been needed for ``FAILBACK_AFTER_MS``. It leaves at once if
it is stale and not needed, or no longer in the policy. Each instance that a region in use offers has a *failover
record* in the service: the imported instance with the plain service id.

A failover record follows a change of its import within the same command. All other work is queued, and may take several
log entries: first deciding which regions each service uses, then adding or removing (*mirroring*) the failover records
of those regions.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from itertools import chain
from zlib import crc32

import msgspec
from msgspec.structs import replace

from artemis import formats
from artemis.catalog.copies import mark_of
from artemis.catalog.part import Catalog
from artemis.catalog.services import is_weightless
from artemis.changes import OWN, ChangeHistory, Compacted
from artemis.checks.part import HealthChecks
from artemis.model import InstanceKey, canonical, is_serving
from artemis.outcomes import Configured, RefusalReason, Refused, Stored
from artemis.part import Ledger, Part, Plan, Section, SectionReader, State
from artemis.regions.commands import ALL_SERVICES, POLICIES_MAX, POLICY_REGIONS_MAX, SetFailover
from artemis.regions.ids import plain_id, suffix_of
from artemis.regions.imports import Imports, LinkLedger
from artemis.traffic.model import Author, FailoverChange
from artemis.traffic.part import Traffic
from artemis.traffic.sweep import weight
from artemis.traffic.weights import TrafficSplit

# These constants are part of the log format.
FAILBACK_AFTER_MS = 30_000
REVIEW_MS = 1_000
"""Polling interval, on the lease clock, for events that the change history lacks: a lease becoming or ceasing to be
held, and the end of a failback delay."""
READS_MAX = 2_500
"""Budget of record reads for the failover decisions of one log entry. The decision that exceeds it still completes."""
DECISION_READS = 10
"""What a decision costs in addition to the records that it reads."""
MIRRORED_MAX = 250
"""Total ``weight`` of the imported records that one log entry mirrors for regions that came into use or left it."""


class Policy(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """When a service fails over, and where to. The fields are those of ``SetFailover``, with a canonical id."""

    service_id: str
    regions: tuple[str, ...]
    min_up: int | None
    by: Author


class RegionInUse(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A region whose instances a service lists. Times are on the lease clock."""

    region: str
    since_ms: int
    unneeded_since_ms: int | None = None


class _SectionHead(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """First row of the snapshot section. A row for each policy follows, then one for each service in failover."""

    policy_count: int
    service_count: int
    review_ms: int
    undecided: list[str]
    watched: list[str]
    unmirrored: list[str]
    epochs: list[int]


class Failover(Part):
    """The part that holds the failover policies, and keeps the failover records in line with them."""

    name = "failover"
    since_format = 6
    commands = (SetFailover,)
    steps = (SetFailover,)

    def __init__(self, state: State) -> None:
        self._catalog = state.part(Catalog)
        self._copies = self._catalog.copies
        self._imports = state.part(Imports)
        self._census = state.part(HealthChecks).census
        self._reserved = state.reserved
        self._log_format = state.log_format
        """Log format of the last applied entry. Stored here because ``needed_regions`` is called without the state."""
        self.policies: dict[str, Policy] = {}
        """By canonical service id or ``ALL_SERVICES``, the oldest first. Read only."""
        self.policies_digest = 0
        self.in_use: dict[str, tuple[RegionInUse, ...]] = {}
        """The regions of each service in failover, in the order of its policy. Read only."""
        self._in_use_digest = 0
        self._undecided = OrderedDict[str, None]()
        """Queue of the services whose regions may have to change."""
        self._watched: set[str] = set()
        """Services that had a held lease or a pending failback at their last decision. They are queued every
        ``REVIEW_MS``."""
        self._review_ms = 0
        self._unmirrored = OrderedDict[str, None]()
        """Queue of the imported services whose region has come into use or left it."""
        self._epochs: list[int] = []
        """The remaining lease ids of the imported service that is being mirrored, in reverse order."""
        # Between log entries, the next two fields equal ``state.revision`` and ``Copies.stale_regions``, so snapshots
        # omit them.
        self._seen_revision = 0
        self._seen_stale: frozenset[str] = frozenset()

    # Queries

    def policy_of(self, service_id: str) -> Policy | None:
        """The policy that applies to a service (canonical id): its own, or that of all services."""
        if not self.policies or self._reserved.region_of(service_id):
            return None
        return self.policies.get(service_id) or self.policies.get(ALL_SERVICES)

    def regions_of(self, service_id: str) -> list[str]:
        """The regions that a service (canonical id) uses now."""
        return [each.region for each in self.in_use.get(service_id, ())]

    def offering_regions(self, service_id: str) -> list[str]:
        """The regions in the policy of a service (canonical id) that offer instances, including stale ones."""
        policy = self.policy_of(service_id)
        return [each for each in policy.regions if self._copies.up[f"{service_id}@{each}"]] if policy else []

    def needed_regions(self, service_id: str, regions: Iterable[str], min_up: int | None) -> list[str]:
        """The regions that a service (canonical id) would need now under such a policy. Changes nothing."""
        return self._needed(service_id, regions, min_up)[0]

    def needs_import(self, region: str) -> bool:
        return any(region in policy.regions for policy in self.policies.values())

    # Policies

    def execute(self, command: SetFailover, state: State) -> Configured | Refused:
        service_id = canonical(command.service_id)
        former = self.policies.get(service_id)
        by = command.by.with_actor(state.actor)
        if command.regions:
            if reason := self._refusal(command, service_id):
                return Refused(state.revision, reason)
            self._set_policy(service_id, Policy(service_id, command.regions, command.min_up, by))
        elif former is not None:
            self._set_policy(service_id, None)
        else:
            return Configured(state.revision)
        subject = FailoverChange(service_id, command.regions, command.min_up)
        state.part(Traffic).log.write(subject, "set" if command.regions else "unset", by)
        if service_id == ALL_SERVICES:
            self._queue_all(command.regions)
        else:
            self._queue(service_id)
        return Configured(state.revision)

    def plan(self, step: SetFailover, plan: Plan, state: State) -> RefusalReason | None:
        ledger = plan.ledger(_PolicyLedger)
        if step.regions and canonical(step.service_id) not in self.policies:
            ledger.added.add(canonical(step.service_id))
        return self._refusal(step, canonical(step.service_id)) if step.regions else None

    def perform(self, step: SetFailover, state: State) -> Stored:
        existed = canonical(step.service_id) in self.policies
        return Stored(self.execute(step, state).revision, existed)

    def _refusal(self, command: SetFailover, service_id: str) -> RefusalReason | None:
        regions, imports = command.regions, self._imports.by_name
        if len(regions) > POLICY_REGIONS_MAX or len(set(regions)) < len(regions):
            return "invalid"
        if command.min_up is not None and command.min_up < 1:
            return "invalid"
        if any(region not in imports or imports[region].removing for region in regions):
            return "unknown-region"
        if self._reserved.region_of(service_id):
            return "reserved"
        return "quota" if service_id not in self.policies and len(self.policies) >= POLICIES_MAX else None

    def _set_policy(self, service_id: str, policy: Policy | None) -> None:
        self.policies_digest += _checksum(service_id, policy) - _checksum(service_id, self.policies.get(service_id))
        if policy is None:
            del self.policies[service_id]
        else:
            self.policies[service_id] = policy

    # Finding the services to reconsider

    def _queue(self, service_id: str) -> None:
        if service_id in self.in_use or self.policy_of(service_id) is not None:
            self._undecided[service_id] = None

    def _queue_all(self, regions: Iterable[str]) -> None:
        """Queue the services in failover, and those that exist in one of ``regions``."""
        imported = chain.from_iterable(map(self._imports.service_ids, regions))
        for service_id in chain(self.in_use, map(plain_id, imported)):
            self._queue(service_id)

    def on_import_changed(self, key: InstanceKey, state: State) -> None:
        if self.policies or self._copies.failover_count:
            self._queue(plain_id(key.service_id))
            self._mirror(key, state)

    def _queue_affected(self, state: State) -> None:
        """Queue the services that the current entry may have affected, other than through their imports."""
        # Read the change history instead of using a hook, which would slow down registrations even without policies.
        changes = state.part(ChangeHistory).since(self._seen_revision, OWN)
        if isinstance(changes, Compacted):
            self._queue_all(self._imports.by_name)
        else:
            for change in changes:
                self._queue(change.service_id)
        if flipped := self._seen_stale ^ self._copies.stale_regions:
            self._queue_all([name for name in self._imports.by_name if name in flipped])
        if self._is_review_due(state.clock_ms):
            self._review_ms = state.clock_ms + REVIEW_MS
            for service_id in sorted(self._watched.union(self._catalog.leases.table.held.services)):
                self._undecided[service_id] = None

    def _is_review_due(self, clock_ms: int) -> bool:
        any_held = self._catalog.leases.table.held.until_ms_by_id
        return clock_ms >= self._review_ms and bool(self._watched or any_held)

    # Processing the queues

    def has_work(self, clock_ms: int) -> bool:
        if self._undecided or self._unmirrored or self._epochs:
            return True
        return bool(self.policies) and self._is_review_due(clock_ms)

    def advance(self, state: State) -> None:
        self._log_format = state.log_format
        if self.policies:
            self._queue_affected(state)
            if state.enters_format(formats.WEIGHTED_FAILOVER):
                # The decisions and the failover records so far follow the former rules.
                self._queue_all(self._imports.by_name)
                for service_id, regions in self.in_use.items():
                    self._unmirrored.update(dict.fromkeys([f"{service_id}@{each.region}" for each in regions]))
        reads = 0
        while self._undecided and reads < READS_MAX:
            reads += DECISION_READS + self._decide(self._undecided.popitem(last=False)[0], state.clock_ms)
        state.work += reads // DECISION_READS
        if self._unmirrored or self._epochs:
            self._mirror_queued(state)
        self._seen_revision, self._seen_stale = state.revision, self._copies.stale_regions

    def _decide(self, service_id: str, clock_ms: int) -> int:
        """Update the regions that a service uses. Returns the number of records read."""
        policy, former = self.policy_of(service_id), {each.region: each for each in self.in_use.get(service_id, ())}
        regions = () if policy is None else policy.regions
        needed, reads = self._needed(service_id, regions, None if policy is None else policy.min_up)
        in_use: dict[str, RegionInUse] = {}
        for region in regions:
            use = former.get(region)
            if region in needed:
                in_use[region] = RegionInUse(region, clock_ms if use is None else use.since_ms)
            elif use is not None and region not in self._copies.stale_regions:
                unneeded_since_ms = clock_ms if use.unneeded_since_ms is None else use.unneeded_since_ms
                if clock_ms < unneeded_since_ms + FAILBACK_AFTER_MS:
                    in_use[region] = replace(use, unneeded_since_ms=unneeded_since_ms)
        self._set_in_use(service_id, tuple(in_use.values()))
        # Queue added regions before removed ones, so that the service is not empty in between.
        for region in (*in_use, *former):
            if (region in in_use) != (region in former):
                self._unmirrored[f"{service_id}@{region}"] = None
                self._unmirrored.move_to_end(f"{service_id}@{region}")
        waiting = any(use.unneeded_since_ms is not None for use in in_use.values())
        if waiting or (policy is not None and self._catalog.leases.table.held.count(service_id)):
            self._watched.add(service_id)
        else:
            self._watched.discard(service_id)
        return reads

    def _needed(self, service_id: str, regions: Iterable[str], min_up: int | None) -> tuple[list[str], int]:
        """The regions that a policy needs, and the number of records that were read to find them."""
        offers = {region: up for region in regions if (up := self._copies.up[f"{service_id}@{region}"])}
        if not offers:
            return [], 0
        enough = min_up or 1
        split, rule_reads = self._split_of(service_id)
        count, reads = self._count_own(service_id, split, enough)
        needed: list[str] = []
        stale = [region for region in offers if region in self._copies.stale_regions]
        for region in offers:
            if region not in stale and (min_up is None or count < min_up):
                needed.append(region)
                imported, import_reads = self._count_imported(service_id, region, split, enough - count)
                count += imported
                reads += import_reads
        return needed if count else needed + stale[:1], reads + rule_reads

    def _split_of(self, service_id: str) -> tuple[TrafficSplit | None, int]:
        """The canary rule of a service, and the cost of reading it. None if the log format ignores weights."""
        if self._log_format < formats.WEIGHTED_FAILOVER:
            return None, 0
        routes = self._catalog.index.routes_of(service_id)
        rule = None if routes is None else routes.canary
        return TrafficSplit(rule), 0 if rule is None else len(rule.groups)

    def _count_imported(self, service_id: str, region: str, split: TrafficSplit | None, enough: int) -> tuple[int, int]:
        """Count the instances of a region that are up, at least until ``enough``. Also returns the records read."""
        import_id = f"{service_id}@{region}"
        service = self._copies.service(import_id)
        if split is None or service is None or not (split.weights or service.weightless_count):
            return self._copies.up[import_id] - self._copies.up_but_held[import_id], 0
        count = reads = 0
        for record in service:
            if count >= enough:
                break
            reads += 1
            if record.lease_id in service.hidden or mark_of(record) == "held" or is_weightless(record):
                continue
            instance = record.instance.replace(service_id=service_id)
            if is_serving(instance) and split.gives_weight(instance, is_failover=True):
                count += 1
        return count, reads

    def _count_own(self, service_id: str, split: TrafficSplit | None, enough: int) -> tuple[int, int]:
        """Count the own instances of a service that are up, until ``enough``. Also returns the records read."""
        service = self._catalog.index.service(service_id)
        if service is None or len(service) == len(service.hidden) + self._copies.failover_counts[service_id]:
            return 0, 0
        held_leases, held_checks = self._catalog.leases.table.held, self._census.held_records
        count = reads = 0
        for record in service:
            reads += 1
            epoch = record.lease_id
            if record.source != "own" or epoch in service.hidden:
                continue
            if epoch in held_leases.until_ms_by_id or epoch in held_checks.until_ms_by_id:
                continue
            instance = record.instance
            if is_serving(instance) and (split is None or (not is_weightless(record) and split.gives_weight(instance))):
                count += 1
                if count >= enough:
                    break
        return count, reads

    def _set_in_use(self, service_id: str, in_use: tuple[RegionInUse, ...]) -> None:
        former = self.in_use.get(service_id, ())
        if in_use == former:
            return
        self._in_use_digest += _checksum(service_id, in_use) - _checksum(service_id, former)
        if in_use:
            self.in_use[service_id] = in_use
        else:
            del self.in_use[service_id]

    def _mirror_queued(self, state: State) -> None:
        """Mirror the records of queued imported services.

        ``on_import_changed`` handles records that arrive meanwhile.
        """
        room = MIRRORED_MAX
        while room > 0 and (self._unmirrored or self._epochs):
            if not self._epochs:
                service = self._copies.service(self._unmirrored.popitem(last=False)[0])
                self._epochs = [record.lease_id for record in service or ()][::-1]
            record = self._copies.by_epoch.get(self._epochs.pop()) if self._epochs else None
            room -= weight(record)
            if record is not None:
                state.work += weight(record)
                self._mirror(record.key, state)

    def _mirror(self, key: InstanceKey, state: State) -> None:
        """Add, update or remove the failover record of the imported instance with this key."""
        service_id, index = plain_id(key.service_id), self._copies.index_of(key.service_id)
        source = index.find(key)
        is_up = source is not None and not index.hides(source) and is_serving(source.instance)
        if source is not None and is_up and suffix_of(key.service_id) in self.regions_of(service_id):
            instance = source.instance
            self._copies.put_failover(source, instance.replace(service_id=plain_id(instance.service_id)), state)
        elif (record := self._catalog.index.find(replace(key, service_id=service_id))) is not None:
            self._copies.remove_failover(record, "failback" if is_up else None, state)

    # Digests and snapshots

    def digest(self, state: State) -> Mapping[str, object]:
        queues = [len(each) for each in (self._undecided, self._watched, self._unmirrored, self._epochs)]
        return {"failover": [self.policies_digest, self._in_use_digest, self._review_ms, queues]}

    def freeze(self, state: State) -> Section:
        queues = list(self._undecided), sorted(self._watched), list(self._unmirrored), self._epochs.copy()
        head = _SectionHead(len(self.policies), len(self.in_use), self._review_ms, *queues)
        return Section([head, *self.policies.values(), *self.in_use.items()])

    def restore(self, reader: SectionReader, state: State) -> None:
        self._log_format = state.log_format
        head = reader.row(_SectionHead)
        self._review_ms, self._watched, self._epochs = head.review_ms, set(head.watched), head.epochs
        self._undecided = OrderedDict.fromkeys(head.undecided)
        self._unmirrored = OrderedDict.fromkeys(head.unmirrored)
        for _ in range(head.policy_count):
            policy = reader.row(Policy)
            self._set_policy(policy.service_id, policy)
        for _ in range(head.service_count):
            self._set_in_use(*reader.row(tuple[str, tuple[RegionInUse, ...]]))
        self._seen_revision, self._seen_stale = state.revision, self._copies.stale_regions

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        """Take the restored state as already seen.

        Nothing has to be queued here: the first entry clears the change history, which makes ``_queue_affected`` queue
        every service that may fail over.
        """
        self._seen_revision, self._seen_stale = state.revision, self._copies.stale_regions


class _PolicyLedger(Ledger):
    """The policies that a transaction adds. Policies depend on imports, so one transaction cannot change both."""

    def __init__(self) -> None:
        self.added = set[str]()

    def refusal(self, plan: Plan, state: State) -> RefusalReason | None:
        if plan.ledger(LinkLedger).count:
            return "invalid"
        return "quota" if len(state.part(Failover).policies) + len(self.added) > POLICIES_MAX else None


def _checksum(service_id: str, value: object) -> int:
    """The share of a service's row in a digest. 0 without a row."""
    return crc32(msgspec.msgpack.encode((service_id, value))) if value else 0
