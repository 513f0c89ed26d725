"""An upper bound on the staleness of the applied state that holds through pauses, partitions and slow networks.

Arrival times prove nothing: after a ten-second pause, a node reads messages that are ten seconds old. So messages carry
timestamps, each from its sender's clock:

- Every AppendEntries message and reply carries ``stamp``, the sender's clock, and ``echo``, the last stamp that the
  sender received from the recipient. An echo of stamp s proves that the message was sent after s.
- A leader's state was current at the latest time after which a quorum has replied in its term.
- A follower's state is as stale as the leader's was when it sent the message (``age_us``), plus the time since the
  echo.

Stamps count microseconds from a base that is drawn at each start, so an echo from before a restart is recognised and
ignored.
"""

from __future__ import annotations

from artemis.consensus.messages import TimeProof
from artemis.consensus.status import UNKNOWN_US


class StalenessBound:
    """Tracks one node's staleness bound. Times are monotonic seconds."""

    def __init__(self, replies_needed: int, base: int, now: float) -> None:
        """``replies_needed`` is the quorum size minus one. ``base`` must be random."""
        self._needed = replies_needed
        self._base = base
        self._started = now
        self._stamps: dict[str, int] = {}
        self._confirmed: dict[str, int] = {}
        self._echoes: dict[str, int] = {}  # like ``_confirmed``, but including learners
        self._leader_commit = 0
        self._leader_proof: int | None = None
        self._current: int | None = None

    def set_members(self, voters: frozenset[str], needed: int) -> None:
        """Apply a membership change. ``voters`` are the other voters, of which ``needed`` form a quorum with this
        node."""
        self._needed = needed
        self._confirmed = {peer: stamp for peer, stamp in self._confirmed.items() if peer in voters}

    def proof(self, peer: str, now: float, age_us: int = 0) -> TimeProof:
        """Create the proof for a message to ``peer``."""
        return TimeProof(self._stamp(now), self._stamps.get(peer, 0), age_us)

    def on_reply(self, peer: str, proof: TimeProof, now: float, *, votes: bool = True) -> None:
        """Record, as leader, a reply from ``peer`` in this term. ``votes`` is False for a learner."""
        self._stamps[peer] = proof.stamp
        if self._is_own_stamp(proof.echo, now):
            # Keep the highest echo: a reply that waited for fsync can arrive after newer replies.
            self._echoes[peer] = max(self._echoes.get(peer, 0), proof.echo)
            if votes:
                self._confirmed[peer] = max(self._confirmed.get(peer, 0), proof.echo)

    def heard_until(self, peers: tuple[str, ...]) -> float:
        """Return, as leader, a time t such that every message that ``peers`` sent before t has arrived. This relies on
        connections preserving order."""
        echo = min((self._echoes.get(peer, self._base) for peer in peers), default=float("inf"))
        return self._started + (echo - self._base) / 1e6

    def on_append(self, leader: str, proof: TimeProof, commit_index: int, now: float) -> None:
        """Record, as follower, an AppendEntries message and its commit index."""
        self._stamps[leader] = proof.stamp
        if self._is_own_stamp(proof.echo, now):
            self._leader_commit = max(self._leader_commit, commit_index)
            self._leader_proof = max(self._leader_proof or 0, proof.echo - proof.age_us)

    def on_contact(self, leader: str, proof: TimeProof) -> None:
        """Record, as follower, a message from the leader that has no commit index."""
        self._stamps[leader] = proof.stamp

    def on_applied(self, applied_index: int) -> None:
        """Adopt the leader's bound once its announced commit index has been applied."""
        if self._leader_proof is not None and applied_index >= self._leader_commit:
            self._current = max(self._current or 0, self._leader_proof)

    def leader_age_us(self, now: float) -> int:
        """Return the time since a quorum last confirmed this leader, or ``UNKNOWN_US``."""
        if self._needed == 0:
            return 0
        confirmed = sorted(self._confirmed.values(), reverse=True)
        if len(confirmed) < self._needed:
            return UNKNOWN_US
        return self._stamp(now) - confirmed[self._needed - 1]

    def follower_age_us(self, now: float) -> int:
        """Return the staleness bound that was derived from a leader's messages, or ``UNKNOWN_US``."""
        return UNKNOWN_US if self._current is None else min(UNKNOWN_US, self._stamp(now) - self._current)

    def retain_leader_bound(self) -> None:
        """Retain the leader's bound as its leadership ends. All entries known to be committed must have been
        applied."""
        confirmed = sorted(self._confirmed.values(), reverse=True)
        if 0 < self._needed <= len(confirmed):
            self._current = max(self._current or 0, confirmed[self._needed - 1])

    def on_new_term(self) -> None:
        """Start a new term. The bound on the applied state stays valid; all stamps and echoes are discarded."""
        self._stamps.clear()
        self._confirmed.clear()
        self._echoes.clear()
        self._leader_commit = 0
        self._leader_proof = None

    def _stamp(self, now: float) -> int:
        return self._base + int((now - self._started) * 1e6) + 1

    def _is_own_stamp(self, echo: int, now: float) -> bool:
        return self._base < echo <= self._stamp(now)
