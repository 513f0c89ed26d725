"""Authorization, shared by all protocols.

Each operation declares the permission that it requires. A caller has the permission of its token or, without
one, that of its address. Writes are also authorized per service, because a token may be limited to some services.

At each start, a node writes a new admin token to its data directory. Whoever can read that directory can create the
first token of a cluster, or new ones if all are lost. There is no default password.
"""

from __future__ import annotations

import logging
import os
import secrets
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from pathlib import Path
from typing import Final, Literal, cast

from msgspec.structs import replace

from artemis.access.scopes import ServiceScope
from artemis.access.tokens import Permission, PrefixPermission, Token, TokenPermission
from artemis.api.common.access.jwt_format import is_jwt
from artemis.api.common.errors import PermissionDenied, Unauthenticated
from artemis.api.common.text import shown, some_of
from artemis.api.config.settings import AccessSettings
from artemis.api.service.access.audit import Audit
from artemis.api.service.access.authenticator import Authenticator, digest_of
from artemis.api.service.access.principal import RANKS, ClientCredentials, Principal
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import Unavailable

logger = logging.getLogger(__name__)

ALWAYS_ENFORCED: Final = ("admin", "export")
LINES_MAX: Final = 10_000
"""Maximum number of denials logged per hour."""
LINES_OF_ADDRESS_MAX: Final = 100
"""Maximum number of denials logged per hour for one address, so that a noisy client cannot crowd out the others."""
RESOURCE_CHARACTERS_MAX: Final = 200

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
_TOKEN_ADVICE = "Give this client a token with that permission, from artemis token create"
"""For any client. Only the commands and the console, which operators use, point to a node's own admin token."""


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
        self.now_ms = now_ms
        self.authenticator = Authenticator(node, now_ms, own)
        self.policy_version = self.authenticator.version
        """Returns a number that grows with every change that may affect earlier decisions."""
        self.use(settings)
        self.refused: Counter[DenialReason] = Counter()
        """Denials, including those that mode ``warn`` only logs."""
        self._logged: dict[str, set[str]] = {}
        """Denials that were logged in this hour, by address."""
        self._lines = 0
        self._log_reset_ms = 0
        self._logs_denials = True

    def use(self, settings: AccessSettings) -> None:
        """Apply new settings."""
        self.mode = settings.mode
        self.authenticator.use(settings)

    def without_log(self) -> Authorizer:
        """A copy that neither logs nor counts denials, to ask now what a caller could do. Do not keep it."""
        silent = copy(self)
        silent._logs_denials = False
        return silent

    def is_current(self, principal: Principal) -> bool:
        """Whether identifying the caller again would certainly have the same result."""
        return principal.policy_version == self.policy_version() and self.now_ms() < principal.expires_at_ms

    def checks(self, permission: RequiredPermission) -> bool:
        """Whether operations that require ``permission`` are checked at all.

        ``admin`` is always enforced. Otherwise anyone could create tokens while access control is off, and use them
        once it is on. ``export`` is always enforced because its token selects the services that another region may
        read.
        """
        return self.mode != "off" or permission in ALWAYS_ENFORCED

    def authorize(
        self,
        credentials: ClientCredentials,
        permission: RequiredPermission,
        resource: str = "",
        alternatives: Sequence[RequiredPermission] = (),
    ) -> Principal:
        """Identify a caller and check that it has ``permission`` or an alternative. ``resource`` names the target.

        Raises ``Unauthenticated``, ``PermissionDenied``, or ``Unavailable`` if this node cannot tell yet.
        """
        enforced = self.mode == "enforce" or permission in ALWAYS_ENFORCED
        try:
            principal = self.authenticator.authenticate(credentials)
        except (Unauthenticated, Unavailable) as exc:
            self._log_denial(credentials.address, "token", exc.message, refused=enforced)
            if enforced and isinstance(exc, Unauthenticated) and not is_jwt(credentials.secret or b""):
                raise Unauthenticated(
                    exc.message, advice=f"This requires {_requirement(permission)}. {_TOKEN_ADVICE}"
                ) from None
            if enforced:
                raise
            principal = self.authenticator.anonymous(credentials)
        if self._admits(principal, permission):
            return principal
        for alternative in alternatives:
            if self._admits(principal, alternative):
                return principal
        if enforced and (principal.subject is not None or (principal.token is None and credentials.certificate_names)):
            self.authenticator.require_ready()
        message = f"{principal.name} may not do this: it requires {_requirement(permission)}"
        logged = f"{message} ({resource[:RESOURCE_CHARACTERS_MAX]})"
        self._log_denial(principal.address, "right", logged, principal, refused=enforced)
        if not enforced:
            return principal
        if principal.is_anonymous:
            raise Unauthenticated(message, advice=_TOKEN_ADVICE)
        raise PermissionDenied(message)

    def identify(self, credentials: ClientCredentials) -> Principal:
        """Identify a caller in any mode, without requiring a permission. Raises like ``authorize``."""
        try:
            return self.authenticator.authenticate(credentials)
        except (Unauthenticated, Unavailable) as exc:
            self._log_denial(credentials.address, "token", exc.message, refused=True)
            raise

    def refreshed(self, principal: Principal | None) -> Principal | None:
        """``principal`` with the permissions that it has now, for a check at the end of a wait."""
        if principal is None or self.is_current(principal):
            return principal
        try:
            return self.authenticator.authenticate(principal.credentials)
        except (Unauthenticated, Unavailable):
            return self.authenticator.anonymous(principal.credentials)

    def _admits(self, principal: Principal, permission: RequiredPermission) -> bool:
        if permission == "export":
            return principal.token is not None and principal.token.right == "export"
        if permission in _PREFIX_FIELDS:
            return bool(_granted(principal, cast("PrefixPermission", permission)))  # ``prefix_denial`` checks the names
        # In mode ``warn``, leave the warning about a registration to ``service_denial``, which can name the service.
        return principal.policies[0].rank >= RANKS[permission] or (permission == "register" and self.mode == "warn")

    # Writes to services

    def _allows(self, principal: Principal, permission: Permission, service_id: str | None, lock: str | None) -> bool:
        """Whether a single token of the caller has ``permission`` and covers ``service_id`` and ``lock``, if given."""
        for policy in principal.policies:
            if policy.rank < RANKS[permission]:
                return False
            if lock is not None and not lock.startswith(policy.prefixes("locks")):
                continue
            if service_id is None or policy.writes is None or self._with_imports(policy.writes).covers(service_id):
                if principal.used is not None:
                    principal.note_use(policy)
                return True
        return False

    def _with_imports(self, scope: ServiceScope) -> ServiceScope:
        if scope.exact and (regions := self._node.registry.reserved.regions):
            return replace(scope, regions=tuple(sorted(regions)))
        return scope

    def _union(self, scopes: Sequence[ServiceScope | None]) -> ServiceScope | None:
        """The services that are in any of ``scopes``. None stands for all."""
        prefixes: list[str] = []
        exact: list[str] = []
        for scope in scopes:
            if scope is None:
                return None
            prefixes += scope.prefixes
            exact += scope.exact
        return self._with_imports(ServiceScope(tuple(prefixes), tuple(exact)))

    def write_limit(self, principal: Principal | None, permission: Permission) -> ServiceScope | None:
        """The services to which the caller's ``permission`` is limited, whether or not the mode enforces that.

        Returns None if there is no limit. Also returns None if the caller lacks the permission altogether, because
        ``authorize`` has already denied or logged that.
        """
        if principal is None or self.mode == "off" or principal.rank < RANKS[permission]:
            return None
        return self._union([each.writes for each in principal.policies if each.rank >= RANKS[permission]])

    def scope_of(self, principal: Principal | None) -> ServiceScope | None:
        """The services to which the registrations of ``principal`` are confined. None: all services."""
        return self.write_limit(principal, "register") if self.mode == "enforce" else None

    def service_denial(
        self, principal: Principal | None, service_id: str | None, lock: str | None = None
    ) -> str | None:
        """Why ``principal`` may not register, renew or unregister instances of a service, or None if it may.

        If ``lock`` is given, a single token must cover both the service and that lock.
        """
        if principal is None or self.mode == "off" or self._allows(principal, "register", service_id or "", lock):
            return None
        return self._deny(principal, f"{principal.name} may not register {shown(service_id)}", "service")

    def require_service(self, principal: Principal | None, service_id: str) -> None:
        """Raise ``PermissionDenied`` if the token of an operator is limited to other services than this one."""
        if principal is None or self._allows(principal, "operate", service_id, None):
            return
        if (limit := self.write_limit(principal, "operate")) is not None:
            self._deny_limited(principal, limit, f"operate {shown(service_id)}")

    def require_all_services(self, principal: Principal | None, action: str) -> None:
        """Raise ``PermissionDenied`` if the operator's token is limited to some services.

        ``action`` describes an operation that affects all services.
        """
        if principal is None:
            return
        for policy in principal.policies:
            if policy.rank >= RANKS["operate"] and policy.writes is None:
                principal.note_use(policy)
                return
        if (limit := self.write_limit(principal, "operate")) is not None:
            self._deny_limited(principal, limit, f"{action}, which concerns all services")

    def permission_denial(
        self,
        principal: Principal | None,
        permission: Permission,
        action: str,
        service_id: str | None,
        lock: str | None = None,
    ) -> str | None:
        """Why ``principal`` may not do ``action``, or None if it may.

        Use this for an action that needs a higher permission than the one checked at the start of the request.

        The token with ``permission`` must also cover the service and the lock that ``action`` changes.
        """
        if principal is None or self.mode == "off":
            return None
        text = f"{principal.name} may not {action}: that requires the {permission} permission"
        if principal.rank < RANKS[permission]:
            return self._deny(principal, text)
        if (service_id is None and lock is None) or self._allows(principal, permission, service_id, lock):
            return None
        return self._deny(principal, f"{text} for {shown(lock or service_id)}", "service")

    # Reads of services

    def _read_limit(self, principal: Principal | None) -> ServiceScope | None:
        if principal is None or principal.policies[0].reads is None or self.mode == "off":
            return None
        return self._union([each.reads for each in principal.policies if each.rank >= RANKS["read"]])

    def read_scope(self, principal: Principal | None) -> ServiceScope | None:
        """The services that ``principal`` may read, as limited by the token field ``read_services``. None: all."""
        return self._read_limit(principal) if self.mode == "enforce" else None

    def require_read(self, principal: Principal | None, service_id: str) -> None:
        """Raise ``PermissionDenied`` if the reads of ``principal`` are limited to other services than this one."""
        limit = self._read_limit(principal)
        if principal is not None and limit is not None and not limit.covers(service_id):
            self._deny_limited(principal, limit, f"read {shown(service_id)}")

    def require_all_reads(self, principal: Principal | None, action: str) -> None:
        """Raise ``PermissionDenied`` if ``principal`` may read only some services.

        ``action`` describes a read that covers all services.
        """
        limit = self._read_limit(principal)
        if principal is not None and limit is not None:
            self._deny_limited(principal, limit, f"{action}, which concerns all services")

    def is_admin(self, credentials: ClientCredentials) -> bool:
        """Whether a caller has the ``admin`` permission, which is enforced in every mode. Logs no denial."""
        try:
            return self._admits(self.authenticator.authenticate(credentials), "admin")
        except (Unauthenticated, Unavailable):
            return False

    def may_read_services(self, principal: Principal | None) -> bool:
        """Whether a response to ``principal`` may name services. A token for keys or locks alone cannot read them."""
        return principal is None or self.mode != "enforce" or principal.rank >= RANKS["read"]

    # Keys, locks and sessions

    def prefix_denial(self, principal: Principal | None, permission: PrefixPermission, name: str) -> str | None:
        """Why ``principal`` may not use the key, lock or prefix ``name``, or None if it may."""
        if principal is None or self.mode == "off":
            return None
        for policy in principal.policies:
            if name.startswith(policy.prefixes(permission)):
                if permission != "read-keys":
                    principal.note_use(policy)
                return None
        text = f"{principal.name} may not use {shown(name)}: that requires {_requirement(permission)} that covers it"
        if granted := _granted(principal, permission):
            text += f"; it has {some_of(granted)}"
        return self._deny(principal, text)

    def may_watch_from(self, principal: Principal | None, name: str, revision: int) -> bool:
        """Whether ``principal`` may see the values that the key or prefix ``name`` has had since ``revision``.

        Write permission includes all earlier values. Read permission begins when its token gained key prefixes.
        """
        if principal is None or self.mode != "enforce":
            return True
        grants = self._node.registry.access.key_grants
        for policy in principal.policies:
            if name.startswith(policy.prefixes("write-keys")):
                return True
            may_read = name.startswith(policy.prefixes("read-keys"))
            if may_read and policy.token is not None and revision >= grants.get(policy.token.id, 0):
                return True
        return False

    def visible_prefixes(self, principal: Principal | None, permission: PrefixPermission) -> tuple[str, ...]:
        """The prefixes to which a listing for ``principal`` is confined."""
        return ("",) if principal is None or self.mode != "enforce" else _granted(principal, permission)

    def visible_below(self, principal: Principal | None, permission: PrefixPermission, prefix: str) -> list[str]:
        """Sorted, disjoint prefixes that cover the names with ``prefix`` that ``principal`` may see."""
        granted = self.visible_prefixes(principal, permission)
        if prefix.startswith(granted):
            return [prefix]
        disjoint: list[str] = []
        for each in sorted(granted):
            if each.startswith(prefix) and not (disjoint and each.startswith(disjoint[-1])):
                disjoint.append(each)
        return disjoint

    def owns(self, principal: Principal | None, creator: str | None) -> bool:
        """Whether ``principal`` may use a session that ``creator`` has opened (``Principal.owner``)."""
        return principal is None or self.mode != "enforce" or _is_owner(principal, creator)

    def owner_denial(self, principal: Principal | None, creator: str | None) -> str | None:
        """Why ``principal`` may not use a session that ``creator`` has opened, or None if it may."""
        if principal is None or self.mode == "off" or _is_owner(principal, creator):
            return None
        return self._deny(principal, f"{principal.name} may not use a session that another token has created")

    # Denials

    def _deny_limited(self, principal: Principal, limit: ServiceScope, action: str) -> None:
        """Log a denial, and raise it unless the mode only warns."""
        parts = []
        if limit.exact:
            parts.append(some_of(limit.exact))
        if limit.prefixes:
            parts.append(f"services that start with {some_of(limit.prefixes)}")
        text = f"{principal.name} may not {action}: it is limited to {' and '.join(parts)}"
        if self._deny(principal, text, "service"):
            raise PermissionDenied(text)

    def _deny(self, principal: Principal, text: str, reason: DenialReason = "right") -> str | None:
        """Log a denial, and return it unless the mode only warns."""
        enforced = self.mode == "enforce"
        self._log_denial(principal.address, reason, text, principal, refused=enforced)
        return text if enforced else None

    def _log_denial(
        self, address: str, reason: DenialReason, text: str, principal: Principal | None = None, *, refused: bool
    ) -> None:
        """Count a denial, and log it if it is new. Unauthenticated clients must not be able to fill the disk."""
        if not self._logs_denials:
            return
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
                fields = {"address": address, "message": text}
                if principal is not None and principal.subject is not None:
                    fields["subject"] = principal.subject.name
                self.audit.write("access", "refused" if refused else "warned", fields)


