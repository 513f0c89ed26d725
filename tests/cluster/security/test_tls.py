"""A cluster whose members serve TLS, with a plain port beside it for the harness and for earlier clients."""

from __future__ import annotations

import asyncio
import os
import signal
import ssl
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from websockets.asyncio.client import connect

from artemis.api.programs.cli import tools
from artemis.api.programs.cli.authority import CertificateAuthority, KeyPair
from artemis.client import ArtemisClient, AsyncArtemisClient, Instance, Refused
from jepsen_lite.cluster import HOST, READY_S, Cluster, free_ports
from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper
from jepsen_lite.waiting import eventually_async, until
from tests.cluster.calls import UP_NODES

pytestmark = [pytest.mark.cluster, pytest.mark.anyio]

START = f'cd "$1" && exec "{Path(sys.executable).with_name("artemis-node")}" --config member.toml'
ORDERS = Instance(service_id="orders", instance_id="orders-1", url="http://10.0.0.7:8080/")


class TlsCluster(Cluster):
    """Each member listens with TLS on a port of its own, and shows a certificate of the same files."""

    def __init__(self, directory: Path) -> None:
        self.ports = dict(zip(("n1", "n2", "n3"), free_ports(3), strict=True))
        self.files = {name: directory / f"{name}.pem" for name in ("cert", "key", "ca")}
        super().__init__(directory)

    @property
    def urls(self) -> list[str]:
        return [f"https://{HOST}:{port}" for port in self.ports.values()]

    def command_of(self, node: str) -> list[str]:
        listen = f"{HOST}:{self.ports[node]}"
        command = super().command_of(node)
        plain = command[command.index("--listen") + 1]
        files = [f"--tls-{name}-file={path}" for name, path in self.files.items()]
        return [*command, "--listen", listen, "--advertise", f"https://{listen}", "--plain-listen", plain, *files]

    def put(self, issued: KeyPair, *authorities: bytes) -> None:
        """Replace the certificate files, and have the members reload them."""
        self.files["cert"].write_bytes(issued.certificate)
        self.files["key"].touch(mode=0o600)
        self.files["key"].write_bytes(issued.key)
        self.files["ca"].write_bytes(b"".join(authorities))
        for process in self.nodes.values():
            if process.state == "running":
                os.kill(process.pid, signal.SIGHUP)

    def logged(self, text: str) -> int:
        """Return the lowest number of times that ``text`` occurs in any member's log."""
        return min(process.log_path.read_text().count(text) for process in self.nodes.values())


@pytest.fixture(scope="module")
def tls_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsCluster]:
    cluster = TlsCluster(tmp_path_factory.mktemp("tls"))
    authority = CertificateAuthority.create("first")
    cluster.put(authority.issue("node", [HOST]), authority.issued.certificate)
    with cluster:
        yield cluster


async def test_clients_of_each_kind_and_the_members_themselves_use_tls(tls_cluster: TlsCluster) -> None:
    urls, ca = tls_cluster.urls, str(tls_cluster.files["ca"])
    with ArtemisClient(urls, verify=ca) as client:
        client.register(ORDERS)
        async with AsyncArtemisClient(urls, verify=ca) as other:
            assert [one.instance_id for one in (await other.lookup("orders")).instances] == ["orders-1"]
        context = ssl.create_default_context(cafile=ca)
        url = f"{urls[1].replace('https', 'wss')}/artemis/api/watch?since=0&services=orders"
        async with connect(url, ssl=context, compression=None) as watch:
            assert "subscribed" in str(await asyncio.wait_for(watch.recv(), 10))
            assert "orders-1" in str(await asyncio.wait_for(watch.recv(), 10))

    async def all_up() -> None:
        async with httpx.AsyncClient(verify=context, timeout=READY_S) as http:
            answer = (await http.post(urls[2] + UP_NODES, json={})).json()
        assert sorted(node["url"] for node in answer["nodes"] or ()) == sorted(urls)

    await eventually_async(all_up, "the members tell each other that they serve")


async def test_certificates_and_their_authority_are_replaced_under_a_client(tls_cluster: TlsCluster) -> None:
    urls, ca = tls_cluster.urls, str(tls_cluster.files["ca"])
    first = tls_cluster.files["ca"].read_bytes()
    authority = CertificateAuthority.create("second")
    own = KeyPair(tls_cluster.files["cert"].read_bytes(), tls_cluster.files["key"].read_bytes())
    renewed = "new connections use the changed certificate files"

    async def put(step: int, issued: KeyPair, *trusted: bytes) -> None:
        async def known() -> None:
            assert tls_cluster.logged(renewed) == step

        tls_cluster.put(issued, *trusted)
        await eventually_async(known, f"all members have read the files of step {step}")
        async with AsyncArtemisClient(urls, verify=ca) as other:
            assert (await other.lookup("orders")).instances
        assert (await client.lookup("orders")).instances

    async with AsyncArtemisClient(urls, verify=ca) as client:
        await client.register(ORDERS)
        issued = authority.issue("node", [HOST])
        await put(1, own, first, authority.issued.certificate)
        await put(2, issued, first, authority.issued.certificate)
        await put(3, issued, authority.issued.certificate)


