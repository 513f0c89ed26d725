"""Messages that wait for fsync, and handling of a slow or failed disk.

Acknowledgements, votes and vote requests are promises (hazards D1, D4). They are sent only after the journal records
they depend on are on disk, or a power failure could make this node forget them. Log entries promise nothing and are
sent immediately.

A node that cannot write its journal acknowledges nothing, steps down, and reports not ready until the disk recovers. A
slow disk does not count as failed, because the disks of the other members may be just as slow. A write that hangs does
count as a failure.

The lettered *hazards* are known failure modes of PySyncObj, listed in ``consensus/DESIGN.md``.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import median_low

from artemis.consensus.environment import Clock, DiskQueue
from artemis.consensus.messages import Message
from artemis.consensus.settings import Timing
from artemis.consensus.status import DurationHistogram
from artemis.consensus.storage.journal import Journal
from artemis.consensus.timer import Timer
from artemis.errors import DataDamaged

log = logging.getLogger("artemis.consensus")

REPAIR_S = 1.0
"""Delay between attempts to write to a failed disk."""

RECENT_SYNCS_S = 15.0
"""How long a sync counts as recent."""

LATEST_SYNCS_S = 5.0
"""The shorter window of ``RecentSyncs.longest_latest``: a disk that has recovered counts as fast again after this
time."""

TYPICAL_SAMPLES = 5
"""A typical duration is the median of this many samples, so that two outliers change nothing."""

HUNG_S = 5.0
HUNG_SYNCS = 5
"""A write hangs once it has taken ``HUNG_S``, and ``HUNG_SYNCS`` times as long as any recent one. The factor
allows for a write that starts a new segment, which needs four fsyncs."""


class Outbox:
    """Sends messages to other members, at once or after the journal is on disk."""

    def __init__(self, journal: Journal, send: Callable[[str, Message], None]) -> None:
        self._send = send
        self.muted: set[str] = set()
        """Peers to which nothing is sent (``format_gate``)."""
        self.links_up: dict[str, int] = {}
        """Connected peers, each with a generation number that changes on reconnect."""
        self._links = 0
        self._journal = journal
        self._waiting: deque[tuple[int, str, Message]] = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def on_connected(self, peer: str) -> None:
        self._links += 1
        self.links_up[peer] = self._links

    def on_disconnected(self, peer: str) -> None:
        self.links_up.pop(peer, None)

    def send(self, peer: str, message: Message) -> None:
        """Send at once. The message is dropped if the connection is down."""
        if peer not in self.muted:
            self._send(peer, message)

    def send_when_durable(self, peer: str, message: Message) -> None:
        """Send once everything now in the journal is on disk. The message is dropped if the disk fails or hangs."""
        journal = self._journal
        if journal.failure is not None:
            return
        if journal.synced_lsn == journal.lsn:
            self.send(peer, message)
        else:
            self._waiting.append((journal.lsn, peer, message))

    def release(self) -> None:
        """Send the messages whose part of the journal is on disk (``synced_lsn``), in order."""
        synced = self._journal.synced_lsn
        while self._waiting and self._waiting[0][0] <= synced:
            _lsn, peer, message = self._waiting.popleft()
            self.send(peer, message)

    def drop(self) -> None:
        """Discard waiting messages because the disk has failed or hangs. Their recipients will retry."""
        self._waiting.clear()


class RecentSyncs:
    """The maximum and the median of the sync durations in the last ``RECENT_SYNCS_S``."""

    def __init__(self) -> None:
        self._peaks: deque[tuple[float, float]] = deque()  # (end, seconds), each longer than all later ones
        self._latest = deque([0.0] * TYPICAL_SAMPLES, maxlen=TYPICAL_SAMPLES)

    def add(self, now: float, seconds: float) -> None:
        """Record a sync that ended at ``now``."""
        while self._peaks and self._peaks[-1][1] <= seconds:
            self._peaks.pop()
        self._peaks.append((now, seconds))
        self._latest.append(seconds)

    def longest_latest(self, now: float) -> float:
        """Like ``longest``, but only of the last ``LATEST_SYNCS_S`` and the last few syncs."""
        peak = next((seconds for end, seconds in self._peaks if now - end < LATEST_SYNCS_S), 0.0)
        return min(max(peak, *self._latest), self.longest(now))

    def typical(self, now: float) -> float:
        """Return the median of the latest durations, or 0 if none is recent."""
        return min(median_low(self._latest), self.longest(now))

    def longest(self, now: float) -> float:
        """Return the longest duration, or 0."""
        while self._peaks and now - self._peaks[0][0] >= RECENT_SYNCS_S:
            self._peaks.popleft()
        return self._peaks[0][1] if self._peaks else 0.0


@dataclass(eq=False, repr=False)
class Durability:
    """Syncs the journal, watches its disk, and repairs the journal after a failure."""

    journal: Journal
    queue: DiskQueue
    outbox: Outbox
    clock: Clock
    timer: Timer
    timing: Timing
    on_synced: Callable[[], None]
    """Called after each successful sync."""
    stop: Callable[[str], None]
    """Ends the node with a reason. Called if data on disk is lost."""
    syncs: DurationHistogram = field(default_factory=DurationHistogram)
    """Histogram of journal sync durations."""
    _sync_started_at: float | None = None
    _repair_at: float = float("-inf")
    _failure: str | None = None
    _recent: RecentSyncs = field(default_factory=RecentSyncs)

    @property
    def running_seconds(self) -> float:
        """How long the current sync has run, or 0. Time before the end of the last event-loop stall is not counted,
        because the disk did not cause that delay."""
        if self._sync_started_at is None:
            return 0.0
        return min(self.clock() - self._sync_started_at, self.timer.seconds_since_stall())

    @property
    def sync_seconds(self) -> float:
        """The longest recent sync, including one that is still running."""
        return max(self.running_seconds, self._recent.longest(self.clock()))

    @property
    def latest_sync_seconds(self) -> float:
        """The longest of the latest syncs, including one that is still running."""
        return max(self.running_seconds, self._recent.longest_latest(self.clock()))

    @property
    def typical_sync_seconds(self) -> float:
        """The median of the latest syncs."""
        return self._recent.typical(self.clock())

    def is_sync_late(self) -> bool:
        """Whether the current sync has run for half a heartbeat period, on a disk that neither hangs nor has failed."""
        if self._sync_started_at is None:
            return False
        return self.clock() - self._sync_started_at >= self.timing.heartbeat_ms / 2000 and self.healthy

    def _is_hung(self, seconds: float) -> bool:
        """Whether a write that has not returned after ``seconds`` counts as a failure."""
        return (
            seconds >= HUNG_S
            and seconds >= self.timing.election_timeout_ms_min / 1000
            and seconds >= HUNG_SYNCS * self._recent.longest(self.clock())
        )

    @property
    def healthy(self) -> bool:
        """True if this node can store entries durably now."""
        return self.reason() is None

    def reason(self) -> str | None:
        """Why this node cannot store entries durably now, or None."""
        if self._failure is not None:
            return f"the journal cannot be written: {self._failure}"
        if self._sync_started_at is not None and self._is_hung(self.clock() - self._sync_started_at):
            if self.timer.after_stall():
                return None  # the write may have returned long ago, and its completion is still queued
            return f"a journal write has not returned for {int((self.clock() - self._sync_started_at) * 1000)} ms"
        return None

    @property
    def due_at(self) -> float:
        """When the next repair is due, in monotonic seconds."""
        if self._failure is not None:
            return self._repair_at
        return float("inf")

    def sync(self) -> None:
        """Start writing pending records, or try to repair a failed journal."""
        journal = self.journal
        if self._failure is None and journal.failure is not None:
            self._failed(journal.failure)  # found by a job other than a sync
        if journal.syncing and len(self.outbox) and not self.healthy:
            # Otherwise replies would pile up for as long as the disk hangs, and then flood the leader.
            self.outbox.drop()
        if self._failure is None:
            if not journal.is_sync_due:
                return
            journal.begin_sync(self.queue, self._synced)
        elif self.clock() >= self._repair_at:
            journal.repair(self.queue, self._repaired)
        if journal.syncing and self._sync_started_at is None:
            self._sync_started_at = self.clock()

    def _synced(self, error: Exception | None) -> None:
        if self._sync_started_at is not None:
            self.syncs.observe(self.clock() - self._sync_started_at)
            self._recent.add(self.clock(), self.running_seconds)
        self._sync_started_at = None
        if error is None:
            self.outbox.release()
            self.on_synced()
        else:
            self._failed(error)
            self.timer.wake()

    def _repaired(self, error: Exception | None) -> None:
        self._sync_started_at = None
        if isinstance(error, DataDamaged):
            # The disk works, but has lost records that it had stored.
            self.stop(str(error))
        elif error is not None:
            self._failed(error)
        else:
            log.warning("the journal can be written again")
            self._failure = None
            self._synced(None)

    def _failed(self, error: Exception) -> None:
        self._repair_at = self.clock() + REPAIR_S
        self.outbox.drop()
        if self._failure is None:
            log.error("the journal cannot be written; this node steps down and stops acknowledging entries: %s", error)
        self._failure = str(error)
