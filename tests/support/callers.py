"""One interface to the HTTP libraries that can call services by name, and servers that record what they receive."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from email.message import Message
from http.server import BaseHTTPRequestHandler
from typing import Any

import aiohttp
import httpx
import httpx2
import requests

from artemis.client import AsyncServiceTransport, ServiceTransport
from artemis.client.aiohttp import service_session
from artemis.client.requests import ServiceAdapter
from jepsen_lite.cluster import free_ports
from tests.support.environment import require


@dataclass
class Received:
    method: str
    path: str
    headers: Message
    body: bytes
    client_port: int


Reply = tuple[int, Mapping[str, str], bytes]


def disconnect(request: Received) -> None:
    """A ``Server.respond`` that closes the connection instead of responding."""


class Server:
    """An HTTP/1.1 server on loopback. It responds with its name, unless ``respond`` is replaced."""

    def __init__(self, name: str, *, host: str = "127.0.0.1", tls: ssl.SSLContext | None = None) -> None:
        require(address=host)
        self.name = name
        self.received: list[Received] = []
        self.respond: Callable[[Received], Reply | None] = lambda request: (200, {}, name.encode())
        self.stopped = threading.Event()
        self._tls = tls
        self._listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        self._listener.bind((host, free_ports(1)[0]))
        self._listener.listen(64)
        self.port = self._listener.getsockname()[1]
        self.authority = f"[{host}]:{self.port}" if ":" in host else f"{host}:{self.port}"
        self.url = f"{'https' if tls else 'http'}://{self.authority}"
        self._connections: list[socket.socket] = []
        self._handlers: list[threading.Thread] = []
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def hang(self, request: Received) -> None:
        """A ``respond`` that waits until the server stops."""
        self.stopped.wait(60)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while not self.stopped.is_set():
                connection, address = self._listener.accept()
                if self._tls is not None:
                    connection = self._tls.wrap_socket(connection, server_side=True, do_handshake_on_connect=False)
                self._connections.append(connection)
                self._handlers.append(threading.Thread(target=self._serve, args=(connection, address), daemon=True))
                self._handlers[-1].start()

    def _serve(self, connection: socket.socket, address: Any) -> None:
        with connection, contextlib.suppress(OSError):
            _Handler(connection, address, self)

    def stop(self) -> None:
        """Close all connections, and refuse new ones."""
        self.stopped.set()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join()
        for connection in self._connections:
            with contextlib.suppress(OSError):
                socket.socket.shutdown(connection, socket.SHUT_RDWR)
        for handler in self._handlers:
            handler.join()
        self._listener.close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def _read_body(self) -> bytes:
        if self.headers.get("transfer-encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("content-length", 0)))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        return body

    def do_GET(self) -> None:
        request = Received(self.command, self.path, self.headers, self._read_body(), self.client_address[1])
        self.server.received.append(request)
        reply = self.server.respond(request)
        if reply is None:
            self.close_connection = True
            return
        status, headers, body = reply
        self.send_response(status)
        for name, value in {"content-length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_OPTIONS = do_POST = do_PUT = do_PATCH = do_DELETE = do_GET

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def unresponsive_port() -> Iterator[int]:
    """A port at which connecting times out, because its backlog is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as listener, contextlib.ExitStack() as stack:
        for _ in range(4):
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(listener.getsockname())
        yield listener.getsockname()[1]


@dataclass
class Tls:
    """The files of a caller's certificate authority, and of its own certificate with the key."""

    authority: str
    certificate: str | None = None

    def context(self) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=self.authority)
        if self.certificate:
            context.load_cert_chain(self.certificate)
        return context


@dataclass
class Response:
    status: int
    text: str
    url: str
    headers: Mapping[str, str] = field(repr=False)


