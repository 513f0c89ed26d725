"""``…/api/sessions``, ``…/api/locks`` and ``…/api/primaries``."""

from __future__ import annotations

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.requests import ApiRequest
from artemis.api.http.responses import ApiResponse
from artemis.api.protocols.coordination import schemas
from artemis.api.protocols.coordination.codec import Codec, parse_since, parse_topic
from artemis.api.service.event_filters import EventFilter, format_position, parse_position
from artemis.coordination.commands import Acquire, Detach, HoldLock, Release, Revoke


class SessionRoutes:
    def __init__(self, deps: Dependencies, codec: Codec) -> None:
        self._sessions = deps.layer.sessions
        self._codec = codec

    async def create(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.NewSession)
        session = await self._sessions.open(call, body.name, body.ttl_ms)
        return self._codec.respond(schemas.SessionResponse(self._codec.revision, session))

    async def renew(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.SessionName)
        session = await self._sessions.renew(call, body.id)
        return self._codec.respond(schemas.SessionResponse(self._codec.revision, session))

    async def close(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.SessionName)
        existed = await self._sessions.close(call, body.id)
        return self._codec.respond(schemas.ExistedResponse(self._codec.revision, existed))

    async def watch(self, request: ApiRequest) -> ApiResponse:
        call, query = self._codec.watch(request, schemas.SessionWatchQuery)
        wait = self._codec.wait(request, query.wait_ms)
        session = await self._sessions.watch(call, query.id, parse_since(query.since), wait)
        return self._codec.respond(schemas.SessionResponse(self._codec.revision, session), "session")

    async def page(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.SessionsQuery)
        sessions, more = await self._sessions.page(request.principal, query.after, query.limit)
        return self._codec.respond(schemas.SessionsResponse(read.revision, sessions, more), read.level)


class LockRoutes:
    def __init__(self, deps: Dependencies, codec: Codec) -> None:
        self._locks = deps.layer.locks
        self._codec = codec

    async def acquire(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.AcquireLock)
        wait = self._codec.wait(request, body.wait_ms)
        instance = None
        if (named := body.instance) is not None:
            instance = await self._locks.instance_key(call, named.service_id, named.instance_id, named.region_id)
        command = Acquire(
            lock=body.name,
            session_id=body.session,
            attempt=body.attempt,
            limit=body.limit,
            value=body.value,
            instance=instance,
            standby=body.standby,
            queue=body.queue,
        )
        claim = await self._locks.acquire(call, command, wait)
        return self._codec.respond(schemas.ClaimResponse(self._codec.revision, claim))

    async def release(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.ReleaseLock)
        released = await self._locks.release(call, Release(body.name, body.session, body.attempt))
        return self._codec.respond(schemas.ReleasedResponse(self._codec.revision, released))

    async def detach(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.DetachLock)
        detached = await self._locks.detach(call, Detach(body.name, body.session, body.attempt))
        return self._codec.respond(schemas.DetachedResponse(self._codec.revision, detached))

    async def hold(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.PutLockOnHold)
        on_hold = await self._locks.hold(call, HoldLock(body.name, body.session, body.hold_ms), dry_run=body.dry_run)
        return self._codec.respond(schemas.OnHoldResponse(self._codec.revision, on_hold))

    async def revoke(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.RevokeLock)
        tokens = await self._locks.revoke(call, Revoke(body.name, body.token or 0, body.force))
        response = schemas.RevokedResponse(self._codec.revision, list(tokens))
        if tokens and not body.force and self._locks.have_ended(body.name, tokens):
            response.ended = True
        return self._codec.respond(response)

    async def page(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.LocksQuery)
        topic = parse_topic(query.prefix, "name", query.name)
        if topic.kind == "prefix":
            locks, more = await self._locks.page(request.principal, topic.name, query.after, query.limit)
        else:
            lock = self._locks.get(request.principal, topic.name)
            locks, more = [] if lock is None else [lock], False
        return self._codec.respond(schemas.LocksResponse(read.revision, locks, more), read.level)

    async def history(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.LockHistoryQuery)
        topic = parse_topic(query.prefix, "name", query.name)
        wanted = EventFilter(query.until, query.actor, parse_position(query.before, length=1))
        events, older = await self._locks.history(request.principal, topic, query.limit, wanted)
        return self._codec.respond(
            schemas.LockHistoryResponse(
                read.revision, events, self._locks.history_complete_after, format_position(older)
            ),
            read.level,
        )


class PrimaryRoutes:
    def __init__(self, deps: Dependencies, codec: Codec) -> None:
        self._primaries = deps.layer.primaries
        self._discovery = deps.layer.discovery
        self._codec = codec

    async def enable(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.ElectionName)
        await self._primaries.set_election(call, body.service_id, enabled=True)
        return self._codec.respond(schemas.PrimaryResponse(self._codec.revision, self._primaries.get(body.service_id)))

    async def disable(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.ElectionName)
        existed = await self._primaries.set_election(call, body.service_id, enabled=False)
        return self._codec.respond(schemas.ExistedResponse(self._codec.revision, existed))

    async def move(self, request: ApiRequest) -> ApiResponse:
        call, body = await self._codec.write(request, schemas.PrimaryMove)
        await self._primaries.move(call, body.service_id, body.to)
        return self._codec.respond(schemas.PrimaryResponse(self._codec.revision, self._primaries.get(body.service_id)))

    async def page(self, request: ApiRequest) -> ApiResponse:
        read, query = await self._codec.read(request, schemas.PrimariesQuery)
        scope = self._discovery.read_scope(request.principal, query.service_id)
        if query.service_id is None:
            primaries, more = await self._primaries.page(query.after, query.limit, scope)
        else:
            primary = self._primaries.get(query.service_id)
            primaries, more = [] if primary is None else [primary], False
        return self._codec.respond(schemas.PrimariesResponse(read.revision, primaries, more), read.level)
