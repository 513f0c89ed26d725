"""The members of the cluster: their health as this node sees it (``java-http.md`` 8), changes, and backups.

Of another member, a node knows whether it is connected and what it reports about its state (``consensus.digests``). A
connection alone is not enough: a member that lags, or whose state has diverged, is connected too.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, NamedTuple

from artemis.api.common.errors import StateConflict, overridable
from artemis.api.config.settings import HttpSettings
from artemis.api.service.context import CallContext
from artemis.api.service.discovery.consistency import LAG_MS_MAX, ReadConsistency, ReadOptions, ReadResult, is_current
from artemis.api.service.findings import HealthFinding
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.cluster import backup
from artemis.cluster.upgrade_hold import hold_for
from artemis.consensus.members import ConfigChange, format_address
from artemis.consensus.status import NodeStatus
from artemis.errors import ArtemisError, InvalidInput, Unavailable
from artemis.model import Member
from artemis.registry import FrozenState

Contact = Literal["responding", "silent", "unreachable", "unknown"]


class MemberHealth(NamedTuple):
    """Whether a member serves writes and reads. A flag is None if it is unknown."""

    status: Literal["up", "down", "unknown"]
    can_service_registry: bool | None
    can_service_discovery: bool | None


UNKNOWN = MemberHealth("unknown", None, None)
_REPORTED = {True: MemberHealth("up", True, True), False: MemberHealth("down", False, False), None: UNKNOWN}


def health_of(status: NodeStatus) -> dict[str, MemberHealth]:
    """The health of every member by node id, starting with the node whose ``status`` is given."""
    own = MemberHealth(
        # A partitioned node reports itself as down, so the node list that it serves is empty. Java clients ignore an
        # empty list, but would cache for minutes a list with only this node.
        "up" if is_current(status) else "down",
        # Without a leader the node rejects writes but serves stale reads.
        status.ready and status.known_leader,
        status.ready,
    )
    # A peer's lag is measured against this node. If this node is partitioned, equally stale peers would look current.
    can_tell = status.known_leader or status.apply_lag_ms <= LAG_MS_MAX
    peers = {peer.node_id: _REPORTED[peer.serves] if peer.connected and can_tell else UNKNOWN for peer in status.peers}
    return {status.node_id: own, **peers}


def healthy_peers(status: NodeStatus) -> list[str]:
    """The other members that are healthy, as far as the node whose ``status`` is given can tell."""
    contacts = contacts_of(status)
    return [peer.node_id for peer in status.peers if contacts[peer.node_id] == "responding" and peer.serves]


def contacts_of(status: NodeStatus) -> dict[str, Contact]:
    """Whether each member responds now, by node id, as far as the node whose ``status`` is given can tell."""
    contacts: dict[str, Contact] = {status.node_id: "responding"}
    for peer in status.peers:
        if not peer.connected:
            contacts[peer.node_id] = "unreachable"
        elif not status.known_leader:
            # Members report only while they have a leader, and a connection outlives a frozen process.
            contacts[peer.node_id] = "unknown"
        elif peer.serves is None:
            contacts[peer.node_id] = "silent"
        else:
            contacts[peer.node_id] = "responding"
    return contacts


class ClusterService:
    """Operations on the cluster itself."""

    def __init__(self, node: ReplicatedRegistry, settings: HttpSettings, consistency: ReadConsistency) -> None:
        self._node = node
        self._settings = settings
        self._consistency = consistency

    def serving_members(self, region_id: str | None, zone_id: str | None) -> list[Member]:
        """The members that a client in this region and zone can use, those in the zone of this node first.

        Reads local state without a read barrier, because clients need the list most when the cluster is unhealthy.
        """
        settings = self._settings
        up = {node_id for node_id, health in health_of(self._node.status()).items() if health.status == "up"}
        members = [member for node_id, member in self._node.registry.members.items() if node_id in up]
        if not settings.any_zone:
            members = [each for each in members if (each.region_id, each.zone_id) == (region_id, zone_id)]
        return sorted(members, key=lambda member: (member.zone_id != settings.zone_id, member.node_id))

    async def change_members(self, call: CallContext, change: ConfigChange) -> str | None:
        """Commit a membership change, which is idempotent. Raises ``InvalidInput`` or ``Unavailable``.

        Returns a warning about its consequences, if there is one.
        """
        warning = self._finalization_warning(change.node_id) if change.verb == "remove" else None
        left = call.deadline.remaining(self._node)
        await self._node.change_members(change, timeout_ms=left.timeout_ms, extension_ms_max=left.extension_ms_max)
        return warning

    async def move_member(self, call: CallContext, move: ConfigChange, *, force: bool) -> None:
        """Change the address of a member, unless that costs the quorum. Otherwise like ``change_members``.

        ``force`` accepts the loss in a cluster of two voters, which has no other way.
        """
        self._check_move(move, force=force)
        await self.change_members(call, move)

    def _check_move(self, move: ConfigChange, *, force: bool) -> None:
        """Raise ``StateConflict`` unless the other voters can commit the change, and an undo, by themselves.

        The members dial the new address at once, so the moved member is cut off until it runs there.
        """
        assert move.address is not None
        voters = {each.node_id: each for each in self._node.members().members if each.votes}
        moved = voters.get(move.node_id)
        if moved is None or len(voters) == 1 or moved.address == format_address(move.address):
            return
        if len(voters) == 2:
            if force:
                return
            text = f"the cluster has two voters, so it has no quorum until {move.node_id} runs at the new address"
            raise overridable(text, "two-voters")
        status = self._node.status()
        # A connection is not enough, because it outlives a frozen process or a machine without power.
        responding = {peer.node_id for peer in status.peers if peer.connected and peer.serves is not None}
        responding.add(status.node_id)
        others = voters.keys() - {move.node_id}
        if len(others & responding) <= len(voters) // 2:
            silent = ", ".join(sorted(others - responding))
            raise StateConflict(
                f"without a response from {silent}, the other voters have no quorum while {move.node_id} moves:"
                f" first start, move or remove {silent}",
                reason_code="no-quorum-left",
            )

    async def replace_member(self, call: CallContext, old: str, addition: ConfigChange) -> str | None:
        """Remove the dead member ``old``, and add another. Otherwise like ``change_members``."""
        self._check_replacement(old, addition)
        warning = await self.change_members(call, ConfigChange("remove", old))
        try:
            await self.change_members(call, addition)
        except ArtemisError as exc:
            # Not definite, because half of the request is applied. Repeating it does the rest.
            text = f"{old} is removed, but {addition.node_id} is not added: {exc.message}"
            raise Unavailable(text, definite=False) from exc
        return warning

    def _check_replacement(self, old: str, addition: ConfigChange) -> None:
        """Raise up front the errors that Raft would report only after the irreversible removal."""
        assert addition.address is not None
        new, address, found = addition.node_id, format_address(addition.address), self._node.members()
        if new in (old, *found.removed) and not self._node.status().cluster_id:
            raise InvalidInput("id", f"{new} can be used again once the cluster has an id; until then use another id")
        for member in found.members:
            if member.node_id == old:
                if member.connected:
                    advice = (
                        "stop it first" if new == old else f"add {new} first, and remove {old} once {new} is a voter"
                    )
                    raise StateConflict(f"{old} is running: {advice}", reason_code="member-running")
            elif (member.node_id == new) != (member.address == address):  # if both match, this is a retry
                field = "id" if member.node_id == new else "address"
                raise InvalidInput(field, f"{member.node_id} is already a member, at {member.address}")

    def _finalization_warning(self, leaving: str) -> str | None:
        """A warning if the member ``leaving`` is all that keeps an upgrade from being finalized."""
        status = self._node.status()
        version = hold_for(status.stored_format)
        if version is None or status.upgrade_holds.keys() - {leaving}:
            return None
        # The hold of a stopped member is unknown, but the cluster has waited for that member in any case.
        # In a retry, the member is already gone, which counts as stopped.
        is_running = any(each.node_id == leaving and each.connected for each in self._node.members().members)
        if is_running and leaving not in status.upgrade_holds:
            return None
        return (
            f"No other running member has upgrade_hold. Without {leaving}, the upgrade is finalized as soon as all "
            f"members run the new version, and you can then no longer roll back to version {version}."
        )

    def successor(self, findings: Iterable[HealthFinding]) -> str:
        """The connected voter, other than the leader, that has the fewest problems. Raises ``StateConflict``."""
        status = self._node.status()
        leader = status.leader_id if status.known_leader else None
        voters = [each.node_id for each in self._node.members().members if each.votes and each.connected]
        others = [node_id for node_id in voters if node_id != leader]
        if not others:
            raise StateConflict("no other member is connected")
        # Ignore warnings. This node knows only its own, which would make it look less healthy than the others.
        troubled = [each.member for each in findings if each.severity != "warning"]
        return min(others, key=troubled.count)

    def frozen_state(self) -> FrozenState:
        """A copy of the whole state, for a backup. Call ``prepare_backup`` first."""
        return self._node.registry.freeze()

    def backup_summary(self, label: backup.Label) -> backup.Summary:
        """Describe the state that ``frozen_state`` returns now."""
        return backup.summarize(label, self._node.registry)

    async def prepare_backup(self, options: ReadOptions) -> ReadResult:
        """Wait until the state may be backed up. Raises ``Unavailable``.

        Unlike other reads, a stale backup is allowed on a node that is not ready: it may be the last one with data.
        """
        if options.consistency != "stale":
            return await self._consistency.wait(options)
        status, registry = self._node.status(), self._node.registry
        if status.quarantined:
            raise Unavailable("the state of this node differs from that of the others", definite=True)
        if not registry.applied_index:
            raise Unavailable("this node has no data", definite=True)
        return ReadResult(status, "stale", registry.revision)
