"""Messages between members, encoded as msgpack.

Most messages carry the sender's term. The Raft messages have the meaning given in the Raft paper (figure 2:
``RequestVote``, ``AppendEntries``; figure 13: ``InstallSnapshot``) and the dissertation (3.10 leadership transfer, 6.4
ReadIndex, 9.6 pre-vote). A connection that delivers an undecodable message is closed.

A *journal id* is the random id of a node's data directory. The *log format* is the version of the entry encoding. An
*upgrade hold* pins it, so that an upgrade can be rolled back.

Fields are positional. A new field goes last and needs a default, so that the previous release can skip or omit it.
Earlier releases used tag 30: do not give it a new meaning.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

import msgspec

from artemis.consensus.credentials import Credentials
from artemis.consensus.members import ConfigChange
from artemis.errors import DataDamaged
from artemis.leases.evidence import Evidence


class TimeProof(NamedTuple):
    """Timestamps that bound how long ago a message was sent (``raft.staleness``), in microseconds."""

    stamp: int
    echo: int
    """The last stamp that the sender received from the receiver, or 0."""
    age_us: int
    """In a leader's message, the staleness bound of the leader's own state. 0 in a reply."""


LogEntry = tuple[bytes, int, int]
"""(command, index, term), as in PySyncObj. ``command`` is PySyncObj's type byte and the encoded entry."""


