"""The listener's side of the handshake, without IO. ``handshake`` describes the protocol."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from artemis.consensus.credentials import UNKNOWN
from artemis.consensus.transport.handshake import (
    ACCEPTED,
    CHALLENGE,
    CREDENTIALS,
    CREDENTIALS_MARK,
    FOREIGN,
    FORMAT_VERSION,
    HELLO_BODY,
    HELLO_BODY_BYTES_MAX,
    HELLO_PREFIX,
    MAC_LABELS,
    MAGIC,
    PROCESS_BYTES,
    PROOF_BYTES,
    REMOVED,
    TOO_OLD,
    HandshakeRefused,
    PeerProcess,
    RefusalReason,
    check_certificate,
    mac,
    pack_credentials,
    process_of,
    refusal,
    unpack_credentials,
    unpack_names,
    verify_mac,
)
from artemis.consensus.transport.local_identity import LocalIdentity


class _Hello(NamedTuple):
    """The unauthenticated claims of a dialer."""

    dialer: str
    digest: bytes
    nonce: bytes


class ListenerHandshake:
    """Authenticates a dialer. Pass received bytes to ``receive`` until ``peer`` is set."""

    def __init__(
        self, identity: LocalIdentity, nonce: bytes, running: Callable[[str], PeerProcess | None] = lambda _member: None
    ) -> None:
        """``running`` returns the process that this node is connected to under an id. A dialer with that id but another
        process is refused."""
        self.peer: str | None = None
        """The dialer's id after a successful handshake."""
        self.frame_key: bytes | None = None
        """The key that authenticates frames, or None without a secret."""
        self.secret: bytes | None = None
        """The secret that the dialer has proved."""
        self.names: frozenset[str] | None = None
        """The names in the dialer's certificate, if it has one. Set it before the first ``receive``."""
        self.credentials = UNKNOWN
        """The dialer's credentials after a successful handshake."""
        self._identity = identity
        self._nonce = nonce
        self._running = running
        self._received = b""
        self._transcript = b""
        self._hello = _Hello("", b"", b"")

    @property
    def introduced(self) -> bool:
        """True if a valid hello was received."""
        return bool(self._transcript)

    def receive(self, data: bytes) -> bytes:
        """Consume received bytes and return the reply, which may be empty. Raises ``HandshakeRefused``."""
        self._received += data
        return self._receive_proof() if self._transcript else self._receive_hello()

    def _receive_hello(self) -> bytes:
        received = self._received
        if self.names is not None and self.names.isdisjoint(self._identity.certified):
            raise refusal(RefusalReason.DIALER_ID, f"the certificate names {', '.join(sorted(self.names))}")
        if not MAGIC.startswith(received[: len(MAGIC)]):
            raise HandshakeRefused(RefusalReason.MALFORMED)
        if len(received) < HELLO_PREFIX.size:
            return b""
        _, version, body_bytes = HELLO_PREFIX.unpack_from(received)
        if version != FORMAT_VERSION:
            raise refusal(RefusalReason.VERSION, f"theirs {version}, ours {FORMAT_VERSION}")
        end = HELLO_PREFIX.size + body_bytes
        if body_bytes > HELLO_BODY_BYTES_MAX or len(received) > end:
            raise HandshakeRefused(RefusalReason.MALFORMED, "hello of a wrong length")
        if len(received) < end:
            return b""
        self._hello = hello = _parse_hello(received[HELLO_PREFIX.size :], self._identity)
        if not hello.nonce[PROCESS_BYTES:].startswith(CREDENTIALS_MARK):
            raise refusal(RefusalReason.VERSION, f"{hello.dialer!r} dialed; {TOO_OLD}")
        challenge = bytes([CHALLENGE]) + self._nonce + pack_credentials(self._identity.credentials(hello.dialer))
        check_certificate(hello.dialer, self.names)
        if self.names is not None and hello.dialer not in self._identity.certified:
            raise refusal(RefusalReason.DIALER_ID, f"{hello.dialer!r}")
        self._transcript = received + challenge
        self._received = b""
        return challenge

    def _check_dialer(self) -> RefusalReason | None:
        """Raise ``HandshakeRefused`` if the dialer is not a member.

        ``REMOVED`` and ``FOREIGN`` are returned instead. They can make the dialer shut down, so the caller must send
        them with a MAC.
        """
        dialer, process = self._hello.dialer, process_of(self._hello.nonce)
        reason = self._identity.check(dialer, self._hello.digest, self.credentials)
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
        size = CREDENTIALS.size
        # The dialer sends no frame before it gets ACCEPTED, so additional bytes are an error.
        if self.peer is not None or len(self._received) > size + PROOF_BYTES:
            raise HandshakeRefused(RefusalReason.MALFORMED, "bytes after the proof")
        if len(self._received) < size + PROOF_BYTES:
            return b""
        credentials, proof = self._received[:size], self._received[size:]
        transcript = self._transcript + credentials
        for secret in self._identity.accepted:
            if verify_mac(proof, secret, b"dialer", transcript):
                break
        else:
            raise refusal(RefusalReason.PROOF)
        self.credentials = unpack_credentials(credentials)
        if (reason := self._check_dialer()) is not None:
            kind = REMOVED if reason is RefusalReason.REMOVED else FOREIGN
            reply = bytes([kind]) + mac(secret, MAC_LABELS[kind], transcript)
            raise HandshakeRefused(reason, self._hello.dialer, reply=reply)
        self.peer, self.secret = self._hello.dialer, secret
        self.frame_key = None if secret is None else mac(secret, b"frames", transcript)
        return bytes([ACCEPTED]) + mac(secret, b"listener", transcript)


def _parse_hello(body: bytes, identity: LocalIdentity) -> _Hello:
    """Parse a hello, and check the parts that do not depend on the members."""
    if len(body) < HELLO_BODY.size:
        raise HandshakeRefused(RefusalReason.MALFORMED, "hello too short")
    mode, digest, nonce = HELLO_BODY.unpack_from(body)
    cluster, dialer, listener = unpack_names(body[HELLO_BODY.size :])
    if cluster != identity.cluster:
        raise refusal(RefusalReason.CLUSTER, f"theirs {cluster!r}, ours {identity.cluster!r}")
    if mode != identity.mode:
        raise refusal(RefusalReason.SECRET_UNEXPECTED if identity.secret is None else RefusalReason.SECRET_REQUIRED)
    if listener != identity.node_id:
        raise refusal(RefusalReason.LISTENER_ID, f"{dialer!r} dialed {listener!r}, this is {identity.node_id!r}")
    if dialer == identity.node_id:
        raise refusal(RefusalReason.DIALER_ID, f"{dialer!r}")
    return _Hello(dialer, digest, nonce)
