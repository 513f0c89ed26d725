"""Wire format of the handshake in which two nodes authenticate each other.

``handshake_dialer`` and ``handshake_listener`` implement the two sides, and ``local_identity`` holds what they compare.

::

    dialer   -> HELLO      magic, version, mode, founders' digest, dialer nonce, cluster, dialer id, listener id
    listener -> CHALLENGE  listener nonce                     | REFUSED reason, or the connection just closes
    dialer   -> PROOF      MAC("dialer", transcript)
    listener -> ACCEPTED   MAC("listener", transcript)        | REFUSED reason | REMOVED or FOREIGN, each with a MAC

The dialer marks its nonce, and a dialer without the mark (version 0.2.0 or older) is refused. The listener appends its
credentials to CHALLENGE, and the dialer sends its own before PROOF. Each end rejects the other if it is foreign or
removed (``credentials``). That check comes first, so nothing that a foreign node says can stop or displace a member.

The transcript is everything sent before PROOF. Each proof therefore covers the cluster name, both ids, the direction
and two fresh nonces, so a recorded handshake cannot be replayed. The MAC is HMAC-SHA256 keyed with the shared secret.
It also derives the frame key: one per connection, and so per direction. The dialer authenticates first, so that an
unauthenticated peer gets no MAC from which to guess the secret.

A nonce also identifies its process. If the listener is already connected to a different process under the dialer's id,
it refuses the dialer: two processes with one id would keep replacing each other's connections.

The digest covers the ids of the founders, which never change. A node without data uses the members in its settings,
because two such nodes with different settings could bootstrap two clusters. A node added later has different settings,
so once the log defines the members, a node marks its digest (``GROWN``) and accepts any unmarked one.

Without a secret the proofs are only checksums. They show that both nodes have the same cluster name and version, and do
not protect against attackers. Traffic is encrypted only with TLS (``tls.py``), where each end's certificate must name
its node id.

The *founders* are the members that bootstrapped the cluster. A *foreign* node belongs to another cluster.
"""

from __future__ import annotations

import hmac
import struct
from enum import IntEnum
from typing import Any, NamedTuple

from msgspec.structs import astuple

from artemis.consensus.credentials import Credentials

FORMAT_VERSION = 1
MAGIC = b"ARTMLINK"
NONCE_BYTES = 32
GROWN = b"GROW"
"""Replaces the last bytes of the founders' digest once the log defines the members."""
PROCESS_MARK = b"PROC"
PROCESS_BYTES = 12
"""Length of the process id that starts each nonce. It begins with ``PROCESS_MARK`` and is constant per process."""
CREDENTIALS_MARK = b"CRED"
"""Follows the process id in the nonce of a dialer."""
NAME_BYTES_MAX = 255
SECRET_BYTES_MIN = 16
"""Minimum secret length. A shorter secret could be brute-forced offline from one recorded handshake."""

HELLO_PREFIX = struct.Struct(">8sHH")
HELLO_BODY = struct.Struct(">B32s32s")
HELLO_BODY_BYTES_MAX = HELLO_BODY.size + 3 * (1 + NAME_BYTES_MAX)
PROOF_BYTES = 32
CREDENTIALS = struct.Struct(">16s?16s?I16sI??")
"""The fields of ``Credentials`` in their order. An empty id is sent as zeros."""
HELLO_BYTES_MAX = HELLO_PREFIX.size + HELLO_BODY_BYTES_MAX

ANONYMOUS_CHALLENGE, ACCEPTED, REFUSED, REMOVED, CHALLENGE, FOREIGN = range(6)
"""The first byte of a listener's reply. Only versions without credentials send ``ANONYMOUS_CHALLENGE``."""
REPLY_BYTES = {
    ACCEPTED: 1 + PROOF_BYTES,
    REFUSED: 2,
    REMOVED: 1 + PROOF_BYTES,
    FOREIGN: 1 + PROOF_BYTES,
    CHALLENGE: 1 + NONCE_BYTES + CREDENTIALS.size,
}
MAC_LABELS = {ACCEPTED: b"listener", REMOVED: b"removed", FOREIGN: b"foreign"}
"""The label in the MAC of each authenticated reply."""

TOO_OLD = "the other runs version 0.2.0 or older: stop all members, and start them with this version"


