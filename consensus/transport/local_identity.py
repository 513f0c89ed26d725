"""This node's identity in handshakes, and the rules that decide whether a dialer belongs to its cluster.

The *founders* are the members that bootstrapped the cluster. They are the membership until the log has a configuration
entry; from then on the cluster is called *grown*.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence

from artemis.consensus.credentials import Credentials, rejection
from artemis.consensus.members import PeerSet
from artemis.consensus.transport.handshake import GROWN, NAME_BYTES_MAX, SECRET_BYTES_MIN, RefusalReason, pack_name
from artemis.errors import InvalidInput

RETIRING_MAX = 4
"""Maximum number of previous secrets during a rotation."""


class LocalIdentity:
    """The values that both ends of a handshake compare: cluster name, node id, founders and shared secrets."""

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
        """Update the identity after a membership change."""
        self.members = tuple(sorted(peer_set.founders))
        # The digest covers only ids, because nodes may use different addresses for the same member.
        self._founders_digest = hashlib.sha256(b"".join(map(pack_name, self.members))).digest()
        self._state = peer_set.state
        self.credentials = peer_set.credentials
        self.certified = peer_set.founders.union(peer_set.peers, peer_set.named, peer_set.removed)
        """The names that are accepted in a dialer's certificate."""

    def check(self, dialer: str, digest: bytes, theirs: Credentials) -> RefusalReason | None:
        """Return why ``dialer`` does not belong to this cluster, or None."""
        rejected = rejection(self.credentials(dialer), theirs)
        if rejected == "foreign":
            return RefusalReason.FOREIGN
        if not self.accepts(digest):
            return RefusalReason.MEMBERS
        if not self.knows(dialer, digest):
            return RefusalReason.DIALER_ID
        return None if rejected is None else RefusalReason.REMOVED

    @property
    def digest(self) -> bytes:
        """The founders' digest to send in a hello."""
        digest = self._founders_digest
        return digest[: -len(GROWN)] + GROWN if self._state == "grown" else digest

    def accepts(self, digest: bytes) -> bool:
        """Whether a dialer that sends this founders' digest may belong to this cluster."""
        # A rejoining node must hear from all members, even one that is rejoining too and has other settings.
        if self._state == "rejoining":
            return True
        if digest.endswith(GROWN):
            return self._state == "empty" or digest[: -len(GROWN)] == self._founders_digest[: -len(GROWN)]
        return self._state == "grown" or digest == self._founders_digest

    def knows(self, dialer: str, digest: bytes) -> bool:
        """Whether ``dialer`` may be a member. Unknown ids are rejected only while neither log defines the members."""
        return dialer in self.members or self._state in ("grown", "rejoining") or digest.endswith(GROWN)

    def set_secrets(self, secrets: Sequence[bytes]) -> None:
        """Dial with the first secret and accept any of them, so that the secret can be rotated one member at a time."""
        for secret in secrets:
            if len(secret) < SECRET_BYTES_MIN:
                raise InvalidInput("secret", f"has {len(secret)} bytes, at least {SECRET_BYTES_MIN} are needed")
        self.accepted: tuple[bytes | None, ...] = tuple(secrets) or (None,)
        self.retiring: tuple[bytes, ...] = ()
        """The secrets in ``accepted`` that ``rotate_secrets`` has replaced, and that some members may still use."""

    def rotate_secrets(self, secrets: Sequence[bytes]) -> None:
        """Switch to ``secrets``, but keep using the previous ones with members that lack them."""
        # Keep the oldest secrets if there are too many, because the other members still use them.
        previous = dict.fromkeys((*self.retiring, *self.accepted))
        self.set_secrets(secrets)
        self.retiring = tuple(each for each in previous if each is not None and each not in secrets)[:RETIRING_MAX]
        self.accepted += self.retiring

    def end_rotation(self) -> None:
        """Stop accepting the previous secrets."""
        self.accepted, self.retiring = tuple(each for each in self.accepted if each not in self.retiring), ()

    @property
    def dialing_secrets(self) -> tuple[bytes | None, ...]:
        """The secrets to dial with, in the order in which to try them."""
        return (self.secret, *self.retiring)

    @property
    def secret(self) -> bytes | None:
        """The secret with which this node dials, or None."""
        return self.accepted[0]

    @property
    def mode(self) -> int:
        """The hello's authentication mode: 1 with a shared secret, otherwise 0."""
        return 0 if self.secret is None else 1
