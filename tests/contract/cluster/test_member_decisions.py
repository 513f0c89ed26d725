"""What the node decides in ``/api/members/change``. ``tests/contract/entrances`` has the ordinary cases."""

import pytest

from artemis.api.config.settings import HttpSettings
from artemis.api.protocols.common.deployment import of_http_settings
from artemis.api.service.findings import HealthFinding
from artemis.errors import Unavailable
from tests.support.http import ADMIN, Api
from tests.support.loopback import LoopbackCluster

REPLACE = {"id": "n4", "change": "add", "address": "n4.test:9080", "replaces": "n2"}


@pytest.fixture
def cluster():
    return LoopbackCluster("n1", "n2", "n3")


def change(api, **body):
    return api.post("/api/members/change", body, **ADMIN)


def member_ids(cluster):
    return [member.node_id for member in cluster.members.members]


def test_the_successor_is_a_voter_without_a_serious_finding(cluster):
    deployment, findings = of_http_settings("n1", HttpSettings()), []
    deployment.job_findings.append(lambda: findings)
    api = Api(cluster["n1"], deployment=deployment)
    for severity, member, successor in ("error", "n2", "n3"), ("error", "n3", "n2"), ("warning", "n2", "n2"):
        findings[:] = [HealthFinding("disk-slow", severity, "its disk is slow", member)]
        assert change(api, change="lead", dry_run=True).json()["successor"] == successor
    assert cluster.leader_id == "n1"


def test_a_replacement_that_is_half_done_says_so_and_a_repetition_completes_it(cluster, monkeypatch):
    node = cluster["n1"]
    node.disconnected, api, change_members = {"n2"}, Api(node), node.change_members

    async def only_removals(wanted, **deadline):
        if wanted.verb != "remove":
            raise Unavailable("no leader", definite=True)
        await change_members(wanted, **deadline)

    with monkeypatch.context() as patch:
        patch.setattr(node, "change_members", only_removals)
        response = change(api, **REPLACE)
    assert (response.status_code, response.headers["x-artemis-outcome"]) == (503, "unknown")
    assert ("n2 is removed, but n4 is not added" in response.text, member_ids(cluster)) == (True, ["n1", "n3"])
    for _ in range(2):
        assert (change(api, **REPLACE).status_code, member_ids(cluster)) == (200, ["n1", "n3", "n4"])


def test_a_field_that_does_not_fit_the_change_is_refused(cluster):
    cluster["n1"].disconnected = {"n2"}
    api = Api(cluster["n1"])
    for body, field in (
        ({"change": "remove"}, "id"),
        ({"id": "n2", "change": "remove", "dry_run": True}, "dry_run"),
        ({**REPLACE, "change": "move"}, "replaces"),
        ({"id": "n2", "change": "remove", "force": True}, "force"),
        ({**REPLACE, "id": "n3"}, "id"),
        ({**REPLACE, "id": "n2"}, "id"),  # this cluster has no id yet
    ):
        response = change(api, **body)
        assert (response.status_code, response.json()["message"].partition(":")[0]) == (400, field)
    assert member_ids(cluster) == ["n1", "n2", "n3"]


def test_a_member_moves_only_if_the_other_responding_voters_are_a_quorum():
    for size, down, frozen, moved, force, reason in (
        (3, "", "", "n2", False, None),
        (3, "", "", "n1", False, None),
        (3, "n3", "", "n3", False, None),
        (3, "n3", "", "n2", False, "no-quorum-left"),
        (3, "n3", "", "n1", False, "no-quorum-left"),
        (3, "", "n3", "n2", False, "no-quorum-left"),
        (3, "n3", "", "n2", True, "no-quorum-left"),
        (4, "n3", "", "n2", False, "no-quorum-left"),
        (5, "n3", "", "n2", False, None),
        (1, "", "", "n1", False, None),
        (2, "", "", "n1", False, "two-voters"),
        (2, "", "", "n1", True, None),
    ):
        cluster = LoopbackCluster(*(f"n{number}" for number in range(1, size + 1)))
        node = cluster["n1"]
        node.disconnected, node.serving = {down}, {frozen: None}
        response = change(Api(node), id=moved, change="move", address="new.test:1", force=force)
        is_moved = cluster.members.find(moved).address == ("new.test", 1)
        assert (response.headers.get("x-artemis-reason"), is_moved) == (reason, reason is None), (size, down, moved)


def test_a_learner_moves_and_a_move_is_repeated_although_a_voter_is_down(cluster):
    api, move = Api(cluster["n1"]), {"change": "move", "address": "new.test:1"}
    assert change(api, id="r1", change="add", address="r1.test:1").status_code == 200
    assert change(api, id="n2", **move).status_code == 200
    cluster["n1"].disconnected = {"n3"}
    assert change(api, id="n2", **move).status_code == 200
    assert change(api, id="r1", change="move", address="r1.test:2").status_code == 200
