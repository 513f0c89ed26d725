"""Pushes changes to Java clients (``java-client-and-push.md`` 7.3, 8 and 9).

Every node pushes each committed change to its own sessions, once and in order.

A *reload* is a message that makes the client look a service up again. A client gets one when it subscribes, because it
may have missed changes since its last lookup, which another node may have served. The new lookup contains all changes
so far, and later ones are pushed.

The protocol cannot refuse a single subscription, and closing the socket would end all of the client's subscriptions. So
a service that the client may not read stays subscribed, but its changes are sent only once the token permits it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import NoReturn

from starlette.status import WS_1013_TRY_AGAIN_LATER
from starlette.types import Message

from artemis.access.scopes import ServiceScope
from artemis.api.http.dependencies import Dependencies
from artemis.api.http.sockets import ApiSocket
from artemis.api.load.limits import LimitReached
from artemis.api.protocols.artemis.push.java_messages import change_message, read_subscription, reload_message
from artemis.api.protocols.artemis.push.reloads import ReloadCause, ReloadQueue
from artemis.api.protocols.artemis.push.sessions import BEHIND, SUBSCRIPTIONS, PushSession, PushSessions, SessionEnd
from artemis.api.service.access.guard import Grant
from artemis.api.service.access.read_limits import may_read
from artemis.api.service.discovery.feed import Behind, Subscription
from artemis.changes import Change, InstanceChange


class ChangeMessages:
    """Encodes each change once for all sessions."""

    def __init__(self, deps: Dependencies, sessions: PushSessions) -> None:
        self._deps = deps
        self._reloads = sessions.reloads
        self._bytes_max = deps.settings.push.message_bytes_max
        self._encoder = self._encode

    def of(self, change: Change) -> bytes:
        """The message for a change. Empty if it does not fit into the client's buffer, so that a reload is needed."""
        return self._deps.change_cache.one(self._encoder, change)

    def is_pushed(self, change: Change) -> bool:
        """Whether to push ``change`` itself.

        A new or changed instance is not pushed if its service has a canary rule or a weight of 0, because the instance
        may get no traffic. The client gets a reload instead (``outdated_routes``).
        """
        return change.type in ("delete", "reload") or not self._deps.layer.catalog.has_shares(change.service_id)

    def reload(self, service_id: str, cause: ReloadCause) -> bytes:
        """The reload message for a canonical service id."""
        self._reloads[cause] += 1
        return reload_message(service_id, self._deps.layer.clock.now_ms(), self._deps.layer.catalog.revision)

    def outdated_routes(self, changes: Iterable[Change]) -> Iterator[str]:
        """The services that need a reload, because ``changes`` of instances affect the routes that lookups show.

        There are two cases. The weights of a rule by name depend on the zones of the instances, so any change may
        alter them, or decide whether instances of weight 0 are listed. The groups of ``canary-route-rule`` contain
        copies of their instances, and the client applies ``delete`` only to the service's instance list, so it would
        keep routing to the copy.

        Only the current routes are checked. If they differ from those at the time of ``changes``, the route change has
        caused a reload anyway.
        """
        changed: dict[str, list[InstanceChange]] = {}
        for change in changes:
            if isinstance(change, InstanceChange):
                changed.setdefault(change.service_id, []).append(change)
        for service_id, own in changed.items():
            view = self._deps.layer.catalog.service(service_id)
            if view is None or not view.may_exclude:
                continue
            is_member = None if view.routes is None else view.routes.member_test()
            deleted = (change.instance for change in own if change.type == "delete")
            has_zone_weights = view.routes is not None and view.routes.has_rule_by_name
            if has_zone_weights or view.weightless_count or (is_member is not None and any(map(is_member, deleted))):
                yield service_id

    def _encode(self, change: Change) -> bytes:
        return change_message(change, self._deps.layer.clock.offset_ms(), self._bytes_max) or b""


