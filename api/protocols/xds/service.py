"""The gRPC method of the xDS process: admits each stream, reads its requests and writes its responses."""

from __future__ import annotations

import asyncio
import ssl
from itertools import count
from typing import TYPE_CHECKING, TypeAlias
from urllib.parse import unquote

import grpc
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest
from google.protobuf.message import DecodeError

from artemis.api.jobs.frames import frame
from artemis.api.load.limits import LimitReached, ResourceLimits
from artemis.api.protocols.xds.messages import Admit, Closed, Deny, NodeState, Opened, Report, ToNode, XdsServerSettings
from artemis.api.protocols.xds.streams import Stream, StreamError, Topics

if TYPE_CHECKING:
    from artemis.consensus.tls.certificates import RevocationLists

STREAMS_MAX = 10_000
UNREAD_BYTES_MAX = 64 * 1024 * 1024
"""Responses that clients have not taken yet. Beyond this, further ones wait, and are then built from the newest
state."""
RETRY_SECONDS = 0.1
REJECTION_CHARACTERS_MAX = 500
TOKEN_HEADERS = ("authorization", "x-consul-token")

Context: TypeAlias = grpc.aio.ServicerContext


class AggregatedDiscovery:
    """Serves the streams of one process. It outlives the gRPC servers, which come and go with the node's readiness."""

    def __init__(self, setup: XdsServerSettings, node: asyncio.StreamWriter) -> None:
        self._limits = ResourceLimits(client_percent=setup.client_percent, exempt=setup.exempt)
        self._stream_limit = self._limits.add("xDS streams", STREAMS_MAX)
        self._unread_limit = self._limits.add("unread xDS responses", UNREAD_BYTES_MAX)
        self._is_ipv4_only = not setup.listen.startswith("[")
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
        """Apply the node's decision about a stream, unless that has ended meanwhile."""
        stream = self.streams.get(decision.stream_id)
        if stream is None:
            return
        if isinstance(decision, Deny):
            stream.fail(decision.status, decision.message)
        else:
            stream.wakeup.set()

    async def serve(self, _requests: object, context: Context) -> None:
        """Handle ``StreamAggregatedResources``. grpcio cancels this when the client leaves."""
        # The peer is ``ipv4:10.0.0.7:40000`` or ``ipv6:%5B::1%5D:40000``.
        address = unquote(context.peer()).partition(":")[2].rpartition(":")[0].strip("[]")
        stream = Stream(self.topics, self._limits.client_at((address, 0)))
        try:
            await self._serve(stream, address, context)
        except LimitReached as exc:
            stream.fail("RESOURCE_EXHAUSTED", exc.message)
        except StreamError as exc:
            stream.fail(exc.status, exc.message)
        assert stream.error is not None
        status = stream.error.status
        self.report.refused[status] = self.report.refused.get(status, 0) + 1
        context.set_code(grpc.StatusCode[status])
        context.set_details(stream.error.message)

    async def _serve(self, stream: Stream, address: str, context: Context) -> None:
        """Return once the stream has an error. Raises ``StreamError`` or ``LimitReached``."""
        if self._is_ipv4_only and ":" in address:
            # grpcio takes 0.0.0.0 for [::], which would open the port to clients that HTTP never sees.
            raise StreamError("UNAVAILABLE", "xds_listen is an IPv4 address, and this client uses IPv6")
        stream_id = next(self._ids)
        metadata = context.invocation_metadata()
        headers = [(name.encode(), value.encode()) for name, value in metadata if name in TOKEN_HEADERS]
        opened = Opened(stream_id, address, headers, self._certificate_names(context))
        self._stream_limit.acquire(stream.client)
        self.streams[stream_id] = stream
        tasks: list[asyncio.Task[None]] = []
        is_announced = False
        try:
            await self._node.drain()
            self.send(opened)
            is_announced = True
            await stream.wakeup.wait()  # for the node's decision
            if stream.error is None:
                tasks.append(asyncio.create_task(self._read(stream, address, context)))
                await self._write(stream, context)
        finally:
            for task in tasks:
                task.cancel()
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
            from artemis.api.protocols.xds.certificates import weakness  # only TLS needs its 10 MB

            if reason := weakness(b"\n".join([pem, *properties.get("x509_pem_cert_chain", ())])):
                raise StreamError("UNAUTHENTICATED", f"the client certificate or its issuer {reason}")
        names = (*properties.get("x509_common_name", ()), *properties.get("x509_subject_alternative_name", ()))
        return sorted({name.decode(errors="replace") for name in names})

    async def _read(self, stream: Stream, address: str, context: Context) -> None:
        try:
            while (encoded := await context.read()) is not grpc.aio.EOF:
                self._on_request(stream, address, DiscoveryRequest.FromString(encoded))
                await self._node.drain()  # new names wait for the node, instead of piling up
        except DecodeError:
            stream.fail("INVALID_ARGUMENT", "the message is not a DiscoveryRequest")
        except LimitReached as exc:
            stream.fail("RESOURCE_EXHAUSTED", exc.message)
        except StreamError as exc:
            stream.fail(exc.status, exc.message)
        except ConnectionError:
            stream.fail("UNAVAILABLE", "the node has stopped")

    def _on_request(self, stream: Stream, address: str, request: DiscoveryRequest) -> None:
        # A current node ignores the client's version, which may be from before a restore or from another cluster.
        version = request.version_info
        if not self.state.is_current and version.isdecimal() and int(version[:20]) > self.topics.revision:
            raise StreamError("UNAVAILABLE", "this node may be out of date, and the client has a newer state")
        stream.on_request(request)
        if request.HasField("error_detail"):
            self.report.rejections += 1
            reason = request.error_detail.message[:REJECTION_CHARACTERS_MAX]
            self.report.last_rejection = f"{stream.node_id} at {address}: {reason!r}"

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
                del response  # thousands of streams may wait here
                await asyncio.sleep(RETRY_SECONDS)
                continue
            try:
                stream.mark_sent(response)
                self.report.responses += 1
                await context.write(response.encoded)
            finally:
                self._unread_limit.release(stream.client, min(size, self._unread_limit.client_capacity))
