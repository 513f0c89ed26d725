"""Applies the rules of an ``Operation`` to its callers, whatever the transport: permission, rate limit and audit.

A permission is checked when a call begins, but a WebSocket, a long poll or a download outlasts that check. Such a call
holds a ``Grant``. Its transport verifies the grant before it sends anything, so no data follows the deletion or expiry
of a token. The guard also monitors the grant, so that an idle call ends too.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Mapping
from math import inf
from typing import Final

from msgspec.structs import replace

from artemis.access.actor import Actor
from artemis.access.scopes import ServiceScope
from artemis.access.tokens import PREFIX_PERMISSIONS
from artemis.api.common.errors import PermissionDenied, RenewalDue, Unauthenticated
from artemis.api.load.queue import Client
from artemis.api.service.access.auth import RESOURCE_CHARACTERS_MAX, Authorizer
from artemis.api.service.access.principal import ClientCredentials, Principal
from artemis.api.service.access.rate_limits import RateLimits
from artemis.api.service.access.read_limits import has_narrowed, require_reads
from artemis.api.service.operations import Operation
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.errors import ArtemisError, Unavailable

DENIALS: Final = (Unauthenticated, PermissionDenied, Unavailable)
"""What a check of a permission raises. ``Unavailable``: this node is catching up, and does not know the token."""
GRANT_MS: Final = 60_000
"""How often a grant is re-authorized even if nothing changes, to record the use of its token and repeat warnings.

An idle call is re-authorized only by the next sweep (a pass that verifies all monitored grants). Starting a sweep for
each grant that is due would take quadratic time.
"""
SWEEP_MS: Final = 5_000
"""Longest interval between two sweeps. A sweep is also scheduled for the earliest expiry, but that timer fires late if
the wall clock jumps forward."""
SWEEP_BATCH_SIZE: Final = 128
"""Grants that are verified per event-loop iteration: a few milliseconds if each closes a socket."""

RevocationHandler = Callable[[ArtemisError], None]
ScopeHandler = Callable[[ServiceScope | None, ServiceScope | None], None]
"""Called with the old and the new read limit: the services that the caller may read, or None for all."""
NARROWED: Final = "the token's limits have changed during this request; repeat it"


def authorize_operation(
    authorizer: Authorizer, operation: Operation, credentials: ClientCredentials, resource: str
) -> Principal | None:
    """Authorize a call. Runs at its start, and again whenever a long-lived call may have lost its permission."""
    if operation.permission is None or not authorizer.checks(operation.permission):
        return None
    principal = authorizer.authorize(credentials, operation.permission, resource, operation.alternatives)
    if operation.permission == "operate" and not operation.per_service:
        authorizer.require_all_services(principal, f"call {resource[:RESOURCE_CHARACTERS_MAX]}")
    if operation.read_limit == "refused":
        authorizer.require_all_reads(principal, f"call {resource[:RESOURCE_CHARACTERS_MAX]}")
    return principal


class Grant:
    """The authorization of one long-lived call, such as a WebSocket or a long poll."""

    __slots__ = (
        "_authorizer",
        "_credentials",
        "_followed",
        "_is_pinned",
        "_policy",
        "_principal",
        "_resource",
        "_valid_until_ms",
        "expires_at_ms",
        "on_scope_change",
        "operation",
        "read_scope",
        "renewal_due_ms",
    )

    def __init__(
        self,
        authorizer: Authorizer,
        operation: Operation,
        credentials: ClientCredentials,
        resource: str,
        principal: Principal | None,
    ) -> None:
        """``principal``: the result of authorizing ``credentials`` just now."""
        self._authorizer = authorizer
        self.operation = operation
        # "awaited" means that the client's token file has no newer token. That may change during a long call, so assume
        # "ready", which keeps the client from being reported for using a rotated secret.
        is_outdated_soon = credentials.next_token == b"awaited"
        self._credentials = replace(credentials, next_token=b"ready") if is_outdated_soon else credentials
        self._resource = resource
        self._followed: Collection[str] | None = ()
        self._is_pinned = operation.read_limit == "applied" and not (operation.waits or operation.writes)
        self.read_scope = authorizer.read_scope(principal)
        """The services that the caller may read, as of the last ``verify``. None: all."""
        self.on_scope_change: ScopeHandler | None = None
        """Called by ``verify`` when ``read_scope`` changes. Cleared when the grant is released."""
        self.renewal_due_ms = inf
        """The wall clock time from which ``verify`` raises ``RenewalDue``, which is not logged or counted as a
        denial."""
        self._renew(principal)

    def _renew(self, principal: Principal | None) -> None:
        self._principal = principal
        self._policy = self._authorizer.policy_version()
        self.expires_at_ms = inf if principal is None else principal.expires_at_ms
        """When the caller's secret, JWT or token expires."""
        self._valid_until_ms = min(self._authorizer.now_ms() + GRANT_MS, self.expires_at_ms)

    def is_current(self) -> bool:
        """Whether the last authorization can be reused: it has not expired, and the access policy is unchanged."""
        authorizer = self._authorizer
        return self._policy == authorizer.policy_version() and authorizer.now_ms() < self._valid_until_ms

    def verify(self) -> Principal | None:
        """Return the caller as it is now. Raises one of ``DENIALS`` if it has lost the permission."""
        if not self.is_current():
            self._decide_again()
        return self._principal

    def _decide_again(self) -> None:
        if self._authorizer.now_ms() >= self.renewal_due_ms:
            raise RenewalDue("the JWT has expired")
        principal = authorize_operation(self._authorizer, self.operation, self._credentials, self._resource)
        before = self.read_scope
        after = self._authorizer.read_scope(principal)
        if after != before:
            self._require(principal, self._followed)
            if self._is_pinned and has_narrowed(before, after):
                raise Unavailable(NARROWED, definite=True)
        self._renew(principal)
        self.read_scope = after
        if after != before and self.on_scope_change is not None:
            self.on_scope_change(before, after)

    @property
    def actor(self) -> Actor | None:
        return None if self._principal is None else self._principal.actor

    def follow(self, service_ids: Collection[str] | None) -> None:
        """Require from now on that the caller may read these services; None for all. Raises ``PermissionDenied``."""
        self._require(self._principal, service_ids)
        self._followed = service_ids

    def unfollow(self) -> None:
        self._followed = ()

    def _require(self, principal: Principal | None, service_ids: Collection[str] | None) -> None:
        if service_ids is None:
            # A token with a read limit may not watch all services. A filtered watch would be wrong after the limit
            # changes, because no event tells the client that a service has become readable or unreadable.
            self._authorizer.require_all_reads(principal, "watch without naming services")
        else:
            require_reads(self._authorizer, principal, service_ids)

    def pin_scope(self) -> ServiceScope | None:
        """Return the read limit to build a response with. If the limit narrows later, ``verify`` raises."""
        self._is_pinned = True
        return self.read_scope


