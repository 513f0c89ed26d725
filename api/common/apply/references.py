"""The fields of a definition that may hold a secret, and the variables that stand for them in an export."""

from __future__ import annotations

import re
from zlib import crc32

import msgspec

from artemis.api.common.apply.definitions import PermanentInstance, Secret

HIDDEN = "(secret)"
CHECK_URL_FIELD = re.compile(r"checks\[\d\]\.url")


def key_reference(key: str) -> Secret:
    """The variable that is generated for the value of a key."""
    return generated_variable("KEY", key)


def bearer_reference(issuer_name: str) -> Secret:
    """The variable that is generated for the bearer token of an issuer."""
    return generated_variable("ISSUER", issuer_name, "bearer")


def url_reference(instance: PermanentInstance, number: int) -> Secret:
    """The variable that is generated for the URL of a check. The first check has the number 1."""
    return generated_variable("CHECK", instance.service_id, instance.instance_id, str(number), "url")


def generated_variable(prefix: str, *parts: str) -> Secret:
    # The checksum distinguishes ids that differ only in characters which a variable name cannot contain.
    readable = re.sub(r"[^A-Z0-9]+", "_", "_".join(parts).upper())[:200]
    return Secret(env=f"{prefix}_{readable}_{crc32(msgspec.json.encode(parts)) % 0x10000:04X}")


def may_hold_secret(field: str) -> bool:
    """Whether a field of a difference is the value of a key or the URL of a check. Headers are always hidden."""
    return field in ("value", "value_base64") or CHECK_URL_FIELD.fullmatch(field) is not None
