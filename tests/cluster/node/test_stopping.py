"""A node that is asked to stop does so, whatever its clients have begun."""

from __future__ import annotations

import os
import random
import signal
import socket
from pathlib import Path
from urllib.parse import quote

import pytest

from jepsen_lite.cluster import HOST, READY_S, Cluster
from jepsen_lite.registry import REGISTER, instance, instances_body
from jepsen_lite.waiting import until
from tests.support.forked_nodes import NEW_INTERPRETER

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=lambda number: number.name)
def test_a_stop_during_the_imports_is_a_clean_exit(tmp_path, number):
    cluster = Cluster(tmp_path, size=1, environment=NEW_INTERPRETER)
    node = cluster.nodes["n1"]
    try:
        cluster.restart("n1")
        # msgspec is the first library that a node imports.
        until(lambda: "msgspec" in Path(f"/proc/{node.pid}/maps").read_text())
        os.kill(node.pid, number)
        assert node.wait(READY_S) == 0
    finally:
        cluster.close()
    assert "Traceback" not in node.log_path.read_text()


def test_a_body_that_never_comes_leaves_no_traceback(tmp_path: Path) -> None:
    head = f"POST {REGISTER} HTTP/1.1\r\ncontent-type: application/json\r\ncontent-length: 9\r\nexpect: 100-continue"
    with (
        Cluster(tmp_path, size=1, arguments=["--shutdown-timeout-s", "1"]) as cluster,
        socket.create_connection((HOST, cluster.addresses["n1"].http_port), READY_S) as client,
    ):
        client.sendall(head.encode() + b"\r\n\r\n")
        assert client.recv(100).startswith(b"HTTP/1.1 100")
        assert cluster.nodes["n1"].terminate(READY_S) == 0
        response = client.recv(1_000)
        assert response.startswith(b"HTTP/1.1 503")
        assert b"x-artemis-outcome: unknown" in response
        assert "Traceback" not in cluster.nodes["n1"].log_path.read_text()


def test_a_costly_filter_does_not_delay_the_stop(tmp_path: Path) -> None:
    text = "".join(random.Random(1).choices("ab", k=60_000))
    costly = quote(" or ".join(['Service.Meta.pad matches "a[ab]{50}c"'] * 64))
    head = f"GET /v1/health/service/web?filter={costly} HTTP/1.1\r\nhost: {HOST}\r\nx-artemis-timeout-ms: 30000"
    with Cluster(tmp_path, size=1, arguments=["--consul", "--shutdown-timeout-s", "1"]) as cluster:
        for number in range(20):
            body = instances_body([instance("web", f"i{number}", {"pad": text}, ttl_ms=600_000)])
            assert cluster.probe("n1", "POST", REGISTER, body, READY_S)[0] == 200
        with socket.create_connection((HOST, cluster.addresses["n1"].http_port), READY_S) as client:
            client.sendall(head.encode() + b"\r\n\r\n")
            assert cluster.probe("n1", "GET", "/v1/health/service/web", None, READY_S)[0] == 200
            assert cluster.nodes["n1"].terminate(15.0) == 0, "the filter alone would take over 30 s"
            assert client.recv(1_000).startswith(b"HTTP/1.1 503")
