"""Sends reads to an application through the HTTP server, so that their repeats are served from plans."""

from __future__ import annotations

import asyncio
import re
import ssl
from contextlib import suppress
from functools import cache

import httpx
import trustme
from uvicorn.server import ServerState

from artemis.api.http.repeated_reads import RepeatedRead
from artemis.api.server.http_protocol import HttpProtocol
from artemis.api.server.lifecycle import uvicorn_config
from artemis.consensus.tls.connection import TlsConnection
from tests.support.cache_comparison import StaleResponse, headers_of
from tests.support.client_tls import server_side
from tests.support.transports import PEER, ToldTransport


def config_of(app):
    return uvicorn_config(app, connections_max=1_000, keep_alive_s=3_600, shutdown_timeout_s=1)


class Connection(HttpProtocol):
    """An open connection without a socket."""

    def __init__(self, config, peer=PEER):
        super().__init__(config=config, server_state=ServerState(), app_state={})
        self._responded = asyncio.Event()
        self._open(ToldTransport(peer))

    def _open(self, tcp):
        self.connection_made(tcp)

    def on_response_complete(self):
        super().on_response_complete()
        self._responded.set()

    async def send(self, request):
        self.transport.written = b""
        self._responded.clear()
        self.data_received(request)
        await self._responded.wait()
        return self.transport.written

    def has_read_plan(self, request):
        return isinstance(self.plans.find(request), RepeatedRead)


@cache
def _tls_contexts():
    authority, client = trustme.CA(), ssl.create_default_context()
    client.check_hostname = False
    authority.configure_trust(client)
    return server_side(authority), client


class SecureConnection(Connection):
    """The same behind the node's TLS layer."""

    def _open(self, tcp):
        server, client = _tls_contexts()
        self._tcp = tcp
        self._tls = TlsConnection(server, self, print)
        self._tls.connection_made(tcp)
        self._to_client, self._to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._client = client.wrap_bio(self._to_client, self._to_server)
        for _ in range(2):
            with suppress(ssl.SSLWantReadError):
                self._client.do_handshake()
            self._tls.data_received(self._to_server.read())
            self._to_client.write(tcp.written)
            tcp.written = b""

    async def send(self, request):
        self._responded.clear()
        self._client.write(request)
        self._tls.data_received(self._to_server.read())
        await self._responded.wait()
        while self._tls.get_write_buffer_size():  # noqa: ASYNC110 - a large response is encrypted in steps
            await asyncio.sleep(0)
        self._to_client.write(self._tcp.written)
        self._tcp.written = response = b""
        with suppress(ssl.SSLWantReadError):
            while piece := self._client.read(1 << 20):
                response += piece
        return response


def encode(method, target, headers, body):
    lines = b"".join(b"%b: %b\r\n" % header for header in headers)
    return b"%b %b HTTP/1.1\r\n%b\r\n%b" % (method, target, lines, body)


class PlanComparison:
    """Compares the responses on connections that stay open with those on new ones, whose first request always reaches
    its handler.

    All calls of ``run`` must use the same event loop.
    """

    def __init__(self, app, reads):
        self._config = config_of(app)
        self._reference_config = config_of(app)
        """That of another server, whose requests do not renew the plans under test."""
        self._reads = reads
        self._connections = {}
        self.planned = set()
        """The reads that were served without their handler at least once."""

    async def run(self, secrets, encodings=("gzip", "identity")):
        for caller, secret in secrets.items():
            for encoding in encodings:
                if (secret, encoding) not in self._connections:
                    self._connections[secret, encoding] = Connection(self._config)
                for read in self._reads:
                    method = b"POST" if read.body else b"GET"
                    request = encode(method, read.target.encode(), headers_of(read, secret, encoding), read.body)
                    await self._compare(self._connections[secret, encoding], request, read, caller)

    async def _compare(self, connection, request, read, caller):
        new = Connection(self._reference_config)
        handled = await new.send(request)
        new.connection_lost(None)
        cycle = connection.cycle
        repeated = await connection.send(request)
        if connection.cycle is cycle:
            self.planned.add(read)
            if repeated != handled:
                raise StaleResponse(read, caller, repeated, handled)

    def close(self):
        for connection in self._connections.values():
            connection.connection_lost(None)


_PLANNED_READS = re.compile(r"/(discovery/(lookup|service|prometheus|traefik)(\.json)?$|keys/get$|v1/|eureka/)")


async def send_twice(transport: httpx.ASGITransport, request: httpx.Request, connection_type) -> httpx.Response | None:
    """Send a read, and again if it has got a plan. Returns the last response, or None for other requests."""
    is_read = request.method == "GET" or (request.method == "POST" and "/discovery/" in request.url.path)
    waits = "index" in request.url.params or "hash" in request.url.params
    if not is_read or waits or "transfer-encoding" in request.headers or not _PLANNED_READS.search(request.url.path):
        return None
    sent = encode(request.method.encode(), request.url.raw_path, request.headers.raw, await request.aread())
    connection = connection_type(config_of(transport.app), transport.client)
    try:
        response = await connection.send(sent)
        if connection.has_read_plan(sent):
            response = await connection.send(sent)
    finally:
        connection.connection_lost(None)
    head, _, body = response.partition(b"\r\n\r\n")
    status_line, *lines = head.split(b"\r\n")
    headers = [line.split(b": ", 1) for line in lines]
    if [b"transfer-encoding", b"chunked"] in headers:
        return None  # a streamed response gets no plan
    return httpx.Response(int(status_line.split()[1]), headers=headers, stream=httpx.ByteStream(body))
