"""Verifies JWTs with the replicated keys of their issuers.

A JWT only selects among the stored issuers and keys. Its headers ``jku``, ``jwk``, ``x5u`` and ``x5c`` are never read,
and each key fixes its algorithms. No error quotes a JWT.

A fleet sends the same JWTs with every heartbeat, so the result of a signature check is cached. It stays valid while the
key that made the signature is trusted: a provider that adds a key does not cause a check of every JWT.

PyJWT is imported on first use, because most clusters have no issuer and ``artemis.client.testing`` lacks the library.
"""

from __future__ import annotations

import time
from base64 import urlsafe_b64decode
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import orjson

from artemis.access.issuers import Issuer, SigningKey
from artemis.api.common.access.jwt_format import (
    ALGORITHMS,
    JWT_BYTES_MAX,
    KEY_ID_CHARACTERS_MAX,
    URL_CHARACTERS_MAX,
    public_key,
)
from artemis.api.common.errors import Unauthenticated
from artemis.api.common.text import shown
from artemis.api.service.access.claims import Claims, claim_value, has_unverified_email
from artemis.api.service.access.principal import Policy, Subject
from artemis.api.service.bounded_cache import ENTRY_OVERHEAD_BYTES, BoundedCache
from artemis.errors import Unavailable

SUBJECT_CHARACTERS_MAX: Final = 255
"""The limit of OpenID Connect for ``sub``."""
CLOCK_SKEW_MS: Final = 60_000
"""How far the clock of a provider may be ahead. There is no tolerance for ``exp``: clients renew before it."""
VERIFIED_BYTES_MAX: Final = 64 * 1024 * 1024
"""Room for 35,000 JWTs of 1 kB in each process."""
REJECTED_BYTES_MAX: Final = 1024 * 1024
KEYS_TRIED_MAX: Final = 8
"""Most keys that are tried for a JWT without a key id."""
FAILURES_OF_ADDRESS_MAX: Final = 100
"""Failed signature checks per second for one address."""
FAILURES_MAX: Final = 500
"""Failed signature checks per second from all addresses. Above it, each address is allowed only one failure per
second."""

_MALFORMED: Final = "the JWT is malformed"

Trust = tuple[tuple[str, tuple[str, ...], str], ...]
"""The name, audiences and name claim of each issuer that has a certain URL and key."""


class UnknownSigner(Unauthenticated):
    """No stored key has made the signature. The issuers with ``url`` may have a new one."""

    def __init__(self, message: str, url: str, key_id: str) -> None:
        super().__init__(message)
        self.url = url
        self.key_id = key_id
        """The header ``kid``, or empty."""


class KeyPending(Unavailable):
    """No stored key has made the signature, but the provider has yet to confirm that it has no such key."""

    def __init__(self) -> None:
        super().__init__("the signing key of the JWT is unknown, and is being fetched; retry", definite=True)


class JwtExpired(Unauthenticated):
    """The JWT of a known issuer has expired. Its signature was not checked."""

    def __init__(self, expired_at_ms: float) -> None:
        super().__init__("the JWT has expired")
        self.expired_at_ms = expired_at_ms


class Throttled(Unavailable):
    """The caller's address has caused too many failed signature checks. More are allowed after ``wait_s``."""

    def __init__(self, wait_s: float) -> None:
        super().__init__("too many JWTs from this address had an invalid signature; retry later", definite=True)
        self.wait_s = wait_s


@dataclass(slots=True)
class VerifiedJwt:
    """A JWT with a valid signature, issuer and audience."""

    subject: Subject
    issuers: tuple[str, ...]
    """The names of the issuers that accept the JWT. One provider may have been added several times."""
    expires_at_ms: float
    url: str
    key: SigningKey
    trust: Trust
    policies: tuple[Policy, ...] = ()
    """The policies of the tokens that the JWT matches, cached by the ``Authenticator``."""
    policy_version: int = -1
    """The ``Authenticator.version`` at which ``trust`` and ``policies`` were last found."""


def claims_of(text: bytes) -> Claims:
    """The claims of a JWT, without verifying it. Raises ``Unauthenticated``."""
    return _decode_segment(text, 1)


