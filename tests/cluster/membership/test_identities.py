"""Lost volumes, reused names and former members on real nodes. Each test follows the advice that it is given."""

from __future__ import annotations

import pytest

from artemis.api.server.lifecycle import EXIT_FATAL, EXIT_REMOVED
from jepsen_lite.cluster import HOST, Cluster
from jepsen_lite.waiting import until
from tests.support.operator import Operator

pytestmark = pytest.mark.cluster


@pytest.fixture
def operator(tmp_path, capsys):
    """Three nodes, none of which runs yet."""
    cluster = Cluster(tmp_path)
    yield Operator(cluster, capsys)
    cluster.close()


@pytest.mark.repetition(
    of="simulation/test_identities.py::test_a_former_member_neither_stops_nor_blocks_the_new_cluster"
)
@pytest.mark.slow
def test_a_former_member_is_rejected_by_a_new_cluster_with_the_same_names(operator):
    cluster = operator.cluster
    cluster.start()
    for number in range(200):
        operator.register("n1", f"former-{number}")
    former_id = operator.report("n3")["cluster_id"]
    cluster.kill(*cluster.ids)
    operator.empty("n1", "n2")
    operator.start_alone("n1", "--bootstrap")
    cluster.wait_ready(["n1"])
    operator.add("n1", "n2")
    term = operator.report("n1")["term"]

    cluster.restart("n3")
    assert cluster.nodes["n3"].wait(30) == EXIT_FATAL
    assert "data_dir belongs to another cluster than n1, n2" in cluster.nodes["n3"].log_tail()
    assert "x-artemis-outcome" not in operator.register("n2", "new")
    assert operator.report("n1")["term"] == term
    assert operator.report("n2")["cluster_id"] != former_id

    operator.empty("n3")
    operator.add("n1", "n3", "--rejoin")
    until(lambda: operator.report("n3")["instances"] == 1)


@pytest.mark.repetition(
    of="simulation/test_identities.py::test_with_auto_rejoin_a_lone_node_listens_for_its_cluster_before_it_bootstraps"
)
@pytest.mark.slow
def test_a_member_that_bootstrapped_alone_does_not_do_so_again(operator):
    cluster = operator.cluster
    operator.start_alone("n1", "--bootstrap")
    cluster.wait_ready(["n1"])
    operator.register("n1", "kept")
    assert "without --bootstrap" in operator.add("n1", "n2")
    assert "without --bootstrap" in operator.add("n2", "n3")
    assert "without --bootstrap" in operator.run("n2", "status")[1]
    assert "without --bootstrap" in cluster.text("n1", "/readyz?verbose")

    cluster.kill(*cluster.ids)
    operator.empty("n1")
    operator.start_alone("n1")
    until(lambda: "once with --bootstrap" in cluster.text("n1", "/readyz?verbose"))
    assert operator.register("n1", "lost")["x-artemis-outcome"] == "not-applied"
    cluster.restart("n2")
    cluster.restart("n3")
    assert cluster.nodes["n1"].wait(30) == EXIT_FATAL
    assert "--rejoin" in cluster.nodes["n1"].log_tail()

    operator.start_alone("n1", "--rejoin")
    cluster.wait_ready()
    assert operator.report("n1")["instances"] == 1
    assert "bootstrap" not in operator.run("n2", "status")[1]


def test_a_waiting_member_says_why(operator):
    cluster = operator.cluster
    operator.start_alone("n1")
    until(lambda: "start this node once with --bootstrap" in cluster.text("n1", "/readyz?verbose"))
    cluster.restart("n2")
    reason = "the list of members on n1 differs from this node's peers (n1, n2, n3)"
    until(lambda: reason in cluster.text("n2", "/readyz?verbose"))


@pytest.mark.slow
def test_a_stateful_set_loses_a_volume_and_is_scaled_down_and_up(tmp_path, capsys):
    with Cluster(tmp_path, arguments=["--auto-rejoin"]) as cluster:
        operator = Operator(cluster, capsys)
        operator.register("n1", "kept")
        until(lambda: all("cluster_id" in operator.report(node) for node in cluster.ids))
        cluster.kill("n3")
        operator.empty("n3")
        cluster.restart("n3")
        cluster.wait_ready()
        report = operator.report("n3")
        assert (report["instances"], report["members"][2]["votes"], report["members"][2]["incarnation"]) == (1, True, 1)

        assert operator.run("n1", "member", "remove", "n3")[0] == 0
        assert cluster.nodes["n3"].wait(30) == EXIT_REMOVED
        assert operator.run("n1", "member", "add", "n3", f"{HOST}:1")[0] == 0  # a mistyped address
        assert operator.run("n1", "member", "remove", "n3")[0] == 0
        assert operator.run("n1", "member", "add", "n3", operator.address("n3"))[0] == 0
        cluster.restart("n3")  # with the volume of the removed pod
        assert cluster.nodes["n3"].wait(30) == EXIT_REMOVED
        assert "empty data_dir" in cluster.nodes["n3"].log_tail()
        operator.empty("n3")
        operator.add("n1", "n3")
        assert operator.report("n3")["instances"] == 1
