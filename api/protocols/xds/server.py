"""Entry point of the xDS process. It listens while its node is ready, and exits with the node.

Refusing streams would not be enough: a gRPC client retries on the same connection for as long as that is open, and only
a closed port sends it to another member.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
from typing import NoReturn

import grpc
import msgspec
import uvloop

from artemis.api.jobs.frames import read_frame
from artemis.api.protocols.xds.messages import TICK_SECONDS, FromNode, NodeState, TlsSettings, Update, XdsServerSettings
from artemis.api.protocols.xds.service import STREAMS_MAX, AggregatedDiscovery
from artemis.api.server import stderr
from artemis.api.server.interpreter import GrowthCollector, tune_interpreter
from artemis.consensus.tls.certificates import RevocationLists

SERVICE = "envoy.service.discovery.v3.AggregatedDiscoveryService"
REQUEST_BYTES_MAX = 1024 * 1024
SILENT_TICKS_MAX = 10
"""A node that has sent nothing for this long is stalled, and its clients are sent to other members."""
OUTDATED_TICKS_MAX = 60
"""A node that may be out of date closes its port briefly at this interval. It cannot tell whether it is cut off or the
cluster has no quorum: in the first case its clients move, and in the second they return."""
MOVE_SECONDS = 2.0
"""How long the port then stays closed. Clients reconnect after about a second."""
STOP_SECONDS = 0.5
"""Time for the streams to deliver their status before their connections are closed."""
OPTIONS = {
    "grpc.so_reuseport": 0,  # or a second node could bind the same address
    "grpc.max_receive_message_length": REQUEST_BYTES_MAX,
    "grpc.max_allowed_incoming_connections": STREAMS_MAX + 1_000,  # room to tell further clients why they are refused
    # When a member dies, all its clients arrive at once. By default, grpcio cancels some once 1,000 are waiting.
    "grpc.server.max_pending_requests": STREAMS_MAX,
    "grpc.server.max_pending_requests_hard_limit": STREAMS_MAX + 1_000,
    # grpcio has one connection for all its targets. Beyond this number it would queue them, and get no refusal.
    "grpc.max_concurrent_streams": STREAMS_MAX + 1_000,
    "grpc.server_handshake_timeout_ms": 10_000,
    "grpc.max_connection_idle_ms": 10_000,
    "grpc.keepalive_time_ms": 60_000,
    "grpc.http2.bdp_probe": 0,  # it would add a ping to each acknowledgement
    "grpc.enable_channelz": 0,
    "grpc.http2.max_pings_without_data": 0,
    "grpc.http2.min_ping_interval_without_data_ms": 5_000,  # the default of five minutes would drop Envoy's keepalives
}

_OUTDATED = "this node may be out of date; try another member"
_decoder = msgspec.msgpack.Decoder[FromNode](FromNode)


class XdsServer:
    """Opens and closes the port as the node's messages demand."""

    def __init__(self, setup: XdsServerSettings, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._address = setup.listen
        self._reader = reader
        self._discovery = AggregatedDiscovery(setup, writer)
        self._tls: TlsSettings | None = None
        self._silent_ticks = 0
        self._outdated_ticks = 0
        self._has_state = asyncio.Event()

    async def receive(self) -> None:
        """Apply the node's messages until it closes the connection."""
        discovery = self._discovery
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                message = await read_frame(self._reader, _decoder)
                self._silent_ticks = 0
                match message:
                    case NodeState():
                        discovery.state = message
                        discovery.topics.revision = message.revision
                        # Without streams, closing the port would only turn new clients away.
                        is_outdated = not message.is_current and bool(discovery.streams)
                        self._outdated_ticks = self._outdated_ticks + 1 if is_outdated else 0
                        self._has_state.set()
                    case TlsSettings():
                        self._tls = message
                    case Update():
                        discovery.topics.apply(message)
                    case _:
                        discovery.on_decision(message)

    async def listen(self) -> NoReturn:
        """Run a gRPC server whenever the node is ready, and a new one after each change of the TLS files."""
        while True:
            while self._problem(self._tls) is not None:
                await self._tick()
            tls = self._tls
            server = self._create(tls)
            await server.start()
            self._discovery.report.is_listening = True
            try:
                while (problem := self._problem(tls)) is None:
                    await self._tick()
                for stream in self._discovery.streams.values():
                    stream.fail("UNAVAILABLE", problem)
            finally:
                self._discovery.report.is_listening = False
                await server.stop(STOP_SECONDS)
            if problem == _OUTDATED:
                await asyncio.sleep(MOVE_SECONDS)
                self._outdated_ticks = 0

    def _problem(self, tls: TlsSettings | None) -> str | None:
        """Return why a server with these TLS settings must not run, or None."""
        if not self._discovery.state.is_ready:
            return "this node is not ready"
        if self._silent_ticks >= SILENT_TICKS_MAX:
            return "this node does not respond"
        if self._outdated_ticks >= OUTDATED_TICKS_MAX:
            return _OUTDATED
        if tls is not self._tls:
            return "the TLS settings of this node have changed"
        return None

    async def _tick(self) -> None:
        """Report to the node, and wait for its next state or for one tick."""
        report = self._discovery.report
        report.streams = len(self._discovery.streams)
        report.dropped_log_lines = stderr.dropped_lines()
        if self._silent_ticks < SILENT_TICKS_MAX:  # reports would pile up for a stalled node
            self._discovery.send(report)
        try:
            await asyncio.wait_for(self._has_state.wait(), TICK_SECONDS)
        except TimeoutError:
            self._silent_ticks += 1
        self._has_state.clear()

    def _create(self, tls: TlsSettings | None) -> grpc.aio.Server:
        """Return a bound server. Raises ``RuntimeError`` if the address is in use, which ends the process."""
        methods = {"StreamAggregatedResources": grpc.stream_stream_rpc_method_handler(self._discovery.serve)}
        handler = grpc.method_handlers_generic_handler(SERVICE, methods)
        server = grpc.aio.server(handlers=[handler], options=list(OPTIONS.items()))
        if tls is None:
            server.add_insecure_port(self._address)
            return server
        self._discovery.revoked = RevocationLists(tls.revocation_lists) if tls.revocation_lists else None
        credentials = grpc.ssl_server_credentials(
            [(tls.key, tls.certificate)], tls.client_cas, require_client_auth=tls.client_cas is not None
        )
        server.add_secure_port(self._address, credentials)
        return server


async def serve(setup: XdsServerSettings) -> None:
    """Serve xDS streams until the node closes its connection."""
    reader, writer = await asyncio.open_unix_connection(sock=socket.socket(fileno=setup.node_fd))
    server = XdsServer(setup, reader, writer)
    with contextlib.closing(writer):
        async with asyncio.TaskGroup() as tasks:
            listening = tasks.create_task(server.listen())
            await server.receive()
            listening.cancel()


async def _run(setup: XdsServerSettings) -> None:
    GrowthCollector().start()
    await serve(setup)


def main() -> None:
    """Run with ``XdsServerSettings``, in JSON, as the only argument."""
    stderr.install()
    tune_interpreter()
    uvloop.run(_run(msgspec.json.decode(sys.argv[1], type=XdsServerSettings)))


if __name__ == "__main__":
    main()
