"""Refusals of changes to tokens and issuers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from artemis.api.common.errors import NotFound, StateConflict, overridable
from artemis.api.common.text import counted, shown

Claims = Sequence[tuple[str, str]]


def name_in_use(token_id: str) -> StateConflict:
    """The error for creating a token whose name is taken."""
    cause = (
        f"token {token_id} exists, and replacing it locks out its clients; change it with artemis token update, or get"
        " a new secret with artemis token rotate"
    )
    return overridable(cause, "name-in-use")


def inherited_tokens(issuer_name: str, token_ids: Sequence[str]) -> StateConflict:
    """The error for a new issuer whose name these tokens have kept from a removed one."""
    cause = (
        f"the JWTs of this provider would match {counted(len(token_ids), 'token')} of a removed issuer {issuer_name},"
        f" such as {token_ids[0]}; delete those first"
    )
    return overridable(cause, "inherits-tokens")


def with_claims_set(claims: Claims, changes: Claims) -> tuple[tuple[str, str], ...]:
    """``claims``, with ``changes`` in place of those that have the same names."""
    kept = [claim for claim in claims if claim[0] not in dict(changes)]
    return tuple(dict.fromkeys((*kept, *changes)))


def require_claims_kept(token_id: str, before: Claims, after: Claims) -> None:
    """Raise ``StateConflict`` if a token would require fewer values of some claim. A changed value is not a loss."""
    fewer = Counter(name for name, _ in set(before)) - Counter(name for name, _ in set(after))
    if dropped := [shown(f"{name}={value}") for name, value in before if name in fewer and (name, value) not in after]:
        cause = (
            f"token {token_id} would no longer require the claim {', '.join(dropped)}, so more JWTs would match it;"
            " repeat the claims to keep, or set only the one that changes"
        )
        raise overridable(cause, "drops-claim")


def require_no_other_case(kind: str, missing: str, names: Iterable[str]) -> None:
    """Raise ``NotFound`` if a deletion that found nothing was meant for a name that differs only in case."""
    if similar := [name for name in names if name != missing and name.lower() == missing.lower()]:
        raise NotFound(f"there is no {kind} {missing}, so no access was revoked. Did you mean {' or '.join(similar)}?")
