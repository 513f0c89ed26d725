"""The services that have lost all their instances without unregistering them, for the diagnostic ``service-lost``.

A batch job that exits without unregistering is such a loss too, and only an operator can tell it from an outage. So
operators can dismiss a loss, and each loss records its service's lifetime, which decides its rank and ``retention``.
Instance tombstones are not enough, because unrelated removals evict them. The bounds here are part of the log format.

Losses age on the lease clock, but not while a failover serves. That clock does not know the age of an *inherited* loss,
which comes from a backup or from a format before 10. So such a loss is stored for up to another retention, but reported
only while it is also recent by the reader's wall clock. A wrong clock can hide it, but not delete it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice, takewhile
from typing import Literal
from zlib import crc32

import msgspec
from msgspec.structs import replace

from artemis import formats
from artemis.access.actor import Actor
from artemis.catalog.alarms import node_name_of
from artemis.catalog.part import Catalog
from artemis.catalog.tombstones import Tombstones
from artemis.checks.part import HealthChecks
from artemis.consul.registrations import consul_id, decode
from artemis.model import Cause, Instance, InstanceKey, Record, canonical
from artemis.outages import retention
from artemis.outages.dismissals import Dismissal, DismissalEventObservation, Dismissals
from artemis.outages.interruptions import Interruptions
from artemis.outages.lifetimes import Lifetime, Lifetimes
from artemis.outages.retention import RETENTION_MS_MIN, Deadlines, retention_ms
from artemis.outcomes import Reported
from artemis.part import Command, Part, Section, SectionReader, State

ROWS_MAX = 10_000
BYTES_MAX = 4 * 1024 * 1024

LossCause = Literal["expired", "check-removed", "checks-expired"]
"""``checks-expired``: the instances are still registered, but expired TTL checks hide all of them."""

_Removal = Cause | Literal["crashed"] | None

_encoder = msgspec.msgpack.Encoder()


class DismissLosses(Command, frozen=True, tag=160):
    """Dismiss the outages of services (canonical ids), and stop reporting their losses and interruptions.

    ``Reported.skipped`` has the positions of the services whose findings and alerts stay as they were. The state does
    not know whether these have an older outage, so it records their dismissal too.
    """

    since_format = formats.LOSSES
    service_ids: tuple[str, ...]

    def work(self) -> int:
        return len(self.service_ids)


class ServiceLoss(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The loss of one service."""

    key: InstanceKey
    """The instance that was lost last."""
    spelling: str
    """The service id as it was registered."""
    because: LossCause
    at_ms: int
    """Wall clock in milliseconds since 1970."""
    lifetime_s: int = 0
    """Time from the first registration of the service to its last sign of life."""
    peak_instances: int = 1
    consul_id: str = ""
    """The last instance's Consul service id. Consul requests identify an instance by this id and one of ``hosts``, not
    by its service name. Both fields are in lower case."""
    hosts: tuple[str, ...] = ()
    dismissed: bool = False

    def rank(self) -> tuple[int, int, int]:
        """Sort key: the longest-lived service first, then the largest, then the earliest loss."""
        return -self.lifetime_s, -self.peak_instances, self.at_ms


class CrashObservation(msgspec.Struct, frozen=True, gc=False):
    """The report of a crash has interrupted a service without removing an instance."""

    key: InstanceKey
    revision: int
    crash: str
    serving: int
    """The instances of other regions that serve the service."""
    address: str | None
    actor: Actor | None


