"""The handshake in which two nodes authenticate each other. Pure: bytes in, bytes out.

::

    dialer   -> HELLO      magic, version, mode, founders' digest, dialer nonce, cluster, dialer id, listener id
    listener -> CHALLENGE  listener nonce                     | REFUSED reason, or the connection just closes
    dialer   -> PROOF      MAC("dialer", transcript)
    listener -> ACCEPTED   MAC("listener", transcript)        | REFUSED reason | REMOVED or FOREIGN, each with a MAC

A dialer that supports credentials marks its nonce. The listener then appends its credentials to CHALLENGE, and the
dialer sends its own before PROOF. Versions up to 0.2.0 ignore the mark. Each end rejects the other if it is foreign or
removed (``credentials``). That check comes first, so nothing that a foreign node says can stop or displace a member.

The transcript is everything sent before PROOF. So each proof covers the cluster, both ids, the direction, and two new
nonces, and a recorded handshake is useless. The MAC is HMAC-SHA256 with the shared secret. It also derives the key for
the frames: one key per connection, and so per direction. The dialer proves itself first, so that a stranger gets no MAC
from which to guess the secret.

A nonce also names its process. If the listener has a link to the dialer's id at its address in ``peers``, and another
process answers there, it refuses the dialer: two processes run with one id, and would replace each other's connections.

The digest covers the ids of the founders, which never change. Without data these are the members in the settings: two
nodes with different ones could found two clusters. A node that is added later has other members in its settings. So
once the log names the members, a node marks its digest (``GROWN``), and accepts any that is not marked.

Without a secret the proofs are checksums. They show that both nodes have the same cluster name and version, and do not
protect against attackers. The content is encrypted only on links with TLS (``tls.py``). There the certificate of each
end must name its id.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

from msgspec.structs import astuple

from artemis.consensus.credentials import LEGACY, Credentials, rejection
from artemis.consensus.members import PeerSet
from artemis.errors import InvalidInput

FORMAT_VERSION = 1
MAGIC = b"ARTMLINK"
NONCE_BYTES = 32
GROWN = b"GROW"
"""Replaces the last bytes of the digest if the log names the members."""
PROCESS_MARK = b"PROC"
PROCESS_BYTES = 12
"""The first bytes of a nonce are the same for all handshakes of one process, and begin with ``PROCESS_MARK``."""
CREDENTIALS_MARK = b"CRED"
"""Follows the process in the nonce of a dialer that supports credentials."""
NAME_BYTES_MAX = 255
SECRET_BYTES_MIN = 16
"""A shorter secret could be guessed offline from one recorded handshake."""

_PREFIX = struct.Struct(">8sHH")
_BODY = struct.Struct(">B32s32s")
_BODY_BYTES_MAX = _BODY.size + 3 * (1 + NAME_BYTES_MAX)
_PROOF_BYTES = 32
_CREDENTIALS = struct.Struct(">16s?16s?I16sI?")
"""The fields of ``Credentials`` in their order. An empty id is sent as zeros."""
HELLO_BYTES_MAX = _PREFIX.size + _BODY_BYTES_MAX

_CHALLENGE, _ACCEPTED, _REFUSED, _REMOVED, _IDENTIFIED_CHALLENGE, _FOREIGN = range(6)
_REPLY_BYTES = {
    _CHALLENGE: 1 + NONCE_BYTES,
    _ACCEPTED: 1 + _PROOF_BYTES,
    _REFUSED: 2,
    _REMOVED: 1 + _PROOF_BYTES,
    _FOREIGN: 1 + _PROOF_BYTES,
    _IDENTIFIED_CHALLENGE: 1 + NONCE_BYTES + _CREDENTIALS.size,
}
_LABELS = {_ACCEPTED: b"listener", _REMOVED: b"removed", _FOREIGN: b"foreign"}
"""The label in the MAC of each authenticated reply."""


class RefusalReason(IntEnum):
    """Why a handshake failed. The value is the byte in REFUSED. The name in lower case is the counter's label."""

    MALFORMED = 0
    VERSION = 1
    CLUSTER = 2
    SECRET_REQUIRED = 3
    SECRET_UNEXPECTED = 4
    MEMBERS = 5
    LISTENER_ID = 6
    DIALER_ID = 7
    PROOF = 8
    SECOND_PROCESS = 9
    CERTIFICATE = 10
    PLAIN = 11
    REMOVED = 12
    FOREIGN = 13


