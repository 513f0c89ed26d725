"""The network between two simulated regions, as an httpx transport for the importers of one of them."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable

import h11
import httpx

from tests.simulation.harness.http import Connection, Frontends
from tests.simulation.harness.world import World


class Wan:
    """The routes from the nodes of an importer to those of its exporter."""

    def __init__(self, world: World, exporter: Callable[[], Frontends]) -> None:
        """``exporter`` returns the exporter's current servers. It is a callable because a restore replaces them."""
        self.rng = world.stream("wan")
        self.exporter = exporter
        self.cuts = Counter[tuple[str, str]]()
        """Number of active cuts by (importing node, exporting node). An affected connection is blackholed for good."""
        self.reset_share = 0.0
        """Probability, per response segment, that the connection is reset partway through it."""
        self.whole_revisions: set[int] = set()
        """Revisions of the full (not incremental) exports whose response headers have arrived."""


class WanTransport(httpx.AsyncBaseTransport):
    """HTTP/1.1 with one connection per request."""

    def __init__(self, wan: Wan, node: str) -> None:
        self._wan = wan
        self._node = node

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        exchange = _Exchange(self._wan, (self._node, request.url.host), request)
        try:
            head = await exchange.next_event()
        except BaseException:
            await exchange.aclose()
            raise
        assert isinstance(head, h11.Response)
        response = httpx.Response(head.status_code, headers=list(head.headers), stream=exchange)
        if response.is_success and "cursor" not in request.url.params:
            self._wan.whole_revisions.add(int(response.headers["x-artemis-revision"]))
        return response


class _Exchange(httpx.AsyncByteStream):
    """One request, and the body of its response."""

    def __init__(self, wan: Wan, route: tuple[str, str], request: httpx.Request) -> None:
        self._wan = wan
        self._route = route
        self._http = h11.Connection(h11.CLIENT)
        head = h11.Request(method=request.method, target=request.url.raw_path, headers=request.headers.raw)
        self._request = self._http.send(head) + self._http.send(h11.EndOfMessage())
        self._has_news = asyncio.Event()
        self._is_silent = False
        self._error: httpx.TransportError | None = None
        self._connection = Connection(wan.exporter(), route[1], wan.rng, self._on_opened)
        self._connection.data, self._connection.ended = self._on_data, self._on_ended

    async def next_event(self) -> object:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            if self._error is not None:
                raise self._error
            self._has_news.clear()
            await self._has_news.wait()
        return event

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while isinstance(event := await self.next_event(), h11.Data):
            yield bytes(event.data)

    async def aclose(self) -> None:
        self._connection.close(silently=not self._passes())

    def _passes(self) -> bool:
        self._is_silent |= self._wan.cuts[self._route] > 0
        return not self._is_silent

    def _on_opened(self, listening: bool) -> None:
        if not self._passes():
            return
        if listening:
            self._connection.send(self._request)
        else:
            self._fail(httpx.ConnectError("connection refused"))

    def _on_data(self, data: bytes, _written_at: float) -> None:
        if not self._passes():
            return
        if self._wan.rng.random() < self._wan.reset_share:
            data = data[: self._wan.rng.randrange(len(data) + 1)]
            self._connection.close()
            self._on_ended()
        if data:
            self._http.receive_data(data)
            self._has_news.set()

    def _on_ended(self) -> None:
        if self._passes():
            self._fail(httpx.ReadError("connection reset"))

    def _fail(self, error: httpx.TransportError) -> None:
        self._error = error
        self._has_news.set()
