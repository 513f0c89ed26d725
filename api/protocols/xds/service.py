"""The gRPC method of the xDS process: admits each stream, reads its requests and writes its responses."""

from __future__ import annotations

import asyncio
import contextlib
import re
import ssl
import time
from itertools import count
from typing import TYPE_CHECKING, TypeAlias
from urllib.parse import unquote

import grpc
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest
from google.protobuf.message import DecodeError

from artemis.api.common.text import shown
from artemis.api.jobs.frames import frame
from artemis.api.load.limits import LimitReached, ResourceLimits
from artemis.api.protocols.common.watchers import ROWS_MAX
from artemis.api.protocols.xds.messages import (
    TOKEN_KEY,
    Admit,
    Closed,
    Deny,
    ListStreams,
    NodeState,
    Opened,
    Port,
    Report,
    StreamList,
    ToNode,
    Update,
    XdsServerSettings,
)
from artemis.api.protocols.xds.resources import ENDPOINTS
from artemis.api.protocols.xds.streams import SERVED_TYPES, Stream, StreamError, Topics, metadata_entry

if TYPE_CHECKING:
    from artemis.consensus.tls.certificates import RevocationLists

STREAMS_MAX = 10_000
UNREAD_BYTES_MAX = 64 * 1024 * 1024
"""Limit on the size of all responses that clients have not read yet. At the limit, streams wait, and then build their
responses from the newest state."""
RETRY_S = 0.1
REJECTION_CHARACTERS_MAX = 500
TOKEN_HEADERS = ("authorization", "x-consul-token")
TOKEN_BYTES_MAX = 16 * 1024
FIRST_REQUEST_S = 5.0
"""How long a stream's admission waits for its first request, which may have a token."""
FIRST_REQUESTS_MAX = 256
"""Maximum number of streams whose first request is being read. They are not authorized yet, and each may send 1 MiB."""
IMPLY_S = 1.0
"""How long after an ACK a gRPC Go client has to request endpoints, before the server subscribes it to them unasked
(``Stream.imply_endpoints``)."""
PROBLEM_S = 300.0
"""How long a problem is reported after it last occurred. A refused gRPC client retries within 2.5 minutes, so a lasting
problem is reported without gaps."""

Context: TypeAlias = grpc.aio.ServicerContext


def _decode(encoded: bytes) -> DiscoveryRequest:
    try:
        return DiscoveryRequest.FromString(encoded)
    except DecodeError as exc:
        raise StreamError("INVALID_ARGUMENT", "the message is not a DiscoveryRequest") from exc


def _identify(stream: Stream, first_request: bytes) -> list[tuple[bytes, bytes]]:
    """Record who the client is, and return the token in its node metadata as a header. Raises ``StreamError``."""
    if first_request is grpc.aio.EOF:
        return []
    request = _decode(first_request)
    stream.identify(request)
    token = metadata_entry(request, TOKEN_KEY)
    return [] if token is None else [(b"authorization", b"Bearer " + token.encode()[:TOKEN_BYTES_MAX])]


