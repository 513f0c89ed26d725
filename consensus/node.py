"""Runs the engine on asyncio, TCP and real files, and exposes it to the API layer as a replicated registry."""

from __future__ import annotations

import asyncio
import logging
import random
import socket
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from artemis.access.actor import Actor
from artemis.cluster.members import Announce
from artemis.cluster.settings import DEFAULT_SETTINGS, setting_commands
from artemis.consensus.engine import Engine
from artemis.consensus.environment import Environment
from artemis.consensus.leadership import TRANSFER_TIMEOUT_MS
from artemis.consensus.members import ConfigChange
from artemis.consensus.messages import MemberLoad
from artemis.consensus.queries import MemberQueries
from artemis.consensus.settings import Limits, StartPolicy, Timing
from artemis.consensus.status import DurationHistogram, MemberList, NodeStatus, ServingStatus
from artemis.consensus.storage.disk import FileDisk, ThreadDiskQueue
from artemis.consensus.transport.address_cache import AddressCache
from artemis.consensus.transport.settings import TransportCounters
from artemis.consensus.transport.tcp import TcpTransport
from artemis.consensus.transport.tls import LinkTls
from artemis.consul.model import SetMemberMeta
from artemis.deduplication import RequestId
from artemis.errors import ArtemisError, Unavailable
from artemis.leases.evidence import Evidence
from artemis.model import Member, canonical, check_encoding
from artemis.outcomes import Outcome
from artemis.part import Command
from artemis.registry import Registry

ANNOUNCE_S = 0.2
"""Delay between attempts to store this member's address and settings in the registry (``announce``)."""

READY_POLL_S = 0.05
"""How often a starting node checks whether it can make its first announcement."""

ANNOUNCE_TIMEOUT_MS = 2000
ANNOUNCE_EXTENSION_MS_MAX = 30_000

MemberMeta = tuple[tuple[str, str], ...]


