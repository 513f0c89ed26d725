"""xDS and its bootstrap command work during a rolling upgrade."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.waiting import until
from tests.cluster.calls import checked
from tests.support import xds
from tests.support.paths import ROOT
from tools.releases import ReleaseUnavailable, releases

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.mark.repetition
def test_older_members_are_left_out_and_dead_ones_are_kept(current, tmp_path):
    (release,) = (each for each in releases() if each.version == "0.4.0")
    try:
        cluster = Cluster(tmp_path, older=release.install() / "artemis-node")
    except ReleaseUnavailable as exc:
        pytest.skip(str(exc))
    for node in cluster.ids:
        cluster.change_version(node)
    addresses = {node: f"{HOST}:{port}" for node, port in zip(("n2", "n3"), free_ports(2), strict=True)}

    def artemis(*arguments):
        """Run a command of this version against the member that stays old."""
        return current.run("artemis", *arguments, "--server", cluster.addresses["n1"].url, "--timeout=30s")

    def servers(done):
        assert done.returncode == 0, done.stderr
        return [each["server_uri"] for each in json.loads(done.stdout)["xds_servers"]]

    with checked(cluster):
        assert artemis("register", "orders", "a", "--url", "grpc://127.0.0.1:9").returncode == 0
        done = artemis("xds-bootstrap")
        assert (done.returncode, done.stdout, "set xds_listen" in done.stderr) == (1, "", True)

        for node, address in addresses.items():
            cluster.kill(node)
            cluster.change_version(node)
            cluster.restart(node, f"--xds-listen={address}")
            cluster.wait_ready()
        done = artemis("xds-bootstrap", "--language=go")
        assert sorted(servers(done)) == sorted(addresses.values())
        assert "n1 is left out" in done.stderr
        until(lambda: xds.first_weights(addresses["n2"], "orders"), equals=[{"127.0.0.1:9": 1}])

        # All members have the same host here, so the assumed address of n2 is that of n3.
        cluster.kill("n2")
        done = artemis("xds-bootstrap")
        assert servers(done) == [addresses["n3"]]
        assert f"n2 is assumed to serve xDS on port {addresses['n3'].rpartition(':')[2]}" in done.stderr


def test_the_file_that_0_5_0_prints_keeps_working(current, tmp_path):
    (release,) = (each for each in releases() if each.version == "0.5.0")
    try:
        old_command = release.install() / "artemis"
    except ReleaseUnavailable as exc:
        pytest.skip(str(exc))
    method = grpc.unary_unary_rpc_method_handler(lambda _request, _context: b"")
    address = f"{HOST}:{free_ports(1)[0]}"
    cluster = Cluster(tmp_path, size=1, arguments=[f"--xds-listen={address}"])
    with ThreadPoolExecutor(1) as threads, checked(cluster):
        backend = grpc.server(threads, [grpc.method_handlers_generic_handler("Orders", {"Count": method})])
        port = backend.add_insecure_port(f"{HOST}:0")
        backend.start()
        server = f"--server={cluster.addresses['n1'].url}"
        assert current.run("artemis", "register", "orders", "a", f"--url=grpc://{HOST}:{port}", server).returncode == 0
        bootstrap = subprocess.check_output([old_command, "xds-bootstrap", server], text=True, timeout=60)
        caller = [sys.executable, "-P", ROOT / "tests/support/grpc_caller.py", "xds:///orders", "old", "{}", "Count=5"]
        environment = {**os.environ, "GRPC_XDS_BOOTSTRAP_CONFIG": bootstrap}
        assert subprocess.check_output(caller, env=environment, timeout=120) == b""
        backend.stop(0).wait()
