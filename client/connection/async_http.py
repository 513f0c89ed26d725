"""An asyncio httpx transport for connections to nodes. Imported on first use, because httpcore is slow to load.

Unlike httpx's own transport, it bounds DNS lookups (``resolver``) and leaks no socket when a request is cancelled
during the TLS handshake. It also sends each request in one write.
"""

from __future__ import annotations

import ssl
import time
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import httpcore
import httpx

from artemis.client.connection.resolver import Resolver, split_timeout
from artemis.client.connection.sync_http import KEEP_ALIVE_S

_ERRORS = (httpcore.TimeoutException, httpcore.NetworkError, httpcore.ProtocolError, httpcore.UnsupportedProtocol)


class _CoalescingStream(httpcore.AsyncNetworkStream):
    """Holds writes back until the next read. Head and body in separate packets would wake the node twice."""

    def __init__(self, stream: httpcore.AsyncNetworkStream) -> None:
        self._stream = stream
        self._unsent: list[bytes] = []
        self._write_timeout: float | None = None

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:
        self._unsent.append(buffer)
        self._write_timeout = timeout

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        if self._unsent:
            data, self._unsent = b"".join(self._unsent), []
            with suppress(httpcore.WriteError):  # as in httpcore: the peer may have responded before it closed
                await self._stream.write(data, self._write_timeout)
        return await self._stream.read(max_bytes, timeout)

    async def start_tls(
        self, ssl_context: ssl.SSLContext, server_hostname: str | None = None, timeout: float | None = None
    ) -> httpcore.AsyncNetworkStream:
        return _CoalescingStream(await self._stream.start_tls(ssl_context, server_hostname, timeout))

    async def aclose(self) -> None:
        await self._stream.aclose()

    def get_extra_info(self, info: str) -> Any:
        return self._stream.get_extra_info(info)


class _ResolvingBackend(httpcore.AnyIOBackend):
    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver
        self.latest_stream: httpcore.AsyncNetworkStream | None = None
        """Tracked for ``aclose``: the pool does not know a connection until its TLS handshake completes."""

    async def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,
        local_address: str | None = None,
        socket_options: Iterable[httpcore.SOCKET_OPTION] | None = None,
    ) -> httpcore.AsyncNetworkStream:
        total_s = timeout or 0.0
        deadline = time.monotonic() + total_s
        try:
            addresses = await self._resolver.addresses_async(host, total_s / 2)
        except TimeoutError as exc:
            raise httpcore.ConnectTimeout(str(exc)) from exc
        except OSError as exc:
            raise httpcore.ConnectError(str(exc)) from exc
        for address, timeout_s, is_last in split_timeout(addresses, deadline):
            try:
                self.latest_stream = await super().connect_tcp(address, port, timeout_s, local_address, socket_options)
            except (httpcore.ConnectError, httpcore.ConnectTimeout) as exc:
                if is_last:
                    raise type(exc)(_root_cause(exc)) from exc
            else:
                return _CoalescingStream(self.latest_stream)
        raise AssertionError("a name without addresses")


def _root_cause(exc: BaseException) -> str:
    """Return the OS error, which anyio hides behind "All connection attempts failed"."""
    while exc.__cause__ is not None:
        exc = exc.__cause__
    return "Connection refused" if isinstance(exc, ConnectionRefusedError) else str(exc)


class _ResponseStream(httpx.AsyncByteStream):
    def __init__(self, response: httpcore.Response) -> None:
        self._response = response

    async def __aiter__(self) -> AsyncIterator[bytes]:
        with _translate_errors():
            async for chunk in self._response.aiter_stream():
                yield chunk

    async def aclose(self) -> None:
        await self._response.aclose()


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except _ERRORS as exc:  # httpx's exceptions have the same names as httpcore's
        raise getattr(httpx, type(exc).__name__)(str(exc)) from exc


class AsyncTransport(httpx.AsyncBaseTransport):
    """The connections of one ``httpx.AsyncClient``. Serves one request at a time."""

    def __init__(self, tls: ssl.SSLContext, resolver: Resolver) -> None:
        self._backend = _ResolvingBackend(resolver)
        self._pool = httpcore.AsyncConnectionPool(
            ssl_context=tls, keepalive_expiry=KEEP_ALIVE_S, network_backend=self._backend
        )

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send ``request`` and read the response headers. Raises httpx exceptions."""
        url, headers, content = str(request.url), request.headers.raw, await request.aread()
        sent = httpcore.Request(request.method, url, headers=headers, content=content, extensions=request.extensions)
        with _translate_errors():
            response = await self._pool.handle_async_request(sent)
        return httpx.Response(response.status, headers=response.headers, stream=_ResponseStream(response))

    async def aclose(self) -> None:
        await self._pool.aclose()
        if self._backend.latest_stream is not None:
            await self._backend.latest_stream.aclose()