class AppendEntries(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Log entries that follow the entry (``prev_index``, ``prev_term``). A heartbeat has none."""

    term: int
    commit_index: int
    prev_index: int
    prev_term: int
    entries: tuple[LogEntry, ...]
    proof: TimeProof
    quiet: bool = False
    """The message only announces a commit index. A follower whose log matches does not reply."""


class AppendReply(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A follower's reply to ``AppendEntries``.

    With ``success``, every entry below ``next_index`` is on the follower's disk and matches the log of the leader of
    ``term``. With ``reset``, the logs do not match and the leader should resend from ``next_index``. With neither, the
    reply shows only that the follower is alive.
    """

    term: int
    next_index: int
    success: bool
    reset: bool
    proof: TimeProof


class VoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A candidate's request for a vote in ``term``."""

    term: int
    last_index: int
    last_term: int
    transfer: bool
    """The election is part of a leadership transfer, so voters take part even though they have a live leader."""


class VoteGranted(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The sender voted for the receiver in ``term``."""

    term: int


class PreVoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Asks whether the receiver would vote for the sender, without changing any term."""

    term: int
    """The sender's current term. Its election would be in ``term + 1``."""
    last_index: int
    last_term: int
    round: int


class PreVoteGranted(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The sender would vote for the receiver in the next term."""

    term: int
    round: int


class TermHint(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Tells a node with a stale term that the sender is in ``term``."""

    term: int


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Leadership transfer: the leader of ``term`` asks the receiver to start an election immediately."""

    term: int


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Keeps a follower from starting an election while it receives a snapshot. Carries no log position."""

    term: int
    proof: TimeProof


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Part of a snapshot of ``total`` bytes that ends with the entry (``index``, ``index_term``)."""

    term: int
    index: int
    index_term: int
    total: int
    offset: int
    data: bytes


class SnapshotReply(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Requests the chunk at ``next_offset``, which equals the total size only once the snapshot is durably
    installed."""

    term: int
    index: int
    next_offset: int


class Forward(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """A follower's proposals for the leader of ``term``, as (sequence number, encoded proposal) in order."""

    term: int
    incarnation: int
    proposals: tuple[tuple[int, bytes], ...]
    linger_ms: int = 0
    """How long the leader may wait for more proposals before it appends these."""


class ReadIndexRequest(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """A follower's request for the log index at which it may serve the reads of ``round``."""

    term: int
    round: int


class ReadIndexReply(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """The reads of ``round`` may be served once entry ``index`` is applied."""

    term: int
    round: int
    index: int


class ReadProbe(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """The leader's check that the receiver still follows it. Sent after the reads of ``round`` have arrived."""

    term: int
    round: int


class ReadProbeReply(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """Confirms that the sender still follows the leader of ``term``."""

    term: int
    round: int


class Introduction(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """A node without data asks to be admitted (``bootstrap``)."""

    journal_id: bytes
    rejoin: bool
    """The sender requests a snapshot, and agrees to replace a member of its name that has another journal id."""


class IntroductionReply(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """Reply to an ``Introduction``, sent by a node that has no data either, or whose cluster has no id."""

    term: int
    journal_id: bytes
    founders: dict[str, bytes]
    """The journal id of each member at the bootstrap. Empty if the sender has no data either."""


class RejoinIndex(msgspec.Struct, frozen=True, array_like=True, tag=19):
    """The receiver may take part only with a log that reaches entry ``index`` (``bootstrap``).

    With a ``journal_id``, a leader that a quorum has just confirmed announces a snapshot for the joining node that has
    this journal. The id matters because the confirmation is void if the node has lost its data again since. With an
    empty ``journal_id``, the sender reports how much of the log the receiver had stored (``rollback_detection``).
    """

    term: int
    index: int
    journal_id: bytes


class MemberLoad(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """How busy a member is with clients. Consensus only passes this on."""

    limits: dict[str, tuple[int, int]]
    """The usage and the capacity of each limit, by name."""
    serving_ms: int
    """How long the member has served clients without interruption; 0 while it does not."""


class Slowness(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The fields of ``Measurements`` that a digest carries, for the time until the first ping."""

    sync_ms: int = 0
    timeout_extension_ms: int = 0


class UpgradeHold(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The log format that a member's ``upgrade_hold`` names, and the one that the member would announce without it."""

    format: int
    readable_format: int


class StateDigest(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """A digest of the sender's state after entry ``index``, and the log formats that it supports (``digests``)."""

    index: int
    digest: int
    format: int
    """The newest format that the leader may use. An upgrade hold lowers it."""
    reached: dict[str, str] = {}
    """The IP address at which the sender reaches each member (``reachability``)."""
    load: MemberLoad | None = None
    slowness: Slowness | None = None
    unheard: tuple[str, ...] = ()
    """The members that the sender has not heard recently."""
    hold: UpgradeHold | None = None
    settings: dict[str, int | bool] | None = None
    """The cluster-wide settings that the sender sets."""

    @property
    def readable_format(self) -> int:
        """The newest format that the sender's version reads."""
        return self.format if self.hold is None else self.hold.readable_format


class Admitted(msgspec.Struct, frozen=True, array_like=True, tag=21):
    """Admits an added node with this journal to a cluster that has no id."""

    journal_id: bytes
    founders: dict[str, bytes]
    """The journal id of each member at the bootstrap."""


class Contact(msgspec.Struct, frozen=True, array_like=True, tag=22):
    """Advertises the sender's Raft address."""

    host: str
    port: int
    members: tuple[str, ...] = ()
    """The members known to the sender, whose certificates the receiver then accepts."""


class ChangeMembers(msgspec.Struct, frozen=True, array_like=True, tag=23):
    """Asks the leader of ``term`` for a membership change (``member_changes``)."""

    term: int
    number: int
    change: ConfigChange


class MembersReply(msgspec.Struct, frozen=True, array_like=True, tag=24):
    """The leader's reply to the ``ChangeMembers`` request with this ``number``."""

    number: int
    result: Literal["done", "later", "refused"]
    reason: str = ""
    field: str = ""
    """The invalid field of a refused change."""


JoinStatus = Literal["unknown", "added", "lost"]
"""``unknown``: not a member. ``added``: a learner that may get a snapshot. ``lost``: a member that the cluster knows
under another journal id, so it has lost its data."""


class JoinReply(msgspec.Struct, frozen=True, array_like=True, tag=26):
    """Reply to an ``Introduction`` in a cluster that has an id (``joins``)."""

    term: int
    founders: dict[str, bytes]
    status: JoinStatus


class Measurements(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What a member has measured of itself and of its links (``response_times``). Typical values are medians."""

    sync_ms: int = 0
    """The longest recent journal sync, including one that is still running."""
    timeout_extension_ms: int = 0
    """The time added to election timeouts for the member's event-loop stalls. 0 unless it is short of CPU."""
    latest_sync_ms: int = 0
    """Like ``sync_ms``, but of a shorter period."""
    typical_sync_ms: int = 0
    lag_ms: int = 0
    """Event-loop lag: the second highest of the per-second maxima of the last five seconds."""
    round_trips_ms: dict[str, tuple[int, int]] = {}
    """The typical and the second longest recent round trip to each responsive peer."""
    unresponsive: tuple[str, ...] = ()


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=31):
    """Requests a ``Pong``."""

    stamp: int
    measurements: Measurements


class Pong(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """The immediate reply to the ``Ping`` with this ``stamp``."""

    stamp: int
    measurements: Measurements
    wall_ms: int | None = None
    """The sender's wall clock."""


class Chosen(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """An operator has chosen the receiver to lead ``term``."""

    term: int


class Missed(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """Asks the leader to postpone the expiry of leases whose heartbeats the overloaded sender may have missed."""

    evidence: Evidence


class Query(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """A request to the receiver's API layer (``queries``)."""

    number: int
    payload: bytes


class QueryReply(msgspec.Struct, frozen=True, array_like=True, tag=36):
    """The reply to the ``Query`` with this ``number``. ``payload`` is None if the sender could not serve it."""

    number: int
    payload: bytes | None


Message = (
    AppendEntries
    | AppendReply
    | VoteRequest
    | VoteGranted
    | PreVoteRequest
    | PreVoteGranted
    | TermHint
    | TimeoutNow
    | Heartbeat
    | SnapshotChunk
    | SnapshotReply
    | Forward
    | ReadIndexRequest
    | ReadIndexReply
    | ReadProbe
    | ReadProbeReply
    | Introduction
    | IntroductionReply
    | RejoinIndex
    | StateDigest
    | Admitted
    | Contact
    | ChangeMembers
    | MembersReply
    | Credentials
    | JoinReply
    | Ping
    | Pong
    | Chosen
    | Missed
    | Query
    | QueryReply
)

DEPTH_MAX = 64
"""Maximum nesting of arrays and maps in a message. The limit is explicit because the depth at which decoding raises
``RecursionError`` varies between Python versions."""
_FIXARRAY = 0x90
"""In msgpack, an array of up to 15 elements begins with this byte plus its length. A longer array begins with a higher
byte."""

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Encode a message as msgpack."""
    return _encoder.encode(message)


def decode(data: bytes) -> Message:
    """Decode a message. Raises ``DataDamaged``."""
    try:
        message = _decoder.decode(data)
        # Known fields have a fixed depth. Only those that a later version appends can be deeper.
        has_unknown_fields = data[0] - _FIXARRAY > 1 + len(message.__struct_fields__)
        if has_unknown_fields and _is_too_deep(msgspec.msgpack.decode(data)):
            raise ValueError(f"nested more than {DEPTH_MAX} levels deep")
    except (msgspec.DecodeError, ValueError, RecursionError) as exc:
        raise DataDamaged(f"the sender's version has messages that this version does not know ({exc})") from exc
    return message


def _is_too_deep(value: object) -> bool:
    """Whether a decoded value has more than ``DEPTH_MAX`` levels of arrays and maps."""
    level = [value]
    for _ in range(DEPTH_MAX):
        inner: list[object] = []
        for each in level:
            if isinstance(each, dict):
                inner += (*each, *each.values())
            elif isinstance(each, list | tuple):
                inner += each
        level = [each for each in inner if isinstance(each, dict | list | tuple)]
        if not level:
            return False
    return True
