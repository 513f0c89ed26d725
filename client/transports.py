"""httpx transports that call services by name, under the rules of ``service_calls``."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable

import httpx

from artemis.client.aio import AsyncArtemisClient
from artemis.client.connection.options import is_of_httpx2
from artemis.client.discovery.balancer import Strategy
from artemis.client.discovery.views import ServiceView
from artemis.client.runtime.blocking import run_sync
from artemis.client.service_calls import (
    KEEPALIVE_S,
    Failure,
    NoUsableUrl,
    PickOptions,
    ServiceCall,
    check_client,
    service_id_of,
)
from artemis.client.sync import ArtemisClient
from artemis.errors import ArtemisError, InvalidInput
from artemis.weights import CANARY

_LIMITS = httpx.Limits(max_connections=100, max_keepalive_connections=20, keepalive_expiry=KEEPALIVE_S)

FollowFunction = Callable[[str], Awaitable[ServiceView]]
SendFunction = Callable[[httpx.Request], Awaitable[httpx.Response]]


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
        self._options = PickOptions(prefer_zone, strategy, rule)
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

        async def follow(service_id: str) -> ServiceView:
            return self._client.follow(service_id)

        async def send(rewritten: httpx.Request) -> httpx.Response:
            return self._transport().handle_request(rewritten)

        return run_sync(_send_by_name(request, follow, send, self._options))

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
        self._options = PickOptions(prefer_zone, strategy, rule)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send ``request`` to an instance of the service that its URL names."""
        if self._loop is not None and self._loop.is_closed() and not self._is_custom:
            self._transport = httpx.AsyncHTTPTransport(limits=_LIMITS)  # the old connections have ended with their loop
        self._loop = asyncio.get_running_loop()
        send = self._transport.handle_async_request
        return await _send_by_name(request, self._client.follow, send, self._options)

    async def aclose(self) -> None:
        """Close the connections to services."""
        await self._transport.aclose()


async def _send_by_name(
    request: httpx.Request, follow: FollowFunction, send: SendFunction, options: PickOptions
) -> httpx.Response:
    if type(request) is not httpx.Request and is_of_httpx2(request):
        raise TypeError("Artemis's service transports work with httpx, not with httpx2; use a client of httpx")
    url = request.url
    service_id = service_id_of(url.scheme, url.host, url.port)
    if service_id is None:
        return await send(request)
    try:
        call = ServiceCall(await follow(service_id), options, url.scheme)
    except NoUsableUrl as exc:
        raise httpx.UnsupportedProtocol(str(exc)) from exc
    except ArtemisError as exc:
        raise httpx.ConnectError(str(exc)) from exc
    call.connect_timeout_s = request.extensions.get("timeout", {}).get("connect")
    while True:
        try:
            response = await send(_rewrite_request(request, call))
        except httpx.TransportError as exc:
            can_replay_body = isinstance(request.stream, httpx.ByteStream)
            if not call.retry(_classify(exc), request.method, can_replay_body=can_replay_body):
                raise type(exc)(call.describe(exc)) from exc
        else:
            if "location" in response.headers:
                response.headers["location"] = call.rewrite_location(response.headers["location"], str(url))
            return response


def _rewrite_request(request: httpx.Request, call: ServiceCall) -> httpx.Request:
    """Address ``request`` to the call's endpoint."""
    url = httpx.URL(call.endpoint.base_url + request.url.raw_path.decode("ascii"))
    extensions = dict(request.extensions)
    if call.connect_timeout_s is not None:
        extensions["timeout"] = {**extensions["timeout"], "connect": call.attempt_connect_s()}
    rewritten = httpx.Request(
        request.method, url, headers=request.headers, stream=request.stream, extensions=extensions
    )
    if request.headers.get("host") == request.url.netloc.decode("ascii"):
        rewritten.headers["host"] = call.endpoint.authority
    return rewritten


def _classify(error: httpx.TransportError) -> Failure:
    if isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):
        return Failure.NOT_SENT
    if isinstance(error, httpx.NetworkError | httpx.RemoteProtocolError):
        return Failure.BROKEN
    if isinstance(error, httpx.PoolTimeout | httpx.UnsupportedProtocol | httpx.LocalProtocolError):
        return Failure.LOCAL
    return Failure.NO_RESPONSE