class Caller:
    """A session of one HTTP library. ``options`` control instance selection, as in the client's ``pick``.
    ``server_name`` is the host name that server certificates must match.

    ``request`` takes ``body`` as bytes, or as a list of chunks that is sent from a generator.
    """

    connection_error: type[Exception]
    """What an application of this library catches for any failed connection."""
    connect_error: type[Exception]
    timeout_error: type[Exception]
    is_async = False

    def __init__(
        self, stack: contextlib.ExitStack, new_client: Callable[[], Any], *, tls=None, server_name=None, **options: Any
    ) -> None:
        self._tls = tls
        self._server_name = server_name
        self.client = new_client()
        if self.is_async:
            # The loop also runs between calls, as in an application: it follows services, and sees connections close.
            self._loop = asyncio.new_event_loop()
            thread = threading.Thread(target=self._loop.run_forever, daemon=True)
            thread.start()
            stack.callback(self._loop.close)
            stack.callback(thread.join)
            stack.callback(self._loop.call_soon_threadsafe, self._loop.stop)
        stack.callback(lambda: self.run(self.client.close()))
        self.session = self.run(self._open(options))
        close = getattr(self.session, "aclose", None) or self.session.close
        stack.callback(lambda: self.run(close()))

    def run(self, result: Any) -> Any:
        """Return ``result``, or await it if the library is asynchronous."""
        if not self.is_async:
            return result
        return asyncio.run_coroutine_threadsafe(result, self._loop).result(120)

    def request(self, method: str, url: str, *, body=None, headers=None, timeout=60.0, redirects=False) -> Response:
        if isinstance(body, list):
            body = _chunks(body) if self.is_async else iter(body)
        return self.run(self._request(method, url, body, headers, timeout, redirects))

    def post_within(self, seconds: float, url: str = "http://orders/", body: bytes | None = None) -> Response:
        """POST under ``asyncio.timeout``, or with the timeout of a blocking library."""

        async def post() -> Response:
            async with asyncio.timeout(seconds):
                return await self._request("POST", url, body, None, 60.0, False)

        return self.run(post()) if self.is_async else self.post(url, body=body, timeout=seconds)

    def get(self, url: str = "http://orders/", **options: Any) -> Response:
        return self.request("GET", url, **options)

    def post(self, url: str = "http://orders/", **options: Any) -> Response:
        return self.request("POST", url, **options)


async def _chunks(chunks: list[bytes]):
    for chunk in chunks:
        yield chunk


class HttpxCaller(Caller):
    module = httpx
    connection_error = httpx.TransportError
    connect_error = httpx.ConnectError
    timeout_error = httpx.TimeoutException

    def _open(self, options):
        transport = self._tls and self.module.HTTPTransport(verify=self._tls.context())
        return self.module.Client(transport=ServiceTransport(self.client, transport=transport, **options))

    def _send(self, method, url, body, headers, timeout, redirects):
        extensions = {"sni_hostname": self._server_name} if self._server_name else {}
        options = {"headers": headers, "timeout": timeout, "follow_redirects": redirects, "extensions": extensions}
        return self.session.request(method, url, content=body, **options)

    def _request(self, *arguments):
        response = self._send(*arguments)
        return Response(response.status_code, response.text, str(response.url), response.headers)


class AsyncHttpxCaller(HttpxCaller):
    is_async = True

    async def _open(self, options):
        transport = self._tls and self.module.AsyncHTTPTransport(verify=self._tls.context())
        return self.module.AsyncClient(transport=AsyncServiceTransport(self.client, transport=transport, **options))

    async def _request(self, *arguments):
        response = await self._send(*arguments)
        return Response(response.status_code, response.text, str(response.url), response.headers)


class Httpx2Caller(HttpxCaller):
    module = httpx2
    connection_error = httpx2.TransportError
    connect_error = httpx2.ConnectError
    timeout_error = httpx2.TimeoutException


class AsyncHttpx2Caller(AsyncHttpxCaller, Httpx2Caller):
    pass


class RequestsCaller(Caller):
    connection_error = connect_error = requests.ConnectionError
    timeout_error = requests.Timeout

    def _open(self, options):
        server_name = self._server_name

        class NamedAdapter(ServiceAdapter):
            def init_poolmanager(self, *arguments, **pool_options):
                super().init_poolmanager(*arguments, server_hostname=server_name, **pool_options)

        adapter = (NamedAdapter if server_name else ServiceAdapter)(self.client, **options)
        session = requests.Session()
        session.mount("http://", adapter)
        session.mount("https://", adapter)
        return session

    def _request(self, method, url, body, headers, timeout, redirects):
        options = {"verify": self._tls.authority, "cert": self._tls.certificate} if self._tls else {}
        response = self.session.request(
            method, url, data=body, headers=headers, timeout=timeout, allow_redirects=redirects, **options
        )
        return Response(response.status_code, response.text, response.url, response.headers)


class AiohttpCaller(Caller):
    connection_error = aiohttp.ClientConnectionError
    connect_error = aiohttp.ClientConnectorError
    timeout_error = TimeoutError
    is_async = True

    async def _open(self, options):
        return service_session(self.client, connector_options=self._tls and {"ssl": self._tls.context()}, **options)

    async def _request(self, method, url, body, headers, timeout, redirects):
        options = {"headers": headers, "timeout": aiohttp.ClientTimeout(timeout), "server_hostname": self._server_name}
        async with self.session.request(method, url, data=body, allow_redirects=redirects, **options) as response:
            return Response(response.status, await response.text(), str(response.url), response.headers)


CALLERS = {"httpx": HttpxCaller, "async-httpx": AsyncHttpxCaller, "requests": RequestsCaller, "aiohttp": AiohttpCaller}
HTTPX2_CALLERS = {"httpx2": Httpx2Caller, "async-httpx2": AsyncHttpx2Caller}
