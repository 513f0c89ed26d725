"""Measures how long each member takes to respond: the round trip to it, and its fsync.

Every member pings every other about once per second. Pings and pongs carry the sender's own measurements, so each
member knows every disk and every link, including those between followers, which only the next election will use.
Pongs also carry the sender's wall clock, so that members notice when their clocks differ.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from math import ceil
from statistics import median_low

from artemis.consensus.digests import StateDigests
from artemis.consensus.durability import TYPICAL_SAMPLES, Durability, Outbox
from artemis.consensus.environment import Clock
from artemis.consensus.messages import Measurements, Ping, Pong, Slowness, StateDigest
from artemis.consensus.status import ClockOffset
from artemis.consensus.timer import Timer

PING_S = 1.0

SILENT_S = 1.5
"""A member that sends nothing for this long counts as unresponsive. This is less than the default request timeout, so a
node that has lost its quorum notices in time and does not extend the deadlines of requests."""

LOOP_ITERATIONS = 3
"""How many event-loop iterations of a member a measurement can span: send, poll, and handle the result."""


def _samples() -> deque[int]:
    return deque([0] * TYPICAL_SAMPLES, maxlen=TYPICAL_SAMPLES)


@dataclass(slots=True)
class _Peer:
    """What is known about one peer. Times are monotonic seconds."""

    measurements: Measurements
    responsive_until: float = float("-inf")
    measured_after: float = float("-inf")
    """The measurements are known to be newer than this."""
    pong_at: float = float("-inf")
    round_trips_ms: deque[int] = field(default_factory=_samples)
    wall_ms: int | None = None
    """The peer's wall clock at some time between ``measured_after`` and ``pong_at``."""


@dataclass(frozen=True, slots=True)
class Estimate:
    """The measurements of a set of members, and the response times that follow from them, in seconds."""

    members: dict[str, Measurements]

    def is_within(self, seconds: float) -> bool:
        """Whether no member stalls, and any sync plus two round trips takes less than ``seconds``."""
        limit_ms = seconds * 1000 / 3
        for member in self.members.values():
            if (
                member.timeout_extension_ms
                or max(member.sync_ms, member.latest_sync_ms, member.typical_sync_ms) >= limit_ms
            ):
                return False
            for _, longest in member.round_trips_ms.values():
                if longest >= limit_ms:
                    return False
        return True

    def round_trip(self, one: str, other: str) -> float:
        """Return the second longest recent round trip between two members, including event-loop delays."""
        return max(longest for _, longest in self._both_ways(one, other)) / 1000

    def link(self, one: str, other: str) -> float:
        """Return the typical round trip if the network causes it, or 0 if busy event loops can explain it."""
        return self._unless_busy(max(typical for typical, _ in self._both_ways(one, other)) / 1000, one, other)

    def _both_ways(self, one: str, other: str) -> list[tuple[int, int]]:
        there = self.members[one].round_trips_ms.get(other, (0, 0))
        back = self.members[other].round_trips_ms.get(one, (0, 0))
        return [there, back]

    def reaches(self, one: str, other: str) -> bool:
        return other not in self.members[one].unresponsive and one not in self.members[other].unresponsive

    def longest(self, leader: str, member: str) -> float:
        """Return how long ``member`` may take to store an entry of ``leader`` and acknowledge it, for any reason."""
        own = self.members[member]
        return max(self.round_trip(leader, member), own.timeout_extension_ms / 1000) + own.latest_sync_ms / 1000

    def typical(self, leader: str, member: str) -> float:
        """Like ``longest``, but without outliers and without delays from CPU load, which any other leader would have
        too."""
        disk = self._unless_busy(self.members[member].typical_sync_ms / 1000, member)
        return self.link(leader, member) + disk

    def _unless_busy(self, seconds: float, *members: str) -> float:
        lag_ms = sum(self.members[member].lag_ms for member in members)
        return seconds if seconds * 1000 > LOOP_ITERATIONS * lag_ms else 0.0


