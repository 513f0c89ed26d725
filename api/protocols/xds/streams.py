"""The state of xDS streams: their subscriptions and pending responses. This module does no IO.

A stream has no queue, only the names that have changed since its last response. So a slow reader gets the newest state.

A service that a stream may not read is sent without endpoints. Closing the stream would also stop the updates of
Envoy's other clusters.

Resource types that are not served get an empty response. Envoy starts without them after ``initial_fetch_timeout``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Set
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest

from artemis.access.actor import Actor
from artemis.access.scopes import ServiceScope
from artemis.api.common.text import shown
from artemis.api.load.limits import LimitReached, ResourceLimits
from artemis.api.load.queue import Client
from artemis.api.protocols.common.watchers import SERVICES_SHOWN, Listener
from artemis.api.protocols.xds import resources
from artemis.api.protocols.xds.messages import (
    ALL_SERVICES,
    NAME_RULE,
    NAMES_MAX,
    SERVICE_CONFIG_KEY,
    StatusName,
    Unwatch,
    Update,
    Watch,
    is_resource_name,
)
from artemis.api.protocols.xds.names import selectors_of
from artemis.api.protocols.xds.resources import CLUSTER, ENDPOINTS, LISTENER
from artemis.api.protocols.xds.service_config import parse_service_config
from artemis.errors import InvalidInput
from artemis.model import canonical

TOPICS_MAX = 2 * NAMES_MAX
"""Maximum number of distinct names that the node watches. Each is charged to the client that first subscribed to it."""
SUBSCRIPTIONS_MAX = 300_000
"""Maximum number of subscribed names, over all streams and resource types. A gRPC channel takes three."""
SERVED_TYPES = (LISTENER, CLUSTER, ENDPOINTS)
TYPES_MAX = 32
"""Resource types that one stream may request, including those that are not served."""
RESPONSE_BYTES_MAX = 4 * 1024 * 1024
"""gRPC's default limit for a received message."""
LABEL_CHARACTERS_MAX = 100
"""The id and the user agent of a client are truncated to this."""


class StreamError(Exception):
    """The reason for which a stream is closed."""

    def __init__(self, status: StatusName, message: str, *, is_routine: bool = False) -> None:
        super().__init__(message)
        self.status = status
        self.message = message
        self.is_routine = is_routine


def metadata_entry(request: DiscoveryRequest, key: str) -> str | None:
    """Return an entry of the client's node metadata. Raises ``StreamError``."""
    entries = request.node.metadata.fields
    if key not in entries:
        return None
    if not entries[key].HasField("string_value"):
        raise StreamError("INVALID_ARGUMENT", f"{key} in the node metadata must be a string")
    return str(entries[key].string_value)


@dataclass(eq=False)
class Topic:
    """A canonical resource name that the node watches for this process, with its subscribers and latest content."""

    client: Client
    subscribers: set[tuple[Stream, str]] = field(default_factory=set)
    """The streams, each with its spelling of the name."""
    content: list[bytes] | None = None
    """The targets of each priority or, for ``ALL_SERVICES``, the service ids. None until the node's first ``Update``,
    before which no stream gets a response for this name."""
    encoded: dict[bool, bytes] = field(default_factory=dict)
    """The encoded content, by whether it is for Envoy."""
    service_id: str = ""
    """The service that the content belongs to."""


