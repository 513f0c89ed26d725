"""An aiohttp session that calls services by name, under the rules of ``adapters.service_calls``.

It needs two of aiohttp's extension points: only a middleware can send a request again, and only a connector sees the
request's timeout.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Coroutine, Mapping
from functools import lru_cache, partial
from typing import Any, NoReturn
from urllib.request import getproxies

import aiohttp
from aiohttp import ClientRequest, ClientResponse, ClientTimeout, hdrs
from multidict import CIMultiDictProxy, istr
from yarl import URL

from artemis.client.adapters.service_calls import (
    ERROR_STATUSES,
    KEEPALIVE_S,
    Failure,
    ServiceCall,
    ServiceRouter,
    check_client,
    service_id_of,
)
from artemis.client.adapters.targets import TARGET_HEADER
from artemis.client.aio import AsyncArtemisClient
from artemis.client.discovery.balancer import Strategy
from artemis.errors import ArtemisError, InvalidInput
from artemis.traffic.weights import CANARY

if not hasattr(aiohttp, "ClientMiddlewareType"):
    raise ImportError("artemis.client.aiohttp requires aiohttp 3.12 or later")

_TARGET = istr(TARGET_HEADER)
_DISCONNECTS = (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError, aiohttp.ClientConnectionResetError)
_BODY_ERRORS = (aiohttp.ClientPayloadError, *_DISCONNECTS)


def service_session(
    client: AsyncArtemisClient,
    *,
    prefer_zone: str | None = None,
    strategy: Strategy = "round-robin",
    rule: str | None = CANARY,
    error_statuses: Collection[int] = ERROR_STATUSES,
    connector_options: Mapping[str, Any] | None = None,
    **session_options: Any,
) -> aiohttp.ClientSession:
    """Create an ``aiohttp.ClientSession`` that calls services by name. An event loop must be running.

    ``prefer_zone``, ``strategy`` and ``rule`` are passed to ``ServiceView.pick``, ``connector_options`` to
    ``aiohttp.TCPConnector``, and the other arguments to ``aiohttp.ClientSession``. Responses with one of the
    ``error_statuses`` count against their instance. Closing the session does not close ``client``.

    It needs the extra ``aiohttp``: aiohttp 3.12 or later. ``ws_connect`` takes ``ws://orders/`` and ``wss://orders/``.
    Pass ``middlewares`` to the session, not to a single request. To check certificates for a name, pass
    ``server_hostname`` with the request. The connect timeout is the least of ``total``, ``connect`` and
    ``sock_connect``. A call to a service without instances raises ``aiohttp.ClientConnectorError``, and a broken
    connection ``ClientConnectionResetError``.

    Raises ``InvalidInput``.
    """
    check_client(client, AsyncArtemisClient)
    router = ServiceRouter(prefer_zone, strategy, rule, error_statuses)
    if "connector" in session_options:
        raise InvalidInput("connector", "is created by the session; pass its arguments as connector_options")
    connector_options = dict(connector_options or {})
    if not connector_options.get("force_close"):
        connector_options.setdefault("keepalive_timeout", KEEPALIVE_S)
    connector = _ServiceConnector(client, router, **connector_options)
    # The application's middlewares come first, so they see the service name and run once, not per attempt.
    middlewares = (*(session_options.pop("middlewares", None) or ()), connector.send_by_name)
    return aiohttp.ClientSession(connector=connector, middlewares=middlewares, **session_options)


class _ServiceConnector(aiohttp.TCPConnector):
    """The connector of a service session. ``send_by_name`` is the session's middleware."""

    def __init__(self, client: AsyncArtemisClient, router: ServiceRouter, **connector_options: Any) -> None:
        super().__init__(**connector_options)
        self._artemis = client
        self._router = router
        self._calls: dict[ClientRequest, ServiceCall] = {}
        """The requests that are in ``send_by_name``."""
        self._last_timeout: ClientTimeout | None = None
        """The timeout from which ``connect`` computed ``_last_share``. Cached, because most requests use the same."""
        self._last_share: tuple[float | None, ClientTimeout] = (None, ClientTimeout())

    async def send_by_name(self, request: ClientRequest, handler: aiohttp.ClientHandlerType) -> ClientResponse:
        """Send ``request`` to an instance of the service that its URL names."""
        url = request.url
        scheme = url.scheme
        service_id = service_id_of(scheme, url.raw_host or "", url.explicit_port)
        if service_id is None:
            return await handler(request)
        try:
            call = self._router.begin(service_id, scheme)
            if call is None:
                call = self._router.begin_first(service_id, scheme, await self._artemis.follow(service_id))
        except ArtemisError as exc:
            raise aiohttp.ClientConnectorError(request.connection_key, OSError(None, str(exc))) from exc
        if request.proxy is not None and _has_environment_proxy(request):
            request.proxy = None
        headers = request.headers
        has_default_host = headers.get(hdrs.HOST) == url.host_port_subcomponent
        self._calls[request] = call
        try:
            while True:
                endpoint = call.endpoint
                request.url = URL.build(
                    scheme=endpoint.scheme,
                    authority=endpoint.authority,
                    path=endpoint.base_path + url.raw_path,
                    query_string=url.raw_query_string,
                    encoded=True,
                )
                if has_default_host:
                    headers[hdrs.HOST] = endpoint.authority
                if endpoint.target:
                    headers[_TARGET] = endpoint.target
                try:
                    response = await handler(request)
                except (aiohttp.ClientError, OSError) as exc:
                    failure = _classify(exc, call)
                    if not await call.retry(failure, request.method, can_replay_body=_can_replay_body(request)):
                        _raise_described(exc, failure, call)
                except BaseException as exc:
                    call.interrupted(exc)
                    raise
                else:
                    if call.accept_response(response.status, response.headers):
                        break
                    response.close()
                    await _retry_misdirected(request, call)
                finally:
                    headers.pop(_TARGET, None)
        finally:
            # Restore the request, because an outer middleware may send it again.
            del self._calls[request]
            request.url = url
            if has_default_host:
                headers[hdrs.HOST] = url.host_port_subcomponent or ""
        if hdrs.LOCATION in response.headers:
            _set_location(response, call.rewrite_location(response.headers[hdrs.LOCATION], str(url)))
        connection = response.connection
        if connection is None:  # the whole body has arrived with the headers
            call.completed()
        else:
            connection.add_callback(partial(_on_release, call, response.content))
        return response

    def connect(self, req: ClientRequest, traces: list[Any], timeout: ClientTimeout) -> Coroutine[Any, Any, Any]:
        """Connect within the share of ``timeout`` that the current attempt has."""
        call = self._calls.get(req)
        if call is None:
            if service_id_of(req.url.scheme, req.url.raw_host or "", req.url.explicit_port) is not None:
                raise InvalidInput("middlewares", "must be given to the session, not to a request to a service")
            return super().connect(req, traces, timeout)
        if call.attempt == 1 and timeout is self._last_timeout:
            call.connect_timeout_s, share = self._last_share
        else:
            call.connect_timeout_s = _least(timeout.total, timeout.connect, timeout.sock_connect)
            share = _connect_timeout(timeout.connect, call.attempt_connect_s(), timeout.ceil_threshold)
            if call.attempt == 1:
                self._last_timeout = timeout
                self._last_share = (call.connect_timeout_s, share)
        return super().connect(req, traces, share)


