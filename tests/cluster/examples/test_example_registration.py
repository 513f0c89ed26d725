"""The Go program in ``examples/registration/`` stops without failing a request, although its node has died."""

import contextlib
import os
import re
import signal
import socket
import subprocess

import pytest

from jepsen_lite.cluster import HOST, free_ports
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support import programs
from tests.support.paths import ROOT
from tests.support.standard_cluster import StandardCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.needs("go")]


def test_the_go_example_unregisters_at_another_node_and_then_drains(tmp_path):
    (port,) = free_ports(1)
    with checked(StandardCluster(tmp_path / "cluster")) as cluster, contextlib.ExitStack() as stack:
        source = (ROOT / "examples/registration/registration.go").read_text().replace(":9001", f":{port}")
        # Neither the lease nor the drain may end by itself during the test.
        source = source.replace("20000", "600000").replace("drain = 5 * time.Second", "drain = time.Hour")
        (tmp_path / "main.go").write_text(cluster.adapt(source))
        subprocess.run(["go", "build", "-o", "orders", "main.go"], cwd=tmp_path, check=True, timeout=600)
        (command,) = re.findall(r"ARTEMIS_TOKEN=\$\((.*)\)", (ROOT / "examples/registration/README.md").read_text())
        variables = f"ARTEMIS_TOKEN={cluster.token(command)}", f"ARTEMIS_CACERT={cluster.ca_file}"
        program = stack.enter_context(programs.running(tmp_path, "env", *variables, str(tmp_path / "orders")))

        def is_listed():
            return "orders-1" in cluster.text("n2", "/api/discovery/prometheus", 10)

        until(is_listed, "the instance is registered")
        cluster.kill("n1")
        os.kill(program.pid, signal.SIGTERM)
        until(lambda: not is_listed(), "the instance is unregistered")
        with socket.create_connection((HOST, port), 10) as connection:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            assert connection.recv(100).startswith(b"HTTP/1.0 200")
        cluster.heal()