class Guard:
    """Admits, limits and audits the operations of one process."""

    def __init__(self, node: ReplicatedRegistry, authorizer: Authorizer, limits: RateLimits) -> None:
        self.authorizer = authorizer
        self.audit_log = authorizer.audit
        self._limits = limits
        self._monitored: dict[Grant, RevocationHandler] = {}
        self._unverified: deque[Grant] = deque()
        """Grants that the running sweep has yet to verify."""
        self._swept_policy = authorizer.policy_version()
        self._sweep: asyncio.Handle | None = None
        self._sweep_at_ms = 0.0
        self._loop: asyncio.AbstractEventLoop
        """The event loop of the monitored calls. Stored because log entries may be applied while no loop is running."""
        node.on_applied(lambda _index: self.check_policy())

    # Admission and audit

    def authorize(self, operation: Operation, credentials: ClientCredentials, resource: str) -> Principal | None:
        """Identify a caller and check its permission. ``resource`` names the target in the log of denials.

        Returns None if the operation is public or access control is off. Raises one of ``DENIALS``.
        """
        return authorize_operation(self.authorizer, operation, credentials, resource)

    def has_narrowed(self, operation: Operation, before: Principal, after: Principal | None) -> bool:
        """Whether a response for ``before`` may have a service, key or lock that ``after`` may not read."""
        if operation.permission in PREFIX_PERMISSIONS:
            granted = self.authorizer.visible_prefixes(after, operation.permission)
            for prefix in self.authorizer.visible_prefixes(before, operation.permission):
                if not prefix.startswith(granted):
                    return True
        read_scope = self.authorizer.read_scope
        return operation.read_limit == "applied" and has_narrowed(read_scope(before), read_scope(after))

    def admits(self, operation: Operation, client: Client, loop: asyncio.AbstractEventLoop | None = None) -> bool:
        """Count one call of ``client``, unless that would exceed the rate limit of ``operation``.

        ``loop``: the running event loop, if the caller has it. Finding it is a system call in Python 3.11.
        """
        limit = self._limits.of(operation.rate_limit)
        return limit is None or limit.admits((loop or asyncio.get_running_loop()).time(), client)

    def check_audit(self) -> None:
        """Raise ``Unavailable`` if a call must be refused because it could not be audited."""
        if self.audit_log is not None:
            self.audit_log.check()

    def audit(self, operation: Operation, outcome: str, fields: Mapping[str, object], resource: str | None) -> None:
        """Write the audit line of a call.

        If the call failed before any ``audit_subject`` field was known, the line names the requested ``resource``.
        """
        if self.audit_log is None:
            return
        if operation.audit_subject and not any(fields.get(name) for name in operation.audit_subject):
            fields = {**fields, "resource": resource}
        self.audit_log.write(operation.name, outcome, fields)

    def audit_included(self, name: str, outcome: str, fields: Mapping[str, object]) -> None:
        """Write the audit line of a change that was part of a call, as if the operation ``name`` had made it."""
        if self.audit_log is not None:
            self.audit_log.write(name, outcome, fields)

    # Long-lived calls

    def monitor(self, grant: Grant, on_revoked: RevocationHandler) -> None:
        """Call ``on_revoked`` once, as soon as ``grant`` is lost. The caller must ``release`` it in any case."""
        self._loop = asyncio.get_running_loop()
        self._monitored[grant] = on_revoked
        self._sweep_by(grant.expires_at_ms)

    def release(self, grant: Grant) -> None:
        """Stop monitoring ``grant``."""
        self._monitored.pop(grant, None)
        grant.on_scope_change = None  # breaks the reference cycle between the grant and its call
        if not self._monitored and self._sweep is not None:
            self._sweep.cancel()
            self._sweep = None
            self._unverified.clear()

    def check_policy(self) -> None:
        """Verify the monitored grants soon if the tokens or the access settings have changed."""
        if self._monitored and self.authorizer.policy_version() != self._swept_policy:
            self._sweep_by(0)

    async def wait_for_sweep(self) -> None:
        """Return once all grants are verified against the current tokens and settings.

        It is for a transport that sends one message to many callers, and so cannot verify each grant first.
        """
        while self._monitored and (self._unverified or self.authorizer.policy_version() != self._swept_policy):
            self.check_policy()
            await asyncio.sleep(0)

    def _sweep_by(self, at_ms: float) -> None:
        """Make sure that a sweep begins no later than the wall clock time ``at_ms``."""
        now_ms = self.authorizer.now_ms()
        at_ms = min(at_ms, now_ms + SWEEP_MS)
        if self._sweep is not None:
            if self._sweep_at_ms <= at_ms:
                return
            self._sweep.cancel()
        self._sweep_at_ms = at_ms
        self._sweep = self._loop.call_later(max(0, at_ms - now_ms) / 1000, self._begin_sweep)

    def _begin_sweep(self) -> None:
        self._swept_policy = self.authorizer.policy_version()
        # Keeps ``_sweep_by`` from restarting this sweep, which checks for policy changes when it ends.
        self._sweep_at_ms = 0
        self._unverified = deque(self._monitored)
        self._continue_sweep()

    def _continue_sweep(self) -> None:
        for _ in range(min(len(self._unverified), SWEEP_BATCH_SIZE)):
            grant = self._unverified.popleft()
            if grant in self._monitored:
                try:
                    grant.verify()
                except DENIALS as denial:
                    self._monitored.pop(grant)(denial)
        self._sweep = None
        if self._unverified:
            self._sweep = self._loop.call_soon(self._continue_sweep)
        elif self._monitored:
            self._sweep_by(min(grant.expires_at_ms for grant in self._monitored))
            self.check_policy()
