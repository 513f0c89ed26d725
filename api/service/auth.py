"""Who may do what: one check for every protocol.

Each route and WebSocket names the right that it needs. Whoever asks has the right of its token; without one, that of
its address. Writes are decided for each instance, because a token may be limited to some services.

Tokens are checked against the applied state of this node, so also without a majority. A client sends its token as
``Authorization: Bearer``, as the password of ``Authorization: Basic`` with any user, or as ``X-Consul-Token``. Some
tokens have no secret: who shows a certificate with such a name has its rights. The address of this machine gives none:
behind a proxy, every client has it.

Each start of a node writes a new token with all rights to its data directory. Whoever may read the directory can
therefore make the first token of a cluster, and new ones if all are lost. There is no password that comes with the
program.
"""

from __future__ import annotations

import asyncio
import binascii
import logging
import os
import secrets
from base64 import b64decode
from collections import Counter
from collections.abc import Callable, MutableMapping
from functools import lru_cache
from hashlib import sha256
from http import HTTPStatus
from ipaddress import ip_network
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from starlette.exceptions import HTTPException

from artemis.api.config.settings import AccessSettings
from artemis.api.http.errors import shown
from artemis.api.server.arrivals import CERTIFICATE
from artemis.api.server.limits import address_of
from artemis.api.service.audit import AuditLog
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.auth.tokens import PERMISSIONS, Permission, Token, Tokens
from artemis.commands import UseTokens
from artemis.errors import Unavailable
from artemis.model import canonical

logger = logging.getLogger(__name__)

CALLER: Final = "artemis.caller"
"""Key of ASGI scopes. Its value is the ``Caller``; absent if everybody may do everything."""

RANKS: Final = {right: rank for rank, right in enumerate(PERMISSIONS)}
NOTHING: Final = -1
DAY_MS: Final = 86_400_000
ADDRESSES_KEPT: Final = 4096
HEADERS_KEPT: Final = 4096
HEADER_BYTES_MAX: Final = 512
"""Longer headers are not remembered. Tokens of this program have 47 characters."""
LINES_MAX: Final = 10_000
"""Refusals that are logged in an hour."""
LINES_OF_ADDRESS_MAX: Final = 100
"""Those of one address. One that asks for anything must not keep the others out of the log."""
PATH_CHARACTERS_MAX: Final = 200
USES_SECONDS = 60.0
"""Time for which a node collects the tokens that were used, before it stores that they were."""

UNKNOWN_TOKEN: Final = "the token is unknown; the admin-token of a member is valid on that member only"

Reason = Literal["token", "right", "service"]

PREFIX = "artemis_"
"""Lets programs recognise a token that was published by mistake."""
OWN_FILE = "admin-token"
"""In the data directory of a node: its own token."""


class Caller(NamedTuple):
    """Whoever sent a request."""

    address: str
    rank: int
    """Index of its right in ``PERMISSIONS``, or ``NOTHING``."""
    token: Token | None = None

    @property
    def name(self) -> str:
        """For messages and logs."""
        return "a client without a token" if self.token is None else f"token {self.token.id}"


