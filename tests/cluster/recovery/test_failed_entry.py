"""The manual's procedure for a log entry that makes the state machine raise."""

import json
import re
import sys

import pytest

from artemis.api.programs.cli import tools
from artemis.catalog.part import Catalog
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until
from tests.support.faulty_node import faulty_put
from tests.support.http import snake_instance

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

COMMAND = [sys.executable, "-m", "tests.support.faulty_node"]


def register(cluster, node, *names):
    instances = [snake_instance("orders", name, lease_ttl_ms=600_000, metadata={"key": "secret"}) for name in names]
    body = json.dumps({"instances": instances}).encode()
    response = cluster.probe(node, "POST", "/api/registry/register", body, timeout_s=60)
    return response is not None and response[0] == 200 and "x-artemis-outcome" not in response[1]


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("readers", [0, 1])
def test_the_cluster_returns_without_the_listed_writes(tmp_path, capsys, monkeypatch, readers):
    monkeypatch.setattr(Catalog, "put", faulty_put)

    def artemis(node, *command):
        code = tools.main([*command, *cluster.command_of(node)[len(COMMAND) :]])
        return code, *capsys.readouterr()

    with Cluster(tmp_path, command=COMMAND, arguments=[f"--readers={readers}"]) as cluster:
        node = cluster.leader()
        assert register(cluster, node, "before")
        assert not register(cluster, node, "half", "poison")
        until(lambda: len(cluster.running()) < 2, "the quorum has exited")
        assert cluster.nodes[node].wait(60) == 70
        cluster.kill(*cluster.ids)
        message = r"stops itself: .*log entry (\d+) cannot be applied .*a planted bug.*docs/recovery.md"
        entry = int(re.search(message, cluster.nodes[node].log_path.read_text())[1])

        recover = ("recover", "--confirm=artemis")
        for wrong in ([], [f"--discard-from={entry - 1}"], [f"--discard-from={entry + 1}"]):
            code, listed, error = artemis(node, *recover, *wrong)
            assert code == 1
            assert "orders/half,orders/poison" in listed
            assert "secret" not in listed
            assert f"--discard-from {entry}" in error
            assert not list(cluster.data_dir(node).glob("*recover*"))

        code, result, _ = artemis(node, *recover, "--json", f"--discard-from={entry}")
        assert code == 0
        (write,) = [each for each in json.loads(result)["discarded"] if each["commands"] == ["Register"]]
        assert (write["entry"], write["subjects"]) == (entry, ["orders/half", "orders/poison"])
        assert artemis(node, *recover, f"--discard-from={entry}")[0] == 2, "nothing is left to discard"

        backup = str(cluster.data_dir(node) / "recovered.backup")
        for other in set(cluster.ids) - {node}:
            assert artemis(other, "snapshot", "restore", backup, "--replace")[0] == 0
        cluster.heal()
        assert register(cluster, cluster.leader(), "after")
        for member in cluster.ids:
            found = json.loads(cluster.text(member, "/api/discovery/service?service_id=orders", 60))
            assert {each["instance_id"] for each in found["service"]["instances"]} == {"before", "after"}
