"""The calls to the API server, with lightkube's models.

lightkube's own client is not used. It reopens a watch without a pause, splits events at every Unicode line break,
ignores ``Retry-After``, and cannot send the preconditions that keep a deletion from hitting somebody else's object.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Generic, TypeVar, cast

import httpx2
import msgspec
from lightkube import ConfigError
from lightkube.resources.core_v1 import Service
from lightkube.resources.discovery_v1 import EndpointSlice
from msgspec.structs import replace

from artemis.api.programs.kubernetes.labels import MANAGER, meta_of, name_of
from artemis.api.programs.mirror.backoff import retry_after_s

PAGE_SIZE = 100
WATCH_S = 30
"""The ``timeoutSeconds`` of a watch."""
WRITE_TIMEOUT = httpx2.Timeout(10.0, read=35.0)
"""The timeouts of a write. The read timeout allows for an admission webhook, which may take 30 s."""
EVENT_BYTES_MAX = 16 * 1024 * 1024
"""Maximum size of a watch event. Far above the 1.5 MiB to which etcd limits an object by default."""
MESSAGE_CHARACTERS_MAX = 1_000

R = TypeVar("R", Service, EndpointSlice)

_GROUPS = {Service: ("api", "v1"), EndpointSlice: ("apis", "discovery.k8s.io/v1")}


class ApiError(Exception):
    """The API server has responded with an error, or has ended a watch with one."""

    def __init__(self, code: int, message: str, retry_after_s: float = 0.0) -> None:
        super().__init__(f"HTTP {code}: {message[:MESSAGE_CHARACTERS_MAX]}")
        self.code = code
        self.retry_after_s = retry_after_s


API_ERRORS = (ApiError, httpx2.HTTPError, OSError, msgspec.MsgspecError, UnicodeError, ConfigError)
"""Everything that a call raises. ``ConfigError`` comes from token files and credential plugins."""


def describe_error(error: Exception) -> str:
    """Return the cause of a failed call."""
    return str(error) if isinstance(error, ApiError) else f"{type(error).__name__}: {error}".removesuffix(": ")


def requested_pause_s(error: Exception) -> float:
    """Return how long the API server has asked to wait before a failed call is repeated, or 0."""
    return error.retry_after_s if isinstance(error, ApiError) else 0.0


class _ListMeta(msgspec.Struct, rename={"version": "resourceVersion", "next_page": "continue"}):
    version: str
    next_page: str | None = None


class _Page(msgspec.Struct, Generic[R]):
    metadata: _ListMeta
    items: list[R] | None = None


class _Event(msgspec.Struct):
    type: str
    object: msgspec.Raw


class _Details(msgspec.Struct, rename="camel"):
    retry_after_seconds: int = 0


class _Status(msgspec.Struct):
    code: int = 500
    message: str = ""
    details: _Details | None = None


class ApiServer:
    """One cluster. Methods raise one of ``API_ERRORS``."""

    def __init__(self, http: httpx2.AsyncClient) -> None:
        self._http = http
        self._paused_until = 0.0

    async def close(self) -> None:
        await self._http.aclose()

    async def pages(
        self, kind: type[R], namespace: str, query: Mapping[str, str]
    ) -> AsyncGenerator[tuple[Sequence[R], str]]:
        """Yield the objects of a consistent list page by page, each time with the version from which to watch."""
        query = {**query, "limit": str(PAGE_SIZE)}
        while True:
            await self.wait_while_paused()
            response = await self._http.get(_path(kind, namespace), params=query)
            page: _Page[R] = msgspec.json.decode(self._content(response), type=cast(Any, _Page)[kind])
            yield page.items or (), page.metadata.version
            if not page.metadata.next_page:
                return
            query = {**query, "continue": page.metadata.next_page}

    async def watch(
        self, kind: type[R], namespace: str, query: Mapping[str, str], version: str
    ) -> AsyncGenerator[tuple[str, R]]:
        """Yield the type and the object of each event after ``version``, until the server ends the watch."""
        query = {**query, "watch": "true", "resourceVersion": version, "timeoutSeconds": str(WATCH_S)}
        query["allowWatchBookmarks"] = "true"
        timeout = httpx2.Timeout(self._http.timeout.connect, read=None)
        await self.wait_while_paused()
        async with self._http.stream("GET", _path(kind, namespace), params=query, timeout=timeout) as response:
            if not response.is_success:
                await response.aread()
                self._content(response)
            rest = b""
            async for chunk in response.aiter_bytes():
                # Only a line feed ends an event. JSON does not escape other line breaks, such as U+0085.
                *lines, rest = (rest + chunk).split(b"\n")
                for line in filter(bytes.strip, lines):
                    event = msgspec.json.decode(line, type=_Event)
                    if event.type == "ERROR":
                        raise self._error(msgspec.json.decode(event.object, type=_Status))
                    yield event.type, msgspec.json.decode(event.object, type=kind)
                if len(rest) > EVENT_BYTES_MAX:
                    raise msgspec.DecodeError(f"an event has more than {EVENT_BYTES_MAX} bytes")

    async def create(self, namespace: str, resource: R) -> R:
        """Create an object. Fails with 409 if its name is taken."""
        return await self._write("POST", _path(type(resource), namespace), resource)

    async def replace(self, namespace: str, resource: R) -> R:
        """Replace an object. Fails with 409 unless the stored one has the ``resourceVersion`` of ``resource``."""
        return await self._write("PUT", f"{_path(type(resource), namespace)}/{name_of(resource)}", resource)

    async def delete(self, namespace: str, resource: R) -> None:
        """Delete an object. Fails with 409 unless the stored one has the ``resourceVersion`` of ``resource``."""
        meta, path = meta_of(resource), f"{_path(type(resource), namespace)}/{name_of(resource)}"
        options = {"preconditions": {"uid": meta.uid, "resourceVersion": meta.resourceVersion}}
        self._content(await self._http.request("DELETE", path, json=options, timeout=WRITE_TIMEOUT))

    async def wait_while_paused(self) -> None:
        """Wait until the server's ``Retry-After`` has passed.

        ``pages`` and ``watch`` call this themselves. Callers of the write methods must call it first.
        """
        while (left_s := self._paused_until - time.monotonic()) > 0:  # noqa: ASYNC110 - the pause may be extended
            await asyncio.sleep(left_s)

    async def _write(self, method: str, path: str, resource: R) -> R:
        kind = type(resource)
        response = await self._http.request(
            method,
            path,
            params={"fieldManager": MANAGER},
            content=msgspec.json.encode(replace(resource, apiVersion=_GROUPS[kind][1], kind=kind.__name__)),
            headers={"content-type": "application/json"},
            timeout=WRITE_TIMEOUT,
        )
        return msgspec.json.decode(self._content(response), type=kind)

    def _content(self, response: httpx2.Response) -> bytes:
        """Return the body of a successful response, or raise ``ApiError``."""
        if response.is_success:
            return response.content
        status = _Status(message=response.reason_phrase)
        with suppress(msgspec.DecodeError, UnicodeError):  # such as the page of a proxy
            status = msgspec.json.decode(response.content, type=_Status)
        raise self._error(replace(status, code=response.status_code), response.headers.get("retry-after"))

    def _error(self, status: _Status, header: str | None = None) -> ApiError:
        pause_s = retry_after_s(header or str(status.details.retry_after_seconds if status.details else 0))
        # Pause all requests only for 429 and 503, which concern the whole server. Other errors may concern one object.
        if status.code in (429, 503):
            self._paused_until = max(self._paused_until, time.monotonic() + pause_s)
        return ApiError(status.code, status.message, pause_s)


def _path(kind: type[R], namespace: str) -> str:
    root, version = _GROUPS[kind]
    return f"/{root}/{version}/namespaces/{namespace}/{kind.__name__.lower()}s"
