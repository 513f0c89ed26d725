"""HTTP client for an *exporter*: the cluster of another region, from which this cluster imports services.

The exporter is a separate system, so every response is bounded in time and size, and validated.

The client uses an httpx transport directly. That leaves out redirects, cookies, proxies from the environment and
decompression, none of which a link between regions may use. httpx is imported lazily, because it takes megabytes of
memory and most clusters import nothing.

A page may have 1,000 changes and 2 MiB, and take 15 s. A whole export may have 512 MiB in lines of 2 MiB, and take 10
minutes. An exporting node sends one whole export for each token at a time, and two in all.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterable, AsyncIterator, Callable
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import TYPE_CHECKING, TypeVar

import msgspec

from artemis.api.common.json_depth import decode_json
from artemis.api.common.text import shown
from artemis.api.jobs.imports.transport import Connector
from artemis.api.jobs.imports.wire import LINE_BYTES_MAX, PATH, VERSION, Chunk, Head, MarksPage, Resync, Versioned
from artemis.api.service.regions.links import Endpoint, LinkErrorReason

if TYPE_CHECKING:
    import httpx

SILENCE_S = 2.0
"""Connect timeout, and read timeout in addition to the requested long-poll wait."""
WHOLE_SILENCE_S = 10.0
"""Read timeout during a whole export. It exceeds ``SILENCE_S``, because starting over costs more."""
PAGE_S = 15.0
WHOLE_S = 600.0
WHOLE_BYTES_MAX = 512 * 1024 * 1024
"""Maximum size of the JSON of a whole export. Only the encoded instances stay in memory, and the caller limits them."""
ERROR_BYTES_MAX = 4_096
MESSAGE_CHARACTERS_MAX = 400

T = TypeVar("T")


class LinkError(Exception):
    """An attempt to replicate from an exporter has failed, and has changed nothing."""

    def __init__(self, reason: LinkErrorReason, message: str) -> None:
        super().__init__(message)
        self.reason: LinkErrorReason = reason
        self.message = message


class _ErrorBody(msgspec.Struct):
    message: str = ""
    error: str = ""


class _Body:
    """Reads a response line by line."""

    def __init__(self, response: httpx.Response, silence_s: float, bytes_max: int) -> None:
        assert isinstance(response.stream, AsyncIterable)
        self.status_code = response.status_code
        self._pieces = aiter(response.stream)
        self._silence_s = silence_s
        self._bytes_left = bytes_max
        self._buffer = bytearray()
        self.on_piece: Callable[[], None] = lambda: None

    async def line(self) -> bytes:
        """The next line with its line feed, if it has one. Empty at the end of the response."""
        searched = 0
        while not (end := self._buffer.find(b"\n", searched) + 1) and len(self._buffer) <= LINE_BYTES_MAX:
            searched = len(self._buffer)
            if not await self._receive():
                break
        end = end or len(self._buffer)
        if end > LINE_BYTES_MAX:
            raise LinkError("malformed", f"a line of the response exceeds {LINE_BYTES_MAX} bytes")
        line = bytes(self._buffer[:end])
        del self._buffer[:end]
        await asyncio.sleep(0)  # one piece may hold thousands of lines
        return line

    async def start(self, size: int) -> bytes:
        """The whole response, or its start if it has more than ``size`` bytes."""
        while len(self._buffer) <= size and await self._receive():
            pass
        return bytes(self._buffer)

    async def _receive(self) -> bool:
        await asyncio.sleep(0)  # a transport that always has data never suspends
        async with asyncio.timeout(self._silence_s):
            piece = await anext(self._pieces, None)
        if piece is None:
            return False
        self._bytes_left -= len(piece)
        if self._bytes_left < 0:
            raise LinkError("malformed", "the response is too large")
        self._buffer += piece
        self.on_piece()
        return True


class ExporterClient:
    """The requests of one link. The methods raise ``LinkError``, whose message names the URL and never the secret."""

    def __init__(self, endpoint: Endpoint, connect: Connector) -> None:
        self._endpoint = endpoint
        self._connect = connect
        self._transport: httpx.AsyncBaseTransport | None = None

    async def changes(self, url: str, cursor: str, wait_ms: int) -> Head | Resync:
        """The changes after ``cursor``. The exporter waits up to ``wait_ms`` for the first one."""
        query = {"cursor": cursor, "wait": str(wait_ms)}
        async with self._get(url, query, wait_ms / 1000 + SILENCE_S, PAGE_S, LINE_BYTES_MAX) as body:
            content = await body.start(LINE_BYTES_MAX)
            return _decode(content, Resync) if body.status_code == HTTPStatus.CONFLICT else self._head(content)

    async def marks(self, url: str, after: int) -> MarksPage:
        """Fetch a page of the instances that the exporter has marked.

        ``after``: 0, or the ``next`` of the previous page.
        """
        async with self._get(url, {"marks": str(after)}, SILENCE_S, PAGE_S, LINE_BYTES_MAX) as body:
            return _decode(await body.start(LINE_BYTES_MAX), MarksPage)

    async def whole(self, url: str, consume: Callable[[Chunk], None], on_progress: Callable[[], None]) -> Head:
        """Read the whole export, and pass each of its chunks to ``consume``.

        ``on_progress`` is called whenever bytes arrive. Either callback may raise to end the request.
        """
        async with self._get(url, {}, WHOLE_SILENCE_S, WHOLE_S, WHOLE_BYTES_MAX) as body:
            body.on_piece = on_progress
            head = self._head(await body.line())
            if head.changes or head.more:
                raise LinkError("malformed", "the response is not a whole export")
            count = 0
            while line := await body.line():
                chunk = _decode(line, Chunk)
                consume(chunk)
                if isinstance(chunk.instances, list) and not chunk.end:
                    count += len(chunk.instances)
                elif chunk.end and chunk.instances == count and not await body.line():
                    return head
                else:
                    raise LinkError("malformed", f"the last line does not match the {count} instances before it")
            raise LinkError("malformed", "the whole export ends before its last line")

    async def close(self) -> None:
        """Close the connections. The next request opens a new one, and reads the client certificate again."""
        transport, self._transport = self._transport, None
        if transport is not None:
            await transport.aclose()

    @asynccontextmanager
    async def _get(
        self, url: str, query: dict[str, str], silence_s: float, total_s: float, bytes_max: int
    ) -> AsyncIterator[_Body]:
        """Send a request. Whatever goes wrong until the end of the block becomes a ``LinkError``."""
        headers = {"authorization": f"Bearer {self._endpoint.secret}", "accept-encoding": "identity"}
        transport = await self._open(url)
        import httpx

        try:
            async with asyncio.timeout(total_s):
                request = httpx.Request("GET", url + PATH, params=query, headers=headers)
                request.extensions["timeout"] = {"connect": SILENCE_S}
                async with asyncio.timeout(silence_s):
                    response = await transport.handle_async_request(request)
                try:
                    body = _Body(response, silence_s, bytes_max)
                    await _check_status(response, body, may_resync="cursor" in query)
                    yield body
                finally:
                    await response.aclose()
        except (LinkError, httpx.HTTPError, httpx.InvalidURL, OSError, UnicodeError) as exc:
            reason, text = _explain(exc)
            # Do not chain the original exception: it may quote unsanitized text from the exporter.
            raise LinkError(reason, self._safe(f"{url}: {text}")) from None

    async def _open(self, url: str) -> httpx.AsyncBaseTransport:
        if self._transport is None:
            try:
                self._transport = await self._connect(self._endpoint.ca)
            except OSError as exc:
                text = f"{url}: import_cert_file and import_key_file cannot be used: {exc}"
                raise LinkError("tls", self._safe(text)) from None
        return self._transport

    def _head(self, content: bytes) -> Head:
        version = _decode(content, Versioned).version
        if version != VERSION:
            raise LinkError("version", f"the export has version {shown(version)}, and this node reads {VERSION}")
        head = _decode(content, Head)
        if head.region != self._endpoint.region:
            raise LinkError("region", f"this is not region {self._endpoint.region}, but {head.region or 'unnamed'}")
        if self._endpoint.secret in head.cursor or any(self._endpoint.secret in url for url in head.urls):
            raise LinkError("malformed", "the response repeats the token")  # cursor and URLs are shown to operators
        return head

    def _safe(self, text: str) -> str:
        """Hide the token, truncate, and drop control characters, so that text from the exporter is safe to log.

        The token can appear because a proxy's error page may echo the request.
        """
        text = text.replace(self._endpoint.secret, "(hidden)")[:MESSAGE_CHARACTERS_MAX]
        return "".join(character if character.isprintable() else " " for character in text)


async def _check_status(response: httpx.Response, body: _Body, *, may_resync: bool) -> None:
    status_code = response.status_code
    if status_code == HTTPStatus.OK or (may_resync and status_code == HTTPStatus.CONFLICT):
        if response.headers.get("content-encoding", "identity").lower() != "identity":
            raise LinkError("malformed", "the response is compressed, although the request did not allow that")
        return
    try:
        error = _decode((await body.start(ERROR_BYTES_MAX))[:ERROR_BYTES_MAX], _ErrorBody)
    except LinkError:
        error = _ErrorBody()
    text = ": ".join(filter(None, (f"HTTP {status_code}", error.message or error.error)))
    if status_code == HTTPStatus.UNAUTHORIZED:
        text = f"HTTP {status_code}"  # omit the exporter's message: it suggests admin tokens, which a link cannot use
    if status_code in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        raise LinkError("token", f"the token is refused, so the link needs a new invitation ({text})")
    raise LinkError("unavailable" if status_code == HTTPStatus.SERVICE_UNAVAILABLE else "http", text)


def _decode(content: bytes, schema: type[T]) -> T:
    try:
        return decode_json(lambda text: msgspec.json.decode(text, type=schema), content)
    except (msgspec.DecodeError, UnicodeDecodeError) as exc:
        raise LinkError("malformed", f"the response is not an export: {exc}") from exc


def _explain(exc: Exception) -> tuple[LinkErrorReason, str]:
    import httpx

    if isinstance(exc, LinkError):
        return exc.reason, exc.message
    if isinstance(exc, TimeoutError | httpx.TimeoutException):
        return "timeout", "no complete response in time"
    cause: BaseException = exc
    while not isinstance(cause, ssl.SSLError) and (inner := cause.__cause__ or cause.__context__) is not None:
        cause = inner
    if isinstance(cause, ssl.SSLCertVerificationError):
        return "tls", f"its certificate is not trusted: {cause.verify_message}"
    if isinstance(cause, ssl.SSLError) and "CERTIFICATE_REQUIRED" in str(cause):
        return "tls", "it requires a client certificate; set import_cert_file and import_key_file"
    if isinstance(cause, ssl.SSLError) and not isinstance(cause, ssl.SSLWantReadError):
        return "tls", f"TLS fails: {cause.reason or cause}"
    return "connect", str(exc) or str(cause) or "the connection was closed"
