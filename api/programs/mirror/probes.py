"""Serves ``/livez``, ``/readyz`` and ``/metrics`` in threads, so that a long pass does not delay a probe."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from socketserver import TCPServer, ThreadingMixIn
from typing import Any

from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from artemis.api.programs.mirror.status import BaseStatus

CONNECTIONS_MAX = 32
TEXT = "text/plain; charset=utf-8"


class _Server(ThreadingMixIn, HTTPServer):
    daemon_threads = True

    def __init__(self, host: str, port: int, status: BaseStatus) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.status = status
        self._slots = threading.Semaphore(CONNECTIONS_MAX)
        super().__init__((host, port), _Handler)

    def server_bind(self) -> None:
        TCPServer.server_bind(self)  # ``HTTPServer`` would add a reverse DNS lookup

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._slots.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            with suppress(ConnectionError):
                super().finish_request(request, client_address)
        finally:
            self._slots.release()


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    timeout = 5

    def do_GET(self) -> None:
        status, path = self.server.status, self.path.partition("?")[0]
        if path == "/metrics":
            self._respond(200, generate_latest(status.metrics), CONTENT_TYPE_LATEST)
        elif path == "/livez":
            self._respond(*((200, b"ok\n") if status.is_alive else (503, b"the event loop is stalled\n")))
        elif path == "/readyz":
            code, outcome = (200, "passed") if status.is_ready else (503, "failed")
            self._respond(code, "\n".join([*status.describe(), f"readyz check {outcome}\n"]).encode())
        else:
            self._respond(404, b"the paths are /livez, /readyz and /metrics\n")

    def _respond(self, code: int, body: bytes, content_type: str = TEXT) -> None:
        self.send_response(code)
        self.send_header("content-type", content_type)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, because the frequent probe requests would fill the log."""


@contextmanager
def serve_probes(address: tuple[str, int], status: BaseStatus) -> Iterator[None]:
    """Serve until the block ends. Raises ``OSError`` if the address cannot be used."""
    with _Server(*address, status) as server:
        threading.Thread(target=server.serve_forever, name="probes", daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