class Topics:
    """The names that the streams of one process subscribe to."""

    def __init__(self, limits: ResourceLimits, send: Callable[[Watch | Unwatch], None]) -> None:
        self.subscriptions = limits.add("xDS subscriptions", SUBSCRIPTIONS_MAX)
        self.revision = 0
        """The newest revision that the node has reported."""
        self._limit = limits.add("distinct xDS names", TOPICS_MAX)
        self._send = send
        self._topics: dict[str, Topic] = {}

    def subscribe(self, stream: Stream, name: str) -> None:
        """Raises ``LimitReached``."""
        key = canonical(name)
        if key not in self._topics:
            self._limit.acquire(stream.client)
            self._topics[key] = Topic(stream.client)
            self._send(Watch(key))
        topic = self._topics[key]
        topic.subscribers.add((stream, name))
        if topic.content is not None:
            stream.mark_changed(name)

    def unsubscribe(self, stream: Stream, name: str) -> None:
        """Does nothing if the stream has not subscribed to the name."""
        key = canonical(name)
        topic = self._topics.get(key)
        if topic is None:
            return
        topic.subscribers.discard((stream, name))
        if not topic.subscribers:
            del self._topics[key]
            self._limit.release(topic.client)
            self._send(Unwatch(key))

    def apply(self, update: Update) -> None:
        """Store new content, and wake the subscribers unless it is the same as before."""
        self.revision = max(self.revision, update.revision)
        topic = self._topics.get(update.name)
        if topic is None or (topic.content, topic.service_id) == (update.content, update.service_id):
            return
        is_first = topic.content is None
        if update.name == ALL_SERVICES:
            changed = [each.decode() for each in set(update.content).symmetric_difference(topic.content or ())]
        else:
            changed = [topic.service_id, update.service_id]
        topic.service_id = update.service_id
        topic.content = update.content
        topic.encoded.clear()
        for stream, name in topic.subscribers:
            # Skip streams that may not read the changed services: even an identical response would reveal the change.
            if is_first or stream.scope is None or any(map(stream.scope.covers, changed)):
                stream.mark_changed(name)

    def services_in(self, name: str) -> Iterable[str]:
        """Return the services that the content of a subscribed name is about. Empty while it has no content."""
        topic = self._topics[canonical(name)]
        if topic.content is None:
            return ()
        return map(bytes.decode, topic.content) if name == ALL_SERVICES else (topic.service_id,)

    def encode(self, name: str, *, for_envoy: bool) -> bytes:
        """Return the endpoints of a name that has content, or the clusters of ``ALL_SERVICES``."""
        topic = self._topics[canonical(name)]
        assert topic.content is not None
        if for_envoy not in topic.encoded:
            if name == ALL_SERVICES:
                clusters = [resources.cluster(each.decode(), for_envoy=for_envoy) for each in topic.content]
                topic.encoded[for_envoy] = b"".join(clusters)
            else:
                topic.encoded[for_envoy] = resources.localities(topic.content, for_envoy=for_envoy)
        encoded = topic.encoded[for_envoy]
        return encoded if name == ALL_SERVICES else resources.assignment(name, encoded)

    def subscribers_of(self, service_id: str) -> set[Stream]:
        """Return the streams with a name that may stand for the service with this canonical id."""
        streams: set[Stream] = set()
        for name, topic in self._topics.items():
            if any(selector.service_id == service_id for selector in selectors_of(name)):
                streams.update(stream for stream, _ in topic.subscribers)
        return streams

    def service_ids(self) -> set[str] | None:
        """Return the content of ``ALL_SERVICES``, which must have a subscriber. None until the node has sent it."""
        content = self._topics[ALL_SERVICES].content
        return None if content is None else {each.decode() for each in content}


class Response(NamedTuple):
    """An encoded response, and the names whose changes it delivers."""

    type_url: str
    names: Set[str]
    encoded: bytes


