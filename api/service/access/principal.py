"""What a caller presents, and who it turns out to be.

A token is a named set of permissions. A secret, a client certificate or a JWT proves that a caller may use it. A JWT
can match several tokens. Every check then has to be passed by one token alone, so that the permission of one never
applies to the services of another.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import inf
from typing import Final

from msgspec import Struct

from artemis.access.actor import Actor
from artemis.access.scopes import ServiceScope
from artemis.access.tokens import PERMISSIONS, PrefixPermission, Token

RANKS: Final[Mapping[str, int]] = {permission: rank for rank, permission in enumerate(PERMISSIONS)}
NO_PERMISSION: Final = -1
ACTOR_TOKENS_MAX: Final = 8


class ClientCredentials(Struct, frozen=True, gc=False):
    """What a caller presents to prove its identity."""

    address: str
    secret: bytes | None = None
    """The secret of a token, or a JWT."""
    certificate_names: Collection[str] = ()
    error: str | None = None
    """Set if the caller sent a secret that could not be decoded. It is treated like an invalid token."""
    other_secret: bytes | None = None
    """The secret in a second header. Tried if ``secret`` matches no token, since ``secret`` may be a proxy login."""
    next_token: bytes | None = None
    """The header ``x-artemis-next-token``, in which the Python client says whether its token file has a newer token.

    The values are ``ready`` (it has), ``awaited`` (it has not) and ``none`` (there is no file).
    """

    def __repr__(self) -> str:
        return f"ClientCredentials({self.address!r})"  # no secret may reach a log


class Policy(Struct, frozen=True, gc=False):
    """The permissions of one token, or those that an anonymous caller gets from its IP address."""

    rank: int
    """Index of the permission in ``PERMISSIONS``, or ``NO_PERMISSION``."""
    token: Token | None = None
    writes: ServiceScope | None = None
    """The services that the holder may register or operate. None: all."""
    reads: ServiceScope | None = None
    """The services that the holder may read. None: all."""

    @classmethod
    def of(cls, token: Token) -> Policy:
        """The policy of a token."""
        fields = token.extended()
        writes = reads = None
        if fields.services or fields.exact_services:
            writes = ServiceScope(fields.services, fields.exact_services)
        if fields.read_services:
            reads = ServiceScope(fields.read_services + fields.services, fields.exact_services)
        return cls(RANKS.get(token.right, NO_PERMISSION), token, writes, reads)

    def prefixes(self, permission: PrefixPermission) -> tuple[str, ...]:
        """The prefixes of the keys or locks for which the policy grants ``permission``."""
        if self.rank == RANKS["admin"]:
            return ("",)
        return () if self.token is None else self.token.prefixes(permission)


class Subject(Struct, frozen=True, gc=False):
    """The person or workload for which a JWT was issued."""

    issuer: str
    """The name of the issuer in this cluster."""
    id: str
    """The claim ``sub``, or ``name`` if there is none."""
    name: str
    """The value of the issuer's name claim."""


class Principal(Struct, frozen=True, gc=False):
    """An identified caller and its permissions."""

    credentials: ClientCredentials
    policies: tuple[Policy, ...]
    """At least one, the highest rank first."""
    policy_version: int = 0
    """The ``Authenticator.version`` at which the caller was identified."""
    expires_at_ms: float = inf
    """The earliest expiry of the caller's secret, JWT and tokens."""
    subject: Subject | None = None
    used: list[str] | None = None
    """The ids of the tokens that have authorized a part of this request. None unless the caller has several tokens."""

    @property
    def address(self) -> str:
        return self.credentials.address

    @property
    def rank(self) -> int:
        """The rank of the caller's highest permission, ignoring any limit to certain services."""
        return self.policies[0].rank

    @property
    def token(self) -> Token | None:
        """The caller's highest-ranking token. Decisions need all of ``policies``: ask the ``Authorizer``."""
        return self.policies[0].token

    @property
    def has_write_limit(self) -> bool:
        """Whether any of the caller's tokens may change only some services."""
        return any(policy.writes is not None for policy in self.policies)

    @property
    def is_anonymous(self) -> bool:
        return self.token is None and self.subject is None

    @property
    def name(self) -> str:
        """A description for messages and logs."""
        if self.subject is None:
            return "a client without a token" if self.token is None else f"token {self.token.id}"
        names = [each.token.id for each in self.policies[:ACTOR_TOKENS_MAX] if each.token is not None]
        tokens = f"token {', '.join(names)}" if names else f"whose claims match no token of {self.subject.issuer}"
        return f"subject {self.subject.name} ({tokens})"

    @property
    def owner(self) -> str | None:
        """The caller's id as a session owner, stable across rotations and renewed JWTs.

        The id for a JWT contains a slash, so it cannot collide with a token name.
        """
        if self.subject is not None:
            return f"{self.subject.issuer}/{self.subject.id}"
        return None if self.token is None else self.token.id

    @property
    def actor(self) -> Actor | None:
        """The author of the caller's changes. None without a token."""
        token = self.token
        if token is None:
            return None
        names = ",".join(self.used) if self.used else token.id
        return Actor(names, None if self.subject is None else self.subject.name)

    def note_use(self, policy: Policy) -> None:
        """Record that ``policy`` has allowed a part of the request, so that ``actor`` names its token."""
        used = self.used
        if used is None or policy.token is None:
            return
        if policy.token.id not in used and len(used) < ACTOR_TOKENS_MAX:
            used.append(policy.token.id)
