"""Acquires, releases, revokes and lists locks.

A *claim* is a session's hold on a lock, or its position in the queue. A *tenure* is one period of holding a lock,
identified by a fencing token. It may be tied to an instance, as in the lock that elects the primary of a service.
"""

from __future__ import annotations

from functools import partial
from itertools import islice
from operator import attrgetter

from artemis.access.scopes import ServiceScope
from artemis.api.common.coordination import limits
from artemis.api.common.errors import PermissionDenied, SessionNotFound, StateConflict
from artemis.api.common.text import shown
from artemis.api.config.settings import HttpSettings
from artemis.api.service.access.auth import Authorizer
from artemis.api.service.access.principal import Principal
from artemis.api.service.context import CallContext, read_barrier
from artemis.api.service.coordination.sessions import SessionService
from artemis.api.service.coordination.views import (
    ClaimInfo,
    EventActor,
    LockEvent,
    LockInfo,
    is_lock_readable,
    readable_claims,
)
from artemis.api.service.coordination.wakeups import Topic, Wait, Wakeups
from artemis.api.service.event_filters import EventFilter, Position
from artemis.api.service.replicated_registry import ReplicatedRegistry
from artemis.api.service.slicing import LIGHT_BATCH_SIZE, slices
from artemis.api.service.work import pause
from artemis.api.service.writes.commit import commit, wait_for_log_format
from artemis.api.service.writes.retries import idempotency_key
from artemis.coordination.commands import Acquire, Detach, HoldLock, Release, Revoke
from artemis.coordination.model import WAITERS_MAX, LockClaim, elected_service, primary_lock
from artemis.errors import InvalidInput
from artemis.model import InstanceKey, canonical, identity
from artemis.outcomes import Coordinated

LISTED_WAITERS_MAX = 10
"""Waiters of each lock in a listing by prefix."""


