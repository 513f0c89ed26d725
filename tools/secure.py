"""``make secure-test``: an open cluster becomes a secure one, under load. ``ARGS=300``: with so many applications.

Three members get TLS for clients and between each other, then ask for tokens. In the end all certificates are replaced,
and the CA that signed them. Applications keep their leases and look each other up meanwhile. None may notice.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import json
import random
import ssl
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import httpx
import uvloop

from artemis.api.programs.cli import tools
from artemis.api.programs.cli.authority import CertificateAuthority
from artemis.client import ArtemisError, AsyncArtemisClient, Instance
from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.environment import isolate
from jepsen_lite.process import ClusterError
from tools.local_cluster import LocalCluster

APPLICATIONS = 100
SERVICES = 30
SERVICE = "service-"
TTL_MS = 15_000
LOOK_SECONDS = 5.0
"""Mean pause between two lookups of an application."""
STEP_SECONDS = 3.0
"""How long the load runs after each step."""


class Applications:
    """Simulated applications. Each registers one instance and repeatedly looks up its own service."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.lookups = 0
        self.failures: Counter[str] = Counter()
        self._running: dict[int, asyncio.Task[None]] = {}

    async def start(self, nodes: list[str], **options: Any) -> None:
        """Start all applications, replacing running ones one at a time. Raises ``ClusterError``."""
        for number in range(self.count):
            if (before := self._running.get(number)) is not None:
                before.cancel()
                await asyncio.wait((before,))
            registered = asyncio.Future[None]()
            task = self._running[number] = asyncio.create_task(self._run(number, registered, nodes, options))
            await asyncio.wait((registered, task), return_when=asyncio.FIRST_COMPLETED)
            if task.done():
                raise ClusterError(f"application {number} did not start: {task.exception()}")

    async def stop(self) -> None:
        for task in self._running.values():
            task.cancel()
        await asyncio.wait(self._running.values())

    async def _run(
        self, number: int, registered: asyncio.Future[None], nodes: list[str], options: Mapping[str, Any]
    ) -> None:
        service, own = f"{SERVICE}{number % SERVICES}", f"application-{number}"
        async with AsyncArtemisClient(nodes, default_ttl_ms=TTL_MS, **options) as client:
            instance = Instance(service_id=service, instance_id=own, url=f"http://10.0.0.1:{10_000 + number}/")
            await client.register(instance, on_lease_lost=lambda _: self.failures.update(["a lease was lost"]))
            registered.set_result(None)
            while True:
                try:
                    found = (await client.lookup(service)).instances
                except ArtemisError as error:
                    self.failures[f"lookup: {error}"] += 1
                else:
                    self.lookups += 1
                    if own not in {each.instance_id for each in found}:
                        self.failures[f"lookup: {own} is missing"] += 1
                await asyncio.sleep(LOOK_SECONDS * 2 * random.random())


