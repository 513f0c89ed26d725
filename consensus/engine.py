"""One cluster member as a state machine without IO.

Messages, timers and disk completions come in; messages, disk jobs and outcomes go out. Everything runs on one thread.

``Engine`` builds the components and schedules them. In a step the Raft core checks elections and commitment, queued
proposals become one log entry, waiting reads share one ReadIndex round, and the journal starts one sync. The requests
of one event-loop iteration share a step, so batching needs no timer. Incoming messages and completed syncs trigger a
step only if they leave work to do. That step runs immediately if there are too few requests to batch.

The lettered *hazards* are known failure modes of PySyncObj, listed in ``consensus/DESIGN.md``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import ParamSpec

from artemis.consensus.applied_state import AppliedState
from artemis.consensus.applier import Applier
from artemis.consensus.bootstrap import Bootstrap, warn_if_peers_changed
from artemis.consensus.credentials import Credentials
from artemis.consensus.deadline import Deadline
from artemis.consensus.digests import StateDigests
from artemis.consensus.dispatch import MessageDispatcher
from artemis.consensus.durability import Durability, Outbox
from artemis.consensus.environment import Environment
from artemis.consensus.format_gate import FormatGate
from artemis.consensus.identities import Identities
from artemis.consensus.joins import Joins
from artemis.consensus.leadership import Leadership
from artemis.consensus.member_changes import MemberChanges
from artemis.consensus.membership import Membership
from artemis.consensus.messages import Message, Query, QueryReply
from artemis.consensus.pace import Pace
from artemis.consensus.proposals import Proposals
from artemis.consensus.raft import syncobj
from artemis.consensus.raft.core import RaftCore
from artemis.consensus.raft.staleness import StalenessBound
from artemis.consensus.reachability import Reachability
from artemis.consensus.readiness import Readiness
from artemis.consensus.reads import Reads
from artemis.consensus.response_times import ResponseTimes
from artemis.consensus.rollback_detection import RollbackDetector
from artemis.consensus.settings import Limits, StartPolicy, Timing
from artemis.consensus.snapshotting import SnapshotManager
from artemis.consensus.status import REMOVED, Role
from artemis.consensus.storage.journal import Journal
from artemis.consensus.storage.snapshot_store import SnapshotStore, check_formats
from artemis.consensus.succession import Succession
from artemis.consensus.timer import Timer
from artemis.errors import Unavailable
from artemis.registry import Registry

P = ParamSpec("P")

log = logging.getLogger("artemis.consensus")

APPLY_WAIT_S = 0.001
"""How long a follower may postpone applying entries, so that its journal sync can run first. The disk thread cannot run
while the engine's thread applies entries, so the next commit would wait for the apply and then for the sync."""


