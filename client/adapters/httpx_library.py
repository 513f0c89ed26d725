"""Translates between ``ServiceCall`` and httpx, or its fork httpx2.

The two packages have the same API, but each accepts only its own classes. So the classes here are mixins, which
``HttpxLibrary`` combines with the base classes of the package that a request comes from.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Iterator
from functools import cache
from typing import Any

import httpx

from artemis.client.adapters.service_calls import KEEPALIVE_S, Endpoint, Failure, NoUsableUrl, ServiceCall
from artemis.client.adapters.targets import TARGET_HEADER
from artemis.errors import ArtemisError

_TARGET_HEADER = TARGET_HEADER.encode()


class _InstanceUrl:
    """Mixin for a URL that is parsed only on demand, because parsing would add 5 % to the time of a call.

    httpx's own transports read just the four parts that this class has as plain attributes.
    """

    plain_type: type[httpx.URL]
    raw_scheme = b""
    raw_host = b""
    port: int | None = None
    raw_path = b""

    def __init__(self, endpoint: Endpoint, raw_path: bytes) -> None:
        self.raw_scheme = endpoint.scheme.encode()
        self.raw_host = endpoint.host.encode()
        self.port = endpoint.explicit_port
        self.raw_path = endpoint.base_path.encode() + raw_path
        self._endpoint = endpoint

    def __getattr__(self, name: str) -> object:
        """Parse the URL when a method of the base class first reads an attribute that is not yet set."""
        if not name.startswith("__"):
            text = f"{self._endpoint.scheme}://{self._endpoint.authority}{self.raw_path.decode()}"
            self.plain_type.__init__(self, text)  # type: ignore[arg-type]
        return super().__getattribute__(name)

    def __reduce__(self) -> tuple[type[httpx.URL], tuple[str]]:
        return self.plain_type, (str(self),)


class _InstanceHeaders:
    """Mixin for headers that are indexed only on demand, like ``_InstanceUrl``. Transports read just ``raw``."""

    plain_type: type[httpx.Headers]

    def __init__(self, raw: list[tuple[bytes, bytes]]) -> None:
        self._unindexed: list[tuple[bytes, bytes]] | None = raw

    @property
    def raw(self) -> list[tuple[bytes, bytes]]:
        return super().raw if self._unindexed is None else self._unindexed  # type: ignore[misc]

    def __getattr__(self, name: str) -> object:
        if not name.startswith("__") and self._unindexed is not None:
            self.plain_type.__init__(self, self._unindexed)  # type: ignore[arg-type]
            self._unindexed = None
        return super().__getattribute__(name)

    def __reduce__(self) -> tuple[type[httpx.Headers], tuple[object]]:
        return self.plain_type, (self.raw,)


class _Body:
    """Mixin for the body of a response, which reports completion, failure or early closing to the ``ServiceCall``."""

    transport_error: type[Exception]

    def __init__(self, stream: Any, call: ServiceCall) -> None:
        self._stream = stream
        self._call = call


class _BlockingBody(_Body):
    def __iter__(self) -> Iterator[bytes]:
        try:
            yield from self._stream
        except BaseException as exc:
            self._call.interrupted(exc, is_transport_error=isinstance(exc, self.transport_error))
            raise
        self._call.completed()

    def close(self) -> None:
        self._call.abandoned()
        self._stream.close()


class _AsyncBody(_Body):
    # Not an asynchronous generator, which would need its own finalization if the caller stops reading.
    def __aiter__(self) -> AsyncIterator[bytes]:
        self._chunks: AsyncIterator[bytes] = aiter(self._stream)
        return self

    async def __anext__(self) -> bytes:
        try:
            return await anext(self._chunks)
        except StopAsyncIteration:
            self._call.completed()
            raise
        except BaseException as exc:
            self._call.interrupted(exc, is_transport_error=isinstance(exc, self.transport_error))
            raise

    async def aclose(self) -> None:
        self._call.abandoned()
        await self._stream.aclose()


class HttpxLibrary:
    """The classes of httpx or of httpx2, and the steps of a call that depend on them."""

    def __init__(self, module: Any) -> None:
        self.module = module
        self.limits = module.Limits(max_connections=100, max_keepalive_connections=20, keepalive_expiry=KEEPALIVE_S)
        self._url_type = type("URL", (_InstanceUrl, module.URL), {"plain_type": module.URL})
        self._headers_type = type("Headers", (_InstanceHeaders, module.Headers), {"plain_type": module.Headers})
        self._request_type: type[httpx.Request] = module.Request
        members = {"transport_error": module.TransportError}
        self.blocking_body = type("ResponseStream", (_BlockingBody, module.SyncByteStream), members)
        self.async_body = type("AsyncResponseStream", (_AsyncBody, module.AsyncByteStream), members)

    def check_transport(self, transport: object) -> None:
        """Raise ``TypeError`` if the transport is from httpx and its client from httpx2, or the reverse."""
        packages = _packages_of(type(transport))
        name = self.module.__name__
        if packages and name not in packages:
            raise TypeError(f"a client of {name} needs a transport of {name}, not of {packages[0]}")

    def no_instance_error(self, error: ArtemisError) -> Exception:
        kind = self.module.UnsupportedProtocol if isinstance(error, NoUsableUrl) else self.module.ConnectError
        translated: Exception = kind(str(error))
        return translated

    def rewrite_request(self, request: httpx.Request, call: ServiceCall, *, is_inspected: bool) -> httpx.Request:
        """Return a copy of ``request`` for the call's endpoint, with its share of the connect timeout.

        ``is_inspected``: the copy goes to a transport of the application, which may use its ``content``.
        """
        url = request.url
        endpoint = call.endpoint
        # A shallow copy. The constructor would copy the URL and the headers, which are replaced anyway.
        rewritten = object.__new__(self._request_type)
        rewritten.method = request.method
        rewritten.stream = request.stream
        if is_inspected and isinstance(request.stream, self.module.ByteStream):
            rewritten.read()
        rewritten.url = self._url_type(endpoint, url.raw_path)
        rewritten.extensions = extensions = {**request.extensions}
        if timeouts := extensions.get("timeout"):
            call.connect_timeout_s = timeouts.get("connect")
            extensions["timeout"] = {**timeouts, "connect": call.attempt_connect_s()}

        headers = request.headers.raw
        for position, (name, value) in enumerate(headers):
            if name.lower() == b"host":
                # Replace Host only if httpx has derived it from the URL. The first test is a faster shortcut.
                if value == url.raw_host or value == url.netloc:
                    headers[position] = (name, endpoint.authority.encode())
                break
        if endpoint.target:
            headers.append((_TARGET_HEADER, endpoint.target.encode()))
        rewritten.headers = self._headers_type(headers)
        return rewritten

    def deliver(self, response: httpx.Response, request: httpx.Request, call: ServiceCall, body: Any) -> httpx.Response:
        """Prepare ``response`` for the caller. ``body`` is ``blocking_body`` or ``async_body``."""
        if "location" in response.headers:
            response.headers["location"] = call.rewrite_location(response.headers["location"], str(request.url))
        if response.is_closed:  # a custom transport has read the body
            call.completed()
        else:
            response.stream = body(response.stream, call)
        return response

    async def retry_or_raise(self, request: httpx.Request, call: ServiceCall, error: Exception) -> None:
        """Move ``call`` to another instance after ``error``, or raise what the caller should get."""
        if not await self._retry(request, call, self._classify(error)):
            raise type(error)(call.describe(error)) from error

    async def retry_misdirected(self, request: httpx.Request, call: ServiceCall) -> None:
        """Move ``call`` to another instance after another service has refused it, or raise ``ConnectError``."""
        if not await self._retry(request, call, Failure.MISDIRECTED):
            raise self.module.ConnectError(call.describe_misdirection())

    async def _retry(self, request: httpx.Request, call: ServiceCall, failure: Failure) -> bool:
        can_replay_body = isinstance(request.stream, self.module.ByteStream)
        return await call.retry(failure, request.method, can_replay_body=can_replay_body)

    def _classify(self, error: Exception) -> Failure:
        module = self.module
        if isinstance(error, module.ConnectError | module.ConnectTimeout):
            return Failure.NOT_SENT
        if isinstance(error, module.NetworkError | module.RemoteProtocolError):
            return Failure.BROKEN
        if isinstance(error, module.PoolTimeout | module.UnsupportedProtocol | module.LocalProtocolError):
            return Failure.LOCAL
        return Failure.NO_RESPONSE


def _packages_of(kind: type) -> list[str]:
    packages = (base.__module__.partition(".")[0] for base in kind.__mro__)
    return [package for package in packages if package in ("httpx", "httpx2")]


@cache
def library_of(request_type: type) -> HttpxLibrary:
    """Return the library that a class of requests belongs to."""
    module = sys.modules["httpx2"] if "httpx2" in _packages_of(request_type) else httpx
    return HttpxLibrary(module) if request_type is module.Request else library_of(module.Request)