class LockService:
    """The locks of the cluster. The methods raise ``ArtemisError``."""

    def __init__(
        self,
        node: ReplicatedRegistry,
        settings: HttpSettings,
        authorizer: Authorizer,
        sessions: SessionService,
        wakeups: Wakeups,
    ) -> None:
        self._node = node
        self._region_id = settings.region_id
        self._authorizer = authorizer
        self._sessions = sessions
        self._wakeups = wakeups

    async def instance_key(
        self, call: CallContext, service_id: str, instance_id: str, region_id: str | None
    ) -> InstanceKey:
        """Return the registry key of the instance with these ids.

        Without ``region_id``, look for a registered instance in this node's region first, and then in any region. If
        none is registered, the key has this node's region.
        """
        limits.check_name("instance.service_id", service_id)
        limits.check_name("instance.instance_id", instance_id)
        limits.check_text("instance.region_id", region_id or "")
        self._authorizer.require_read(call.principal, service_id)  # the outcome tells whether the instance exists
        key = identity(self._region_id if region_id is None else region_id, service_id, instance_id)
        if region_id is not None or self._node.registry.find(key) is not None:
            return key
        await read_barrier(self._node, call.deadline)
        service = self._node.registry.whole_service(service_id)
        found = (record.key for record in service or () if record.instance_id == key.instance_id)
        return next(found, key)

    async def acquire(self, call: CallContext, command: Acquire, wait: Wait) -> ClaimInfo | None:
        """Take a lock or queue for it, and return the claim once it no longer waits or ``wait`` is over.

        None if the lock is taken and the command may not queue, or if the claim was removed meanwhile.
        """
        fields: dict[str, object] = {"lock": command.lock[: limits.NAME_BYTES_MAX], "session": command.session_id}
        call.describe = lambda: fields
        self._validate(command)
        self._sessions.authorize_claim(call.principal, command.lock)
        await self._sessions.require(call, command.session_id)
        await commit(self._node, call, command, Coordinated)

        while (claim := self._claim(command)) is not None and claim.state == "waiting" and not wait.is_over:
            await self._wakeups.wait(Topic("session", command.session_id), wait)
        if claim is None:
            return None
        fields["fencing_token"] = claim.token or None
        registry = self._node.registry
        waiters = registry.locks.by_name[claim.lock].waiters
        position = None if claim.token else list(waiters).index(claim.session_id) + 1
        return ClaimInfo.of(claim, registry.sessions.by_id[claim.session_id].name, position)

    async def release(self, call: CallContext, command: Release) -> bool:
        """Give up a lock or a position in its queue. Returns whether the session had either."""
        return await self._change_claim(call, command)

    async def detach(self, call: CallContext, command: Detach) -> bool:
        """Untie a held lock from its instance. The session keeps the lock.

        The instance stops being the primary, and unregistering it no longer revokes the lock. Returns False if the
        tenure has ended or is revoked.
        """
        return await self._change_claim(call, command)

    async def hold(self, call: CallContext, command: HoldLock, *, dry_run: bool) -> bool:
        """End a session, but keep its lock taken for a time. Returns False if the tenure has ended or is revoked.

        A dry run changes nothing, and fails as the write would. So a client can ask before it starts its work.
        """
        if not 1 <= command.hold_ms <= limits.LOCK_HOLD_MS_MAX:
            raise InvalidInput("hold_ms", f"must be 1 to {limits.LOCK_HOLD_MS_MAX} (31 days), not {command.hold_ms}")
        if elected_service(command.lock) is not None:
            raise InvalidInput("name", "must not elect a primary, because the service would have none during the hold")
        await wait_for_log_format(self._node, call.deadline)
        if self._node.registry.log_format < HoldLock.since_format:
            raise StateConflict("requires a finalized upgrade: all members on this release, without upgrade_hold")
        return await self._change_claim(call, command, dry_run=dry_run)

    async def _change_claim(
        self, call: CallContext, command: Release | Detach | HoldLock, *, dry_run: bool = False
    ) -> bool:
        fields: dict[str, object] = {"lock": command.lock[: limits.NAME_BYTES_MAX], "session": command.session_id}
        if isinstance(command, HoldLock):
            fields |= {"hold_ms": command.hold_ms, "dry_run": dry_run}
        call.describe = lambda: fields
        limits.check_name("name", command.lock)
        _authorize(self._authorizer, call.principal, command.lock)
        if await self._sessions.find(call, command.session_id) is None or dry_run:
            return False
        return (await commit(self._node, call, command, Coordinated)).took_effect

    async def revoke(self, call: CallContext, command: Revoke) -> tuple[int, ...]:
        """Revoke tenures, and return their tokens. A retry needs a request id, or it would revoke the successor."""
        fields: dict[str, object] = {"lock": command.lock[: limits.NAME_BYTES_MAX], "force": command.force}
        call.describe = lambda: fields
        limits.check_name("name", command.lock)
        authorize_revocation(self._authorizer, call.principal, command.lock)
        outcome = await commit(self._node, call, command, Coordinated, idempotency_key(call.request_id, command))
        fields["fencing_tokens"] = outcome.tokens
        return outcome.tokens

    def have_ended(self, name: str, tokens: tuple[int, ...]) -> bool:
        """Whether none of the tenures with these fencing tokens lasts, according to this node's applied state."""
        lock = self._node.registry.locks.by_name.get(name)
        return lock is None or {claim.token for claim in lock.holders.values()}.isdisjoint(tokens)

    def _validate(self, command: Acquire) -> None:
        limits.check_name("name", command.lock)
        limits.check_value("value", command.value, limits.LOCK_VALUE_BYTES_MAX)
        if not 1 <= command.limit <= limits.LOCK_LIMIT_MAX:
            raise InvalidInput("limit", f"must be 1 to {limits.LOCK_LIMIT_MAX}, not {command.limit}")
        if command.standby and command.instance is None:
            raise InvalidInput("standby", "requires an instance")
        if (service_id := elected_service(command.lock)) is None:
            return
        if command.instance is None:
            raise InvalidInput("instance", f"is required, because {shown(command.lock)} elects a primary")
        if command.instance.service_id != service_id:
            name = primary_lock(canonical(command.instance.service_id))
            raise InvalidInput("name", f"must be {shown(name)} to elect this instance as the primary")
        if command.limit != 1:
            raise InvalidInput("limit", "must be 1, because a service has one primary")

    def _claim(self, command: Acquire) -> LockClaim | None:
        registry = self._node.registry
        if registry.sessions.find(command.session_id) is None:
            raise SessionNotFound
        return registry.locks.find(command.lock, command.session_id)

    # Reads. The caller has waited for the consistency that it needs.

    def get(self, principal: Principal | None, name: str) -> LockInfo | None:
        """A lock with all its waiters, or None if it has no claims."""
        limits.check_name("name", name)
        _authorize(self._authorizer, principal, name)
        scope = self._authorizer.read_scope(principal)
        return self._describe(name, WAITERS_MAX, scope) if name in self._node.registry.locks.by_name else None

    async def page(
        self, principal: Principal | None, prefix: str, after: str, limit: int
    ) -> tuple[list[LockInfo], bool]:
        """The locks with a prefix that ``principal`` may see, by name, and whether there are more."""
        limits.check_text("prefix", prefix)
        found: list[LockInfo] = []
        claim_count = 0
        scope = self._authorizer.read_scope(principal)
        batch_size = limit + 1 if scope is None else LIGHT_BATCH_SIZE
        for permitted in self._authorizer.visible_below(principal, "locks", prefix):
            while names := self._node.registry.locks.names.with_prefix(permitted, after, batch_size):
                for name in filter(partial(is_lock_readable, scope), names):
                    if len(found) == limit or claim_count >= limits.PAGE_CLAIMS_MAX:
                        return found, True
                    found.append(self._describe(name, LISTED_WAITERS_MAX, scope))
                    claim_count += len(found[-1].holders) + len(found[-1].waiters)
                after = names[-1]
                if len(names) == batch_size:  # a whole batch was scanned without filling the page
                    await pause()
        return found, False

    @property
    def history_complete_after(self) -> int:
        """The revision after which ``history`` has every event."""
        return self._node.registry.sessions.events.oldest

    async def history(
        self, principal: Principal | None, topic: Topic, limit: int, wanted: EventFilter
    ) -> tuple[list[LockEvent], Position | None]:
        """The last retained events of the tenures of some locks, the oldest first, and where older ones start."""
        permitted = tuple(self._authorizer.visible_below(principal, "locks", topic.name))
        scope = self._authorizer.read_scope(principal)
        found: list[LockEvent] = []
        async for events in slices(self._node.registry.sessions.events.copy()[::-1]):
            for event in filter(attrgetter("token"), events):  # the other events concern sessions and waiters
                if not is_lock_readable(scope, event.lock):
                    continue
                is_selected = topic.covers(event.lock) and event.lock.startswith(permitted)
                if is_selected and wanted.matches((event.revision,), event.at_ms, event.actor):
                    if len(found) == limit:
                        return found[::-1], (found[-1].revision,)
                    actor = EventActor.of(event.actor)
                    tenure = event.session_id, event.session_name, event.token, event.reason, event.address
                    found.append(LockEvent(event.revision, event.at_ms, event.lock, event.type, *tenure, actor))
        return found[::-1], None

    def _describe(self, name: str, waiters_max: int, scope: ServiceScope | None) -> LockInfo:
        registry = self._node.registry
        lock, sessions = registry.locks.by_name[name], registry.sessions.by_id
        queue = enumerate(islice(lock.waiters.values(), waiters_max), 1)
        holders = [ClaimInfo.of(claim, sessions[claim.session_id].name) for claim in lock.holders.values()]
        for holder, claim in zip(holders, lock.holders.values(), strict=True):
            if claim.is_on_hold:
                holder.hold_left_ms = max(0, claim.ends_ms - registry.clock_ms)
        waiters = [ClaimInfo.of(claim, sessions[claim.session_id].name, position) for position, claim in queue]
        return LockInfo(
            name=name,
            limit=lock.limit,
            holders=readable_claims(scope, holders),
            waiters=readable_claims(scope, waiters),
            waiter_count=len(lock.waiters),
        )


def _authorize(authorizer: Authorizer, principal: Principal | None, lock: str) -> None:
    if denial := authorizer.prefix_denial(principal, "locks", lock):
        raise PermissionDenied(denial)
    if (service_id := elected_service(lock)) is not None:
        authorizer.require_read(principal, service_id)


def authorize_revocation(authorizer: Authorizer, principal: Principal | None, lock: str) -> None:
    """Raise ``PermissionDenied`` unless ``principal`` may revoke ``lock``."""
    _authorize(authorizer, principal, lock)
    if (service_id := elected_service(lock)) is not None:  # that deposes the primary of the service
        authorizer.require_service(principal, service_id)
    if denial := authorizer.permission_denial(principal, "operate", "revoke a lock", service_id, lock):
        raise PermissionDenied(denial)
