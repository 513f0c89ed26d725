"""A real node supervises its DNS process, and reports its state."""

import os
import re
import signal
import subprocess
import sys

import dns.message
import dns.query
import httpx
import orjson
import pytest

from jepsen_lite.cluster import HOST, READY_S, Cluster, free_ports
from jepsen_lite.waiting import until
from tests.support.wrapped_programs import ARTEMIS

pytestmark = pytest.mark.cluster

NODE = """
import sys
from artemis.api.programs.cli.launcher import main
from artemis.api.jobs import supervisor
sys.executable = sys.argv.pop(1)
supervisor.TICK_S = 0.3
sys.exit(main())
"""


@pytest.mark.slow
def test_children_are_isolated_restarted_and_reported(tmp_path, monkeypatch):
    for module in ("dns", "msgspec", "artemis", "asyncio"):
        (tmp_path / f"{module}.py").write_text("open('executed', 'w')")
    monkeypatch.chdir(tmp_path)
    interpreter, port = tmp_path / "python", free_ports(1)[0]
    command = [sys.executable, "-P", "-c", NODE, str(interpreter)]
    cluster = Cluster(tmp_path, size=1, command=command, arguments=[f"--dns-listen={HOST}:{port}"])
    node = cluster.nodes["n1"]

    def get(path):
        return httpx.get(cluster.addresses["n1"].url + path, timeout=READY_S)

    def status():
        command = [ARTEMIS, "status", "--json", "--server", cluster.addresses["n1"].url]
        done = subprocess.run(command, capture_output=True, timeout=120, check=False)
        return done.returncode, orjson.loads(done.stdout or "{}").get("problems")

    def wait_until_serving():
        until(lambda: get("/readyz?verbose").text.count("process is running") == 1)
        assert get("/readyz").status_code == 200
        assert 'artemis_child_process_up{process="dns"} 1.0' in get("/metrics").text
        assert dns.query.udp(dns.message.make_query("ns.artemis.", "A"), HOST, READY_S, port).answer

    try:
        cluster.restart("n1")
        until(lambda: "the dns process is restarted" in node.log_path.read_text(), seconds=READY_S)
        response = get("/readyz?verbose")
        assert response.status_code == 503
        assert "[-]the dns process is down, because it cannot run" in response.text
        assert 'artemis_child_process_up{process="dns"} 0.0' in get("/metrics").text
        until(lambda: "[+]leader known" in get("/readyz?verbose").text)
        exit_code, problems = status()
        assert exit_code == 1
        assert any(each.startswith("n1: the dns process is down, because it cannot run") for each in problems)

        (tmp_path / "script").write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        (tmp_path / "script").chmod(0o700)
        (tmp_path / "script").rename(interpreter)
        wait_until_serving()
        until(status, equals=(0, []))

        os.kill(int(re.findall(r"dns started as process (\d+)", node.log_path.read_text())[-1]), signal.SIGSTOP)
        until(lambda: "because it does not respond" in node.log_path.read_text())
        wait_until_serving()
        assert node.terminate(READY_S) == 0
    finally:
        cluster.close()
    assert not (tmp_path / "executed").exists()
