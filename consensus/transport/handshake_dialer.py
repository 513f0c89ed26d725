"""The dialer's side of the handshake, without IO. ``handshake`` describes the protocol."""

from __future__ import annotations

from artemis.consensus.credentials import UNKNOWN, rejection
from artemis.consensus.transport.handshake import (
    ANONYMOUS_CHALLENGE,
    CHALLENGE,
    CREDENTIALS_MARK,
    FOREIGN,
    FORMAT_VERSION,
    HELLO_BODY,
    HELLO_PREFIX,
    MAC_LABELS,
    MAGIC,
    NONCE_BYTES,
    PROCESS_BYTES,
    REFUSED,
    REMOVED,
    REPLY_BYTES,
    TOO_OLD,
    HandshakeRefused,
    RefusalReason,
    check_certificate,
    mac,
    pack_credentials,
    pack_name,
    process_of,
    unpack_credentials,
    verify_mac,
)
from artemis.consensus.transport.local_identity import LocalIdentity


class DialerHandshake:
    """Authenticates a listener. Send ``hello()``, then pass received bytes to ``receive`` until ``done``."""

    def __init__(self, identity: LocalIdentity, listener: str, nonce: bytes, secret: bytes | None = None) -> None:
        """``secret`` defaults to the current secret of ``identity``."""
        self.done = False
        self.removed = False
        """True if the authenticated listener reported that the cluster has removed this node."""
        self.foreign = False
        """True if the authenticated listener reported that it belongs to another cluster."""
        self.frame_key: bytes | None = None
        """The key that authenticates frames, or None without a secret."""
        self.process: bytes | None = None
        """The id of the listening process, if its nonce has one."""
        self.names: frozenset[str] | None = None
        """The names in the listener's certificate, if it has one. Set it before the first ``receive``."""
        self.credentials = UNKNOWN
        """The listener's credentials."""
        self._identity = identity
        self._listener = listener
        self._secret = secret or identity.secret
        nonce = nonce[:PROCESS_BYTES] + CREDENTIALS_MARK + nonce[PROCESS_BYTES + len(CREDENTIALS_MARK) :]
        self._hello = _encode_hello(identity, listener, nonce)
        self._received = b""
        self._transcript = b""

    def hello(self) -> bytes:
        """Return the first bytes to send."""
        return self._hello

    def receive(self, data: bytes) -> bytes:
        """Consume received bytes and return the reply, which may be empty. Raises ``HandshakeRefused``."""
        self._received += data
        received = self._received
        if not received:
            return b""
        kind = received[0]
        if kind == ANONYMOUS_CHALLENGE and not self._transcript:
            raise HandshakeRefused(RefusalReason.VERSION, TOO_OLD)
        expected = tuple(MAC_LABELS) if self._transcript else (CHALLENGE,)
        if self.done or kind not in (*expected, REFUSED) or len(received) > REPLY_BYTES[kind]:
            raise HandshakeRefused(RefusalReason.MALFORMED, "not a handshake response")
        if len(received) < REPLY_BYTES[kind]:
            return b""
        self._received = b""
        if kind == REFUSED:
            if received[1] == RefusalReason.SECOND_PROCESS:
                self._check_listener()
            raise _refused_by_peer(received[1])
        if not self._transcript:
            return self._answer_challenge(received)
        secret = self._secret
        if not verify_mac(received[1:], secret, MAC_LABELS[kind], self._transcript):
            raise HandshakeRefused(RefusalReason.PROOF)
        if kind == FOREIGN:
            self.foreign = True
            raise HandshakeRefused(RefusalReason.FOREIGN, by_peer=True)
        self._check_listener()
        if kind == REMOVED:
            self.removed = True
            raise HandshakeRefused(RefusalReason.REMOVED, by_peer=True)
        self.frame_key = None if secret is None else mac(secret, b"frames", self._transcript)
        self.done = True
        return b""

    def _answer_challenge(self, challenge: bytes) -> bytes:
        check_certificate(self._listener, self.names)
        self.process = process_of(challenge[1:])
        self.credentials = unpack_credentials(challenge[1 + NONCE_BYTES :])
        own = pack_credentials(self._identity.credentials(self._listener))
        self._transcript = self._hello + challenge + own
        return own + mac(self._secret, b"dialer", self._transcript)

    def _check_listener(self) -> None:
        rejected = rejection(self._identity.credentials(self._listener), self.credentials)
        if rejected == "foreign":
            raise HandshakeRefused(RefusalReason.FOREIGN)
        if rejected == "removed":
            raise HandshakeRefused(
                RefusalReason.LISTENER_ID, f"a removed incarnation of {self._listener!r} listens there"
            )


def _encode_hello(identity: LocalIdentity, listener: str, nonce: bytes) -> bytes:
    names = pack_name(identity.cluster) + pack_name(identity.node_id) + pack_name(listener)
    body = HELLO_BODY.pack(identity.mode, identity.digest, nonce) + names
    return HELLO_PREFIX.pack(MAGIC, FORMAT_VERSION, len(body)) + body


def _refused_by_peer(code: int) -> HandshakeRefused:
    known = code in RefusalReason.__members__.values()
    reason = RefusalReason(code) if known else RefusalReason.MALFORMED
    return HandshakeRefused(reason, "" if known else f"unknown reason {code}", by_peer=True)