async def _retry_misdirected(request: ClientRequest, call: ServiceCall) -> None:
    """Move ``call`` to another instance because the address now belongs to a different service.

    Raises ``ClientConnectorError`` if the call cannot be retried.
    """
    if not await call.retry(Failure.MISDIRECTED, request.method, can_replay_body=_can_replay_body(request)):
        raise aiohttp.ClientConnectorError(request.connection_key, OSError(None, call.describe_misdirection()))


def _on_release(call: ServiceCall, body: aiohttp.StreamReader) -> None:
    """Record how a body has ended, when aiohttp releases the connection of its response."""
    if body.is_eof():
        call.completed()
    elif (error := sys.exception()) is not None:  # aiohttp closes a response while it handles the error of its reader
        call.interrupted(error, is_transport_error=isinstance(error, (TimeoutError, *_BODY_ERRORS)))
    else:
        call.abandoned()


@lru_cache(maxsize=64)
def _least(*timeouts: float | None) -> float | None:
    return min(filter(None, timeouts), default=None)


@lru_cache(maxsize=64)
def _connect_timeout(connect: float | None, sock_connect: float | None, ceil_threshold: float) -> ClientTimeout:
    """Return a ``ClientTimeout``. Cached, because creating one is slow and most requests use the same values."""
    return ClientTimeout(connect=connect, sock_connect=sock_connect, ceil_threshold=ceil_threshold)


