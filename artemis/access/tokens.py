"""Access tokens. They are replicated, so every node can check them, even without a quorum.

The state holds only a hash of each secret. Secrets are long and random, so a fast hash is enough.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Literal, get_args
from zlib import crc32

import msgspec
from msgspec.structs import astuple, replace

from artemis import formats
from artemis.access.actor import Actor
from artemis.outcomes import Configured, RefusalReason, Refused, Stored
from artemis.part import Command, Ledger, Part, Plan, Precondition, Section, SectionReader, State

Permission = Literal["read", "register", "operate", "admin"]
PERMISSIONS: tuple[Permission, ...] = get_args(Permission)
"""Each permission includes those before it."""

TokenPermission = Literal["read", "register", "operate", "admin", "export", "none"]
"""``export`` lets another region read the token's services. It includes no other permission, and no other permission
includes it. ``none`` is for tokens that only have access to key or lock prefixes."""

PrefixPermission = Literal["read-keys", "write-keys", "locks", "sessions"]
"""Permissions on the keys or locks whose names start with a prefix. Of the general permissions, only ``admin`` includes
them. ``sessions`` is never granted directly: it is implied by ``locks`` and by ``write-keys``."""
PREFIX_PERMISSIONS: tuple[PrefixPermission, ...] = get_args(PrefixPermission)

TOKENS_MAX = 10_000
REVOKED_MAX = 10_000
"""How many revoked secrets are remembered. Part of the log format."""
DIGEST_BYTES = 32


class Token(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A named set of permissions. Times are in milliseconds since 1970."""

    id: str
    """Public name of the token."""
    digest: bytes
    """SHA-256 of the secret. Empty for a token whose clients authenticate with a certificate or a JWT.
    While an ``export`` token is being rotated, the SHA-256 of the new secret follows that of the old one."""
    right: TokenPermission
    services: tuple[str, ...] = ()
    """Prefixes of the canonical service ids that the token may change, or export. Empty: all services."""
    ends_at_ms: int | None = None
    used_at_ms: int = 0
    """Last use, recorded up to a day late. 0: never."""

    @property
    def digests(self) -> list[bytes]:
        """The SHA-256 of each valid secret, the oldest first."""
        return [self.digest[start : start + DIGEST_BYTES] for start in range(0, len(self.digest), DIGEST_BYTES)]

    def prefixes(self, permission: PrefixPermission) -> tuple[str, ...]:
        """The prefixes on which the token has ``permission``, directly or through a permission that includes it."""
        return ()

    @property
    def is_for_certificate(self) -> bool:
        """Whether clients use this token by presenting a certificate with the token's name, instead of a secret."""
        return not self.digest

    def extended(self) -> ExtendedToken:
        """The token with all fields. ``ExtendedToken.simplified`` is the inverse."""
        return ExtendedToken(*astuple(self))


class PrefixToken(Token, frozen=True):
    """A token with prefixes of keys and locks.

    A subclass, because log formats before 7 do not allow more fields in ``Token``.
    """

    read_keys: tuple[str, ...] = ()
    write_keys: tuple[str, ...] = ()
    locks: tuple[str, ...] = ()

    def prefixes(self, permission: PrefixPermission) -> tuple[str, ...]:
        match permission:
            case "read-keys":
                return self.read_keys + self.write_keys
            case "write-keys":
                return self.write_keys
            case "locks":
                return self.locks
            case "sessions":
                return self.locks + self.write_keys

    def simplified(self) -> Token:
        """A plain ``Token`` if this one has no prefixes."""
        has_prefixes = self.read_keys or self.write_keys or self.locks
        return self if has_prefixes else Token(*astuple(self)[: len(Token.__struct_fields__)])


