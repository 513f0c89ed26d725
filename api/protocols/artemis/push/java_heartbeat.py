"""Heartbeats of Java clients over WebSocket (``java-client-and-push.md`` 7.2 and 8).

A Java client renews its leases only here. It registers an instance only when a heartbeat returns ``data-not-found``,
using the copy of the instance in that response. So that code must mean that the replicated state has no such instance,
never that there is no leader. Bad input does not close the session.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import NoReturn

from starlette.exceptions import HTTPException
from starlette.types import Message

from artemis.api.http.dependencies import Dependencies
from artemis.api.http.json_bounds import VALUES_PER_INSTANCE, bounded
from artemis.api.http.responses import Code
from artemis.api.http.sockets import ApiSocket
from artemis.api.load.limits import LimitReached
from artemis.api.load.queue import Client
from artemis.api.protocols.artemis.push.java_messages import heartbeat_responses
from artemis.api.protocols.artemis.push.sessions import PushSession, PushSessions
from artemis.api.protocols.artemis.registry.routes import JAVA_POLICY, NO_INSTANCES
from artemis.api.protocols.common.responses import refusal_for
from artemis.api.protocols.dialects.bodies import read_write
from artemis.api.protocols.dialects.java import JAVA
from artemis.api.server.request_age import ELAPSED
from artemis.api.service import operations
from artemis.api.service.access.principal import Principal
from artemis.api.service.access.rate_limits import LIMITED
from artemis.api.service.context import CallContext, Deadline
from artemis.errors import ArtemisError

WAITING_MAX = 4
"""Maximum number of queued heartbeats per session. A client sends one every 5 s."""


class HeartbeatSocket:
    """The heartbeat WebSocket. A long response is split into several messages."""

    def __init__(self, deps: Dependencies, sessions: PushSessions) -> None:
        self._deps = deps
        self._settings = deps.settings.push
        self._items_max = deps.settings.items_max
        self._sessions = sessions
        self._registration = deps.layer.registration
        self._guard = deps.layer.guard
        self._resources = deps.resources

    async def __call__(self, socket: ApiSocket) -> None:
        waiting: asyncio.Queue[Message] = asyncio.Queue(WAITING_MAX)
        try:
            async with self._sessions.accept(socket, "registry") as session:
                await session.run(session.read(partial(self._enqueue, session, waiting)), self._work(session, waiting))
        finally:
            while not waiting.empty():
                self._resources.memory.release(socket.client_key, len(waiting.get_nowait()["text"]))

    async def _enqueue(self, session: PushSession, waiting: asyncio.Queue[Message], message: Message) -> None:
        """Queue a heartbeat. The socket must be read while earlier heartbeats await commit, or pings would time out."""
        refusal = LIMITED if waiting.full() else self._admit(session.socket.client_key, len(message["text"]))
        if refusal is None:
            waiting.put_nowait(message)
        else:
            await session.send(*self._failed("rate-limited", refusal))

    def _admit(self, client: Client, characters: int) -> str | None:
        """Reserve memory for a heartbeat, and apply the rate limit that it shares with HTTP (``java-http.md`` 4.3).

        Returns the reason for rejecting it, or None.
        """
        try:
            self._resources.memory.acquire(client, characters)
        except LimitReached as reached:
            return reached.message
        if self._guard.admits(operations.JAVA_HEARTBEAT, client):
            return None
        self._resources.memory.release(client, characters)
        return LIMITED

    async def _work(self, session: PushSession, waiting: asyncio.Queue[Message]) -> NoReturn:
        clock = asyncio.get_running_loop().time
        while True:
            idle_since = clock()
            await self._respond(session, await waiting.get(), clock() - idle_since)

    async def _respond(self, session: PushSession, message: Message, idle_s: float) -> None:
        try:
            principal = session.socket.verify()  # the client's token may have changed while the heartbeat was queued
            address = None if session.socket.client is None else session.socket.client.host
            for number, response in enumerate(await self._responses(message, principal, address, idle_s)):
                if number:
                    # Wait until the client has processed the previous message. It registers missing instances in its
                    # receiving thread, so a backlog would make it miss a pong and disconnect.
                    await session.caught_up()
                await session.send(response)
        finally:
            self._resources.memory.release(session.socket.client_key, len(message["text"]))

    async def _responses(
        self, message: Message, principal: Principal | None, address: str | None, idle_s: float
    ) -> list[bytes]:
        text: str = message["text"]
        if text.strip() == "null":
            return self._failed("bad-request", "request is null")
        try:
            body = await read_write(bounded(text.encode(), self._items_max, VALUES_PER_INSTANCE))
        except HTTPException as exc:
            return self._failed("bad-request", exc.detail)
        if not body.instances and not body.keys:
            return self._failed("bad-request", NO_INSTANCES)
        try:
            timeout_ms_max = self._deps.settings.request_timeout_ms_max
            deadline = Deadline.default(self._settings.heartbeat_timeout_ms, timeout_ms_max, message.get(ELAPSED))
            call = CallContext(deadline, principal, address, idle_s=idle_s)
            result = await self._registration.renew(call, body.items, JAVA_POLICY)
        except ArtemisError as exc:
            refusal = refusal_for(self._deps, exc, "registry")
            return self._failed(refusal.code, refusal.message)
        self._sessions.heartbeats["partial_fail" if result.failures else "success"] += 1
        bytes_max = self._settings.message_bytes_max
        return list(heartbeat_responses(result.failures, by_key=bool(body.keys), bytes_max=bytes_max))

    def _failed(self, code: Code, message: str) -> list[bytes]:
        self._sessions.heartbeats[code] += 1
        # Truncate the message, which may quote the request, so that it fits into the client's small receive buffer.
        return [JAVA.encode_error("heartbeat", code, message[: self._settings.message_bytes_max // 8])]
