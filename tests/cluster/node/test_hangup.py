"""SIGHUP never ends a node or its child processes, and rotating the audit log loses no line."""

import os
import signal
import threading
from pathlib import Path

import httpx
import pytest

from jepsen_lite.cluster import HOST, READY_S, Cluster, free_ports
from jepsen_lite.registry import REGISTER, instance, instances_body
from jepsen_lite.waiting import until
from tests.support.forked_nodes import NEW_INTERPRETER

pytestmark = pytest.mark.cluster


def register(cluster, name):
    body = instances_body([instance("orders", name, ttl_ms=60_000)])
    url = cluster.addresses["n1"].url + REGISTER
    httpx.post(url, content=body, headers={"content-type": "application/json"}, timeout=READY_S).raise_for_status()


@pytest.mark.slow
def test_a_storm_of_hangups_from_the_first_import_to_the_exit_harms_no_process(tmp_path):
    arguments = [f"--dns-listen={HOST}:{free_ports(1)[0]}", "--readers=1"]
    cluster = Cluster(tmp_path, size=1, arguments=arguments, environment=NEW_INTERPRETER)
    node, done = cluster.nodes["n1"], threading.Event()

    def storm():
        while not done.wait(0.005) and node.exit_code is None:
            try:
                os.killpg(node.pid, signal.SIGHUP)
            except ProcessLookupError:
                return

    try:
        cluster.restart("n1")
        # msgspec is the first library that a node imports.
        until(lambda: "msgspec" in Path(f"/proc/{node.pid}/maps").read_text())
        threading.Thread(target=storm).start()
        cluster.wait_ready()
        until(lambda: "artemis_readers 1.0" in cluster.text("n1", "/metrics", READY_S))
        register(cluster, "first")
        assert node.terminate(READY_S) == 0
    finally:
        done.set()
        cluster.close()
    log = node.log_path.read_text()
    assert "SIGHUP" in log
    assert not [line for line in log.splitlines() if "ERROR" in line or "Traceback" in line]


@pytest.mark.slow
def test_a_hangup_reopens_the_audit_log_even_if_the_settings_are_invalid(tmp_path):
    audit, settings = tmp_path / "audit", tmp_path / "node.toml"
    settings.write_text(f'audit_file = "{audit}"\naudit_full = "refuse"\n')
    with Cluster(tmp_path, size=1, arguments=["--config", str(settings)]) as cluster:
        register(cluster, "first")
        until(lambda: "first" in audit.read_text())
        audit.unlink()
        settings.write_text("not TOML")
        os.kill(cluster.nodes["n1"].pid, signal.SIGHUP)
        until(audit.exists, seconds=READY_S)
        register(cluster, "second")
        until(lambda: "second" in audit.read_text())
        until(lambda: "the settings are unchanged" in cluster.nodes["n1"].log_path.read_text())
