"""An upper bound for the age of the applied state. Pauses, partitions and slow links cannot make it too small.

Arrival times prove nothing: after a pause of ten seconds, a node reads messages that are ten seconds old. So messages
carry proofs of time, each on the clock of its sender:

- Every append_entries message and reply carries ``stamp``, the sender's clock, and ``echo``, the last stamp that the
  sender got from the receiver. An echo of stamp s proves that the message was sent after s.
- A leader's state is as old as the newest time after which a majority has answered in its term.
- A follower's state is as old as the leader's was when it sent the message (``age_us``), counted from the echo.

Stamps count microseconds from a base that is random at each start. So an echo of a stamp from before a restart is
recognised, and proves nothing.
"""

from __future__ import annotations

from artemis.consensus.messages import TimeProof
from artemis.consensus.status import UNKNOWN_US


class Freshness:
    """The proofs of one node. Times are monotonic seconds."""

    def __init__(self, majority_of_others: int, base: int, now: float) -> None:
        """``majority_of_others``: other members needed for a majority with this one. ``base``: a random number."""
        self._needed = majority_of_others
        self._base = base
        self._started = now
        self._stamps: dict[str, int] = {}
        self._confirmed: dict[str, int] = {}
        self._echoes: dict[str, int] = {}  # like ``_confirmed``, but also of members without a vote
        self._leader_commit = 0
        self._leader_proof: int | None = None
        self._current: int | None = None

    def follow(self, voters: frozenset[str], needed: int) -> None:
        """The members have changed. ``voters``: the others with a vote. ``needed``: as in the constructor."""
        self._needed = needed
        self._confirmed = {peer: stamp for peer, stamp in self._confirmed.items() if peer in voters}

    def proof(self, peer: str, now: float, age_us: int = 0) -> TimeProof:
        """Create the proof for a message to ``peer``."""
        return TimeProof(self._stamp(now), self._stamps.get(peer, 0), age_us)

    def on_reply(self, peer: str, proof: TimeProof, now: float, *, votes: bool = True) -> None:
        """As leader: ``peer`` answered in this term. ``votes``: it counts for a majority."""
        self._stamps[peer] = proof.stamp
        if self._mine(proof.echo, now):
            self._echoes[peer] = proof.echo
            if votes:
                self._confirmed[peer] = max(self._confirmed.get(peer, 0), proof.echo)

    def heard_until(self, peers: tuple[str, ...]) -> float:
        """As leader: nothing that ``peers`` sent before this time is still on its way, since links keep the order."""
        echo = min((self._echoes.get(peer, self._base) for peer in peers), default=float("inf"))
        return self._started + (echo - self._base) / 1e6

    def on_append(self, leader: str, proof: TimeProof, commit_index: int, now: float) -> None:
        """As follower: the leader of this term announced its commit index."""
        self._stamps[leader] = proof.stamp
        if self._mine(proof.echo, now):
            self._leader_commit = max(self._leader_commit, commit_index)
            self._leader_proof = max(self._leader_proof or 0, proof.echo - proof.age_us)

    def on_contact(self, leader: str, proof: TimeProof) -> None:
        """As follower: the leader sent a message without a commit index."""
        self._stamps[leader] = proof.stamp

    def on_applied(self, applied_index: int) -> None:
        """Entries up to ``applied_index`` are applied."""
        if self._leader_proof is not None and applied_index >= self._leader_commit:
            self._current = max(self._current or 0, self._leader_proof)

    def leader_age_us(self, now: float) -> int:
        """As leader: time since a majority last followed for certain, or ``UNKNOWN_US``."""
        if self._needed == 0:
            return 0
        confirmed = sorted(self._confirmed.values(), reverse=True)
        if len(confirmed) < self._needed:
            return UNKNOWN_US
        return self._stamp(now) - confirmed[self._needed - 1]

    def follower_age_us(self, now: float) -> int:
        """As follower: the age of the applied state, or ``UNKNOWN_US``."""
        return UNKNOWN_US if self._current is None else min(UNKNOWN_US, self._stamp(now) - self._current)

    def keep_proof(self) -> None:
        """Keep the leader's proof as its leadership ends. All entries that it knows to be committed must be applied."""
        confirmed = sorted(self._confirmed.values(), reverse=True)
        if 0 < self._needed <= len(confirmed):
            self._current = max(self._current or 0, confirmed[self._needed - 1])

    def forget_leadership(self) -> None:
        """Start a new term. The proven age of the applied state remains valid, all other proofs do not."""
        self._stamps.clear()
        self._confirmed.clear()
        self._echoes.clear()
        self._leader_commit = 0
        self._leader_proof = None

    def _stamp(self, now: float) -> int:
        return self._base + int((now - self._started) * 1e6) + 1

    def _mine(self, echo: int, now: float) -> bool:
        return self._base < echo <= self._stamp(now)