@dataclass(eq=False, repr=False)
class ResponseTimes:
    """Exchanges pings, and collects the measurements of all members."""

    node_id: str
    outbox: Outbox
    clock: Clock
    wall_ms: Callable[[], int]
    timer: Timer
    durability: Durability
    digests: StateDigests
    stamp_base: int
    """A random number that is added to stamps, so that a pong for an earlier process does not match."""
    _peers: dict[str, _Peer] = field(default_factory=dict)
    _lags_ms: deque[int] = field(default_factory=_samples)
    _pinged_at: float = float("-inf")

    def __post_init__(self) -> None:
        self._started_at = self.clock()

    def estimate(self, since: float = float("-inf")) -> Estimate:
        """Return the estimate for this node and its responsive peers whose measurements are newer than ``since``."""
        members = {self.node_id: self.own()}
        for name, peer in self._responsive().items():
            if peer.measured_after >= since:
                members[name] = peer.measurements
        return Estimate(members)

    def _responsive(self) -> dict[str, _Peer]:
        now = self.clock()
        return {name: peer for name, peer in self._peers.items() if now < peer.responsive_until}

    def own(self) -> Measurements:
        """Return this node's measurements."""
        peers = self._responsive()
        return Measurements(
            sync_ms=int(self.durability.sync_seconds * 1000),
            timeout_extension_ms=int(self.timer.stalls.timeout_extension(self.clock()) * 1000),
            latest_sync_ms=int(self.durability.latest_sync_seconds * 1000),
            typical_sync_ms=int(self.durability.typical_sync_seconds * 1000),
            # Event-loop lag inflates round trips. The second highest sample rises before the median round trip does and
            # falls after it, so that the lag is not blamed on the network.
            lag_ms=sorted(self._lags_ms)[-2],
            # The longest round trip is ignored: a single outlier indicates a brief outage, not a slow link.
            round_trips_ms={
                name: (median_low(peer.round_trips_ms), sorted(peer.round_trips_ms)[-2]) for name, peer in peers.items()
            },
            unresponsive=tuple([name for name in self.digests.peers if name not in peers]),
        )

    def clock_offset(self, name: str) -> ClockOffset | None:
        """Return how far a peer's wall clock is ahead of this node's, or None if that is unknown.

        A pause or a slow link widens the interval, and so is not mistaken for a wrong clock.
        """
        peer = self._peers.get(name)
        now = self.clock()
        if peer is None or peer.wall_ms is None or now >= peer.responsive_until:
            return None
        difference_ms = peer.wall_ms - self.wall_ms()
        return ClockOffset(
            least_ms=difference_ms + int((now - peer.pong_at) * 1000),
            most_ms=difference_ms + ceil((now - peer.measured_after) * 1000),
        )

    def slowness(self) -> Slowness:
        """Return the part of ``own`` that is sent with digests."""
        own = self.own()
        return Slowness(own.sync_ms, own.timeout_extension_ms)

    def tick(self) -> None:
        """Send the periodic pings. Call this several times per second."""
        if self.clock() - self._pinged_at >= PING_S:
            self._pinged_at = self.clock()
            self._lags_ms.append(int(self.timer.take_longest_lag() * 1000))
            self.ping()

    def ping(self) -> None:
        """Ask all peers for their measurements. Sends nothing while this node's disk is unhealthy, so that peers do not
        count this node towards a quorum when they estimate response times."""
        if not self.durability.healthy:
            return
        message = Ping(self.stamp_base + ceil((self.clock() - self._started_at) * 1e6), self.own())
        for name in self.digests.peers:
            self.outbox.send(name, message)

    def on_ping(self, name: str, ping: Ping) -> None:
        self._record(name, ping.measurements)
        if self.durability.healthy:
            self.outbox.send(name, Pong(ping.stamp, self.own(), self.wall_ms()))

    def on_pong(self, name: str, pong: Pong) -> None:
        now = self.clock()
        sent_at = self._started_at + (pong.stamp - self.stamp_base) / 1e6
        if not self._started_at <= sent_at <= now:
            return
        peer = self._record(name, pong.measurements)
        # Pongs that arrive much closer together than their pings were sent were held up by the same pause or partition.
        # Replace the previous sample, so that the incident counts only once.
        if now - peer.pong_at < (sent_at - peer.measured_after) / 2:
            peer.round_trips_ms.pop()
        peer.round_trips_ms.append(int((now - sent_at) * 1000))
        peer.pong_at = now
        peer.measured_after = sent_at
        peer.wall_ms = pong.wall_ms

    def on_report(self, name: str, report: StateDigest) -> None:
        """Take the measurements from the digest of a member that has not sent a ping or a pong yet."""
        if name not in self._peers:
            slowness = report.slowness or Slowness()
            measurements = Measurements(
                slowness.sync_ms,
                slowness.timeout_extension_ms,
                latest_sync_ms=slowness.sync_ms,
                typical_sync_ms=slowness.sync_ms,
            )
            self._record(name, measurements)

    def on_disconnected(self, name: str) -> None:
        """Forget a peer, which may return on another machine."""
        self._peers.pop(name, None)

    def _record(self, name: str, measurements: Measurements) -> _Peer:
        peer = _Peer(measurements)
        # Without an outbound connection, no ``on_disconnected`` call would ever remove the entry.
        if name in self.outbox.links_up:
            peer = self._peers.setdefault(name, peer)
        now = self.clock()
        # The next message may be late by a stall of either side, or by the jitter of a slow link.
        stalls = measurements.timeout_extension_ms / 1000 + self.timer.stalls.timeout_extension(now)
        peer.responsive_until = now + SILENT_S + stalls + median_low(peer.round_trips_ms) / 1000
        peer.measurements = measurements
        return peer
