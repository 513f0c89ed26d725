"""The rules for calling a service by name: ``http://orders/api/7`` goes to an instance of ``orders``.

- The instance's URL supplies scheme, host and port. Its path is prepended to the request's path.
- ``https://orders`` goes only to instances with an ``https`` URL, ``http://orders`` to any.
- A URL with an IP address, or a port other than its scheme's default, is called directly.
- A request that cannot connect is retried at other addresses, once each. So is a GET, HEAD or OPTIONS whose connection
  breaks before the response, and any request that another service has refused (``targets``), but in these two cases
  only if the body can be replayed. No other request is sent twice. Retries stop when the connect timeout has passed.
- The outcome of each attempt, up to the end of its body, goes to the outlier detection (``discovery.outliers``).
- If all known addresses fail, the service is looked up again, and new ones are tried.
- Each connection attempt may use half of the remaining connect timeout.
- ``Host`` is the instance's address, unless the caller has set another.
- Redirects to the same instance are rewritten to the service name.

The adapters ``transports`` (httpx), ``requests`` and ``aiohttp`` send the requests, and
translate the errors of their library to a ``Failure``.

Absolute links in a body are not rewritten, so they have the instance's address unless the request sets ``Host``. A
proxy that is configured in the library applies to services, unless it is the one in the environment. The first call to
a service waits for ``follow``, which ignores the request's timeout during an outage, except for aiohttp's ``total``.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from time import monotonic
from urllib.parse import unquote, urljoin, urlsplit, urlunsplit

import httpx

from artemis.client.adapters.targets import MISDIRECTED, MISDIRECTED_HEADER, TARGET_KEY, is_sendable
from artemis.client.aio import AsyncArtemisClient
from artemis.client.discovery.balancer import Strategy, check_strategy
from artemis.client.discovery.outliers import (
    EJECTION_SCORE,
    ERROR_STATUS_SCORE,
    UNFINISHED_SCORE,
    Address,
    AddressHealth,
    address_of,
    address_of_url,
)
from artemis.client.discovery.views import ServiceView
from artemis.client.errors import ClientClosed, NoInstance
from artemis.client.local_instances import PORT_MAX, is_ip
from artemis.client.sync import ArtemisClient
from artemis.errors import InvalidInput
from artemis.model import Instance

KEEPALIVE_S = 4.0
"""An idle connection is not reused after this time. uvicorn closes it after 5 s, and a request sent then would fail."""
PARSED_MAX = 4096
"""The number of host names, and of instance URLs, whose parsed form is cached."""
ERROR_STATUSES = (500, 502, 503, 504)
"""The response statuses that count against an instance by default."""

_NO_ADDRESSES = frozenset[Address]()
_DEFAULT_PORTS = {"http": 80, "https": 443, "ws": 80, "wss": 443}
_TLS_SCHEMES = ("https", "wss")
_SAFE_METHODS = ("GET", "HEAD", "OPTIONS")


class Failure(enum.Enum):
    """How an attempt has failed."""

    NOT_SENT = enum.auto()
    """No connection was made, or its TLS handshake failed."""
    BROKEN = enum.auto()
    """The connection broke before the response. The instance may have received the request."""
    MISDIRECTED = enum.auto()
    """Another service has the instance's address, and has refused the request without handling it."""
    NO_RESPONSE = enum.auto()
    """Any other failure that counts against the instance, such as a read timeout."""
    LOCAL = enum.auto()
    """The cause is in the calling process, such as a full connection pool."""


class NoUsableUrl(NoInstance):
    """The service has instances, but none has a URL that the request may be sent to."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The parsed URL of an instance."""

    scheme: str
    host: str
    port: int
    explicit_port: int | None
    """None for the default port of the scheme."""
    authority: str
    """Host and port, as in the ``Host`` header."""
    base_path: str
    """Without a trailing slash."""
    base_url: str
    """The URL that a request's path is appended to."""
    address: str
    """The instance's key in the outlier detection."""
    target: str | None
    """The value of ``TARGET_HEADER``, if the instance has published one."""


