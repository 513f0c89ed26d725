"""The services whose last serving instance has expired, was removed by a check, or has crashed.

A *loss* (``losses``) needs all instances to be gone without unregistering. It misses a service that still has drained
instances or standbys, and a crashed program that its wrapper has unregistered. An *interruption* covers those. It ends
when an own instance serves, when it is dismissed, or after its ``retention`` on the lease clock. A failover suspends
it, and the retention begins again when the failover ends.

A check hides an instance before it removes it, and usually before the lease of a dead one expires. So the instance that
served last still counts as the last serving one while a check hides it or its status is not ``up``, unless it is
drained. The removal of any other instance that does not serve is no interruption, but ``Losses`` may begin one for its
crash.

Each change is judged when it is made, so the result does not depend on how commands are batched into entries. The
bounds here are part of the log format.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Mapping
from itertools import chain, islice, takewhile
from typing import Literal
from zlib import crc32

import msgspec
from msgspec.structs import replace

from artemis import formats
from artemis.catalog.part import Catalog
from artemis.model import Cause, InstanceKey, Record
from artemis.outages import retention
from artemis.outages.lifetimes import Lifetimes
from artemis.outages.retention import RETENTION_MS_MIN, Deadlines, retention_ms
from artemis.part import Part, Section, SectionReader, State
from artemis.teams.fairness import fair_shares
from artemis.teams.model import NO_TEAM

ROW_BYTES_MIN = 200
"""An interruption counts as the size of its ids, but at least as this, so one bound limits both number and size."""
BYTES_MAX = 10_000 * ROW_BYTES_MIN

InterruptionCause = Literal["expired", "check-removed", "crashed"]

_encoder = msgspec.msgpack.Encoder()


class Moment(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The time of a log entry on both clocks."""

    clock_ms: int
    """The lease clock."""
    at_ms: int
    """Wall clock in milliseconds since 1970."""


