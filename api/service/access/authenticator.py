"""Identifies callers by their secret, JWT, client certificate or address.

Credentials are checked against the applied state of this node, so they work without a quorum. The loopback address has
no special permission: behind a proxy, every client has it.

A token is a named set of permissions. A JWT is not a token itself: it matches tokens by its claims.
"""

from __future__ import annotations

import asyncio
import codecs
import logging
import sys
from collections.abc import Awaitable, Callable, Mapping
from functools import lru_cache, partial
from hashlib import sha256
from importlib import import_module
from ipaddress import ip_network
from math import inf
from typing import Final

from msgspec.structs import replace

from artemis.access.issuers import Issuer
from artemis.access.tokens import ExtendedToken, Token, Tokens, UseTokens
from artemis.api.common.access.jwt_format import is_jwt
from artemis.api.common.errors import Unauthenticated
from artemis.api.config.settings import AccessSettings
from artemis.api.load.limits import address_of
from artemis.api.service.access.claims import ClaimIndex, matchable_claims
from artemis.api.service.access.jwts import (
    JwtExpired,
    JwtVerifier,
    KeyPending,
    Throttled,
    UnknownSigner,
    VerifiedJwt,
    claims_of,
)
from artemis.api.service.access.outdated_credentials import OutdatedCredentials
from artemis.api.service.access.principal import NO_PERMISSION, RANKS, ClientCredentials, Policy, Principal
from artemis.api.service.access.unknown_keys import FETCHES_TO_CONFIRM, UnknownKeys
from artemis.api.service.replicated_registry import JOB_EXTENSION_MS_MAX, ReplicatedRegistry
from artemis.errors import Unavailable

logger = logging.getLogger(__name__)

DAY_MS: Final = 86_400_000
ADDRESS_CACHE_SIZE: Final = 4096
TOKENS_OF_JWT_MAX: Final = 100
"""Most tokens that one JWT may match. Limited because each item of a request is checked against every token."""
USES_S = 60.0
"""How long a node collects the ids of used tokens before it records their use in the Raft log."""
KEYS_WAIT_S: Final = 1.0
"""The longest that a request waits for the keys of its issuer."""

KEY_SEARCHES_MAX: Final = 1_000
"""Most unknown signing keys that are searched for at once. Further keys start no search, as fetches are already
running."""

UNKNOWN_TOKEN: Final = "the token is unknown"
_NO_POLICY: Final = (Policy(NO_PERMISSION),)


def digest_of(secret: bytes) -> bytes:
    """The hash that the replicated state stores instead of a secret."""
    return sha256(secret).digest()