class RefusalReason(IntEnum):
    """Why a handshake failed. The value is the byte sent in REFUSED; the lower-case name is the metric label."""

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
    RefusalReason.MALFORMED: "the bytes are not a peer handshake",
    RefusalReason.VERSION: "the two nodes speak different peer protocol versions",
    RefusalReason.CLUSTER: "the two nodes have different cluster names",
    RefusalReason.SECRET_REQUIRED: "the dialed node has a shared secret and the dialing node has none",
    RefusalReason.SECRET_UNEXPECTED: "the dialing node has a shared secret and the dialed node has none",
    RefusalReason.MEMBERS: "the two nodes are configured with different sets of member ids",
    RefusalReason.LISTENER_ID: "the address belongs to another node than the one that was dialed",
    RefusalReason.DIALER_ID: (
        "not a member: the dialed node knows no other member with the id and the certificate of the dialing node. Add"
        " that node with artemis member add or, if it is a member, check its node_id and its certificate"
    ),
    RefusalReason.PROOF: "the two nodes have different shared secrets, or the handshake was altered on its way",
    RefusalReason.SECOND_PROCESS: "two processes run with the node id of the dialing node",
    RefusalReason.CERTIFICATE: "the certificate does not name the node id",
    RefusalReason.PLAIN: "the dialed node accepts only TLS connections",
    RefusalReason.REMOVED: "the dialing node was removed from the cluster",
    RefusalReason.FOREIGN: "the two nodes belong to different clusters with the same name",
}


class HandshakeRefused(Exception):
    """The handshake failed. The caller sends ``reply``, unless it is empty, and closes the connection.

    ``by_peer`` means that the other end refused. Its reason may be unauthenticated, so use it only for logging.
    """

    def __init__(self, reason: RefusalReason, detail: str = "", *, reply: bytes = b"", by_peer: bool = False) -> None:
        super().__init__(_EXPLANATIONS[reason] + (f" ({detail})" if detail else ""))
        self.reason = reason
        self.reply = reply
        self.by_peer = by_peer


def process_of(nonce: bytes) -> bytes | None:
    """Return the id of the process that made ``nonce``, or None if it has none."""
    return nonce[:PROCESS_BYTES] if nonce.startswith(PROCESS_MARK) else None


class PeerProcess(NamedTuple):
    """The process that has accepted this node's outbound connection to a member."""

    process: bytes
    address: str


def pack_credentials(credentials: Credentials) -> bytes:
    """Encode credentials in the fixed-size form of the handshake."""
    return CREDENTIALS.pack(*astuple(credentials))


def unpack_credentials(data: bytes) -> Credentials:
    """Decode the result of ``pack_credentials``."""
    values: list[Any] = [b"" if value == bytes(16) else value for value in CREDENTIALS.unpack(data)]
    return Credentials(*values)


def mac(secret: bytes | None, label: bytes, transcript: bytes) -> bytes:
    """Return the HMAC-SHA256 of ``label`` and ``transcript``."""
    # No label is a prefix of another and HELLO starts with MAGIC, so two uses never have the same input. Without a
    # secret the key is empty and this is a checksum. A node with a secret refuses a peer without one at HELLO.
    return hmac.digest(secret or b"", label + transcript, "sha256")


def verify_mac(received: bytes, secret: bytes | None, label: bytes, transcript: bytes) -> bool:
    """Whether ``received`` is the expected MAC, compared in constant time."""
    return hmac.compare_digest(received, mac(secret, label, transcript))


def pack_name(name: str) -> bytes:
    """Encode a name as UTF-8 with a length byte."""
    encoded = name.encode()
    return bytes([len(encoded)]) + encoded


def unpack_names(data: bytes) -> tuple[str, str, str]:
    """Decode the cluster name, dialer id and listener id of a hello. Raises ``HandshakeRefused``."""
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


def check_certificate(node_id: str, names: frozenset[str] | None) -> None:
    """Raise ``HandshakeRefused`` if the peer presented a certificate whose ``names`` lack ``node_id``."""
    if names is not None and node_id not in names:
        raise refusal(RefusalReason.CERTIFICATE, f"{node_id!r} shows one for {', '.join(sorted(names))}")


def refusal(reason: RefusalReason, detail: str = "") -> HandshakeRefused:
    """Return a ``HandshakeRefused`` whose reply tells the other end the reason."""
    return HandshakeRefused(reason, detail, reply=bytes([REFUSED, reason]))