class AggregatedDiscovery:
    """Serves the streams of one process. It outlives the gRPC servers, which come and go with the node's readiness."""

    def __init__(self, setup: XdsServerSettings, node: asyncio.StreamWriter) -> None:
        self._limits = ResourceLimits(client_percent=setup.client_percent, exempt=setup.exempt)
        self._stream_limit = self._limits.add("xDS streams", STREAMS_MAX)
        self._unread_limit = self._limits.add("unread xDS responses", UNREAD_BYTES_MAX)
        self._first_requests = asyncio.Semaphore(FIRST_REQUESTS_MAX)
        self._problems: dict[str, tuple[float, str]] = {}
        """By kind: the time and the description of the latest problem."""
        self._timers: dict[Stream, asyncio.TimerHandle] = {}
        """The pending calls of ``Stream.imply_endpoints``."""
        self._node = node
        self._ids = count()
        self.streams: dict[int, Stream] = {}
        self.topics = Topics(self._limits, self.send)
        self.report = Report()
        self.state = NodeState(is_ready=False, is_current=False, revision=0)
        self.revoked: RevocationLists | None = None

    def send(self, message: ToNode) -> None:
        """Send a message to the node."""
        if not self._node.is_closing():
            self._node.write(frame(message))

    def on_decision(self, decision: Admit | Deny) -> None:
        """Apply the node's authorization decision to a stream, unless the stream has ended meanwhile."""
        stream = self.streams.get(decision.stream_id)
        if stream is None:
            return
        if isinstance(decision, Deny):
            stream.fail(decision.status, decision.message, is_routine=decision.is_routine)
        else:
            stream.actor = decision.actor
            stream.admit(decision.scope)

    def on_update(self, update: Update) -> None:
        """Pass the new content of a name on to its streams."""
        self.topics.apply(update)
        # Report a name that ends in a port and has no instances. Users add the port out of habit from DNS targets, and
        # gRPC's own error does not name it as the cause.
        if not any(update.content) and re.search(r":[0-9]+\Z", update.name):
            text = f"an xDS client follows {shown(update.name)}, which has no instances; xds:/// targets take no port"
            self._problems["port"] = time.monotonic(), text

    def list_streams(self, query: ListStreams) -> None:
        """Send the node a list of the streams that subscribe to the queried service or, without one, to anything."""
        streams = [stream for stream in self.streams.values() if stream.has_subscriptions]
        if query.service_id:
            subscribers = self.topics.subscribers_of(query.service_id)
            streams = [stream for stream in streams if stream in subscribers]
        self.send(StreamList(query.request_id, len(streams), [stream.describe() for stream in streams[:ROWS_MAX]]))

    def recent_problems(self) -> list[str]:
        now = time.monotonic()
        return [text for at, text in self._problems.values() if now - at < PROBLEM_S]

    def _note_problem(self, kind: str, stream: Stream, text: str) -> None:
        self._problems[kind] = time.monotonic(), f"the xDS client {shown(stream.node_id)} at {stream.address} {text}"

    async def serve(self, port: Port, _requests: object, context: Context) -> None:
        """Handle ``StreamAggregatedResources``. grpcio cancels this when the client leaves."""
        # The peer is ``ipv4:10.0.0.7:40000`` or ``ipv6:%5B::1%5D:40000``.
        address = unquote(context.peer()).partition(":")[2].rpartition(":")[0].strip("[]")
        stream = Stream(self.topics, self._limits.client_at((address, 0)), address)
        try:
            await self._serve(stream, port, context)
        except LimitReached as exc:
            stream.fail("RESOURCE_EXHAUSTED", exc.message)
        except StreamError as exc:
            stream.fail(exc.status, exc.message)
        assert stream.error is not None
        status = stream.error.status
        self.report.refused[status] = self.report.refused.get(status, 0) + 1
        # UNAVAILABLE is caused by the node's state, which the health report already covers.
        if status != "UNAVAILABLE" and not stream.error.is_routine:
            self._note_problem(status, stream, f"was refused with {status}: {stream.error.message}")
        context.set_code(grpc.StatusCode[status])
        context.set_details(stream.error.message)

    async def _serve(self, stream: Stream, port: Port, context: Context) -> None:
        """Return once the stream has an error. Raises ``StreamError`` or ``LimitReached``."""
        if ":" in stream.address and not port.address.startswith("["):
            # grpcio binds 0.0.0.0 as [::], which would admit IPv6 clients that cannot reach the HTTP port.
            raise StreamError("UNAVAILABLE", f"{port.setting} is an IPv4 address, and this client uses IPv6")
        stream_id = next(self._ids)
        metadata = context.invocation_metadata()
        headers = [(name.encode(), value.encode()) for name, value in metadata if name in TOKEN_HEADERS]
        certificate_names = self._certificate_names(context)
        self._stream_limit.acquire(stream.client)
        self.streams[stream_id] = stream
        first_read: asyncio.Task[bytes] | None = None
        reader: asyncio.Task[None] | None = None
        is_announced = False
        try:
            # gRPC's xDS client cannot send a token in a header, only in its first request, so read that before
            # authorizing.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FIRST_REQUEST_S), self._first_requests:
                    first_read = asyncio.create_task(context.read())
                    await asyncio.wait([first_read])  # a timeout must not cancel the read, which would lose the request
                    headers += _identify(stream, first_read.result())

            await self._node.drain()
            self.send(Opened(stream_id, stream.address, headers, certificate_names))
            is_announced = True
            await stream.wakeup.wait()  # for the node's decision
            if stream.error is None:
                reader = asyncio.create_task(self._read(stream, context, first_read))
                first_read = None  # frees the request once it is applied; Envoy's has 80 kB
                await self._write(stream, context)
        finally:
            for pending in (first_read, reader, self._timers.pop(stream, None)):
                if pending is not None:
                    pending.cancel()
            stream.close()
            del self.streams[stream_id]
            self._stream_limit.release(stream.client)
            if is_announced:
                self.send(Closed(stream_id))

    def _certificate_names(self, context: Context) -> list[str]:
        """Return the names in the client's certificate, which grpcio has verified. Raises ``StreamError``."""
        properties = context.auth_context()
        for pem in properties.get("x509_pem_cert", ()):
            if self.revoked is not None and self.revoked.covers(ssl.PEM_cert_to_DER_cert(pem.decode())):
                raise StreamError("UNAUTHENTICATED", "the client certificate is revoked")
            # Imported here, because ``cryptography`` takes 10 MB and only TLS needs it.
            from artemis.api.protocols.xds.certificates import weakness

            if reason := weakness(b"\n".join([pem, *properties.get("x509_pem_cert_chain", ())])):
                raise StreamError("UNAUTHENTICATED", f"the client certificate or its issuer {reason}")
        names = (*properties.get("x509_common_name", ()), *properties.get("x509_subject_alternative_name", ()))
        return sorted({name.decode(errors="replace") for name in names})

    async def _read(self, stream: Stream, context: Context, begun: asyncio.Task[bytes] | None) -> None:
        """Apply the requests of an admitted stream. ``begun`` is a read that has already been started."""
        try:
            encoded = await (begun or context.read())
            del begun  # it would hold the first request for as long as the stream lasts
            while encoded is not grpc.aio.EOF:
                self._on_request(stream, _decode(encoded))
                await self._node.drain()  # backpressure, so that new subscriptions do not pile up for the node
                encoded = await context.read()
        except LimitReached as exc:
            stream.fail("RESOURCE_EXHAUSTED", exc.message)
        except StreamError as exc:
            stream.fail(exc.status, exc.message)
        except ConnectionError:
            stream.fail("UNAVAILABLE", "the node has stopped")

    def _on_request(self, stream: Stream, request: DiscoveryRequest) -> None:
        # A lagging node must not roll a client back to an older state. An up-to-date node skips this check, because a
        # higher version may be from before a restore or from another cluster.
        version = request.version_info
        if not self.state.is_current and version.isdecimal() and int(version[:20]) > self.topics.revision:
            raise StreamError("UNAVAILABLE", "this node may be out of date, and the client has a newer state")
        stream.on_request(request)
        if request.type_url == ENDPOINTS and (name := stream.first_forbidden(request.resource_names)) is not None:
            self._note_problem("scope", stream, f"gets no endpoints for {shown(name)}, which its token may not read")
        if (timer := self._timers.pop(stream, None)) is not None:
            timer.cancel()
        if request.response_nonce and stream.lacks_endpoints:
            self._timers[stream] = asyncio.get_running_loop().call_later(IMPLY_S, stream.imply_endpoints)
        if request.type_url not in SERVED_TYPES:
            type_name = shown(request.type_url.rpartition("/")[2])
            self._note_problem("type", stream, f"has requested {type_name}, which is not served")
        if request.HasField("error_detail"):
            self.report.rejections += 1
            reason = request.error_detail.message[:REJECTION_CHARACTERS_MAX]
            self.report.last_rejection = f"{shown(stream.node_id)} at {stream.address}: {reason!r}"
            self._note_problem("rejection", stream, f"has rejected a response: {reason!r}")

    async def _write(self, stream: Stream, context: Context) -> None:
        while stream.error is None:
            stream.wakeup.clear()
            response = stream.next_response()
            if response is None:
                await stream.wakeup.wait()
                continue
            size = len(response.encoded)
            try:
                self._unread_limit.acquire(stream.client, min(size, self._unread_limit.client_capacity))
            except LimitReached:
                del response  # free its memory, because thousands of streams may wait here
                await asyncio.sleep(RETRY_S)
                continue
            try:
                stream.mark_sent(response)
                self.report.responses += 1
                await context.write(response.encoded)
            finally:
                self._unread_limit.release(stream.client, min(size, self._unread_limit.client_capacity))