class ServiceChangesSocket:
    """The WebSocket ``instance-change``. Each message subscribes to one more service, without an acknowledgement."""

    def __init__(self, deps: Dependencies, sessions: PushSessions, messages: ChangeMessages) -> None:
        self._deps = deps
        self._sessions = sessions
        self._settings = deps.settings.push
        self._messages = messages

    async def __call__(self, socket: ApiSocket) -> None:
        reloads = ReloadQueue(self._deps.layer.catalog, self._messages.reload)
        with self._deps.layer.feed.subscribe(
            services=(), client=socket.client_key, actor=socket.grant.actor
        ) as subscription:
            async with self._sessions.accept(socket, "discovery") as session:
                socket.grant.on_scope_change = partial(_reload_newly_permitted, subscription, reloads)
                reading = session.read(partial(self._subscribe, socket.grant, subscription, reloads))
                await session.run(reading, self._push(session, subscription, reloads), reloads.send_all(session))

    async def _subscribe(
        self, grant: Grant, subscription: Subscription, reloads: ReloadQueue, message: Message
    ) -> SessionEnd | None:
        service_id = read_subscription(message["text"])
        if service_id is None:
            return None
        known = subscription.services or frozenset()
        if service_id not in known:
            if len(known) >= self._settings.subscriptions_max:
                return SUBSCRIPTIONS
            try:
                subscription.add((service_id,))
            except LimitReached as reached:  # another node may have room
                return SessionEnd("subscriptions", WS_1013_TRY_AGAIN_LATER, reached.message)
        if self._settings.reload_on_subscribe and may_read(grant.read_scope, service_id):
            reloads.add(service_id, "subscribed")
        return None

    async def _push(self, session: PushSession, subscription: Subscription, reloads: ReloadQueue) -> NoReturn:
        while True:
            found = await subscription.next()
            if isinstance(found, Behind):
                # Seek first, so that no change falls between the reloads and the next push.
                subscription.seek(self._deps.layer.feed.revision)
                for service_id in subscription.services or ():
                    reloads.add(service_id, "behind")
            else:
                changes = found.changes
                if (scope := session.socket.grant.read_scope) is not None:
                    changes = tuple([change for change in changes if scope.covers(change.service_id)])
                for change in filter(self._messages.is_pushed, changes):
                    message = self._messages.of(change)
                    if message:
                        await session.send(message, service_id=change.service_id)
                    else:
                        reloads.add(change.service_id, "too-large")
                for service_id in self._messages.outdated_routes(changes):
                    reloads.add(service_id, "canary")


def _reload_newly_permitted(
    subscription: Subscription, reloads: ReloadQueue, before: ServiceScope | None, after: ServiceScope | None
) -> None:
    """Queue a reload of each subscribed service that has just become readable. Its changes were withheld so far."""
    for service_id in subscription.services or ():
        if may_read(after, service_id) and not may_read(before, service_id):
            reloads.add(service_id, "subscribed")


class AllChangesSocket:
    """The WebSocket ``all-instance-change``, which pushes every change and ignores the client's messages.

    A session that falls behind is closed, because reloads could not name the services that have disappeared meanwhile.
    """

    def __init__(self, deps: Dependencies, sessions: PushSessions, messages: ChangeMessages) -> None:
        self._deps = deps
        self._sessions = sessions
        self._messages = messages

    async def __call__(self, socket: ApiSocket) -> None:
        with self._deps.layer.feed.subscribe(actor=socket.grant.actor) as subscription:
            async with self._sessions.accept(socket, "discoveries") as session:
                await session.run(session.read(self._ignore), self._push(session, subscription))

    async def _ignore(self, _message: Message) -> None:
        """There is nothing to subscribe to."""

    async def _push(self, session: PushSession, subscription: Subscription) -> SessionEnd:
        while True:
            found = await subscription.next()
            if isinstance(found, Behind):
                return BEHIND
            for change in filter(self._messages.is_pushed, found.changes):
                message = self._messages.of(change)
                await session.send(message or self._messages.reload(change.service_id, "too-large"))
            for service_id in self._messages.outdated_routes(found.changes):
                await session.send(self._messages.reload(service_id, "canary"))