class JwtVerifier:
    """Verifies the JWTs that one process receives."""

    def __init__(self) -> None:
        self.verified = BoundedCache[bytes, VerifiedJwt](VERIFIED_BYTES_MAX, _entry_bytes)
        """Verification results by JWT text. An entry may have expired, or its signing key may have been removed."""
        self.use({})
        self._failures = Counter[str]()
        """Failed signature checks in the current second, by address."""
        self._failure_count = 0
        self._second_ends_at = 0.0

    def use(self, issuers: Mapping[str, Issuer]) -> None:
        """Apply a change of the issuers."""
        self._by_url: dict[str, list[Issuer]] = {}
        for issuer in issuers.values():
            self._by_url.setdefault(issuer.url, []).append(issuer)
        self._rejected = BoundedCache[bytes, tuple[str, str | None]](REJECTED_BYTES_MAX, _entry_bytes)
        """By rejected JWT: the error message, and the key id if fetching a new key could make the JWT valid."""

    def knows_issuer(self, text: bytes) -> bool:
        """Whether a JWT names one of the issuers, valid or not."""
        try:
            url = claims_of(text).get("iss")
        except Unauthenticated:
            return False
        return isinstance(url, str) and url in self._by_url

    def verify(self, text: bytes, address: str, now_ms: int) -> VerifiedJwt:
        """Verify the claims and the signature of a JWT. Raises ``Unauthenticated`` or ``Throttled``."""
        found = self.verified.get(text)
        if found is not None and now_ms < found.expires_at_ms and found.trust == self._trust(found.url, found.key):
            return found

        # Check the claims before the signature. The errors reveal nothing, because the caller can read its own JWT.
        if len(text) > JWT_BYTES_MAX:
            raise Unauthenticated(f"the JWT has more than {JWT_BYTES_MAX} bytes")
        claims = claims_of(text)
        for name in ("iss", "aud", "exp"):
            if claims.get(name) is None:
                raise Unauthenticated(f"the JWT lacks the claim {name}")
        url = claims["iss"]
        if not isinstance(url, str):
            raise Unauthenticated("the claim iss of the JWT is not a string")
        if url not in self._by_url:
            # Quote the whole URL, because it often differs from a known one only by a trailing slash.
            named = repr(url) if len(url) <= URL_CHARACTERS_MAX else shown(url)
            raise Unauthenticated(f"the issuer of the JWT, {named}, is unknown; see artemis issuer list")
        if now_ms >= (expires_at_ms := _time_ms(claims, "exp")):
            raise JwtExpired(expires_at_ms)
        if max(_time_ms(claims, "nbf"), _time_ms(claims, "iat")) > now_ms + CLOCK_SKEW_MS:
            raise Unauthenticated("the JWT is not valid yet; compare the clocks of its issuer and this node")

        found = self._check_signature(text, claims, url, address)
        self._drop_expired(now_ms)
        self.verified.put(text, found)
        return found

    def subject_of_expired(self, text: bytes, address: str) -> Subject | None:
        """The subject of a JWT for which ``verify`` has raised ``JwtExpired``. None if the JWT cannot be verified."""
        claims = claims_of(text)
        try:
            return self._check_signature(text, claims, str(claims["iss"]), address).subject
        except (Unauthenticated, Throttled):
            return None

    def _check_signature(self, text: bytes, claims: Claims, url: str, address: str) -> VerifiedJwt:
        if text in self._rejected:
            reason, key_id = self._rejected[text]
            raise Unauthenticated(reason) if key_id is None else UnknownSigner(reason, url, key_id)
        try:
            return self._accept(claims, url, self._find_signer(text, url, address))
        except Unauthenticated as exc:
            self._rejected.put(text, (exc.message, exc.key_id if isinstance(exc, UnknownSigner) else None))
            raise

    def _trust(self, url: str, key: SigningKey) -> Trust:
        issuers = self._by_url.get(url, ())
        return tuple([(each.name, each.audiences, each.name_claim) for each in issuers if key in each.keys])

    def _find_signer(self, text: bytes, url: str, address: str) -> SigningKey:
        """The stored key that has made the signature."""
        import jwt

        header = _decode_segment(text, 0)
        algorithm = header.get("alg")
        if not any(algorithm in names for names in ALGORITHMS.values()):
            raise Unauthenticated("the algorithm of the JWT is not accepted; it must be asymmetric, such as RS256")
        keys = dict.fromkeys(key for issuer in self._by_url[url] for key in issuer.keys)
        named = [key for key in keys if "kid" not in header or key.id in ("", header["kid"])]
        key_id = kid[:KEY_ID_CHARACTERS_MAX] if isinstance(kid := header.get("kid"), str) else ""
        if not named:
            raise UnknownSigner("the JWT is signed with an unknown key; see artemis issuer list", url, key_id)
        self._check_rate(address)
        for key in [each for each in named if algorithm in each.algorithms][:KEYS_TRIED_MAX]:
            try:
                jwt.api_jws.decode(text, public_key(key), key.algorithms)
            except jwt.InvalidSignatureError:
                self._failures[address] += 1
                self._failure_count += 1
            except (jwt.PyJWTError, ValueError, RecursionError):
                raise Unauthenticated(_MALFORMED) from None
            else:
                return key
        raise UnknownSigner("the signature of the JWT is invalid", url, key_id)

    def _accept(self, claims: Claims, url: str, key: SigningKey) -> VerifiedJwt:
        """Check the audience and the name of a JWT that ``key`` has signed."""
        audiences = claims["aud"] if isinstance(claims["aud"], list) else [claims["aud"]]
        signers = [issuer for issuer in self._by_url[url] if key in issuer.keys]
        issuers = [issuer for issuer in signers if any(each in audiences for each in issuer.audiences)]
        if not issuers:
            raise Unauthenticated(f"the audience of the JWT does not include {shown(signers[0].audiences[0])}")
        issuer = issuers[0]
        name = _name(claims, issuer.name_claim)
        subject = Subject(issuer.name, _name(claims, "sub") if "sub" in claims else name, name)
        names = tuple([each.name for each in issuers])
        return VerifiedJwt(subject, names, _time_ms(claims, "exp"), issuer.url, key, self._trust(url, key))

    def _check_rate(self, address: str) -> None:
        now = time.monotonic()
        if now >= self._second_ends_at:
            self._failures.clear()
            self._failure_count = 0
            self._second_ends_at = now + 1
        allowed = FAILURES_OF_ADDRESS_MAX if self._failure_count < FAILURES_MAX else 1
        if self._failures[address] >= allowed:
            raise Throttled(self._second_ends_at - now)

    def _drop_expired(self, now_ms: int) -> None:
        """Evict a few expired entries per insertion, so that the cache size stays close to the number of valid JWTs."""
        for _ in range(min(3, len(self.verified))):
            text = next(iter(self.verified))
            if now_ms >= self.verified[text].expires_at_ms:
                self.verified.discard(text)
            else:
                self.verified.move_to_end(text)


