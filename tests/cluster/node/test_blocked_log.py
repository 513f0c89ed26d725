"""Real processes whose stdout and stderr are a pipe that is full, or closed."""

import os
import re
import subprocess
import sys
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@contextmanager
def with_full_pipe(command):
    """Yield the process, and the reading end of its output."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with suppress(BlockingIOError):
        while True:
            os.write(writing, b"\n" * 4096)
    os.set_blocking(writing, True)
    with open(reading, "rb") as reader, subprocess.Popen(command, stdout=writing, stderr=writing) as process:
        os.close(writing)
        try:
            yield process, reader
        finally:
            process.kill()


@pytest.mark.ci_sample(2)
@pytest.mark.parametrize("readers", [0, 1])
@pytest.mark.parametrize("is_closed", [False, True])
def test_a_node_serves_and_stops(tmp_path, readers, is_closed):
    arguments = [
        f"--readers={readers}",
        "--log-level=debug",
        "--audit-file=-",
        f"--dns-listen={HOST}:{free_ports(1)[0]}",
    ]
    with (
        closing(Cluster(tmp_path, size=1, arguments=arguments)) as cluster,
        with_full_pipe(cluster.command_of("n1")) as (process, reader),
    ):
        until(lambda: cluster.is_ready("n1"), "the node is ready")
        assert cluster.probe("n1", "POST", "/api/keys/put", b'{"key": "a", "value": "AA=="}', 60)[0] == 200
        assert cluster.probe("n1", "GET", "/livez", timeout_s=60)[0] == 200
        if is_closed:
            reader.close()
            until(lambda: re.search(r"\nartemis_log_lines_dropped_total [1-9]", cluster.text("n1", "/metrics")))
        process.terminate()
        assert process.wait(60) == 0


def test_the_messages_of_a_wrapper_do_not_hold_up_its_program(tmp_path):
    with Cluster(tmp_path, size=1) as cluster:
        artemis = [Path(sys.executable).with_name("artemis"), "--server", cluster.addresses["n1"].url]
        run = ["run", "orders", "--primary", f"--ip={HOST}", f"--port={free_ports(1)[0]}", "--", "sh", "-c", "exit 7"]
        with with_full_pipe([*artemis, *run]) as (process, _):
            assert process.wait(60) == 7
