"""Every Python block of the client's documentation, and of the README, runs as it stands."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from pathlib import Path

import aiohappyeyeballs
import httpx
import pytest

from tests.support.callers import Server
from tests.support.fake_cluster import FakeCluster
from tests.support.paths import ROOT

BLOCK = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)

OUTPUTS = {
    "docs/client.md": [
        "['http://127.0.0.1:8000/']\n",
        "http://10.0.0.7:8080/ 1 1 False\n",
        "http://10.0.0.7:8080/shop/api/7\n",
        "http://10.0.0.7:8080/shop/api/7\n",
        "http://10.0.0.7:8080/shop/api/7\n",
        "start [('orders', 1)]\n[(2, 'new', 'stock-1')]\n",
        "instance.url | must be a non-blank string, not None\n",
        "http://10.0.0.7:8080/\n()\n",
    ],
}
"""What the blocks of each page print, in order."""


def blocks(name: str) -> list[str]:
    """A block that begins with the name of a file is run by its server, in ``tests/cluster/client/test_recipes.py``."""
    found = BLOCK.findall((ROOT / name).read_text("utf-8"))
    return [block for block in found if "artemis.client" in block and not re.match(r"# \S+\.py\n", block)]


@pytest.fixture
def instance(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Every connection of requests and aiohttp leads to a server on loopback, which responds with the request's URL."""
    server = Server("orders")
    server.respond = lambda request: (200, {}, f"http://{request.headers['host']}{request.path}".encode())
    addresses = socket.getaddrinfo("127.0.0.1", server.port, type=socket.SOCK_STREAM)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *arguments, **options: addresses)
    # aiohttp does not resolve IP addresses.
    connect = aiohappyeyeballs.start_connection
    monkeypatch.setattr(aiohappyeyeballs, "start_connection", lambda addr_infos, **rest: connect(addresses, **rest))
    yield
    server.stop()


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, instance: None) -> FakeCluster:
    """The addresses of the snippets lead to a cluster in memory. Instances answer with the URL they are asked for."""
    monkeypatch.chdir(tmp_path)
    cluster = FakeCluster()
    cluster.extra_headers = {"x-artemis-node": "n1", "etag": '"1"', "x-artemis-lease-epoch": "1"}
    blocking, awaiting = httpx.MockTransport(cluster.handle), httpx.MockTransport(cluster.handle_async)
    monkeypatch.setattr("artemis.client.connection.pool.SyncTransport", lambda tls, names, polls: blocking)
    monkeypatch.setattr("artemis.client.connection.async_http.AsyncTransport", lambda tls, names: awaiting)
    instances = httpx.MockTransport(lambda request: httpx.Response(200, text=str(request.url)))
    monkeypatch.setattr(httpx, "HTTPTransport", lambda **options: instances)
    return cluster


@pytest.mark.sample(2)
@pytest.mark.parametrize(("page", "number"), [(page, n) for page in OUTPUTS for n in range(len(OUTPUTS[page]))])
def test_the_guide_runs_as_it_stands(page: str, number: int, cluster: FakeCluster, capsys) -> None:
    exec(compile(blocks(page)[number], page, "exec"), {})
    assert capsys.readouterr().out == OUTPUTS[page][number]
    assert cluster.instances == {}, "each snippet leaves nothing behind"


@pytest.mark.parametrize("page", OUTPUTS)
def test_every_block_of_the_guide_is_run(page: str) -> None:
    assert len(blocks(page)) == len(OUTPUTS[page])


def test_the_client_blocks_of_the_readme_run_as_they_stand(cluster: FakeCluster) -> None:
    shown = blocks("README.md")
    for block in shown:
        exec(compile(block, "README.md", "exec"), {})
    assert bool(cluster.requests) == bool(shown)
    assert cluster.instances == {}