class FormerSecret(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A secret that a rotation has replaced, and the time until which it is still accepted."""

    digest: bytes
    ends_at_ms: int


class ExtendedToken(PrefixToken, frozen=True):
    """A token with the fields of format 9.

    A subclass, because log formats 7 and 8 do not allow more fields in ``PrefixToken``.
    """

    exact_services: tuple[str, ...] = ()
    """Exact canonical service ids that the token may change. If set, an empty ``services`` no longer means all
    services."""
    read_services: tuple[str, ...] = ()
    """Prefixes of the services that the token may read, besides the services it may change. Empty: all services."""
    former_secrets: tuple[FormerSecret, ...] = ()
    issuer: str | None = None
    """The token belongs to the callers whose JWT comes from this issuer, and has all of ``claims``."""
    claims: tuple[tuple[str, str], ...] = ()
    created_by: Actor | None = None
    created_at_ms: int = 0
    updated_by: Actor | None = None
    rotated_by: Actor | None = None
    """Who has received the current secret, if that was not the creator."""

    @property
    def is_for_certificate(self) -> bool:
        return not self.digest and self.issuer is None

    def simplified(self) -> Token:
        """Convert the token to the oldest token class that can represent all its values."""
        older = PrefixToken(*astuple(self)[: len(PrefixToken.__struct_fields__)])
        return older.simplified() if older.extended() == self else self


class PutToken(Command, frozen=True, tag=9):
    """Store a token, replacing any with the same id."""

    since_format = 4
    token: Token


class PutPrefixToken(PutToken, frozen=True, tag=99):
    """Store a token that has prefixes, replacing any with the same id."""

    since_format = 7
    token: PrefixToken


class PutExtendedToken(PutToken, frozen=True, tag=170):
    """Store a token with any fields, replacing any with the same id."""

    since_format = 9
    token: ExtendedToken


def put_token(token: Token) -> PutToken:
    """The command for the class of ``token``."""
    if isinstance(token, ExtendedToken):
        return PutExtendedToken(token)
    if isinstance(token, PrefixToken):
        return PutPrefixToken(token)
    return PutToken(token)


class DeleteToken(Command, frozen=True, tag=10):
    """Delete a token, if it exists."""

    since_format = 4
    token_id: str


class UseTokens(Command, frozen=True, tag=11):
    """Record when tokens were last used. Unknown ids are ignored."""

    since_format = 4
    token_ids: tuple[str, ...]
    at_ms: int


class TokenIs(Precondition, frozen=True, tag=60):
    """The condition that a token has the secret with this digest. None: that the token does not exist."""

    token_id: str
    digest: bytes | None
    services: tuple[str, ...] | None = None
    """If given, the token must also have these prefixes."""


class TokenEquals(Precondition, frozen=True, tag=170):
    """The condition that a token has exactly these values.

    Use it only in a transaction with a step that requires log format 9, because older members cannot decode it.
    """

    token: ExtendedToken


class TokenObservation(msgspec.Struct, frozen=True, gc=False):
    """For ``State.observer``: a token was stored or deleted."""

    former: Token | None
    token: Token | None
    revision: int
    """The latest revision at that moment. Tokens have no revisions of their own."""
    address: str | None
    actor: Actor | None


class _TokenLedger(Ledger):
    """Whether each token that a transaction writes exists after it."""

    def __init__(self) -> None:
        self.exists: dict[str, bool] = {}

    def refusal(self, plan: Plan, state: State) -> RefusalReason | None:
        tokens = state.part(Access).tokens
        added = sum(exists - (tokens.get(token_id) is not None) for token_id, exists in self.exists.items())
        return "quota" if added > 0 and len(tokens) + added > TOKENS_MAX else None


class Tokens:
    """An immutable set of tokens. Readers detect a change by the identity of the object."""

    __slots__ = ("_by_id", "_digest")

    def __init__(self, tokens: Iterable[Token] = ()) -> None:
        """If several tokens have the same id, the last replaces the first and keeps its position."""
        self._by_id = {token.id: token for token in tokens}
        self._digest: int | None = None

    @property
    def digest(self) -> int:
        """Computed on first use, because each step of a transaction makes a set that nobody else sees."""
        if self._digest is None:
            self._digest = crc32(msgspec.msgpack.encode(list(self._by_id.values())))
        return self._digest

    def replaced(self, token_id: str, token: Token | None) -> Tokens:
        """A copy in which this id has ``token``, at its former position if it has one. None removes the id."""
        result = Tokens()
        result._by_id = self._by_id.copy()
        if token is None:
            result._by_id.pop(token_id, None)
        else:
            result._by_id[token_id] = token
        return result

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[Token]:
        return iter(self._by_id.values())

    def get(self, token_id: str) -> Token | None:
        return self._by_id.get(token_id)


class Access(Part):
    """The part that holds the tokens."""

    name = "auth"
    since_format = 4
    commands = (PutToken, PutPrefixToken, PutExtendedToken, DeleteToken, UseTokens)
    steps = (PutToken, PutPrefixToken, PutExtendedToken, DeleteToken)
    conditions = (TokenIs, TokenEquals)

    def __init__(self, state: State) -> None:
        self.tokens = Tokens()
        self.key_grants: dict[str, int] = {}
        """By token id, the revision at which the token last gained key prefixes. A token without an entry counts as 0.

        Read permission does not extend to the values that keys had before that revision. Replacing a token, changing
        its issuer, and removing or changing a claim count as gains. Adding a claim and rotating the secret do not.
        """
        self.revoked: dict[bytes, None] = {}
        """The digests of the secrets that were revoked last, the oldest first, so that no apply brings one back.

        A secret is revoked once no token has it as its current one, even if the overlap of a rotation still admits it.
        """
        self._revoked_checksum = 0
        self._holder_counts = Counter[bytes]()
        """The number of tokens with each ``Token.digest``. Derived, and without zeros."""

    def execute(self, command: PutToken | DeleteToken | UseTokens, state: State) -> Configured | Refused:
        tokens = self.tokens
        match command:
            case PutToken():
                if tokens.get(command.token.id) is None and len(tokens) >= TOKENS_MAX:
                    return Refused(state.revision, "quota")
                self.perform(command, state)
            case DeleteToken():
                self.perform(command, state)
            case UseTokens():
                used = filter(None, map(tokens.get, command.token_ids))
                self.tokens = Tokens((*tokens, *(replace(token, used_at_ms=command.at_ms) for token in used)))
        return Configured(state.revision)

    def holds(self, condition: TokenIs | TokenEquals, state: State) -> bool:
        if isinstance(condition, TokenEquals):
            stored = self.tokens.get(condition.token.id)
            return stored is not None and stored.extended() == condition.token
        token = self.tokens.get(condition.token_id)
        if token is None:
            return condition.digest is None
        return condition.digest == token.digest and condition.services in (None, token.services)

    def plan(self, step: PutToken | DeleteToken, plan: Plan, state: State) -> RefusalReason | None:
        token_id = step.token.id if isinstance(step, PutToken) else step.token_id
        plan.ledger(_TokenLedger).exists[token_id] = isinstance(step, PutToken)
        return None

    def perform(self, step: PutToken | DeleteToken, state: State) -> Stored:
        former = self.tokens
        if isinstance(step, PutToken):
            # Store the same class that loading a snapshot would produce, because the class affects the state digest.
            token = step.token.simplified() if isinstance(step, PutExtendedToken) else step.token
            self._replace(token.id, token)
            if state.log_format >= formats.KEY_GRANTS and _gains_keys(former.get(token.id), token):
                self.key_grants[token.id] = state.revision
            self._note_secrets(former.get(token.id), token, state)
            _observe(former.get(token.id), token, state)
            return Stored(state.revision, len(self.tokens) == len(former))
        self._replace(step.token_id, None)
        self.key_grants.pop(step.token_id, None)
        self._note_secrets(former.get(step.token_id), None, state)
        _observe(former.get(step.token_id), None, state)
        return Stored(state.revision, len(self.tokens) < len(former))

    def _replace(self, token_id: str, token: Token | None) -> None:
        if (former := self.tokens.get(token_id)) is not None:
            self._holder_counts[former.digest] -= 1
            if not self._holder_counts[former.digest]:
                del self._holder_counts[former.digest]
        if token is not None:
            self._holder_counts[token.digest] += 1
        self.tokens = self.tokens.replaced(token_id, token)

    def _note_secrets(self, former: Token | None, token: Token | None, state: State) -> None:
        """Update ``revoked`` after a token was stored or deleted."""
        if state.log_format < formats.REVOKED_SECRETS:
            return
        current = [] if token is None else token.digests
        for digest in current:
            self._forget(digest)
        if former is None:
            return
        # A rotation in an earlier format has not recorded the secret that it replaced.
        earlier = [each.digest for each in former.extended().former_secrets]
        for digest in (*earlier, *former.digests):
            if digest in current or digest in self.revoked:
                continue
            # An apply that renames a token has already given its secret to the new one.
            if digest not in self._holder_counts:
                self._remember(digest)

    def _remember(self, digest: bytes) -> None:
        self.revoked[digest] = None
        self._revoked_checksum += crc32(digest)
        if len(self.revoked) > REVOKED_MAX:
            self._forget(next(iter(self.revoked)))

    def _forget(self, digest: bytes) -> None:
        if digest in self.revoked:
            del self.revoked[digest]
            self._revoked_checksum -= crc32(digest)

    def digest(self, state: State) -> Mapping[str, object]:
        values = {"tokens": self.tokens.digest}
        if state.log_format >= formats.KEY_GRANTS:
            values["key_grants"] = sum(self.key_grants.values()) % 2**64
        if state.log_format >= formats.REVOKED_SECRETS:
            values["revoked"] = self._revoked_checksum
        return values

    def freeze(self, state: State) -> Section:
        rows: list[object] = [list(self.tokens)]
        if state.log_format >= formats.KEY_GRANTS:
            rows.append(dict(self.key_grants))
        if state.log_format >= formats.REVOKED_SECRETS:
            rows.append(list(self.revoked))
        return Section(rows)

    def restore(self, reader: SectionReader, state: State) -> None:
        self.tokens = Tokens(token.simplified() for token in reader.row(list[ExtendedToken]))
        self._holder_counts = Counter(token.digest for token in self.tokens)
        if state.log_format >= formats.KEY_GRANTS:
            self.key_grants = reader.row(dict[str, int])
        if state.log_format >= formats.REVOKED_SECRETS:
            for digest in reader.row(list[bytes]):
                self._remember(digest)


def _gains_keys(former: Token | None, token: Token) -> bool:
    """Whether ``token`` lets anyone read keys that they could not read with ``former``."""
    known: tuple[str, ...] = ()
    if former is not None and _has_no_new_holders(former.extended(), token.extended()):
        known = _readable_keys(former)
    return not all(prefix.startswith(known) for prefix in _readable_keys(token))


def _readable_keys(token: Token) -> tuple[str, ...]:
    return ("",) if token.right == "admin" else token.prefixes("read-keys")


def _has_no_new_holders(former: ExtendedToken, token: ExtendedToken) -> bool:
    """False if ``token`` was created in place of ``former``, or matches JWTs that ``former`` did not."""
    if token.created_at_ms != former.created_at_ms:
        return False
    if token.digest != former.digest and token.rotated_by is None:
        return False
    return token.issuer == former.issuer and set(former.claims) <= set(token.claims)


def _observe(former: Token | None, token: Token | None, state: State) -> None:
    if state.observer is not None:
        state.observer.note(TokenObservation(former, token, state.revision, state.address, state.actor))