_EXPLANATIONS = {
    RefusalReason.MALFORMED: "the bytes are not those of a link handshake",
    RefusalReason.VERSION: "the two nodes speak different link format versions",
    RefusalReason.CLUSTER: "the two nodes have different cluster names",
    RefusalReason.SECRET_REQUIRED: "the dialed node has a shared secret and the dialing node has none",
    RefusalReason.SECRET_UNEXPECTED: "the dialing node has a shared secret and the dialed node has none",
    RefusalReason.MEMBERS: "the two nodes are configured with different sets of member ids",
    RefusalReason.LISTENER_ID: "the address belongs to another node than the one that was dialed",
    RefusalReason.DIALER_ID: "the dialing node is not another member of this cluster",
    RefusalReason.PROOF: "the two nodes have different shared secrets, or the handshake was altered on its way",
    RefusalReason.SECOND_PROCESS: "two processes run with the node id of the dialing node",
    RefusalReason.CERTIFICATE: "the certificate does not name the node id",
    RefusalReason.PLAIN: "the dialed node accepts links with TLS only",
    RefusalReason.REMOVED: "the dialing node was removed from the cluster",
    RefusalReason.FOREIGN: "the two nodes belong to different clusters with the same name",
}


class HandshakeRefused(Exception):
    """The handshake failed. Send ``reply``, if not empty, and close the connection.

    ``by_peer``: the other end refused. It is not authenticated, so use its reason only for the log.
    """

    def __init__(self, reason: RefusalReason, detail: str = "", *, reply: bytes = b"", by_peer: bool = False) -> None:
        super().__init__(_EXPLANATIONS[reason] + (f" ({detail})" if detail else ""))
        self.reason = reason
        self.reply = reply
        self.by_peer = by_peer


def process_of(nonce: bytes) -> bytes | None:
    """Which process made ``nonce``. None if it does not say so, like version 0.1.0."""
    return nonce[:PROCESS_BYTES] if nonce.startswith(PROCESS_MARK) else None


class PeerProcess(NamedTuple):
    """The process to which this node's own link to a member leads."""

    process: bytes
    address: str


class LocalIdentity:
    """The configuration that both ends compare: cluster, node id, founders and shared secret."""

    __slots__ = ("_founders_digest", "_state", "accepted", "certified", "cluster", "credentials", "members", "node_id")

    def __init__(self, *, node_id: str, cluster: str, members: Iterable[str], secret: bytes | None) -> None:
        self.node_id = node_id
        self.cluster = cluster
        self.members = tuple(sorted(set(members)))
        for field, name in (("cluster", cluster), *(("members", member) for member in self.members)):
            if not 1 <= len(name.encode()) <= NAME_BYTES_MAX:
                raise InvalidInput(field, f"{name!r}: 1 to {NAME_BYTES_MAX} bytes are allowed")
        if node_id not in self.members:
            raise InvalidInput("node_id", f"{node_id!r} must be one of the members {', '.join(self.members)}")
        self.set_secrets(() if secret is None else (secret,))
        self.set_peers(PeerSet({}, frozenset(self.members), "founded"))

    def set_peers(self, peer_set: PeerSet) -> None:
        """Apply a change of the members."""
        self.members = tuple(sorted(peer_set.founders))
        # Only ids, because nodes may use different addresses for the same member.
        self._founders_digest = hashlib.sha256(b"".join(map(_packed, self.members))).digest()
        self._state = peer_set.state
        self.credentials = peer_set.credentials
        self.certified = peer_set.founders.union(peer_set.peers, peer_set.named, peer_set.removed)
        """The names that count in a dialer's certificate."""

    def check(self, dialer: str, digest: bytes, theirs: Credentials) -> RefusalReason | None:
        """Return why ``dialer`` does not belong to this cluster, or None."""
        rejected = None if self.credentials is None else rejection(self.credentials(dialer), theirs)
        if rejected == "foreign":
            return RefusalReason.FOREIGN
        if not self.accepts(digest):
            return RefusalReason.MEMBERS
        if not self.knows(dialer, digest):
            return RefusalReason.DIALER_ID
        return None if rejected is None else RefusalReason.REMOVED

    @property
    def digest(self) -> bytes:
        """The digest in a hello."""
        digest = self._founders_digest
        return digest[: -len(GROWN)] + GROWN if self._state == "grown" else digest

    def accepts(self, digest: bytes) -> bool:
        """True if a dialer with this digest belongs to this cluster."""
        if self._state == "rejoining":  # it must hear of all members, also of one that rejoins with other settings
            return True
        if digest.endswith(GROWN):
            return self._state == "empty" or digest[: -len(GROWN)] == self._founders_digest[: -len(GROWN)]
        return self._state == "grown" or digest == self._founders_digest

    def knows(self, dialer: str, digest: bytes) -> bool:
        """True if ``dialer`` may be a member. Only the settings can tell that none will ever have its id."""
        return dialer in self.members or self._state in ("grown", "rejoining") or digest.endswith(GROWN)

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        """Dial with the first secret, and accept all of them. So members can change theirs one by one."""
        for secret in secrets:
            if len(secret) < SECRET_BYTES_MIN:
                raise InvalidInput("secret", f"has {len(secret)} bytes, at least {SECRET_BYTES_MIN} are needed")
        self.accepted: tuple[bytes | None, ...] = tuple(secrets) or (None,)

    @property
    def secret(self) -> bytes | None:
        """The one with which this node dials."""
        return self.accepted[0]

    @property
    def mode(self) -> int:
        """1 with a shared secret, else 0."""
        return 0 if self.secret is None else 1