class Interruption(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The interruption of one service."""

    key: InstanceKey
    """The instance that served last, or that crashed before it served."""
    because: InterruptionCause
    began: Moment
    lifetime_s: int
    """``Lifetime.duration_s`` of the service. Before log format 14, the time for which the instance was registered."""
    peak_instances: int
    """``Lifetime.peak_instances``. Before log format 14, the number of instances that the service had just before."""

    @property
    def at_ms(self) -> int:
        return self.began.at_ms

    def rank(self) -> tuple[int, int, int]:
        """Sort key for lists, as ``ServiceLoss.rank``."""
        return -self.lifetime_s, -self.peak_instances, self.at_ms

    @property
    def size(self) -> int:
        """Size as it counts towards ``BYTES_MAX``."""
        return max(ROW_BYTES_MIN, len(_encoder.encode(self.key)))


class _SectionHead(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """First row of the snapshot section. The interruptions follow, and then the keys of ``_last_failing``."""

    restored_ms: int | None
    dropped: Moment | None
    interruption_count: int
    failing_count: int


class Interruptions(Part):
    """The part that holds the interruptions. ``Losses`` owns the command that dismisses them."""

    name = "interruptions"
    since_format = formats.INTERRUPTIONS

    def __init__(self, state: State) -> None:
        self._catalog = state.part(Catalog)
        self._by_service = OrderedDict[str, Interruption]()
        """The oldest first."""
        self._lifetimes = state.part(Lifetimes)
        self._deadlines = Deadlines()
        """When their retentions end. Derived, and unused before log format 14."""
        self._last_failing: dict[str, InstanceKey] = {}
        """By service id: the instance that served last, if it is failing or down, and still registered."""
        self._restored_ms: int | None = None
        """Lease time of the latest restore from a backup."""
        self._dropped: Moment | None = None
        """When an interruption was last dropped for lack of room, if that was within the retention."""
        self._size_bytes = 0
        self._checksum = 0

    # Queries

    def current(self, now_ms: int, state: State) -> list[Interruption]:
        """The interruptions to report, the oldest first. ``now_ms``: the wall clock."""
        failed_over = self._catalog.copies.failover_counts
        return [
            each
            for service_id, each in self._by_service.items()
            if service_id not in failed_over and self._is_recent(each.began, each.lifetime_s, now_ms, state)
        ]

    def has_dropped(self, now_ms: int, state: State) -> bool:
        """Whether an interruption was recently dropped for lack of room. ``now_ms``: the wall clock."""
        return self._dropped is not None and self._is_recent(self._dropped, 0, now_ms, state)

    def _is_recent(self, moment: Moment, lifetime_s: int, now_ms: int, state: State) -> bool:
        age_ms_max = retention_ms(lifetime_s, state.log_format)
        # The lease clock stands still in a backup, so only the reader's wall clock knows the age of what that holds.
        is_from_backup = self._restored_ms is not None and moment.clock_ms <= self._restored_ms
        if is_from_backup and now_ms - moment.at_ms >= age_ms_max:
            return False
        return state.clock_ms - moment.clock_ms < age_ms_max

    def service_ids(self) -> set[str]:
        """The services that have a stored interruption."""
        return set(self._by_service)

    def find(self, service_id: str) -> Interruption | None:
        """The stored interruption of a service (canonical id), even if a failover suspends it."""
        return self._by_service.get(service_id)

    # Beginning and ending

    def begin(self, key: InstanceKey, because: InterruptionCause, state: State) -> None:
        """Interrupt the service of an instance, from log format 14 on. The service must have a lifetime."""
        self.end(key.service_id)
        lifetime = self._lifetimes.by_service[key.service_id]
        now = Moment(state.clock_ms, state.at_ms)
        self._add(Interruption(key, because, now, lifetime.duration_s, lifetime.peak_instances))

    def end(self, service_id: str) -> None:
        """End the interruption of a service (canonical id). No other begins until an instance has served again."""
        if (interruption := self._by_service.pop(service_id, None)) is not None:
            self._size_bytes -= interruption.size
            self._checksum -= _checksum(interruption)
            self._deadlines.discard(service_id)
        if (key := self._last_failing.pop(service_id, None)) is not None:
            self._checksum -= _checksum(key)

    # Following the instances

    def on_serving(self, service_id: str) -> None:
        if service_id in self._by_service or service_id in self._last_failing:
            self.end(service_id)

    def on_failover(self, service_id: str, state: State) -> None:
        if state.log_format < formats.OUTAGES:
            self.end(service_id)
        elif service_id in self._by_service:
            self._restart_retention(service_id, state.clock_ms)

    def on_failing(self, record: Record, state: State) -> None:
        if state.log_format >= self.since_format and self._catalog.serving.is_last(record, state):
            self._add_failing(record.key)

    def on_remove(self, record: Record, cause: Cause, state: State) -> None:
        if state.log_format < self.since_format:
            return
        served_last = False
        if self._last_failing and self._last_failing.get(record.service_id) == record.key:
            is_failing = record.failing or state.log_format >= formats.OUTAGES
            served_last = is_failing and not self._catalog.is_pulled_out(record)
            self.end(record.service_id)

        because: InterruptionCause
        if cause == "expired":
            because = "expired"
        elif cause == "check-removed":
            because = "check-removed"
        elif state.crash is not None:
            because = "crashed"
        else:
            return
        if not (served_last or self._catalog.serving.is_last(record, state)):
            return
        if state.log_format >= formats.SERVICE_AGES:
            self.begin(record.key, because, state)
        else:
            lifetime_s = (state.clock_ms - record.granted_ms) // 1000
            instances = len(self._catalog.index.service(record.service_id) or ())
            self._add(Interruption(record.key, because, Moment(state.clock_ms, state.at_ms), lifetime_s, instances))

    def _add(self, interruption: Interruption) -> None:
        self._by_service[interruption.key.service_id] = interruption
        self._size_bytes += interruption.size
        self._checksum += _checksum(interruption)
        ends_ms = interruption.began.clock_ms + retention_ms(interruption.lifetime_s, formats.SERVICE_AGES)
        self._deadlines.put(interruption.key.service_id, ends_ms)

    def _add_failing(self, key: InstanceKey) -> None:
        self._last_failing[key.service_id] = key
        self._checksum += _checksum(key)

    # Retention

    def needs_clock(self) -> bool:
        # A cluster whose last instance is gone has no lease that keeps the clock running.
        return bool(self._by_service) or self._dropped is not None

    def advance(self, state: State) -> None:
        if self._by_service:
            self._forget_old(state)
            if self._size_bytes > BYTES_MAX:
                self._make_room(state)
        if self._dropped is not None and state.clock_ms - self._dropped.clock_ms >= RETENTION_MS_MIN:
            self._dropped = None

    def _forget_old(self, state: State) -> None:
        if state.log_format >= formats.SERVICE_AGES:
            due = self._deadlines.due(state.clock_ms)
        else:
            oldest = islice(self._by_service.values(), retention.EXPIRIES_MAX)
            expired = takewhile(lambda each: state.clock_ms - each.began.clock_ms >= RETENTION_MS_MIN, oldest)
            due = [each.key.service_id for each in expired]
        for service_id in due:
            if service_id in self._catalog.copies.failover_counts:
                self._restart_retention(service_id, state.clock_ms)
            else:
                self.end(service_id)

    def _restart_retention(self, service_id: str, clock_ms: int) -> None:
        interruption = self._by_service[service_id]
        self.end(service_id)
        self._add(replace(interruption, began=Moment(clock_ms, interruption.at_ms)))

    def _make_room(self, state: State) -> None:
        """Drop interruptions of the teams that have most, first those of the shortest-lived services.

        A job that invents service ids thus displaces neither another team's services nor established ones. This frees a
        tenth of the room, because sorting is slow.
        """
        rows: list[tuple[str, str, int]] = []
        demands = Counter[str]()
        for interruption in sorted(self._by_service.values(), key=lambda each: -each.lifetime_s):
            service_id, size = interruption.key.service_id, interruption.size
            team = NO_TEAM if state.accounts is None else state.accounts.of_service[service_id].team
            rows.append((service_id, team, size))
            demands[team] += size
        room = fair_shares(demands, BYTES_MAX * 9 // 10)
        for service_id, team, size in rows:
            if size <= room[team]:
                room[team] -= size
            else:
                self.end(service_id)
        self._dropped = Moment(state.clock_ms, state.at_ms)

    # Digests, snapshots and backups

    def digest(self, state: State) -> Mapping[str, object]:
        return {"interruptions": (self._checksum, self._restored_ms, self._dropped)}

    def freeze(self, state: State) -> Section:
        head = _SectionHead(self._restored_ms, self._dropped, len(self._by_service), len(self._last_failing))
        return Section(chain([head], list(self._by_service.values()), list(self._last_failing.values())))

    def restore(self, reader: SectionReader, state: State) -> None:
        head = reader.row(_SectionHead)
        self._restored_ms, self._dropped = head.restored_ms, head.dropped
        for _ in range(head.interruption_count):
            self._add(reader.row(Interruption))
        for _ in range(head.failing_count):
            self._add_failing(reader.row(InstanceKey))

    def on_new_cluster(self, saved_at_ms: int, state: State) -> None:
        self._restored_ms = state.clock_ms


def _checksum(row: Interruption | InstanceKey) -> int:
    return crc32(_encoder.encode(row))
