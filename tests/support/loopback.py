"""The replicated registry in memory: several nodes on one log, each with its own state machine.

Proposals go through the real encoding and the real ``Registry.apply``. There is no network, disk or election. Instead,
tests set faults directly: no leader, a partitioned or lagging node, a lost response. Every async call yields to the
event loop, which exposes handlers that assume they are not interrupted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Literal

from artemis import snapshot
from artemis.access.actor import Actor
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.cluster.members import Announce
from artemis.commands import LOG_FORMAT, Proposal, decode_entry, encode_entry, encode_proposal
from artemis.consensus.members import ConfigChange, apply_change, format_address, initial_configuration
from artemis.consensus.status import MemberList, MemberStatus, NodeStatus, PeerStatus, ServingStatus
from artemis.deduplication import RequestId
from artemis.errors import InvalidInput, Unavailable
from artemis.model import Member
from artemis.outcomes import Outcome
from artemis.part import Command, StateLimits
from artemis.registry import Registry

START_CLOCK_MS = 1_000
EPOCH_MS = 1_699_999_999_000
"""The wall-clock time that corresponds to lease clock 0, used to timestamp entries."""


class LoopbackCluster:
    """The shared log and its nodes. ``clock_ms`` is the lease clock, which tests move with ``advance``."""

    def __init__(
        self,
        *node_ids: str,
        limits: StateLimits | None = None,
        log_format: int = LOG_FORMAT,
        region_id: str = "lab",
        url: str = "http://{}.test:8080",
    ) -> None:
        self.cluster_id = ""
        self.log: list[bytes] = []
        self.log_format = log_format
        self.clock_ms = START_CLOCK_MS
        self.term = 3
        self.leader_id: str | None = (node_ids or ("n1",))[0]
        self.order_delay_ms = 0
        """How far the lease clock advances between accepting a proposal and appending it to the log."""
        self.sweeps = True
        """Whether ``propose`` also finishes work deferred to later entries. If False, tests call ``advance``."""
        self.members = initial_configuration(node_ids or ("n1",))
        self.nodes = {node_id: LoopbackNode(self, node_id, limits) for node_id in node_ids or ("n1",)}
        for node_id in self.nodes:
            zone_id = "zone1" if node_id == "n1" else "zone2"
            self._append(
                Proposal(
                    origin=node_id,
                    incarnation=1,
                    seq=1,
                    request=None,
                    expires_at_ms=self.clock_ms,
                    command=Announce(
                        Member(node_id=node_id, url=url.format(node_id), region_id=region_id, zone_id=zone_id)
                    ),
                )
            )
        self.spread()

    def __getitem__(self, node_id: str) -> LoopbackNode:
        return self.nodes[node_id]

    def advance(self, ms: int) -> None:
        """Commit a step of the lease clock."""
        self.clock_ms += ms
        self.log.append(encode_entry(self.clock_ms, (), self.log_format, EPOCH_MS + self.clock_ms))
        self.spread()

    def restore(self, registry: Registry, at_ms: int) -> None:
        """Give the only node the state of a restored backup, and commit a first entry at wall clock ``at_ms``."""
        (node,) = self.nodes.values()
        node._registry, registry.applied_index = registry, len(self.log)
        self.log.append(encode_entry(self.clock_ms, at_ms=at_ms))
        self.spread()

    def order(self, proposal: Proposal) -> int:
        """Append the proposal's entry; returns its index."""
        self.clock_ms += self.order_delay_ms
        self._append(proposal)
        return len(self.log)

    def _append(self, proposal: Proposal) -> None:
        self.log.append(
            encode_entry(self.clock_ms, (encode_proposal(proposal),), self.log_format, EPOCH_MS + self.clock_ms)
        )

    def spread(self) -> None:
        for node in self.nodes.values():
            if node.follows:
                node.catch_up()


