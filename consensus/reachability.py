"""Spreads the addresses at which members reach each other, and tracks which members have connected to this node.

Two members that both restart at new IP addresses while DNS still has the old ones cannot dial each other, so no
handshake reveals those addresses. A third member that reaches both lists them in its reports (``StateDigest.reached``).
The list also tells a starting node which members are running, and must therefore reach it before a rolling restart may
continue.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from artemis.consensus.digests import SERVING_S
from artemis.consensus.durability import Outbox
from artemis.consensus.environment import Clock, PeerTransport
from artemis.consensus.raft.core import RaftCore


@dataclass(eq=False, repr=False)
class Reachability:
    """What this node knows about the connections between members. Times are in monotonic seconds."""

    core: RaftCore
    outbox: Outbox
    transport: PeerTransport
    clock: Clock
    _heard_at: dict[str, float] = field(default_factory=dict)
    """When each member last completed a handshake with this node, or sent it a report."""
    _reported_at: dict[str, float] = field(default_factory=dict)
    """When each member was last listed in the report of another."""

    def on_connected(self, peer: str) -> None:
        """Record that ``peer`` is running."""
        if peer in self.core.peers():
            self._heard_at[peer] = self.clock()

    def on_report(self, peer: str, reached: dict[str, str]) -> None:
        """Pass the addresses in a report of ``peer`` to the transport."""
        self.on_connected(peer)
        for member in self.core.peers():
            if member in reached:
                self._reported_at[member] = self.clock()
                self.transport.suggest_address(member, reached[member])

    def reached(self) -> dict[str, str]:
        """Return the IP address of each connected member. A silent member, such as a frozen process, is left out."""
        connected = self.transport.connected_addresses()
        return {peer: ip for peer, ip in connected.items() if self._is_recent(self._heard_at, peer)}

    def running_voters(self) -> list[str]:
        """Return the other voters that this node is connected to, or that another member has recently reached."""
        voters = [peer for peer in self.core.peers() if peer in self.core.voters]
        return [peer for peer in voters if peer in self.outbox.links_up or self._is_recent(self._reported_at, peer)]

    def _is_recent(self, times: dict[str, float], peer: str) -> bool:
        return peer in times and self.clock() - times[peer] < SERVING_S
