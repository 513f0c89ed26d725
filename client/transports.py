"""httpx transports that resolve service names: ``http://orders/api/7`` goes to an instance of ``orders``.

- The instance's URL supplies scheme, host and port. Its path is prepended to the request's path.
- ``https://orders`` goes only to instances with an ``https`` URL, ``http://orders`` to any.
- A URL with a port or an IP address is not a service name, and is called directly.
- A request that cannot connect is retried at other addresses, once each. So is a GET, HEAD or OPTIONS whose connection
  breaks before the response. No other request is sent twice.
- Each connection attempt may use half of the remaining connect timeout.
- ``Host`` is the instance's address, unless the caller has set another.
- Redirects to the same instance are rewritten to the service name.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple
from urllib.parse import unquote

import httpx

from artemis.client.aio import AsyncArtemisClient
from artemis.client.connection.options import is_of_httpx2
from artemis.client.discovery.balancer import Address, Strategy, address_of
from artemis.client.discovery.views import ServiceView
from artemis.client.runtime.blocking import run_sync
from artemis.client.sync import ArtemisClient
from artemis.errors import ArtemisError
from artemis.model import Instance
from artemis.weights import CANARY

# Idle connections are closed before uvicorn does it, after 5 s. A request sent at that moment would fail.
_LIMITS = httpx.Limits(max_connections=100, max_keepalive_connections=20, keepalive_expiry=4.0)

_PORT_MAX = 65_535
_SAFE_METHODS = ("GET", "HEAD", "OPTIONS")
_NOT_SENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.UnsupportedProtocol)
_LOCAL_ERRORS = (httpx.PoolTimeout, httpx.UnsupportedProtocol)

FollowFunction = Callable[[str], Awaitable[ServiceView]]
SendFunction = Callable[[httpx.Request], Awaitable[httpx.Response]]


class _PickOptions(NamedTuple):
    prefer_zone: str | None
    strategy: Strategy
    rule: str | None


class ServiceTransport(httpx.BaseTransport):
    """An ``httpx.Client`` transport that calls services by name.

    ``prefer_zone``, ``strategy`` and ``rule`` are passed to ``ServiceView.pick``. ``transport`` sends the requests;
    pass an ``httpx.HTTPTransport`` to configure certificates, limits or HTTP/2. Closing this transport does not
    close ``client``.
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
        self._client = client
        self._custom_transport = transport
        self._options = _PickOptions(prefer_zone, strategy, rule)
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
        self._client = client
        self._transport = transport or httpx.AsyncHTTPTransport(limits=_LIMITS)
        self._is_custom = transport is not None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._options = _PickOptions(prefer_zone, strategy, rule)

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
    request: httpx.Request, follow: FollowFunction, send: SendFunction, options: _PickOptions
) -> httpx.Response:
    if is_of_httpx2(request):
        raise TypeError("Artemis's service transports work with httpx, not with httpx2; use a client of httpx")
    if _is_address(request.url):
        return await send(request)
    prefer_zone, strategy, rule = options
    try:
        service = await follow(unquote(request.url.host))
        instance = service.pick(prefer_zone=prefer_zone, strategy=strategy, rule=rule)
    except ArtemisError as exc:
        raise httpx.ConnectError(str(exc)) from exc
    connect_s = request.extensions.get("timeout", {}).get("connect")
    connect_deadline = math.inf if connect_s is None else time.monotonic() + connect_s
    tried: set[Address] = set()
    while True:
        tried.add(address_of(instance))
        began = time.monotonic()
        try:
            rewritten = _rewrite_request(request, instance, connect_deadline - time.monotonic())
            response = await send(rewritten)
        except httpx.TransportError as exc:
            if not isinstance(exc, _LOCAL_ERRORS):
                service.report_failure(instance, took_s=time.monotonic() - began)
            may_retry = _may_retry(request, exc) and time.monotonic() < connect_deadline
            other = service.pick_untried(prefer_zone, strategy, tried, rule) if may_retry else None
            if other is None:
                text = f"service {service.service_id!r}, instance {instance.instance_id!r}, attempt {len(tried)}: {exc}"
                raise type(exc)(text) from exc
            instance = other
        else:
            _rewrite_redirect(response, rewritten.url, request.url)
            return response


def _is_address(url: httpx.URL) -> bool:
    try:
        ip_address(url.host)
    except ValueError:
        return url.port is not None
    return True


def _may_retry(request: httpx.Request, error: httpx.TransportError) -> bool:
    """Whether nothing was sent, or the request is safe to repeat and its body can be replayed."""
    if isinstance(error, _NOT_SENT):
        return True
    is_broken = isinstance(error, httpx.NetworkError | httpx.RemoteProtocolError)
    return is_broken and request.method in _SAFE_METHODS and isinstance(request.stream, httpx.ByteStream)


def _rewrite_request(request: httpx.Request, instance: Instance, connect_s: float) -> httpx.Request:
    """Address ``request`` to ``instance``. Raises ``httpx.UnsupportedProtocol`` if the instance has no suitable URL."""
    try:
        base = httpx.URL(instance.url or "")
    except httpx.InvalidURL:
        base = httpx.URL()
    if base.scheme not in ("https", request.url.scheme) or not base.host or (base.port or 0) > _PORT_MAX:
        raise httpx.UnsupportedProtocol(f"it has no {request.url.scheme} URL")
    url = httpx.URL(
        scheme=base.scheme, host=base.host, port=base.port, raw_path=_base_path(base) + request.url.raw_path
    )
    headers = request.headers.copy()
    if headers.get("host") == request.url.netloc.decode("ascii"):
        headers["host"] = url.netloc.decode("ascii")
    extensions = dict(request.extensions)
    if connect_s < math.inf:
        extensions["timeout"] = {**extensions["timeout"], "connect": max(0.001, connect_s / 2)}
    return httpx.Request(request.method, url, headers=headers, stream=request.stream, extensions=extensions)


def _rewrite_redirect(response: httpx.Response, sent_to: httpx.URL, original: httpx.URL) -> None:
    """Rewrite a redirect to the same instance to the service name. Otherwise httpx would see another origin and drop
    the request's credentials."""
    with suppress(KeyError, httpx.InvalidURL):
        target = sent_to.join(response.headers["location"])
        prefix = sent_to.raw_path.removesuffix(original.raw_path)
        is_same = (target.scheme, target.netloc) == (sent_to.scheme, sent_to.netloc)
        if is_same and target.raw_path.startswith(prefix + b"/"):
            target = original.copy_with(raw_path=target.raw_path.removeprefix(prefix), fragment=target.fragment or None)
        response.headers["location"] = str(target)


def _base_path(base: httpx.URL) -> bytes:
    """Return the URL's path without query and trailing slash."""
    return base.raw_path.partition(b"?")[0].rstrip(b"/")
