"""Parses a JSON Web Key Set (RFC 7517) into the keys that can verify a JWT."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import orjson

from artemis.access.issuers import SigningKey
from artemis.api.common.access.jwt_format import ALGORITHMS, KEY_ID_CHARACTERS_MAX, public_key

KEYS_MAX: Final = 64
JWK_BYTES_MAX: Final = 1_500
RSA_BITS: Final = range(2048, 8193)
_PUBLIC_PARAMETERS: Final = ("kty", "crv", "n", "e", "x", "y")
_SECRET_PARAMETERS: Final = ("d", "k")


def public_entries(document: object) -> list[dict[str, object]]:
    """The keys of a set, unparsed, which needs no library for cryptography. Raises ``ValueError``, which quotes no key.

    A private or symmetric key makes the whole set invalid.
    """
    entries = document.get("keys") if isinstance(document, dict) else None
    if not isinstance(entries, list) or not all(isinstance(each, dict) for each in entries):
        raise ValueError('is not a JSON Web Key Set, which has the form {"keys": [{"kty": …}]}')
    if len(entries) > KEYS_MAX:
        raise ValueError(f"has {len(entries)} keys, and the limit is {KEYS_MAX}")
    if any(name in entry for entry in entries for name in _SECRET_PARAMETERS):
        raise ValueError("contains a private or symmetric key; only public keys are accepted")
    return entries


def parse_jwks(document: object) -> tuple[SigningKey, ...]:
    """The usable keys of a set, in a fixed order. Raises ``ValueError``, whose message quotes no key.

    As the RFC requires, other public keys are skipped: providers publish their encryption keys in the same set.
    """
    keys = set()
    reason = "it is empty"
    for number, entry in enumerate(public_entries(document), 1):
        try:
            keys.add(_parse_key(entry))
        except ValueError as exc:
            reason = f"key {number} {exc}"
    if not keys:
        raise ValueError(f"has no usable signing key: {reason}")
    return tuple(sorted(keys))


def jwks_text(keys: Iterable[SigningKey]) -> str:
    """A set as JSON, from which ``parse_jwks`` gets these keys."""
    entries = []
    for key in keys:
        # A key allows either the one algorithm that its JWK has named, or all those of its type.
        algorithm = {"alg": key.algorithms[0]} if len(key.algorithms) == 1 else {}
        entries.append({"kid": key.id, **algorithm, **orjson.loads(key.jwk)})
    return orjson.dumps({"keys": entries}, option=orjson.OPT_INDENT_2).decode()


def _parse_key(entry: Mapping[str, object]) -> SigningKey:
    operations = entry.get("key_ops")
    if entry.get("use", "sig") != "sig" or (isinstance(operations, list) and "verify" not in operations):
        raise ValueError("is not for signatures")
    parameters = {name: value for name in _PUBLIC_PARAMETERS if isinstance(value := entry.get(name), str)}
    is_rsa = parameters.get("kty") == "RSA"
    algorithms = ALGORITHMS.get("RSA" if is_rsa else parameters.get("crv", ""), ())
    algorithms = tuple([each for each in algorithms if entry.get("alg") in (None, each)])
    if not algorithms:
        raise ValueError("has an unsupported type or algorithm")
    key_id = entry.get("kid", "")
    if not isinstance(key_id, str) or len(key_id) > KEY_ID_CHARACTERS_MAX:
        raise ValueError(f"has a kid that is not a string of at most {KEY_ID_CHARACTERS_MAX} characters")
    key = SigningKey(key_id, algorithms, orjson.dumps(parameters).decode())
    if len(key.jwk) > JWK_BYTES_MAX:
        raise ValueError("is too large")
    try:
        loaded = public_key(key)
    except ValueError:
        raise ValueError("has invalid parameters") from None
    if is_rsa and loaded.key_size not in RSA_BITS:
        raise ValueError(f"has {loaded.key_size} bits, and must have {RSA_BITS[0]} to {RSA_BITS[-1]}")
    return key
