"""Web servers that stand for instances, and requests to them through a load balancer."""

from __future__ import annotations

import contextlib
import itertools
import threading
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import orjson

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.waiting import until

REQUESTS = 6
"""Requests per sample: enough for round-robin to reach both of two servers."""
LAST_INSTANCE_S = 20
"""Enough for a caller on a busy machine, but less than the 30 s for which HAProxy by default ignores NXDOMAIN."""
Look = Callable[[], set[int]]
"""A function that returns the ports of the instances that the program under test currently uses."""


def fetch(url: str, body: object = None, **headers: str) -> Any:
    """The JSON at ``url``. Raises ``OSError`` for any status but 200."""
    data = None if body is None else orjson.dumps(body)
    request = urllib.request.Request(url, data, {"content-type": "application/json", **headers})
    with urllib.request.urlopen(request, timeout=5) as answer:
        return orjson.loads(answer.read())


class Backend(BaseHTTPRequestHandler):
    """Answers with its port."""

    server: ThreadingHTTPServer

    def do_GET(self) -> None:
        body = b"%d" % self.server.server_port
        self.send_response(200)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def backend() -> Iterator[int]:
    """Run a web server, and yield its port."""
    (port,) = free_ports(1)
    with ThreadingHTTPServer((HOST, port), Backend) as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}).start()
        try:
            yield port
        finally:
            server.shutdown()


def through(port: int) -> Look:
    """Return a function that calls the load balancer at ``port`` and returns the ports of the responding backends."""

    def look() -> set[int]:
        return {fetch(f"http://{HOST}:{port}/", host="orders.example") for _ in range(REQUESTS)}

    return look


def until_none_reaches(callers: Mapping[str, Callable[[], object]]) -> None:
    """Wait until the requests of all callers fail. The last instance has left the registry, but still responds."""

    def reaches(call: Callable[[], object]) -> bool:
        try:
            call()
        except Exception:  # noqa: BLE001 - each library has its own errors
            return False
        return True

    def remaining() -> list[str]:
        with ThreadPoolExecutor(len(callers)) as pool:  # a proxy without a server may let a request wait
            return list(itertools.compress(callers, pool.map(reaches, callers.values())))

    until(remaining, "the callers that still reach the last instance", LAST_INSTANCE_S, equals=[])


METADATA = {
    "prometheus.scrape": "true",
    "traefik.enable": "true",
    "traefik.http.routers.orders.rule": "Host(`orders.example`)",
}


class CheckedBackend(Backend):
    """Fails its health check on demand, but keeps serving: only the registry can then move requests elsewhere."""

    def do_GET(self):
        if self.path == "/health" and not self.server.healthy:
            self.send_error(503)
        else:
            super().do_GET()


@contextlib.contextmanager
def checked_backend():
    with ThreadingHTTPServer((HOST, *free_ports(1)), CheckedBackend) as server:
        server.healthy = True
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}).start()
        try:
            yield server
        finally:
            server.shutdown()
