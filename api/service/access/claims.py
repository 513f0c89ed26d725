"""Matches JWTs to access tokens. A token lists claims, and applies to every JWT that has all of them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice

from artemis.access.tokens import ExtendedToken

Claims = Mapping[str, object]

LISTED_CLAIMS_MAX = 1_000
_LISTED_NAME_CHARACTERS_MAX = 256


def claim_value(claims: Claims, name: str) -> object:
    """The value of a claim, or None. A name that starts with a slash is a JSON pointer (RFC 6901) to a nested one."""
    path = [name]
    if name.startswith("/"):
        path = [segment.replace("~1", "/").replace("~0", "~") for segment in name[1:].split("/")]
    if path == ["email"] and has_unverified_email(claims):
        return None
    value: object = claims
    for segment in path:
        if not isinstance(value, dict):
            return None
        value = value.get(segment)
    return value


def has_unverified_email(claims: Claims) -> bool:
    """Whether the provider says that it has not verified ``email``. The user may have entered somebody else's."""
    return claims.get("email_verified") in (False, "false")


def claim_texts(claims: Claims, name: str) -> set[str]:
    """The values that a token may require of a claim: the claim itself, or each item of a list."""
    value = claim_value(claims, name)
    if not isinstance(value, list):
        value = [value]
    texts = set()
    for item in value:
        if isinstance(item, bool):
            texts.add("true" if item else "false")
        elif isinstance(item, str | int):
            texts.add(str(item))
    return texts


def matchable_claims(claims: Claims) -> list[tuple[str, str]]:
    """The names and values by which a token can match ``claims``, in order. Nested names are JSON pointers."""

    def names(value: Claims, parent: str) -> Iterator[str]:
        for name, child in sorted(value.items(), key=lambda item: item[0]):
            pointer = f"{parent}/{name.replace('~', '~0').replace('/', '~1')}"
            if len(pointer) > _LISTED_NAME_CHARACTERS_MAX:  # this also bounds the recursion
                continue
            if isinstance(child, dict):
                yield from names(child, pointer)
            else:
                yield pointer if parent or name.startswith("/") else name

    pairs = ((name, text) for name in names(claims, "") for text in sorted(claim_texts(claims, name)))
    return list(islice(pairs, LISTED_CLAIMS_MAX))


class ClaimIndex:
    """Tokens by the claims that they require. A cluster may have one token for each of thousands of workloads."""

    def __init__(self, tokens: Iterable[ExtendedToken] = ()) -> None:
        self._tokens: dict[str | None, dict[str, dict[str, list[ExtendedToken]]]] = {}
        """Tokens by issuer, claim name and claim value. Each token is indexed under only one of its claims."""
        for token in tokens:
            by_name = self._tokens.setdefault(token.issuer, {})
            lists = [by_name.setdefault(name, {}).setdefault(value, []) for name, value in token.claims]
            if lists:
                # Use the least crowded claim: a common one, such as a branch, would not narrow the search.
                min(lists, key=len).append(token)

    def matching(self, issuer: str, claims: Claims) -> Iterator[ExtendedToken]:
        """Yield the tokens of ``issuer`` all of whose claims are in ``claims``."""
        by_name = self._tokens.get(issuer, {})
        texts = {name: claim_texts(claims, name) for name in by_name}
        for name, by_value in by_name.items():
            for text in texts[name]:
                for token in by_value.get(text, ()):
                    if all(value in texts[required] for required, value in token.claims):
                        yield token
