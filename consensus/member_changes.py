"""Membership changes: requested on any node and carried out by the leader, one at a time.

The requesting node retries against the current leader until the change is committed or refused. The leader keeps no
record of requests: each change is a desired state that it compares with the active configuration. Duplicate requests,
leader changes and lost replies are therefore harmless.

A new member joins as a learner, and requests promotion once it has kept up for a while. Otherwise a mistyped address
would count toward the quorum at once, and the mistake could not be undone. A read replica never requests promotion.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from artemis.consensus.bootstrap import Bootstrap
from artemis.consensus.deadline import Deadline
from artemis.consensus.environment import Clock
from artemis.consensus.leadership import TRANSFER_TIMEOUT_MS, Leadership
from artemis.consensus.members import ConfigChange, Configuration, apply_change, format_address
from artemis.consensus.membership import Membership
from artemis.consensus.messages import ChangeMembers, MembersReply
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.settings import Timing
from artemis.consensus.status import MemberList, MemberStatus
from artemis.consensus.timer import Timer
from artemis.errors import ArtemisError, InvalidInput, Unavailable

ChangeCallback = Callable[[ArtemisError | None], None]
"""Called once, with None when the change is committed or with an error. Must not raise."""

PROMOTION_LAG_MAX: Final = 250
"""Maximum number of entries by which a learner may lag and still be promoted."""
PROMOTION_STALENESS_MAX_US: Final = 1_000_000
"""Maximum staleness at which a learner counts as keeping up."""

RETRY_S: Final = 0.2
PROMOTION_TIMEOUT_MS: Final = 500
PENDING_MAX: Final = 100


class _RetryLater(Exception):
    """The change is not possible now, but may be soon."""


@dataclass(slots=True)
class _PendingChange:
    change: ConfigChange
    deadline: Deadline
    done: ChangeCallback
    sent: bool = False
    """True once the request was given to a leader. From then on it may take effect even if the caller gets an error."""
    reason: str = "no leader could be reached in time"
    """Why the change has not happened yet. Becomes the error message at the deadline."""


@dataclass(eq=False, repr=False)
class MemberChanges:
    """Tracks this node's pending membership changes and, on the leader, decides on those of all nodes."""

    core: RaftCore
    membership: Membership
    leadership: Leadership
    bootstrap: Bootstrap
    clock: Clock
    timer: Timer
    timing: Timing
    last_number: int
    """The last request number used. It starts at a random value, so that replies to an earlier process do not match."""
    refuse_if_stopped: Callable[[], None]
    _pending: dict[int, _PendingChange] = field(default_factory=dict)
    _sent_at: float = float("-inf")
    _promotion_at: float = float("inf")
    """When this learner will request promotion, provided that it keeps up until then."""

    # -- as the requesting node ----------------------------------------------------------------------------------------

    def submit(self, change: ConfigChange, timeout_ms: int, done: ChangeCallback, *, extension_ms_max: int = 0) -> None:
        """Request a membership change. Raises ``Unavailable`` if this node is not serving or too many are pending."""
        self.refuse_if_stopped()
        if len(self._pending) >= PENDING_MAX:
            raise Unavailable("too many membership changes are waiting on this node", definite=True)
        self.last_number += 1
        deadline = self.timer.deadline(timeout_ms, extension_ms_max)
        self._pending[self.last_number] = _PendingChange(change, deadline, done)
        self._sent_at = float("-inf")
        self.timer.wake()

    @property
    def due_at(self) -> float:
        """When the next retry, deadline or promotion request is due, in monotonic seconds."""
        if not self._pending:
            return self._promotion_at
        return min(self._promotion_at, self._sent_at + RETRY_S, *(each.deadline.at for each in self._pending.values()))

    @property
    def idle(self) -> bool:
        """True if no change is pending."""
        return not self._pending

    @property
    def awaits_promotion(self) -> bool:
        """True while this node has rejoined after data loss and waits to become a voter again. It is not ready until
        then, so that a rolling restart does not stop the next voter."""
        if not self.bootstrap.rejoined or self.timing.promotion_ms is None:
            return False
        return self.core.node_id not in self.core.possible_configurations()[0].voters

    def advance(self) -> None:
        """Send or resend all pending requests to the leader, and fail those past their deadline."""
        core = self.core
        if core.node_id in core.voters or self.timing.promotion_ms is None:
            self._promotion_at = float("inf")
        else:
            # Promote a member that rejoins after data loss sooner: its address is known to work, and the cluster
            # tolerates one failure less until it votes again.
            self._request_promotion(self.timing.heartbeat_ms if self.bootstrap.rejoined else self.timing.promotion_ms)
        if not self._pending or (now := self.clock()) < self.due_at:
            return
        self.expire(now)
        if now < self._sent_at + RETRY_S:
            return
        self._sent_at = now
        for number, request in list(self._pending.items()):
            if core.role == "leader":
                request.sent = True
                self.on_reply(self.handle_request(number, request.change))
            elif core.leader_id is not None and (request.sent or core.elections.has_live_leader):
                # While the leader is silent, hold a new request back, so that a timeout can report it as definitely not
                # applied.
                request.sent = True
                self.membership.outbox.send(core.leader_id, ChangeMembers(core.term, number, request.change))

    def expire(self, now: float) -> None:
        """Fail the requests whose deadline has passed."""
        for number, request in list(self._pending.items()):
            if request.deadline.has_passed(now):
                del self._pending[number]
                request.done(Unavailable(request.reason, definite=not request.sent))

    def _request_promotion(self, wait_ms: int) -> None:
        """Request promotion to voter once this learner has kept up for ``wait_ms``."""
        now, is_due = self.clock(), self.clock() >= self._promotion_at
        # On slow links, allow for the two round trips that ``age_us`` includes: from this node to the leader, and from
        # the leader to a quorum.
        keeps_up = self.core.age_us() <= PROMOTION_STALENESS_MAX_US + 2 * self.core.elections.timeout_extension * 1e6
        if is_due or self._promotion_at == float("inf") or not keeps_up:
            self._promotion_at = now + wait_ms / 1000
        if is_due and keeps_up and not self._pending:
            with suppress(Unavailable):  # a quarantined node must not be promoted, and retries later
                self.submit(
                    ConfigChange("promote", self.core.node_id), max(wait_ms, PROMOTION_TIMEOUT_MS), lambda _error: None
                )

    def on_reply(self, reply: MembersReply) -> None:
        """Handle the leader's reply to request ``reply.number``."""
        request = self._pending.get(reply.number)
        if request is None:
            return
        if reply.result == "later":
            request.reason = reply.reason
            return
        del self._pending[reply.number]
        request.done(None if reply.result == "done" else InvalidInput(reply.field, reply.reason))

    def on_removed(self) -> None:
        """Complete any request to remove this node, so that its caller gets a response before the node stops."""
        for number, request in list(self._pending.items()):
            if request.change == ConfigChange("remove", self.core.node_id):
                self.on_reply(MembersReply(number, "done"))

    def fail_all(self, reason: str) -> None:
        """Fail all pending requests with ``reason``."""
        requests, self._pending = self._pending, {}
        for request in requests.values():
            request.done(Unavailable(reason, definite=not request.sent))

    def describe(self) -> MemberList:
        """Return the status of all members, sorted by id."""
        core, links_up = self.core, self.membership.outbox.links_up
        leads, found = core.role == "leader", []
        for member in sorted(core.configuration.members, key=lambda member: member.node_id):
            node_id = member.node_id
            own, address = node_id == core.node_id, member.address or self.membership.address_of(node_id)
            stored = core.journal.last_index if own else core.match_index(node_id)
            behind = core.journal.last_index - stored if leads and stored else None
            text = None if address is None else format_address(address)
            found.append(
                MemberStatus(
                    node_id,
                    member.voter,
                    text,
                    own or node_id in links_up,
                    behind,
                    core.configuration.incarnation(node_id),
                )
            )
        return MemberList(tuple(found), core.configuration.removed)

    # -- as leader -----------------------------------------------------------------------------------------------------

    def handle_request(self, number: int, change: ConfigChange) -> MembersReply:
        """As leader, start ``change`` or report its progress."""
        config = self.core.configuration
        try:
            if change.verb == "lead":
                self._transfer_leadership_to(change.node_id)
                return MembersReply(number, "done")
            wanted = apply_change(config, change, self.membership.address_of)
            is_transferring = self.leadership.is_transferring
            reason = "a leadership transfer is in progress" if is_transferring else self.membership.change_blocker()
            if wanted != config and reason is None:
                self._begin(config, wanted, change)
                reason = "the change is not committed yet"
        except InvalidInput as exc:
            return MembersReply(number, "refused", exc.rule, exc.field)
        except _RetryLater as exc:
            reason = str(exc)
        return MembersReply(number, "done") if reason is None else MembersReply(number, "later", reason)

    def _begin(self, config: Configuration, wanted: Configuration, change: ConfigChange) -> None:
        """Append the configuration ``wanted``. Raises ``InvalidInput`` or ``_RetryLater``."""
        core = self.core
        if change.verb == "promote" and not self._is_caught_up(change.node_id, self.clock()):
            raise _RetryLater(f"{change.node_id} has not caught up yet, or does not respond")
        if change.verb == "add" and self.membership.address_of(core.node_id) is None:
            raise InvalidInput(
                "id", f"{core.node_id} does not listen for other members: set its peers and raft_listen first"
            )
        if change.node_id == core.node_id and change.verb == "remove":
            if core.alone:
                raise InvalidInput("id", f"{change.node_id} is the last voter")
            # PySyncObj counts the leader in every quorum, so the next leader has to remove this node.
            self.leadership.transfer_leadership(TRANSFER_TIMEOUT_MS, lambda: None)
            raise _RetryLater(f"{change.node_id} is the leader and must transfer leadership first")
        responsive = {core.node_id, *(peer for peer in core.peers() if self._is_responsive(peer, self.clock()))}
        voters = wanted.voters
        # Without a responsive quorum in the new configuration, the cluster could commit nothing, not even an undo.
        if voters != config.voters and len(voters & responsive) <= len(voters) // 2:
            silent = ", ".join(sorted(voters - responsive))
            raise InvalidInput("id", f"without a response from {silent}, the remaining members would not form a quorum")
        self.membership.append(wanted)

    def _transfer_leadership_to(self, node_id: str) -> None:
        """Start a leadership transfer and raise ``_RetryLater``, or return if ``node_id`` is already the leader.

        Raises ``InvalidInput`` if ``node_id`` is not a voter.
        """
        core = self.core
        if node_id == core.node_id:
            return
        if node_id not in core.voters:
            raise InvalidInput("id", f"{node_id} is a learner; the voters are {', '.join(sorted(core.voters))}")
        if not self.leadership.is_transferring:
            self.leadership.transfer_leadership(TRANSFER_TIMEOUT_MS, lambda: None, node_id, chosen=True)
        raise _RetryLater(f"{node_id} has not taken over leadership from {core.node_id} yet")

    def _is_responsive(self, peer: str, now: float) -> bool:
        return now - self.core.last_response_at(peer) < self.core.elections.timeout

    def _is_caught_up(self, peer: str, now: float) -> bool:
        core, member = self.core, self.core.configuration.find(peer)
        return (
            member is not None
            and member.journal_id != b""
            and core.match_index(peer) > 0
            and core.journal.last_index - core.match_index(peer) <= PROMOTION_LAG_MAX
            and (now - core.last_response_at(peer)) * 1000 < 2 * self.timing.heartbeat_ms
        )
