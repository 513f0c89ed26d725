"""The state of xDS streams: what each subscribes to, and which responses it is owed. It does no IO.

A stream has no queue, only the names that have changed since its last response. So a slow reader gets the newest state.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Set
from dataclasses import dataclass, field
from typing import NamedTuple

from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest

from artemis.api.load.limits import ResourceLimits
from artemis.api.load.queue import Client
from artemis.api.protocols.xds import resources
from artemis.api.protocols.xds.messages import (
    ALL_SERVICES,
    NAME_RULE,
    NAMES_MAX,
    StatusName,
    Unwatch,
    Update,
    Watch,
    is_resource_name,
)
from artemis.api.protocols.xds.resources import CLUSTER, ENDPOINTS, LISTENER
from artemis.api.service.text import shown
from artemis.model import canonical

TOPICS_MAX = 2 * NAMES_MAX
"""Distinct names that the node follows. Each counts for the client that was the first to subscribe to it."""
SUBSCRIPTIONS_MAX = 300_000
"""Names of all streams and types together. A gRPC channel takes three."""
RESPONSE_BYTES_MAX = 4 * 1024 * 1024
"""gRPC's default limit for a received message."""


class StreamError(Exception):
    """The reason for which a stream is closed."""

    def __init__(self, status: StatusName, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


@dataclass(eq=False)
class Topic:
    """A canonical name that the node follows."""

    client: Client
    subscribers: set[tuple[Stream, str]] = field(default_factory=set)
    """The streams, each with its spelling of the name."""
    content: list[bytes] | None = None
    """As in ``Update``. None until the node has sent it, and until then no stream gets a response about it."""
    encoded: dict[bool, bytes] = field(default_factory=dict)
    """The encoded content, by whether it is for Envoy."""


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
        if topic is None or topic.content == update.content:
            return
        topic.content = update.content
        topic.encoded.clear()
        for stream, name in topic.subscribers:
            stream.mark_changed(name)

    def encode(self, name: str, *, for_envoy: bool) -> bytes:
        """Return the endpoints of a name that has content, or the clusters of ``ALL_SERVICES``."""
        topic = self._topics[canonical(name)]
        assert topic.content is not None
        if for_envoy not in topic.encoded:
            if name == ALL_SERVICES:
                topic.encoded[for_envoy] = b"".join([resources.cluster(each.decode()) for each in topic.content])
            else:
                topic.encoded[for_envoy] = resources.localities(topic.content, for_envoy=for_envoy)
        encoded = topic.encoded[for_envoy]
        return encoded if name == ALL_SERVICES else resources.assignment(name, encoded)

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

    def __init__(self, topics: Topics, client: Client) -> None:
        self.client = client
        self.node_id = ""
        """What the client calls itself."""
        self.error: StreamError | None = None
        self.wakeup = asyncio.Event()
        """Set when there may be a response to send, or an ``error``."""
        self._topics = topics
        self._is_envoy = False
        self._nonce = 0
        self._names: dict[str, set[str]] = {}
        """The subscribed names, by type."""
        self._changed: dict[str, set[str]] = {}
        """By type, if a response is owed: the names that it is for. Only endpoints are sent separately."""

    def fail(self, status: StatusName, message: str) -> None:
        """Have the stream closed. The first reason counts."""
        self.error = self.error or StreamError(status, message)
        self.wakeup.set()

    def mark_changed(self, name: str) -> None:
        """Note that the topic of ``name`` has new content."""
        self._changed.setdefault(CLUSTER if name == ALL_SERVICES else ENDPOINTS, set()).add(name)
        self.wakeup.set()

    def on_request(self, request: DiscoveryRequest) -> None:
        """Apply a request. Raises ``StreamError`` or ``LimitReached``, after which the stream must be closed.

        Only changed names cause a response. Responding to an acknowledgement or a rejection would start a loop.
        """
        if not self._names:  # gRPC describes itself in the first request only
            self.node_id = shown(request.node.id)
            self._is_envoy = request.node.user_agent_name == "envoy"
        type_url = request.type_url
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

    def _names_in(self, request: DiscoveryRequest) -> set[str]:
        type_url = request.type_url
        if type_url not in (LISTENER, CLUSTER, ENDPOINTS):
            text = "is not served; the types are Listener, Cluster and ClusterLoadAssignment of API version 3"
            raise StreamError("INVALID_ARGUMENT", f"the type {shown(type_url.rpartition('/')[2])} {text}")
        if (count := len(request.resource_names)) > NAMES_MAX:
            raise StreamError("RESOURCE_EXHAUSTED", f"a request may have {NAMES_MAX} resource names, not {count}")
        # No names mean all clusters, unless the stream has named some before: then they mean none.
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
        """Return a response that is owed, until ``mark_sent`` is called with it. Raises ``StreamError``."""
        names: set[str] = set()
        if LISTENER in self._changed:
            type_url = LISTENER
            parts = [resources.listener(name) for name in self._names[LISTENER]]
        elif CLUSTER in self._changed:
            type_url = CLUSTER
            parts = self._clusters()
        elif self._changed.get(ENDPOINTS):
            type_url = ENDPOINTS
            parts = []
            size = 0
            for name in self._changed[ENDPOINTS]:
                part = self._topics.encode(name, for_envoy=self._is_envoy)
                size += len(part)
                if parts and size > RESPONSE_BYTES_MAX // 4:
                    break  # the others follow in further responses
                parts.append(part)
                names.add(name)
        else:
            return None
        encoded = resources.response(type_url, self._topics.revision, self._nonce + 1, parts)
        if len(encoded) > RESPONSE_BYTES_MAX:
            subject = shown(min(names)) if names else "these names"
            raise StreamError("RESOURCE_EXHAUSTED", f"the response for {subject} exceeds {RESPONSE_BYTES_MAX} bytes")
        return Response(type_url, names, encoded)

    def _clusters(self) -> list[bytes]:
        names = self._names[CLUSTER]
        if ALL_SERVICES not in names:
            return [resources.cluster(name) for name in names]
        others = names - {ALL_SERVICES} - (self._topics.service_ids() or set())
        return [self._topics.encode(ALL_SERVICES, for_envoy=True), *map(resources.cluster, others)]

    def mark_sent(self, response: Response) -> None:
        """Record that the result of ``next_response`` is being sent. Call this without an await in between."""
        self._nonce += 1
        if response.type_url == ENDPOINTS:
            self._changed[ENDPOINTS] -= response.names
        else:
            del self._changed[response.type_url]

    def close(self) -> None:
        """Release all subscriptions."""
        for type_url in self._names:
            self._set_names(type_url, set())