class _LeaseTimes(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The lease times by which losses age (``formats.RETENTION_ON_LEASE_CLOCK``)."""

    inherited_until_ms: int
    """Losses up to this time are inherited."""
    dropped_ms: int
    """Time of the latest loss that was dropped for lack of room, if there is one."""
    lost_ms: dict[str, int]
    """Time of each loss, by service."""


class Losses(Part):
    """The part that holds the losses. It detects them at the end of each entry, when all verdicts are final."""

    name = "losses"
    since_format = DismissLosses.since_format
    commands = (DismissLosses,)

    def __init__(self, state: State) -> None:
        self._catalog = state.part(Catalog)
        self._health = state.part(HealthChecks)
        self._interruptions = state.part(Interruptions)
        self.dismissals = Dismissals(self._catalog)
        self._by_service = OrderedDict[str, ServiceLoss]()
        """The oldest first. Includes dismissed ones."""
        self._lifetimes = state.part(Lifetimes)
        self._deadlines = Deadlines()
        """When the retentions of the losses end. Derived, and unused before log format 14."""
        self._to_review: dict[str, tuple[Record, _Removal]] = {}
        """For each service to review: its last stored or removed record, and the cause if it was removed. Empty between
        log entries."""
        self._dropped_at_ms: int | None = None
        """Wall clock of the latest loss that was dropped for lack of room."""
        self._times: _LeaseTimes | None = None
        """None before log format 10, where losses age on the wall clock."""
        self._size_bytes = 0
        self.checksum = 0

    # Queries

    def current(self, now_ms: int, state: State) -> list[ServiceLoss]:
        """The losses to report, the oldest first. ``now_ms``: the wall clock."""
        found = []
        for loss in self._by_service.values():
            if loss.dismissed or not self._is_recent(self._lost_ms(loss), loss.at_ms, loss.lifetime_s, now_ms, state):
                continue
            # A service is not reported while it has failed over to instances of another region.
            if not self._catalog.copies.failover_count or self._has_only_expired(loss.key.service_id):
                found.append(loss)
        return found

    def has_dropped(self, now_ms: int, state: State) -> bool:
        """Whether a loss was recently dropped for lack of room. ``now_ms``: the wall clock."""
        if self._dropped_at_ms is None:
            return False
        dropped_ms = self._dropped_at_ms if self._times is None else self._times.dropped_ms
        return self._is_recent(dropped_ms, self._dropped_at_ms, 0, now_ms, state)

    def _lost_ms(self, loss: ServiceLoss) -> int:
        """The time of a loss on the clock by which it ages."""
        return loss.at_ms if self._times is None else self._times.lost_ms[loss.key.service_id]

    def _is_recent(self, lost_ms: int, at_ms: int, lifetime_s: int, now_ms: int, state: State) -> bool:
        """Whether to report a loss with the lease time ``lost_ms`` and the wall time ``at_ms``."""
        age_ms_max = retention_ms(lifetime_s, state.log_format)
        is_recent_by_wall_clock = now_ms - at_ms < age_ms_max
        if self._times is None:
            return is_recent_by_wall_clock
        if lost_ms <= self._times.inherited_until_ms and not is_recent_by_wall_clock:
            return False
        return state.clock_ms - lost_ms < age_ms_max

    def is_last_removed(self, key: InstanceKey) -> bool:
        """Whether unregistering an instance that is already gone would dismiss a loss."""
        loss = self._by_service.get(key.service_id)
        return loss is not None and loss.key == key and loss.because != "checks-expired" and not loss.dismissed

    def with_consul_id(self, service_id: str) -> list[ServiceLoss]:
        """The losses whose last instance is gone, and had this id in Consul's API."""
        wanted = canonical(service_id)
        return [
            each for each in self._by_service.values() if each.consul_id == wanted and self.is_last_removed(each.key)
        ]

    def _has_only_expired(self, service_id: str) -> bool:
        expired = self._health.census.expired.get(service_id, 0)
        return len(self._catalog.index.service(service_id) or ()) == expired

    def _derived(self, state: State) -> list[ServiceLoss]:
        """The losses that follow from tombstones and checks, when the log enters the format that stores them.

        Their service ids are spelled in lower case, because tombstones lack the original letter case.
        """
        found = []
        for service_id, tombstone in state.part(Tombstones).losses.items():
            if not self._catalog.index.service(service_id):
                because: LossCause = "expired" if tombstone.because == "expired" else "check-removed"
                found.append(ServiceLoss(tombstone.key, service_id, because, tombstone.at_ms))
        for service_id in filter(self._has_only_expired, self._health.census.expired):
            record = max(self._own_records(service_id), key=_expired_at_ms)
            found.append(ServiceLoss(record.key, service_id, "checks-expired", _expired_at_ms(record)))
        return sorted(found, key=lambda loss: (loss.at_ms, loss.key.service_id))

    def _own_records(self, service_id: str) -> Iterator[Record]:
        return (record for record in self._catalog.index.service(service_id) or () if record.source == "own")

    # Dismissing

    def execute(self, command: DismissLosses, state: State) -> Reported:
        skipped = tuple(
            position for position, each in enumerate(command.service_ids) if not self._stop_reporting(each, state)
        )
        unserved = self._unserved(command.service_ids, state)
        if unserved or len(skipped) < len(command.service_ids):
            state.next_revision()  # so that a read at another member can wait for the dismissal
        if state.observer is not None and state.log_format >= formats.OPERATOR_EVENTS:
            for position, service_id in enumerate(command.service_ids):
                if position not in skipped or (service_id in unserved and service_id not in self.dismissals.by_service):
                    state.observer.note(DismissalEventObservation(service_id, state.address, state.actor))
        for service_id in unserved:
            self.dismissals.dismiss(service_id, state)
        return Reported(state.revision, skipped)

    def on_unregister_missing(self, key: InstanceKey, state: State) -> None:
        # Only unregistering the last instance dismisses the loss. Cleaning up an instance that died earlier does not
        # show that the whole service was shut down on purpose, and a crash shows the opposite.
        if self.is_last_removed(key) and not _is_crash(state):
            self._stop_reporting(key.service_id, state)
            self._dismiss_retired(key.service_id, state)

    def _dismiss_retired(self, service_id: str, state: State) -> None:
        """Dismiss the outage of a lost service whose last instance has been unregistered."""
        if self._unserved((service_id,), state):
            state.next_revision()
            self.dismissals.dismiss(service_id, state)

    def _stop_reporting(self, service_id: str, state: State) -> bool:
        """Dismiss a loss and end an interruption, because both page. Returns whether a report ends."""
        loss = self._by_service.get(service_id)
        is_lost = loss is not None and not loss.dismissed
        if is_lost or self._interruptions.find(service_id):
            if loss is not None:
                self._put(replace(loss, dismissed=True))
            self._interruptions.end(service_id)
            return True
        is_unavailable = self._catalog.index.service(service_id) and self._unserved((service_id,), state)
        return bool(is_unavailable) and service_id not in self.dismissals.by_service

    def _unserved(self, service_ids: tuple[str, ...], state: State) -> list[str]:
        """Those of the services that have an outage to dismiss."""
        if state.log_format < formats.OUTAGES:
            return []
        return [each for each in service_ids if not self._catalog.serving.count(each)]

    # Following the instances

    def on_serving(self, service_id: str) -> None:
        if service_id in self.dismissals.by_service:
            self.dismissals.withdraw(service_id)

    def on_failover(self, service_id: str, state: State) -> None:
        self.dismissals.withdraw(service_id)
        if self._is_suspendable(service_id, state):
            self._restart_retention(service_id, state)

    def on_stored(self, former: Record | None, record: Record, instance: Instance | None, state: State) -> None:
        if state.log_format < self.since_format:
            return
        service_id = record.service_id
        if record.health is not None or service_id in self._by_service:
            self._to_review[service_id] = record, None
        if former is None:
            self.on_serving(service_id)  # a new instance ends a dismissal even before it serves

    def on_remove(self, record: Record, cause: Cause, state: State) -> None:
        if state.log_format >= self.since_format:
            self._to_review[record.service_id] = record, "crashed" if _is_crash(state) else cause
        if state.crash is not None and not self._catalog.is_pulled_out(record):
            self._interrupt_by_crash(record.key, state)

    def on_crash_report(self, key: InstanceKey, state: State) -> None:
        if self._interrupt_by_crash(key, state):
            revision, serving = state.next_revision(), self._catalog.serving.count(key.service_id)
            if state.observer is not None and state.crash is not None:
                state.observer.note(CrashObservation(key, revision, state.crash, serving, state.address, state.actor))

    def _interrupt_by_crash(self, key: InstanceKey, state: State) -> bool:
        """Interrupt a service whose next instance has crashed before it could serve. Returns whether that is new.

        A service that has not served recently is not being restarted, and a crash loop must not undo a dismissal.
        """
        service_id = key.service_id
        if state.log_format < formats.EARLY_CRASHES or self._catalog.serving.own_count(service_id):
            return False
        if self._interruptions.find(service_id) or service_id in self.dismissals.by_service:
            return False
        if not self._lifetimes.has_served_recently(service_id, state):
            return False
        self._interruptions.begin(key, "crashed", state)
        return True

    def advance(self, state: State) -> None:
        if state.enters_format(self.since_format):
            for loss in self._derived(state):
                self._put(loss)
        if state.enters_format(formats.RETENTION_ON_LEASE_CLOCK):
            self._inherit(state)
        if self._to_review:
            for record, cause in self._to_review.values():
                self._review(record, cause, state)
            self._to_review.clear()
            self._lifetimes.make_room()
        if self._by_service:
            self._forget_old(state)
            self._make_room()
        self.dismissals.end_entry(state)
        if self._times is not None and state.clock_ms - self._times.dropped_ms >= RETENTION_MS_MIN:
            self._dropped_at_ms = None

    def needs_clock(self) -> bool:
        # A cluster that has lost its last instance has no lease that keeps the clock running.
        return self._times is not None and (bool(self._by_service) or self._dropped_at_ms is not None)

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        self._inherit(state)

    def _inherit(self, state: State) -> None:
        """Mark all losses as inherited. Those without a lease time get the current one."""
        if self._times is None:
            dropped_ms = 0 if self._dropped_at_ms is None else state.clock_ms
            self._times = _LeaseTimes(state.clock_ms, dropped_ms, dict.fromkeys(self._by_service, state.clock_ms))
            self._schedule(self._by_service.values())
        else:
            self._times.inherited_until_ms = state.clock_ms

    def _review(self, record: Record, cause: _Removal, state: State) -> None:
        """Begin or end the loss of the service of ``record``."""
        service_id = record.service_id
        former = self._by_service.get(service_id)
        expired_count = self._health.census.expired.get(service_id, 0)
        own_count = len(self._catalog.index.service(service_id) or ())
        if self._catalog.copies.failover_count:
            own_count = len(list(islice(self._own_records(service_id), expired_count + 1)))

        if own_count == 0:
            if cause != "crashed":
                self._drop(service_id)
            if cause in ("expired", "check-removed"):
                loss = self._new_loss(record, "expired" if cause == "expired" else "check-removed", state.at_ms)
                # The removal of instances whose checks had expired continues the same loss.
                self._add(replace(loss, dismissed=former is not None and former.dismissed), state.clock_ms)
            elif cause != "crashed" and former is not None and former.because == "checks-expired":
                self._dismiss_retired(service_id, state)
            self._lifetimes.note_absent(service_id, state)
        elif own_count == expired_count:
            if former is None:
                self._add_checks_expired(service_id, cause, state)
        elif former is not None:
            self._drop(service_id)
            # A service in a crash loop keeps its rank. In later formats its lifetime outlasts its instances.
            if former.because != "checks-expired" and state.log_format < formats.SERVICE_AGES:
                since_ms = max(0, state.clock_ms - former.lifetime_s * 1000)
                self._lifetimes.by_service[service_id] = Lifetime(since_ms, state.clock_ms, former.peak_instances)

    def _add_checks_expired(self, service_id: str, cause: _Removal, state: State) -> None:
        """Begin the loss of a service whose remaining instances all have expired TTL checks."""
        records = list(self._own_records(service_id))
        last = max(records, key=_expired_at_ms if self._times is None else self._expired_ms)
        if cause in ("expired", "check-removed"):
            at_ms, lost_ms = state.at_ms, state.clock_ms
        else:
            # The checks may have expired long before the last healthy instance unregistered.
            at_ms, lost_ms = max(map(_expired_at_ms, records)), self._expired_ms(last)
        self._add(self._new_loss(last, "checks-expired", at_ms), lost_ms)

    def _expired_ms(self, record: Record) -> int:
        """The latest lease-clock time at which a TTL check of an instance expired.

        If the instance was registered again or restored from a backup since, that time counts instead.
        """
        checks = self._health.checks_of(record)
        return max((check.since_ms for check in checks if check.status.reason == "expired"), default=0)

    def _new_loss(self, record: Record, because: LossCause, at_ms: int) -> ServiceLoss:
        lifetime = self._lifetimes.note_alive(record, record.granted_ms)
        instance = record.instance
        name = consul_id(instance)
        hosts = [node_name_of(instance), canonical(instance.ip)]
        registration = decode(record.foreign)
        if registration is not None and registration.service is not None:
            name = registration.service.id
            hosts.append(canonical(registration.agent))
        return ServiceLoss(
            key=record.key,
            spelling=instance.service_id,
            because=because,
            at_ms=at_ms,
            lifetime_s=lifetime.duration_s,
            peak_instances=lifetime.peak_instances,
            consul_id=canonical(name),
            hosts=tuple(dict.fromkeys(filter(None, hosts))),
        )

    # The table

    def _forget_old(self, state: State) -> None:
        if state.log_format >= formats.SERVICE_AGES:
            due = self._deadlines.due(state.clock_ms)
        else:
            now_ms = state.at_ms if self._times is None else state.clock_ms
            oldest = islice(self._by_service.values(), retention.EXPIRIES_MAX)
            expired = takewhile(lambda each: now_ms - self._lost_ms(each) >= RETENTION_MS_MIN, oldest)
            due = [each.key.service_id for each in expired]
        for service_id in due:
            if service_id in self._catalog.copies.failover_counts and self._is_suspendable(service_id, state):
                self._restart_retention(service_id, state)
            else:
                self._drop(service_id)

    def _is_suspendable(self, service_id: str, state: State) -> bool:
        """Whether a service has a loss that is reported again after a failover, however long that lasts."""
        loss = self._by_service.get(service_id)
        return loss is not None and not loss.dismissed and state.log_format >= formats.OUTAGES

    def _restart_retention(self, service_id: str, state: State) -> None:
        self._by_service.move_to_end(service_id)
        self._add(self._by_service[service_id], state.clock_ms)

    def _make_room(self) -> None:
        """Drop dismissed losses, then those of the lowest rank. Frees a tenth of the room, because sorting is slow."""
        if len(self._by_service) <= ROWS_MAX and self._size_bytes <= BYTES_MAX:
            return
        ranked = sorted(
            self._by_service.values(),
            key=lambda loss: (loss.dismissed, -loss.lifetime_s, -loss.peak_instances, self._lost_ms(loss)),
        )
        while len(ranked) > ROWS_MAX * 9 // 10 or self._size_bytes > BYTES_MAX * 9 // 10:
            loss = ranked.pop()
            if not loss.dismissed:
                self._dropped_at_ms = max(self._dropped_at_ms or 0, loss.at_ms)
                if self._times is not None:
                    self._times.dropped_ms = max(self._times.dropped_ms, self._lost_ms(loss))
            self._drop(loss.key.service_id)

    def _add(self, loss: ServiceLoss, lost_ms: int) -> None:
        self._put(loss)
        if not loss.dismissed:
            self.dismissals.withdraw(loss.key.service_id)
        if self._times is not None:
            self._times.lost_ms[loss.key.service_id] = lost_ms
            self._schedule([loss])

    def _schedule(self, losses: Iterable[ServiceLoss]) -> None:
        for loss in losses:
            ends_ms = self._lost_ms(loss) + retention_ms(loss.lifetime_s, formats.SERVICE_AGES)
            self._deadlines.put(loss.key.service_id, ends_ms)

    def _put(self, loss: ServiceLoss) -> None:
        self._count(self._by_service.get(loss.key.service_id), -1)
        self._by_service[loss.key.service_id] = loss
        self._count(loss, 1)

    def _drop(self, service_id: str) -> None:
        self._count(self._by_service.pop(service_id, None), -1)
        if self._times is not None:
            self._times.lost_ms.pop(service_id, None)
            self._deadlines.discard(service_id)

    def _count(self, loss: ServiceLoss | None, sign: int) -> None:
        if loss is not None:
            encoded = _encoder.encode(loss)
            self._size_bytes += sign * len(encoded)
            self.checksum += sign * crc32(encoded)

    # Digests and snapshots

    def digest(self, state: State) -> Mapping[str, object]:
        values: dict[str, object] = {"losses": (self.checksum, len(self._lifetimes.by_service), self._dropped_at_ms)}
        if (times := self._times) is not None:
            values["loss-times"] = times.inherited_until_ms, times.dropped_ms, sum(times.lost_ms.values()) % 2**64
        if self.dismissals.by_service:
            values["dismissals"] = self.dismissals.checksum
        return values

    def freeze(self, state: State) -> Section:
        head = self._dropped_at_ms, len(self._by_service), len(self._lifetimes.by_service)
        times = [] if self._times is None else [replace(self._times, lost_ms=self._times.lost_ms.copy())]
        dismissals = list(self.dismissals.by_service.items())
        tail = [len(dismissals), *dismissals] if state.log_format >= formats.OUTAGES else []
        return Section(
            chain([head], list(self._by_service.values()), self._lifetimes.by_service.copy().items(), times, tail)
        )

    def restore(self, reader: SectionReader, state: State) -> None:
        self._dropped_at_ms, loss_count, lifetime_count = reader.row(tuple[int | None, int, int])
        for _ in range(loss_count):
            self._put(reader.row(ServiceLoss))
        self._lifetimes.by_service = dict(reader.row(tuple[str, Lifetime]) for _ in range(lifetime_count))
        if state.log_format >= formats.RETENTION_ON_LEASE_CLOCK:
            self._times = reader.row(_LeaseTimes)
            self._schedule(self._by_service.values())
        if state.log_format >= formats.OUTAGES:
            for _ in range(reader.row(int)):
                self.dismissals.add(*reader.row(tuple[str, Dismissal]))


def _is_crash(state: State) -> bool:
    """Whether the current command reports a crash. Earlier formats treat that like any other unregistration here."""
    return state.crash is not None and state.log_format >= formats.OUTAGES


def _expired_at_ms(record: Record) -> int:
    """The wall clock at which the last TTL check of an instance expired."""
    checks = () if record.health is None else record.health.checks
    return max((check.at_ms for check in checks if check.reason == "expired"), default=0)
