"""A node that is asked to stop does so, whatever its clients have begun."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from jepsen_lite.cluster import HOST, READY_S, Cluster
from jepsen_lite.registry import REGISTER

pytestmark = pytest.mark.cluster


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
