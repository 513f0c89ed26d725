"""When a cluster warns that it could not carry the load of a lost member."""

from __future__ import annotations

import pytest

from artemis.api.jobs.capacity import PER_CLIENT, WARN_FROM, project, worst
from artemis.api.load.limits import ResourceLimits
from artemis.consensus.messages import MemberLoad

VOTERS = ("n1", "n2", "n3")


def load(used, capacity=10_000, limit="connections_max"):
    return MemberLoad({limit: (used, capacity)}, 0)


def warnings(voters=VOTERS, **loads):
    found = worst(list(project(loads, voters)))
    return [each.warning().partition(";")[0].removeprefix("capacity: ") for each in found if each.ratio > WARN_FROM]


def test_members_that_are_two_thirds_full_cannot_lose_one():
    assert warnings(n1=load(6_000), n2=load(6_000), n3=load(6_000)) == []
    assert warnings(n1=load(6_700), n2=load(6_600), n3=load(6_500)) == [
        "if n2 is lost, n1 needs about 10,000 of connections_max = 10,000"
    ]


def test_the_smallest_member_decides():
    assert warnings(n1=load(3_000, 90_000), n2=load(2_000, 90_000), n3=load(2_000, 3_000)) == [
        "if n1 is lost, n3 needs about 3,500 of connections_max = 3,000"
    ]


def test_five_members_share_the_load_among_four():
    loads = {f"n{number}": load(7_000) for number in range(5)}
    assert warnings(list(loads), **loads) == []


@pytest.mark.parametrize("voters", [("n1",), VOTERS], ids=["single node", "one member is down"])
def test_where_a_loss_would_cost_the_quorum_the_present_usage_counts(voters):
    others = {"n2": load(8_000)} if len(voters) > 1 else {}
    assert warnings(voters, n1=load(8_000), **others) == []
    assert warnings(voters, n1=load(9_500), **others) == ["n1 uses 9,500 of connections_max = 10,000"]


def test_a_learner_adds_load_when_it_is_lost_but_takes_none():
    assert warnings(n1=load(6_400), n2=load(6_300), n3=load(6_200), learner=load(0)) != []
    assert warnings(("n1",), n1=load(5_000), learner=load(5_000)) == [
        "if learner is lost, n1 needs about 10,000 of connections_max = 10,000"
    ]


def test_an_older_version_is_assumed_to_have_the_mean_load():
    assert warnings(n1=load(5_000), n2=None, n3=None) == []
    assert warnings(n1=load(7_000), n2=None, n3=None) == [
        "if n2 is lost, n1 needs about 10,500 of connections_max = 10,000"
    ]
    assert warnings(n1=None, n2=None, n3=None) == []


def test_the_share_of_one_address_is_a_limit_too():
    balancer = load(4_000, 5_000, "connections_max" + PER_CLIENT)
    assert warnings(n1=balancer, n2=balancer, n3=load(1, limit="sockets_max")) == [
        "if n1 is lost, n2 needs about 6,000 of the 5,000 of connections_max that one client address may use"
    ]


def test_an_exempt_address_is_not_the_largest_client():
    limit = ResourceLimits(client_percent=50).add("connections_max", 100)
    limit.acquire(None, 60)
    assert limit.largest_client() == 0
    limit.acquire(b"a", 3)
    limit.acquire(b"b", 7)
    assert limit.largest_client() == 7
