"""A real node keeps starting with settings of version 0.1.0, which had no ``access``."""

import os
import signal

import pytest

from jepsen_lite.cluster import READY_S, Cluster
from jepsen_lite.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

WARNING = 'runs as with access = "warn"'


def test_the_node_warns_at_every_start_and_reload(tmp_path):
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("x" * 32)
    with Cluster(tmp_path, size=1) as cluster:
        node = cluster.nodes["n1"]
        # 127.1 resolves to 127.0.0.1, but the settings do not count it as loopback.
        flags = (f"--listen=127.1:{cluster.addresses['n1'].http_port}", f"--secret-file={secret}")
        cluster.kill("n1")
        cluster.restart("n1", *flags)
        assert node.wait(READY_S) == 2, "data of this version keeps the strict default"

        (cluster.data_dir("n1") / "admin-token").unlink()  # 0.1.0 did not write it
        for start in (1, 2):
            cluster.kill("n1")
            cluster.restart("n1", *flags)
            cluster.wait_ready()
            assert node.log_path.read_text().count(WARNING) == start
        assert "(access = warn)" in cluster.text("n1", "/readyz?verbose", READY_S)
        os.kill(node.pid, signal.SIGHUP)
        until(lambda: node.log_path.read_text().count(WARNING) == 3)
