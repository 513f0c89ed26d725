"""The real Eureka and Consul servers, as the registries that a bridge migrates from. Both can be restarted."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

import httpx

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper
from jepsen_lite.waiting import until
from tests.differential.consul import servers
from tests.support import spring
from tests.support.environment import require

START_S = 300.0
ADMIN_TOKEN = "admin-of-this-test"
BRIDGE_TOKEN = "00000070-0000-0000-0000-000000000000"
BRIDGE_RULES = """
service_prefix "" { policy = "write" }
node_prefix "" { policy = "read" }
node_prefix "artemis-" { policy = "write" }
key_prefix "" { policy = "read" }
session_prefix "" { policy = "read" }
acl = "read"
query_prefix "" { policy = "read" }
"""
"""The permissions that ``docs/migration.md`` names."""


class OldRegistry:
    """A server process on loopback."""

    def __init__(
        self, kind: str, process: NodeProcess, port: int, path: str, ready_path: str, host: str = HOST
    ) -> None:
        self.kind = kind
        self.process = process
        self.port = port
        self.url = f"http://{host}:{port}{path}"
        """The address that ``artemis bridge`` takes."""
        self.http = httpx.Client(base_url=self.url, timeout=60, trust_env=False, verify=False)
        self._ready_path = ready_path
        self._reaper = Reaper()

    def start(self) -> None:
        """Start the process without waiting for it."""
        self.process.start(self._reaper)

    def wait_until_serving(self) -> None:
        self.process.wait_until(lambda: self.http.get(self._ready_path).is_success, "serves", START_S)

    def kill(self) -> None:
        self.process.strike()
        self.process.reap()

    @contextlib.contextmanager
    def running(self) -> Iterator[OldRegistry]:
        self.start()
        try:
            self.wait_until_serving()
            yield self
        finally:
            self.kill()
            self.http.close()
            self._reaper.close()


def eureka(directory: Path, properties: Mapping[str, object] = {}, heap_mb: int = 256) -> OldRegistry:
    """A standalone server. It has no disk, so it is empty after a restart."""
    (port,) = free_ports(1)
    own_url = {"eureka.client.service-url.defaultZone": f"http://{HOST}:{port}/eureka/"}
    program = spring.Program("eureka-server", port, directory, {**spring.EUREKA_SERVER, **own_url, **properties})
    program.command = tuple(f"-Xmx{heap_mb}m" if word.startswith("-Xmx") else word for word in program.command)
    return OldRegistry("eureka", program, port, "/eureka", "/apps")


def create_bridge_token(server: OldRegistry, directory: Path, rules: str = BRIDGE_RULES) -> tuple[str, str]:
    """Return the flag that gives a bridge the token, and the id of its policy. The secret is the same on each call."""
    http = server.http
    until(lambda: http.get("/v1/acl/policies").is_success, "Consul serves ACLs")
    policy = http.put("/v1/acl/policy", json={"Name": "bridge", "Rules": rules}).raise_for_status().json()["ID"]
    http.put("/v1/acl/token", json={"SecretID": BRIDGE_TOKEN, "Policies": [{"ID": policy}]}).raise_for_status()
    (directory / "consul-token").write_text(BRIDGE_TOKEN)
    return f"--old-token-file={directory / 'consul-token'}", policy


def consul(
    directory: Path, *, persistent: bool = True, admin_token: str | None = None, is_default_token: bool = False
) -> OldRegistry:
    """A single server. Unless it is ``persistent``, it is empty after a restart. A token turns ACLs on."""
    require("consul")
    port, *other_ports = free_ports(3)
    settings = servers.agent_settings(port, *other_ports)
    if persistent:
        settings |= {"server": True, "bootstrap_expect": 1, "data_dir": str(directory / "consul-data")}
        settings["performance"] = {"raft_multiplier": 1}
    if admin_token is not None:
        tokens = {"master": admin_token, "agent": admin_token}
        if is_default_token:
            tokens["default"] = admin_token
        settings |= {"primary_datacenter": "dc1", "acl": {"enabled": True, "default_policy": "deny", "tokens": tokens}}
    file = directory / f"consul-{port}.json"
    file.write_text(json.dumps(settings))
    command = [str(shutil.which("consul")), "agent", *(() if persistent else ("-dev",)), f"-config-file={file}"]
    process = NodeProcess("consul", command, directory / f"consul-{port}.log", {})
    server = OldRegistry("consul", process, port, "", "/v1/catalog/nodes?consistent")
    if admin_token is not None:
        server.http.headers["x-consul-token"] = admin_token
    return server
