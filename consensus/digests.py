"""Detects state divergence between members. Raft keeps logs equal, but bugs or bad memory can still make states differ.

Every entry that moves the lease clock (the replicated time by which leases expire) past a multiple of ``CHECKPOINT_MS``
is a checkpoint, the same on every node. Each member computes a digest of its state there and sends it to the others.
There are three outcomes:

- This node agrees with a quorum. Its state is correct, and members that differ are reported.
- A quorum agrees and this node differs. The node is *quarantined*: until it is restarted it serves no requests and does
  not lead. Its log is intact, so it keeps voting and storing entries.
- Digests differ and no quorum agrees, because a member is down. After ``MISMATCH_GRACE_S`` the members that
  differ stop serving requests. They stay in the cluster, so that the missing member can break the tie when it returns.

With its digest, each member announces a log format: the newest that it can read, or an older one if an operator has
pinned the format to allow a rollback (an *upgrade hold*, see ``artemis.cluster.upgrade_hold``). The leader switches to
a format once all members announce it. Two members compare digests if they can read the same formats, or announce
the same one.
So a member with a hold is also compared with members that still run the older release.

Digests double as health reports. A member sends one every few seconds even when idle, and only once its log is on disk.
So a silent member is down or cannot write, and one that reports an old index is lagging.

The digest of the records is maintained incrementally, so it would miss a record corrupted in memory. A background scrub
therefore rereads all records, a few at a time, and compares their digest with the maintained one.
"""

from __future__ import annotations

import logging
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from zlib import crc32

from msgspec.structs import replace

from artemis.catalog.services import digest_of
from artemis.cluster.upgrade_hold import capped_format
from artemis.commands import LOG_FORMAT
from artemis.consensus.applied_state import AppliedState
from artemis.consensus.environment import Clock
from artemis.consensus.messages import MemberLoad, Message, Slowness, StateDigest, UpgradeHold
from artemis.consensus.settings import Limits
from artemis.model import Record
from artemis.registry import Registry

log = logging.getLogger("artemis.consensus")

CHECKPOINT_MS = 1_000
"""Lease time between checkpoints. Divergence is detected within two seconds, at almost no cost."""

CHECKPOINTS_KEPT = 64
"""A member that lags by more checkpoints than this is not compared until it has caught up."""

REPORT_S = 0.5
"""A checkpoint triggers no report within this time of the previous report. A node that replays its log would otherwise
flood its peers, because it passes an hour of checkpoints in a second."""

IDLE_REPORT_S = 2.0
"""Longest time between two reports."""

SERVING_S = 5.0
"""A member counts as serving if it has reported within this time and lags this node by no more than this time."""

MISMATCH_GRACE_S = 2.0
"""How long digests may differ without a quorum. The tie-breaking digest normally arrives within milliseconds."""

SCRUB_BATCH_SIZE = 1_000
"""Maximum number of records scrubbed per event loop iteration: about 1 ms."""

SCRUB_INTERVAL_S = 0.02


