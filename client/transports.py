"""httpx transports that call services by name, under the rules of ``service_calls``."""

from __future__ import annotations

import asyncio
import os

import httpx

from artemis.client.aio import AsyncArtemisClient
from artemis.client.connection.options import is_of_httpx2
from artemis.client.discovery.balancer import Strategy
from artemis.client.runtime.blocking import run_sync
from artemis.client.service_calls import (
    KEEPALIVE_S,
    Endpoint,
    Failure,
    NoUsableUrl,
    ServiceCall,
    ServiceRouter,
    check_client,
    service_id_of,
)
from artemis.client.sync import ArtemisClient
from artemis.errors import ArtemisError, InvalidInput
from artemis.weights import CANARY

_LIMITS = httpx.Limits(max_connections=100, max_keepalive_connections=20, keepalive_expiry=KEEPALIVE_S)


class ServiceTransport(httpx.BaseTransport):
    """An ``httpx.Client`` transport that calls services by name.

    ``prefer_zone``, ``strategy`` and ``rule`` are passed to ``ServiceView.pick``. ``transport`` sends the requests;
    pass an ``httpx.HTTPTransport`` to configure certificates, limits or HTTP/2. Closing this transport does not
    close ``client``.

    Raises ``InvalidInput``.
    """

    def __init__(
        self,
        client: ArtemisClient,
        *,
        prefer_zone: str | None = None,
        strategy: Strategy = "round-robin",
        rule: str | None = CANARY,
        transport: httpx.BaseTransport | None = None,
    ) -> None:
        check_client(client, ArtemisClient)
        if transport is not None and not hasattr(transport, "handle_request"):
            raise InvalidInput("transport", f"must be a blocking httpx transport, not {type(transport).__name__}")
        self._client = client
        self._custom_transport = transport
        self._router = ServiceRouter(prefer_zone, strategy, rule)
        self._default_transports: dict[int, httpx.BaseTransport] = {}
        """By process id. An inherited one is never closed, because the parent still uses its connections."""

    def _transport(self) -> httpx.BaseTransport:
        """Return the transport of this process. It is created late, because gevent may have yet to patch ``ssl``."""
        if self._custom_transport is not None:
            return self._custom_transport
        pid = os.getpid()
        if pid not in self._default_transports:
            self._default_transports.setdefault(pid, httpx.HTTPTransport(limits=_LIMITS))
        return self._default_transports[pid]

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send ``request`` to an instance of the service that its URL names."""
        url = request.url
        service_id = _service_id_of(request)
        if service_id is None:
            return self._transport().handle_request(request)
        try:
            call = self._router.begin(service_id, url.scheme)
            if call is None:
                call = self._router.begin_first(service_id, url.scheme, self._client.follow(service_id))
        except ArtemisError as exc:
            raise _no_instance_error(exc) from exc
        while True:
            try:
                response = self._transport().handle_request(_rewrite_request(request, call))
            except httpx.TransportError as exc:
                run_sync(_retry_or_raise(request, call, exc))
            else:
                return _rewrite_response(response, request, call)

    def close(self) -> None:
        """Close the connections to services."""
        transport = self._custom_transport or self._default_transports.get(os.getpid())
        if transport is not None:
            transport.close()


class AsyncServiceTransport(httpx.AsyncBaseTransport):
    """An ``httpx.AsyncClient`` transport that calls services by name. Arguments are as for ``ServiceTransport``."""

    def __init__(
        self,
        client: AsyncArtemisClient,
        *,
        prefer_zone: str | None = None,
        strategy: Strategy = "round-robin",
        rule: str | None = CANARY,
        transport: httpx.AsyncBaseTransport | None = None,
    ) -> None:
        check_client(client, AsyncArtemisClient)
        if transport and not hasattr(transport, "handle_async_request"):
            raise InvalidInput("transport", f"must be an asynchronous httpx transport, not {type(transport).__name__}")
        self._client = client
        self._transport = transport or httpx.AsyncHTTPTransport(limits=_LIMITS)
        self._is_custom = transport is not None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._router = ServiceRouter(prefer_zone, strategy, rule)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send ``request`` to an instance of the service that its URL names."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._move_to(loop)
        url = request.url
        service_id = _service_id_of(request)
        if service_id is None:
            return await self._transport.handle_async_request(request)
        try:
            call = self._router.begin(service_id, url.scheme)
            if call is None:
                call = self._router.begin_first(service_id, url.scheme, await self._client.follow(service_id))
        except ArtemisError as exc:
            raise _no_instance_error(exc) from exc
        while True:
            try:
                response = await self._transport.handle_async_request(_rewrite_request(request, call))
            except httpx.TransportError as exc:
                await _retry_or_raise(request, call, exc)
            else:
                return _rewrite_response(response, request, call)

    def _move_to(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._loop is not None and self._loop.is_closed() and not self._is_custom:
            self._transport = httpx.AsyncHTTPTransport(limits=_LIMITS)  # the old connections have ended with their loop
        self._router.forget_views()
        self._loop = loop

    async def aclose(self) -> None:
        """Close the connections to services."""
        await self._transport.aclose()


class _InstanceUrl(httpx.URL):
    """A URL that is parsed only on demand, which would add 5 % to a call.

    httpx's own transports read just the four parts that this class has as plain attributes.
    """

    raw_scheme = b""
    raw_host = b""
    port: int | None = None
    raw_path = b""

    def __init__(self, endpoint: Endpoint, raw_path: bytes) -> None:
        self.raw_scheme = endpoint.scheme.encode()
        self.raw_host = endpoint.host.encode()
        self.port = endpoint.explicit_port
        self.raw_path = endpoint.base_path.encode() + raw_path
        self._origin = (endpoint.scheme, endpoint.authority)

    def __getattr__(self, name: str) -> object:
        """Parse the URL when a method of the base class first misses its state."""
        if not name.startswith("__"):
            scheme, authority = self._origin
            super().__init__(f"{scheme}://{authority}{self.raw_path.decode()}")
        return super().__getattribute__(name)


def _service_id_of(request: httpx.Request) -> str | None:
    if type(request) is not httpx.Request and is_of_httpx2(request):
        raise TypeError("Artemis's service transports work with httpx, not with httpx2; use a client of httpx")
    url = request.url
    return service_id_of(url.scheme, url.host, url.port)


def _no_instance_error(error: ArtemisError) -> httpx.TransportError:
    if isinstance(error, NoUsableUrl):
        return httpx.UnsupportedProtocol(str(error))
    return httpx.ConnectError(str(error))


def _rewrite_request(request: httpx.Request, call: ServiceCall) -> httpx.Request:
    """Return a copy of ``request`` that is addressed to the call's endpoint, with its share of the connect timeout."""
    url = request.url
    extensions = request.extensions
    if timeouts := extensions.get("timeout"):
        call.connect_timeout_s = timeouts.get("connect")
        extensions = {**extensions, "timeout": {**timeouts, "connect": call.attempt_connect_s()}}
    rewritten = httpx.Request(
        request.method, url, headers=request.headers, stream=request.stream, extensions=extensions
    )
    rewritten.url = _InstanceUrl(call.endpoint, url.raw_path)
    # Replace the header only if it is the one that httpx derives from the URL. The first test is a faster shortcut.
    if (b"Host", url.raw_host) in request.headers.raw or request.headers.get("host") == url.netloc.decode():
        rewritten.headers["Host"] = call.endpoint.authority
    return rewritten


def _rewrite_response(response: httpx.Response, request: httpx.Request, call: ServiceCall) -> httpx.Response:
    if "location" in response.headers:
        response.headers["location"] = call.rewrite_location(response.headers["location"], str(request.url))
    return response


async def _retry_or_raise(request: httpx.Request, call: ServiceCall, error: httpx.TransportError) -> None:
    can_replay_body = isinstance(request.stream, httpx.ByteStream)
    if not await call.retry(_classify(error), request.method, can_replay_body=can_replay_body):
        raise type(error)(call.describe(error)) from error


def _classify(error: httpx.TransportError) -> Failure:
    if isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
        return Failure.NOT_SENT
    if isinstance(error, httpx.NetworkError | httpx.RemoteProtocolError):
        return Failure.BROKEN
    if isinstance(error, httpx.PoolTimeout | httpx.UnsupportedProtocol | httpx.LocalProtocolError):
        return Failure.LOCAL
    return Failure.NO_RESPONSE