class ListenerHandshake:
    """The listening side. Pass received bytes to ``receive`` until ``peer`` is set."""

    def __init__(
        self, identity: LocalIdentity, nonce: bytes, running: Callable[[str], PeerProcess | None] = lambda _member: None
    ) -> None:
        """``running``: the process of a member, if this node has a link to it. Others with its id are refused."""
        self.peer: str | None = None
        """The dialer's id after a successful handshake."""
        self.frame_key: bytes | None = None
        """The key for frames, or None without a secret."""
        self.names: frozenset[str] | None = None
        """The names in the dialer's certificate, if it has one. Set it before the first ``receive``."""
        self.credentials = LEGACY
        """The dialer's credentials after a successful handshake."""
        self._identity = identity
        self._nonce = nonce
        self._running = running
        self._received = b""
        self._transcript = b""
        self._hello = _Hello("", b"", b"")
        self._identified = False

    @property
    def introduced(self) -> bool:
        """True if a valid hello was received."""
        return bool(self._transcript)

    def receive(self, data: bytes) -> bytes:
        """Return the bytes to send back, maybe none. Raises ``HandshakeRefused``."""
        self._received += data
        return self._receive_proof() if self._transcript else self._receive_hello()

    def _receive_hello(self) -> bytes:
        received = self._received
        if self.names is not None and self.names.isdisjoint(self._identity.certified):
            raise refusal(RefusalReason.CERTIFICATE, f"it names {', '.join(sorted(self.names))}, and no member")
        if not MAGIC.startswith(received[: len(MAGIC)]):
            raise HandshakeRefused(RefusalReason.MALFORMED)
        if len(received) < _PREFIX.size:
            return b""
        _, version, body_bytes = _PREFIX.unpack_from(received)
        if version != FORMAT_VERSION:
            raise refusal(RefusalReason.VERSION, f"theirs {version}, ours {FORMAT_VERSION}")
        end = _PREFIX.size + body_bytes
        if body_bytes > _BODY_BYTES_MAX or len(received) > end:
            raise HandshakeRefused(RefusalReason.MALFORMED, "hello of a wrong length")
        if len(received) < end:
            return b""
        self._hello = hello = _checked_hello(received[_PREFIX.size :], self._identity)
        own = self._identity.credentials
        if own is not None and hello.nonce[PROCESS_BYTES:].startswith(CREDENTIALS_MARK):
            self._identified = True
            challenge = bytes([_IDENTIFIED_CHALLENGE]) + self._nonce + _packed_credentials(own(hello.dialer))
        else:
            self._check_dialer()
            challenge = bytes([_CHALLENGE]) + self._nonce
        _check_certificate(hello.dialer, self.names and self.names & self._identity.certified)
        self._transcript = received + challenge
        self._received = b""
        return challenge

    def _check_dialer(self) -> RefusalReason | None:
        """Refuse a dialer that is no member. A reason that may stop the dialer is returned, to be sent with a MAC."""
        dialer, process = self._hello.dialer, process_of(self._hello.nonce)
        reason = self._identity.check(dialer, self._hello.digest, self.credentials)
        if reason is RefusalReason.FOREIGN and not self._identified:
            raise HandshakeRefused(
                reason, f"{dialer!r} dialed; {_LEGACY_HINT}", reply=refusal(RefusalReason.VERSION).reply
            )
        if reason is RefusalReason.MEMBERS:
            raise refusal(reason, f"{dialer!r} dialed; this node's are {', '.join(self._identity.members)}")
        if reason in (RefusalReason.REMOVED, RefusalReason.FOREIGN):
            return reason
        if reason is not None:
            raise refusal(reason, f"{dialer!r}")
        running = self._running(dialer)
        if running is not None and process is not None and process != running.process:
            raise refusal(RefusalReason.SECOND_PROCESS, f"{dialer!r} runs at {running.address}")
        return None

    def _receive_proof(self) -> bytes:
        size = _CREDENTIALS.size if self._identified else 0
        # The dialer sends no frame before it gets ACCEPTED, so additional bytes are an error.
        if self.peer is not None or len(self._received) > size + _PROOF_BYTES:
            raise HandshakeRefused(RefusalReason.MALFORMED, "bytes after the proof")
        if len(self._received) < size + _PROOF_BYTES:
            return b""
        credentials, proof = self._received[:size], self._received[size:]
        transcript = self._transcript + credentials
        for secret in self._identity.accepted:
            if hmac.compare_digest(proof, _mac(secret, b"dialer", transcript)):
                break
        else:
            raise refusal(RefusalReason.PROOF)
        if credentials:
            self.credentials = _unpacked_credentials(credentials)
        if (reason := self._check_dialer()) is not None:
            kind = _REMOVED if reason is RefusalReason.REMOVED else _FOREIGN
            reply = bytes([kind]) + _mac(secret, _LABELS[kind], transcript)
            raise HandshakeRefused(reason, self._hello.dialer, reply=reply)
        self.peer = self._hello.dialer
        self.frame_key = None if secret is None else _mac(secret, b"frames", transcript)
        return bytes([_ACCEPTED]) + _mac(secret, b"listener", transcript)


