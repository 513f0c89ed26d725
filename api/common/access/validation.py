"""The rules for tokens and issuers that do not depend on the state, so that ``artemis apply`` can check its files."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from artemis.access.tokens import ExtendedToken
from artemis.api.common.access.prefixes import looks_like_pattern
from artemis.api.common.coordination.limits import check_text
from artemis.api.common.text import shown
from artemis.common.overrides import with_advice
from artemis.errors import InvalidInput

CA_CHARACTERS_MAX = 64 * 1024

CLAIMS_MAX: Final = 16
LIST_ENTRIES_MAX: Final = 100
PREFIX_FIELDS: Final = ("read_keys", "write_keys", "locks")
TOKEN_LISTS: Final = ("services", "exact_services", "read_services", *PREFIX_FIELDS)
WRITERS: Final = ("register", "operate")
"""The permissions that ``services`` and ``exact_services`` can limit."""
READERS: Final = ("read", *WRITERS)
"""The permissions that ``read_services`` can limit."""


def validate_token(token: ExtendedToken) -> None:
    """Raise ``InvalidInput`` if the token has an ineffective or malformed limit, invalid claims, or no permission."""
    may_write = token.right in WRITERS
    for field in ("services", "exact_services"):
        if getattr(token, field) and not may_write:
            advice = "unset it, and use read_services to limit reads"
            raise InvalidInput(field, f"only the register and operate permissions can be limited to services; {advice}")
    if token.read_services and token.right not in READERS:
        raise InvalidInput("read_services", "requires the read, register or operate permission")
    if token.read_services and may_write and not (token.services or token.exact_services):
        raise InvalidInput("read_services", "a token reads all services that it may change, so limit its services too")
    for field in PREFIX_FIELDS:
        for prefix in getattr(token, field):
            if token.right == "admin":
                raise InvalidInput(field, "the admin permission covers all keys and locks, and cannot be limited")
            check_text(field, prefix)
    if token.right == "none" and not (token.read_keys or token.write_keys or token.locks):
        raise InvalidInput("right", "none requires a prefix in read_keys, write_keys or locks")
    if len(token.claims) > CLAIMS_MAX:
        raise InvalidInput("claims", f"a token may have at most {CLAIMS_MAX}")
    if token.issuer is None and token.claims:
        raise InvalidInput("claims", "require an issuer")
    if token.issuer is not None and not token.claims:
        raise InvalidInput("claims", "at least one is required, or every account at the issuer would have the token")


def require_literals(values: Iterable[tuple[str, str]]) -> None:
    """Raise ``InvalidInput`` for a value that looks like a list or a pattern. Each value comes after its field."""
    for field, value in values:
        if looks_like_pattern(value):
            cause = f"{shown(value)} is one literal value, not a list or a pattern"
            raise InvalidInput(field, with_advice(cause, "literal-value", "http"), reason_code="literal-value")


def new_values(before: ExtendedToken | None, after: ExtendedToken) -> list[tuple[str, str]]:
    """The prefixes, names and claim values that a token gains, each after its field.

    Only these need ``require_literals``: somebody has already insisted on the others.
    """
    known = set() if before is None else set(_values(before))
    return [each for each in _values(after) if each not in known]


def _values(token: ExtendedToken) -> Iterator[tuple[str, str]]:
    for field in TOKEN_LISTS:
        yield from ((field, value) for value in getattr(token, field))
    yield from ((f"claims.{name}", value) for name, value in token.claims)


def require_no_credentials(url: str) -> None:
    """Refuse credentials in the URL of an issuer, because it is written to the audit log."""
    if re.match(r"\w+://[^/]*@", url):
        raise InvalidInput("url", "must not contain a user or password")
