"""Tokens: who may do what. They are part of the state, so each node can check them, also without a majority.

The state has a hash of each secret. Secrets are long and random, so a fast hash is enough.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Literal, get_args
from zlib import crc32

import msgspec

Permission = Literal["read", "register", "operate", "admin"]
PERMISSIONS: tuple[Permission, ...] = get_args(Permission)
"""Each includes those before it."""

TOKENS_MAX = 10_000

_encoder = msgspec.msgpack.Encoder()


class Token(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A secret that gives its holder a right. Times are in milliseconds since 1970."""

    id: str
    """Its name, which is no secret."""
    digest: bytes
    """SHA-256 of the secret. Empty: without one, for clients with a certificate of this name."""
    right: Permission
    services: tuple[str, ...] = ()
    """With the right ``register``: how the canonical ids of its services begin. Empty: all services."""
    ends_at_ms: int | None = None
    used_at_ms: int = 0
    """Its last use, up to a day late. 0: never."""


class Tokens:
    """All tokens. A change makes a new object, so readers notice it."""

    __slots__ = ("_by_id", "digest")

    def __init__(self, tokens: Iterable[Token] = ()) -> None:
        self._by_id = {token.id: token for token in tokens}
        self.digest = crc32(_encoder.encode(list(self._by_id.values())))

    def __len__(self) -> int:
        return len(self._by_id)

    def __iter__(self) -> Iterator[Token]:
        return iter(self._by_id.values())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Tokens) and list(self) == list(other)

    __hash__ = None  # type: ignore[assignment]

    def get(self, token_id: str) -> Token | None:
        """The token with this id."""
        return self._by_id.get(token_id)

    def having(self, *tokens: Token) -> Tokens:
        """These tokens and ``tokens``, which replace those with their ids."""
        return Tokens({**self._by_id, **{token.id: token for token in tokens}}.values())

    def without(self, token_id: str) -> Tokens:
        """These tokens without one of them."""
        return Tokens(token for token in self if token.id != token_id)
