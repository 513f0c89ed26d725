"""What ``artemis convert-config`` makes of the earlier servers' files starts nodes that find each other."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from artemis.api.programs.cli import tools
from jepsen_lite.cluster import HOST, free_ports, node_command
from jepsen_lite.http1 import Answer, Connection, Lost, NotSent
from jepsen_lite.process import NodeProcess
from jepsen_lite.reaper import Reaper
from jepsen_lite.waiting import until_async

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


RUST = """\
[server]
node_id = "node{number}"
listen_addr = "127.0.0.1:{port}"
peer_port = {peer_port}
region = "local"
zone = "zone1"
[cluster]
enabled = true
peers = {peers}
[replication]
enabled = true
timeout_secs = 5
batch_interval_ms = 100
[lease]
ttl_secs = 30
cleanup_interval_secs = 60
[cache]
enabled = true
expiry_secs = 300
[ratelimit]
enabled = true
requests_per_second = 10000
burst_size = 5000
[logging]
level = "info"
format = "pretty"
"""
JAVA = """\
region.id=lab
app.port={port}
app.id=10001
artemis.service.cluster.nodes={nodes}
artemis.service.cluster.node.status.force-up=true
artemis.service.registry.allow-from-other-zone=true
artemis.service.discovery.allow-from-other-zone=true
artemis.service.registry.instance.lease-manager.lease.ttl=20000
artemis.service.registry.legacy-instance.lease-manager.lease.ttl=90000
"""


@contextlib.contextmanager
def nodes(directory: Path, sources: Sequence[Path], *options: str) -> Iterator[None]:
    """A node for each file, converted."""
    with contextlib.ExitStack() as stack:
        reaper = Reaper()
        stack.callback(reaper.close)
        for source in sources:
            made = source.with_name(f"made-{source.stem}.toml")
            assert tools.main(["convert-config", str(source), str(made), "--access", "warn", *options]) == 0
            command = [*node_command(), "--config", str(made), "--data-dir", str(directory / source.stem)]
            process = NodeProcess(source.stem, command, directory / f"{source.stem}.log", {})
            process.start(reaper)
            stack.callback(process.reap)
            stack.callback(process.strike)
        yield


async def ready(port: int) -> None:
    async def is_ready() -> bool:
        with contextlib.suppress(NotSent, Lost):
            return (await request(port, "GET", "/readyz")).status == 200
        return False

    await until_async(is_ready, f"the node at port {port} is ready")


async def request(port: int, method: str, path: str, body: object = None) -> Answer:
    connection = Connection(HOST, port)
    try:
        content = b"" if body is None else json.dumps(body).encode()
        return await connection.request(method, path, content, timeout_s=10)
    finally:
        await connection.aclose()


@pytest.mark.anyio
async def test_three_files_of_a_rust_cluster_make_a_cluster(tmp_path: Path) -> None:
    offset = 1_500
    ports = free_ports(3, offset=offset)
    sources: list[Path] = []
    for number, port in enumerate(ports, start=1):
        peers = json.dumps([f"{HOST}:{other}" for other in ports if other != port])
        sources.append(tmp_path / f"node{number}.toml")
        sources[-1].write_text(RUST.format(number=number, port=port, peer_port=port + offset, peers=peers))
    with nodes(tmp_path, sources):
        for port in ports:
            await ready(port)
        place = {"region_id": "local", "zone_id": "zone1", "service_id": "s", "instance_id": "i1"}
        instance = {**place, "ip": "1.2.3.4", "port": 1, "url": "http://u", "status": "up"}
        answer = await request(ports[0], "POST", "/api/registry/register.json", {"instances": [instance]})
        assert answer.json() == {"response_status": {"error_code": "success", "status": "success"}}
        for port in ports:
            found = await request(port, "GET", "/api/discovery/service.json?service_id=s")
            assert found.headers["x-artemis-node"] == f"{HOST}-{port}"
            assert b'"instance_id":"i1"' in found.body


@pytest.mark.anyio
async def test_files_of_a_java_cluster_make_a_cluster_that_lists_its_nodes(tmp_path: Path) -> None:
    offset = 1_500
    ports = free_ports(2, offset=offset)
    listed = "zone1:" + ",".join(f"http://{HOST}:{port}" for port in ports)
    sources: list[Path] = []
    for port in ports:
        sources.append(tmp_path / f"artemis-{port}.properties")
        sources[-1].write_text(JAVA.format(port=port, nodes=listed))
    with nodes(tmp_path, sources, "--raft-port-offset", str(offset)):
        for port in ports:
            await ready(port)

        async def lists_all() -> bool:
            body = {"regionId": "lab", "zoneId": "zone1"}
            answer = await request(ports[1], "POST", "/artemis/api/cluster/up-registry-nodes.json", body)
            listed = [node["url"] for node in json.loads(answer.body)["nodes"] or ()]
            return sorted(listed) == sorted(f"http://{HOST}:{port}" for port in ports)

        await until_async(lists_all, "every node is listed under the URL that the earlier files had")
