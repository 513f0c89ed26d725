"""Keeps a call from reaching another service that has taken over the address of a dead instance.

A server adapter publishes its *target*, such as ``orders 10.0.0.7:8000``, in the metadata of its instance. Callers copy
that into a header. A server that finds its own address there, but none of its own services, responds with 421 before
its application runs.

Only adapters publish a target, because only they know that an instance lives no longer than its server. Any other
registration of the address may be a second name of the server, so calls to it carry no header. The target includes the
address so that a server can ignore a header that a gateway received and merely forwarded. A server behind a proxy
neither publishes nor checks targets, because the proxy may send one call to several services.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any
from urllib.parse import quote, urlsplit

from artemis.client.adapters.ports import owns_url
from artemis.client.adapters.serving import Address
from artemis.model import Instance, canonical

TARGET_KEY = "artemis-target"
"""The metadata key. It has no dot, so that it is also valid in Consul."""
TARGET_HEADER = "x-artemis-target"
MISDIRECTED_HEADER = "x-artemis-misdirected"
"""Response header that echoes the refused target, so that callers can tell a refusal from the application's own 421."""
MISDIRECTED = 421
TARGET_LENGTH_MAX = 4096
DISCARDED_BYTES_MAX = 64 * 1024 * 1024
"""How much of a refused request's body is read and discarded. If the connection closed while the caller was still
sending, the caller would not get the 421."""

_ASGI_HEADER = TARGET_HEADER.encode()
_WSGI_HEADER = "HTTP_X_ARTEMIS_TARGET"
_CHUNK_BYTES = 64 * 1024

_Message = dict[str, Any]
_Receive = Callable[[], Awaitable[_Message]]
_Send = Callable[[_Message], Awaitable[None]]

_served: dict[str, set[str]] = {}
"""The services of this process by address. Each adapter adds its service, and every guard accepts them all."""


def with_target(instance: Instance, listeners: Sequence[Address]) -> Instance:
    """Return ``instance`` with its target in the metadata.

    If its URL leads to a proxy, return it unchanged, and stop checking the targets of calls to that address.
    """
    if not owns_url(instance, listeners):
        _served.pop(_target_of(instance)[1], None)
        return instance
    return instance.replace(metadata={**(instance.metadata or {}), TARGET_KEY: " ".join(_target_of(instance))})


def _target_of(instance: Instance) -> tuple[str, str]:
    authority = urlsplit(instance.url or "").netloc.rpartition("@")[2].lower()
    return quote(canonical(instance.service_id), safe=""), quote(authority, safe=":[]")


def is_sendable(target: str) -> bool:
    """Whether a target from the registry, where anyone may have written it, is a valid header value."""
    return len(target) <= TARGET_LENGTH_MAX and target.isascii() and target.isprintable() and target == target.strip()


def accept_calls_to(instance: Instance) -> None:
    """Tell the guards of this process that it serves ``instance``."""
    service, address = _target_of(instance)
    _served.setdefault(address, set()).add(service)


def _is_misdirected(target: str) -> bool:
    service, _, address = target.partition(" ")
    return address in _served and service not in _served[address] and is_sendable(target)


class _Guard:
    """Middleware that refuses misdirected calls, and hides the header so that the application cannot forward it."""

    def __init__(self, application: Any) -> None:
        self.__wrapped__ = application

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)  # for server hooks that use the application object


class WsgiGuard(_Guard):
    def __call__(self, environ: dict[str, Any], start_response: Callable[..., object]) -> Any:
        target = environ.pop(_WSGI_HEADER, None)
        if target is None or not _is_misdirected(target):
            return self.__wrapped__(environ, start_response)
        for _ in range(DISCARDED_BYTES_MAX // _CHUNK_BYTES):
            if not environ["wsgi.input"].read(_CHUNK_BYTES):
                break
        start_response(f"{MISDIRECTED} Misdirected Request", [(MISDIRECTED_HEADER, target), ("content-length", "0")])
        return []


class AsgiGuard(_Guard):
    async def __call__(self, scope: dict[str, Any], receive: _Receive, send: _Send) -> Any:
        headers = scope.get("headers", ())
        for name, target in headers:
            if name == _ASGI_HEADER:
                if _is_misdirected(target.decode("latin-1")):
                    return await _refuse(scope, receive, send, target)
                scope["headers"] = [header for header in headers if header[0] != _ASGI_HEADER]
                break
        return await self.__wrapped__(scope, receive, send)


async def _refuse(scope: dict[str, Any], receive: _Receive, send: _Send, target: bytes) -> None:
    discarded = 0
    while discarded < DISCARDED_BYTES_MAX and (message := await receive()).get("more_body"):
        discarded += len(message.get("body", b""))
    headers = [(MISDIRECTED_HEADER.encode(), target)]
    if scope["type"] == "http":
        response = "http.response"
        headers.append((b"content-length", b"0"))
    elif "websocket.http.response" in (scope.get("extensions") or ()):
        response = "websocket.http.response"
    else:
        await send({"type": "websocket.close"})  # the server responds with 403
        return
    await send({"type": f"{response}.start", "status": MISDIRECTED, "headers": headers})
    await send({"type": f"{response}.body", "body": b""})
