"""Describes how to restore a replaced or deleted token or JWT issuer.

The cluster does not return their secrets or the contents of their files, so those cannot be restored.
"""

from __future__ import annotations

import math
import time

from artemis.api.common.access.prefixes import looks_like_pattern, typed_prefix
from artemis.api.programs.cli.output import time_of
from artemis.api.programs.cli.removals.notice import Get, Loss, Row, Rows, Subject
from artemis.api.programs.cli.removals.quoting import Flag, command_line, masked_url, repeated
from artemis.api.programs.cli.removals.regions import export_loss
from artemis.model import canonical

_DAY_S = 86_400
_DAYS_MAX = 3_650


def access_token(name: str) -> Subject:
    """A token. The key of its row is its name."""

    def read(get: Get) -> Rows:
        return {row["id"]: row for row in get("tokens", consistency=None)["tokens"] if row["id"] == name}

    return Subject(read, _token_loss, needs_admin=True)


def _token_loss(old: Row, new: Row | None) -> Loss | None:
    """Describe how to restore the token ``old``. ``new`` is the request that replaced it, or None after a deletion.

    A new secret alone is not reported, because that is what ``token create --force`` asks for.
    """
    if old["right"] == "export":  # an export is stored as a token
        return export_loss({"name": old["id"].removeprefix("export-"), "services": old["services"]}, None)
    flags = _token_flags(old)
    if new is not None and set(flags) == set(_token_flags(new)) and bool(old.get("ends_at")) == ("days" in new):
        return None
    expiry, notes = _expiry_of(old)
    flags += [*expiry, ("force", new is not None or _has_patterns(old))]
    if not old.get("certificate") and "issuer" not in old:
        notes.append("It gets a new secret, which its clients then need.")
    return Loss(f"the token {old['id']}", [command_line("token create", [old["id"]], flags)], notes=notes)


def _has_patterns(token: Row) -> bool:
    fields = ("services", "exact_services", "read_services", "read_keys", "write_keys", "locks")
    values = [value for field in fields for value in token.get(field, ())]
    return any(map(looks_like_pattern, (*values, *(claim["value"] for claim in token.get("claims", ())))))


def _expiry_of(token: Row) -> tuple[list[Flag], list[str]]:
    """The option that comes closest to the expiry of a token, and a note with the exact time. Empty if it has none."""
    if not (ends_at := token.get("ends_at")):
        return [], []
    days = min(_DAYS_MAX, max(1, math.ceil((ends_at / 1000 - time.time()) / _DAY_S)))
    return [("days", days)], [f"Its expiry was {time_of(ends_at)}."]


def _token_flags(token: Row) -> list[Flag]:
    """The options of ``token create`` that describe a token, except for its expiry."""

    def prefixes(field: str) -> list[str]:
        return [typed_prefix(canonical(each) if "services" in field else each) for each in token.get(field, ())]

    return [
        ("right", token["right"]),
        *repeated("service", prefixes("services")),
        *repeated("exact-service", map(canonical, token.get("exact_services", ()))),
        *repeated("read-service", prefixes("read_services")),
        *repeated("read-keys", prefixes("read_keys")),
        *repeated("write-keys", prefixes("write_keys")),
        *repeated("locks", prefixes("locks")),
        ("certificate", bool(token.get("certificate"))),
        ("issuer", token.get("issuer")),
        *repeated("claim", (f"{claim['name']}={claim['value']}" for claim in token.get("claims", ()))),
    ]


def jwt_issuer(name: str) -> Subject:
    """An issuer. The key of its row is its name."""

    def read(get: Get) -> Rows:
        return {row["name"]: row for row in get("issuers", consistency=None)["issuers"] if row["name"] == name}

    return Subject(read, _issuer_loss, needs_admin=True)


def _issuer_loss(old: Row, new: Row | None) -> Loss | None:
    if new is not None and all(old.get(name) == new.get(name) for name in ("url", "name_claim", "jwks_url")):
        lists = ("audiences", "key_ids") if old["fixed_keys"] else ("audiences",)
        if old["fixed_keys"] == new["fixed_keys"] and all(set(old[name]) <= set(new[name]) for name in lists):
            return None
    flags = [
        ("url", masked_url(old["url"])),
        *repeated("audience", old["audiences"]),
        ("name-claim", None if old["name_claim"] == "sub" else old["name_claim"]),
        ("jwks-url", masked_url(old.get("jwks_url") or "") or None),
        ("jwks-file", "JWKS_FILE" if old["fixed_keys"] else None),
        ("force", True),  # the name is in use, or its tokens may still exist
    ]
    if old["fixed_keys"]:
        note = f"JWKS_FILE stands for the file with its keys: {', '.join(old['key_ids'])}."
    else:
        note = "If it had --ca-file or --bearer-file, add them. The cluster does not show them."
    return Loss(f"the issuer {old['name']}", [command_line("issuer add", [old["name"]], flags)], notes=[note])
