"""A real Consul agent and an Artemis node, both on loopback, and a server for their health checks to probe."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import socket
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, urlencode

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.waiting import eventually
from tests.support.environment import require
from tests.support.programs import running
from tools.local_cluster import LocalCluster

NODE = "n1"
"""The name of both servers."""
MANAGEMENT_TOKEN = "7e57ab1e-0000-4000-8000-000000000001"
"""The first token of a Consul with ACLs."""


class Response(NamedTuple):
    status: int
    body: object
    headers: dict[str, str]


class Server:
    """A connection to the Consul API of either server."""

    def __init__(self, port: int, token: str | None = None) -> None:
        self.port = port
        self.token = token
        self._connection = http.client.HTTPConnection(HOST, port, timeout=60)

    def call(self, method: str, path: str, query=(), body=None) -> Response:
        """A ``body`` is sent as JSON, unless it is bytes."""
        target = f"/v1/{path}?{urlencode(query)}" if query else f"/v1/{path}"
        content = body if isinstance(body, bytes | None) else json.dumps(body)
        try:
            self._connection.request(method, target, content, {"x-consul-token": self.token} if self.token else {})
            response = self._connection.getresponse()
        except (OSError, http.client.HTTPException):
            self.close()
            raise
        text = response.read().decode(errors="surrogateescape")
        headers = {name.lower(): value for name, value in response.getheaders()}
        is_json = text and headers.get("content-type", "").startswith("application/json")
        return Response(response.status, json.loads(text) if is_json else text, headers)

    def end_wait(self) -> None:
        """End the blocking query of another thread: Artemis responds when a client has closed its sending side."""
        if (connected := self._connection.sock) is not None:
            with contextlib.suppress(OSError):
                connected.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        self._connection.close()


def empty(server: Server) -> None:
    for session in server.call("GET", "session/list").body:
        server.call("PUT", f"session/destroy/{session['ID']}")
    server.call("DELETE", "kv/", {"recurse": ""})
    server.call("PUT", "agent/maintenance", {"enable": "false"})
    for service_id in server.call("GET", "agent/services").body:
        server.call("PUT", quote(f"agent/service/deregister/{service_id}"))
    for check_id in server.call("GET", "agent/checks").body:
        server.call("PUT", quote(f"agent/check/deregister/{check_id}"))
    for node in server.call("GET", "catalog/nodes").body:
        if node["Node"] != NODE:
            server.call("PUT", "catalog/deregister", body={"Node": node["Node"]})


def _when_ready(port: int, name: str, token: str | None) -> Server:
    server = Server(port, token)

    def lists_itself():
        assert server.call("GET", "health/service/consul", {"passing": "1"})[1][0:1] not in ([], "")
        assert server.call("GET", "catalog/nodes").body[0]["TaggedAddresses"]

    eventually(lists_itself, f"{name} starts")
    return server


def _version() -> tuple[int, ...]:
    require("consul")
    printed = subprocess.run(["consul", "version"], capture_output=True, text=True, check=True).stdout
    return tuple(map(int, re.search(r"v(\d+)\.(\d+)", printed).groups()))


def agent_settings(http_port: int, server_port: int, gossip_port: int, dns_port: int = -1) -> dict:
    """The configuration of a single agent that talks to nothing but its check targets."""
    settings = {
        "node_name": NODE,
        "bind_addr": HOST,
        "client_addr": HOST,
        "disable_update_check": True,
        "disable_anonymous_signature": True,
        "disable_remote_exec": True,
        "disable_coordinates": True,
        "enable_script_checks": False,
        "recursors": [],
        "connect": {"enabled": False},
        "log_level": "ERROR",
        "ports": {
            "http": http_port,
            "server": server_port,
            "serf_lan": gossip_port,
            "serf_wan": -1,
            "dns": dns_port,
            "grpc": -1,
        },
    }
    if _version() >= (1, 14):  # earlier versions refuse these settings
        settings["ports"]["grpc_tls"] = -1
        settings["peering"] = {"enabled": False}
    return settings


@contextlib.contextmanager
def consul(directory: Path, dns_port: int = -1, *, enforce: bool = False) -> Iterator[Server]:
    """A single agent in server mode that keeps its state in memory. With ``enforce``, it denies by default."""
    http_port, *other_ports = free_ports(3)
    file = directory / "consul.json"
    settings, token = agent_settings(http_port, *other_ports, dns_port), MANAGEMENT_TOKEN if enforce else None
    if enforce:
        settings["primary_datacenter"] = "dc1"
        settings["acl"] = {"enabled": True, "default_policy": "deny", "tokens": {"master": token, "agent": token}}
    file.write_text(json.dumps(settings))
    with running(directory, "consul", "agent", "-dev", f"-config-file={file}"):
        with contextlib.closing(_when_ready(http_port, "Consul", token)) as server:
            yield server


@contextlib.contextmanager
def artemis(directory: Path, *flags: str, enforce: bool = False) -> Iterator[Server]:
    """A single node that may probe only 127.0.0.1. With ``enforce``, the result sends the node's admin token."""
    patient = ("--request-timeout-ms", "20000", "--keep-alive-s", "600")
    arguments = ("--consul", "--no-rate-limiting", "--check-networks", HOST, *patient, *flags)
    with LocalCluster(directory, size=1, arguments=(*arguments, *["--access=enforce"] * enforce)) as cluster:
        token = (cluster.data_dir(NODE) / "admin-token").read_text().strip() if enforce else None
        with contextlib.closing(_when_ready(cluster.addresses[NODE].http_port, "Artemis", token)) as server:
            yield server


class _StatusFromPath(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(self.path[1:4]))
        self.send_header("content-length", "0")
        self.end_headers()

    do_HEAD = do_GET

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def check_target() -> Iterator[str]:
    """Yield the address of an HTTP server that responds to ``/503`` with status 503."""
    with ThreadingHTTPServer((HOST, 0), _StatusFromPath) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"{HOST}:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