class RegistryNode:
    """Adapts the engine's callbacks to futures. Implements the ``ReplicatedRegistry`` protocol of ``api``."""

    def __init__(self, engine: Engine, loop: asyncio.AbstractEventLoop) -> None:
        self._engine = engine
        self._loop = loop
        self._first_announcement_pending = False

    @property
    def registry(self) -> Registry:
        """The applied state. Do not hold it across an ``await``: it may change or be replaced."""
        return self._engine.state.registry

    def propose(
        self,
        command: Command,
        *,
        request: RequestId | None = None,
        timeout_ms: int,
        extension_ms_max: int = 0,
        address: str | None = None,
        actor: Actor | None = None,
        linger_ms: int = 0,
    ) -> asyncio.Future[Outcome]:
        """Replicate ``command``. The future resolves to its outcome on this node, or fails with ``Unavailable``."""
        future: asyncio.Future[Outcome] = self._loop.create_future()

        def resolve(result: Outcome | ArtemisError) -> None:
            # The caller may have cancelled its future. The proposal continues.
            if future.done():
                return
            if isinstance(result, ArtemisError):
                future.set_exception(result)
            else:
                future.set_result(result)

        self._engine.proposals.propose(
            command,
            request,
            timeout_ms,
            resolve,
            address,
            extension_ms_max=extension_ms_max,
            actor=actor,
            linger_ms=linger_ms,
        )
        # The caller has already batched these renewals, so do not wait for another slow event-loop iteration.
        if command.is_renewal and self._engine.timer.is_starved:
            self._engine.timer.step_now()
        return future

    def barrier(self, *, timeout_ms: int, extension_ms_max: int = 0) -> asyncio.Future[None]:
        """Wait until the applied state holds every write acknowledged before this call."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._engine.reads.barrier(timeout_ms, _completion(future), extension_ms_max=extension_ms_max)
        return future

    def applied(self, revision: int, *, timeout_ms: int, extension_ms_max: int = 0) -> asyncio.Future[None]:
        """Wait until the applied revision is at least ``revision``."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._engine.reads.applied(revision, timeout_ms, _completion(future), extension_ms_max=extension_ms_max)
        return future

    def status(self) -> NodeStatus:
        """Return the current status of this node."""
        status = self._engine.readiness.status()
        if self._first_announcement_pending and status.ready:
            # Until the first announcement, the cluster may have the default quota, and lists no address for this node.
            reasons = (*status.reasons, "starting: storing this node's address and settings")
            return replace(status, reasons=reasons, joined=False)
        return status

    def has_journal_failed(self) -> bool:
        """Whether a write of the journal has failed, and no repair has succeeded since."""
        return self._engine.journal.failure is not None

    def is_about_to_stop(self) -> bool:
        """Whether a running cluster has rejected this node's data, and only the replies of other peers are awaited."""
        return self._engine.bootstrap.is_unwanted

    def serving_status(self) -> ServingStatus:
        """Return the part of the status that requests need."""
        return self._engine.readiness.serving_status()

    def members(self) -> MemberList:
        """Return the members in this node's active configuration."""
        return self._engine.changes.describe()

    def change_members(
        self, change: ConfigChange, *, timeout_ms: int, extension_ms_max: int = 0
    ) -> asyncio.Future[None]:
        """Request a membership change, and wait until it is committed."""
        future: asyncio.Future[None] = self._loop.create_future()
        self._engine.changes.submit(change, timeout_ms, _completion(future), extension_ms_max=extension_ms_max)
        return future

    def on_applied(self, listener: Callable[[int], None]) -> None:
        """Call ``listener`` with the applied index whenever it advances. The listener must not raise or block."""
        self._engine.applier.listeners.append(listener)

    def on_entry(self, listener: Callable[[int, bytes | None], None]) -> None:
        """Call ``listener`` with the index and bytes of each entry just before it is applied.

        The bytes are None when a snapshot is about to replace the registry. The listener must not raise or block.
        """
        self._engine.applier.copies.append(listener)

    async def announce(self, member: Member, meta: MemberMeta = (), settings: Mapping[str, int] = {}) -> None:
        """Store this node's HTTP address, Consul metadata and cluster-wide ``settings``, retrying until it succeeds.

        Other cluster-wide settings keep their values. If members disagree, the last write wins.
        """
        while True:
            if self.status().ready:
                try:
                    await self._announce_once(member, meta, settings)
                    self._first_announcement_pending = False
                    return
                except Unavailable as exc:
                    log.debug("not announced yet: %s", exc)
                    # Cleared even after a failure. Otherwise a setting that an older member does not support would keep
                    # this node in the "starting" state until that member is upgraded.
                    self._first_announcement_pending = False
            await asyncio.sleep(READY_POLL_S if self._first_announcement_pending else ANNOUNCE_S)

    async def _announce_once(self, member: Member, meta: MemberMeta, settings: Mapping[str, int]) -> None:
        propose = partial(self.propose, timeout_ms=ANNOUNCE_TIMEOUT_MS, extension_ms_max=ANNOUNCE_EXTENSION_MS_MAX)
        if self.registry.members.get(member.node_id) != member:
            await propose(Announce(member))
        if self.registry.consul_nodes.member_meta.get(canonical(member.node_id), ()) != meta:
            await propose(SetMemberMeta(member.node_id, meta))
        if settings:
            # A command replaces a whole group of settings, so it must be made from the current values of the others.
            await self.barrier(timeout_ms=ANNOUNCE_TIMEOUT_MS, extension_ms_max=ANNOUNCE_EXTENSION_MS_MAX)
        for command in setting_commands(self.registry, settings):
            await propose(command)
            log.warning("this member changed a setting of the cluster: %s", command)


def _completion(future: asyncio.Future[None]) -> Callable[[ArtemisError | None], None]:
    def done(error: ArtemisError | None) -> None:
        if future.done():
            return
        if error is None:
            future.set_result(None)
        else:
            future.set_exception(error)

    return done


log = logging.getLogger("artemis.consensus")


VERIFY_FILES_S = 2.0
"""How often a node checks that its data files still exist. Each journal sync checks its own file."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The settings with which a node starts."""

    node_id: str
    peers: Mapping[str, tuple[str, int]]
    """The Raft address of every member by node id, including this node."""
    raft_socket: socket.socket | None
    """The socket for Raft connections, bound but not yet listening. None in a single-node cluster."""
    data_dir: Path
    member: Member
    """The HTTP address that this node announces."""
    cluster: str = "artemis"
    secrets: Sequence[bytes] = ()
    """Shared secrets. This node dials with the first and accepts any of them."""
    tls: LinkTls | None = None
    policy: StartPolicy = field(default_factory=StartPolicy)
    timing: Timing = field(default_factory=Timing)
    limits: Limits = field(default_factory=Limits)
    meta: MemberMeta = ()
    """The metadata of this member as a Consul node."""
    cluster_settings: Mapping[str, int] = field(default_factory=dict)
    """The cluster-wide settings that this member sets (``artemis.cluster.settings``)."""
    upgrade_hold: int | None = None
    """The log format beyond which this node keeps the cluster from advancing."""


