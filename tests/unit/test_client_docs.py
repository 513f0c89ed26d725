"""Every Python block of the client's documentation, and of the README, runs as it stands."""

from __future__ import annotations

import re
from pathlib import Path

import httpx
import pytest

from tests.support.fake_cluster import FakeCluster

ROOT = Path(__file__).resolve().parents[2]
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)

OUTPUT = {
    0: "['http://10.0.0.7:8080/']\n",
    1: "active 10000\n",
    2: "active\n",
    3: "",
    4: "this process leads InstanceVersion(revision=1, epoch=1)\n()\n",
    5: "() 0 n1 stale 0.0\n['http://n1.test:1', 'http://n2.test:2', 'http://n3.test:3']\n",
    6: "http://10.0.0.7:8080/ 1 1 False\n",
    7: "http://10.0.0.7:8080/shop/api/7\n",
    8: "start [('orders', 1)]\n[(2, 'new', 'stock-1')]\n",
    9: "1 of 1 instances of orders\n() pulled-out\n['new disk', 'its disk fails']\n",
    10: "instance.url | must be a non-blank string, not None\n",
    11: "orders-1\n",
    12: "http://10.0.0.7:8080/\n()\n",
}


def blocks(name: str) -> list[str]:
    return [block for block in BLOCK.findall((ROOT / name).read_text("utf-8")) if "artemis.client" in block]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> FakeCluster:
    """The addresses of the snippets lead to a cluster in memory. Instances answer with the URL they are asked for."""
    monkeypatch.chdir(tmp_path)
    cluster = FakeCluster()
    cluster.extra_headers = {"x-artemis-node": "n1", "etag": '"1"', "x-artemis-lease-epoch": "1"}
    blocking, awaiting = httpx.MockTransport(cluster.handle), httpx.MockTransport(cluster.handle_async)
    monkeypatch.setattr("artemis.client.sync.SyncTransport", lambda tls, names, polls: blocking)
    monkeypatch.setattr("artemis.client.async_http.AsyncTransport", lambda tls, names: awaiting)
    instances = httpx.MockTransport(lambda request: httpx.Response(200, text=str(request.url)))
    monkeypatch.setattr(httpx, "HTTPTransport", lambda **options: instances)
    return cluster


@pytest.mark.parametrize("number", OUTPUT)
def test_the_guide_runs_as_it_stands(number: int, cluster: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    exec(compile(blocks("docs/client.md")[number], "docs/client.md", "exec"), {})
    assert capsys.readouterr().out == OUTPUT[number]
    assert cluster.instances == {}, "each snippet leaves nothing behind"


def test_every_block_of_the_guide_is_run() -> None:
    assert len(blocks("docs/client.md")) == len(OUTPUT)


def test_the_client_blocks_of_the_readme_run_as_they_stand(cluster: FakeCluster) -> None:
    shown = blocks("README.md")
    for block in shown:
        exec(compile(block, "README.md", "exec"), {})
    assert bool(cluster.requests) == bool(shown)
    assert cluster.instances == {}
