"""Opens, renews and closes sessions. Only the token or the JWT's subject that opened one, or an admin, may use it."""

from __future__ import annotations

from uuid import uuid4

from msgspec.structs import replace

from artemis.api.common.coordination import limits
from artemis.api.common.errors import PermissionDenied, SessionNotFound
from artemis.api.config.settings import HttpSettings
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.coordination.views import ClaimInfo, SessionInfo, is_lock_readable, readable_claims
from artemis.api.service.coordination.wakeups import Topic, Wait, Wakeups
from artemis.api.service.discovery.watches import Since, WatchService
from artemis.api.service.registration.renewals import RenewalBatcher
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import LIGHT_BATCH_SIZE
from artemis.api.service.work import pause
from artemis.api.service.writes.commit import commit
from artemis.api.service.writes.retries import idempotency_key
from artemis.coordination.commands import CloseSession, OpenSession
from artemis.coordination.model import Session, SessionTerms, elected_service
from artemis.deduplication import RequestId
from artemis.errors import InvalidInput
from artemis.keys.part import ForceRelease
from artemis.outcomes import Coordinated, SessionOpened


class SessionService:
    """The sessions of the cluster. The methods raise ``ArtemisError``."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        settings: HttpSettings,
        authorizer: Authorizer,
        renewals: RenewalBatcher,
        watches: WatchService,
        wakeups: Wakeups,
    ) -> None:
        self._node = node
        self._ttl_ms_min = settings.ttl_ms_min
        self._authorizer = authorizer
        self._renewals = renewals
        self._watches = watches
        self._wakeups = wakeups

    async def open(self, call: CallContext, name: str, ttl_ms: int) -> SessionInfo:
        call.describe = lambda: {"session_name": name[: limits.SESSION_NAME_BYTES_MAX], "ttl_ms": ttl_ms}
        limits.check_text("name", name, limits.SESSION_NAME_BYTES_MAX)
        if not self._ttl_ms_min <= ttl_ms <= limits.SESSION_TTL_MS_MAX:
            raise InvalidInput("ttl_ms", f"must be {self._ttl_ms_min} to {limits.SESSION_TTL_MS_MAX}, not {ttl_ms}")
        key = idempotency_key(call.request_id, ("open-session", name, ttl_ms, _owner_of(call.principal)))
        return self.describe(await self.create(call, name, ttl_ms, key))

    async def create(
        self, call: CallContext, name: str, ttl_ms: int, key: RequestId | None, terms: SessionTerms | None = None
    ) -> str:
        """Open a session whose arguments have been validated, and return its id."""
        command = OpenSession(str(uuid4()), ttl_ms, name, _owner_of(call.principal), terms)
        # Set the id for the audit log before committing, because the commit may end with an unknown outcome.
        fields = {"session_name": name, "ttl_ms": ttl_ms, "session": command.session_id}
        call.describe = lambda: fields
        outcome = await commit(self._node, call, command, SessionOpened, key)
        fields["session"] = outcome.session_id  # a retry gets the session of its first attempt
        return outcome.session_id

    async def renew(self, call: CallContext, session_id: str) -> SessionInfo:
        """Restart the TTL, and return the session as it is afterwards.

        A lock claim that the result shows as not revoked was also not revoked when the renewal was applied, so the
        client can rely on the renewal having extended it.
        """
        session = await self.require(call, session_id)
        self._authorize_locks(call.principal, session_id)
        left = call.deadline.remaining(self._node)
        if not session.ttl_ms:  # there is nothing to renew, but the session may have ended at another node
            await read_barrier(self._node, left)
        elif not await self._renewals.renew_session(session.lease_id, session.deadline_ms, left, call.idle_s):
            raise SessionNotFound
        return self.describe(session_id)

    async def close(self, call: CallContext, session_id: str, *, is_consul_api: bool = False) -> bool:
        """End a session. Returns whether it existed."""
        call.describe = lambda: {"session": session_id}
        if (session := await self.find(call, session_id)) is None:
            return False
        command = CloseSession(session_id)
        # The client of a Consul session would use Consul's API, and its own token.
        is_own_client = is_consul_api and session.creator == _owner_of(call.principal)
        is_forced = session.terms is not None and not is_own_client
        if is_forced and self._node.registry.log_format >= ForceRelease.since_format:
            command = ForceRelease(session_id)
        return (await commit(self._node, call, command, Coordinated)).took_effect

    async def watch(self, call: CallContext, session_id: str, since: Since, wait: Wait) -> SessionInfo:
        """Return a session once it has changed after revision ``since``, or when ``wait`` is over."""
        revision = await self._watches.wait_for_revision(since, call.deadline)
        await self.require(call, session_id)
        self._authorize_locks(call.principal, session_id)
        while (session := self.describe(session_id)).revision <= revision and not wait.is_over:
            await self._wakeups.wait(Topic("session", session_id), wait)
        self._watches.check_health(idle=session.revision <= revision)
        return self._as_seen_by(call.principal, session)

    def _authorize_locks(self, principal: Principal | None, session_id: str) -> None:
        """Raise unless ``principal`` may still use the locks of a session. Its token may have been replaced."""
        registry = self._node.registry
        for claim in registry.locks.claims_of(session_id):
            if not is_lock_readable(self._authorizer.read_scope(principal), claim.lock):
                raise PermissionDenied("session: takes part in the election of a service that the token may not read")
            self.authorize_claim(principal, claim.lock)
        for key in registry.keys.of_session.get(session_id, ()):
            is_consul_lock = registry.keys.by_name[key].locked
            if is_consul_lock and (denial := self._authorizer.prefix_denial(principal, "write-keys", key)):
                raise PermissionDenied(denial)

    async def page(self, principal: Principal | None, after: str, limit: int) -> tuple[list[SessionInfo], bool]:
        """The sessions that ``principal`` may use, by id, and whether there are more."""
        found: list[SessionInfo] = []
        claim_count = 0
        while ids := self._node.registry.sessions.ids.with_prefix("", after, LIGHT_BATCH_SIZE):
            for session in filter(None, map(self._node.registry.sessions.find, ids)):
                if self._authorizer.owns(principal, session.creator):
                    if len(found) == limit or claim_count >= limits.PAGE_CLAIMS_MAX:
                        return found, True
                    found.append(self._as_seen_by(principal, self.describe(session.id)))
                    claim_count += len(found[-1].claims)
            after = ids[-1]
            await pause()
        return found, False

    def _as_seen_by(self, principal: Principal | None, session: SessionInfo) -> SessionInfo:
        """Hide the services that ``principal`` may not read from a session's lock claims.

        Any token may use a session from before access control was enabled, and its claims may name any service.
        """
        return replace(session, claims=readable_claims(self._authorizer.read_scope(principal), session.claims))

    # For the services of locks and keys

    def authorize_claim(self, principal: Principal | None, lock: str) -> None:
        """Raise ``PermissionDenied`` unless ``principal`` may hold a lock or wait for it."""
        if denial := self._authorizer.prefix_denial(principal, "locks", lock):
            raise PermissionDenied(denial)
        # Running for primary changes what lookups show of a service, so it needs the permission to register there.
        service_id = elected_service(lock)
        if service_id is not None and (denial := self._authorizer.service_denial(principal, service_id, lock)):
            raise PermissionDenied(denial)

    async def find(self, call: CallContext, session_id: str) -> Session | None:
        """The session with this id, including a retired one.

        Returns None only after a read barrier has confirmed that it is missing. Raises ``PermissionDenied`` if it
        belongs to another token.
        """
        if session_id not in self._node.registry.sessions.by_id:
            # Another node may have opened it a moment ago.
            await read_barrier(self._node, call.deadline)
        session = self._node.registry.sessions.by_id.get(session_id)
        if session is not None and (denial := self._authorizer.owner_denial(call.principal, session.creator)):
            raise PermissionDenied(denial)
        return session

    async def require(self, call: CallContext, session_id: str) -> Session:
        """The session with this id, which the caller may use."""
        session = await self.find(call, session_id)
        if session is None or session.retired:
            raise SessionNotFound
        return session

    def describe(self, session_id: str) -> SessionInfo:
        """The session as it is in this node's applied state. Raises ``SessionNotFound``."""
        registry = self._node.registry
        session = registry.sessions.find(session_id)
        if session is None:
            raise SessionNotFound
        return SessionInfo(
            id=session.id,
            name=session.name,
            ttl_ms=session.ttl_ms,
            creator=session.creator,
            created_at=session.created_at_ms,
            revision=session.revision,
            claims=[ClaimInfo.of(claim, session.name, value=False) for claim in registry.locks.claims_of(session_id)],
        )


def _owner_of(principal: Principal | None) -> str | None:
    return None if principal is None else principal.owner
