"""One cluster of the agreement test, as its clients reach it."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter
from contextlib import asynccontextmanager
from typing import NamedTuple

import dns.message
import orjson
from websockets.asyncio.client import connect

from artemis.api.protocols.common.targets import SkippedInstances
from artemis.api.protocols.dns.directory import NameDirectory
from artemis.api.protocols.dns.messages import NameQuery
from artemis.api.protocols.dns.rotation import Rotation
from artemis.api.protocols.dns.wire import HEADER_BYTES, parse_query
from artemis.api.protocols.dns.zone import Zone
from artemis.api.server.lifecycle import uvicorn_config
from artemis.api.service.discovery.filters import DiscoveryFilters
from tests.support.http import ADMIN
from tests.support.sockets import _Server

_HEADERS = {**ADMIN, "host": "node.test", "accept": "application/json", "content-type": "application/json"}


class Response(NamedTuple):
    status: int
    headers: dict[bytes, bytes]
    body: bytes

    def json(self):
        return orjson.loads(self.body)


class Site:
    """Calls the application directly, because a step makes hundreds of requests. Only WebSockets use a server."""

    def __init__(self, region, other):
        """``region`` is one of ``linked_regions``. ``other`` is the name of the region that it imports."""
        self.region, self.name, self.other = region, region.name, other
        self.paths = set()
        """Every path that was requested."""
        self.agent_services = set()
        """The service and number of each instance that was registered through Consul's agent API."""
        self.catalog_reports = Counter()
        """By instance id: how often a verdict was written to Consul's catalog, which registers the instance again."""
        self._changed_at, self._revision = [], 0
        region.node.on_applied(self._on_applied)
        self._directory = NameDirectory(region.node, SkippedInstances(), self.name, DiscoveryFilters({}))
        self._zone = Zone("artemis", self.name, 0)
        self._records = {}
        self._listener = socket.create_server(("127.0.0.1", 0))
        # Connections inherit this. While Nagle's algorithm holds a ping back, virtual time would pass its timeout.
        self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        config = uvicorn_config(region.app, connections_max=100, keep_alive_s=5, shutdown_timeout_s=1)
        self._server = _Server(config)
        self._serving = region.world.loop.create_task(self._server.serve([self._listener]))

    def _on_applied(self, _index):
        if self._revision != (revision := self.region.node.registry.revision):
            self._changed_at, self._revision = [*self._changed_at[-1:], self.region.world.loop.time()], revision

    def is_amid_changes(self):
        """Whether several log entries have changed something at this instant."""
        return self._changed_at == [self.region.world.loop.time()] * 2

    async def close(self):
        self._server.should_exit = True
        await self._serving
        self._listener.close()

    async def send(self, method, target, body=None, *, client="127.0.0.1", headers=None):
        path, _, query = target.partition("?")
        self.paths.add(path)
        content = b"" if body is None else orjson.dumps(body)
        sent = {**_HEADERS, "content-length": str(len(content)), **(headers or {})}
        scope = {
            "type": "http",
            "http_version": "1.1",
            "scheme": "http",
            "method": method,
            "path": path,
            "raw_path": path.encode(),
            "root_path": "",
            "query_string": query.encode(),
            "headers": [(name.encode(), value.encode()) for name, value in sent.items()],
            "client": (client, 40_000),
            "server": ("node.test", 80),
        }
        unread, messages = [{"type": "http.request", "body": content}], []

        async def receive():
            return unread.pop() if unread else await asyncio.Future()

        async def send(message):
            messages.append(message)

        await self.region.app(scope, receive, send)
        start, *parts = messages
        return Response(start["status"], dict(start["headers"]), b"".join(part.get("body", b"") for part in parts))

    async def call(self, method, target, body=None, **options):
        """A request that must succeed. Returns its JSON, if any."""
        response = await self.send(method, target, body, **options)
        found = response.json() if response.body else None
        fields = found if isinstance(found, dict) else {}
        status = fields.get("response_status") or fields.get("responseStatus") or {}
        is_success = response.status < 300 and status.get("error_code", status.get("errorCode")) in (None, "success")
        assert is_success, f"{self.name}: {method} {target} {body}: {response.status} {response.body}"
        return found

    async def get(self, target, **options):
        return await self.call("GET", target, **options)

    async def post(self, target, body, **options):
        return await self.call("POST", target, body, **options)

    def open(self, target):
        self.paths.add(target.partition("?")[0])
        uri = f"ws://127.0.0.1:{self._listener.getsockname()[1]}{target}"
        return connect(uri, additional_headers=ADMIN, ping_interval=None, compression=None, proxy=None)

    @asynccontextmanager
    async def stream(self, target):
        """The lines of a streamed watch. With HTTP/1.0 they come without chunks."""
        reader, writer = await asyncio.open_connection(*self._listener.getsockname(), limit=1 << 24)
        headers = "".join(f"{name}: {value}\r\n" for name, value in {**ADMIN, "x-artemis-stream": 10_000}.items())
        writer.write(f"GET {target} HTTP/1.0\r\n{headers}\r\n".encode())
        try:
            assert b"application/x-ndjson" in await reader.readuntil(b"\r\n\r\n")
            yield reader
        finally:
            writer.close()

    async def resolve(self, name, rdtype):
        """The records of a name in the zone. Like the DNS process, it keeps a result until the node replaces it."""
        version, records = self._records.get((name, rdtype), (0, []))
        found = await self._directory.find(NameQuery(name, False, version))
        if found is not None:
            query = dns.message.make_query(f"{name}.artemis.", rdtype).to_wire()
            encoded = self._zone.answer(parse_query(query, over_tcp=True), found)
            tail = Rotation(encoded).next_answers() + encoded.rest
            response = dns.message.from_wire(query[:2] + encoded.head + query[HEADER_BYTES:] + tail)
            records = [record for each in response.answer for record in each]
            self._records[name, rdtype] = found.version, records
        return records
