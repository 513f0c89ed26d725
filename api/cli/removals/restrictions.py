"""Describes the restrictions that ``artemis token update`` drops from a token.

A restriction is dropped if a value has gone from one of the token's lists and the token now allows something that it
did not, or if the token no longer expires. Adding a value drops nothing. Neither does explicitly changing a single
value: the permission, the issuer, the date of expiry, or the value of a claim.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

from artemis.api.cli.removals.access import access_token, expiry_of, token_flags
from artemis.api.cli.removals.notice import Loss, Row, Subject
from artemis.api.cli.removals.quoting import Flag, command_line
from artemis.auth.scopes import ServiceScope

_OPTION_OF = {
    "services": "service",
    "exact_services": "exact-service",
    "read_services": "read-service",
    "claims": "claim",
    "set_claims": "claim",
}
"""The fields of an update whose option has another name."""
_ALL = ServiceScope(("",))


def token_restrictions(name: str, update: Row) -> Subject:
    """The restrictions of a token, to compare before and after an update. ``update`` has the request's fields."""
    return access_token(name)._replace(loss=partial(_loss, update))


def _loss(update: Row, old: Row, new: Row | None) -> Loss | None:
    warning = None
    if new is not None:
        dropped = [f"--{option} {value}" for option, value in _dropped(old, new)]
        if old.get("ends_at") and not new.get("ends_at"):
            dropped.append("an expiry")
        if not dropped:
            return None
        warning = f"The token {old['id']} is no longer limited by {', '.join(dropped)}."

    # Restore every field of the update, not only the dropped ones, because some restrictions are valid only with
    # certain permissions.
    expiry, notes = expiry_of(old) if "days" in update else ([], [])
    flags: list[Flag] = []
    for field in update:
        option = _OPTION_OF.get(field, field.replace("_", "-"))
        flags += [flag for flag in (*token_flags(old), *expiry) if flag[0] == option] or [("unset", option)]
    command = command_line("token update", [old["id"]], flags)
    return Loss(f"options of the token {old['id']}", [command], notes=notes, warning=warning)


def _dropped(old: Row, new: Row) -> Iterator[Flag]:
    """Yield the options of the token ``old`` that ``new`` lacks, for each kind of access that has become wider."""
    widened = set[str]()
    for (options, before), (_, after) in zip(_scopes(old), _scopes(new), strict=True):
        if not _includes(before, after):
            widened.update(options)
    kept = token_flags(new)
    for option, value in token_flags(old):
        if (option, value) in kept:
            continue
        if option in widened:
            yield option, value
        elif option == "claim":
            name = str(value).partition("=")[0]
            if _count_claims(new, name) < _count_claims(old, name):
                yield option, value


def _scopes(token: Row) -> list[tuple[Sequence[str], ServiceScope]]:
    """The names that a token may use for each kind of access, with the options that limit them."""

    def values(*fields: str) -> tuple[str, ...]:
        return tuple(value for field in fields for value in token.get(field, ()))

    right = token["right"]
    own = ServiceScope(values("services"), values("exact_services"))
    writes = own if own.prefixes or own.exact or right in ("none", "read") else _ALL
    reads = ServiceScope(values("read_services", "services"), own.exact)
    if not values("read_services") and right != "none":
        reads = _ALL
    by_prefix = {"read-keys": ("read_keys", "write_keys"), "write-keys": ("write_keys",), "locks": ("locks",)}
    return [
        (("service", "exact-service"), writes),
        (("read-service",), reads),
        *(((name,), _ALL if right == "admin" else ServiceScope(values(*each))) for name, each in by_prefix.items()),
    ]


def _includes(outer: ServiceScope, inner: ServiceScope) -> bool:
    names = (*inner.prefixes, *(name for name in inner.exact if name not in outer.exact))
    return all(name.startswith(outer.prefixes) for name in names)


def _count_claims(token: Row, name: str) -> int:
    return sum(claim["name"] == name for claim in token.get("claims", ()))
