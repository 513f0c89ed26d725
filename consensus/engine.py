"""One member of the cluster, without IO.

Messages, timers and disk completions come in; messages, disk jobs and outcomes go out. Everything runs on one thread.

``Engine`` builds the parts and decides who acts when. A step runs once per event-loop turn in which something happened,
however many messages arrived: the core checks elections and commitment, waiting proposals become one log entry, waiting
reads share one round, and the journal starts one sync. So batching needs no timer.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import ParamSpec

from artemis.consensus.acknowledged import Acknowledged
from artemis.consensus.admission import Admission, warn_of_settings
from artemis.consensus.applied_state import AppliedState
from artemis.consensus.applier import Applier
from artemis.consensus.credentials import Credentials
from artemis.consensus.digests import StateDigests
from artemis.consensus.dispatch import Dispatch
from artemis.consensus.durability import Durability, Outbox
from artemis.consensus.identities import Identities
from artemis.consensus.joins import Joins
from artemis.consensus.leadership import Leadership
from artemis.consensus.member_changes import MemberChanges
from artemis.consensus.membership import Membership
from artemis.consensus.messages import Message
from artemis.consensus.proposals import Proposals
from artemis.consensus.raft import syncobj
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.raft.staleness import StalenessBound
from artemis.consensus.readiness import Readiness
from artemis.consensus.reads import Reads
from artemis.consensus.settings import Bounds, StartPolicy, Timing
from artemis.consensus.snapshotting import SnapshotManager
from artemis.consensus.status import REMOVED, Role
from artemis.consensus.storage.journal import Journal
from artemis.consensus.storage.snapshot_store import SnapshotStore, check_formats
from artemis.consensus.timer import Timer
from artemis.consensus.world import World
from artemis.errors import Unavailable
from artemis.registry import Registry

P = ParamSpec("P")

log = logging.getLogger("artemis.consensus")


class Engine:
    """One member. Construct it, call ``start``, and ``close`` it once."""

    def __init__(
        self,
        *,
        node_id: str,
        members: tuple[str, ...],
        cluster: str,
        world: World,
        timing: Timing,
        bounds: Bounds,
        on_fatal: Callable[[str], None],
        policy: StartPolicy = StartPolicy(),  # noqa: B008 (immutable)
    ) -> None:
        """Recover from ``world.disk``. ``on_fatal`` gets the reason when the node stops itself; the process should end.

        Raises ``DataDamaged``, ``InvalidInput`` or ``OSError`` with a message for the operator.
        """
        timing.validate()
        bounds.validate()
        self.node_id = node_id
        self._world = world
        self._on_fatal = on_fatal
        self._seen: tuple[int, str | None] = (0, None)
        self._clock = clock = world.clock
        syncobj.activate(clock, world.rng)
        self.journal = Journal.open(
            world.disk, node_id=node_id, cluster=cluster, wall_ms=world.wall_ms(), rng=world.rng, precheck=check_formats
        )
        store = SnapshotStore.open(world.disk, cluster)
        read_base, stamp_base = world.rng.getrandbits(51), world.rng.getrandbits(51)
        self.state = AppliedState(Registry(), clock())
        self.timer = Timer(world.scheduler, clock, timing.timer_ms / 1000, step=self._step, tick=self._tick)
        self.outbox = Outbox(self.journal, world.links.send)
        self.core = RaftCore(
            node_id,
            members,
            self.journal,
            self.outbox,
            clock,
            timing,
            bounds,
            StalenessBound(len(members) // 2, stamp_base, clock()),
            apply=lambda index, payload: self.applier.apply(index, payload),
            may_campaign=self._may_campaign,
            on_role=self._on_role,
            send_snapshot=lambda peer: self.snapshots.send(peer),
            on_members_committed=lambda: self.membership.connect(),
            work=lambda: self.state.registry.work,
        )
        self._make_parts(timing, bounds, store, read_base, members, policy)
        self.snapshots.recover()
        warn_of_settings(self.journal, node_id, members)
        self.acknowledged.recover()
        self.membership.follow()
        self.journal.configurations.on_changed = self.membership.follow

    def _make_parts(
        self,
        timing: Timing,
        bounds: Bounds,
        store: SnapshotStore,
        read_base: int,
        members: tuple[str, ...],
        policy: StartPolicy,
    ) -> None:
        """Build the parts, bottom up. Each one gets the parts that it uses."""
        core, state, outbox, clock, timer = self.core, self.state, self.outbox, self._clock, self.timer
        self.durability = durability = Durability(
            self.journal, self._world.disk_queue, outbox, clock, timer, timing, self._on_synced, self.fail
        )
        self.proposals = proposals = Proposals(core, state, outbox, clock, timer, bounds, self._refuse_if_stopped)
        self.reads = reads = Reads(core, state, outbox, clock, timer, bounds, read_base, self._refuse_if_stopped)
        orderer, read_index = proposals.orderer, reads.read_index
        self.digests = digests = StateDigests(
            core.node_id, core.peers(), state, clock, outbox.send_when_durable, bounds, self._on_quarantined
        )
        links, configured = self._world.links, tuple(name for name in members if name != self.node_id)
        alone = policy.bootstrap and not configured
        self.identities = identities = Identities(
            core, outbox, links, clock, alone, lambda peer: self.membership.forget(peer)
        )
        self.admission = admission = Admission(core, outbox, clock, identities, configured, policy, self.fail)
        self.membership = membership = Membership(
            core,
            state,
            outbox,
            timer,
            links,
            identities,
            self._world.rng,
            digests,
            read_index,
            self._world.addresses,
            self.on_disconnected,
        )
        self.leadership = Leadership(
            core, state, outbox, clock, self._world.wall_ms, timer, orderer, read_index, digests, timing, bounds
        )
        self.changes = changes = MemberChanges(
            core, membership, self.leadership, admission, clock, timer, timing, read_base, self._refuse_if_stopped
        )
        self.applier = applier = Applier(state, clock, proposals, reads, digests)
        queue = self._world.snapshot_queue
        self.acknowledged = Acknowledged(core, outbox, clock, self._world.disk, queue)
        self.snapshots = snapshots = SnapshotManager(
            core, state, outbox, clock, timer, digests, store, queue, bounds, applier.replace, admission.on_installed
        )
        self.readiness = Readiness(
            core, state, outbox, clock, timer, durability, digests, admission, snapshots, changes
        )
        joins = Joins(core, outbox, membership, read_index, snapshots)
        self._dispatch = Dispatch(
            core,
            outbox,
            self.leadership,
            reads,
            digests,
            self.acknowledged,
            admission,
            snapshots,
            membership,
            changes,
            identities,
            joins,
        )

    # -- life --------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Connect to the other members and take part."""
        self._world.links.start(self)
        if self.core.alone:
            self.core.elections.campaign_now()
        # Once this first barrier passes, the node has applied everything that was committed before it started.
        self.reads.barriers.join(float("inf"), self.readiness.on_caught_up)
        self._tick()

    def close(self) -> None:
        """Stop taking part. Open requests fail; writes that were already sent to a leader may still be applied."""
        self._stop("this node is stopping")
        self.acknowledged.close()
        self.journal.close()

    def fail(self, reason: str) -> None:
        """Stop because continuing could corrupt or lose data. The process is expected to end."""
        if self.readiness.stopped is None:
            log.critical("this node stops: %s", reason)
            self._stop(f"this node has stopped: {reason}")
            self._on_fatal(reason)

    def _stop(self, reason: str) -> None:
        self.readiness.stopped = self.readiness.stopped or reason
        self.timer.stop()
        self._answer_all(reason)
        self._world.links.close()

    def _refuse_if_stopped(self) -> None:
        """Raise ``Unavailable`` if this node must not answer requests."""
        reason, differs = self.readiness.stopped, self.digests.reason()
        if reason is None and differs is not None:
            reason = f"this node is quarantined: {differs}"
        if reason is not None:
            raise Unavailable(reason, definite=True)

    def _answer_all(self, reason: str) -> None:
        """Fail all open proposals and reads."""
        self.readiness.changed()
        self.proposals.session.fail_all(reason)
        self.reads.fail_all(reason)
        self.changes.fail_all(reason)

    def _on_quarantined(self, reason: str) -> None:
        """The state is wrong, so no outcome and no read from it may be answered."""
        self._answer_all(reason)
        self.timer.wake()

    # -- the turn ----------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        """Check deadlines, and step even if no message arrived."""
        if self.timer.after_stall():
            self.timer.set(self.timer.grace_until)
            return
        now = self._clock()
        self.proposals.session.expire(now)
        self.reads.expire(now)
        self.readiness.look(now)
        self.snapshots.tick()
        self.acknowledged.tick()
        if self.core.elections.has_live_leader:
            self.digests.tick()
        self.admission.tick()
        if (refusal := self.readiness.start_refusal()) is not None:
            self.fail(refusal)
        self.timer.wake()

    def _step(self) -> None:
        self._guarded(self._advance)
        if not self.timer.is_set:
            self.timer.set(self._due_at())

    def _due_at(self) -> float:
        """The next time at which a part must act although nothing arrives, in monotonic seconds."""
        requests = min(self.proposals.session.due_at, self.reads.due_at, self.changes.due_at)
        if not self.admission.done:
            return min(requests, self.admission.due_at)
        return min(requests, self.core.due_at(self._clock()), self.leadership.due_at, self.durability.due_at)

    @property
    def _settled(self) -> bool:
        """True if another step would do nothing: no work is open, and nothing changed since the last step."""
        core, now = self.core, self._clock()
        return (
            self.journal.in_step
            and not core.unfinished
            and not len(self.proposals.session)
            and self.reads.barriers.idle
            and self.leadership.idle
            and self.changes.idle
            and (core.term, core.leader_id) == self._seen
            and self.admission.done
            and now < core.due_at(now)  # else an election is due
        )

    def _advance(self) -> None:
        if self.admission.done:
            self._take_part()
        else:
            self.changes.expire(self._clock())
        self.durability.sync()

    def _take_part(self) -> None:
        core, stalled = self.core, self.timer.after_stall()
        # A lone node is its own majority: its core would commit entries that are not on disk yet.
        may_commit = self.journal.synced_lsn == self.journal.lsn if core.alone else not stalled
        if may_commit:
            applied = core.applied_index
            core.tick()
            if core.behind and core.applied_index > applied:
                self.timer.wake()  # apply the next slice after the messages that arrived meanwhile
        if core.role == "leader" and (not self._may_campaign() or self.leadership.interrupted):
            reason = self.durability.reason() or self.digests.quarantined or "it stood still"
            log.warning("this node stops leading: %s", reason)
            core.elections.step_down()
        if (core.term, core.leader_id) != self._seen:
            self._notice_leadership()
        if len(self.proposals.session):
            self.proposals.hand_over()
        if core.role == "leader":
            self.leadership.advance()
            if not self.leadership.resigning:
                self.membership.assign_cluster_id()
        self.reads.advance()
        self.changes.advance()

    def _notice_leadership(self) -> None:
        self._seen = term, leader = self.core.term, self.core.leader_id
        if leader is not None:
            log.info("term %d: leader is %s", term, leader)
        self.reads.barriers.restart()

    def _guarded(self, call: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Call into the core on this engine's clock. Any exception stops the node.

        The library would retry a failing entry for ever or apply it twice (hazards F1, F2), and the state may be half
        changed.
        """
        if self.timer.stopped:
            return
        syncobj.activate(self._clock, self._world.rng)
        self.readiness.changed()
        try:
            call(*args, **kwargs)
        except Exception as exc:  # process boundary, see above
            log.exception("unexpected error in the engine")
            self.fail(f"{type(exc).__name__}: {exc}")

    # -- events of links (``world.LinkEvents``) and disks ------------------------------------------------------------

    def on_connected(self, peer: str) -> None:
        """See ``world.LinkEvents``."""
        self.outbox.on_connected(peer)
        self.identities.on_connected(peer)
        self.acknowledged.on_connected(peer)
        self.membership.on_connected(peer)
        self._guarded(self.core.on_connected, peer)
        self.digests.on_connected(peer)
        if peer == self.core.leader_id:
            self.reads.barriers.restart()
        self.timer.wake()

    def on_disconnected(self, peer: str) -> None:
        """See ``world.LinkEvents``."""
        self.outbox.on_disconnected(peer)
        self._guarded(self.core.on_disconnected, peer)
        self.digests.on_disconnected(peer)
        self.snapshots.on_disconnected(peer)
        self.admission.on_disconnected(peer)

    def on_removed(self, peer: str) -> None:
        """See ``world.LinkEvents``."""
        self.changes.on_removed()
        log.warning(
            "%s says that this node was removed, or replaced by one that rejoined. To make it a member again, empty"
            " data_dir, run artemis member add unless artemis member list shows it, and start it with --rejoin",
            peer,
        )
        self.fail(REMOVED)

    def on_credentials(self, peer: str, credentials: Credentials) -> None:
        """See ``world.LinkEvents``."""
        self._guarded(self.identities.on_credentials, peer, credentials)

    def on_foreign(self, peer: str) -> None:
        """See ``world.LinkEvents``."""
        self.identities.on_foreign(peer)

    def on_message(self, peer: str, message: Message) -> None:
        """See ``world.LinkEvents``."""
        self._guarded(self._dispatch.receive, peer, message)
        if not self._settled:
            self.timer.wake()

    def _on_synced(self) -> None:
        self._guarded(self.core.replication.on_synced)

    # -- callbacks of the core ---------------------------------------------------------------------------------------

    def _may_campaign(self) -> bool:
        return self.durability.healthy and self.digests.quarantined is None

    def _on_role(self, role: Role) -> None:
        """The role changed. Nothing carries over from one leadership to the next."""
        log.info("term %d: this node is now %s", self.core.term, role)
        self.leadership.reset()
        self.snapshots.stop_sending()
