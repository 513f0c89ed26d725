"""What a node says about the other members: only what it knows now."""

import pytest

from artemis.api.programs.cli.commands import status
from tests.support.console import Elements
from tests.support.http import Api
from tests.support.loopback import LoopbackCluster


@pytest.fixture
def node():
    return LoopbackCluster("n1", "n2", "n3")["n1"]


def status_rows(report):
    """The table of ``artemis status``, if only the node of ``report`` responds."""
    found, _ = status.judge(report["members"], {"n1": report}, {}, set())
    headings, *rows = [line.split() for line in list(status._lines(found, report))[2:6]]
    return [dict(zip(headings, row, strict=True)) for row in rows]


def test_with_a_leader_a_node_tells_responding_silent_and_unreachable_members_apart(node):
    api = Api(node)
    assert (
        "3 of 3 voters reachable; a quorum is 2. The cluster tolerates 1" in Elements(api.get("/ui/members").text).text
    )
    assert "up to date" in api.get("/ui/").text
    rows = status_rows(api.get("/api/status/report").json())
    assert [(row["READY"], row["BEHIND"]) for row in rows] == [("yes", "0"), ("yes", "-"), ("yes", "-")]

    node.serving["n2"], node.disconnected = None, {"n3"}
    report = api.get("/api/status/report").json()
    assert [each["contact"] for each in report["members"]] == ["responding", "silent", "unreachable"]
    page = Elements(api.get("/ui/members").text)
    assert page.rows("Role", "Connection") == [("leader", "this node"), ("voter", "silent"), ("voter", "unreachable")]
    assert "Make leader" not in page.text


def test_without_a_leader_a_connection_and_a_recent_report_prove_nothing(node):
    api = Api(node)
    node.cut_off = True  # just now, so the last reports of the others are still recent
    report = api.get("/api/status/report").json()
    assert [each["contact"] for each in report["members"]] == ["responding", "unknown", "unknown"]
    assert report["healthy_peers"] == []
    assert not any("behind" in each or each["leads"] for each in report["members"])
    assert [(row["READY"], row["BEHIND"]) for row in status_rows(report)[1:]] == [("no", "-")] * 2
    assert status_rows(report)[0]["BEHIND"] == "-"

    overview, members = (Elements(api.get(f"/ui/{name}").text) for name in ("", "members"))
    assert members.column("Connection") == ["this node", "unknown", "unknown"]
    assert "cannot tell whether n2 and n3 respond" in members.text
    assert "n2 unknown" in overview.text
    for claim in ("reachable", "tolerate", "up to date", "follower", "healthy"):
        assert claim not in overview.text + members.text

    node.disconnected = {"n2", "n3"}  # this the node does know
    assert "1 of 3 voters reachable" in Elements(api.get("/ui/members").text).text