def _set_location(response: ClientResponse, location: str) -> None:
    """Replace the ``Location`` header that the session follows.

    aiohttp's headers are read-only, so the response moves to a subclass. Using the subclass for all responses would be
    slower.
    """
    headers = response.headers.copy()
    headers[hdrs.LOCATION] = location
    response.__class__ = _with_writable_headers(type(response))  # type: ignore[arg-type]
    response.headers = CIMultiDictProxy(headers)


@lru_cache(maxsize=16)
def _with_writable_headers(base: type[ClientResponse]) -> type[ClientResponse]:
    return type(base.__name__, (base,), {"headers": None})


def _has_environment_proxy(request: ClientRequest) -> bool:
    """Whether the request's proxy comes from environment variables.

    Such a proxy is bypassed, because aiohttp has matched ``NO_PROXY`` against the service name, not the instance's
    address.
    """
    configured = getproxies().get(request.url.scheme)
    return request.session.trust_env and configured is not None and URL(configured).with_user(None) == request.proxy


def _can_replay_body(request: ClientRequest) -> bool:
    return isinstance(request.body, bytes | aiohttp.BytesPayload) and hdrs.EXPECT not in request.headers


def _classify(error: Exception, call: ServiceCall) -> Failure:
    if isinstance(error, aiohttp.ConnectionTimeoutError):
        # Connecting gets only half of the timeout. If all of it is used up, the request waited for a free connection in
        # the local pool, which is not the instance's fault.
        return Failure.NOT_SENT if call.remaining_connect_s() > 0 else Failure.LOCAL
    if isinstance(error, aiohttp.ClientConnectorError | aiohttp.ServerFingerprintMismatch):
        return Failure.NOT_SENT
    if isinstance(error, TimeoutError | aiohttp.ClientHttpProxyError):
        return Failure.NO_RESPONSE
    if isinstance(error, (*_DISCONNECTS, OSError, aiohttp.ClientResponseError)):
        return Failure.BROKEN
    return Failure.LOCAL


def _raise_described(error: Exception, failure: Failure, call: ServiceCall) -> NoReturn:
    """Raise the error of the last attempt, with the service and the instance in its text."""
    if failure is Failure.BROKEN and not isinstance(error, aiohttp.ClientResponseError):
        # Use another error type, because after ClientOSError or ServerDisconnectedError aiohttp itself would retry the
        # request, even a PUT or DELETE.
        raise aiohttp.ClientConnectionResetError(call.describe(error)) from error
    if isinstance(error, TimeoutError):
        raise type(error)(call.describe(str(error) or "timed out")) from error
    # The remaining error types build their text from attributes, so they are amended in place.
    if isinstance(error, aiohttp.ClientConnectorError) and not isinstance(error, aiohttp.ClientSSLError):
        error.strerror = call.describe(error.strerror)
    else:
        error.add_note(call.describe(type(error).__name__))
    raise error