@pytest.mark.parametrize("node_id", ["n1", "", "n 2", ".."])
def test_nothing_is_written_for_an_id_that_no_member_can_have(tmp_path: Path, node_id: str) -> None:
    assert tools.main(["tls", "init", str(tmp_path / "cluster"), "n1=10.0.0.1:8443", f"{node_id}=10.0.0.2:8443"]) == 2
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", ["", ".", "..", "../n1"])
def test_no_certificate_is_written_outside_a_directory_of_its_own(tmp_path: Path, name: str) -> None:
    assert tools.main(["tls", "init", str(tmp_path / "cluster"), "n1=10.0.0.1:8443"]) == 0
    assert tools.main(["tls", "issue", str(tmp_path / "cluster"), name]) == 2
    assert len(list(tmp_path.rglob("cert.pem"))) == 1


@pytest.mark.slow
def test_a_secure_cluster_from_the_files_of_one_command(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    ids, home = ("n1", "n2", "n3"), tmp_path / "cluster"
    addresses = {node_id: f"{HOST}:{port}" for node_id, port in zip(ids, free_ports(3), strict=True)}
    assert tools.main(["tls", "init", str(home), *(f"{node_id}={at}" for node_id, at in addresses.items())]) == 0
    reaper, probes, audit = Reaper(), f"{HOST}:{free_ports(1)[0]}", home / "audit"
    with (home / "n1" / "member.toml").open("a") as file:  # as scripts for earlier versions do
        file.write(f'audit_file = "{audit}"\n')
    more = {
        "n1": {
            "ARTEMIS_PROBE_LISTEN": probes,
            "ARTEMIS_TLS_CLIENT_CERTIFICATES": "accepted",
        }
    }
    nodes = [
        NodeProcess(
            node_id, ["sh", "-c", START, "sh", str(home / node_id)], home / f"{node_id}.log", more.get(node_id, {})
        )
        for node_id in ids
    ]
    try:
        for node in nodes:
            node.start(reaper)
        urls = [f"https://{address}" for address in addresses.values()]
        own = f"--token-file={home / 'n1' / 'data' / 'admin-token'}"
        admin = ["token", f"--server={urls[0]}", f"--cacert={home / 'ca.pem'}", own]
        deadline = time.monotonic() + 30
        while tools.main([*admin, "create", "ci", "--right=register", "--service=ord*"]):
            assert time.monotonic() < deadline
        token = capsys.readouterr().out.split()[-1]
        ca = str(home / "ca.pem")
        with ArtemisClient(urls, token=token, verify=ca) as client:
            client.register(ORDERS)
            assert client.lookup("orders").instances
        with ArtemisClient(urls, verify=ca) as stranger, pytest.raises(Refused, match="requires the read permission"):
            stranger.lookup("orders")
        assert tools.main(["wait", "orders", *admin[1:3], "--timeout=1s"]) == 4
        while tools.main(["status", *admin[1:]]) != 0:  # the others do not know the token of n1
            assert time.monotonic() < deadline
        assert "healthy: 3 of 3 members are ready" in capsys.readouterr().out
        assert tools.main([*admin, "list"]) == 0
        heading, row = capsys.readouterr().out.splitlines()[-2:]
        assert heading.split() == ["NAME", "KIND", "RIGHT", "SERVICES", "ENDS", "USED"]
        assert row.split() == ["ci", "secret", "register", "ord*", "-", "-"]
        assert tools.main(["tls", "issue", str(home), "billing"]) == 0
        assert tools.main([*admin, "create", "billing", "--right=read", "--certificate"]) == 0
        shown = str(home / "billing" / "cert.pem"), str(home / "billing" / "key.pem")
        with ArtemisClient(urls[:1], verify=ca, cert=shown) as client:
            assert not client.lookup("orders").instances
            with pytest.raises(Refused, match="token billing may not do this: it requires the register permission"):
                client.register(ORDERS)
        capsys.readouterr()
        with (home / "n1" / "member.toml").open("r+") as file:
            settings = file.read()
            file.seek(0)
            file.write(f'log_level = "warning"\nzone = "z1"\n{settings}')
        assert tools.main(["config", *admin[1:], "reload"]) == 0
        assert capsys.readouterr().out == "applied: log_level\nneed a restart: zone\n"
        (home / "n1" / "key.pem").write_text("no key")
        assert tools.main(["config", *admin[1:], "reload"]) == 2
        assert "the previous certificates remain in use: tls_key_file: is not a PEM key" in capsys.readouterr().err
        assert "artemis_weaknesses 0.0" in httpx.get(f"http://{probes}/metrics", timeout=READY_S).text
        assert httpx.get(f"http://{probes}/api/discovery/services", timeout=READY_S).status_code == 404
        assert '"operation":"create-token"' in audit.read_text()
        with ArtemisClient(urls[1:2], token=token, verify=ca) as client:  # n2 has the settings as they were generated
            client.register(ORDERS)
        until(lambda: '"operation":"register"' in nodes[1].log_tail(100))
        assert tools.main([*admin, "delete", "c i"]) == 2
        assert "error: id: " in capsys.readouterr().err
        assert all("TLS" not in node.log_tail(100) for node in nodes)
        assert httpx.get(f"http://{addresses['n2']}/readyz", timeout=READY_S).status_code == 503
        until(lambda: f"refused {HOST}: it sent plain HTTP to a TLS port" in nodes[1].log_tail(100))
    finally:
        for node in nodes:
            node.strike()
            node.reap()
        reaper.close()
