"""A typed facade over PySyncObj: its state as properties, its messages as method calls. ``RaftCore`` adds the guards.

PySyncObj's private names may change in any release, which could silently disable a guard. This module lists the names
in use. At import, ``check`` rejects any version but the reviewed one, and any class that lacks one of the names.

Three globals of the library's module are replaced:

- ``createJournal`` accepts our ``Journal``, so that the constructor recovers term, vote and log from it.
- ``monotonicTime`` and ``random`` are those of the running engine (``activate``). A thread runs one engine at a time,
  even in a simulation of many nodes.

The lettered *hazards* are known failure modes of PySyncObj, listed in ``consensus/DESIGN.md``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import pysyncobj.syncobj as _syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION as _INSTALLED_VERSION

from artemis.consensus.environment import Clock, Random
from artemis.consensus.members import Configuration
from artemis.consensus.messages import LogEntry
from artemis.consensus.settings import Limits, Timing
from artemis.consensus.status import Role
from artemis.consensus.storage.journal import Journal

PYSYNCOBJ_VERSION: Final = "0.3.17"

PRIVATE_METHODS: Final = (
    "_SyncObj__applyLogEntries",
    "_SyncObj__connectedToAnyone",
    "_SyncObj__deleteEntriesTo",
    "_SyncObj__doApplyCommand",
    "_SyncObj__generateRaftTimeout",
    "_SyncObj__getCurrentLogIndex",
    "_SyncObj__getPrevLogIndexTerm",
    "_SyncObj__onBecomeLeader",
    "_SyncObj__onMessageReceived",
    "_SyncObj__onNodeConnected",
    "_SyncObj__onNodeDisconnected",
    "_SyncObj__sendAppendEntries",
    "_SyncObj__setCurrentTerm",
    "_SyncObj__setState",
    "_SyncObj__tryLogCompaction",
    "_checkCommandsToApply",
)


def activate(clock: Clock, rng: Random) -> None:
    """Let PySyncObj use this clock and this randomness from now on."""
    _syncobj.monotonicTime = clock
    _syncobj.random = rng


class CallbackTransport(Transport):  # type: ignore[misc]  # PySyncObj is untyped
    """Replaces PySyncObj's transport with a synchronous call to ``outgoing``."""

    def __init__(self, outgoing: Callable[[PeerNode, dict[str, Any]], None]) -> None:
        super().__init__(None, None, [])
        self._outgoing = outgoing

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        self._outgoing(node, message)
        return True


class NoSerializer:
    """Replaces PySyncObj's snapshot serializer; ``snapshotting`` does the work.

    The library requests snapshot data when a follower needs compacted entries. The placeholder returned here produces a
    message that ``RaftCore`` recognises.
    """

    def getTransmissionData(self, _node: Node) -> tuple[bytes, bool, bool]:
        """An empty snapshot. Never None: the library would repeat the call for a whole heartbeat period (hazard N3)."""
        return b"", True, True

    def cancelTransmisstion(self, _node: Node) -> None:  # the library's spelling
        """Do nothing."""


class NoPoller:
    """Replaces PySyncObj's event loop."""

    def poll(self, _timeout: float) -> None:
        """Do nothing."""


_original_create_journal = _syncobj.createJournal


def _create_journal(journal_file: Journal | str | None) -> Any:
    return journal_file if isinstance(journal_file, Journal) else _original_create_journal(journal_file)


def check() -> None:
    """Raise ``RuntimeError`` if the installed PySyncObj is not the reviewed one."""
    if _INSTALLED_VERSION != PYSYNCOBJ_VERSION:
        raise RuntimeError(f"pysyncobj {_INSTALLED_VERSION} is installed; the guards fit exactly {PYSYNCOBJ_VERSION}")
    missing = [name for name in PRIVATE_METHODS if not callable(getattr(SyncObj, name, None))]
    if missing:
        raise RuntimeError(f"pysyncobj lacks the methods {', '.join(missing)}")


check()
_syncobj.createJournal = _create_journal

_ROLES: Mapping[int, Role] = {0: "follower", 1: "candidate", 2: "leader"}


class PeerNode(Node):  # type: ignore[misc]  # PySyncObj is untyped
    """A peer as the library sees it. There is one object per peer, so it compares by identity: the library's comparison
    and hashing by name took a tenth of the time per message."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.name = name

    __eq__ = object.__eq__
    __ne__ = object.__ne__
    __hash__ = object.__hash__


class NodeList(tuple[PeerNode, ...]):
    """Replaces PySyncObj's sets of peers. The fixed order keeps simulations deterministic."""

    def __or__(self, other: NodeList) -> NodeList:
        return NodeList((*self, *other))


