"""The WebSocket ``/ws`` of the Rust server (``java-client-and-push.md`` 10.2).

The acknowledgement of a subscription names the revision from which changes follow, so a client that then looks the
service up misses nothing. Service ids are case-insensitive, and are echoed as the client spelled them.
"""

from __future__ import annotations

from itertools import groupby
from typing import NoReturn

from starlette.types import Message

from artemis.access.scopes import ServiceScope
from artemis.api.common.errors import ReadDenied
from artemis.api.common.text import is_blank, shown
from artemis.api.config.settings import SERVICE_ID_CHARACTERS_MAX
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.sockets import ApiSocket, text_frame
from artemis.api.load.limits import LimitReached
from artemis.api.protocols.artemis.push.rust_messages import (
    PONG,
    acknowledgement,
    change_fragment,
    error,
    read_request,
    reload_fragment,
    service_change,
)
from artemis.api.protocols.artemis.push.sessions import PushSession, PushSessions
from artemis.api.service.access.read_limits import may_read, require_reads
from artemis.api.service.discovery.feed import Behind, ChangeBatch, Subscription
from artemis.changes import Change
from artemis.model import canonical

CHANGES_PER_MESSAGE = 100


class RustSocket:
    """Pushes the changes of the services that a client subscribes to."""

    def __init__(self, deps: Dependencies, sessions: PushSessions) -> None:
        self._deps = deps
        self._sessions = sessions
        self._subscriptions_max = deps.settings.push.subscriptions_max
        self._encoder = self._encode

    async def __call__(self, socket: ApiSocket) -> None:
        spelled: dict[str, str] = {}
        """Services of this session: canonical id -> as subscribed."""
        with self._deps.layer.feed.subscribe(
            services=(), client=socket.client_key, actor=socket.grant.actor
        ) as subscription:
            async with self._sessions.accept(socket, "rust") as session:

                async def reply(message: Message) -> None:
                    await session.send(self._reply_to(socket, message["text"], subscription, spelled))

                socket.grant.on_scope_change = lambda _, scope: _drop_forbidden(socket, subscription, spelled, scope)
                await session.run(session.read(reply), self._push(session, subscription, spelled))

    def _reply_to(self, socket: ApiSocket, text: str, subscription: Subscription, spelled: dict[str, str]) -> bytes:
        request = read_request(text)
        if isinstance(request, str):
            return error(request)
        if request.type == "ping":
            return PONG
        if len(request.service_id) > SERVICE_ID_CHARACTERS_MAX:
            return error(f"service_id: must have at most {SERVICE_ID_CHARACTERS_MAX} characters")
        service_id = canonical(request.service_id)
        if request.type == "unsubscribe":
            spelled.pop(service_id, None)
            subscription.remove((service_id,))
            return acknowledgement("unsubscribed", request.service_id, subscription.revision)
        if is_blank(service_id):
            return error("service_id: must not be blank")
        if service_id not in spelled and len(spelled) >= self._subscriptions_max:
            return error(f"service_id: a connection can subscribe to at most {self._subscriptions_max} services")
        try:
            require_reads(self._deps.layer.authorizer, socket.verify(), (service_id,))
            subscription.add((service_id,))
        except (LimitReached, ReadDenied) as refusal:
            return error(refusal.message)
        spelled[service_id] = request.service_id
        return acknowledgement("subscribed", request.service_id, subscription.revision)

    async def _push(self, session: PushSession, subscription: Subscription, spelled: dict[str, str]) -> NoReturn:
        while True:
            found = await subscription.next()
            if isinstance(found, Behind):
                await self._reload(session, subscription, spelled)
            else:
                await self._changes(session, found, spelled)

    async def _reload(self, session: PushSession, subscription: Subscription, spelled: dict[str, str]) -> None:
        # Seek first, so that no change falls between the reloads and the next push.
        revision = self._deps.layer.feed.revision
        subscription.seek(revision)
        for service_id, as_subscribed in sorted(spelled.items()):
            self._sessions.reloads["behind"] += 1
            fragment = reload_fragment(service_id, self._deps.layer.clock.now_ms(), revision)
            await session.send(service_change(as_subscribed, (fragment,)), service_id=service_id)

    async def _changes(self, session: PushSession, batch: ChangeBatch, spelled: dict[str, str]) -> None:
        one = self._deps.change_cache.one
        for service_id, group in groupby(batch.changes, key=lambda change: change.service_id):
            changes = list(group)
            for start in range(0, len(changes), CHANGES_PER_MESSAGE):
                await session.socket.wait_writable()
                as_subscribed = spelled.get(service_id)
                if as_subscribed is None:
                    break  # unsubscribed since the batch was taken
                part = changes[start : start + CHANGES_PER_MESSAGE]
                fragments = [one(self._encoder, change) for change in part]
                await session.send(service_change(as_subscribed, fragments), service_id=service_id)

    def _encode(self, change: Change) -> bytes:
        return change_fragment(change, self._deps.layer.clock.offset_ms())


def _drop_forbidden(
    socket: ApiSocket, subscription: Subscription, spelled: dict[str, str], scope: ServiceScope | None
) -> None:
    """End the subscriptions that the client's token no longer permits, and tell the client."""
    forbidden = [service_id for service_id in spelled if not may_read(scope, service_id)]
    subscription.remove(forbidden)
    for service_id in forbidden:
        text = f"unsubscribed from {shown(spelled.pop(service_id))}, which the token may no longer read"
        socket.connection.push_frame(text_frame(error(text)))