class LoopbackNode:
    """One member. Implements ``ReplicatedRegistry``.

    If ``follows`` is False, the node lags, and catches up only when it proposes or waits for a read. With ``cut_off``
    it cannot reach a quorum. The next ``loses_answers`` proposals are applied, but their responses are lost.
    ``delay_ms`` is the latency of a proposal or a read barrier.
    """

    def __init__(self, cluster: LoopbackCluster, node_id: str, limits: StateLimits | None) -> None:
        self.cluster = cluster
        self.node_id = node_id
        self.follows = True
        self.cut_off = False
        self.loses_answers = 0
        self.ready = True
        self.reasons: tuple[str, ...] = ()
        self.apply_lag_ms = 0
        self.delay_ms = 0
        self.allowance_ms = 0
        self.disconnected: set[str] = set()
        self.serving: dict[str, bool | None] = {}
        """What other members say of their state (``PeerStatus.serves``). By default all serve."""
        self.proposed: list[Command] = []
        self.barriers = 0
        self._registry = Registry(limits)
        self._seq = 1
        self._listeners: list[Callable[[int], None]] = []

    @property
    def registry(self) -> Registry:
        return self._registry

    async def propose(
        self,
        command: Command,
        *,
        request: RequestId | None = None,
        timeout_ms: int,
        extension_ms_max: int = 0,
        address: str | None = None,
        actor: Actor | None = None,
        linger_ms: int = 0,
    ) -> Outcome:
        await self._delay(timeout_ms, extension_ms_max)
        if self.cluster.leader_id is None:
            raise Unavailable("no leader is known", definite=True)
        self.proposed.append(command)
        if self.cut_off:
            raise Unavailable(f"no majority within {timeout_ms} ms", definite=False)
        self._seq += 1
        expires_at_ms = self.cluster.clock_ms + timeout_ms + min(self.allowance_ms, extension_ms_max)
        proposal = Proposal(self.node_id, 1, self._seq, request, expires_at_ms, command, address, actor)
        index = self.cluster.order(proposal)
        outcomes = self.catch_up()
        while self.cluster.sweeps and (self._registry.sweep or self._registry.consul_nodes.has_work(0)):
            self.cluster.advance(0)
            self.catch_up()
        self.cluster.spread()
        if self.loses_answers:
            self.loses_answers -= 1
            raise Unavailable(f"no response within {timeout_ms} ms", definite=False)
        outcome = outcomes[index]
        assert outcome is not None
        return outcome

    async def _delay(self, timeout_ms: int, extension_ms_max: int) -> None:
        await asyncio.sleep(0)
        for waited_ms in range(0, self.delay_ms, 100):
            if waited_ms >= timeout_ms + min(self.allowance_ms, extension_ms_max):
                raise Unavailable("the cluster is too slow", definite=True)
            await asyncio.sleep(0.1)

    async def barrier(self, *, timeout_ms: int, extension_ms_max: int = 0) -> None:
        self.barriers += 1
        await self._delay(timeout_ms, extension_ms_max)
        if self.cut_off or self.cluster.leader_id is None:
            raise Unavailable(f"no leader confirmed the read within {timeout_ms} ms", definite=True)
        self.catch_up()

    async def applied(self, revision: int, *, timeout_ms: int, extension_ms_max: int = 0) -> None:
        await asyncio.sleep(0)
        if not self.cut_off:
            self.catch_up()
        if self._registry.revision < revision:
            raise Unavailable(f"revision {revision} was not applied within {timeout_ms} ms", definite=True)

    def serving_status(self) -> ServingStatus:
        return self.status()

    def status(self) -> NodeStatus:
        leader_id = self.cluster.leader_id
        known_leader = leader_id is not None and not self.cut_off
        role: Literal["leader", "follower", "candidate"] = "follower" if known_leader else "candidate"
        return NodeStatus(
            node_id=self.node_id,
            role="leader" if known_leader and leader_id == self.node_id else role,
            term=self.cluster.term,
            leader_id=leader_id if known_leader else None,
            known_leader=known_leader,
            commit_index=len(self.cluster.log),
            applied_index=self._registry.applied_index,
            last_log_index=len(self.cluster.log),
            first_log_index=1,
            snapshot_index=0,
            apply_lag_ms=self.apply_lag_ms,
            allowance_ms=self.allowance_ms,
            ready=self.ready,
            reasons=self.reasons,
            cluster_id=self.cluster.cluster_id,
            peers=tuple(
                PeerStatus(peer, peer not in self.disconnected, None, self.serving.get(peer, True))
                for peer in self.cluster.nodes
                if peer != self.node_id
            ),
        )

    def install_snapshot(self, source: LoopbackNode) -> None:
        """Install a snapshot of ``source``, like a follower whose missing entries have been compacted."""
        self._registry = snapshot.decode(b"".join(snapshot.encode(source.registry.freeze())))
        for listener in self._listeners:
            listener(self._registry.applied_index)

    def members(self) -> MemberList:
        configuration, leads = self.cluster.members, self.cluster.leader_id == self.node_id
        rows = [
            MemberStatus(
                member.node_id,
                member.voter,
                format_address(member.address or (f"{member.node_id}.test", 9080)),
                member.node_id in self.cluster.nodes and member.node_id not in self.disconnected,
                (0 if member.voter else len(self.cluster.log)) if leads else None,
            )
            for member in configuration.members
        ]
        return MemberList(tuple(rows), configuration.removed)

    async def change_members(self, change: ConfigChange, *, timeout_ms: int, extension_ms_max: int = 0) -> None:
        await asyncio.sleep(0)
        if self.cut_off or self.cluster.leader_id is None:
            raise Unavailable(f"no majority within {timeout_ms} ms", definite=not self.cut_off)
        if change.verb == "lead":
            if change.node_id not in self.cluster.nodes:
                raise InvalidInput("id", f"{change.node_id} has no vote")
            self.cluster.leader_id = change.node_id
        else:
            self.cluster.members = apply_change(self.cluster.members, change, lambda name: (f"{name}.test", 9080))

    def on_applied(self, listener: Callable[[int], None]) -> None:
        self._listeners.append(listener)

    def catch_up(self) -> dict[int, Outcome | None]:
        """Apply the rest of the log. Return each entry's outcome by index; an entry has at most one proposal."""
        outcomes: dict[int, Outcome | None] = {}
        for index in range(self._registry.applied_index + 1, len(self.cluster.log) + 1):
            made = self._registry.apply(index, decode_entry(self.cluster.log[index - 1]))
            outcomes[index] = made[0] if made else None
            for listener in self._listeners:
                listener(index)
        return outcomes


def _has_the_shape(node: LoopbackNode) -> ReplicatedRegistry:
    """Make the type checker verify that ``LoopbackNode`` implements ``ReplicatedRegistry``."""
    return node
