"""Messages between members, encoded as msgpack.

Most messages carry the sender's term. Raft's own ones have the meaning of the Raft paper (figure 2: ``RequestVote``,
``AppendEntries``; figure 13: ``InstallSnapshot``) and of the dissertation (leadership transfer 3.10, ReadIndex 6.4,
pre-vote 9.6). A link that delivers a message which does not decode is closed.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

import msgspec

from artemis.consensus.credentials import Credentials
from artemis.consensus.members import ConfigChange
from artemis.errors import DataDamaged


class TimeProof(NamedTuple):
    """Proof of the time at which a message was sent (``raft.staleness``). Times are microseconds."""

    stamp: int
    echo: int
    """The last stamp received from the receiver of this message. 0 if there is none."""
    age_us: int
    """On a leader's message: the greatest possible age of the leader's own state. 0 on a reply."""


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
    """Announces only a commit index. A follower whose log matches does not answer."""


class AppendReply(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The answer to ``AppendEntries``.

    ``success``: everything below ``next_index`` is on the sender's disk and equals the leader's log of ``term``.
    ``reset``: the logs do not match there, and the leader should send from ``next_index``.
    """

    term: int
    next_index: int
    success: bool
    reset: bool
    proof: TimeProof


class VoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A candidate asks for a vote in ``term``."""

    term: int
    last_index: int
    last_term: int
    transfer: bool
    """The leader requested this election, so voters do not ignore it."""


class VoteGranted(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The sender voted for the receiver in ``term``."""

    term: int


class PreVoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Would the receiver vote for the sender?"""

    term: int
    """The sender's current term. Its election would be in ``term + 1``."""
    last_index: int
    last_term: int
    round: int


class PreVoteGranted(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The sender would vote for the receiver."""

    term: int
    round: int


class TermHint(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The receiver's term is old. The sender is in ``term``."""

    term: int


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """The leader of ``term`` hands over: the receiver should start an election at once."""

    term: int


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Keeps a follower from starting an election while it receives a snapshot. Says nothing about logs."""

    term: int
    proof: TimeProof


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Bytes of the snapshot that ends with entry (``index``, ``index_term``) and has ``total`` bytes in all."""

    term: int
    index: int
    index_term: int
    total: int
    offset: int
    data: bytes


class SnapshotReply(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """The offset of the next wanted chunk. It equals the total size only when the snapshot is installed and on disk."""

    term: int
    index: int
    next_offset: int


class Forward(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """Proposals of the sender's session for the leader of ``term``, as (number, encoded proposal) in order."""

    term: int
    incarnation: int
    proposals: tuple[tuple[int, bytes], ...]


class ReadIndexRequest(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """A follower asks the leader for an index at which the reads of ``round`` may be answered."""

    term: int
    round: int


class ReadIndexReply(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """The reads of ``round`` may be answered once ``index`` is applied."""

    term: int
    round: int
    index: int


class ReadProbe(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """The leader asks whether the receiver still follows it. Sent after the reads of ``round`` arrived."""

    term: int
    round: int


class ReadProbeReply(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """The sender still follows the leader of ``term``."""

    term: int
    round: int


class Introduction(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """A member without data asks whether it may take part (``bootstrap``)."""

    journal_id: bytes
    rejoin: bool
    """The sender asks for the state, and agrees to replace a member that is known with other data."""


class IntroductionReply(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """Who founded the cluster, as far as the sender knows."""

    term: int
    journal_id: bytes
    founders: dict[str, bytes]
    """The journal id of each member at the founding. Empty if the sender has no data itself."""


class RejoinIndex(msgspec.Struct, frozen=True, array_like=True, tag=19):
    """The receiver takes part only with a log that reaches entry ``index`` (``bootstrap``).

    With a ``journal_id``, a confirmed leader announces a snapshot for the rejoining member that has this journal. If
    its data was lost again since, the confirmation proves nothing. Without one, the sender remembers that the receiver
    had stored the log up to there (``rollback_detection``).
    """

    term: int
    index: int
    journal_id: bytes


class StateDigest(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """A digest of the sender's state after entry ``index``, and the newest log format that it reads (``digests``)."""

    index: int
    digest: int
    format: int
    """Digests are compared between members with the same format only. Version 0.1.0 sends 1."""


class Admitted(msgspec.Struct, frozen=True, array_like=True, tag=21):
    """The receiver was added to the cluster and may take part with this journal. Since log format 4."""

    journal_id: bytes
    founders: dict[str, bytes]
    """As in ``IntroductionReply``."""


class Contact(msgspec.Struct, frozen=True, array_like=True, tag=22):
    """Where the sender listens for links. Since log format 4."""

    host: str
    port: int
    members: tuple[str, ...] = ()
    """As the sender knows them. The receiver accepts their certificates. A version without this field skips it."""


class ChangeMembers(msgspec.Struct, frozen=True, array_like=True, tag=23):
    """A node asks the leader of ``term`` to change the members (``member_changes``). Since log format 4."""

    term: int
    number: int
    change: ConfigChange


class MembersReply(msgspec.Struct, frozen=True, array_like=True, tag=24):
    """What has become of question ``number``. Since log format 4."""

    number: int
    result: Literal["done", "later", "refused"]
    reason: str = ""
    field: str = ""
    """The invalid part of a refused change."""


JoinStatus = Literal["unknown", "added", "lost"]
"""``unknown``: not a member. ``added``: a learner that may take the state. ``lost``: a member known with other data."""


class JoinReply(msgspec.Struct, frozen=True, array_like=True, tag=26):
    """Answers an ``Introduction`` in a cluster that has an id (``joins``). Since log format 6."""

    term: int
    founders: dict[str, bytes]
    status: JoinStatus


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
)


_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Encode a message as msgpack."""
    return _encoder.encode(message)


def decode(data: bytes) -> Message:
    """Decode a message. Raises ``DataDamaged``."""
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, ValueError, RecursionError) as exc:  # deep nesting in an unknown field
        raise DataDamaged(f"the sender's version has messages that this version does not know ({exc})") from exc