class DialerHandshake:
    """The dialing side. Send ``hello()``, then pass received bytes to ``receive`` until ``done``."""

    def __init__(self, identity: LocalIdentity, listener: str, nonce: bytes) -> None:
        self.done = False
        self.removed = False
        """True if the listener has proven who it is, and that the cluster removed this node."""
        self.foreign = False
        """True if the listener has proven who it is, and that it belongs to another cluster."""
        self.frame_key: bytes | None = None
        """The key for frames, or None without a secret."""
        self.process: bytes | None = None
        """The listening process, if it says so."""
        self.names: frozenset[str] | None = None
        """The names in the listener's certificate, if it has one. Set it before the first ``receive``."""
        self.credentials = LEGACY
        """The listener's credentials."""
        self._identity = identity
        self._listener = listener
        if identity.credentials is not None:
            nonce = nonce[:PROCESS_BYTES] + CREDENTIALS_MARK + nonce[PROCESS_BYTES + len(CREDENTIALS_MARK) :]
        self._hello = _hello(identity, listener, nonce)
        self._received = b""
        self._transcript = b""

    def hello(self) -> bytes:
        """The first bytes to send."""
        return self._hello

    def receive(self, data: bytes) -> bytes:
        """Return the bytes to send back, maybe none. Raises ``HandshakeRefused``."""
        self._received += data
        received = self._received
        if not received:
            return b""
        kind = received[0]
        expected = tuple(_LABELS) if self._transcript else (_CHALLENGE, _IDENTIFIED_CHALLENGE)
        if self.done or kind not in (*expected, _REFUSED) or len(received) > _REPLY_BYTES[kind]:
            raise HandshakeRefused(RefusalReason.MALFORMED, "not the answer of a listener")
        if len(received) < _REPLY_BYTES[kind]:
            return b""
        self._received = b""
        if kind == _REFUSED:
            if received[1] == RefusalReason.SECOND_PROCESS:
                self._check_listener()
            raise _refused_by_peer(received[1])
        if not self._transcript:
            return self._answer_challenge(received)
        secret = self._identity.secret
        if not hmac.compare_digest(received[1:], _mac(secret, _LABELS[kind], self._transcript)):
            raise HandshakeRefused(RefusalReason.PROOF)
        if kind == _FOREIGN:
            self.foreign = True
            raise HandshakeRefused(RefusalReason.FOREIGN, by_peer=True)
        self._check_listener()
        if kind == _REMOVED:
            self.removed = True
            raise HandshakeRefused(RefusalReason.REMOVED, by_peer=True)
        self.frame_key = None if secret is None else _mac(secret, b"frames", self._transcript)
        self.done = True
        return b""

    def _answer_challenge(self, challenge: bytes) -> bytes:
        _check_certificate(self._listener, self.names)
        self.process = process_of(challenge[1:])
        own = b""
        if challenge[0] == _IDENTIFIED_CHALLENGE and self._identity.credentials is not None:
            self.credentials = _unpacked_credentials(challenge[1 + NONCE_BYTES :])
            own = _packed_credentials(self._identity.credentials(self._listener))
        else:
            self._check_listener()  # a legacy listener cannot reject this node, and would drop its real member for it
        self._transcript = self._hello + challenge + own
        return own + _mac(self._identity.secret, b"dialer", self._transcript)

    def _check_listener(self) -> None:
        own = self._identity.credentials
        rejected = None if own is None else rejection(own(self._listener), self.credentials)
        if rejected == "foreign":
            raise HandshakeRefused(RefusalReason.FOREIGN, _LEGACY_HINT if self.credentials is LEGACY else "")
        if rejected == "removed":
            raise HandshakeRefused(
                RefusalReason.LISTENER_ID, f"a removed incarnation of {self._listener!r} listens there"
            )


