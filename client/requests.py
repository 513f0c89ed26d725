"""An adapter for requests that calls services by name, under the rules of ``adapters.service_calls``."""

from __future__ import annotations

import http.client
import math
import os
import re
from collections.abc import Collection, Generator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, lru_cache
from time import monotonic
from typing import Any, NoReturn
from urllib.parse import SplitResult
from urllib.request import getproxies

import requests
import urllib3
from requests.adapters import DEFAULT_POOLSIZE, HTTPAdapter
from requests.utils import select_proxy
from urllib3.connection import HTTPConnection

from artemis.client.adapters.service_calls import (
    ERROR_STATUSES,
    KEEPALIVE_S,
    PARSED_MAX,
    Failure,
    ServiceCall,
    ServiceRouter,
    check_client,
    service_id_of,
)
from artemis.client.adapters.targets import TARGET_HEADER
from artemis.client.discovery.balancer import Strategy
from artemis.client.runtime.blocking import run_sync
from artemis.client.sync import ArtemisClient
from artemis.errors import ArtemisError, InvalidInput
from artemis.traffic.weights import CANARY

if not hasattr(HTTPAdapter, "get_connection_with_tls_context") or not hasattr(HTTPConnection, "is_connected"):
    raise ImportError("artemis.client.requests requires requests 2.32.2 and urllib3 2, or later versions")

POOLS_MAX = 100
"""The default number of addresses whose connections are kept.

With the library's default of 10, round robin over 11 instances would never reuse a connection.
"""

_URL_PARTS = re.compile(r"([^:]*):?/?/?([^/?#]*)/?([^#]*)")
"""Scheme, authority, and the path without its first slash but with the query. ``urlsplit`` would add 2 % to a call."""


@dataclass(slots=True)
class _Attempt:
    """What the adapter and urllib3's connection tell each other about one attempt."""

    request: requests.PreparedRequest
    """The caller's request, with the service name."""
    path: str
    """The request path, including the instance's base path and the query."""
    connect_timeout_s: float | None
    target: str | None
    has_failed_to_connect: bool = False


_current_attempt: ContextVar[_Attempt | None] = ContextVar("artemis_attempt", default=None)