class ConsensusNode(RegistryNode):
    """A running node with its sockets, files and disk threads."""

    def __init__(self, engine: Engine, transport: TcpTransport, queues: tuple[ThreadDiskQueue, ...]) -> None:
        """Use ``ConsensusNode.start`` instead."""
        super().__init__(engine, asyncio.get_running_loop())
        self._transport = transport
        self._queues = queues
        self._first_announcement_pending = True
        self._announcing: asyncio.Task[None] | None = None
        self._verifying: asyncio.TimerHandle | None = None
        self._unannounced: set[str] = set()
        """The names of the cluster-wide settings that the ``_announcing`` task is storing."""
        self._resetting: set[str] = set()
        """The names of those whose defaults it is storing."""
        self.queries = MemberQueries(engine.outbox.send, self._can_query)
        engine.on_query(self.queries.on_message)

    def _can_query(self, peer: str) -> bool:
        return peer in self._engine.outbox.links_up and peer not in self._engine.gate.refused

    @classmethod
    async def start(
        cls,
        config: NodeConfig,
        *,
        on_fatal: Callable[[str], None],
        on_recovered: Callable[[ConsensusNode], None] = lambda _node: None,
    ) -> ConsensusNode:
        """Recover from the data directory and start the engine.

        ``on_recovered`` is called when the snapshot is loaded, before any entry of the log is applied.
        ``on_fatal`` receives the reason if the node stops itself; the process should then exit. Raises ``DataDamaged``,
        ``InvalidInput`` or ``OSError`` with a message for the operator.
        """
        check_encoding()
        loop = asyncio.get_running_loop()
        rng = random.Random(random.SystemRandom().getrandbits(256))
        disk = FileDisk(config.data_dir)
        queues = (ThreadDiskQueue(loop), ThreadDiskQueue(loop))
        transport = TcpTransport(
            node_id=config.node_id,
            cluster=config.cluster,
            members=config.peers,
            secret=None,
            tls=config.tls,
            server_socket=config.raft_socket,
            rng=rng,
            address_cache=AddressCache(config.data_dir, queues[1]),
        )
        transport.set_secrets(config.secrets)
        env = Environment(
            clock=time.monotonic,
            rng=rng,
            scheduler=loop,
            disk=disk,
            disk_queue=queues[0],
            snapshot_queue=queues[1],
            transport=transport,
            addresses={} if config.raft_socket is None else config.peers,
            wall_ms=lambda: int(time.time() * 1000),
        )
        engine = None
        try:
            engine = Engine(
                node_id=config.node_id,
                members=tuple(sorted(config.peers)),
                cluster=config.cluster,
                env=env,
                timing=config.timing,
                limits=config.limits,
                on_fatal=on_fatal,
                policy=config.policy,
                upgrade_hold=config.upgrade_hold,
            )
            # This check needs the recovered cluster id, so that a node with the same id in another cluster does not
            # keep this node from starting.
            await transport.refuse_second_process()
        except BaseException:
            for queue in queues:
                queue.close()
            if engine is not None:
                engine.close()
            transport.close()
            disk.unlock()
            raise
        _log_recovery(engine, config)
        node = cls(engine, transport, queues)
        on_recovered(node)
        engine.start()
        await transport.start_server()
        node.announce_later(config.member, config.meta, config.cluster_settings)
        node._verify_files_later(disk)
        return node

    def _verify_files_later(self, disk: FileDisk) -> None:
        def verified(error: BaseException | None) -> None:
            self._engine.journal.on_maintenance_done(error)
            self._verify_files_later(disk)

        self._verifying = self._loop.call_later(VERIFY_FILES_S, self._queues[1].submit, disk.verify, verified)

    def on_peer_message(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` after each socket read from another member. Replaces the previous listener."""
        self._engine.after_message = listener

    def report_load(self, own_load: Callable[[], MemberLoad | None]) -> None:
        """Send the result of ``own_load`` to the other members with every state digest."""
        self._engine.digests.own_load = own_load

    def report_overload(self, evidence: Evidence) -> None:
        """Tell the cluster that this node misses client heartbeats. Call this every second during the overload."""
        self._engine.proposals.report_overload(self._engine.node_id, evidence)

    def peer_loads(self) -> dict[str, MemberLoad | None]:
        """Return the load of each other member that serves; None if it reports none."""
        return self._engine.digests.peer_loads()

    def set_upgrade_hold(self, hold: int | None) -> None:
        """Replace ``NodeConfig.upgrade_hold``."""
        self._engine.set_upgrade_hold(hold)

    def reconnect(self, secrets: Sequence[bytes]) -> None:
        """Reconnect to the other members, using these secrets and the current TLS settings."""
        self._transport.set_secrets(secrets)

    def rotate_secrets(self, secrets: Sequence[bytes]) -> None:
        """Switch to these secrets, and keep using the previous ones until all members have switched too."""
        self._transport.rotate_secrets(secrets)

    def rotation_laggards(self) -> list[str]:
        """Return the members that have not switched yet since ``rotate_secrets``."""
        return self._transport.rotation_laggards()

    def announce_later(self, member: Member, meta: MemberMeta = (), settings: Mapping[str, int] = {}) -> None:
        """Announce this node in the background, once it is ready.

        ``settings``: all the cluster-wide settings that it sets. Only those that are new since the last call are
        stored, so that an unrelated reload does not undo the change of another member.
        """
        digests = self._engine.digests
        former, digests.settings = digests.settings or {}, dict(settings)
        if digests.settings != former:
            digests.report()  # before the write, which another member would otherwise take for a lost setting
        self._announced = member, meta
        self._start_announcing(key for key, value in settings.items() if former.get(key) != value)

    def announce_again(self, keys: Sequence[str]) -> None:
        """Store some of the cluster-wide settings that this node sets once more, unless it is still announcing."""
        if keys and self._announcing is not None and self._announcing.done():
            self._start_announcing(keys)

    def reset_later(self, keys: Iterable[str]) -> None:
        """Store the defaults of cluster-wide settings that this node no longer sets, in the background."""
        self._start_announcing((), keys)

    def _start_announcing(self, keys: Iterable[str], resets: Iterable[str] = ()) -> None:
        # If the previous task was still running, its settings may not be stored yet and are carried over.
        if self._announcing is not None and not self._announcing.cancel():
            self._unannounced.clear()
            self._resetting.clear()
        self._unannounced.update(keys)
        self._resetting.update(resets)
        own = self._engine.digests.settings or {}
        settings = {key: DEFAULT_SETTINGS[key] for key in self._resetting}
        settings |= {key: value for key, value in own.items() if key in self._unannounced}
        self._announcing = self._loop.create_task(self.announce(*self._announced, settings))
        self._announcing.add_done_callback(_log_failure)

    def member_settings(self) -> dict[str, dict[str, int] | None]:
        """Return the cluster-wide settings that each member sets; None for one that does not report them."""
        digests = self._engine.digests
        found = {digests.node_id: digests.settings}
        for peer in digests.peers:
            report = digests.last_report(peer)
            found[peer] = None if report is None else report.settings
        return found

    async def close(self) -> None:
        """Transfer leadership, fail pending requests, and close files and connections."""
        self.queries.close()
        if self._announcing is not None:
            self._announcing.cancel()
        transferred: asyncio.Future[None] = self._loop.create_future()
        self._engine.leadership.transfer_leadership(
            TRANSFER_TIMEOUT_MS, lambda: None if transferred.done() else transferred.set_result(None)
        )
        await transferred
        if self._verifying is not None:
            self._verifying.cancel()
        for queue in self._queues:
            queue.close()
        self._engine.close()
        await self._transport.wait_closed()

    @property
    def transport_counters(self) -> TransportCounters:
        """The transport's counters since the start."""
        return self._transport.counters

    @property
    def journal_syncs(self) -> DurationHistogram:
        """Latency of the journal's disk syncs."""
        return self._engine.durability.syncs

    @property
    def commits(self) -> DurationHistogram:
        """Latency from append to apply, for the entries that this node appended as leader."""
        return self._engine.proposals.batcher.commits

    def disk_bytes(self) -> dict[str, int]:
        """Return the size of the files in the data directory, by kind."""
        return {"journal": self._engine.journal.disk_bytes, "snapshot": self._engine.snapshots.store.size_bytes}


def _log_failure(announcing: asyncio.Task[None]) -> None:
    """Log a failed announcement. The node would otherwise look healthy although clients never learn its address."""
    if not announcing.cancelled() and (error := announcing.exception()) is not None:
        log.error("this node could not announce its address", exc_info=error)


def _log_recovery(engine: Engine, config: NodeConfig) -> None:
    journal = engine.journal
    found = journal.recovery
    if found.created:
        log.info("%s holds no data yet", config.data_dir)
    else:
        log.info(
            "%s holds entries %d to %d, and a snapshot up to entry %d",
            config.data_dir,
            journal.first_index,
            journal.last_index,
            engine.snapshots.index,
        )
    if found.cut_bytes:
        log.warning(
            "cut %d bytes off the end of the journal: an unfinished write that was never acknowledged", found.cut_bytes
        )
    if not config.policy.bootstrap and (reason := engine.bootstrap.reason()) and len(config.peers) == 1:
        log.warning("%s", reason)
    if config.policy.rejoin and engine.bootstrap.done:
        log.warning("--rejoin has no effect: this member has its data. To discard it, empty %s first", config.data_dir)
