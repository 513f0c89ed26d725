"""Entry point of the xDS process. It listens while its node is ready, and exits with the node.

Refusing streams would not be enough: a gRPC client retries on the same connection for as long as that is open. It tries
another member only if its next connection is refused, or gets no response within 250 ms (gRFC A61).
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
from functools import partial
from typing import NoReturn

import grpc
import msgspec
import uvloop

from artemis.api.config.addresses import Address
from artemis.api.jobs.frames import read_frame
from artemis.api.protocols.xds.messages import (
    TICK_S,
    FromNode,
    ListStreams,
    NodeState,
    Port,
    TlsSettings,
    Update,
    XdsServerSettings,
)
from artemis.api.protocols.xds.service import STREAMS_MAX, AggregatedDiscovery
from artemis.api.server import stderr
from artemis.api.server.interpreter import GrowthCollector, tune_interpreter
from artemis.consensus.tls.certificates import RevocationLists

SERVICE = "envoy.service.discovery.v3.AggregatedDiscoveryService"
REQUEST_BYTES_MAX = 1024 * 1024
SILENT_TICKS_MAX = 10
"""After this many ticks without a message, the node counts as stalled, and its clients are sent to other members."""
OUTDATED_TICKS_MAX = 60
"""A node that may be out of date disconnects its clients at this interval, unless no other member can serve them."""
MOVE_S = 2.0
"""How long an outdated node refuses or delays connections after it has disconnected its clients, so that they move to
another member. Clients reconnect after about a second."""
STOP_S = 0.5
"""Time for the streams to deliver their status before their connections are closed."""
OPTIONS = {
    "grpc.so_reuseport": 1,  # ``_serve`` binds a replacement server before it stops the old one
    "grpc.max_receive_message_length": REQUEST_BYTES_MAX,
    # Room for the largest JWT. From 8 KiB on, grpcio would refuse streams at random.
    "grpc.max_metadata_size": 20 * 1024,
    "grpc.absolute_max_metadata_size": 20 * 1024,
    "grpc.max_allowed_incoming_connections": STREAMS_MAX + 1_000,  # room to tell further clients why they are refused
    # When a member dies, all its clients arrive at once. By default, grpcio cancels some once 1,000 are waiting.
    "grpc.server.max_pending_requests": STREAMS_MAX,
    "grpc.server.max_pending_requests_hard_limit": STREAMS_MAX + 1_000,
    # A grpcio client has one connection for the streams of all its targets. Beyond this limit it would queue streams
    # silently, so the limit exceeds ``STREAMS_MAX``, at which the client gets an error.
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
    """Opens and closes the ports as the node's messages demand."""

    def __init__(self, setup: XdsServerSettings, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._ports = setup.ports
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
                        # Count towards closing the ports only if there are clients to move and another member may take
                        # them. Otherwise closing would only turn new clients away.
                        if message.is_current or message.alternative == "none" or not discovery.streams:
                            self._outdated_ticks = 0
                        else:
                            self._outdated_ticks += 1
                        self._has_state.set()
                    case TlsSettings():
                        self._tls = message
                    case Update():
                        discovery.on_update(message)
                    case ListStreams():
                        discovery.list_streams(message)
                    case _:
                        discovery.on_decision(message)

    async def listen(self) -> NoReturn:
        """Open the ports whenever the node is ready, and anew after each change of the TLS files."""
        while True:
            while self._problem(self._tls) is not None:
                await self._tick()
            for port in self._ports:
                _require_unused(Address(port.address))
            if await self._serve(self._tls) == _OUTDATED:
                await asyncio.sleep(MOVE_S)
                self._outdated_ticks = 0

    async def _serve(self, tls: TlsSettings | None) -> str:
        """Keep the ports open until a problem requires closing them, and return that problem."""
        servers = [self._create(port, tls) for port in self._ports]
        try:
            while True:
                for server in servers:
                    await server.start()
                self._discovery.report.is_listening = True
                while (problem := self._problem(tls)) is None:
                    await self._tick()
                for stream in self._discovery.streams.values():
                    stream.fail("UNAVAILABLE", problem)
                if problem != _OUTDATED or self._discovery.state.alternative == "ready":
                    return problem
                # This node may be partitioned, or the last member alive. So connections are delayed instead of refused:
                # they wait in the listen backlog of servers that are bound but not started. Clients that can reach
                # another member move there, and no call fails.
                previous = servers
                servers = [self._create(port, tls) for port in self._ports]
                await _stop(previous)
                await asyncio.sleep(MOVE_S)
                self._outdated_ticks = 0
        finally:
            self._discovery.report.is_listening = False
            await _stop(servers)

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
        report.problems = self._discovery.recent_problems()
        report.dropped_log_lines = stderr.dropped_lines()
        if self._silent_ticks < SILENT_TICKS_MAX:  # reports would pile up for a stalled node
            self._discovery.send(report)
        try:
            await asyncio.wait_for(self._has_state.wait(), TICK_S)
        except TimeoutError:
            self._silent_ticks += 1
        self._has_state.clear()

    def _create(self, port: Port, tls: TlsSettings | None) -> grpc.aio.Server:
        """Return a server that listens, but does not accept yet. A ``RuntimeError`` from binding ends the process."""
        method = grpc.stream_stream_rpc_method_handler(partial(self._discovery.serve, port))
        handler = grpc.method_handlers_generic_handler(SERVICE, {"StreamAggregatedResources": method})
        server = grpc.aio.server(handlers=[handler], options=list(OPTIONS.items()))
        if tls is None or port.setting == "xds_plain_listen":
            server.add_insecure_port(port.address)
            return server
        self._discovery.revoked = RevocationLists(tls.revocation_lists) if tls.revocation_lists else None
        client_cas = None if port.setting == "xds_tls_listen" else tls.client_cas
        credentials = grpc.ssl_server_credentials(
            [(tls.key, tls.certificate)], client_cas, require_client_auth=client_cas is not None
        )
        server.add_secure_port(port.address, credentials)
        return server


def _require_unused(address: Address) -> None:
    """Raise ``OSError`` if another process listens on an address. With ``SO_REUSEPORT``, both would get its clients."""
    with socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((address.host, address.port))


async def _stop(servers: list[grpc.aio.Server]) -> None:
    await asyncio.gather(*(server.stop(STOP_S) for server in servers))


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
