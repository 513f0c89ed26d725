"""Authorizes xDS streams like HTTP requests. This runs in the node, which has the tokens, not in the xDS process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from artemis.api.common.errors import PermissionDenied, RenewalDue, Unauthenticated
from artemis.api.http.auth import credentials_of
from artemis.api.protocols.xds.messages import Admit, Deny, Opened, StatusName
from artemis.api.server.request_age import CERTIFICATE
from artemis.api.service.access.guard import DENIALS, Grant, Guard
from artemis.api.service.access.principal import ClientCredentials, Principal
from artemis.api.service.operations import XDS
from artemis.errors import ArtemisError

_NO_CREDENTIALS = "xDS requires the read permission; see --caller-token-file and --cert-file of artemis xds-bootstrap"


class StreamGrants:
    """Tracks the authorization (``Grant``) of each open stream of one xDS process."""

    def __init__(self, guard: Guard, send: Callable[[Admit | Deny], None]) -> None:
        self._guard = guard
        self._send = send
        self._grants: dict[int, Grant] = {}
        self._waiting: dict[int, asyncio.Future[object]] = {}
        """By stream id, the authenticator's pending work that must finish before the stream's JWT can be verified."""

    def open(self, stream: Opened) -> None:
        """Admit or deny a stream. An admitted one is denied as soon as it loses its permission."""
        scope = {"headers": stream.headers, "client": (stream.address, 0), CERTIFICATE: stream.certificate_names}
        credentials = credentials_of(scope)
        pending = self._guard.authorizer.authenticator.pending(credentials)
        if pending is None:
            self._decide(stream, credentials)
            return

        def resume(_waited: object) -> None:
            if self._waiting.pop(stream.stream_id, None) is not None:  # otherwise the stream has closed meanwhile
                self._decide(stream, credentials)

        self._waiting[stream.stream_id] = asyncio.ensure_future(pending)
        self._waiting[stream.stream_id].add_done_callback(resume)

    def _decide(self, stream: Opened, credentials: ClientCredentials) -> None:
        try:
            principal = self._guard.authorize(XDS, credentials, XDS.name)
        except DENIALS as denial:
            if isinstance(denial, Unauthenticated) and not stream.headers and not stream.certificate_names:
                # Unlike the message for HTTP, this one says how a token gets into a bootstrap file.
                self._send(Deny(stream.stream_id, "UNAUTHENTICATED", _NO_CREDENTIALS))
            else:
                self._deny(stream.stream_id, denial)
            return
        grant = self._grants[stream.stream_id] = Grant(self._guard.authorizer, XDS, credentials, XDS.name, principal)
        if principal is not None and self._guard.authorizer.mode == "enforce" and _ends_with_jwt(principal):
            # A stream cannot replace its JWT, so closing it at expiry is routine, and is not reported as a problem. A
            # client that has no new JWT is refused when it reconnects.
            grant.renewal_due_ms = principal.expires_at_ms
        self._guard.monitor(grant, partial(self._deny, stream.stream_id))
        stream_id = stream.stream_id
        actor = grant.actor
        grant.on_scope_change = lambda _, scope: self._send(Admit(stream_id, scope, actor))
        self._send(Admit(stream_id, grant.read_scope, actor))

    def close(self, stream_id: int) -> None:
        if (waiting := self._waiting.pop(stream_id, None)) is not None:
            waiting.cancel()
        if (grant := self._grants.pop(stream_id, None)) is not None:
            self._guard.release(grant)

    def close_all(self) -> None:
        for stream_id in [*self._grants, *self._waiting]:
            self.close(stream_id)

    def _deny(self, stream_id: int, denial: ArtemisError) -> None:
        status: StatusName = "UNAVAILABLE"
        if isinstance(denial, Unauthenticated):
            status = "UNAUTHENTICATED"
        elif isinstance(denial, PermissionDenied):
            status = "PERMISSION_DENIED"
        self._send(Deny(stream_id, status, denial.message, is_routine=isinstance(denial, RenewalDue)))


def _ends_with_jwt(principal: Principal) -> bool:
    """Whether the caller has a JWT that expires before the Artemis tokens that give the JWT its permissions."""
    token_ends = [policy.token.ends_at_ms for policy in principal.policies if policy.token is not None]
    return principal.subject is not None and principal.expires_at_ms not in token_ends