class Engine:
    """Wires the consensus components together and drives them. Construct it, then call ``start`` and ``close`` once."""

    def __init__(
        self,
        *,
        node_id: str,
        members: tuple[str, ...],
        cluster: str,
        env: Environment,
        timing: Timing,
        limits: Limits,
        on_fatal: Callable[[str], None],
        policy: StartPolicy = StartPolicy(),  # noqa: B008 (immutable)
        upgrade_hold: int | None = None,
    ) -> None:
        """Recover from ``env.disk``. Raises ``DataDamaged``, ``InvalidInput`` or ``OSError`` with an operator message.

        ``on_fatal`` receives the reason when the node stops itself; the process should then exit.
        ``upgrade_hold`` is the log format beyond which this node keeps the cluster from advancing.
        """
        timing.validate()
        limits.validate()
        self.node_id = node_id
        self._env = env
        self._on_fatal = on_fatal
        self.after_message: Callable[[], None] = lambda: None
        """Called after each socket read from a peer. Must not raise."""
        self._seen_leadership: tuple[int, str | None] = (0, None)
        self._clock = clock = env.clock
        self._timing = timing
        self._limits = limits
        syncobj.activate(clock, env.rng)
        self.journal = Journal.open(
            env.disk, node_id=node_id, cluster=cluster, wall_ms=env.wall_ms(), rng=env.rng, precheck=check_formats
        )
        store = SnapshotStore.open(env.disk, cluster)
        # Request numbers and timestamps start at random values, so that replies to an earlier process do not match.
        request_base, stamp_base = env.rng.getrandbits(51), env.rng.getrandbits(51)

        # Components are built bottom up. One that needs a later component gets a lambda, which looks it up when called.
        self._build_raft(members, stamp_base)
        self._build_state_machine(request_base, upgrade_hold)
        self._build_membership(members, policy, request_base)
        self._build_recovery(store)
        self._build_entry_points()

        self.snapshots.recover()
        warn_if_peers_changed(self.journal, node_id, members)
        self.rollback_detector.recover()
        self.membership.apply_configuration()
        self.journal.configurations.on_changed = self.membership.apply_configuration

    # -- wiring ------------------------------------------------------------------------------------------------------

    def _build_raft(self, members: tuple[str, ...], stamp_base: int) -> None:
        """Build the Raft core, and the timer, outbox and disk sync around it."""
        env, clock = self._env, self._clock
        self.state = AppliedState(Registry(), clock())
        self.timer = Timer(env.scheduler, clock, self._timing.timer_ms / 1000, step=self._step, tick=self._tick)
        self.outbox = Outbox(self.journal, env.transport.send)
        self.core = RaftCore(
            node_id=self.node_id,
            members=members,
            journal=self.journal,
            outbox=self.outbox,
            clock=self._clock,
            timing=self._timing,
            limits=self._limits,
            staleness=StalenessBound(len(members) // 2, stamp_base, clock()),
            apply=lambda index, payload: self.applier.apply(index, payload),
            may_campaign=self._may_campaign,
            on_role=self._on_role,
            send_snapshot=lambda peer: self.snapshots.send(peer),
            on_members_committed=lambda: self.membership.update_connections(),
            on_committed=self._on_committed,
            before_large_entry=self._before_large_entry,
            is_sync_late=lambda: self.durability.is_sync_late(),
            work=lambda: self.state.registry.work,
        )
        self.durability = Durability(
            journal=self.journal,
            queue=env.disk_queue,
            outbox=self.outbox,
            clock=self._clock,
            timer=self.timer,
            timing=self._timing,
            on_synced=self._on_synced,
            stop=self.fail,
        )
        self.pace = Pace(self.core, clock)
        self.timer.allowance = self.pace.request_allowance

    def _build_state_machine(self, request_base: int, upgrade_hold: int | None) -> None:
        """Build the write path, the read path, and the components that apply and verify entries."""
        self.reachability = Reachability(self.core, self.outbox, self._env.transport, self._clock)
        self.digests: StateDigests = StateDigests(
            node_id=self.node_id,
            peers=self.core.peers(),
            state=self.state,
            clock=self._clock,
            send=self.outbox.send_when_durable,
            limits=self._limits,
            on_quarantined=self._on_quarantined,
            reached=self.reachability.reached,
            own_slowness=lambda: self.response_times.slowness(),
            hold=upgrade_hold,
        )
        self.gate = FormatGate(self.core, self.state, self.outbox, self._env.transport, self.digests)
        self.proposals = Proposals(
            core=self.core,
            state=self.state,
            outbox=self.outbox,
            clock=self._clock,
            timer=self.timer,
            limits=self._limits,
            rng=self._env.rng,
            pace=self.pace,
            refuse_if_stopped=self._refuse_if_stopped,
            digests=self.digests,
            gate=self.gate,
        )
        self.reads = Reads(
            core=self.core,
            state=self.state,
            outbox=self.outbox,
            clock=self._clock,
            timer=self.timer,
            limits=self._limits,
            base=request_base,
            refuse_if_stopped=self._refuse_if_stopped,
            gate=self.gate,
        )
        self.response_times: ResponseTimes = ResponseTimes(
            node_id=self.node_id,
            outbox=self.outbox,
            clock=self._clock,
            wall_ms=self._env.wall_ms,
            timer=self.timer,
            durability=self.durability,
            digests=self.digests,
            stamp_base=request_base,
        )
        succession = Succession(
            core=self.core,
            clock=self._clock,
            durability=self.durability,
            digests=self.digests,
            response_times=self.response_times,
            pace=self.pace,
        )
        self.applier = Applier(
            state=self.state,
            clock=self._clock,
            proposals=self.proposals,
            reads=self.reads,
            digests=self.digests,
            before_fan_out=self._before_large_entry,
            on_slow_entry=self._on_slow_entry,
        )
        self.leadership = Leadership(
            core=self.core,
            state=self.state,
            outbox=self.outbox,
            clock=self._clock,
            wall_ms=self._env.wall_ms,
            timer=self.timer,
            batcher=self.proposals.batcher,
            read_index=self.reads.read_index,
            gate=self.gate,
            pace=self.pace,
            succession=succession,
            timing=self._timing,
            limits=self._limits,
        )

    def _build_membership(self, members: tuple[str, ...], policy: StartPolicy, request_base: int) -> None:
        """Build the components that decide who belongs to the cluster."""
        configured = tuple(name for name in members if name != self.node_id)
        self.identities = Identities(
            core=self.core,
            outbox=self.outbox,
            transport=self._env.transport,
            clock=self._clock,
            bootstraps_alone=policy.bootstrap and not configured,
            on_rejected=lambda peer: self.membership.forget(peer),
        )
        self.bootstrap = Bootstrap(
            core=self.core,
            outbox=self.outbox,
            clock=self._clock,
            identities=self.identities,
            configured=configured,
            policy=policy,
            stop=self.fail,
        )
        self.membership = Membership(
            core=self.core,
            outbox=self.outbox,
            timer=self.timer,
            transport=self._env.transport,
            identities=self.identities,
            rng=self._env.rng,
            digests=self.digests,
            read_index=self.reads.read_index,
            addresses=self._env.addresses,
            on_dropped=self.on_disconnected,
        )
        self.changes = MemberChanges(
            core=self.core,
            membership=self.membership,
            leadership=self.leadership,
            bootstrap=self.bootstrap,
            clock=self._clock,
            timer=self.timer,
            timing=self._timing,
            last_number=request_base,
            refuse_if_stopped=self._refuse_if_stopped,
        )

    def _build_recovery(self, store: SnapshotStore) -> None:
        """Build snapshots and rollback detection. Both write on the snapshot queue, so that they do not delay the
        journal's queue."""
        queue = self._env.snapshot_queue
        self.rollback_detector = RollbackDetector(
            core=self.core, outbox=self.outbox, clock=self._clock, disk=self._env.disk, queue=queue
        )
        self.snapshots = SnapshotManager(
            core=self.core,
            state=self.state,
            outbox=self.outbox,
            clock=self._clock,
            timer=self.timer,
            digests=self.digests,
            store=store,
            queue=queue,
            limits=self._limits,
            replace_state=self.applier.replace,
            on_installed=self.bootstrap.on_installed,
        )

    def _build_entry_points(self) -> None:
        """Build the components that depend on most others: the status report, join handling and message dispatch."""
        self.readiness = Readiness(
            core=self.core,
            state=self.state,
            outbox=self.outbox,
            clock=self._clock,
            timer=self.timer,
            durability=self.durability,
            digests=self.digests,
            gate=self.gate,
            bootstrap=self.bootstrap,
            snapshots=self.snapshots,
            changes=self.changes,
            reachability=self.reachability,
            response_times=self.response_times,
            pace=self.pace,
        )
        joins = Joins(
            core=self.core,
            outbox=self.outbox,
            membership=self.membership,
            read_index=self.reads.read_index,
            snapshots=self.snapshots,
        )
        self._dispatcher = MessageDispatcher(
            core=self.core,
            outbox=self.outbox,
            leadership=self.leadership,
            proposals=self.proposals,
            reads=self.reads,
            digests=self.digests,
            gate=self.gate,
            rollback_detector=self.rollback_detector,
            bootstrap=self.bootstrap,
            snapshots=self.snapshots,
            membership=self.membership,
            changes=self.changes,
            identities=self.identities,
            joins=joins,
            reachability=self.reachability,
            response_times=self.response_times,
        )

    # -- lifecycle -----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Connect to the other members and start the timer."""
        self._env.transport.start(self)
        if self.core.alone:
            self.core.elections.campaign_now()
        # Once this first barrier passes, the node has applied everything that was committed before it started.
        self.reads.barriers.join(Deadline(float("inf")), self.readiness.on_caught_up)
        self._tick()

    def close(self) -> None:
        """Stop the engine. Pending requests fail, but writes already sent to a leader may still be applied."""
        self._stop("this node is stopping")
        self.rollback_detector.close()
        self.journal.close()

    def set_upgrade_hold(self, hold: int | None) -> None:
        """Change the upgrade hold of the running node. Once no member has a hold, the cluster switches to the newest
        log format."""
        self._guarded(self.digests.set_hold, hold)
        self.timer.wake()

    def fail(self, reason: str) -> None:
        """Stop because continuing could corrupt or lose data. The process is expected to exit."""
        if self.readiness.stopped is None:
            log.critical("this node stops: %s", reason)
            self._stop(f"this node has stopped: {reason}")
            self._on_fatal(reason)

    def _stop(self, reason: str) -> None:
        self.readiness.stopped = self.readiness.stopped or reason
        self.timer.stop()
        self._fail_requests(reason)
        self._env.transport.close()

    def _refuse_if_stopped(self) -> None:
        """Raise ``Unavailable`` if this node is stopped or quarantined."""
        reason, differs = self.readiness.stopped, self.digests.reason()
        if reason is None and differs is not None:
            reason = f"this node is quarantined: {differs}"
        if reason is not None:
            raise Unavailable(reason, definite=True)

    def _fail_requests(self, reason: str) -> None:
        """Fail all pending proposals, reads and membership changes."""
        self.readiness.invalidate()
        self.proposals.pending.fail_all(reason)
        self.proposals.large_writes.fail_all(reason)
        self.reads.fail_all(reason)
        self.changes.fail_all(reason)

    def _on_quarantined(self, reason: str) -> None:
        """Fail all pending requests: the state has diverged, so no outcome or read from it can be trusted."""
        self._fail_requests(reason)
        self.timer.wake()

    # -- stepping ------------------------------------------------------------------------------------------------------

    def _tick(self) -> None:
        """Check deadlines and run periodic work, then request a step even if no message has arrived."""
        stalled = self.timer.after_stall()
        self.response_times.tick()
        estimate = self.response_times.estimate()
        self.pace.update(estimate, was_paused=self.timer.stalls.reason(self._clock()) is not None)
        if stalled:
            # After a stall, read the messages that piled up before treating any timeout as real.
            self.timer.set(self.timer.grace_until)
            if self.core.role == "leader":
                self.timer.wake()  # a leader must send its heartbeat without delay
            return
        now = self._clock()
        self.proposals.pending.expire(now)
        self.reads.expire(now)
        self.readiness.observe(now)
        self.snapshots.tick()
        self.digests.advance_scrub(now)
        self.rollback_detector.tick()
        # Peers that have refused this node's former version wait for a report before they elect a leader with it.
        if self.core.elections.has_live_leader or not self.gate.is_open:
            self.digests.tick()
        if self.core.role == "leader":
            self._guarded(self.leadership.transfer_if_slow, estimate)
        self.bootstrap.tick()
        if (refusal := self.readiness.start_refusal()) is not None:
            self.fail(refusal)
        self.timer.wake()

    def _step(self) -> None:
        self._guarded(self._advance)
        if not self.timer.is_set:
            self.timer.set(self._due_at())

    def _due_at(self) -> float:
        """Return when a component must next act without any incoming message, in monotonic seconds."""
        requests = min(self.proposals.pending.due_at, self.reads.due_at, self.changes.due_at)
        if len(self.proposals.large_writes):
            requests = min(requests, self.proposals.large_writes.due_at(self._clock()))
        if not self.bootstrap.done:
            return min(requests, self.bootstrap.due_at)
        return min(requests, self.core.due_at(self._clock()), self.leadership.due_at, self.durability.due_at)

    @property
    def _settled(self) -> bool:
        """True if no event has left work for a step. New requests do not count, because they schedule their own."""
        core, now = self.core, self._clock()
        return (
            not self.journal.is_sync_due
            and not core.unfinished
            and not self.proposals.is_blocked
            and self.reads.barriers.idle
            and self.leadership.idle
            and self.changes.idle
            and (core.term, core.leader_id) == self._seen_leadership
            and self.bootstrap.done
            and now < core.due_at(now)  # else an election is due
        )

    @property
    def _is_urgent(self) -> bool:
        """Whether to step and send at once, instead of in the next event-loop iteration.

        With many requests, waiting is better: larger batches cost less per request. A process that is short of CPU
        never waits, because its iterations take too long.
        """
        requests = len(self.proposals.pending)
        if not self.reads.barriers.idle:
            requests += len(self.reads.barriers)
        return (requests < 2 and self.proposals.batcher.in_flight < 2) or self.timer.is_starved

    def _advance(self) -> None:
        if self.bootstrap.done:
            self._participate()
        else:
            self.changes.expire(self._clock())
            self._advance_large_writes()
        if self._is_urgent:
            # Send Raft messages now, ahead of the client responses and watch messages that this step has triggered.
            self._env.transport.flush()
        self.durability.sync()

    def _participate(self) -> None:
        core, stalled = self.core, self.timer.after_stall()
        # A single voter is its own quorum, so the core would otherwise commit entries that are not on disk yet.
        may_commit = self.journal.synced_lsn == self.journal.lsn if core.alone else not stalled
        if may_commit:
            applied = core.applied_index
            core.tick()
            if core.behind and core.applied_index > applied:
                self.timer.wake()  # apply the next slice after the messages that arrived meanwhile
        if core.role == "leader" and (not self._may_campaign() or self.leadership.was_stalled):
            held = None if self.gate.may_lead else "a member holds an older log format"
            reason = self.durability.reason() or self.digests.quarantined or held or "its event loop stalled"
            log.warning("this node steps down as leader: %s", reason)
            core.elections.step_down()
        if stalled and core.role == "leader":
            core.on_stalled()
            self._env.transport.flush()
        if (core.term, core.leader_id) != self._seen_leadership:
            self._notice_leadership()
        self._advance_large_writes()
        if len(self.proposals.pending):
            self.proposals.forward()
        if core.role == "leader":
            self.leadership.advance()
            if not self.leadership.is_transferring:
                self.membership.assign_cluster_id()
        self.reads.advance()
        self.changes.advance()

    def _advance_large_writes(self) -> None:
        large_writes = self.proposals.large_writes
        if len(large_writes):
            now = self._clock()
            large_writes.advance(now)
            self.timer.set_by(large_writes.due_at(now))

    def _notice_leadership(self) -> None:
        self._seen_leadership = term, leader = self.core.term, self.core.leader_id
        if leader is not None:
            log.info("term %d: leader is %s", term, leader)
        # Repeat the pending ReadIndex requests, which the previous leader may never answer.
        self.reads.barriers.restart()

    def _guarded(self, call: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Run ``call`` with PySyncObj bound to this engine's clock. Any exception stops the node.

        After an exception the state may be half changed, and the library would retry the failing entry forever or
        apply it twice (hazards F1, F2).
        """
        if self.timer.stopped:
            return
        syncobj.activate(self._clock, self._env.rng)
        self.readiness.invalidate()
        try:
            call(*args, **kwargs)
        except Exception as exc:  # any exception stops the node, as the docstring explains
            log.exception("unexpected error in the engine")
            self.fail(f"{type(exc).__name__}: {exc}")

    # -- transport and disk events -------------------------------------------------------------------------------------

    def on_connected(self, peer: str) -> None:
        """Tell the components that the connection to ``peer`` is up."""
        self.outbox.on_connected(peer)
        # Order matters: the peer must get the credentials, then the rollback index, before any Raft message.
        self.identities.on_connected(peer)
        self.rollback_detector.on_connected(peer)
        self.membership.on_connected(peer)
        self._guarded(self.core.on_connected, peer)
        self.reachability.on_connected(peer)
        self.digests.on_connected(peer)
        if peer == self.core.leader_id:
            self.reads.barriers.restart()
        self.timer.wake()

    def on_disconnected(self, peer: str) -> None:
        """Tell the components that the connection to ``peer`` is down."""
        self.outbox.on_disconnected(peer)
        self._guarded(self.core.on_disconnected, peer)
        self.digests.on_disconnected(peer)
        self.response_times.on_disconnected(peer)
        self.snapshots.on_disconnected(peer)
        self.bootstrap.on_disconnected(peer)

    def on_removed(self, peer: str) -> None:
        """Stop, because ``peer`` reports that this node was removed from the cluster."""
        self.changes.on_removed()
        log.warning(
            "%s says that this node was removed, or replaced by one that rejoined. To make it a member again, empty"
            " data_dir, run artemis member add unless artemis member list shows it, and start it with --rejoin",
            peer,
        )
        self.fail(REMOVED)

    def on_credentials(self, peer: str, credentials: Credentials) -> None:
        """Record the credentials presented on a new connection from ``peer``."""
        self._guarded(self.identities.on_credentials, peer, credentials)

    def on_foreign(self, peer: str) -> None:
        """Record that the node at the address of ``peer`` belongs to another cluster."""
        self.identities.on_foreign(peer)

    def on_message(self, peer: str, message: Message) -> None:
        """Dispatch a message. Any resulting work, such as a sync or a step, is started by ``on_read_finished``."""
        self._guarded(self._dispatcher.receive, peer, message)

    def on_query(self, listener: Callable[[str, Query | QueryReply], None]) -> None:
        """Pass the messages of ``queries`` to ``listener``, which must not raise or block."""
        self._dispatcher.on_query = listener

    def on_read_finished(self) -> None:
        """Act on the messages of one socket read. If a periodic tick is almost due, run it now to save a wake-up."""
        is_storing = self.journal.is_sync_due and self.core.role == "follower"
        if is_storing:
            self._guarded(self.durability.sync)
        has_requests = len(self.proposals.pending) > 0 or not self.reads.barriers.idle
        if is_storing and self.core.behind and not has_requests:
            self.timer.wake_within(APPLY_WAIT_S)
        else:
            self._react()
        self.timer.tick_early()
        self.after_message()

    def _on_synced(self) -> None:
        self._env.transport.flush()  # the acknowledgements that waited for this sync
        self.core.elections.on_synced()
        self._guarded(self.core.replication.on_synced)
        self._react()

    def _react(self) -> None:
        """Run or schedule a step if an event has left work to do."""
        if self._settled:
            return
        if self._is_urgent:
            self.timer.step_now()
        else:
            self.timer.wake()

    # -- Raft core callbacks -------------------------------------------------------------------------------------------

    def _may_campaign(self) -> bool:
        return self.durability.healthy and self.digests.quarantined is None and self.gate.may_lead

    def _on_committed(self) -> None:
        """Let the followers apply the committed entries at the same time as their leader."""
        if self.core.role == "leader":
            self.leadership.on_committed(only_renewals=self.proposals.pending.has_only_renewals)
            self._env.transport.flush()

    def _before_large_entry(self) -> None:
        """Flush outgoing messages before a large entry blocks the event loop.

        The leader announces the commit first, so that all members apply the entry at the same time. Otherwise the
        followers would wait for a leader that is busy with an entry of which they know nothing.
        """
        if self.core.role == "leader":
            self.leadership.announce()
        self._env.transport.flush()

    def _on_slow_entry(self, seconds: float, is_large: bool) -> None:
        """Record that an entry took ``seconds`` to apply, so that the delay is not mistaken for a node failure."""
        self.timer.after_stall(seconds)
        self.pace.on_slow_entry(seconds, is_large=is_large)
        self.proposals.large_writes.on_slow_entry(seconds, self._clock())

    def _on_role(self, role: Role) -> None:
        """Drop all leader state at a role change. Nothing carries over from one leadership to the next."""
        log.info("term %d: this node is now %s", self.core.term, role)
        self.leadership.reset()
        self.snapshots.stop_sending()