class _Hello(NamedTuple):
    """The unauthenticated claims of a dialer."""

    dialer: str
    digest: bytes
    nonce: bytes


_LEGACY_HINT = "or one runs version 0.2.0 or older, which cannot read the log of the other"


def _packed_credentials(credentials: Credentials) -> bytes:
    return _CREDENTIALS.pack(*astuple(credentials))


def _unpacked_credentials(data: bytes) -> Credentials:
    values: list[Any] = [b"" if value == bytes(16) else value for value in _CREDENTIALS.unpack(data)]
    return Credentials(*values)


def _mac(secret: bytes | None, label: bytes, transcript: bytes) -> bytes:
    # Labels have no common prefix and HELLO starts with MAGIC, so two uses never have the same input. Without a secret
    # the key is empty and this is a checksum. A node with a secret refuses such a peer earlier.
    return hmac.digest(secret or b"", label + transcript, "sha256")


def _packed(name: str) -> bytes:
    encoded = name.encode()
    return bytes([len(encoded)]) + encoded


def _hello(identity: LocalIdentity, listener: str, nonce: bytes) -> bytes:
    names = _packed(identity.cluster) + _packed(identity.node_id) + _packed(listener)
    body = _BODY.pack(identity.mode, identity.digest, nonce) + names
    return _PREFIX.pack(MAGIC, FORMAT_VERSION, len(body)) + body


def _checked_hello(body: bytes, identity: LocalIdentity) -> _Hello:
    """Parse a hello, and check the parts that do not depend on the members."""
    if len(body) < _BODY.size:
        raise HandshakeRefused(RefusalReason.MALFORMED, "hello too short")
    mode, digest, nonce = _BODY.unpack_from(body)
    cluster, dialer, listener = _unpacked_names(body[_BODY.size :])
    if cluster != identity.cluster:
        raise refusal(RefusalReason.CLUSTER, f"theirs {cluster!r}, ours {identity.cluster!r}")
    if mode != identity.mode:
        raise refusal(RefusalReason.SECRET_UNEXPECTED if identity.secret is None else RefusalReason.SECRET_REQUIRED)
    if listener != identity.node_id:
        raise refusal(RefusalReason.LISTENER_ID, f"{dialer!r} dialed {listener!r}, this is {identity.node_id!r}")
    if dialer == identity.node_id:
        raise refusal(RefusalReason.DIALER_ID, f"{dialer!r}")
    return _Hello(dialer, digest, nonce)


def _unpacked_names(data: bytes) -> tuple[str, str, str]:
    names: list[str] = []
    for _ in range(3):
        size = data[0] if data else 0
        if not 1 <= size <= len(data) - 1:
            raise HandshakeRefused(RefusalReason.MALFORMED, "a name of a wrong length")
        try:
            names.append(data[1 : 1 + size].decode())
        except UnicodeDecodeError as exc:
            raise HandshakeRefused(RefusalReason.MALFORMED, "a name that is not UTF-8") from exc
        data = data[1 + size :]
    if data:
        raise HandshakeRefused(RefusalReason.MALFORMED, "bytes after the names")
    return names[0], names[1], names[2]


def _check_certificate(node_id: str, names: frozenset[str] | None) -> None:
    if names is not None and node_id not in names:
        raise refusal(RefusalReason.CERTIFICATE, f"{node_id!r} shows one for {', '.join(sorted(names))}")


def refusal(reason: RefusalReason, detail: str = "") -> HandshakeRefused:
    """A refusal that tells the other end the reason."""
    return HandshakeRefused(reason, detail, reply=bytes([_REFUSED, reason]))


def _refused_by_peer(code: int) -> HandshakeRefused:
    known = code in RefusalReason.__members__.values()
    reason = RefusalReason(code) if known else RefusalReason.MALFORMED
    return HandshakeRefused(reason, "" if known else f"unknown reason {code}", by_peer=True)