class ServiceAdapter(HTTPAdapter):
    """A transport adapter that calls services by name: ``session.mount("http://", ServiceAdapter(client))``.

    ``prefer_zone``, ``strategy`` and ``rule`` are passed to ``ServiceView.pick``. Responses with one of the
    ``error_statuses`` count against their instance. The other arguments are those of ``HTTPAdapter``, but
    ``max_retries`` must be 0. Closing the adapter does not close ``client``.

    It needs the extra ``requests``: requests 2.32.2 or later, with urllib3 2. Mount it for ``https://`` too if you call
    ``https://orders/``, or for ``http://orders/``, with the final slash, to call only that service by name. To check
    certificates for a name, override ``init_poolmanager`` to add ``server_hostname``. A call to a service without
    instances raises ``requests.ConnectionError``. The adapter may be created before a fork, and shared by threads.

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
        pool_connections: int = POOLS_MAX,
        pool_maxsize: int = DEFAULT_POOLSIZE,
        max_retries: int = 0,
        pool_block: bool = False,
    ) -> None:
        check_client(client, ArtemisClient)
        if max_retries != 0:
            raise InvalidInput(
                "max_retries",
                "must be 0: the adapter retries at other instances, whereas urllib3 would repeat a request at the one "
                "that has failed",
            )
        self._client = client
        self._router = ServiceRouter(prefer_zone, strategy, rule, error_statuses)
        self._pid = os.getpid()
        self._inherited_pools: list[object] = []
        """The parent process's pools, which a forked child keeps referenced so that they are never closed.

        Closing them, even by garbage collection, takes locks that may have been held at the fork.
        """
        super().__init__(pool_connections=pool_connections, pool_maxsize=pool_maxsize, pool_block=pool_block)
        self._pool_arguments = (pool_connections, pool_maxsize, pool_block)

    def send(
        self,
        request: requests.PreparedRequest,
        stream: bool = False,
        timeout: Any = None,
        verify: bool | str = True,
        cert: Any = None,
        proxies: Any = None,
    ) -> requests.Response:
        """Send ``request`` to an instance of the service that its URL names."""
        self._replace_inherited_pools()
        scheme, netloc, path = _URL_PARTS.match(request.url).groups()  # type: ignore[arg-type, union-attr]
        scheme = scheme.lower()
        service_id = _service_id_of(scheme, netloc)
        if service_id is None:
            return self._send_attempt(None, request, stream, timeout, verify, cert, proxies)
        try:
            call = self._router.begin(service_id, scheme)
            if call is None:
                call = self._router.begin_first(service_id, scheme, self._client.follow(service_id))
        except ArtemisError as exc:
            raise requests.ConnectionError(str(exc), request=request) from exc
        call.connect_timeout_s = _connect_timeout_s(timeout)
        headers = request.headers
        if proxies:
            proxies = _explicit_proxies(request.url or "", proxies)
            if not proxies and "Proxy-Authorization" in headers:
                # After a redirect, the session adds the password of the environment's proxy.
                headers = headers.copy()
                del headers["Proxy-Authorization"]
        while True:
            endpoint = call.endpoint
            attempt = _Attempt(request, f"{endpoint.base_path}/{path}", call.attempt_connect_s(), endpoint.target)
            # urllib3 derives Host from the URL, unless the header is set.
            rewritten = requests.PreparedRequest()
            rewritten.method = request.method
            rewritten.url = f"{endpoint.base_url}/{path}"
            rewritten.headers = headers
            rewritten.body = request.body
            try:
                response = self._send_attempt(attempt, rewritten, stream, timeout, verify, cert, proxies)
            except (requests.ConnectionError, requests.Timeout) as exc:
                if not _retry(call, _classify(exc, attempt), request):
                    raise type(exc)(call.describe(exc), request=request) from exc
            except BaseException as exc:
                call.interrupted(exc)
                raise
            else:
                if call.accept_response(response.status_code, response.headers):
                    response.request = request  # a mocking library may have bypassed ``build_response``
                    response.url = request.url or ""
                    if "location" in response.raw.headers:  # much faster to search than response.headers
                        response.headers["Location"] = call.rewrite_location(response.headers["location"], response.url)
                    _observe_body(response.raw, call)
                    return response
                response.close()
                if not _retry(call, Failure.MISDIRECTED, request):
                    raise requests.ConnectionError(call.describe_misdirection(), request=request)

    def _send_attempt(self, attempt: _Attempt | None, *arguments: Any) -> requests.Response:
        token = _current_attempt.set(attempt)
        try:
            return super().send(*arguments)
        finally:
            _current_attempt.reset(token)

    def get_connection_with_tls_context(self, *arguments: Any, **options: Any) -> Any:
        """Return urllib3's pool for a request, set up to create the adapter's own connections."""
        pool: Any = super().get_connection_with_tls_context(*arguments, **options)
        pool.ConnectionCls = _extend_connection_class(pool.ConnectionCls)
        return pool

    def request_url(self, request: requests.PreparedRequest, proxies: Any) -> str:
        """Return the target of the request line. Faster than the inherited method, which parses the URL three times."""
        attempt = _current_attempt.get()
        if attempt is None or proxies or attempt.path.startswith("//"):
            return super().request_url(request, proxies)
        return attempt.path

    def build_response(self, req: requests.PreparedRequest, resp: Any) -> requests.Response:
        """Build the response with the original URL, which has the service name.

        The session uses that URL for cookies, credentials and redirects.
        """
        attempt = _current_attempt.get()
        return super().build_response(req if attempt is None else attempt.request, resp)

    def _replace_inherited_pools(self) -> None:
        """Give a forked child its own connections. It would otherwise read responses that are meant for its parent."""
        pid = os.getpid()
        if pid != self._pid:
            self._inherited_pools += [self.poolmanager, self.proxy_manager]
            self.proxy_manager = {}
            connections, maxsize, block = self._pool_arguments
            self.init_poolmanager(connections, maxsize, block=block)
            self._pid = pid

    def close(self) -> None:
        """Close the connections to services."""
        self._replace_inherited_pools()
        super().close()

    def __getstate__(self) -> NoReturn:
        raise TypeError("a ServiceAdapter cannot be pickled or copied, because its ArtemisClient cannot")


class _Connection(HTTPConnection):
    """Adds what urllib3 lacks: an idle timeout, and a distinction between the connect and send phases.

    urllib3 uses the connect timeout for sending the body as well, and raises the same errors for a failed TLS handshake
    as for a failure after the request was sent.
    """

    _used_at = math.inf

    def connect(self) -> None:
        attempt = _current_attempt.get()
        if attempt is None:
            super().connect()
            return
        send_timeout = self.timeout
        if attempt.connect_timeout_s is not None:
            self.timeout = attempt.connect_timeout_s
        attempt.has_failed_to_connect = True
        super().connect()
        attempt.has_failed_to_connect = False
        self.timeout = send_timeout
        self.sock.settimeout(urllib3.Timeout.resolve_default_timeout(send_timeout))

    def endheaders(self, *arguments: Any, **options: Any) -> None:
        """Add ``TARGET_HEADER`` here, because copying the request's headers to add it would add 1 % to a call."""
        attempt = _current_attempt.get()
        if attempt is not None and attempt.target:
            http.client.HTTPConnection.putheader(self, TARGET_HEADER, attempt.target)
        super().endheaders(*arguments, **options)

    def getresponse(self) -> Any:
        response = super().getresponse()
        self._used_at = monotonic()
        return response

    @property
    def is_connected(self) -> bool:
        return monotonic() - self._used_at < KEEPALIVE_S and super().is_connected


