"""Leadership moves in both directions between this version and the previous release."""

from functools import partial

import pytest

from jepsen_lite.cluster import READY_S, Cluster
from jepsen_lite.waiting import eventually_async
from tests.cluster.calls import calls_on, checked, succeeded
from tools.releases import ReleaseUnavailable, previous_release

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.anyio]


@pytest.fixture
def older():
    try:
        return previous_release().install() / "artemis-node"
    except ReleaseUnavailable as exc:
        pytest.skip(str(exc))


@pytest.mark.ci_sample(1)
@pytest.mark.parametrize("old_members", [["n1"], ["n2", "n3"]], ids=["old to new", "new to old"])
async def test_the_other_version_takes_over_from_a_leader(tmp_path, older, old_members):
    cluster = Cluster(tmp_path, older=older)
    for node in old_members:
        cluster.change_version(node)
    registered = set()

    async def serves(calls, name):
        for node in cluster.running():
            succeeded(await calls.register(node, "orders", [name]))
            assert await calls.ids(node, "orders") == registered

    with checked(cluster):
        # After the loss of n2, the election needs a vote of each version.
        for leader, ending in (("n1", "stop"), ("n1", "kill"), ("n2", "kill")):
            cluster.heal()
            cluster.manage("/api/members/change", {"id": leader, "change": "lead"})
            async with calls_on(cluster) as calls:
                if ending == "stop":
                    assert cluster.nodes[leader].terminate(READY_S) == 0
                else:
                    cluster.kill(leader)
                registered.add(name := f"{leader}-{ending}")
                await eventually_async(partial(serves, calls, name), "the others serve")
            for node in cluster.running():
                assert 'reason="frame"' not in cluster.text(node, "/metrics", READY_S), "it cannot decode a message"
