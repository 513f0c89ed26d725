"""Tracks the credentials of this node and its peers, and disconnects peers that become unacceptable.

The handshake rejects nodes of other clusters (*foreign* nodes) and removed members (``credentials``). Identities also
change while a connection is open: an empty node joins a cluster, the cluster id is committed, a member is removed. A
node therefore sends its credentials again whenever they change. Connections keep the order, so every message is judged
by its sender's current identity.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from artemis.consensus.credentials import UNKNOWN, Credentials, rejection
from artemis.consensus.durability import Outbox
from artemis.consensus.environment import Clock, PeerTransport
from artemis.consensus.raft.core import RaftCore

log = logging.getLogger("artemis.consensus")

PEERS_MAX: Final = 64
"""Most peers whose credentials are tracked. Beyond it, the oldest peer that is not a member is disconnected."""

FOREIGN_S: Final = 5.0
"""How long a failed handshake with a foreign node is reported. A peer is redialed at least once per second."""


@dataclass(eq=False, repr=False)
class Identities:
    """The credentials that this node presents, and those that its peers presented."""

    core: RaftCore
    outbox: Outbox
    transport: PeerTransport
    clock: Clock
    bootstraps_alone: bool
    on_rejected: Callable[[str], None]
    """Called with each peer that is disconnected for its identity."""
    rejected: set[str] = field(default_factory=set)
    """Peers whose messages are dropped until they present acceptable credentials."""
    _received: dict[str, Credentials] = field(default_factory=dict)
    _sent: dict[str, Credentials] = field(default_factory=dict)
    _foreign_at: dict[str, float] = field(default_factory=dict)

    @property
    def cluster_id(self) -> bytes:
        """The cluster id in this node's log, or ``b""`` if it has none yet."""
        newest = self.core.journal.configurations.newest
        return b"" if newest is None or newest.identity is None else newest.identity.cluster_id

    def own(self, peer: str) -> Credentials:
        """Return the credentials that this node presents to ``peer``."""
        journal, known = self.core.journal, self.core.possible_configurations()
        # A leader appends a configuration only after the previous one is committed. So all but the newest are
        # committed, even if a restart has made this node forget its commit index.
        committed, newest = known[max(0, len(known) - 2)], known[-1]
        return Credentials(
            cluster_id=self.cluster_id,
            committed=committed.identity is not None,
            journal_id=journal.journal_id,
            admitted=bool(journal.founders),
            incarnation=self._own_incarnation(),
            receiver_journal_id=b"" if newest.identity is None else dict(newest.identity.journals).get(peer, b""),
            receiver_incarnation=committed.incarnation(peer),
            bootstraps_alone=self.bootstraps_alone,
            receiver_left_before_id=committed.left_before_id(peer),
        )

    def _own_incarnation(self) -> int:
        # Match the journal id (the id of the data directory) as well as the name. A replaced member may receive the
        # configuration in which its name belongs to its successor.
        core = self.core
        for config in reversed(core.possible_configurations()):
            member = config.find(core.node_id)
            if member is not None and member.journal_id == core.journal.journal_id:
                return config.incarnation(core.node_id)
        return 0

    def of(self, peer: str) -> Credentials:
        """Return the credentials that ``peer`` presented last."""
        return self._received.get(peer, UNKNOWN)

    def has_connected(self, peer: str) -> bool:
        """Whether ``peer`` has opened an authenticated connection to this process."""
        return peer in self._received

    def is_successor(self, peer: str) -> bool:
        """Whether ``peer`` has replaced the member of the same name in this node's log: its incarnation number is
        higher."""
        config = self.core.configuration
        return self.of(peer).incarnation > config.incarnation(peer) - (peer in config.removed)

    def on_credentials(self, peer: str, credentials: Credentials) -> None:
        """Record the credentials of ``peer``, which apply to all its messages from now on."""
        self._received.pop(peer, None)
        self._received[peer] = credentials
        if len(self._received) > PEERS_MAX:
            oldest = next((name for name in self._received if name not in self.core.peers()), peer)
            del self._received[oldest]
            self.rejected.discard(oldest)
            self.transport.disconnect(oldest)
        self._check(peer)

    def on_connected(self, peer: str) -> None:
        """Send the credentials first on a new connection: they may have changed during its handshake."""
        self._foreign_at.pop(peer, None)
        self._sent.pop(peer, None)
        self._send(peer)

    def on_foreign(self, peer: str) -> None:
        """Record that the address of ``peer`` leads to a node of another cluster."""
        if peer in self.core.peers():
            self._foreign_at[peer] = self.clock()

    def refresh(self) -> None:
        """Send changed credentials to all peers, and recheck theirs. Call this after any change of identity."""
        self._sent = {peer: sent for peer, sent in self._sent.items() if peer in self.outbox.links_up}
        for peer in sorted(self.outbox.links_up):
            self._send(peer)
        for peer in sorted(self._received.keys() - self.rejected):
            self._check(peer)

    def _send(self, peer: str) -> None:
        if (own := self.own(peer)) != self._sent.get(peer):
            self._sent[peer] = own
            self.outbox.send(peer, own)

    def _check(self, peer: str) -> None:
        reason = rejection(self.own(peer), self.of(peer))
        if reason is None:
            self.rejected.discard(peer)
        elif peer not in self.rejected:
            log.info("disconnecting %s: it %s", peer, "was removed" if reason == "removed" else "is of another cluster")
            self.rejected.add(peer)
            self.transport.disconnect(peer)
            self.on_rejected(peer)

    def foreign_members(self) -> list[str]:
        """The members whose address currently leads to a node of another cluster."""
        since = self.clock() - FOREIGN_S
        return sorted(peer for peer, at in self._foreign_at.items() if at > since)

    def lone_bootstrappers(self) -> list[str]:
        """The members of a larger cluster that would bootstrap a cluster of one if they lost their data."""
        peers = self.core.peers()
        own = [self.core.node_id] if self.bootstraps_alone and peers else []
        return sorted([*own, *(peer for peer in peers if self.of(peer).bootstraps_alone)])