class Members:
    """The cluster and its settings."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._cluster = LocalCluster(directory)
        self._tls_ports = dict(zip(self._cluster.nodes, free_ports(3), strict=True))
        self._settings: dict[str, str | bool] = {}
        self.ca = directory / "ca.pem"

    @property
    def plain(self) -> list[str]:
        return list(self._cluster.urls.values())

    @property
    def secure(self) -> list[str]:
        return [f"https://{HOST}:{port}" for port in self._tls_ports.values()]

    def process(self, url: str) -> int:
        """The process id of the member with this URL."""
        urls = self.plain if url in self.plain else self.secure
        return self._cluster.nodes[f"n{1 + urls.index(url)}"].pid

    def issue(self, authority: CertificateAuthority, *trusted: CertificateAuthority) -> None:
        """New certificates for all members."""
        self.ca.write_bytes(b"".join(each.issued.certificate for each in trusted))
        for node_id in self._cluster.nodes:
            issued = authority.issue(node_id, (HOST,))
            (self._directory / f"{node_id}.key").touch(0o600)
            (self._directory / f"{node_id}.key").write_bytes(issued.key)
            (self._directory / f"{node_id}.crt").write_bytes(issued.certificate)

    def restart(self, **settings: str | bool) -> None:
        """Restart one member after the other with these settings."""
        self._settings = settings
        for node_id in self._cluster.nodes:
            path = self._write(node_id)
            self._cluster.stop(node_id)
            # Override the cluster's own --listen, which names the original plaintext port.
            listen = ("--listen", f"{HOST}:{self._tls_ports[node_id]}") if "tls_cert_file" in settings else ()
            self._cluster.restart(node_id, "--config", str(path), *listen)
            self._cluster.wait_ready([node_id])
            time.sleep(STEP_SECONDS)  # let the clients reconnect to other members

    def reload(self, **settings: str) -> None:
        """Change these settings on one member after the other."""
        self._settings |= settings
        for node_id in self._cluster.nodes:
            self._write(node_id)
            self.command(node_id, "config", "reload")

    def command(self, node_id: str, group: str, *args: str) -> None:
        """Run ``artemis`` with the token of this member. Raises ``ClusterError``."""
        server = f"--server=https://{HOST}:{self._tls_ports[node_id]}"
        token = f"--token-file={self._directory / node_id / 'admin-token'}"
        if tools.main([group, server, f"--cacert={self.ca}", token, *args]):
            raise ClusterError(f"artemis {group} {' '.join(args)} failed")

    def new_token(self, prefix: str = SERVICE) -> str:
        """A token for applications."""
        with contextlib.redirect_stdout(io.StringIO()) as said:
            self.command("n1", "token", "create", "applications", "--right=register", f"--service={prefix}*")
        return said.getvalue().strip()

    def begin(self) -> None:
        """Start the open cluster."""
        self._cluster.start()

    def stop(self) -> None:
        self._cluster.close()

    def _write(self, node_id: str) -> Path:
        own = {
            "file": self._directory / node_id,
            "ca": self.ca,
            "plain": f"{HOST}:{self._cluster.addresses[node_id].http_port}",
            "secure": f"{HOST}:{self._tls_ports[node_id]}",
        }
        path = self._directory / f"{node_id}.toml"
        text = "".join(f"{name} = {json.dumps(value)}\n" for name, value in self._settings.items())
        for name, value in own.items():
            text = text.replace(f"{{{name}}}", str(value))
        path.write_text(text, encoding="utf-8")
        return path


TLS: Final = {"tls_cert_file": "{file}.crt", "tls_key_file": "{file}.key", "tls_ca_file": "{ca}"}


async def change(members: Members, applications: Applications) -> None:
    """All steps of docs/security.md. Raises ``ClusterError``."""

    async def step(text: str, work: Callable[[], None]) -> None:
        print(f"{time.strftime('%X')} {text}", flush=True)
        await asyncio.to_thread(work)
        await asyncio.sleep(STEP_SECONDS)

    first, second = CertificateAuthority.create("first"), CertificateAuthority.create("second")
    members.issue(first, first)
    beside = {**TLS, "plain_listen": "{plain}", "advertise": "http://{plain}", "tls_members": "accept"}
    await step("members restart with TLS beside the plain port", lambda: members.restart(**beside))
    urls = {"advertise": "https://{secure}"}
    await step("members announce https, and use TLS", lambda: members.reload(**urls, tls_members="send"))
    await step("members require TLS", lambda: members.reload(tls_members="require"))
    await step("members log who has no token", lambda: members.reload(access="warn"))
    token = await asyncio.to_thread(members.new_token)
    print(f"{time.strftime('%X')} {applications.count} applications restart with https and a token", flush=True)
    await applications.start(members.secure, verify=str(members.ca), token=token)
    await step("members ask for tokens", lambda: members.reload(access="enforce"))
    closed = {**TLS, "probe_listen": "{plain}", "tls_members": "require", "access": "enforce"}
    await step("members restart without the plain port", lambda: members.restart(**closed))
    for text, authority, trusted in (
        ("members and applications trust another CA too", first, (first, second)),
        ("members get certificates of that CA", second, (first, second)),
        ("nobody trusts the first CA any more", second, (second,)),
    ):
        members.issue(authority, *trusted)
        await step(text, members.reload)


def openings(members: Members) -> list[str]:
    """What an unauthenticated client can still do."""
    found = []
    with httpx.Client(verify=ssl.create_default_context(cafile=members.ca), trust_env=False) as client:
        for plain, secure in zip(members.plain, members.secure, strict=True):
            for url, wanted in ((plain, 404), (secure, 401)):
                status = client.get(f"{url}/api/discovery/services").status_code
                found += [f"{url} returns {status} without a token"] if status != wanted else []
            text = client.get(f"{plain}/readyz?verbose").text
            found += [line for line in text.splitlines() if "insecure" in line]
    return found


async def run(directory: Path, count: int) -> int:
    """The exit code."""
    members, applications = Members(directory), Applications(count)
    failures: list[str] = []
    try:
        await asyncio.to_thread(members.begin)
        await applications.start(members.plain)
        await change(members, applications)
        failures += openings(members)
    except ClusterError as error:
        failures.append(str(error))
    finally:
        await applications.stop()
        members.stop()
    failures += [f"{count} x {text}" for text, count in applications.failures.most_common(20)]
    print("\n".join(failures) or f"no failure in {applications.lookups} lookups, and every lease was kept")
    return 1 if failures else 0


def main() -> int:
    count = int(sys.argv[1]) if len(sys.argv) > 1 else APPLICATIONS
    with tempfile.TemporaryDirectory(prefix="artemis-secure-") as directory:
        return uvloop.run(run(Path(directory), count))


if __name__ == "__main__":
    isolate()
    sys.exit(main())