def _requirement(permission: RequiredPermission) -> str:
    fields = _PREFIX_FIELDS.get(permission)
    return f"the {permission} permission" if fields is None else f"a token with a prefix in {fields}"


def _granted(principal: Principal, permission: PrefixPermission) -> tuple[str, ...]:
    return tuple([prefix for policy in principal.policies for prefix in policy.prefixes(permission)])


def _is_owner(principal: Principal, creator: str | None) -> bool:
    """Whether ``principal`` may use a session that ``creator`` has opened.

    A session without a creator was opened before access control was enabled. Anyone may use it, so that its client does
    not lose the session when it starts to send a token.
    """
    return creator in (None, principal.owner) or principal.rank == RANKS["admin"]


def new_secret() -> str:
    """Generate a token secret with 240 random bits."""
    return PREFIX + secrets.token_urlsafe(30)


def own_token(data_dir: Path, node_id: str) -> Token:
    """Generate this node's admin token and write its secret to the data directory. Raises ``OSError``."""
    secret = new_secret()
    path = data_dir / OWN_FILE
    path.unlink(missing_ok=True)
    with open(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600), "w", encoding="ascii") as file:
        file.write(f"{secret}\n")
    # The colon keeps the id apart from those of replicated tokens, which cannot contain one.
    return Token(f"{node_id}:{OWN_FILE}", digest_of(secret.encode()), "admin")