class Stream:
    """One stream of the aggregated discovery service, in its state-of-the-world variant."""

    def __init__(self, topics: Topics, client: Client, address: str = "") -> None:
        self.client = client
        self.address = address
        self.node_id = ""
        """The xDS node id that the client has sent."""
        self.actor: Actor | None = None
        self.scope: ServiceScope | None = None
        """The services that the client may read; None for all."""
        self.error: StreamError | None = None
        self.wakeup = asyncio.Event()
        """Set when there may be a response to send, or an ``error``."""
        self._topics = topics
        self._agent = ""
        self._is_envoy = False
        self._routes = [resources.DEFAULT_ROUTE]
        self._charged_routes = 0
        """How many routes count against the limit of subscriptions."""
        self._has_implied_endpoints = False
        self._nonce = 0
        self._names: dict[str, set[str]] = {}
        """The subscribed names, by type."""
        self._changed: dict[str, set[str]] = {}
        """The types with a pending response, each with its changed names. Only endpoint responses are limited to the
        changed names. Responses of other types contain all subscribed resources."""

    def fail(self, status: StatusName, message: str, *, is_routine: bool = False) -> None:
        """Mark the stream to be closed with an error. Only the first error is kept."""
        self.error = self.error or StreamError(status, message, is_routine=is_routine)
        self.wakeup.set()

    def admit(self, scope: ServiceScope | None) -> None:
        """Set the services that the stream may read, and resend the resources whose visibility changes as a result."""
        names = self._names.get(ENDPOINTS, set()) | (self._names.get(CLUSTER, set()) & {ALL_SERVICES})
        before = {name: self._readable_in(name) for name in names if self.error is None}
        self.scope = scope
        for name, service_ids in before.items():
            if self._readable_in(name) != service_ids:
                self.mark_changed(name)
        self.wakeup.set()

    def _readable_in(self, name: str) -> list[str]:
        return [each for each in self._topics.services_in(name) if self.scope is None or self.scope.covers(each)]

    def first_forbidden(self, names: Iterable[str]) -> str | None:
        """Return the first name that cannot stand for any service which the stream may read."""
        if self.scope is not None:
            for name in names:
                if not any(self.scope.covers(each.service_id) for each in selectors_of(canonical(name))):
                    return name
        return None

    def mark_changed(self, name: str) -> None:
        """Note that the topic of ``name`` has new content."""
        self._changed.setdefault(CLUSTER if name == ALL_SERVICES else ENDPOINTS, set()).add(name)
        self.wakeup.set()

    def identify(self, first_request: DiscoveryRequest) -> None:
        """Record who the client says it is."""
        node = first_request.node
        self.node_id = node.id[:LABEL_CHARACTERS_MAX]
        self._agent = f"{node.user_agent_name} {node.user_agent_version}".strip()[:LABEL_CHARACTERS_MAX]
        self._is_envoy = node.user_agent_name == "envoy"

    @property
    def has_subscriptions(self) -> bool:
        return any(self._names.values())

    def describe(self) -> Listener:
        """Return the row of this stream in the list of watchers."""
        row = Listener(
            address=self.address,
            behind=len(self._changed.get(ENDPOINTS, ())),
            protocol="xds",
            client_id=self.node_id,
            user_agent=self._agent,
        )
        if ALL_SERVICES not in self._names.get(CLUSTER, ()):
            names = self._names.get(ENDPOINTS, ())
            row.services = sorted(map(canonical, islice(names, SERVICES_SHOWN)))
            row.service_count = len(names)
        row.set_actor(self.actor)
        return row

    def on_request(self, request: DiscoveryRequest) -> None:
        """Apply a request. Raises ``StreamError`` or ``LimitReached``, after which the stream must be closed.

        A request gets a response only if it changes the subscribed names. Responding to every ACK or NACK would loop.
        """
        if not self._names:  # gRPC describes itself in the first request only
            self._read_service_config(request)
            self.identify(request)  # the stream may have been authorized before its first request arrived
        type_url = request.type_url
        if type_url == ENDPOINTS and self._has_implied_endpoints:
            # The client requests endpoints after all, and has ignored those sent by ``imply_endpoints``. Reset the
            # subscription, so that they are sent again.
            self._has_implied_endpoints = False
            self._set_names(ENDPOINTS, set())
        names = self._names_in(request)
        before = self._names.get(type_url)
        if names == before:
            return
        before = before or set()
        added = names - before
        for name in added:
            if not is_resource_name(name) and (name, type_url) != (ALL_SERVICES, CLUSTER):
                raise StreamError("INVALID_ARGUMENT", f"the resource name {shown(name)} {NAME_RULE}")
        self._set_names(type_url, names)
        if type_url == ENDPOINTS:
            return
        if ALL_SERVICES not in names or self._topics.service_ids() is not None:
            self._changed.setdefault(type_url, set())
            self.wakeup.set()

    @property
    def lacks_endpoints(self) -> bool:
        """Whether this is a gRPC Go client that has requested a listener, but no endpoints."""
        return ENDPOINTS not in self._names and LISTENER in self._names and self._agent.startswith("gRPC Go")

    def imply_endpoints(self) -> None:
        """Subscribe a client that ``lacks_endpoints`` to the endpoints of the listeners that it has requested.

        When gRPC Go returns from a fallback server to its primary server, it requests only what it had requested there
        before: the listener. It would never get another endpoint update, but it does accept unrequested endpoints.
        """
        self._has_implied_endpoints = True
        try:
            self._set_names(ENDPOINTS, set(self._names[LISTENER]))
        except LimitReached as exc:
            self.fail("RESOURCE_EXHAUSTED", exc.message)

    def _read_service_config(self, request: DiscoveryRequest) -> None:
        if (text := metadata_entry(request, SERVICE_CONFIG_KEY)) is None:
            return
        try:
            self._routes = resources.routes(parse_service_config(text))
        except InvalidInput as exc:
            raise StreamError("INVALID_ARGUMENT", f"the bootstrap file has an invalid {exc.message}") from exc
        # Each route takes about as much memory as a subscribed name.
        self._topics.subscriptions.acquire(self.client, len(self._routes))
        self._charged_routes = len(self._routes)

    def _names_in(self, request: DiscoveryRequest) -> set[str]:
        type_url = request.type_url
        if type_url not in SERVED_TYPES:
            # Respond with no resources. Closing the stream would also stop Envoy's endpoint updates.
            if not is_resource_name(type_url):
                raise StreamError("INVALID_ARGUMENT", f"the type {shown(type_url)} {NAME_RULE}")
            if len({*self._names, *SERVED_TYPES, type_url}) > TYPES_MAX:
                raise StreamError("RESOURCE_EXHAUSTED", f"a stream may request {TYPES_MAX} resource types")
            return set()
        # Each listener contains a copy of the client's routes, so a client with more routes gets fewer listeners.
        names_max = NAMES_MAX // len(self._routes) if type_url == LISTENER else NAMES_MAX
        if (count := len(request.resource_names)) > names_max:
            raise StreamError("RESOURCE_EXHAUSTED", f"a request may have {names_max} resource names, not {count}")
        # An empty list subscribes to all clusters, unless the stream has named some before: then it unsubscribes.
        if type_url == CLUSTER and not count and self._names.get(CLUSTER) in (None, {ALL_SERVICES}):
            return {ALL_SERVICES}
        return set(request.resource_names)

    def _set_names(self, type_url: str, names: set[str]) -> None:
        before = self._names.get(type_url, set())
        growth = len(names) - len(before)
        if growth > 0:
            self._topics.subscriptions.acquire(self.client, growth)
        elif growth < 0:
            self._topics.subscriptions.release(self.client, -growth)
        self._names[type_url] = names
        # Listeners and named clusters never change, so they need no topic.
        for name in before - names:
            if type_url == ENDPOINTS or name == ALL_SERVICES:
                self._topics.unsubscribe(self, name)
                self._changed.get(type_url, set()).discard(name)
        for name in names - before:
            if type_url == ENDPOINTS or name == ALL_SERVICES:
                self._topics.subscribe(self, name)

    def next_response(self) -> Response | None:
        """Return the next pending response, or None. It stays pending until ``mark_sent``. Raises ``StreamError``."""
        names: set[str] = set()
        if LISTENER in self._changed:
            type_url = LISTENER
            parts = [resources.listener(name, self._routes) for name in self._names[LISTENER]]
        elif CLUSTER in self._changed:
            type_url = CLUSTER
            parts = self._clusters()
        elif self._changed.get(ENDPOINTS):
            type_url = ENDPOINTS
            parts = []
            size = 0
            for name in self._changed[ENDPOINTS]:
                if self.scope is None or self._readable_in(name):
                    part = self._topics.encode(name, for_envoy=self._is_envoy)
                else:
                    part = resources.assignment(name, resources.localities([], for_envoy=self._is_envoy))
                size += len(part)
                if parts and size > RESPONSE_BYTES_MAX // 4:
                    break  # the others follow in further responses
                parts.append(part)
                names.add(name)
        elif unserved := self._changed.keys() - {ENDPOINTS}:
            type_url = min(unserved)
            parts = []
        else:
            return None
        encoded = resources.response(type_url, self._topics.revision, self._nonce + 1, parts)
        if len(encoded) > RESPONSE_BYTES_MAX:
            subject = shown(min(names)) if names else "these names"
            raise StreamError("RESOURCE_EXHAUSTED", f"the response for {subject} exceeds {RESPONSE_BYTES_MAX} bytes")
        return Response(type_url, names, encoded)

    def _clusters(self) -> list[bytes]:
        names = self._names[CLUSTER]
        if ALL_SERVICES in names and self.scope is not None:
            names = names - {ALL_SERVICES} | set(self._readable_in(ALL_SERVICES))
        if ALL_SERVICES not in names:
            return [resources.cluster(name, for_envoy=self._is_envoy) for name in names]
        others = names - {ALL_SERVICES} - (self._topics.service_ids() or set())
        named = [resources.cluster(name, for_envoy=self._is_envoy) for name in others]
        return [self._topics.encode(ALL_SERVICES, for_envoy=self._is_envoy), *named]

    def mark_sent(self, response: Response) -> None:
        """Record that the result of ``next_response`` is being sent. Call this without an await in between."""
        self._nonce += 1
        if response.type_url == ENDPOINTS:
            self._changed[ENDPOINTS] -= response.names
        else:
            del self._changed[response.type_url]

    def close(self) -> None:
        """Release all subscriptions."""
        if self._charged_routes:
            self._topics.subscriptions.release(self.client, self._charged_routes)
        for type_url in self._names:
            self._set_names(type_url, set())
