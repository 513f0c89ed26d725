"""Transports for httpx and httpx2 that call services by name, under the rules of ``adapters.service_calls``."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection

import httpx

from artemis.client.adapters.httpx_library import HttpxLibrary, library_of
from artemis.client.adapters.service_calls import ERROR_STATUSES, ServiceRouter, check_client, service_id_of
from artemis.client.aio import AsyncArtemisClient
from artemis.client.discovery.balancer import Strategy
from artemis.client.runtime.blocking import run_sync
from artemis.client.sync import ArtemisClient
from artemis.errors import ArtemisError, InvalidInput
from artemis.traffic.weights import CANARY


class ServiceTransport(httpx.BaseTransport):
    """A transport for ``httpx.Client`` or ``httpx2.Client`` that calls services by name.

    ``prefer_zone``, ``strategy`` and ``rule`` are passed to ``ServiceView.pick``. Responses with one of the
    ``error_statuses`` count against their instance. ``transport`` sends the requests; pass an ``HTTPTransport`` to
    configure certificates, limits or HTTP/2. Closing this transport does not close ``client``.

    ``transport`` must be from the same package as the session, and httpx2's type hints need a ``cast``. To call only
    some services by name, use ``mounts={"all://orders": transport}``. To check certificates for a name, pass
    ``extensions={"sni_hostname": "orders"}`` with the request. A call to a service without instances raises
    ``httpx.ConnectError``. The transport may be created before a fork, and shared by threads.

    Raises ``InvalidInput``.
    """

    def __init__(
        self,
        client: ArtemisClient,
        *,
        prefer_zone: str | None = None,
        strategy: Strategy = "round-robin",
        rule: str | None = CANARY,
        error_statuses: Collection[int] = ERROR_STATUSES,
        transport: httpx.BaseTransport | None = None,
    ) -> None:
        check_client(client, ArtemisClient)
        if transport is not None and not hasattr(transport, "handle_request"):
            raise InvalidInput("transport", f"must be a blocking httpx transport, not {type(transport).__name__}")
        self._client = client
        self._custom_transport = transport
        self._router = ServiceRouter(prefer_zone, strategy, rule, error_statuses)
        self._transports: dict[tuple[int, HttpxLibrary], httpx.BaseTransport] = {}
        """The underlying transports, by process id and library.

        A transport inherited through a fork is never closed, because the parent uses its connections.
        """

    def _transport(self, library: HttpxLibrary) -> httpx.BaseTransport:
        """Return the transport of this process. It is created late, because gevent may have yet to patch ``ssl``."""
        key = (os.getpid(), library)
        if key not in self._transports:
            transport = self._custom_transport
            if transport is None:
                transport = library.module.HTTPTransport(limits=library.limits)
            library.check_transport(transport)
            self._transports.setdefault(key, transport)
        return self._transports[key]

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        """Send ``request`` to an instance of the service that its URL names."""
        library = library_of(type(request))  # type: ignore[arg-type]
        transport = self._transport(library)
        url = request.url
        service_id = service_id_of(url.scheme, url.host, url.port)
        if service_id is None:
            return transport.handle_request(request)
        try:
            call = self._router.begin(service_id, url.scheme)
            if call is None:
                call = self._router.begin_first(service_id, url.scheme, self._client.follow(service_id))
        except ArtemisError as exc:
            raise library.no_instance_error(exc) from exc
        while True:
            try:
                rewritten = library.rewrite_request(request, call, is_inspected=self._custom_transport is not None)
                response = transport.handle_request(rewritten)
            except library.module.TransportError as exc:
                run_sync(library.retry_or_raise(request, call, exc))
            except BaseException as exc:
                call.interrupted(exc)
                raise
            else:
                if call.accept_response(response.status_code, response.headers):
                    return library.deliver(response, request, call, library.blocking_body)
                response.close()
                run_sync(library.retry_misdirected(request, call))

    def close(self) -> None:
        """Close the connections to services."""
        if self._custom_transport is not None:
            self._custom_transport.close()
            return
        for (pid, _), transport in list(self._transports.items()):
            if pid == os.getpid():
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
        error_statuses: Collection[int] = ERROR_STATUSES,
        transport: httpx.AsyncBaseTransport | None = None,
    ) -> None:
        check_client(client, AsyncArtemisClient)
        if transport and not hasattr(transport, "handle_async_request"):
            raise InvalidInput("transport", f"must be an asynchronous httpx transport, not {type(transport).__name__}")
        self._client = client
        self._custom_transport = transport or None
        self._transports: dict[HttpxLibrary, httpx.AsyncBaseTransport] = {}
        if self._custom_transport is None:
            self._add_transport(library_of(httpx.Request))  # now, because loading certificates blocks the event loop
        self._loop: asyncio.AbstractEventLoop | None = None
        self._router = ServiceRouter(prefer_zone, strategy, rule, error_statuses)

    def _add_transport(self, library: HttpxLibrary) -> httpx.AsyncBaseTransport:
        transport = self._custom_transport or library.module.AsyncHTTPTransport(limits=library.limits)
        library.check_transport(transport)
        self._transports[library] = transport
        return transport

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send ``request`` to an instance of the service that its URL names."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._move_to(loop)
        library = library_of(type(request))  # type: ignore[arg-type]
        transport = self._transports.get(library) or self._add_transport(library)
        url = request.url
        service_id = service_id_of(url.scheme, url.host, url.port)
        if service_id is None:
            return await transport.handle_async_request(request)
        try:
            call = self._router.begin(service_id, url.scheme)
            if call is None:
                call = self._router.begin_first(service_id, url.scheme, await self._client.follow(service_id))
        except ArtemisError as exc:
            raise library.no_instance_error(exc) from exc
        while True:
            try:
                rewritten = library.rewrite_request(request, call, is_inspected=self._custom_transport is not None)
                response = await transport.handle_async_request(rewritten)
            except library.module.TransportError as exc:
                await library.retry_or_raise(request, call, exc)
            except BaseException as exc:
                call.interrupted(exc)
                raise
            else:
                if call.accept_response(response.status_code, response.headers):
                    return library.deliver(response, request, call, library.async_body)
                await response.aclose()
                await library.retry_misdirected(request, call)

    def _move_to(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._loop is not None and self._loop.is_closed():
            self._transports = {}  # the old connections have ended with their loop
        self._router.forget_views()
        self._loop = loop

    async def aclose(self) -> None:
        """Close the connections to services."""
        if self._custom_transport is not None:
            await self._custom_transport.aclose()
            return
        for transport in list(self._transports.values()):
            await transport.aclose()
