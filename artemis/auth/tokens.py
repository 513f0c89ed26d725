"""Access tokens. They are replicated, so every node can check them, even without a quorum.

The state holds only a hash of each secret. Secrets are long and random, so a fast hash is enough.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Literal, get_args
from zlib import crc32

import msgspec
from msgspec.structs import replace

from artemis.outcomes import Configured, Refused
from artemis.part import Command, Part, Section, SectionReader, State

Permission = Literal["read", "register", "operate", "admin"]
PERMISSIONS: tuple[Permission, ...] = get_args(Permission)
"""Each permission includes those before it."""

TokenPermission = Literal["read", "register", "operate", "admin", "export"]
"""``export`` lets another region read the token's services. It includes no other permission, and none includes it."""

TOKENS_MAX = 10_000


class Token(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A secret that grants a permission. Times are in milliseconds since 1970."""

    id: str
    """Public name of the token."""
    digest: bytes
    """SHA-256 of the secret. Empty for a token that is presented as a client certificate with this name."""
    right: TokenPermission
    services: tuple[str, ...] = ()
    """Prefixes of the canonical service ids that a ``register`` or ``export`` token covers. Empty: all services."""
    ends_at_ms: int | None = None
    used_at_ms: int = 0
    """Last use, recorded up to a day late. 0: never."""


class PutToken(Command, frozen=True, tag=9):
    """Store a token, replacing any with the same id."""

    since_format = 4
    token: Token

    def required_format(self) -> int:
        return 6 if self.token.right == "export" else self.since_format


class DeleteToken(Command, frozen=True, tag=10):
    """Delete a token, if it exists."""

    since_format = 4
    token_id: str


class UseTokens(Command, frozen=True, tag=11):
    """Record when tokens were last used. Unknown ids are ignored."""

    since_format = 4
    token_ids: tuple[str, ...]
    at_ms: int


class Tokens:
    """An immutable set of tokens. Readers detect a change by the identity of the object."""

    __slots__ = ("_by_id", "digest")

    def __init__(self, tokens: Iterable[Token] = ()) -> None:
        """If several tokens have the same id, the last replaces the first and keeps its position."""
        self._by_id = {token.id: token for token in tokens}
        self.digest = crc32(msgspec.msgpack.encode(list(self._by_id.values())))

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[Token]:
        return iter(self._by_id.values())

    def get(self, token_id: str) -> Token | None:
        return self._by_id.get(token_id)


class Auth(Part):
    """The part that holds the tokens."""

    name = "auth"
    since_format = 4
    commands = (PutToken, DeleteToken, UseTokens)

    def __init__(self, state: State) -> None:
        self.tokens = Tokens()

    def execute(self, command: PutToken | DeleteToken | UseTokens, state: State) -> Configured | Refused:
        tokens = self.tokens
        match command:
            case PutToken():
                if tokens.get(command.token.id) is None and len(tokens) >= TOKENS_MAX:
                    return Refused(state.revision, "quota")
                self.tokens = Tokens((*tokens, command.token))
            case DeleteToken():
                self.tokens = Tokens(token for token in tokens if token.id != command.token_id)
            case UseTokens():
                used = filter(None, map(tokens.get, command.token_ids))
                self.tokens = Tokens((*tokens, *(replace(token, used_at_ms=command.at_ms) for token in used)))
        return Configured(state.revision)

    def digest(self, state: State) -> Mapping[str, object]:
        return {"tokens": self.tokens.digest}

    def freeze(self, state: State) -> Section:
        return Section([list(self.tokens)])

    def restore(self, reader: SectionReader, state: State) -> None:
        self.tokens = Tokens(reader.row(list[Token]))
