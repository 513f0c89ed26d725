"""Each test provokes an error that advises an action, follows the advice, and checks that it helps.

The advice about lost volumes, former members and bootstrapping is followed in ``test_identities``.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess

import pytest

from artemis.api.programs.cli import tools
from jepsen_lite.cluster import Cluster, node_command
from jepsen_lite.waiting import until
from tests.support.operator import Operator

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def refusal(cluster, node, *flags):
    """Start a node that is expected to exit, and return the end of its log."""
    cluster.restart(node, *flags)
    assert cluster.nodes[node].wait(30) != 0
    return cluster.nodes[node].log_tail(3)


def settings_of(cluster, node):
    return cluster.command_of(node)[len(node_command()) :]


def holds_one_instance(operator, *nodes):
    operator.cluster.wait_ready(nodes)
    until(lambda: all(operator.report(node)["instances"] == 1 for node in nodes))


@pytest.fixture
def operator(tmp_path, capsys):
    """A running cluster of three with one instance."""
    with Cluster(tmp_path / "cluster") as cluster:
        operator = Operator(cluster, capsys)
        operator.register("n1", "kept")
        holds_one_instance(operator, *cluster.ids)
        yield operator


def test_a_member_with_a_damaged_journal_rejoins(operator):
    cluster = operator.cluster
    cluster.kill("n2")
    segment = max(cluster.data_dir("n2").glob("journal-*"))
    data = bytearray(segment.read_bytes())
    data[20] ^= 0xFF
    segment.write_bytes(data)
    assert re.search(r"empty the directory and start .* --rejoin", refusal(cluster, "n2"))
    operator.empty("n2")
    cluster.restart("n2", "--rejoin")
    holds_one_instance(operator, "n2")


@pytest.mark.parametrize("advice", ["restore n2 too", "To join it instead"])
def test_a_restored_member_meets_the_running_cluster(operator, tmp_path, advice):
    cluster, backup = operator.cluster, str(tmp_path / "x.backup")
    assert operator.run("n1", "snapshot", "save", backup)[0] == 0

    def restore(node):
        cluster.kill(node)
        operator.empty(node)
        assert tools.main(["snapshot", "restore", backup, *settings_of(cluster, node)]) == 0

    restore("n1")
    assert advice in refusal(cluster, "n1", "--auto-rejoin")
    if advice == "restore n2 too":
        restore("n2")
        restore("n3")
        cluster.heal()
    else:
        operator.empty("n1")
        cluster.restart("n1", "--rejoin")
    holds_one_instance(operator, *cluster.ids)


def test_a_recovered_member_starts_as_the_command_says_and_takes_the_others_back(operator, capsys):
    cluster = operator.cluster
    cluster.kill(*cluster.ids)
    assert tools.main(["recover", "--confirm", "artemis", *settings_of(cluster, "n1")]) == 0
    advice = capsys.readouterr().out
    flags = re.search(r"Start n1 with (.*)\.$", advice, re.MULTILINE)[1]
    # A member whose peers are outdated is told so.
    peers = ",".join(f"{node}=127.0.0.1:{cluster.addresses[node].raft_port}" for node in ("n2", "n3"))
    assert tools.main(["recover", "--confirm", "artemis", *settings_of(cluster, "n3"), f"--peers={peers}"]) == 0
    assert ("peers lacks" in advice, "peers lacks n1" in capsys.readouterr().out) == (False, True)
    cluster.restart("n1", *shlex.split(flags))
    holds_one_instance(operator, "n1")
    operator.empty("n2")
    assert "warning" not in operator.add("n1", "n2")
    holds_one_instance(operator, "n2")


def test_a_missing_snapshot_is_put_back(tmp_path, capsys):
    with Cluster(tmp_path / "former", size=1) as former:
        operator, backup = Operator(former, capsys), str(tmp_path / "x.backup")
        operator.register("n1", "kept")
        assert operator.run("n1", "snapshot", "save", backup)[0] == 0
        former.kill("n1")
        operator.empty("n1")
        assert tools.main(["snapshot", "restore", backup, *settings_of(former, "n1")]) == 0
        (snapshot,) = former.data_dir("n1").glob("snapshot-*")
        aside = shutil.move(snapshot, tmp_path)
        assert "restore that file" in refusal(former, "n1")
        shutil.move(aside, snapshot)
        former.restart("n1")
        holds_one_instance(operator, "n1")


def test_a_secret_that_others_can_read_is_protected_with_the_printed_command(tmp_path):
    secret = tmp_path / "the secret"
    secret.write_text("sixteen letters.")
    secret.chmod(0o644)
    cluster = Cluster(tmp_path, size=1, arguments=["--secret-file", str(secret)])
    command = re.search(r"run `(chmod .*)`", refusal(cluster, "n1"))[1]
    subprocess.run(shlex.split(command), check=True)
    with cluster:
        assert cluster.is_ready("n1")


def test_a_lone_node_gets_a_raft_address_and_can_then_grow(tmp_path, capsys):
    cluster = Cluster(tmp_path, size=2)
    operator, process = Operator(cluster, capsys), cluster.nodes["n1"]
    flags = settings_of(cluster, "n1")
    pairs = [pair for pair in zip(flags[::2], flags[1::2], strict=True) if pair[0] not in ("--peers", "--raft-listen")]
    full, process.command = process.command, (*node_command(), *(part for pair in pairs for part in pair))
    try:
        cluster.restart("n1")
        cluster.wait_ready(["n1"])
        operator.register("n1", "kept")
        assert "set its peers and raft_listen" in operator.run("n1", "member", "add", "n2", operator.address("n2"))[2]
        cluster.kill("n1")
        process.command = full
        operator.start_alone("n1")
        cluster.wait_ready(["n1"])
        operator.add("n1", "n2")
        holds_one_instance(operator, "n1", "n2")
    finally:
        cluster.close()