def _entry_bytes(text: bytes, _result: object) -> int:
    return len(text) + 2 * ENTRY_OVERHEAD_BYTES


def _decode_segment(text: bytes, position: int) -> Claims:
    # Avoid PyJWT, which is ten times slower: the claims of all JWTs are decoded again whenever a token changes.
    try:
        found = orjson.loads(urlsafe_b64decode(text.split(b".")[position] + b"=="))
    except ValueError:
        raise Unauthenticated(_MALFORMED) from None
    if not isinstance(found, dict):
        raise Unauthenticated(_MALFORMED)
    return found


def _time_ms(claims: Claims, name: str) -> float:
    """A claim that is a time, or 0 if it is absent."""
    value = claims.get(name, 0)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < 10**11:
        raise Unauthenticated(f"the claim {name} of the JWT is not a time in seconds")
    return value * 1000


def _name(claims: Claims, claim: str) -> str:
    """A claim that names the caller."""
    value = claim_value(claims, claim)
    if value is None and claim == "email" and has_unverified_email(claims):
        raise Unauthenticated("the email address in the JWT is not verified")
    if value is None:
        raise Unauthenticated(f"the JWT lacks the claim {claim}, which names the caller")
    if type(value) is int:
        value = str(value)
    if not isinstance(value, str) or not 0 < len(value) <= SUBJECT_CHARACTERS_MAX or not value.isprintable():
        raise Unauthenticated(
            f"the claim {claim} of the JWT must be 1 to {SUBJECT_CHARACTERS_MAX} printable characters"
        )
    return value
