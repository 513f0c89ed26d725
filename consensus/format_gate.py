"""Keeps this version from serving a cluster in a log format older than that of the previous release.

The state machine replays entries of every format, but the rest of the program assumes ``PREVIOUS_FORMAT`` or later. A
log can be older: an older release wrote it, or it is new, because an empty state has the oldest format. Such a log has
to reach that format through Raft, since all members must change their rules at the same entry. The gate is *closed*
until this node has applied that entry.

1. While the gate is closed, this node completes no read barrier and sends no proposal to a leader. So it is not ready.
2. The first entry of a leader with a closed gate raises the format. It needs only a quorum of members that read the
   format, so that one dead member cannot block the service. It needs no less, because the other members would stop at
   an entry that they cannot apply. Any later format still needs all members (``digests``).
3. A peer that announces an older format is *refused*: nothing is sent to it, and its messages are dropped. If an
   upgrade hold is the cause, an operator still wants to be able to roll back. So this node does not lead either, unless
   its data is too new for that already. It knows only the holds of peers that it has heard from since it started.

A peer's first messages may arrive before its announcement. That is safe, because all releases have the same Raft
messages. Releases 0.1.0 and 0.2.0 do not pass the handshake.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import dataclass, field

from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT, PREVIOUS_RELEASE
from artemis.commands import LOG_FORMAT
from artemis.consensus.applied_state import AppliedState
from artemis.consensus.digests import StateDigests
from artemis.consensus.durability import Outbox
from artemis.consensus.environment import PeerTransport
from artemis.consensus.identities import PEERS_MAX
from artemis.consensus.messages import Message, StateDigest
from artemis.consensus.raft.core import RaftCore

log = logging.getLogger("artemis.consensus")

CLOSED = f"the data is served once a quorum of members runs version {PREVIOUS_RELEASE} or later, without an older hold"


@dataclass(eq=False, repr=False)
class FormatGate:
    """Decides whether this node may serve, which format it appends as leader, and which peers it refuses."""

    core: RaftCore
    state: AppliedState
    outbox: Outbox
    transport: PeerTransport
    digests: StateDigests
    refused: dict[str, StateDigest] = field(default_factory=dict)
    """The last report of each refused peer. It outlasts the connection, so that a restart does not lift a hold."""

    @property
    def is_open(self) -> bool:
        """Whether the applied state has a format that this version serves."""
        return self.state.registry.log_format >= PREVIOUS_FORMAT

    @property
    def stored_format(self) -> int:
        """The format that a version must read to open this node's data. Entries that are not applied count too."""
        return max(self.state.registry.log_format, self.core.journal.segment_version)

    @property
    def may_lead(self) -> bool:
        """False while leading would raise the format against the upgrade hold of a refused member."""
        if not self.refused or self.stored_format >= PREVIOUS_FORMAT:
            return True
        return all(report.hold is None for report in self._refused_members().values())

    def entry_format(self) -> int | None:
        """The log format of a leader's next entry, or None if it must not append any yet."""
        log_format = self.state.registry.log_format
        if log_format < LOG_FORMAT:
            log_format = max(log_format, self.digests.common_format)
        if log_format >= PREVIOUS_FORMAT:
            return log_format
        reports = filter(None, map(self.digests.last_report, self.core.voters))
        followers = sum(1 for report in reports if report.format >= PREVIOUS_FORMAT)
        return PREVIOUS_FORMAT if 1 + followers >= self.core.quorum else None

    def on_report(self, peer: str, report: StateDigest) -> None:
        """Refuse ``peer`` or accept it again, according to the format that it announces."""
        if report.format >= PREVIOUS_FORMAT:
            if self.refused.pop(peer, None) is not None:
                self._resume(peer)
        elif peer in self.refused:
            self.refused[peer] = report
        elif len(self.refused) < PEERS_MAX:
            log.error("%s", self._refusal(peer, report))
            self.refused[peer] = report
            self.outbox.muted.add(peer)

    def _resume(self, peer: str) -> None:
        log.info("%s now announces a supported log format", peer)
        self.outbox.muted.discard(peer)
        # Both ends rely on a connection having no gaps, so they need new ones.
        self.transport.disconnect(peer)

    def accepts(self, peer: str, message: Message) -> bool:
        """Whether to handle a message. The reports of a refused peer show when it has been upgraded."""
        return peer not in self.refused or isinstance(message, StateDigest)

    def reasons(self) -> Iterator[str]:
        """Yield why the gate stays closed. Yields nothing for a node that only has to replay its log or to join."""
        if not self.is_open:
            yield from self.refusals()
            if self.core.journal.founders and self.stored_format < PREVIOUS_FORMAT:
                yield CLOSED

    def refusals(self) -> Iterator[str]:
        """Yield a message about each refused member."""
        for peer, report in sorted(self._refused_members().items()):
            yield self._refusal(peer, report)

    def _refused_members(self) -> dict[str, StateDigest]:
        return {peer: self.refused[peer] for peer in self.core.peers() if peer in self.refused}

    def _refusal(self, peer: str, report: StateDigest) -> str:
        if report.readable_format >= PREVIOUS_FORMAT:
            return (
                f"{peer} is refused, because its upgrade_hold keeps log format {report.format}: remove that setting,"
                f" which finalizes the upgrade to {PREVIOUS_RELEASE}"
            )
        cause = f"{peer} is refused, because it runs a release before {PREVIOUS_RELEASE}"
        if self.stored_format >= PREVIOUS_FORMAT:
            return f"{cause}: upgrade that member"
        return (
            f"{cause}: upgrade the cluster to {PREVIOUS_RELEASE} first, or stop all members and start them with this"
            " version"
        )