class _Body(urllib3.HTTPResponse):
    """A response that reports to ``service_call`` whether its body was completed, broken off or abandoned.

    requests itself reads through ``stream``.
    """

    service_call: ServiceCall
    _is_reading = False

    def stream(self, *arguments: Any, **options: Any) -> Generator[bytes, None, None]:
        try:
            self._is_reading = True
            for chunk in super().stream(*arguments, **options):
                self._is_reading = False
                yield chunk
                self._is_reading = True
        except BaseException as exc:
            self.service_call.interrupted(exc, is_transport_error=isinstance(exc, urllib3.exceptions.HTTPError))
            raise
        self.service_call.completed()

    def read(self, *arguments: Any, **options: Any) -> bytes:
        """Read the body, and report its end or failure if the application reads ``response.raw`` directly."""
        if self._is_reading:
            return super().read(*arguments, **options)
        self._is_reading = True
        try:
            data = super().read(*arguments, **options)
        except BaseException as exc:
            self.service_call.interrupted(exc, is_transport_error=isinstance(exc, urllib3.exceptions.HTTPError))
            raise
        finally:
            self._is_reading = False
        if self.isclosed():
            self.service_call.completed()
        return data

    def close(self) -> None:
        if not self._is_reading:  # urllib3 itself closes a truncated response, before it raises the error
            self.service_call.abandoned()
        super().close()


def _observe_body(raw: Any, call: ServiceCall) -> None:
    """Move a response to the class ``_Body``. urllib3 has no hook for the class of its responses."""
    if raw.__class__ is urllib3.HTTPResponse:
        raw.service_call = call  # type: ignore[attr-defined]
        raw.__class__ = _Body
    else:  # from a mocking library
        call.completed()


def _retry(call: ServiceCall, failure: Failure, request: requests.PreparedRequest) -> bool:
    can_replay_body = isinstance(request.body, bytes | str | None)
    return run_sync(call.retry(failure, request.method or "", can_replay_body=can_replay_body))


@cache
def _extend_connection_class(base: type[HTTPConnection]) -> type[HTTPConnection]:
    """Mix ``_Connection`` into one of urllib3's classes for HTTP, HTTPS and SOCKS."""
    if issubclass(base, _Connection):
        return base
    return type(base.__name__, (_Connection, base), {})


@lru_cache(maxsize=PARSED_MAX)
def _service_id_of(scheme: str, netloc: str) -> str | None:
    url = SplitResult(scheme, netloc, "", "", "")
    return service_id_of(scheme, url.hostname or "", url.port)


def _connect_timeout_s(timeout: object) -> float | None:
    """Return the connect timeout from any form of the ``timeout`` argument. requests rejects the invalid ones."""
    if isinstance(timeout, urllib3.Timeout):
        timeout = timeout.connect_timeout
    elif isinstance(timeout, tuple) and timeout:
        timeout = timeout[0]
    return timeout if isinstance(timeout, (int, float)) else None


def _explicit_proxies(url: str, proxies: Mapping[str, str]) -> dict[str, str]:
    """Return the proxy that the application has set for ``url``, without those from the environment.

    The session has merged both kinds into ``proxies``. The environment's proxies are dropped because the session
    checked ``NO_PROXY`` against the service name, not the instance's address.
    """
    if not select_proxy(url, proxies):
        return {}
    environment = getproxies()
    proxy = select_proxy(url, {key: value for key, value in proxies.items() if environment.get(key) != value})
    return {"all": proxy} if proxy else {}


def _classify(error: requests.RequestException, attempt: _Attempt) -> Failure:
    if attempt.has_failed_to_connect:
        return Failure.NOT_SENT
    cause = error.args[0] if error.args else None
    if isinstance(cause, urllib3.exceptions.ClosedPoolError):
        return Failure.LOCAL
    # requests reports a timeout while sending the body as a broken connection.
    is_send_timeout = isinstance(cause, Exception) and any(isinstance(each, TimeoutError) for each in cause.args)
    if is_send_timeout or isinstance(error, requests.Timeout | requests.exceptions.ProxyError):
        return Failure.NO_RESPONSE
    return Failure.BROKEN
