"""The form of a JWT and of its signing keys, which nodes and ``artemis apply`` both check.

PyJWT is imported on first use, because most clusters have no issuer and ``artemis.client.testing`` lacks the library.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

from artemis.access.issuers import SigningKey

JWT_BYTES_MAX: Final = 16 * 1024
URL_CHARACTERS_MAX: Final = 1_024
KEY_ID_CHARACTERS_MAX: Final = 256
ALGORITHMS: Final[Mapping[str, tuple[str, ...]]] = {
    "RSA": ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    "P-256": ("ES256",),
    "P-384": ("ES384",),
    "P-521": ("ES512",),
    "Ed25519": ("EdDSA",),
    "Ed448": ("EdDSA",),
}
"""The accepted algorithms, by key type or curve. All are asymmetric."""
_SHAPE: Final = re.compile(rb"e[\w=-]+\.[\w=-]*\.[\w=-]*")


def is_jwt(secret: bytes) -> bool:
    """Whether ``secret`` has the form of a JWT. The secret of a token has no dots."""
    return _SHAPE.fullmatch(secret) is not None


@lru_cache(maxsize=1024)
def public_key(key: SigningKey) -> Any:
    """The key as PyJWT takes it. Raises ``ValueError`` if its parameters are invalid."""
    import jwt

    try:
        return jwt.PyJWK.from_json(key.jwk, key.algorithms[0]).key
    except jwt.PyJWTError as exc:
        raise ValueError("invalid parameters") from exc