class Authenticator:
    """Turns the credentials that one process receives into principals, and records which tokens are in use."""

    def __init__(self, node: ReplicatedRegistry, now_ms: Callable[[], int], own: Token | None) -> None:
        """``now_ms``: the wall clock. ``own``: a token that is valid on this node only. Call ``use`` next."""
        self._node = node
        self._now_ms = now_ms
        self._own = own
        self._policies_at = lru_cache(maxsize=ADDRESS_CACHE_SIZE)(self._find_address)
        self._version = 0
        self._tokens: Tokens | None = None
        self._issuers: Mapping[str, Issuer] | None = None
        self._by_digest: dict[bytes, tuple[Token, float]] = {}
        """By secret digest: the token, and when the secret expires after a rotation (infinite for the current
        secret)."""
        self._by_secret: dict[bytes, tuple[tuple[Policy, ...], float]] = {}
        """The policies and expiry time of each secret, cached to avoid hashing it on every request. Unknown secrets are
        not cached, so the number of tokens bounds the size."""
        self._policies: dict[str, Policy] = {}
        """Cached policies of the tokens for certificates and JWTs, by token id."""
        self._by_claims = ClaimIndex()
        self._jwts = JwtVerifier()
        self._has_library = "jwt" in sys.modules
        self.unknown_keys = UnknownKeys()
        self._key_searches: dict[tuple[str, str], asyncio.Task[None]] = {}
        """Running ``_search_key`` tasks, by issuer URL and key id. A task continues after its requests stop waiting."""
        self.outdated = OutdatedCredentials()
        self.used = set[str]()
        """Ids of tokens whose use is not recorded yet."""
        self._recording: asyncio.Task[None] | None = None

    def use(self, settings: AccessSettings) -> None:
        """Apply new settings."""
        self._register_networks = tuple(map(ip_network, settings.anonymous_register))
        self._read_networks = tuple(map(ip_network, settings.anonymous_read))
        self._policies_at.cache_clear()
        self._version += 1

    def version(self) -> int:
        """A number that grows whenever the tokens, the issuers or the settings change."""
        registry = self._node.registry
        # Both tables are immutable, so every change replaces them.
        if registry.access.tokens is not self._tokens:
            self._index_tokens(registry.access.tokens)
            self._version += 1
        if registry.issuers.by_name is not self._issuers:
            self._issuers = registry.issuers.by_name
            self._jwts.use(self._issuers)
            self.unknown_keys.use(self._issuers)
            self._version += 1
        return self._version

    def authenticate(self, credentials: ClientCredentials) -> Principal:
        """Identify a caller. Raises ``Unauthenticated``, or ``Unavailable`` if this node cannot tell yet."""
        self.version()
        if credentials.secret is not None:
            if credentials.other_secret is None:
                return self._holder_of(credentials, credentials.secret)
            return self._holder_of_either(credentials, credentials.secret, credentials.other_secret)
        if credentials.error is not None:
            raise Unauthenticated(credentials.error)
        for name in credentials.certificate_names:
            token = self._node.registry.tokens.get(name)
            if token is not None and token.is_for_certificate:
                return self._token_holder(credentials, (self._policy_of(token),), inf)
        return self.anonymous(credentials)

    def anonymous(self, credentials: ClientCredentials) -> Principal:
        """The caller with only the permission of its address."""
        return Principal(credentials, self._policies_at(credentials.address), self._version)

    def token_id_of(self, digest: bytes) -> str | None:
        """The id of the token whose current or former secret has this digest, if any."""
        self.version()
        return self._by_digest[digest][0].id if digest in self._by_digest else None

    def has_known_issuer(self, credentials: ClientCredentials) -> bool:
        """Whether the caller presents a JWT that names a configured issuer.

        Such a JWT determines the caller's permissions even if it is invalid.
        """
        self.version()
        return any(is_jwt(text) and self._jwts.knows_issuer(text) for text in secrets_in(credentials))

    def unmatched_claims(self, principal: Principal) -> list[tuple[str, str]]:
        """If the caller's JWT is valid but matches no token, the claims that a token could require."""
        secret = principal.credentials.secret
        if principal.subject is None or principal.token is not None or secret is None:
            return []
        return matchable_claims(claims_of(_bare(secret)))

    def pending(
        self, credentials: ClientCredentials, timeout_s: Callable[[], float] = lambda: inf
    ) -> Awaitable[object] | None:
        """An awaitable for what must happen before the caller's JWT can be verified, or None if there is nothing.

        The request may have to wait for a key fetch, the end of throttling, or the import of PyJWT. Waiting is better
        than a 401, which clients do not retry: a provider may sign with a new key as soon as it has published it.

        ``timeout_s`` returns the request's timeout. It is called only if a key is missing.
        """
        self.version()
        for secret in (credentials.secret, credentials.other_secret):
            if secret is None:
                continue
            # Trust the cache only at the current version, because a change of the issuers may remove the signing key.
            if (jwt := self._jwts.verified.get(secret)) is not None and jwt.policy_version == self._version:
                continue
            if not is_jwt(text := _bare(secret)):
                continue
            if not self._has_library and self._issuers:
                return self._import_library(credentials, timeout_s)
            try:
                self._jwts.verify(text, credentials.address, self._now_ms())
            except Throttled as exc:
                return asyncio.sleep(exc.wait_s + 0.01)  # a timer may fire a little early
            except UnknownSigner as exc:
                if (search := self._search_key(text, credentials.address, exc)) is not None:
                    # If the issuer hangs, the client needs the other half of its time to try another JWT.
                    return asyncio.wait([search], timeout=min(KEYS_WAIT_S, timeout_s() / 2))
            except Unauthenticated:
                continue
        return None

    def _search_key(self, text: bytes, address: str, signer: UnknownSigner) -> asyncio.Task[None] | None:
        """Fetch the issuer's keys until they verify a JWT or certainly lack its key, or the rate limit is reached."""
        name = signer.url, signer.key_id

        async def search() -> None:
            try:
                for _ in range(FETCHES_TO_CONFIRM):
                    has_fetched = await self.unknown_keys.fetch(signer)
                    self.version()
                    if not has_fetched or self.unknown_keys.is_absent(signer) or not self._lacks_key(text, address):
                        return
            finally:
                del self._key_searches[name]

        if name not in self._key_searches:
            if not self.unknown_keys.can_fetch(signer) or len(self._key_searches) >= KEY_SEARCHES_MAX:
                return None
            self._key_searches[name] = asyncio.ensure_future(search())
        return self._key_searches[name]

    def _lacks_key(self, text: bytes, address: str) -> bool:
        try:
            self._jwts.verify(text, address, self._now_ms())
        except (Unauthenticated, Throttled) as exc:
            return isinstance(exc, UnknownSigner)
        return False

    async def _import_library(self, credentials: ClientCredentials, timeout_s: Callable[[], float]) -> None:
        """Import PyJWT in a thread, because that takes 100 ms. Then wait for whatever else is ``pending``."""
        await asyncio.to_thread(import_module, "jwt")
        self._has_library = True
        if (waiting := self.pending(credentials, timeout_s)) is not None:
            await waiting

    def require_ready(self) -> None:
        """Raise ``Unavailable`` while this node is catching up.

        The node may not know a valid token yet. A client tries another node after a 503, but not after a denial.
        """
        if not self._node.status().ready:
            raise Unavailable("this node is not ready, and does not know the token", definite=True)

    def _index_tokens(self, tokens: Tokens) -> None:
        self._tokens = tokens
        self._by_digest = {}
        with_claims = []
        overlaps = []
        for token in tokens:
            if token.right == "export":  # an export has two secrets during a rotation; record which one the caller used
                self._by_digest |= {digest: (replace(token, digest=digest), inf) for digest in token.digests}
            elif token.digest:
                self._by_digest[token.digest] = token, inf
            if isinstance(token, ExtendedToken):
                for former in token.former_secrets:
                    self._by_digest[former.digest] = token, former.ends_at_ms
                    overlaps.append((token.id, former.ends_at_ms))
                if token.issuer is not None:
                    with_claims.append(token)
        if self._own is not None:
            self._by_digest[self._own.digest] = self._own, inf
        self._by_claims = ClaimIndex(with_claims)
        self.outdated.use_overlaps(overlaps, self._node.registry.at_ms or self._now_ms())
        self._by_secret.clear()
        self._policies.clear()

    def _policy_of(self, token: Token) -> Policy:
        if token.id not in self._policies:
            self._policies[token.id] = Policy.of(token)
        return self._policies[token.id]

    def _holder_of_either(self, credentials: ClientCredentials, *secrets: bytes) -> Principal:
        """The principal for the first secret that matches a token, or else the result or error of the first secret."""
        is_key_pending = False
        for secret in secrets:
            try:
                principal = self._holder_of(credentials, secret)
            except (Unauthenticated, Unavailable) as exc:
                is_key_pending |= isinstance(exc, KeyPending)
                continue
            if principal.token is not None:
                return principal
        if is_key_pending:
            raise KeyPending
        return self._holder_of(credentials, secrets[0])

    def _holder_of(self, credentials: ClientCredentials, secret: bytes) -> Principal:
        if (known := self._by_secret.get(secret)) is not None:
            return self._token_holder(credentials, *known)
        now_ms = self._now_ms()
        jwt = self._jwts.verified.get(secret)
        if jwt is not None and jwt.policy_version == self._version and now_ms < jwt.expires_at_ms:
            return self._jwt_holder(credentials, jwt, now_ms)

        # Strip white space before caching, so that padded variants of one secret cannot fill the caches.
        secret = _bare(secret)
        if jwt is not None or is_jwt(secret):
            return self._jwt_holder(credentials, self._verify_jwt(secret, credentials, now_ms), now_ms)
        if (found := self._by_digest.get(digest_of(secret))) is None:
            self.require_ready()
            raise Unauthenticated(UNKNOWN_TOKEN)
        token, ends_at_ms = found
        known = self._by_secret[secret] = (Policy.of(token),), ends_at_ms
        return self._token_holder(credentials, *known)

    def _token_holder(
        self, credentials: ClientCredentials, policies: tuple[Policy, ...], ends_at_ms: float
    ) -> Principal:
        """The principal for a single token. ``ends_at_ms``: when the presented secret expires after a rotation."""
        token = policies[0].token
        assert token is not None
        now_ms = self._now_ms()
        if ends_at_ms != inf and credentials.next_token != b"ready":
            self.outdated.note_former_secret(token.id, ends_at_ms, credentials.address, now_ms)
        if token.ends_at_ms is not None:
            if now_ms >= token.ends_at_ms:
                raise Unauthenticated(f"token {token.id} has expired")
            ends_at_ms = min(ends_at_ms, token.ends_at_ms)
        if now_ms >= ends_at_ms:
            raise Unauthenticated(f"token {token.id} was rotated, and this secret has expired")
        if now_ms - token.used_at_ms > DAY_MS and token is not self._own:
            self._note_use(token)
        return Principal(credentials, policies, self._version, ends_at_ms)

    def _verify_jwt(self, text: bytes, credentials: ClientCredentials, now_ms: int) -> VerifiedJwt:
        """Verify a JWT, and find its tokens."""
        address = credentials.address
        try:
            jwt = self._jwts.verify(text, address, now_ms)
        except Unauthenticated as exc:
            self.require_ready()
            if isinstance(exc, UnknownSigner) and not self.unknown_keys.is_absent(exc):
                raise KeyPending from None
            if isinstance(exc, JwtExpired) and self._has_library:
                verify = partial(self._jwts.subject_of_expired, text, address)
                self.outdated.note_expired_jwt(digest_of(text), exc.expired_at_ms, address, now_ms, verify)
            raise
        claims = claims_of(text)
        tokens = [token for issuer in jwt.issuers for token in self._by_claims.matching(issuer, claims)]
        if len(tokens) > TOKENS_OF_JWT_MAX:
            raise Unauthenticated(f"the JWT matches {len(tokens)} tokens, and the limit is {TOKENS_OF_JWT_MAX}")
        tokens.sort(key=lambda token: (-RANKS.get(token.right, NO_PERMISSION), token.id))
        jwt.policies = tuple(map(self._policy_of, tokens))
        jwt.policy_version = self._version
        return jwt

    def _jwt_holder(self, credentials: ClientCredentials, jwt: VerifiedJwt, now_ms: int) -> Principal:
        policies = jwt.policies
        expires_at_ms = jwt.expires_at_ms
        for policy in jwt.policies:
            token = policy.token
            assert token is not None
            if token.ends_at_ms is not None:
                if now_ms >= token.ends_at_ms:
                    policies = tuple([each for each in policies if each is not policy])
                    if not policies:
                        raise Unauthenticated(f"token {token.id} has expired")
                    continue
                expires_at_ms = min(expires_at_ms, token.ends_at_ms)
            if now_ms - token.used_at_ms > DAY_MS:
                self._note_use(token)
        used: list[str] | None = [] if len(policies) > 1 else None
        return Principal(credentials, policies or _NO_POLICY, self._version, expires_at_ms, jwt.subject, used)

    def _find_address(self, host: str) -> tuple[Policy, ...]:
        address = address_of(host)
        if address is None:
            return _NO_POLICY
        if any(address in network for network in self._register_networks):
            return (Policy(RANKS["register"]),)
        if any(address in network for network in self._read_networks):
            return (Policy(RANKS["read"]),)
        return _NO_POLICY

    def _note_use(self, token: Token) -> None:
        self.used.add(token.id)
        if self._recording is None:
            self._recording = asyncio.ensure_future(self._record_uses())

    async def _record_uses(self) -> None:
        used: tuple[str, ...] = ()
        try:
            await asyncio.sleep(USES_S)
            used = tuple(sorted(self.used))
            await self._node.propose(
                UseTokens(used, self._now_ms()), timeout_ms=1_000, extension_ms_max=JOB_EXTENSION_MS_MAX
            )
        except Unavailable as exc:
            logger.debug("the next use of these tokens will be stored: %s", exc)
        finally:
            self.used.difference_update(used)
            self._recording = None


def secrets_in(credentials: ClientCredentials) -> list[bytes]:
    """The secrets and JWTs that a caller presents, valid or not."""
    return [_bare(each) for each in (credentials.secret, credentials.other_secret) if each is not None]


def _bare(secret: bytes) -> bytes:
    """Strip white space and a byte order mark from a secret.

    A client that reads the secret from a file may send the file's byte order mark. In a Basic password or a query
    parameter, it may also send the trailing newline.
    """
    return secret.strip().removeprefix(codecs.BOM_UTF8).strip()
