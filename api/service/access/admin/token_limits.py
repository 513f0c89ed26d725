"""Compares the limits of a token before and after a change, so that no change widens access by omission.

An empty list of services means all services, and a token without an expiry is valid for ever. So a list that has lost
its last entry, or a field that was left out, would grant more than its author has written.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final, Literal, NamedTuple

from artemis.access.tokens import ExtendedToken
from artemis.api.common.access.validation import PREFIX_FIELDS, READERS, TOKEN_LISTS, WRITERS
from artemis.api.common.errors import overridable
from artemis.api.common.text import some_of

Limit = Literal["services", "read_services", "ends_at"]

EFFECTS: Final[dict[Limit, str]] = {
    "services": "could change all services",
    "read_services": "could read all services",
    "ends_at": "would never expire",
}
"""What a token may do without each limit."""


class _Grant(NamedTuple):
    """The names that a token may use in one way. The empty prefix covers all."""

    prefixes: tuple[str, ...] = ()
    exact: tuple[str, ...] = ()

    @property
    def is_unlimited(self) -> bool:
        return "" in self.prefixes

    def lacks(self, field: str, values: tuple[str, ...]) -> list[str]:
        """The entries of the list ``field`` that it does not cover completely."""
        exact = self.exact if field == "exact_services" else ()
        return [each for each in values if not each.startswith(self.prefixes) and each not in exact]


def _grant(token: ExtendedToken, field: str) -> _Grant:
    """What the token may do of the kind that the list ``field`` grants, through this list or any other."""
    if token.right == "admin":
        return _Grant(("",))
    if field == "read_keys":
        return _Grant(token.prefixes("read-keys"))
    if field in PREFIX_FIELDS:
        return _Grant(getattr(token, field))
    if token.right not in (READERS if field == "read_services" else WRITERS):
        return _Grant()
    if field == "read_services":
        prefixes = token.read_services + token.services if token.read_services else ("",)
    else:
        prefixes = token.services if token.services or token.exact_services else ("",)
    return _Grant(prefixes, token.exact_services)


def lost_limits(before: ExtendedToken, after: ExtendedToken) -> Iterator[Limit]:
    """The limits that a change removes. A new permission that has no such limit, like ``admin``, does not count."""
    if (before.services or before.exact_services) and after.right in WRITERS and _grant(after, "services").is_unlimited:
        yield "services"
    if before.read_services and after.right in READERS and not after.read_services:
        yield "read_services"
    if before.ends_at_ms is not None and after.ends_at_ms is None:
        yield "ends_at"


def require_limits_kept(before: ExtendedToken, after: ExtendedToken, unset: Collection[str]) -> None:
    """Raise ``StateConflict`` if an update removes a limit without naming its fields in ``unset``."""
    fields = {
        "services": [field for field in ("services", "exact_services") if getattr(before, field)],
        "read_services": ["read_services"],
        "ends_at": ["days"],
    }
    for limit in lost_limits(before, after):
        if missing := [field for field in fields[limit] if field not in unset]:
            cause = f"token {before.id} {EFFECTS[limit]}, although the request does not unset {' or '.join(missing)}"
            raise overridable(cause, "drops-limit")


def require_no_replaced_list(before: ExtendedToken, after: ExtendedToken) -> None:
    """Raise ``StateConflict`` if one list both gains and loses access. Its author has probably meant to add to it."""
    for field in TOKEN_LISTS:
        gained = _grant(before, field).lacks(field, getattr(after, field))
        lost = _grant(after, field).lacks(field, getattr(before, field))
        if gained and lost:
            cause = (
                f"token {before.id} would gain {some_of(gained)} in {field}, but lose {some_of(lost)}; repeat what it"
                " is to keep, or add to the list with artemis token update --add"
            )
            raise overridable(cause, "replaces-list")


def extended_list(token: ExtendedToken, field: str, values: tuple[str, ...]) -> tuple[str, ...]:
    """The list ``field`` of a token with further values. An unlimited list stays, because they would limit it."""
    stored: tuple[str, ...] = getattr(token, field)
    # An admin has no lists, so these values are the limits of its new permission.
    if token.right != "admin" and _grant(token, field).is_unlimited:
        return stored
    return stored + values
