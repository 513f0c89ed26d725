"""What changes of members say about an upgrade hold."""

import pytest

from artemis.cluster.upgrade_hold import PREVIOUS_FORMAT, PREVIOUS_RELEASE
from artemis.commands import LOG_FORMAT
from jepsen_lite.cluster import Cluster
from jepsen_lite.waiting import until
from tests.support.operator import Operator

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

VERSION = PREVIOUS_RELEASE
WARNING = f"can then no longer roll back to version {VERSION}"


@pytest.fixture
def operator(tmp_path, capsys):
    """Three members, of which n2 and n3 have a hold."""
    cluster = Cluster(tmp_path)
    for name in ("n2", "n3"):
        cluster.nodes[name].environment = {**cluster.nodes[name].environment, "ARTEMIS_UPGRADE_HOLD": VERSION}
    with cluster:
        operator = Operator(cluster, capsys)
        until(lambda: operator.report("n1")["upgrade_hold_members"], equals=["n2", "n3"])
        until(lambda: operator.report("n1")["log_format"], equals=PREVIOUS_FORMAT)
        yield operator


def change(operator, *arguments):
    """Change the members through n1, once the previous change has settled. Return stdout and stderr."""

    def attempt():
        code, *printed = operator.run("n1", "member", *arguments)
        return printed if code == 0 else None

    return until(attempt)


def test_a_new_member_gets_the_hold_and_the_removal_of_the_last_hold_warns(operator):
    assert "upgrade" not in change(operator, "remove", "n3")[1]
    operator.cluster.forget("n3")
    operator.cluster.add("n4")
    assert "also restart n4 without --upgrade-hold" in operator.add("n1", "n4")
    until(lambda: operator.report("n1")["upgrade_hold_members"], equals=["n2", "n4"])
    assert "upgrade" not in change(operator, "remove", "n2")[1]
    until(lambda: operator.report("n1")["upgrade_hold_members"], equals=["n4"])
    assert operator.report("n1")["rollback_version"] == VERSION

    assert WARNING in change(operator, "remove", "n4")[1]
    until(lambda: operator.report("n1")["log_format"], equals=LOG_FORMAT)
    until(lambda: "rollback_version" not in operator.report("n1"))
    operator.cluster.add("n5")
    assert "upgrade" not in "".join(change(operator, "add", "n5", operator.address("n5")))
    assert "upgrade" not in change(operator, "remove", "n5")[1]


def test_replacing_a_dead_member_warns_if_no_running_one_has_the_hold(operator):
    cluster = operator.cluster
    cluster.kill("n3")
    cluster.kill("n2")
    del cluster.nodes["n2"].environment["ARTEMIS_UPGRADE_HOLD"]
    cluster.restart("n2")
    cluster.wait_ready(["n1", "n2"])
    until(lambda: operator.report("n1")["upgrade_hold_members"], equals=[])
    cluster.add("n4")
    start, warnings = change(operator, "replace", "n3", "n4", operator.address("n4"))
    assert (WARNING in warnings, "--upgrade-hold" in start) == (True, False)
