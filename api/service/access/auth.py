"""Authentication and authorization, shared by all protocols.

Each operation declares the permission that it requires. A caller has the permission of its token or, without
one, that of its address. Writes are also authorized per service, because a token may be limited to some services.

Tokens are checked against the applied state of this node, so they work without a quorum. A token without a secret
belongs to whoever presents a client certificate with its name. The loopback address has no special permission: behind a
proxy, every client has it.

At each start, a node writes a new admin token to its data directory. Whoever can read that directory can create the
first token of a cluster, or new ones if all are lost. There is no default password.
"""

from __future__ import annotations

import asyncio
import codecs
import logging
import os
import secrets
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from functools import lru_cache
from hashlib import sha256
from ipaddress import ip_network
from pathlib import Path
from typing import Final, Literal, cast

from msgspec import Struct
from msgspec.structs import replace

from artemis.api.config.settings import AccessSettings
from artemis.api.load.limits import address_of
from artemis.api.service.access.audit import Audit
from artemis.api.service.errors import PermissionDenied, Unauthenticated
from artemis.api.service.replicated_registry import JOB_EXTENSION_MS_MAX, ReplicatedRegistry
from artemis.api.service.text import shown
from artemis.auth.actor import Actor
from artemis.auth.tokens import PERMISSIONS, Permission, PrefixPermission, Token, TokenPermission, Tokens, UseTokens
from artemis.errors import Unavailable
from artemis.model import canonical

logger = logging.getLogger(__name__)

RANKS: Final[Mapping[str, int]] = {permission: rank for rank, permission in enumerate(PERMISSIONS)}
NO_PERMISSION: Final = -1
ALWAYS_ENFORCED: Final = ("admin", "export")
DAY_MS: Final = 86_400_000
ADDRESS_CACHE_SIZE: Final = 4096
LINES_MAX: Final = 10_000
"""Denials that are logged per hour."""
LINES_OF_ADDRESS_MAX: Final = 100
"""Denials of one address that are logged per hour, so that one noisy client cannot crowd out the others."""
RESOURCE_CHARACTERS_MAX: Final = 200
SHOWN_PREFIXES_MAX: Final = 3
USES_SECONDS = 60.0
"""How long a node collects the ids of used tokens before it records their use in the log."""

UNKNOWN_TOKEN: Final = "the token is unknown; the admin-token of a member is valid on that member only"

RequiredPermission = TokenPermission | PrefixPermission
_PREFIX_FIELDS: Final[Mapping[str, str]] = {
    "read-keys": "read_keys or write_keys",
    "write-keys": "write_keys",
    "locks": "locks",
    "sessions": "locks or write_keys",
}
"""The fields of a token that grant each ``PrefixPermission``."""

DenialReason = Literal["token", "right", "service"]

PREFIX = "artemis_"
"""Lets secret scanners recognise a token that was published by mistake."""
OWN_FILE = "admin-token"
"""Name of the file in the data directory that holds the node's own token."""
OWN_TOKEN_HINT = f"Each node has an admin token in the file {OWN_FILE} in its data directory"


class ClientCredentials(Struct, frozen=True, gc=False):
    """What a caller presents to prove its identity."""

    address: str
    secret: bytes | None = None
    certificate_names: Collection[str] = ()
    error: str | None = None
    """Set if the caller sent a secret that could not be decoded. It is treated like an invalid token."""


class Principal(Struct, frozen=True, gc=False):
    """An identified caller and its permission."""

    address: str
    rank: int
    """Index of the permission in ``PERMISSIONS``, or ``NO_PERMISSION``."""
    token: Token | None = None

    @property
    def name(self) -> str:
        """A description for messages and logs."""
        return "a client without a token" if self.token is None else f"token {self.token.id}"

    @property
    def actor(self) -> Actor | None:
        """The author of the caller's changes. None without a token."""
        return None if self.token is None else Actor(self.token.id)


