"""HTTP calls to the old registry. A response costs bounded time and memory, whatever the server sends."""

from __future__ import annotations

import asyncio
import mmap
import ssl
import zlib
from collections.abc import Collection, Generator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, TypeVar
from urllib.parse import urlencode

import httpx
import msgspec

from artemis.api.common.json_depth import decode_json
from artemis.api.programs.bridge.adapter import SourceError
from artemis.api.programs.mirror.backoff import retry_after_s
from artemis.client.connection.tokens import AccessToken

BODY_BYTES_MAX = 64 * 1024 * 1024
"""Bound of a decompressed listing. Eureka needs about 1.2 kB for an instance."""
SMALL_BYTES_MAX = 4 * 1024 * 1024
"""Bound of the other responses, of which many may be in flight."""
VALUES_MAX = 2_500_000
"""Bound of the JSON values in a response. Each may become an object of 60 bytes, however short its text is."""
INSTANCES_MAX = 100_000
INSTANCE_BYTES_MAX = 256 * 1024
TIMEOUT_S = 10.0

_HEADERS = {"accept": "application/json", "accept-encoding": "gzip", "user-agent": "artemis-bridge"}

T = TypeVar("T")


class Response(NamedTuple):
    url: str
    status: int
    headers: httpx.Headers
    body: memoryview

    def decode(self, shape: type[T]) -> T:
        """Decode the JSON body. Raises ``SourceError``.

        Use structs, and ``msgspec.Raw`` for each instance: decoding into dicts takes many times the size of the body.
        """
        try:
            return decode_json(lambda text: msgspec.json.decode(text, type=shape, strict=False), self.body)
        except (msgspec.DecodeError, RecursionError, ValueError) as exc:
            raise SourceError(f"{self.url}: malformed response: {str(exc)[:200]}") from exc

    @property
    def summary(self) -> str:
        """The status and the beginning of the body, on one line."""
        text = bytes(self.body[:200]).decode(errors="replace").strip()
        return f"HTTP {self.status} {text!r}" if text else f"HTTP {self.status}"


class TokenFile(httpx.Auth):
    """Sends the token that a file had at the start, or at the last ``Http.reload_token``."""

    def __init__(self, path: Path) -> None:
        """Raises ``InvalidInput``."""
        self.token = AccessToken(None, path)

    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response, None]:
        request.headers.update(self.token.headers(is_ongoing=True))
        yield request