@dataclass(eq=False, repr=False)
class StateDigests:
    """Compares this node's state with the digests of its peers."""

    node_id: str
    peers: tuple[str, ...]
    state: AppliedState
    clock: Clock
    send: Callable[[str, Message], None]
    limits: Limits
    on_quarantined: Callable[[str], None]
    """Called with the reason when this node is quarantined."""
    reached: Callable[[], dict[str, str]] = dict
    """Returns the value for ``StateDigest.reached``."""
    own_load: Callable[[], MemberLoad | None] = lambda: None
    """Returns the value for ``StateDigest.load``."""
    own_slowness: Callable[[], Slowness | None] = lambda: None
    """Returns the value for ``StateDigest.slowness``."""
    hold: int | None = None
    """The log format of this node's upgrade hold. Change it with ``set_hold``."""
    settings: dict[str, int] | None = None
    """The value for ``StateDigest.settings``."""
    _digests: dict[int, dict[str, int]] = field(default_factory=dict)
    """Digests by entry index and member, for the newest ``CHECKPOINTS_KEPT`` indexes."""
    _checkpoint: int = 0
    _mismatch: tuple[float, int, tuple[str, ...]] | None = None
    """A mismatch that no quorum has resolved: (monotonic seconds, entry index, other members)."""
    quarantined: str | None = None
    """Why this node is quarantined, or None. Stays set until the process exits."""
    verified_index: int = 0
    """The last entry at which this node agreed with a quorum."""
    differing: dict[str, int] = field(default_factory=dict)
    """Members whose state has diverged, each with the last entry at which it differed."""
    _last_reports: dict[str, tuple[float, StateDigest]] = field(default_factory=dict)
    """The last report of each connected member, with its arrival time."""
    _reports: deque[tuple[float, int]] = field(default_factory=lambda: deque([(float("-inf"), 0)]))
    """Own reports of the last ``SERVING_S``, and the one before: (monotonic seconds, entry index)."""

    def __post_init__(self) -> None:
        self.set_members(self.peers, frozenset((self.node_id, *self.peers)))
        self._scrubbed_at = self.clock()
        self.on_replaced()

    def reason(self) -> str | None:
        """Return why this node must not serve from its state, or None."""
        if self.quarantined is not None:
            return self.quarantined
        if self._mismatch is not None and self.clock() - self._mismatch[0] >= MISMATCH_GRACE_S:
            others = ", ".join(self._mismatch[2])
            return f"state differs from {others} at entry {self._mismatch[1]}, and no quorum agrees on either"
        return None

    def set_members(self, peers: tuple[str, ...], voters: frozenset[str]) -> None:
        """Apply a membership change. Only the digests of ``voters`` count towards a quorum."""
        self.peers = peers
        self._voters = voters
        self._quorum = len(voters) // 2 + 1

    def set_hold(self, hold: int | None) -> None:
        """Change this node's upgrade hold, and tell the leader before it can switch formats."""
        self.hold = hold
        self.report()

    def holds(self) -> dict[str, int]:
        """Return the log format of each upgrade hold, of this node and of its connected peers."""
        holds = {} if self.hold is None else {self.node_id: self.hold}
        for peer in self.peers:
            report = self.last_report(peer)
            if report is not None and report.hold is not None:
                holds[peer] = report.hold.format
        return holds

    @property
    def announced_format(self) -> int:
        """The newest log format that this node allows the leader to use."""
        return capped_format(self.hold, self.state.registry.log_format)

    @property
    def common_format(self) -> int:
        """The newest log format that all members allow; 0 until every member has reported."""
        heard = self._last_reports
        return min([self.announced_format, *[heard[peer][1].format if peer in heard else 0 for peer in self.peers]])

    def serves(self, peer: str) -> bool | None:
        """Whether the state of ``peer`` is correct and current; None if it has not reported recently."""
        at, message = self._last_reports.get(peer, (0.0, None))
        if message is None or self.clock() - at >= SERVING_S:
            return None
        suspects = self._mismatch[2] if self._mismatch is not None else ()
        return message.index >= self._reports[0][1] and peer not in (*self.differing, *suspects)

    def last_report(self, peer: str) -> StateDigest | None:
        """Return the last report of a connected peer, however old it is."""
        return self._last_reports[peer][1] if peer in self._last_reports else None

    def peer_loads(self) -> dict[str, MemberLoad | None]:
        """Return the last reported load of each peer that serves, with ``serving_ms`` brought up to date."""
        loads: dict[str, MemberLoad | None] = {}
        for peer in filter(self.serves, self.peers):
            at, message = self._last_reports[peer]
            load = message.load
            if load is not None and load.serving_ms:
                load = replace(load, serving_ms=load.serving_ms + int((self.clock() - at) * 1000))
            loads[peer] = load
        return loads

    def on_connected(self, peer: str) -> None:
        """Send a newly connected ``peer`` a report, so that it learns this node's log format without delay."""
        self.send(peer, self._own_digest())

    def on_disconnected(self, peer: str) -> None:
        """Forget the report of ``peer``, which may return with another version."""
        self._last_reports.pop(peer, None)

    def on_replaced(self) -> None:
        """Restart checkpoints and the scrub after a snapshot has replaced the state."""
        self._checkpoint = self.state.registry.clock_ms // CHECKPOINT_MS
        self._scrub = MemoryScrub(self.state.registry)

    def on_applied(self) -> None:
        """If the entry just applied is a checkpoint, record a digest, and send it unless one was sent very recently."""
        checkpoint = self.state.registry.clock_ms // CHECKPOINT_MS
        if checkpoint == self._checkpoint:
            return
        self._checkpoint = checkpoint
        if self.clock() - self._reports[-1][0] >= REPORT_S:
            self.report()
        else:
            self._own_digest()

    def tick(self) -> None:
        """Send a report if none was sent for ``IDLE_REPORT_S``. Call this several times per second."""
        if self.clock() - self._reports[-1][0] >= IDLE_REPORT_S:
            self.report()

    def report(self) -> None:
        """Send the current digest to all members."""
        message, reports, now = self._own_digest(), self._reports, self.clock()
        reports.append((now, message.index))
        while now - reports[1][0] >= SERVING_S:
            reports.popleft()
        for peer in self.peers:
            self.send(peer, message)

    def _own_digest(self) -> StateDigest:
        """Record this node's current digest and return it as a message."""
        registry = self.state.registry
        digest = registry.state_digest()
        if self.quarantined is not None:
            # Memory corruption does not change the incrementally maintained digest, so make the digest differ. Mixing
            # in the node id keeps two quarantined nodes from agreeing with each other.
            digest ^= crc32(self.node_id.encode())
        self._record(registry.applied_index, self.node_id, digest)
        return StateDigest(
            index=registry.applied_index,
            digest=digest,
            format=self.announced_format,
            reached=self.reached(),
            load=self.own_load(),
            slowness=self.own_slowness(),
            unheard=tuple([peer for peer in self.peers if self.serves(peer) is None]),
            hold=None if self.hold is None else UpgradeHold(self.hold, LOG_FORMAT),
            settings=self.settings,
        )

    def on_report(self, peer: str, message: StateDigest) -> None:
        """Compare a digest of ``peer``."""
        self._last_reports[peer] = self.clock(), message
        if message.readable_format == LOG_FORMAT or message.format == self.announced_format:
            self._record(message.index, peer, message.digest)

    def _record(self, index: int, member: str, digest: int) -> None:
        by_member = self._digests.setdefault(index, {})
        by_member[member] = digest
        if len(self._digests) > CHECKPOINTS_KEPT:
            del self._digests[min(self._digests)]
        own = by_member.get(self.node_id)
        if own is not None:
            self._compare(index, own, by_member)

    def _compare(self, index: int, own: int, by_member: dict[str, int]) -> None:
        counted = {member: digest for member, digest in by_member.items() if member in self._voters}
        quorum_digest, holders = Counter(counted.values()).most_common(1)[0] if counted else (own, 0)
        if holders >= self._quorum:
            self._on_quorum_digest(index, quorum_digest, by_member)
            return
        others = [peer for peer, digest in sorted(counted.items()) if digest != own and peer not in self.differing]
        if others and index > self.verified_index and self._mismatch is None:
            self._mismatch = (self.clock(), index, tuple(others))

    def _on_quorum_digest(self, index: int, quorum_digest: int, by_member: dict[str, int]) -> None:
        if by_member[self.node_id] != quorum_digest:
            self._quarantine(f"state differs from the quorum's at entry {index}")
            return
        self.verified_index = max(self.verified_index, index)
        if self._mismatch is not None and index >= self._mismatch[1]:
            self._mismatch = None
        for member, digest in by_member.items():
            if digest == quorum_digest:
                if self.differing.get(member, index) < index:
                    del self.differing[member]
                    log.warning("state of %s matches the quorum's again, at entry %d", member, index)
            elif self.differing.get(member, 0) < index:
                if member not in self.differing:
                    log.error("state of %s differs from the quorum's at entry %d", member, index)
                self.differing[member] = index

    def advance_scrub(self, now: float) -> None:
        """Reread the records that are due. Call this several times per second."""
        seconds = now - self._scrubbed_at
        if seconds < SCRUB_INTERVAL_S:
            return
        self._scrubbed_at = now
        wrong = self._scrub.advance(min(int(seconds * self.limits.reread_records_per_second), SCRUB_BATCH_SIZE))
        if wrong is not None:
            self._quarantine(wrong)
        elif self._scrub.finished:
            self._scrub = MemoryScrub(self.state.registry)

    def _quarantine(self, reason: str) -> None:
        if self.quarantined is None:
            self.quarantined = reason
            log.critical("this node is quarantined until it is restarted: %s", reason)
            self.on_quarantined(reason)


class MemoryScrub:
    """One scrub pass over the records that exist at its start. Records are immutable, so the state may change
    meanwhile."""

    def __init__(self, registry: Registry) -> None:
        self._expected = (registry.digest + registry.imports.records_digest) % 2**64
        self._services = registry.stored_services()
        for region in registry.imports.by_name:
            self._services += registry.imports.frozen_services(region)
        self._count = registry.record_count
        self._records: list[Record] = []
        self._sum = 0
        self._read = 0

    @property
    def finished(self) -> bool:
        return self._read >= self._count

    def advance(self, count: int) -> str | None:
        """Read ``count`` more records. After the last one, return a description of any corruption."""
        if count:
            # Drop records once they are read. This list may hold the last reference to replaced ones, and freeing
            # 100,000 of them at the end would take 100 ms.
            while len(self._records) < count and self._services:
                self._records += self._services.pop().all_records
            self._sum += digest_of(self._records[-count:])
            del self._records[-count:]
            self._read += count
        found = self._sum & (2**64 - 1)
        if not self.finished or found == self._expected:
            return None
        return f"records changed in memory: {self._count} records have digest {found:016x}, not {self._expected:016x}"
