"""The manual's steps find the writes that ``artemis recover`` of 0.2.0 to 0.6.0 has lost."""

import re
import subprocess

import pytest

from jepsen_lite.cluster import free_ports
from tests.releases import recipes
from tests.releases.installation import TIMEOUT_S
from tests.support.paths import ROOT

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.needs("bash", "curl", "diff")]


def steps_of_the_manual():
    page = (ROOT / "CHANGELOG.md").read_text("utf-8")
    section = page.partition("# Writes lost by `artemis recover`")[2].partition("\n#")[0]
    http_port, raft_port = free_ports(2)
    script = "\n".join(re.findall(r"(?m)^ {8}(.*)", section))
    return script.replace("18080", str(http_port)).replace("19080", str(raft_port))


def contents_of(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@recipes.cases(recipes.faulty_recovery, "0.2.0", "0.3.0", "0.4.0", "0.5.0")
def test_the_steps_show_the_lost_writes_and_change_nothing(data):
    current, data_dir = data.current, data.directory / "n1"
    original = contents_of(data_dir / "before-recovery")
    with current.node(data.directory, data.ports) as live:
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
    assert ("lost-value" in only_copy) == data.facts["has_keys"]
    assert contents_of(data_dir / "before-recovery") == original