class ServiceRouter:
    """Creates the ``ServiceCall`` for each request of one adapter, and holds the options for ``ServiceView.pick``.

    The constructor raises ``InvalidInput`` for invalid options.
    The views of up to ``PARSED_MAX`` services are cached, because ``follow`` costs more than the rest of a call.
    """

    def __init__(
        self, prefer_zone: str | None, strategy: Strategy, rule: str | None, error_statuses: Collection[int]
    ) -> None:
        check_strategy(strategy)
        for field, value in (("prefer_zone", prefer_zone), ("rule", rule)):
            if value and not isinstance(value, str):
                raise InvalidInput(field, f"must be a string or None, not {value!r}")
        is_collection = isinstance(error_statuses, Collection)
        if not is_collection or not all(isinstance(each, int) and 400 <= each <= 599 for each in error_statuses):
            raise InvalidInput("error_statuses", f"must be a list of statuses from 400 to 599, not {error_statuses!r}")
        self.error_statuses = frozenset(error_statuses)
        self.prefer_zone = prefer_zone
        self.strategy = strategy
        self.rule = rule
        self._views: dict[str, ServiceView] = {}

    def begin(self, service_id: str, scheme: str) -> ServiceCall | None:
        """Begin a call, or return None if the service has to be followed first. Raises ``NoInstance``."""
        service = self._views.get(service_id)
        if service is None or service.usage.is_evicted:
            return None
        try:
            return ServiceCall(service, self, scheme)
        except ClientClosed:
            return None  # the client may have been opened again, with new views

    def begin_first(self, service_id: str, scheme: str, service: ServiceView) -> ServiceCall:
        """Begin a call with the result of ``follow``. Raises ``NoInstance`` or ``ClientClosed``."""
        if len(self._views) >= PARSED_MAX:
            self.forget_views()
        self._views[service_id] = service
        try:
            return ServiceCall(service, self, scheme)
        finally:
            service.release()  # only now, because the call keeps the service from here on

    def forget_views(self) -> None:
        """Drop the cached views, so that the next request to each service calls ``follow`` again.

        This is needed after a move to a new event loop: a cached view may be outdated by then, and ``follow`` waits
        until it is current.
        """
        self._views = {}


def check_client(client: object, expected: type[ArtemisClient | AsyncArtemisClient]) -> None:
    """Raise ``InvalidInput`` unless ``client`` is of the expected class, or a stand-in such as a mock."""
    is_other_kind = isinstance(client, ArtemisClient | AsyncArtemisClient) and not isinstance(client, expected)
    if is_other_kind or isinstance(client, type) or not hasattr(client, "follow"):
        raise InvalidInput("client", f"must be an {expected.__name__}, not {type(client).__name__}")


@lru_cache(maxsize=PARSED_MAX)
def service_id_of(scheme: str, host: str, port: int | None) -> str | None:
    """Return the service that a URL with these parts names, or None if the URL is to be called directly."""
    # httpx drops the default port from its URLs, so for consistency all adapters ignore an explicit default port.
    if port not in (None, _DEFAULT_PORTS.get(scheme)) or is_ip(host):
        return None
    return unquote(".".join(map(_decode_label, host.split("."))))


def _decode_label(label: str) -> str:
    """Undo the IDNA encoding that HTTP libraries apply to host names outside ASCII."""
    if label.startswith("xn--"):
        with suppress(UnicodeError):
            return label.removeprefix("xn--").encode("ascii").decode("punycode")
    return label


@lru_cache(maxsize=PARSED_MAX)
def _parse_endpoint(instance_url: str | None, target: str | None) -> Endpoint | None:
    """Return None unless the URL is a valid HTTP or HTTPS URL. Its credentials, query and fragment are ignored."""
    try:
        url = httpx.URL(instance_url or "")
    except httpx.InvalidURL:
        return None
    if url.scheme not in ("http", "https") or not url.raw_host:
        return None
    port = _DEFAULT_PORTS[url.scheme] if url.port is None else url.port
    if not 0 < port <= PORT_MAX:
        return None
    authority = url.netloc.decode("ascii")
    base_path = url.raw_path.decode("ascii").partition("?")[0].rstrip("/")
    base_url = f"{url.scheme}://{authority}{base_path}"
    address = address_of_url(instance_url or "")
    if target and not is_sendable(target):
        target = None
    return Endpoint(
        url.scheme, url.raw_host.decode("ascii"), port, url.port, authority, base_path, base_url, address, target
    )


