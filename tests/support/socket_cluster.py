"""A ``FakeCluster`` behind a port on loopback, for what happens only on sockets."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import httpx

from tests.support.fake_cluster import FakeCluster


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 1024

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore errors, because the tests disconnect clients on purpose."""


@contextmanager
def serving(
    cluster: FakeCluster, before: Callable[[], object] = lambda: None, tls: ssl.SSLContext | None = None
) -> Iterator[str]:
    """Serve ``cluster`` and yield its URL. ``before`` runs before each response, in the connection's thread."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            content = self.rfile.read(int(self.headers.get("content-length", 0)))
            before()
            request = httpx.Request(self.command, address + self.path, headers=dict(self.headers), content=content)
            response = cluster.handle(request)
            self.send_response(response.status_code)
            for name, value in response.headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(response.content)

        do_GET = do_POST

        def log_message(self, format: str, *arguments: object) -> None:
            """Suppress the access log, to keep the test output clean."""

    with _Server(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            # The handshake is left to the thread of the connection.
            server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        address = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_address[1]}"
        cluster.members = (address,)  # or a client would ask the system resolver for the names in NODES
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
        thread.start()
        try:
            yield address
        finally:
            server.shutdown()
            thread.join(10.0)