class Http:
    """The nodes of the old registry, with its credentials."""

    def __init__(
        self,
        urls: Sequence[str],
        *,
        auth: httpx.Auth | None = None,
        verify: ssl.SSLContext | bool = True,
        transport: httpx.AsyncBaseTransport | None = None,
    ) -> None:
        """``urls`` must not contain credentials, because messages quote them."""
        self.urls = [url.rstrip("/") for url in urls]
        self.request_count = 0
        self._preferred = self.urls[0]
        self._auth = auth
        self._tls = verify
        self._transport = transport
        self._idle: list[httpx.AsyncBaseTransport] = []
        """Idle transports, each used for one request at a time.

        A shared pool would examine all its connections for each request, and ``httpx.AsyncClient`` stores cookies
        without a limit.
        """

    def reload_token(self) -> bool:
        """Read the token file again, because its token was refused or cannot see everything. Return whether it changed.

        All requests switch to the new token together, so that a listing and its permission checks use the same token.
        """
        if not isinstance(self._auth, TokenFile) or not self._auth.token.has_changed():
            return False
        self._auth.token.adopt_file()
        return True

    async def request(
        self,
        method: str,
        path: str,
        *,
        node: str | None = None,
        params: Mapping[str, str] | None = None,
        json: object = None,
        headers: Mapping[str, str] | None = None,
        accept: Collection[int] = (),
        bytes_max: int = SMALL_BYTES_MAX,
        timeout_s: float = TIMEOUT_S,
    ) -> Response:
        """Send a request to ``node``, or else to the last node that worked and then to the others.

        Raises ``SourceError`` unless the status is 2xx or in ``accept``. ``timeout_s`` applies to each node.
        """
        content = None if json is None else msgspec.json.encode(json)
        headers = {**_HEADERS, **(headers or {})}
        if json is not None:
            headers["content-type"] = "application/json"
        query = f"?{urlencode(params)}" if params else ""
        errors: list[SourceError] = []
        urls = [node] if node else sorted(self.urls, key=lambda url: url != self._preferred)
        for url in urls:
            try:
                request = httpx.Request(method, url + path + query, content=content, headers=headers)
                # httpx's timeouts apply to each read, so they would never end a response that trickles.
                async with asyncio.timeout(timeout_s):
                    response = await self._send(url, request, bytes_max)
                    if response.status in (401, 403) and response.status not in accept and self.reload_token():
                        response = await self._send(url, request, bytes_max)
                    elif response.status == 403:
                        self.reload_token()  # no retry: the caller may accept a 403, and then has to see it
            except TimeoutError:
                errors.append(SourceError(f"{url}: no complete response within {timeout_s:g} s"))
            except (httpx.HTTPError, httpx.InvalidURL, zlib.error, OSError) as exc:
                errors.append(SourceError(f"{url}: {str(exc)[:200] or type(exc).__name__}"))
            except SourceError as exc:
                errors.append(exc)
            else:
                if 200 <= response.status < 300 or response.status in accept:
                    if node is None:
                        self._preferred = url
                    return response
                pause_s = retry_after_s(response.headers.get("retry-after", ""))
                errors.append(SourceError(f"{url}: {response.summary}", retry_after_s=pause_s))
        raise SourceError("; ".join(map(str, errors)), retry_after_s=max(each.retry_after_s for each in errors))

    async def _send(self, url: str, request: httpx.Request, bytes_max: int) -> Response:
        self.request_count += 1
        if self._auth is not None:
            request = next(self._auth.auth_flow(request))
        if self._transport is not None:
            return await self._read(url, await self._transport.handle_async_request(request), bytes_max)
        transport = self._idle.pop() if self._idle else httpx.AsyncHTTPTransport(verify=self._tls, trust_env=False)
        try:
            return await self._read(url, await transport.handle_async_request(request), bytes_max)
        finally:
            self._idle.append(transport)

    async def _read(self, url: str, response: httpx.Response, bytes_max: int) -> Response:
        try:
            encoding = response.headers.get("content-encoding", "identity").lower()
            if encoding not in ("identity", "gzip"):
                raise SourceError(f"{url}: unexpected content encoding {encoding[:40]!r}")
            # Not httpx's decoder, which inflates each chunk without a limit.
            inflater = zlib.decompressobj(zlib.MAX_WBITS | 16) if encoding == "gzip" else None
            # An anonymous mmap takes memory only as it fills, and returns it to the OS when freed. Growing a large
            # buffer on the heap for each poll would leave the process with twice its size.
            body = mmap.mmap(-1, bytes_max, access=mmap.ACCESS_COPY)
            received = values = 0
            assert isinstance(response.stream, httpx.AsyncByteStream)
            async for chunk in response.stream:
                received += len(chunk)
                room = bytes_max - body.tell()
                text = inflater.decompress(chunk, room + 1) if inflater else chunk
                if len(text) > room or received > bytes_max:
                    raise SourceError(f"{url}: the response exceeds {bytes_max} bytes")
                if (values := values + text.count(b",")) > VALUES_MAX:
                    raise SourceError(f"{url}: the response has more than {VALUES_MAX} values")
                body.write(text)
            if inflater and received and not inflater.eof:
                raise SourceError(f"{url}: the compressed response is truncated")
            return Response(url, response.status_code, response.headers, memoryview(body)[: body.tell()])
        finally:
            await response.aclose()

    async def close(self) -> None:
        while self._idle:
            await self._idle.pop().aclose()