class ServiceCall:
    """One request to a service, through all its attempts. ``endpoint`` is where the current attempt goes.

    The constructor picks the first instance. It raises ``NoInstance`` or ``ClientClosed``. An adapter ends each attempt
    with ``retry``, ``completed``, ``interrupted`` or ``abandoned``. Only the first such call has an effect.
    """

    endpoint: Endpoint

    def __init__(self, service: ServiceView, options: ServiceRouter, scheme: str) -> None:
        self.attempt = 0
        """The number of the current attempt, from 1."""
        self.connect_timeout_s: float | None = None
        """The request's connect timeout, which all attempts share. The adapter sets it."""
        self._tried = _NO_ADDRESSES
        self._health: AddressHealth | None = None
        """The record of the current attempt's address, until the attempt has ended."""
        self._is_trial = False
        self._response_headers: Mapping[str, str] | None = None
        self._service = service
        self._options = options
        self._needs_tls = scheme in _TLS_SCHEMES
        service.usage.note_use()
        instance = service.pick_untried(options.prefer_zone, options.strategy, (), options.rule)
        if instance is None:  # ``pick`` raises an error with the reason
            instance = service.pick(prefer_zone=options.prefer_zone, strategy=options.strategy, rule=options.rule)
        if not self._begin_attempt(instance):
            required = "https" if self._needs_tls else "http"
            raise NoUsableUrl(
                f"service {service.service_id!r}, instance {instance.instance_id!r}: it has no {required} URL"
            )
        self._began = self._attempt_began

    def _begin_attempt(self, instance: Instance | None) -> bool:
        """Move to ``instance``, or to another if its URL is not usable. Return False if none is left."""
        while instance is not None:
            metadata = instance.metadata
            endpoint = _parse_endpoint(instance.url, metadata.get(TARGET_KEY) if metadata else None)
            if endpoint is not None and (endpoint.scheme == "https" or not self._needs_tls):
                self.endpoint = endpoint
                self._instance = instance
                self.attempt += 1
                self._attempt_began = monotonic()
                health = self._health = self._service.failures.by_address[endpoint.address]
                health.calls.add(id(self))
                self._service.usage.calls.add(id(self))
                if health.trial_s:
                    self._is_trial = self._service.failures.begin_trial(health, self._service.clock())
                return True
            instance = self._pick_other_than(instance)
        return False

    def _pick_other_than(self, instance: Instance) -> Instance | None:
        self._tried |= {address_of(instance)}
        options = self._options
        return self._service.pick_untried(options.prefer_zone, options.strategy, self._tried, options.rule)

    def remaining_connect_s(self) -> float:
        """Return what is left of the connect timeout; infinite if there is none."""
        if self.connect_timeout_s is None:
            return math.inf
        return self._began + self.connect_timeout_s - monotonic()

    def attempt_connect_s(self) -> float | None:
        """Return the connect timeout of the current attempt, which leaves time for another one."""
        if self.connect_timeout_s is None:
            return None
        if self.attempt == 1:
            return self.connect_timeout_s / 2
        return max(0.001, self.remaining_connect_s() / 2)

    def accept_response(self, status: int, headers: Mapping[str, str]) -> bool:
        """Record the head of a response. Return False if another service at the address has refused the call."""
        if status == MISDIRECTED and self.endpoint.target and headers.get(MISDIRECTED_HEADER) == self.endpoint.target:
            return False
        if status in self._options.error_statuses:
            self._end_with_error(ERROR_STATUS_SCORE)
        elif self._is_trial and (health := self._health):
            # This call is a trial: it tests a previously ejected address while other calls avoid that address. The
            # caller may never read the whole body, so do not wait for it: after a good status, later calls are no
            # longer trials.
            health.trial_s = 0.0
            if health.score < EJECTION_SCORE:  # a higher score may stem from failing bodies, so the trial goes on
                self._is_trial = False
                self._service.failures.end_trial(health, is_conclusive=True)
        self._response_headers = headers
        return True

    def completed(self) -> None:
        """Record that the whole response has arrived."""
        if health := self._end_attempt():
            self._service.failures.record_success(health, monotonic() - self._attempt_began)

    def interrupted(self, error: BaseException, *, is_transport_error: bool = False) -> None:
        """Record that ``error`` has ended the wait for the response or its body, and that no retry follows."""
        # The timeouts of asyncio and gevent cancel a call with an error that is not an ``Exception``.
        is_cancelled = not isinstance(error, Exception | GeneratorExit)
        is_late = is_cancelled and self._service.failures.is_late(monotonic() - self._attempt_began)
        # An event stream has no end, so a cancellation or a timeout is the normal way to leave it.
        is_endless = (self._response_headers or {}).get("content-type", "").startswith("text/event-stream")
        if (is_transport_error or is_late) and not is_endless:
            self._end_with_error(UNFINISHED_SCORE)
        else:
            self.abandoned()

    def abandoned(self) -> None:
        """Record that the caller has ended the attempt for its own reasons."""
        self._end_attempt(is_conclusive=self._response_headers is not None)

    __del__ = abandoned  # a response that is dropped unread would otherwise stay in flight for ever

    def _end_attempt(self, *, is_conclusive: bool = True, may_retry: bool = False) -> AddressHealth | None:
        """Return the record of the attempt's address, or None if the attempt has already ended."""
        health = self._health
        if health is not None:
            self._health = None
            health.calls.discard(id(self))
            if not may_retry:
                self._service.usage.calls.discard(id(self))
            if self._is_trial:
                self._is_trial = False
                self._service.failures.end_trial(health, is_conclusive=is_conclusive)
        return health

    def _end_with_error(self, score: float) -> None:
        if health := self._end_attempt():
            service = self._service
            took_s = monotonic() - self._attempt_began
            peers = service.peers_of(self.endpoint.address, self._options.rule)
            service.failures.record_error(health, score, service.clock(), took_s, peers)

    async def retry(self, failure: Failure, method: str, *, can_replay_body: bool) -> bool:
        """Record that the current attempt has failed. Return True if the request is to go to the new ``endpoint``."""
        if failure is Failure.LOCAL:
            self.abandoned()
            return False
        if health := self._end_attempt(may_retry=True):
            self._service.failures.record_failure(health, self._service.clock(), monotonic() - self._attempt_began)
        try:
            return await self._begin_next_attempt(failure, method, can_replay_body=can_replay_body)
        finally:
            if self._health is None:  # no attempt follows
                self._service.usage.calls.discard(id(self))

    async def _begin_next_attempt(self, failure: Failure, method: str, *, can_replay_body: bool) -> bool:
        is_safe_to_repeat = failure is Failure.MISDIRECTED or (failure is Failure.BROKEN and method in _SAFE_METHODS)
        if failure is not Failure.NOT_SENT and not (is_safe_to_repeat and can_replay_body):
            return False
        if self.remaining_connect_s() <= 0:
            return False
        try:
            if self._begin_attempt(self._pick_other_than(self._instance)):
                return True
            await self._service.recheck()  # the instances may have been replaced without the client hearing of it
            return self.remaining_connect_s() > 0 and self._begin_attempt(self._pick_other_than(self._instance))
        except ClientClosed:
            return False

    def describe(self, error: object) -> str:
        """Return the message for the error of the last attempt."""
        service_id = self._service.service_id
        return f"service {service_id!r}, instance {self._instance.instance_id!r}, attempt {self.attempt}: {error}"

    def describe_misdirection(self) -> str:
        """Return the message for a call whose last attempt has ended with ``Failure.MISDIRECTED``."""
        return self.describe(f"another service listens at {self.endpoint.authority}, and has not handled the request")

    def rewrite_location(self, location: str, request_url: str) -> str:
        """Return the ``Location`` header as the caller should see it. ``request_url`` has the service name.

        A location at the same instance gets the service name. Otherwise the HTTP library would see another origin, and
        drop the request's credentials.
        """
        endpoint = self.endpoint
        try:
            named = urlsplit(request_url)
            sent = urlunsplit((endpoint.scheme, endpoint.authority, endpoint.base_path + named.path, named.query, ""))
            target = urlsplit(urljoin(sent, location))
            origin = (target.scheme, target.hostname, target.port or _DEFAULT_PORTS.get(target.scheme))
        except ValueError:
            return location
        path = target.path or "/"
        if origin == (endpoint.scheme, endpoint.host, endpoint.port) and path.startswith(endpoint.base_path + "/"):
            path = path.removeprefix(endpoint.base_path)
            return urlunsplit((named.scheme, named.netloc, path, target.query, target.fragment))
        return target.geturl()