class Door:
    """The check of one node."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        settings: AccessSettings,
        now_ms: Callable[[], int],
        *,
        own: Token | None = None,
        audit: AuditLog | None = None,
    ) -> None:
        """``now_ms``: the wall clock. ``own``: a token that is valid on this node only."""
        self.audit = audit
        self._node = node
        self._own = own
        self._now_ms = now_ms
        self._rank_at = lru_cache(maxsize=ADDRESSES_KEPT)(self._find_rank)
        self.use(settings)
        self._tokens: Tokens | None = None
        self._by_digest: dict[bytes, Token] = {}
        self._by_header: dict[bytes, Token] = {}
        """Tokens that were checked before."""
        self._used = set[str]()
        """Tokens whose use is not stored yet."""
        self._storing: asyncio.Task[None] | None = None
        self.refused: Counter[Reason] = Counter()
        """What was refused, or would be if rights were enforced."""
        self._logged: dict[str, set[str]] = {}
        """What was logged in this hour, by address."""
        self._lines = 0
        self._log_again_ms = 0

    def use(self, settings: AccessSettings) -> None:
        """Decide by these settings from now on."""
        self._mode = settings.mode
        self._registering = tuple(map(ip_network, settings.anonymous_register))
        self._reading = tuple(map(ip_network, settings.anonymous_read))
        self._rank_at.cache_clear()

    def admit(self, scope: MutableMapping[str, Any], right: Permission | None) -> None:
        """Find out who asks, and check its right. None: everybody may. Again for a client that has waited since.

        The right ``admin`` is always needed. Otherwise strangers could make themselves tokens for the day from which
        rights are enforced.

        Raises ``HTTPException``: 401 without a valid token, 403 if the right is not enough, 503 if it cannot tell.
        """
        if right is None or (self._mode == "off" and right != "admin"):
            return
        enforced = self._mode == "enforce" or right == "admin"
        try:
            caller = self._caller(scope)
        except HTTPException as fault:
            self._note(scope["client"][0], "token", fault.detail, refused=enforced)
            if enforced:
                raise
            caller = self._anonymous(scope)
        scope[CALLER] = caller
        if caller.rank >= RANKS[right] or (right == "register" and self._mode == "warn"):
            return  # a warning about a write names the service, see ``refusal``
        if enforced and caller.token is None and scope.get(CERTIFICATE):
            self._check_current()
        message = f"{caller.name} may not do this: it needs the right {right}"
        self._note(caller.address, "right", f"{message} ({scope['path'][:PATH_CHARACTERS_MAX]})", refused=enforced)
        if enforced:
            raise _fault(HTTPStatus.UNAUTHORIZED if caller.token is None else HTTPStatus.FORBIDDEN, message)

    def admit_to(self, scope: MutableMapping[str, Any], service_id: str) -> None:
        """The same for a request that writes a single service. Raises ``HTTPException`` (403)."""
        refusal = self.refusal(scope.get(CALLER), service_id)
        if refusal is not None:
            raise _fault(HTTPStatus.FORBIDDEN, refusal)

    def refusal(self, caller: Caller | None, service_id: str | None) -> str | None:
        """Why ``caller`` may not register, renew or unregister instances of a service. None if it may."""
        if caller is None or self._mode == "off":
            return None
        prefixes = () if caller.token is None else caller.token.services
        if caller.rank > RANKS["register"]:
            return None
        if caller.rank == RANKS["register"] and (not prefixes or canonical(service_id).startswith(prefixes)):
            return None
        text = f"{caller.name} may not register {shown(service_id)}"
        enforced = self._mode == "enforce"
        self._note(caller.address, "service", text, refused=enforced)
        return text if enforced else None

    def _caller(self, scope: MutableMapping[str, Any]) -> Caller:
        """Raises ``HTTPException`` for a token that is not valid."""
        tokens = self._node.registry.tokens
        if tokens is not self._tokens:
            self._tokens = tokens
            self._by_digest = {token.digest: token for token in tokens}
            if self._own is not None:
                self._by_digest[self._own.digest] = self._own
            self._by_header.clear()
        for name, value in scope["headers"]:
            if name == b"authorization" or name == b"x-consul-token":
                return self._holder(scope, self._by_header.get(value) or self._check(name, value))
        for name in scope.get(CERTIFICATE, ()):
            token = tokens.get(name)
            if token is not None and not token.digest:
                return self._holder(scope, token)
        return self._anonymous(scope)

    def _check_current(self) -> None:
        """A node that starts, joins or rejoins may lack a valid token. After a 401 its client would ask no other."""
        if not self._node.status().ready:
            raise _fault(HTTPStatus.SERVICE_UNAVAILABLE, "this node is not ready, and does not know the token")

    def _holder(self, scope: MutableMapping[str, Any], token: Token) -> Caller:
        now_ms = self._now_ms()
        if token.ends_at_ms is not None and now_ms >= token.ends_at_ms:
            raise _fault(HTTPStatus.UNAUTHORIZED, f"token {token.id} has expired")
        if now_ms - token.used_at_ms > DAY_MS and token is not self._own:
            self._used.add(token.id)
            if self._storing is None:
                self._storing = asyncio.ensure_future(self._store_uses())
        return Caller(scope["client"][0], RANKS[token.right], token)

    def _check(self, name: bytes, value: bytes) -> Token:
        secret = value
        if name == b"authorization":
            scheme, _, secret = value.partition(b" ")
            secret = secret.strip() or value  # service discovery of Prometheus 2.42 sends no scheme
            if scheme.lower() == b"basic":
                try:
                    secret = b64decode(secret, validate=True).partition(b":")[2]
                except binascii.Error as exc:
                    raise _fault(HTTPStatus.UNAUTHORIZED, "Authorization: is not base64") from exc
        token = self._by_digest.get(digest_of(secret))
        if token is None:
            self._check_current()
            raise _fault(HTTPStatus.UNAUTHORIZED, UNKNOWN_TOKEN)
        if len(value) <= HEADER_BYTES_MAX:
            if len(self._by_header) >= HEADERS_KEPT:
                self._by_header.clear()
            self._by_header[value] = token
        return token

    def _anonymous(self, scope: MutableMapping[str, Any]) -> Caller:
        host = scope["client"][0]
        return Caller(host, self._rank_at(host))

    def _find_rank(self, host: str) -> int:
        address = address_of(host)
        if address is None:
            return NOTHING
        if any(address in network for network in self._registering):
            return RANKS["register"]
        return RANKS["read"] if any(address in network for network in self._reading) else NOTHING

    def _note(self, address: str, reason: Reason, text: str, *, refused: bool) -> None:
        """Count a refusal, and log it if it is new. Strangers must not be able to fill the disk."""
        self.refused[reason] += 1
        now_ms = self._now_ms()
        if now_ms >= self._log_again_ms:
            self._logged.clear()
            self._lines = 0
            self._log_again_ms = now_ms + 3_600_000
        if self._lines == LINES_MAX:
            return
        logged = self._logged.setdefault(address, set())
        if text not in logged and len(logged) < LINES_OF_ADDRESS_MAX:
            logged.add(text)
            self._lines += 1
            logger.warning("%s %s: %s", "refused" if refused else "would refuse", address, text)
            if self.audit is not None:
                self.audit.write("access", "refused" if refused else "warned", {"address": address, "message": text})

    async def _store_uses(self) -> None:
        try:
            await asyncio.sleep(USES_SECONDS)
            used = tuple(sorted(self._used))
            self._used.clear()
            await self._node.propose(UseTokens(used, self._now_ms()), timeout_ms=1_000)
        except Unavailable as exc:
            logger.debug("the next use of these tokens will be stored: %s", exc)
        finally:
            self._storing = None


def _fault(status: HTTPStatus, message: str) -> HTTPException:
    challenge = {"www-authenticate": 'Bearer realm="artemis"'} if status == HTTPStatus.UNAUTHORIZED else None
    return HTTPException(status, message, headers=challenge)


def new_secret() -> str:
    """240 random bits."""
    return PREFIX + secrets.token_urlsafe(30)


def digest_of(secret: bytes) -> bytes:
    """What the state has of a secret."""
    return sha256(secret).digest()


def own_token(data_dir: Path, node_id: str) -> Token:
    """Write a new token for this node. Raises ``OSError``."""
    secret = new_secret()
    path = data_dir / OWN_FILE
    path.unlink(missing_ok=True)
    with open(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600), "w", encoding="ascii") as file:
        file.write(f"{secret}\n")
    return Token(f"{node_id}:{OWN_FILE}", digest_of(secret.encode()), "admin")  # no token of the state has a colon