class _NodeByName(dict[str, PeerNode]):
    """Creates peer objects on demand, even for non-members: the leader may be a member that this node's log does not
    list yet."""

    def __missing__(self, name: str) -> PeerNode:
        node = self[name] = PeerNode(name)
        return node


class TypedSyncObj(SyncObj):  # type: ignore[misc]  # PySyncObj is untyped
    """One node's Raft state, without guards. All calls come from one thread."""

    # The library's private fields in use. The constructor checks that they exist.
    _SyncObj__lastResponseTime: dict[PeerNode, float]
    _SyncObj__newAppendEntriesTime: float
    _SyncObj__noopIDx: int
    _SyncObj__numOneSecondDumps: int
    _SyncObj__otherNodes: NodeList
    _SyncObj__raftCommitIndex: int
    _SyncObj__raftCurrentTerm: int
    _SyncObj__raftElectionDeadline: float
    _SyncObj__raftLastApplied: int
    _SyncObj__raftLeader: PeerNode | None
    _SyncObj__raftMatchIndex: dict[PeerNode, int]
    _SyncObj__raftNextIndex: dict[PeerNode, int]
    _SyncObj__readonlyNodes: NodeList
    _SyncObj__serializer: NoSerializer
    _SyncObj__startTime: float
    _SyncObj__votedForNodeId: str | None
    _poller: NoPoller

    def __init__(
        self,
        node_id: str,
        journal: Journal,
        timing: Timing,
        limits: Limits,
        outgoing: Callable[[PeerNode, dict[str, Any]], None],
    ) -> None:
        """Recover term, vote and log from ``journal``. ``outgoing`` gets every message that the library sends.

        The node has no peers before ``set_members``.
        """
        self.node_id = node_id
        self._nodes = _NodeByName()
        self._peers: tuple[str, ...] = ()
        self.voters: frozenset[str] = frozenset()
        """IDs of the voting members, including this node if it votes."""
        self.quorum = 1
        """Number of voters that form a quorum."""
        self.role: Role = "follower"
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=True,
            appendEntriesBatchSizeBytes=limits.append_batch_bytes,
            appendEntriesPeriod=timing.heartbeat_ms / 1000,
            connectionTimeout=timing.election_timeout_ms_max / 1000 * 4,
            dynamicMembershipChange=False,
            journalFile=journal,
            # A leader without a quorum steps down within one election timeout (hazard G1: the default is 30 s).
            leaderFallbackTimeout=timing.election_timeout_ms_min / 1000,
            raftMaxTimeout=timing.election_timeout_ms_max / 1000,
            raftMinTimeout=timing.election_timeout_ms_min / 1000,
        )
        super().__init__(PeerNode(node_id), [], conf, transport=CallbackTransport(outgoing))
        if missing := [name for name in TypedSyncObj.__annotations__ if not hasattr(self, name)]:
            raise RuntimeError(f"pysyncobj objects lack the fields {', '.join(missing)}")
        self._conf = conf
        self._poller = NoPoller()
        self._SyncObj__serializer = NoSerializer()

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def term(self) -> int:
        return self._SyncObj__raftCurrentTerm

    @property
    def leader_id(self) -> str | None:
        """The leader of this term, if known."""
        leader = self._SyncObj__raftLeader
        return None if leader is None else leader.name

    @property
    def voted_for(self) -> str | None:
        """The member that has this node's vote in this term."""
        return self._SyncObj__votedForNodeId

    @property
    def commit_index(self) -> int:
        """The last entry that is known to be committed."""
        return self._SyncObj__raftCommitIndex

    @property
    def applied_index(self) -> int:
        """The last applied entry."""
        return self._SyncObj__raftLastApplied

    @property
    def election_deadline(self) -> float:
        """The monotonic time at which this node starts an election unless it hears from a leader."""
        return self._SyncObj__raftElectionDeadline

    @election_deadline.setter
    def election_deadline(self, at: float) -> None:
        self._SyncObj__raftElectionDeadline = at

    def peers(self) -> tuple[str, ...]:
        """Return the IDs of all other members, including learners."""
        return self._peers

    @property
    def has_vote(self) -> bool:
        """Whether this node is a voter, not a learner."""
        return self.node_id in self.voters

    @property
    def alone(self) -> bool:
        """Whether this node forms a quorum by itself."""
        return self.quorum == 1 and self.has_vote

    def match_index(self, peer: str) -> int:
        """As leader: the last entry known to be on the peer's disk."""
        return self._SyncObj__raftMatchIndex.get(self._nodes[peer], 0)

    def set_match_index(self, peer: str, index: int) -> None:
        self._SyncObj__raftMatchIndex[self._nodes[peer]] = index

    def next_index(self, peer: str) -> int:
        """As leader: the next entry to send to the peer."""
        return self._SyncObj__raftNextIndex[self._nodes[peer]]

    def set_next_index(self, peer: str, index: int) -> None:
        self._SyncObj__raftNextIndex[self._nodes[peer]] = index

    def record_response(self, peer: str, at: float) -> None:
        """Record, as leader, that ``peer`` responded at the monotonic time ``at``."""
        self._SyncObj__lastResponseTime[self._nodes[peer]] = at

    def last_response_at(self, peer: str) -> float:
        """Return, as leader, the monotonic time of the last response from ``peer``."""
        return self._SyncObj__lastResponseTime.get(self._nodes[peer], float("-inf"))

    # -- changes -----------------------------------------------------------------------------------------------------

    def set_members(self, config: Configuration) -> None:
        """Switch the library to the configuration ``config``.

        The library counts ``otherNodes`` and this node towards quorums. It also replicates to ``readonlyNodes`` without
        counting them, so those are our learners. A leader is always a voter (``membership``).
        """
        self.voters = config.voters
        self.quorum = len(self.voters) // 2 + 1
        before, self._peers = (
            self._peers,
            tuple(member.node_id for member in config.members if member.node_id != self.node_id),
        )
        others = [self._nodes[peer] for peer in self._peers]
        self._SyncObj__otherNodes = NodeList(node for node in others if node.name in self.voters)
        self._SyncObj__readonlyNodes = NodeList(node for node in others if node.name not in self.voters)
        for peer in set(before) - set(self._peers):
            for table in (self._SyncObj__raftNextIndex, self._SyncObj__raftMatchIndex, self._SyncObj__lastResponseTime):
                table.pop(self._nodes[peer], None)
        if self.role == "leader":
            for peer in set(self._peers) - set(before):
                self.set_next_index(peer, self._SyncObj__getCurrentLogIndex() + 1)
                self.set_match_index(peer, 0)
                self.record_response(peer, float("-inf"))

    def enter_term(self, term: int, voted_for: str | None) -> None:
        """Set term and vote, and store them in the journal."""
        self._SyncObj__setCurrentTerm(term, voted_for)

    def become_follower(self) -> None:
        """Become a follower with no known leader."""
        self._SyncObj__raftLeader = None
        self._SyncObj__setState(0)

    def set_quorum_timeout(self, seconds: float) -> None:
        """Set how long a leader continues without responses from a quorum."""
        self._conf.leaderFallbackTimeout = seconds

    def set_election_timeouts(self, shortest: float, longest: float) -> None:
        """Set the range from which election timeouts are drawn, in seconds."""
        self._conf.raftMinTimeout = shortest
        self._conf.raftMaxTimeout = longest

    def random_timeout(self) -> float:
        """Draw a randomized election timeout, in seconds."""
        timeout: float = self._SyncObj__generateRaftTimeout()
        return timeout

    def _become(self, role: Role) -> None:
        """Handle a role change. Subclasses extend this."""
        self.role = role

    def _SyncObj__setState(self, state: int) -> None:
        super()._SyncObj__setState(state)
        if _ROLES[state] != self.role:
            self._become(_ROLES[state])

    # -- messages in -------------------------------------------------------------------------------------------------

    def step_append_entries(
        self, peer: str, term: int, commit_index: int, prev: tuple[int, int | None], entries: tuple[LogEntry, ...]
    ) -> None:
        """Handle an append_entries message. ``prev`` is (index, term) of the entry before ``entries``."""
        self._step(
            peer,
            {
                "type": "append_entries",
                "term": term,
                "commit_index": commit_index,
                "prevLogIdx": prev[0],
                "prevLogTerm": prev[1],
                "entries": entries,
            },
        )

    def step_append_reply(self, peer: str, next_index: int, *, success: bool, reset: bool) -> None:
        """Pass a follower's AppendEntries response to the library."""
        self._step(peer, {"type": "next_node_idx", "next_node_idx": next_index, "success": success, "reset": reset})

    def step_vote_request(self, peer: str, term: int, last_index: int, last_term: int) -> None:
        self._step(
            peer, {"type": "request_vote", "term": term, "last_log_index": last_index, "last_log_term": last_term}
        )

    def step_vote(self, peer: str, term: int) -> None:
        self._step(peer, {"type": "response_vote", "term": term})

    def _step(self, peer: str, message: dict[str, Any]) -> None:
        self._SyncObj__onMessageReceived(self._nodes[peer], message)

    def send_append_entries(self) -> None:
        """As leader: send a batch or a heartbeat to each follower now."""
        self._SyncObj__sendAppendEntries()
