"""What members in containers need: a probe without a quorum, warnings, a new secret, and commands from the inside."""

from __future__ import annotations

import io
import json
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from artemis.api.programs.cli import tools
from jepsen_lite.cluster import HOST, Cluster, free_ports
from jepsen_lite.registry import REGISTER, instance, instances_body
from jepsen_lite.waiting import until
from tests.cluster.calls import HOUR_MS

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ARTEMIS = Path(sys.executable).with_name("artemis")


class ContainerCluster(Cluster):
    """Members advertise URLs at which nothing listens, and each has its own secret file. n1 has a worker."""

    def command_of(self, node):
        command = super().command_of(node)
        command[command.index("--advertise") + 1] = f"http://{HOST}:{free_ports(1)[0]}"
        self.set_secret(node, "the first secret of the cluster")
        own = [f"--backup-dir={self.directory / 'not-a-directory'}", "--readers=1"] if node == "n1" else []
        (self.directory / "not-a-directory").touch()
        return [*command, f"--secret-file={self.directory / node}.secret", *own]

    def set_secret(self, node, secret):
        path = self.directory / "next.secret"
        path.touch(0o600)
        path.write_text(secret)
        path.rename(self.directory / f"{node}.secret")

    def artemis(self, node, *arguments, stdin=b""):
        token = f"--token-file={self.data_dir(node) / 'admin-token'}"
        command = [ARTEMIS, f"--server={self.addresses[node].url}", token, "--timeout=30s", *arguments]
        return subprocess.run(command, input=stdin, capture_output=True, check=True, cwd=self.directory).stdout

    def settings(self, node):
        return list(self.nodes[node].command[1:])

    def register(self, node, name):
        response = self.probe(
            node, "POST", REGISTER, instances_body([instance("orders", name, ttl_ms=HOUR_MS)]), timeout_s=10
        )
        return response is not None and response[0] == 200 and "x-artemis-outcome" not in response[1]


@pytest.fixture
def pods(tmp_path):
    with ContainerCluster(tmp_path) as cluster:
        until(lambda: all(cluster.text(node, "/readyz?stale") == "ok" for node in cluster.ids))
        yield cluster


def test_commands_in_a_container_and_the_loss_of_two_volumes(pods, capsys):
    def status():
        code = tools.main(["status", f"--server={pods.addresses['n1'].url}", "--json"])
        return code, json.loads(capsys.readouterr().out or "{}")

    def is_healthy_with_warnings():
        code, found = status()
        warnings = "\n".join(found.get("warnings", ()))
        assert code != 0 or [member["reachable"] for member in found["members"]] == [True, False, False]
        return code == 0 and "n3 is unreachable from here" in warnings and "n1: backups to" in warnings

    until(is_healthy_with_warnings)
    until(lambda: pods.register("n1", "kept"))
    with tarfile.open(fileobj=io.BytesIO(pods.artemis("n1", "debug", "-"))) as archive:
        assert "artemis-debug/n1/metrics.txt" in archive.getnames()
    saved = pods.artemis("n1", "snapshot", "save", "-")
    assert json.loads(pods.artemis("n1", "snapshot", "inspect", "-", "--json", stdin=saved))["instances"] == 1
    assert not (pods.directory / "-").exists()

    pods.kill("n3")
    until(lambda: [problem[:19] for problem in status()[1].get("problems", ())] == ["n3 does not respond"])
    pods.kill("n2")
    until(lambda: pods.text("n1", "/readyz") == "not ready")
    assert pods.text("n1", "/readyz?stale", 30) == "ok"
    assert '"kept"' in pods.text("n1", "/api/instances?service=orders&consistency=stale", 30)

    # The survivor's state starts a new cluster with the same peers.
    assert pods.nodes["n1"].terminate(60) == 0
    pods.artemis("n1", "recover", "--confirm=artemis", *pods.settings("n1"))
    recovered = (pods.data_dir("n1") / "recovered.backup").read_bytes()
    for node in ("n2", "n3"):
        pods.artemis(node, "snapshot", "restore", "-", "--replace", *pods.settings(node), stdin=recovered)
    pods.heal()
    until(lambda: '"kept"' in pods.text("n3", "/api/instances?service=orders"))


def test_a_changed_secret_file_is_rolled_out_without_a_restart(pods):
    def log_of(node):
        return (pods.directory / f"{node}.log").read_text()

    for node in ("n1", "n2"):
        pods.set_secret(node, "the second secret of the cluster")
    until(lambda: "still accepted, until n3 can use the new one" in pods.text("n1", "/readyz?verbose"))
    for node in pods.ids:
        until(lambda node=node: pods.register(node, "during"))

    # A rolling restart that begins now brings a member that has never had the first secret.
    pods.kill("n3")
    pods.set_secret("n3", "the second secret of the cluster")
    pods.restart("n3")
    until(lambda: pods.text("n3", "/readyz?stale") == "ok")
    until(lambda: all("no longer accepted" in log_of(node) for node in ("n1", "n2")))
    until(lambda: "still accepted" not in pods.text("n1", "/readyz?verbose", 30))

    pods.kill("n3")
    pods.set_secret("n3", "the first secret of the cluster")
    pods.restart("n3")
    until(lambda: log_of("n3").split("has loaded its data")[-1].count("different shared secrets") >= 2)
    assert not pods.is_ready("n3")