class Authorizer:
    """Makes the access decisions of one node, and logs and counts its denials."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        settings: AccessSettings,
        now_ms: Callable[[], int],
        *,
        own: Token | None = None,
        audit: Audit | None = None,
    ) -> None:
        """``now_ms``: the wall clock. ``own``: a token that is valid on this node only."""
        self.audit = audit
        self._node = node
        self._own = own
        self.now_ms = now_ms
        self._rank_at = lru_cache(maxsize=ADDRESS_CACHE_SIZE)(self._find_rank)
        self._policy_version = 0
        self.use(settings)
        self._tokens: Tokens | None = None
        self._by_digest: dict[bytes, Token] = {}
        self._by_secret: dict[bytes, Token] = {}
        """Saves hashing a secret on every request. Only valid secrets are cached, so the tokens bound its size."""
        self._used = set[str]()
        """Ids of tokens whose use is not recorded yet."""
        self._recording: asyncio.Task[None] | None = None
        self.refused: Counter[DenialReason] = Counter()
        """Denials, including those that mode ``warn`` only logs."""
        self._logged: dict[str, set[str]] = {}
        """Denials that were logged in this hour, by address."""
        self._lines = 0
        self._log_reset_ms = 0

    def use(self, settings: AccessSettings) -> None:
        """Apply new settings."""
        self._mode = settings.mode
        self._register_networks = tuple(map(ip_network, settings.anonymous_register))
        self._read_networks = tuple(map(ip_network, settings.anonymous_read))
        self._rank_at.cache_clear()
        self._policy_version += 1

    def policy_version(self) -> int:
        """A number that grows whenever the tokens or the settings change, which may change earlier decisions."""
        tokens = self._node.registry.tokens
        if tokens is not self._tokens:
            self._index_tokens(tokens)
        return self._policy_version

    def is_current(self, principal: Principal) -> bool:
        """Whether the token of ``principal``, if it has one, is unchanged and has not expired."""
        token = principal.token
        if token is None or token is self._own:
            return True
        is_unchanged = self._node.registry.tokens.get(token.id) is token
        return is_unchanged and (token.ends_at_ms is None or self.now_ms() < token.ends_at_ms)

    def checks(self, permission: RequiredPermission) -> bool:
        """Whether operations that require ``permission`` are checked at all.

        ``admin`` is always enforced. Otherwise anyone could create tokens for the day when access control is enabled.
        So is ``export``, whose token says which services leave the region.
        """
        return self._mode != "off" or permission in ALWAYS_ENFORCED

    def authorize(
        self,
        credentials: ClientCredentials,
        permission: RequiredPermission,
        resource: str = "",
        alternative: RequiredPermission | None = None,
    ) -> Principal:
        """Identify a caller and check that it has ``permission`` or ``alternative``. ``resource`` names the target.

        Raises ``Unauthenticated``, ``PermissionDenied``, or ``Unavailable`` if this node cannot tell yet.
        """
        enforced = self._mode == "enforce" or permission in ALWAYS_ENFORCED
        try:
            principal = self._authenticate(credentials)
        except (Unauthenticated, Unavailable) as exc:
            self._log_denial(credentials.address, "token", exc.message, refused=enforced)
            if enforced and isinstance(exc, Unauthenticated):
                raise Unauthenticated(
                    f"{exc.message}. This requires {_requirement(permission)}. {OWN_TOKEN_HINT}"
                ) from None
            if enforced:
                raise
            principal = self._anonymous(credentials.address)
        if self._admits(principal, permission) or (alternative is not None and self._admits(principal, alternative)):
            return principal
        if enforced and principal.token is None and credentials.certificate_names:
            self._require_ready()
        message = f"{principal.name} may not do this: it requires {_requirement(permission)}"
        logged = f"{message} ({resource[:RESOURCE_CHARACTERS_MAX]})"
        self._log_denial(principal.address, "right", logged, refused=enforced)
        if enforced:
            raise (
                Unauthenticated(f"{message}. {OWN_TOKEN_HINT}")
                if principal.token is None
                else PermissionDenied(message)
            )
        return principal

    def _admits(self, principal: Principal, permission: RequiredPermission) -> bool:
        if permission == "export":
            return principal.token is not None and principal.token.right == "export"
        if permission in _PREFIX_FIELDS:
            return bool(_granted(principal, cast("PrefixPermission", permission)))  # ``prefix_denial`` checks the names
        # ``service_denial`` warns about a write, because it can name the service.
        return principal.rank >= RANKS[permission] or (permission == "register" and self._mode == "warn")

    def service_denial(self, principal: Principal | None, service_id: str | None) -> str | None:
        """Why ``principal`` may not register, renew or unregister instances of a service, or None if it may."""
        if principal is None or self._mode == "off":
            return None
        prefixes = () if principal.token is None else principal.token.services
        if principal.rank >= RANKS["register"] and (not prefixes or canonical(service_id).startswith(prefixes)):
            return None
        text = f"{principal.name} may not register {shown(service_id)}"
        enforced = self._mode == "enforce"
        self._log_denial(principal.address, "service", text, refused=enforced)
        return text if enforced else None

    def scope_of(self, principal: Principal | None) -> tuple[str, ...]:
        """The prefixes of the services to which the writes of ``principal`` are confined. Empty: all services."""
        if principal is None or principal.token is None or self._mode != "enforce":
            return ()
        return principal.token.services if principal.rank >= RANKS["register"] else ()

    def require_service(self, principal: Principal | None, service_id: str) -> None:
        """Raise ``PermissionDenied`` if the token of an operator is limited to other services than this one."""
        prefixes = self._operator_prefixes(principal)
        if principal is not None and prefixes and not canonical(service_id).startswith(prefixes):
            self._deny_limited(principal, prefixes, f"operate {shown(service_id)}")

    def require_all_services(self, principal: Principal | None, action: str) -> None:
        """Raise ``PermissionDenied`` if the token of an operator is limited to services, because ``action`` is not."""
        prefixes = self._operator_prefixes(principal)
        if principal is not None and prefixes:
            self._deny_limited(principal, prefixes, f"{action}, which concerns all services")

    def _operator_prefixes(self, principal: Principal | None) -> tuple[str, ...]:
        """Callers below ``operate`` have none here: they have been denied or warned for their permission already."""
        if principal is None or principal.token is None or self._mode == "off" or principal.rank < RANKS["operate"]:
            return ()
        return principal.token.services

    def _deny_limited(self, principal: Principal, prefixes: tuple[str, ...], action: str) -> None:
        """Log a denial, and raise it unless the mode only warns."""
        names = ", ".join(map(shown, prefixes[:SHOWN_PREFIXES_MAX]))
        if len(prefixes) > SHOWN_PREFIXES_MAX:
            names += ", …"
        text = f"{principal.name} may not {action}: it is limited to services that start with {names}"
        enforced = self._mode == "enforce"
        self._log_denial(principal.address, "service", text, refused=enforced)
        if enforced:
            raise PermissionDenied(text)

    def permission_denial(self, principal: Principal | None, permission: Permission, action: str) -> str | None:
        """Why ``principal`` may not do ``action``, which requires more than its route does, or None if it may."""
        if principal is None or self._mode == "off" or principal.rank >= RANKS[permission]:
            return None
        return self._deny(principal, f"{principal.name} may not {action}: that requires the {permission} permission")

    def prefix_denial(self, principal: Principal | None, permission: PrefixPermission, name: str) -> str | None:
        """Why ``principal`` may not use a key, a lock, or all that start with ``name``; or None if it may."""
        if principal is None or self._mode == "off" or name.startswith(_granted(principal, permission)):
            return None
        text = f"{principal.name} may not use {shown(name)}: that requires {_requirement(permission)} that covers it"
        return self._deny(principal, text)

    def visible_prefixes(self, principal: Principal | None, permission: PrefixPermission) -> tuple[str, ...]:
        """The prefixes to which a listing for ``principal`` is confined."""
        return ("",) if principal is None or self._mode != "enforce" else _granted(principal, permission)

    def may_read_services(self, principal: Principal | None) -> bool:
        """Whether a response to ``principal`` may name services. A token for keys or locks alone cannot read them."""
        return principal is None or self._mode != "enforce" or principal.rank >= RANKS["read"]

    def owns(self, principal: Principal | None, creator: str | None) -> bool:
        """Whether ``principal`` may use a session that the token ``creator`` has opened."""
        return principal is None or self._mode != "enforce" or _is_owner(principal, creator)

    def owner_denial(self, principal: Principal | None, creator: str | None) -> str | None:
        """Why ``principal`` may not use a session that the token ``creator`` has opened, or None if it may."""
        if principal is None or self._mode == "off" or _is_owner(principal, creator):
            return None
        return self._deny(principal, f"{principal.name} may not use a session that another token has created")

    def refreshed(self, principal: Principal | None) -> Principal | None:
        """``principal`` with the permissions that its token has now, for a check at the end of a wait."""
        if principal is None or principal.token is None or self.is_current(principal):
            return principal
        token = self._node.registry.tokens.get(principal.token.id)
        if token is None or token.digest != principal.token.digest:
            return self._anonymous(principal.address)
        return Principal(principal.address, RANKS.get(token.right, NO_PERMISSION), token)

    def _deny(self, principal: Principal, text: str) -> str | None:
        """Log a denial, and return it unless the mode only warns."""
        enforced = self._mode == "enforce"
        self._log_denial(principal.address, "right", text, refused=enforced)
        return text if enforced else None

    def _index_tokens(self, tokens: Tokens) -> None:
        self._tokens = tokens
        self._by_digest = {token.digest: token for token in tokens}
        for token in tokens:
            if len(token.digests) > 1:  # it is being rotated, and each caller gets it with the digest of its own secret
                self._by_digest |= {digest: replace(token, digest=digest) for digest in token.digests}
        if self._own is not None:
            self._by_digest[self._own.digest] = self._own
        self._by_secret.clear()
        self._policy_version += 1

    def _authenticate(self, credentials: ClientCredentials) -> Principal:
        tokens = self._node.registry.tokens
        if tokens is not self._tokens:  # the table is immutable, so every change replaces it
            self._index_tokens(tokens)
        address, secret = credentials.address, credentials.secret
        if secret is not None:
            return self._token_holder(address, self._by_secret.get(secret) or self._verify(secret))
        if credentials.error is not None:
            raise Unauthenticated(credentials.error)
        for name in credentials.certificate_names:
            token = tokens.get(name)
            if token is not None and not token.digest:
                return self._token_holder(address, token)
        return self._anonymous(address)

    def _require_ready(self) -> None:
        """A node that is catching up may lack a valid token, and a client that is denied would try no other node."""
        if not self._node.status().ready:
            raise Unavailable("this node is not ready, and does not know the token", definite=True)

    def _token_holder(self, address: str, token: Token) -> Principal:
        now_ms = self.now_ms()
        if token.ends_at_ms is not None and now_ms >= token.ends_at_ms:
            raise Unauthenticated(f"token {token.id} has expired")
        if now_ms - token.used_at_ms > DAY_MS and token is not self._own:
            self._used.add(token.id)
            if self._recording is None:
                self._recording = asyncio.ensure_future(self._record_uses())
        return Principal(address, RANKS.get(token.right, NO_PERMISSION), token)

    def _verify(self, secret: bytes) -> Token:
        # Clients that read their token from a file may send its byte order mark, or its line end in a Basic password
        # or a query. Only the bare secret is cached, so that its many spellings cannot fill the cache.
        secret = secret.strip().removeprefix(codecs.BOM_UTF8).strip()
        token = self._by_digest.get(digest_of(secret))
        if token is None:
            self._require_ready()
            raise Unauthenticated(UNKNOWN_TOKEN)
        self._by_secret[secret] = token
        return token

    def _anonymous(self, address: str) -> Principal:
        return Principal(address, self._rank_at(address))

    def _find_rank(self, host: str) -> int:
        address = address_of(host)
        if address is None:
            return NO_PERMISSION
        if any(address in network for network in self._register_networks):
            return RANKS["register"]
        return RANKS["read"] if any(address in network for network in self._read_networks) else NO_PERMISSION

    def _log_denial(self, address: str, reason: DenialReason, text: str, *, refused: bool) -> None:
        """Count a denial, and log it if it is new. Unauthenticated clients must not be able to fill the disk."""
        self.refused[reason] += 1
        now_ms = self.now_ms()
        if now_ms >= self._log_reset_ms:
            self._logged.clear()
            self._lines = 0
            self._log_reset_ms = now_ms + 3_600_000
        if self._lines == LINES_MAX:
            return
        logged = self._logged.setdefault(address, set())
        if text not in logged and len(logged) < LINES_OF_ADDRESS_MAX:
            logged.add(text)
            self._lines += 1
            logger.warning("%s %s: %s", "refused" if refused else "would refuse", address, text)
            if self.audit is not None:
                self.audit.write("access", "refused" if refused else "warned", {"address": address, "message": text})

    async def _record_uses(self) -> None:
        try:
            await asyncio.sleep(USES_SECONDS)
            used = tuple(sorted(self._used))
            self._used.clear()
            await self._node.propose(
                UseTokens(used, self.now_ms()), timeout_ms=1_000, extension_ms_max=JOB_EXTENSION_MS_MAX
            )
        except Unavailable as exc:
            logger.debug("the next use of these tokens will be stored: %s", exc)
        finally:
            self._recording = None


def _requirement(permission: RequiredPermission) -> str:
    fields = _PREFIX_FIELDS.get(permission)
    return f"the {permission} permission" if fields is None else f"a token with a prefix in {fields}"


def _granted(principal: Principal, permission: PrefixPermission) -> tuple[str, ...]:
    if principal.rank == RANKS["admin"]:
        return ("",)
    return () if principal.token is None else principal.token.prefixes(permission)


def _is_owner(principal: Principal, creator: str | None) -> bool:
    """A session without a creator dates from before access control. Its holder must not lose it by getting a token."""
    is_creator = principal.token is not None and principal.token.id == creator
    return is_creator or creator is None or principal.rank == RANKS["admin"]


def new_secret() -> str:
    """Generate a token secret with 240 random bits."""
    return PREFIX + secrets.token_urlsafe(30)


def digest_of(secret: bytes) -> bytes:
    """The hash that the replicated state stores instead of a secret."""
    return sha256(secret).digest()


def own_token(data_dir: Path, node_id: str) -> Token:
    """Generate this node's admin token and write its secret to the data directory. Raises ``OSError``."""
    secret = new_secret()
    path = data_dir / OWN_FILE
    path.unlink(missing_ok=True)
    with open(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600), "w", encoding="ascii") as file:
        file.write(f"{secret}\n")
    # The colon keeps the id apart from those of replicated tokens, which cannot contain one.
    return Token(f"{node_id}:{OWN_FILE}", digest_of(secret.encode()), "admin")
