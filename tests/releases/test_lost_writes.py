"""The manual's steps find the writes that ``artemis recover`` of 0.2.0 to 0.6.0 has lost."""

import re
import subprocess

import pytest

from artemis.consensus.storage.journal import SLICE_ENTRIES_MAX
from jepsen_lite.cluster import free_ports
from tests.releases.installation import TIMEOUT_S, Installation
from tests.releases.writes import Writer, instance
from tests.support.paths import ROOT
from tools.releases import releases

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.needs("bash", "curl", "diff")]

*OLDER, LAST_FAULTY = releases()[1:6]


def steps_of_the_manual():
    page = (ROOT / "CHANGELOG.md").read_text("utf-8")
    section = page.partition("# Writes lost by `artemis recover`")[2].partition("\n#")[0]
    http_port, raft_port = free_ports(2)
    script = "\n".join(re.findall(r"(?m)^ {8}(.*)", section))
    return script.replace("18080", str(http_port)).replace("19080", str(raft_port))


def contents_of(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.mark.parametrize(
    "release",
    [LAST_FAULTY, *(pytest.param(each, marks=pytest.mark.repetition) for each in OLDER)],
    ids=lambda release: release.version,
)
def test_the_steps_show_the_lost_writes_and_change_nothing(release, current, tmp_path):
    old, ports, data_dir = Installation(release.install()), free_ports(2), tmp_path / "n1"
    with old.node(tmp_path, ports) as node:
        writer = Writer(node)
        for name in ("revoked", "kept"):
            writer.send("POST", "/api/tokens/create", {"id": name, "right": "read"})
        for _ in range(SLICE_ENTRIES_MAX):
            writer.register(instance("stock", "a"))
        writer.send("POST", "/api/tokens/delete", {"id": "revoked"})
        late = ["pull-out stock a --reason lost-reason", "kv put lost-key lost-value"]
        for line in late if old.has_command("kv put") else late[:1]:
            assert old.run("artemis", *line.split(), **node.cli_environment).returncode == 0
    settings = "--node-id=n1", f"--peers=n1=127.0.0.1:{ports[1]}", f"--data-dir={data_dir}"
    assert old.run("artemis", "recover", "--confirm=artemis", *settings).returncode == 0

    original = contents_of(data_dir / "before-recovery")
    with current.node(tmp_path, ports) as live:
        # Only the last step talks to the live cluster. ``timeout`` also ends the copy if a step hangs.
        done = subprocess.run(
            ["timeout", str(TIMEOUT_S), "bash", "-c", steps_of_the_manual()],
            cwd=data_dir,
            env=current.variables(**live.cli_environment),
            capture_output=True,
            text=True,
            check=False,
        )
        assert {each["id"] for each in live.http.get("/api/tokens").json()["tokens"]} == {"revoked", "kept"}
    only_copy, only_live = ("\n".join(re.findall(f"(?m)^{mark} .*", done.stdout)) for mark in "<>")
    assert "revoked" in only_live, done.stdout + done.stderr
    assert "revoked" not in only_copy
    assert "lost-reason" in only_copy
    assert ("lost-value" in only_copy) == old.has_command("kv put")
    assert contents_of(data_dir / "before-recovery") == original
